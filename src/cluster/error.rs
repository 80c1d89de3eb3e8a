//! Failures of the commands.

use std::io;
use std::path::PathBuf;

use crate::install::error::InstallError;
use base::cli::consent::NotAgreed;
use base::durable_file::WriteError;
use base::exit::Hint;
use dns::provider::ProviderError;
use dns::setting::BadSetting;
use rpc::document::Unreadable;
use rpc::keys::KeysFailure;
use rpc::members_http::{ChangeError, NoAnswer};
use rpc::skipped_release::SkippedRelease;
use rpc::trust_http::TrustError;
use update::installer::release::ReleaseError;

pub(crate) type Result<T> = std::result::Result<T, CommandError>;

#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("no cluster is selected")]
    NoContext,
    #[error("`{}` exists, and may have the only copy of a cluster's secret", .0.display())]
    FolderExists(PathBuf),
    #[error("the context `{0}` exists, and is for another cluster")]
    ContextExists(String),
    #[error("no ssh key was found, and nobody could log in to the machines")]
    NoSshKey,
    #[error(
        "the members have only IPv6 addresses, and the container network needs IPv4 between the machines"
    )]
    OnlyIpv6,
    #[error(transparent)]
    Install(#[from] InstallError),
    #[error(transparent)]
    Release(#[from] ReleaseError),
    #[error(transparent)]
    SkippedRelease(#[from] SkippedRelease),
    #[error("`{}` has no usable `tls-secret`", .0.display())]
    NoSecret(PathBuf),
    /// An argument or a file has this mistake.
    #[error("{0}")]
    Invalid(String),
    #[error("there is no {kind} `{name}`")]
    Unknown { kind: &'static str, name: String },
    #[error("{0} has the cluster's secret, so no revocation keeps it out")]
    HasSecret(String),
    #[error(transparent)]
    NotAgreed(#[from] NotAgreed),
    #[error("the keys in AWS_* are temporary, so the backups would stop when they expire")]
    TemporaryKeys,
    #[error("`dns` is not valid")]
    Dns(#[from] BadSetting),
    #[error(
        "the setting is not changed, because the test with a TXT record at _acme-challenge.{zone} has failed"
    )]
    Zone { zone: String, source: ProviderError },
    #[error("there is no setting `{0}`")]
    UnknownSetting(String),
    #[error("nothing was changed, because somebody else has just changed the settings")]
    Overtaken,
    #[error("nothing was changed, because the store was founded again, without its earlier data")]
    FoundedAgain,
    #[error("{machine} has the data {}, so nothing is removed", names.join(", "))]
    HasData { machine: String, names: Vec<String> },
    #[error("{0} has not reported its ssh host key since its last boot")]
    NoHostKey(String),
    #[error("ssh to {machine} has failed: {why}")]
    Ssh { machine: String, why: String },
    #[error("cannot read the store's data directory `{}`", .0.display())]
    NoStore(PathBuf, #[source] io::Error),
    #[error("nothing was changed, because the store has not taken the request")]
    NotTaken,
    /// These machines have not taken a step of a rotation.
    #[error("the rotation waits for {}", .0.join(", "))]
    Absent(Vec<String>),
    #[error("the store would lose its quorum without {}", .0.join(", "))]
    TooFewMembers(Vec<String>),
    #[error("cannot confirm `{}`", .0.display())]
    BadCopy(PathBuf, #[source] CopyFault),
    #[error("the store is still open: {0}")]
    Open(String),
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
    #[error("cannot list the members")]
    Members(#[from] NoAnswer),
    #[error(transparent)]
    Change(#[from] ChangeError),
    #[error(transparent)]
    Store(#[from] KeysFailure),
    #[error(transparent)]
    Call(#[from] TrustError),
    #[error(transparent)]
    Write(#[from] WriteError),
    /// A file or a certificate cannot be used. The text names it.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Reason why a directory is not confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CopyFault {
    #[error("a rotation is under way")]
    Rotating,
    #[error("it is from before the end of the last rotation")]
    Outdated,
    #[error("it is not that of this cluster")]
    Foreign,
}

pub(crate) fn invalid<T>(why: impl Into<String>) -> Result<T> {
    Err(CommandError::Invalid(why.into()))
}

impl Hint for CommandError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::NoContext => {
                "run `corebox context use NAME`, or `corebox cluster adopt` for a cluster without a context"
            }
            Self::FolderExists(_) => "choose another name",
            Self::ContextExists(_) => "choose another name, or run `corebox context rm NAME`",
            Self::NoSshKey => "name a public key with `corebox cluster new --ssh-key FILE`",
            Self::OnlyIpv6 => {
                "list their IPv4 addresses, or give `corebox cluster new --dual-stack` if they have some"
            }
            Self::Install(error) => return error.hint(),
            Self::HasSecret(_) => {
                "take it out with `corebox machine retire`, or change the secret with `corebox cluster rotate`"
            }
            Self::NotAgreed(refusal) => return refusal.hint(),
            Self::TemporaryKeys => "make lasting keys for this bucket, and unset AWS_SESSION_TOKEN",
            Self::Dns(_) => {
                "`corebox cluster set` takes values such as `dns=cloudflare:shop.example` and `dns=rfc2136://ns1.shop.example/shop.example`"
            }
            Self::Zone { source: ProviderError::Unreachable(_), .. } => {
                "if only the members reach the provider, give `corebox cluster set --no-check`"
            }
            Self::Zone { .. } => {
                "the key in `COREBOX_DNS_KEY` must read the zone, and change its A, AAAA and TXT records"
            }
            Self::UnknownSetting(_) => "`corebox cluster settings` lists them",
            Self::Overtaken => "look at `corebox cluster settings`, and repeat the command",
            Self::FoundedAgain => {
                "restore a backup with `corebox cluster recover`, or accept this store with `corebox context refresh`"
            }
            Self::HasData { .. } => {
                "give `corebox machine retire --move-data`; if it is dead, run `corebox data restore`, or give `corebox machine retire --abandon-data`"
            }
            Self::NoHostKey(_) => "start it, or run `corebox machine retire`",
            Self::Ssh { .. } => {
                "`ssh core@ADDRESS` must work without a question; `corebox machine retire` removes a machine that is gone"
            }
            Self::NoStore(..) => "run the command as root, on a machine with the members' config",
            Self::NotTaken => {
                "the store must run, with `etcd --self-healing`; see `journalctl -u etcd2`"
            }
            Self::Absent(_) | Self::TooFewMembers(_) => {
                "start them, with the new config if they have the secret, and repeat the command; \
                 `corebox cluster rotate` adds workers that have joined since it began, \
                 `corebox cluster rotate --by-ssh` reaches members, and \
                 `corebox cluster rotate --finish --force` leaves a minority behind"
            }
            Self::BadCopy(..) => {
                "copy the cluster's directory after `corebox cluster rotate --finish`, and name that copy"
            }
            Self::Open(_) => {
                "give each machine `tls-secret`; `corebox cluster secure --now` does not wait for clients"
            }
            Self::Unreadable(_) => {
                "use the `corebox` of the cluster's version; if the key is damaged, correct it or remove it with `etcdctl`"
            }
            Self::Release(_)
            | Self::SkippedRelease(_)
            | Self::NoSecret(_)
            | Self::Invalid(_)
            | Self::Unknown { .. }
            | Self::Members(_)
            | Self::Change(_)
            | Self::Store(_)
            | Self::Call(_)
            | Self::Write(_)
            | Self::Io(_) => return None,
        };
        Some(hint.to_owned())
    }
}
