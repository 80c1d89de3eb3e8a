//! `corebox deploy-agent`, the program of `corebox-deploy.service`: it gives each call of the role `deploy` a process,
//! asks the registries for newer images, and tries images on the CPUs that their deploy has missed.

use std::collections::BTreeMap;
use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt as _, copy, split};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::delegated::command;
use crate::delegated::messages::{Reply, line_of};
use crate::outdated::checker::Checker;
use base::cli::{BINARY, daemon};
use base::exit::Exit;
use base::host::{Host as _, Linux};
use base::limits::STOP_GRACE;
use base::net::Io;
use base::tasks::Tasks;
use rpc::calls::Callee;
use rpc::wire::calls::{Deployer, Topic};
use stacks::cluster::Vault;
use stacks::untried;

pub const NAME: &str = "deploy-agent";

/// Commands of one context at once, so that it crowds no other out.
const COMMANDS_MAX: usize = 16;
/// Time for a command to free its lock after its call has ended.
const END_TIMEOUT: Duration = Duration::from_secs(30);

pub fn command() -> Command {
    let parse = |text: &str| serde_json::from_str::<Deployer>(text);
    Command::new(NAME)
        .about("Run the commands of the role `deploy`, and update images; its unit runs this")
        .arg(Arg::new("for").long("for").value_parser(parse).hide(true))
}

pub fn run(matches: &ArgMatches) -> Exit {
    if let Some(deployer) = matches.get_one::<Deployer>("for") {
        command::run(deployer.clone());
        return Exit::Ok;
    }

    daemon::start_logging("info");
    daemon::run_on(1, async |stop| {
        let tasks = Tasks::default();
        let local = Vault::local().and_then(|vault| Ok((vault, Linux::default().machine_id()?)));
        let Ok((vault, machine)) =
            local.inspect_err(|why| tracing::error!(%why, "cannot take calls"))
        else {
            return Exit::Failure;
        };
        answer_calls(vault.clone(), machine.clone(), &tasks);

        let checker = Checker::local(vault.clone(), machine.clone());
        let cluster = checker.cluster.clone();
        tasks.spawn_until_stopped("untried images", async move {
            untried::keep_trying(&cluster, &*vault.keys, &machine).await;
        });

        stop.run_until_cancelled(Box::pin(checker.run(&tasks))).await;
        tasks.drain(STOP_GRACE).await.ok();
        Exit::Ok
    })
}

fn answer_calls(Vault { keys, trust }: Vault, machine: String, tasks: &Tasks) {
    let callee = Callee { keys, net: trust.http.net().clone(), machine, topic: Topic::Stacks };
    let by_name = Mutex::new(BTreeMap::new());

    callee.answer(tasks, move |mut io, ring| {
        let admitted = ring.deployer.and_then(|deployer| {
            let new = || Arc::new(Semaphore::new(COMMANDS_MAX));
            let places = by_name.lock().entry(deployer.name.clone()).or_insert_with(new).clone();
            Some((deployer, places.try_acquire_owned().ok()?))
        });
        async move {
            let Some((deployer, _place)) = admitted else {
                let why = format!(
                    "A context with the role `deploy` runs up to {COMMANDS_MAX} commands\n"
                );
                let lines =
                    line_of(&Reply::Err(why)) + &line_of(&Reply::Exit(Exit::Failure.code()));
                timeout(END_TIMEOUT, io.write_all(lines.as_bytes())).await.ok();
                timeout(END_TIMEOUT, io.shutdown()).await.ok();
                return;
            };
            if let Err(why) = serve(io, &deployer).await {
                tracing::warn!(name = deployer.name, %why, "command not finished");
            }
        }
    });
}

/// Joins a call with a new process, until that has ended.
#[expect(clippy::disallowed_methods, reason = "its input and its output are streams")]
async fn serve(io: Box<dyn Io>, deployer: &Deployer) -> io::Result<()> {
    let mut child = tokio::process::Command::new("/proc/self/exe")
        .arg0(BINARY)
        .args([NAME, "--for", &serde_json::json!(deployer).to_string()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let pipes = child.stdin.take().zip(child.stdout.take());
    let (mut input, mut output) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
    let (mut from_caller, mut to_caller) = split(io);

    let inward = async move {
        copy(&mut from_caller, &mut input).await.ok();
        drop(input);
        sleep(END_TIMEOUT).await;
    };
    let outward = async move {
        copy(&mut output, &mut to_caller).await.ok();
        drop(output);
        timeout(END_TIMEOUT, to_caller.shutdown()).await.ok();
        child.wait().await
    };
    tokio::select! {
        biased;
        ended = outward => ended.map(drop),
        () = inward => Err(io::ErrorKind::TimedOut.into()),
    }
}
