//! Failures that end a member or a proxy, and what to do about each.

use std::io;

use crate::consensus::Rejection;
use crate::consensus::member::StartError;
use crate::daemon::bootstrap::BootstrapError;
use crate::daemon::corruption::CorruptError;
use crate::daemon::data_dir::DataDirError;
use crate::daemon::log_folder::LogFolderError;
use crate::daemon::security::SecurityError;
use crate::daemon::stock_data::StockDataError;
use crate::daemon::users::TokenError;
use base::exit::Hint;
use base::url::Url;
use rpc::skipped_release::SkippedRelease;

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The data directory is an etcd data directory.
    #[error(transparent)]
    StockData(#[from] StockDataError),
    #[error(transparent)]
    SkippedRelease(#[from] SkippedRelease),
    #[error(transparent)]
    LogFolder(#[from] LogFolderError),
    /// The member has no cluster.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error("cannot listen on {url}")]
    Listen { url: Url, source: io::Error },
    #[error(transparent)]
    Security(#[from] SecurityError),
    #[error(transparent)]
    Tokens(#[from] TokenError),
    /// The log or the checkpoint cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The other members belong to another cluster.
    #[error("{rejection}, and this one to {cluster:x}")]
    OtherCluster {
        /// Refusal by the other members.
        rejection: Rejection,
        /// Cluster ID of this member.
        cluster: u64,
    },
    /// The member was removed, or has an incompatible version.
    #[error(transparent)]
    Rejected(Rejection),
    /// The data of this member differ from those of the others.
    #[error(transparent)]
    Corrupt(#[from] CorruptError),
    #[error("this member cannot continue: {why}")]
    Failed { why: String },
}

impl Hint for RunError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::DataDir(error) => return error.hint(),
            Self::StockData(error) => return error.hint(),
            Self::LogFolder(error) => return error.hint(),
            Self::Bootstrap(error) => return error.hint(),
            Self::Start(error) => return error.hint(),
            Self::Security(error) => return error.hint(),
            Self::Tokens(error) => return error.hint(),
            Self::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse => {
                "stop the other program, or choose another port with `etcd --listen-client-urls` \
                 and `etcd --listen-peer-urls`"
            }
            Self::Listen { source, .. } if source.kind() == io::ErrorKind::AddrNotAvailable => {
                "choose an address of this machine"
            }
            Self::Failed { .. } => {
                "no acknowledged write is lost: remove the cause and start the member again"
            }
            Self::OtherCluster { .. } => {
                "the members have another `etcd --initial-cluster` or `etcd \
                 --initial-cluster-token`, or were restored from another snapshot; correct that, \
                 remove the data of this member and start it again"
            }
            Self::Rejected(Rejection::Removed) => {
                "to add it again, remove its data directory, run `etcdctl member add` on another \
                 member, and start it with the settings that this prints"
            }
            Self::Listen { .. }
            | Self::Rejected(_)
            | Self::Corrupt(_)
            | Self::SkippedRelease(_) => return None,
        };
        Some(hint.to_owned())
    }
}
