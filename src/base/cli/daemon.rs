//! Runtime, signals, logging and readiness notification that all daemons share.

use std::fs::File;
use std::future::Future;
use std::io;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt as _};

use crate::cli::environment;
use crate::cli::output::Output;
use crate::cli::watchdog::Watchdog;
use crate::exit::{Exit, Hint, chain};
use crate::host::process;
use crate::http::listen::connections_within;
use crate::journal::{self, Encoding, Format};
use crate::limits::CONNECTIONS_MAX;
use crate::net::Incoming;

/// Worker threads of a daemon. A single thread would make a lone put up to a quarter faster, but the gets of
/// 64 clients a quarter slower, and a long request would delay the heartbeats. More would only take the
/// node's cores from its units.
const WORKERS: usize = 2;

/// Runs `work` to its end on a new runtime. SIGTERM and SIGINT cancel its token.
pub fn run<F>(work: impl FnOnce(CancellationToken) -> F) -> Exit
where
    F: Future<Output = Exit>,
{
    run_on(WORKERS, work)
}

/// Like [`run`], with this number of threads.
pub fn run_on<F>(threads: usize, work: impl FnOnce(CancellationToken) -> F) -> Exit
where
    F: Future<Output = Exit>,
{
    use tokio::runtime::Builder;

    let mut builder =
        if threads > 1 { Builder::new_multi_thread() } else { Builder::new_current_thread() };
    match builder.worker_threads(threads).enable_all().build() {
        Ok(runtime) => runtime.block_on(until_signal(work)),
        Err(error) => {
            Output::of_process().complain(format_args!("cannot start a runtime: {error}"));
            Exit::Failure
        }
    }
}

async fn until_signal<F: Future<Output = Exit>>(work: impl FnOnce(CancellationToken) -> F) -> Exit {
    use tokio::signal::unix::{SignalKind, signal};

    let stop = CancellationToken::new();
    let signals = (signal(SignalKind::terminate()), signal(SignalKind::interrupt()));
    let (Ok(mut terminate), Ok(mut interrupt)) = signals else {
        Output::of_process().complain("cannot listen for signals");
        return Exit::Failure;
    };
    let _watchdog = Watchdog::start();
    let mut work = std::pin::pin!(work(stop.clone()));
    loop {
        tokio::select! {
            biased;
            exit = work.as_mut() => return exit,
            _ = terminate.recv() => stop.cancel(),
            _ = interrupt.recv() => stop.cancel(),
        }
    }
}

/// Starts logging: for the journal if systemd reads standard error, else for a person.
pub fn start_logging(level: &str) {
    journal::start(level, stderr_format());
}

fn stderr_format() -> Format {
    let journal = environment::variable("JOURNAL_STREAM").is_some();
    if journal { Format::Journal } else { Format::Terminal }
}

/// Starts logging to `stdout`, to files, and to standard error, which has several names.
pub fn start_logging_to(level: &str, encoding: Encoding, outputs: &[String]) -> io::Result<()> {
    let is_stderr = |name: &str| matches!(name, "default" | "stderr" | "systemd/journal");
    if outputs.iter().all(|name| is_stderr(name)) {
        journal::start_to(level, stderr_format(), encoding, BoxMakeWriter::new(io::stderr));
        return Ok(());
    }
    let open = |name: &String| match name.as_str() {
        "stdout" => Ok(BoxMakeWriter::new(io::stdout)),
        name if is_stderr(name) => Ok(BoxMakeWriter::new(io::stderr)),
        path => match File::options().create(true).append(true).open(path) {
            Ok(file) => Ok(BoxMakeWriter::new(file)),
            Err(error) => Err(io::Error::other(format!("cannot log to `{path}`: {error}"))),
        },
    };
    let none = BoxMakeWriter::new(io::sink);
    let add = |all: BoxMakeWriter, name| open(name).map(|one| BoxMakeWriter::new(all.and(one)));
    journal::start_to(level, Format::Terminal, encoding, outputs.iter().try_fold(none, add)?);
    Ok(())
}

/// Logs the failure that ends `program`, and the hint as a line of its own. The failure also becomes the status of the
/// service, which the check of a boot passes on to the old system.
pub fn log_failure(program: &str, error: &impl Hint) {
    let causes = chain(error);
    notify_status(&causes);
    tracing::error!("{program}: {causes}");
    if let Some(hint) = error.hint() {
        tracing::error!("hint: {hint}");
    }
}

/// Raises the descriptor limit of this process, and returns the number of connections that it
/// allows.
pub fn raise_descriptor_limit() -> usize {
    if let Err(error) = process::raise_descriptors() {
        tracing::warn!(%error, "cannot raise the descriptor limit");
    }
    let descriptors = process::descriptors();
    let connections = connections_within(descriptors);
    if connections < CONNECTIONS_MAX {
        tracing::warn!(
            descriptors,
            connections,
            "the descriptor limit reduces the number of client connections: raise `LimitNOFILE=` \
             of the unit, or `ulimit -Hn`"
        );
    }
    connections
}

/// Returns freed memory to the kernel at an interval, for as long as it is polled.
pub async fn return_free_memory(interval: Duration) -> ! {
    loop {
        tokio::time::sleep(interval).await;
        process::return_free_memory();
    }
}

/// Tells the service manager that the service is up.
pub fn notify_ready() {
    notify(&[NotifyState::Ready]);
}

/// Sends the service manager the status text of the service.
pub fn notify_status(text: &str) {
    notify(&[NotifyState::Status(text)]);
}

/// Returns the number of sockets that the service manager has passed to this process.
pub fn inherited_sockets() -> i32 {
    let number = |name| environment::variable(name).and_then(|value| value.parse::<i64>().ok());
    let ours = number("LISTEN_PID") == Some(i64::from(std::process::id()));
    let count = if ours { number("LISTEN_FDS").unwrap_or(0) } else { 0 };
    i32::try_from(count).unwrap_or(0).max(0)
}

/// Asks the service manager to keep a socket open, and to pass it to the next process after a restart. The unit
/// needs `FileDescriptorStoreMax=`.
pub fn keep_socket(incoming: &dyn Incoming) {
    let Some(descriptor) = incoming.descriptor() else { return };
    let states = [NotifyState::FdStore, NotifyState::FdName(&socket_name(incoming))];
    if let Err(error) = sd_notify::notify_with_fds(&states, &[descriptor]) {
        tracing::debug!(%error, "cannot pass a socket to the service manager");
    }
}

/// Ends the effect of [`keep_socket`].
pub fn release_socket(incoming: &dyn Incoming) {
    if incoming.descriptor().is_some() {
        notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(&socket_name(incoming))]);
    }
}

/// Does so for all sockets that this process has inherited.
pub fn release_inherited_sockets() {
    let names = environment::variable("LISTEN_FDNAMES").filter(|_| inherited_sockets() > 0);
    for name in names.iter().flat_map(|names| names.split(':')) {
        notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(name)]);
    }
}

/// Such a name cannot have the `:` of an address.
fn socket_name(incoming: &dyn Incoming) -> String {
    hex::encode(incoming.local().to_string())
}

pub(super) fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "cannot notify the service manager");
    }
}
