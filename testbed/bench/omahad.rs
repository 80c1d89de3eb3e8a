//! `bench omahad`: update checks of many machines, with the rules and the machines in a store.
//!
//! The server has one core. The clients and the store share the others.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddrV4, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use base::tasks;
use clap::Args;
use testbed::error::LabError;
use testbed::etcd::TestEnv;
use testbed::lab::LabFolders;
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::progress::Steps;
use testbed::{proc, wait};
use update::omahad::Store;
use update::wire::omaha::APP_ID;
use update::wire::omaha::request::{App, Request};

use crate::figures::Figures;

/// Address of the server.
const ADDRESS: &str = "127.0.0.1:18000";
/// Number of connections that ask at the same time.
const CONNECTIONS: u32 = 16;
const SOON: Duration = Duration::from_mins(1);

/// Size of the cluster.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Number of machines
    #[arg(long, default_value_t = 100_000)]
    machines: u32,
}

/// Runs the benchmark, and prints a table.
pub(super) fn run(options: &Options) -> Result<(), LabError> {
    let steps = Steps::default();
    let mut figures = Figures::default();
    let dir = LabFolders::create()?.dir;
    let packages = Store::new(dir.join("packages"));
    let failed = |error: &dyn std::error::Error| LabError::Missing(testbed::error::chain(error));
    packages
        .add(("2.0.0", base::board::Board::default()), 1, |out| out.write_all(b"payload"))
        .map_err(|error| failed(&error))?;
    packages.offer("2.0.0").map_err(|error| failed(&error))?;
    let mut member =
        TestEnv::new(&dir.display().to_string(), "store")?.cluster(&["one"])?.remove(0);
    member.start_healthy()?;
    let store = format!("http://{}", member.client);
    let mut server = serve(&dir, &store)?;
    let ask = |what: &str| {
        steps.step(&format!("{} machines ask {what}", options.machines), || {
            let (begun, cpu) = (Instant::now(), proc::cpu(server.id())?);
            ask_all(options.machines)?;
            let rate = |seconds: f64| f64::from(options.machines) / seconds;
            Ok::<_, LabError>((
                rate(begun.elapsed().as_secs_f64()),
                rate(proc::cpu(server.id())? - cpu),
            ))
        })
    };
    let (first, _) = ask("for the first time")?;
    let (again, of_core) = ask("again")?;
    figures.add("new machines that ask, a second", "", None, first);
    figures.add("known machines that ask, a second", "", Some(5000.0), again);
    figures.add("the same for each second of CPU time", "", None, of_core);
    figures.add("memory", "MiB", Some(200.0), proc::memory(server.id())?);
    let restarted = steps.step("the server starts again and reads them", || {
        server
            .terminate()
            .map_err(|source| LabError::Start { command: "kill".to_owned(), source })?;
        // It writes the last changes before it ends.
        server.wait(SOON)?;
        let server = serve(&dir, &store)?;
        wait::until("the machines to be read", SOON, || {
            let metrics = get("/metrics").map_err(|error| error.to_string())?;
            let line = format!("stage=\"offered\"}} {}", options.machines);
            if metrics.contains(&line) { Ok(()) } else { Err(metrics) }
        })
        .map_err(|error| failed(&error))?;
        Ok::<_, LabError>(server)
    })?;
    figures.add("memory after that", "MiB", Some(200.0), proc::memory(restarted.id())?);
    drop((restarted, member));
    std::fs::remove_dir_all(&dir).map_err(LabError::file("remove", &dir))?;
    figures.print()
}

/// Starts the server on the first core.
fn serve(dir: &Path, store: &str) -> Result<RunningProgram, LabError> {
    let server = Program::line("taskset -c 0")
        .arg(testbed::binary())
        .args(["omahad", "--addr", ADDRESS, "--endpoints", store, "--data-dir"])
        .arg(dir.join("packages"))
        .start(Lifetime::Owned, &dir.join("omahad.log"))?;
    wait::until("the update server", SOON, || get("/metrics").map_err(|error| error.to_string()))
        .map_err(|error| LabError::Missing(error.to_string()))?;
    Ok(server)
}

fn connect() -> std::io::Result<TcpStream> {
    let address: SocketAddrV4 = ADDRESS.parse().map_err(std::io::Error::other)?;
    let stream = TcpStream::connect_timeout(&address.into(), SOON)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(SOON))?;
    Ok(stream)
}

fn get(path: &str) -> std::io::Result<String> {
    let mut stream = connect()?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {ADDRESS}\r\nConnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

/// Lets all machines ask once.
fn ask_all(machines: u32) -> Result<(), LabError> {
    let failed = |source| LabError::Request { target: ADDRESS.to_owned(), source };
    let share =
        |at: u32| move || (at..machines).step_by(CONNECTIONS as usize).try_for_each(Client::new());
    let threads = (0..CONNECTIONS).map(|at| tasks::thread("machines", share(at)));
    let threads: Vec<_> = threads.collect::<Result<_, _>>().map_err(failed)?;
    for thread in threads {
        thread.join().expect("it does not panic").map_err(failed)?;
    }
    Ok(())
}

/// One connection, which carries the checks of many machines.
struct Client;

impl Client {
    /// Returns a function that sends the check of a machine and reads the answer.
    #[expect(clippy::new_ret_no_self, reason = "the connection belongs to the function")]
    fn new() -> impl FnMut(u32) -> std::io::Result<()> {
        let mut stream = None;
        let mut answer = vec![0; 16 << 10];
        move |number| {
            let app = App {
                id: APP_ID.to_owned(),
                machine_id: format!("{number:032x}"),
                version: "1.0.0".to_owned(),
                track: "stable".to_owned(),
                update_check: true,
                ping: true,
                ..App::default()
            };
            let body = Request { apps: vec![app], ..Request::default() }.to_xml();
            let length = body.len();
            let request = format!(
                "POST /v1/update/ HTTP/1.1\r\nHost: {ADDRESS}\r\nContent-Length: {length}\r\n\r\n{body}"
            );
            let stream = match &mut stream {
                Some(stream) => stream,
                none => none.insert(connect()?),
            };
            stream.write_all(request.as_bytes())?;
            let mut read = 0;
            while !answer[..read].ends_with(b"</response>") {
                let more = stream.read(&mut answer[read..])?;
                if more == 0 {
                    return Err(std::io::ErrorKind::UnexpectedEof.into());
                }
                read += more;
            }
            let offers = answer[..read].windows(5).any(|part| part == b"2.0.0");
            if offers { Ok(()) } else { Err(std::io::Error::other("no update was offered")) }
        }
    }
}
