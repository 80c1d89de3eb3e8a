//! What a deploy tells its owner while it works.

use crate::error::MissingData;
use base::board::Board;
use rpc::wire::machines::SHORT_ID_CHARS;

/// Receiver of news: a terminal, or the job of a restore.
pub trait Report {
    fn progress(&mut self, progress: Progress<'_>);

    fn warn(&mut self, warning: Warning<'_>);
}

/// Work that begins, or is done.
#[derive(Debug, Clone, Copy)]
pub enum Progress<'a> {
    /// A machine pulls this image.
    Getting(&'a str),
    Removing(&'a str),
    Removed(&'a str),
    /// The rollout of a new version has begun.
    Deploying(&'a str),
}

/// Fact that does not stop a deploy.
#[derive(Debug, thiserror::Error)]
pub enum Warning<'a> {
    #[error(
        "every machine can read private files and the values from `.env`, `env_file` and the shell; only a cluster with \
         `tls-secret` keeps them as secrets"
    )]
    OpenValues,
    #[error("{0}, so it may start empty")]
    NoData(MissingData),
    #[error(
        "{service} becomes an external client, and no longer reaches {gains}\n\
         hint: a shared network keeps the way open, and so does `MachinePorts` for a port"
    )]
    Stranger { service: &'a str, gains: String },
    #[error(
        "{other} is on the network {network} too, and keeps its earlier `internal` until you deploy it again"
    )]
    NetworkChanged { other: &'a str, network: &'a str },
    #[error("{other} is on the network {network} too, and no longer reaches {stack} by it")]
    NetworkDropped { other: &'a str, network: &'a str, stack: &'a str },
    #[error("{key} stays off the machines with {board} until one can pull its image: {why}")]
    Untried { key: &'a str, board: Board, why: &'a str },
    #[error(
        "{key} stays off the machines with {board} until one is back, and has tried its new image"
    )]
    Away { key: &'a str, board: Board },
    #[error("{key} leaves the machines with {board}, since its new image is not for them")]
    Dropped { key: &'a str, board: Board },
    #[error("{key} is for {board} alone, which only one machine has, so it has no failover")]
    OneMachine { key: &'a str, board: Board },
    #[error("a failover of {key} needs the registry, since no spare machine has its image: {why}")]
    NoSpare { key: &'a str, why: String },
    #[error(
        "{key} may start without its last files at `{path}`; the volume `{volume}` has them\n\
         hint: `corebox data export {volume} --machine {machine:.SHORT_ID_CHARS$}` saves them"
    )]
    SetAside { key: &'a str, path: &'a str, volume: String, machine: &'a str },
    #[error(
        "the earlier version of {key} starts with an empty `{path}`\n\
         hint: its files are in `{volume}`, and the next deploy that succeeds starts on them"
    )]
    Rescued { key: &'a str, path: &'a str, volume: &'a str },
    #[error("{unit} has {present} of its {wanted} instances: {why}")]
    TooFew { unit: &'a str, present: usize, wanted: u32, why: String },
}
