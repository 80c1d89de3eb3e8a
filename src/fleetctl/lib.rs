//! `fleetctl`, and the verbs of `corebox` for daily work: commands for units, services, stacks and their data.
//!
//! ```text
//!   command_line, settings ─▶ connect ─▶ dispatch ─┬─▶ units/     ─┬─▶ fleet_api::client ─▶ fleetd
//!                                          ▲       ├─▶ services/  ─┼─▶ shell/ ─▶ ssh
//!   daily: the verbs of `corebox` ─▶ subjects      ├─▶ stack/     ─┼─▶ calls to the machines, through a member
//!                                                  └─▶ data/      ─┴─▶ jobs in the store ─▶ the leader of the backups
//! ```
//! For a context with the role `deploy`, a member runs the verb (`delegated/`).
//!
//! Exit codes and messages are those of fleetctl 1.0.0; `testbed/golden/fleet-differences.txt` has the
//! exceptions. Additions: `--output json|yaml`, `drain`, `undrain`, `rebalance`, `why`,
//! `secret`, `login`, and the commands for services and their data.
//!
//! **Not here:** the translation of Compose files (`stacks`), and the rollouts (`fleet`).

use std::sync::Arc;

use clap::ArgMatches;

use crate::arguments::ArgumentError;
use crate::command_line::{Invocation, Operation};
use crate::session::{Session, fail_with};
use crate::settings::Settings;
use base::cli::applet::Applet;
use base::cli::output::Output;
use base::cli::{environment, runtime};
use base::exit::Exit;
use base::net::{Net, TokioNet};
use base::tasks::Tasks;

mod arguments;
mod columns;
mod command_line;
mod commands;
mod connect;
pub mod daily;
mod data;
pub mod delegated;
mod dispatch;
mod outdated;
mod secret;
mod services;
mod session;
mod settings;
mod shell;
mod stack;
mod subjects;
mod targets;
#[cfg(test)]
mod tests;
mod units;

/// Exit code of `verify`, which no longer exists: a script must not take it for a valid signature.
const REMOVED: Exit = Exit::Code(2);

/// The entry in the table of applets.
pub const APPLET: Applet = Applet {
    name: "fleetctl",
    about: "Submit, start and list the cluster's units",
    command: command_line::command,
    run: |matches| Ok(run(matches)),
    usage_error: Exit::Failure,
    ..Applet::PLAIN
};

fn run(matches: &ArgMatches) -> Exit {
    let mut output = Output::of_process();
    let mut invocation = command_line::invocation(matches, &environment::variable);
    if let Err(error) = complete(&mut invocation) {
        output.complain(error);
        return Exit::Failure;
    }
    carry_out(invocation, output)
}

/// Finds the way to the cluster, if the command needs one. Call it outside of a runtime.
fn complete(
    invocation: &mut Result<Invocation, ArgumentError>,
) -> std::io::Result<Option<&Settings>> {
    let (settings, needs_store) = match invocation {
        Ok(Invocation::Operation(settings, operation)) => {
            let needs_store = matches!(
                operation,
                Operation::DeployStack(_)
                    | Operation::DestroyStack(_)
                    | Operation::Backups(_)
                    | Operation::Data(data::Verb::Export(_, Some(_)))
                    | Operation::Drain { moves_data: true, .. }
                    | Operation::OnSubject(
                        _,
                        subjects::Verb::Destroy { .. }
                            | subjects::Verb::Rollback(_)
                            | subjects::Verb::Stats(_)
                            | subjects::Verb::Outdated(_)
                    )
                    | Operation::Rollback(..)
                    | Operation::Env(..)
            ) || matches!(
                operation,
                Operation::OnSubject(_, subjects::Verb::Logs(options)) if !options.selection.is_plain()
            );
            (settings, needs_store)
        }
        Ok(Invocation::Secret(settings, _)) => (settings, true),
        Ok(_) | Err(_) => return Ok(None),
    };
    settings.complete(needs_store).map(|()| Some(&**settings))
}

fn carry_out(invocation: Result<Invocation, ArgumentError>, mut output: Output) -> Exit {
    runtime::on_this_thread(async {
        match invocation {
            Ok(invocation) => execute(invocation, Arc::new(TokioNet::default()), output).await,
            Err(why) => fail_with(&why, &mut output),
        }
    })
}

async fn execute(invocation: Invocation, net: Arc<dyn Net>, mut output: Output) -> Exit {
    match invocation {
        Invocation::Usage => output.text(command_line::command().render_help()),
        Invocation::Version => output.line(concat!("fleetctl version ", env!("CARGO_PKG_VERSION"))),
        Invocation::Translate(request) => {
            return stack::compose_files::print(&request, &mut output);
        }
        Invocation::Verify => {
            output.complain("WARNING: fleet no longer signs units, so there is nothing to verify");
            return REMOVED;
        }
        Invocation::Operation(settings, operation) => {
            for notice in &settings.notices {
                output.complain(notice);
            }
            let (tasks, delegates) = (Tasks::default(), settings.delegates());
            let exit = match connect::open(*settings, net, &tasks, &mut output).await {
                Ok(connections) if delegates => {
                    Box::pin(Session::new(connections, output).delegate(operation)).await
                }
                Ok(connections) => Box::pin(Session::new(connections, output).run(operation)).await,
                Err(why) => fail_with(&why, &mut output),
            };
            tasks.stop();
            return exit;
        }
        Invocation::Secret(settings, _) if settings.delegates() => {
            output.complain(delegated::NEEDS_ADMIN);
            return Exit::Failure;
        }
        Invocation::Secret(settings, verb) => {
            let tasks = Tasks::default();
            let done = secret::run(*settings, verb, net, &tasks, &mut output).await;
            tasks.stop();
            if let Err(why) = done {
                return fail_with(&why, &mut output);
            }
        }
        Invocation::Forward(socket) => {
            if let Err(error) = connect::forward(&*net, &socket).await
                && error.kind() != std::io::ErrorKind::BrokenPipe
            {
                output
                    .complain(format_args!("Failed forwarding to `{}`: {error}", socket.display()));
                return Exit::Failure;
            }
        }
    }
    Exit::Ok
}
