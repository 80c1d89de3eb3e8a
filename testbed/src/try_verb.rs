//! `try`: starts the process of the playground, and shows its progress. A start that fails or is
//! interrupted leaves nothing but logs.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::OptionFuture;
use rustix::fs::Mode;
use testbed::error::LabError;
use testbed::lab::{self, LabFolders};
use testbed::playground::{NODES, PlaygroundFiles, release};
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::progress::print;
use tokio::signal::unix::{SignalKind, signal};

use crate::up::{self, LabRecord};

/// Interval between two looks at the progress.
const INTERVAL: Duration = Duration::from_millis(50);

/// Options of `try`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct TryOptions {
    /// Boot virtual machines instead of container nodes
    #[arg(long)]
    pub(crate) vms: bool,
    /// Port of the site on this computer's loopback
    #[arg(long)]
    pub(crate) port: Option<u16>,
    /// Directory, URL or feed with the release to run, in place of a build
    #[arg(long)]
    release: Option<String>,
    /// Public key that has signed it
    #[arg(long, requires = "release")]
    key: Option<PathBuf>,
}

/// Starts the cluster, and leaves it running.
pub(crate) fn run(options: &TryOptions) -> Result<(), LabError> {
    // The users of the machines read files that are made here, and nobody else may write them.
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
    let _only_start = lock()?;
    up::refuse_second_lab()?;

    testbed::etcd_v3::run(async {
        let interrupted = interruption()
            .map_err(|error| LabError::Missing(format!("cannot handle Ctrl-C: {error}")))?;
        let mut interrupted = std::pin::pin!(interrupted);
        let unpacking =
            options.release.as_ref().map(|from| release::unpack(from, options.key.as_deref()));
        // A download that is dropped removes its files.
        let unpacked = tokio::select! {
            biased;
            () = &mut interrupted => return Err(LabError::Missing("interrupted".to_owned())),
            unpacked = OptionFuture::from(unpacking) => unpacked.transpose()?,
        };

        let folders = LabFolders::create()?;
        let files = PlaygroundFiles::of(&folders.id);
        // Opened first, since a server that fails removes its files.
        let log = File::create_new(&files.log).map_err(LabError::file("make", &files.log))?;
        let mut server = spawn_server(&folders, &files, options, unpacked.as_deref())?;

        let started = tokio::select! {
            biased;
            () = interrupted => Err(LabError::Missing("interrupted; the cluster is removed".to_owned())),
            started = show_progress(&mut server, log, &folders, &files) => started,
        };
        if started.is_err() {
            server.kill_group();
            lab::take_down(&folders.id);
        }
        started?;
        print(&(crate::read(&files.addresses)? + &crate::read(&files.suggestions)?))
    })?
}

/// Keeps a second `try` out until the first one counts as running.
fn lock() -> Result<File, LabError> {
    let root = lab::root();
    let file = File::open(&root).map_err(LabError::file("open", &root))?;
    let busy = |_| LabError::Missing("another `cargo xtask try` is starting".to_owned());
    file.try_lock().map_err(busy).map(|()| file)
}

/// Takes over the signals that would end this process. The future completes at the first one.
fn interruption() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}

fn spawn_server(
    folders: &LabFolders,
    files: &PlaygroundFiles,
    options: &TryOptions,
    release: Option<&Path>,
) -> Result<RunningProgram, LabError> {
    LabRecord { nodes: NODES.to_vec(), is_playground: true, ..LabRecord::default() }
        .write(&folders.dir)?;

    let mut server = Program::itself()?;
    if let Some(release) = release {
        server = server.env("COREBOX_BIN", release.join("corebox")).env("COREBOX_IMAGE", release);
    }
    server
        .args(["try-serve", &folders.id])
        .args(options.vms.then_some("--vms"))
        .args(options.port.map(|port| format!("--port={port}")))
        .start(Lifetime::Detached, &files.log)
}

/// Copies the server's output until the cluster is ready. Each of its steps has a timeout.
async fn show_progress(
    server: &mut RunningProgram,
    mut log: File,
    folders: &LabFolders,
    files: &PlaygroundFiles,
) -> Result<(), LabError> {
    loop {
        let has_ended = server.ended().is_some();
        let is_ready = files.addresses.exists();
        io::copy(&mut log, &mut io::stderr()).ok();

        if has_ended {
            let logs = folders.dir.join("failures");
            let hint = if logs.exists() {
                format!("\nhint: its logs are in {}", logs.display())
            } else {
                String::new()
            };
            return Err(LabError::Missing(format!(
                "the cluster did not start, and is removed{hint}"
            )));
        }
        if is_ready {
            return Ok(());
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
