//! Reasons for which a deploy ends.

use crate::compose::{Note, Notes};
use crate::confinement::Trespass;
use crate::preflight::Failure;
use crate::updates::UpdateObstacle;
use base::board::Board;
use base::cli::output::some_of;
use base::exit::Hint;
use fleet_api::client::FleetError;
use fleet_api::wire::UnitName;
use rpc::keys::KeysFailure;
use rpc::trust_http::TrustError;

pub type Result<T> = std::result::Result<T, StackError>;

/// Hint for a command that needs the store itself.
pub const HINT_NO_STORE: &str =
    "use a context, run this on a member, or give `fleetctl --driver=etcd` and its endpoint";

/// Failure of a deploy, or of the removal of a service.
#[derive(Debug, thiserror::Error)]
pub enum StackError {
    #[error("{what}")]
    Fleet { what: String, source: FleetError },
    #[error("{what}")]
    Store { what: &'static str, source: KeysFailure },
    #[error("{what}")]
    Secret { what: &'static str, source: TrustError },
    /// The daemon is one of CoreOS.
    #[error("This version of fleetd {0}")]
    Unsupported(&'static str),
    #[error("This version of fleetd knows no releases of stacks")]
    NoReleases,
    #[error("Nothing is rolled back: {0} has no earlier release")]
    NoEarlierRelease(String),
    #[error("Nothing is rolled back: the history of {stack} has no release {number}")]
    UnknownRelease { stack: String, number: u32 },
    #[error("Nothing is rolled back: the cluster has lost the text of {0}")]
    LostText(String),
    #[error("Error reading variables: those of {0} are damaged")]
    DamagedVariables(String),
    #[error(
        "Error storing variables: those of a stack have at most 64 KiB; put a large value into `secrets`"
    )]
    TooManyVariables,
    #[error("Nothing is deployed: {0} exists without an end, with services or with backups")]
    Lasting(String),
    #[error("Nothing is changed: {}", some_of(&.0.iter().map(ToString::to_string).collect::<Vec<_>>(), 10))]
    Trespass(Vec<Trespass>),
    #[error("Service {0} not found")]
    NoService(String),
    #[error("the Compose file is refused")]
    File(Notes),
    #[error("Error deploying: secrets need a cluster with `tls-secret`, and its store")]
    NoStore,
    #[error("Error deploying {unit}: there is no secret `{name}`")]
    NoSecret { unit: UnitName, name: String },
    #[error("Error deploying: {0}, so nothing is changed")]
    NoData(MissingData),
    #[error(
        "Error deploying: {0} has left the file, and another service takes its data, name, route or port"
    )]
    Rival(String),
    #[error("Error deploying: a change of the isolation concerns all services, and {0}")]
    Switch(SwitchObstacle),
    /// fleet would refuse a service. Its message begins with the name.
    #[error("Error deploying {0}\nNothing is changed")]
    Trial(String),
    #[error("{0} needs a deploy by hand, since {1}")]
    NotUpdated(String, UpdateObstacle),
    #[error("Error deploying {unit}: {why}")]
    Unplaced { unit: UnitName, why: Failure },
    #[error(
        "Error deploying: the image `{image}` of {key} cannot be pulled, so nothing is changed"
    )]
    NotPulled {
        image: String,
        key: String,
        why: Failure,
        /// The warning about a `build` that is ignored in favour of this image.
        unbuilt: Option<Box<Note>>,
        /// `true` if it was asked for by a recorded digest.
        is_pinned: bool,
    },
    #[error(
        "Error deploying: {key} runs on each machine, and those with {board} cannot pull `{image}`, so nothing is changed"
    )]
    NotTried { image: String, key: String, board: Board, why: String },
    #[error("Error deploying: port {ports} of {key} is taken, so nothing is changed")]
    PortTaken { ports: String, key: String, why: Failure },
    #[error("Error deploying: `{path}` of {key} cannot be kept, so nothing restarts")]
    NotRescued { path: String, key: String, why: Failure },
}

/// External data that no machine has reported.
#[derive(Debug, thiserror::Error)]
pub enum MissingData {
    #[error("no machine is known to have the external volume `{0}`")]
    Volume(String),
    #[error("no machine is known to have the directory `{0}`")]
    Directory(String),
}

/// Reason why a change of the isolation would not bring a service back as it is.
#[derive(Debug, thiserror::Error)]
pub enum SwitchObstacle {
    #[error("{0} is not deployed with it")]
    LeftOut(String),
    #[error("{0} is scaled to 0")]
    ScaledDown(String),
    #[error("{0} still runs")]
    Command(String),
}

impl StackError {
    pub(crate) fn fleet(what: impl Into<String>) -> impl FnOnce(FleetError) -> Self {
        |source| Self::Fleet { what: what.into(), source }
    }

    pub(crate) fn store(what: &'static str) -> impl FnOnce(KeysFailure) -> Self {
        move |source| Self::Store { what, source }
    }
}

impl Hint for StackError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Fleet { source, .. } => return source.hint(),
            Self::NoService(_) => "`corebox ps --all` lists them",
            Self::NoReleases => "update the cluster, or use the `corebox` of its version",
            Self::UnknownRelease { stack, .. } => &format!("`corebox history {stack}` lists them"),
            Self::NoStore => HINT_NO_STORE,
            Self::Trespass(all) => all.first()?.hint(),
            Self::Lasting(_) => {
                "only a new stack can expire; `corebox deploy --name OTHER` makes one"
            }
            Self::NoSecret { name, .. } => &format!("`corebox secret set {name}` stores it"),
            Self::NoData(_) => {
                "create it on a member, or name its machine by `corebox data use` or `corebox data import`"
            }
            Self::Rival(_) => "`corebox deploy --prune` replaces it",
            Self::NotUpdated(..) => "`corebox deploy --pull` takes the present images",
            Self::Switch(SwitchObstacle::LeftOut(_)) => {
                "deploy the whole file with all its profiles; `corebox deploy --prune` destroys what has left it"
            }
            Self::Switch(SwitchObstacle::ScaledDown(_)) => {
                "scale it up, or set its `replicas` to 0"
            }
            Self::Switch(SwitchObstacle::Command(_)) => "wait for its end, or destroy it",
            Self::NotPulled { why, unbuilt: Some(note), .. } => &format!("{why}\nhint: {note}"),
            Self::NotPulled { why, is_pinned: true, .. } => {
                &format!("{why}\nhint: `corebox deploy --pull` takes the present image of its tag")
            }
            Self::NotPulled { why, .. } | Self::NotRescued { why, .. } => &why.to_string(),
            Self::NotTried { why, .. } => {
                &format!("{why}\nhint: to go on without that machine, drain it")
            }
            Self::PortTaken { why, .. } => &format!(
                "{why}\nhint: where vulcand has the ports 80 and 443, give `x-service` a `Route` instead"
            ),
            Self::Store { .. }
            | Self::Secret { .. }
            | Self::Unsupported(_)
            | Self::NoEarlierRelease(_)
            | Self::LostText(_)
            | Self::DamagedVariables(_)
            | Self::TooManyVariables
            | Self::File(_)
            | Self::Trial(_)
            | Self::Unplaced { .. } => return None,
        };
        Some(hint.to_owned())
    }
}
