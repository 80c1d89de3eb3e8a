//! The reasons why a machine cannot run a unit, in the words of `why`.

use std::fmt;

use base::board::Board;
use fleet_api::wire::isolation::CONTAINERS_MAX;
use fleet_api::wire::registry::Resources;
use rpc::wire::machines::SHORT_ID_CHARS;

/// Reason why a machine cannot run a unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RejectReason {
    /// Unit requires another machine.
    OtherMachine {
        /// Id of that machine.
        wanted: String,
    },
    /// Machine lacks required metadata.
    Metadata {
        key: String,
        /// Accepted values.
        wanted: Vec<String>,
        /// Value of the machine.
        found: Option<String>,
    },
    /// File of the unit does not allow the CPU of the machine.
    OtherCpu(Board),
    /// Image of the unit is not for the CPU of the machine.
    NoVariant(Board),
    /// Image of the unit has not been tried on the CPU of the machine.
    UntriedCpu(Board),
    /// Required peer is not on the machine.
    Peer { unit: String },
    /// Conflicting unit is on the machine.
    Conflict { unit: String },
    /// Unit on the machine replaces this one (`Replaces=`).
    ReplacedBy { unit: String },
    /// This unit and a scheduled one replace each other.
    ReplaceEachOther {
        /// Other unit.
        unit: String,
    },
    /// Unit that would have to follow (`MachineOf=`) cannot run there.
    Follower { unit: String },
    /// Daemon of the machine runs no health checks.
    NoChecks,
    /// Daemon of the machine does not know a key of `[X-Service]`.
    NoStacks,
    /// Daemon of the machine would not fence the unit.
    NoFences,
    /// Machine cannot pull the images that the members keep.
    NoImages,
    /// Machine cannot isolate containers.
    NoNetworks,
    /// Isolated containers have all addresses of the machine.
    NoAddress,
    /// Data of the unit is on another machine.
    Data {
        name: String,
        /// Id of that machine.
        machine: String,
        is_away: bool,
    },
    /// Data of the unit has no machine, and the reported copies speak against this one.
    Copy { why: String },
    /// Unit has a `StateDirectory=` on another machine.
    State,
    /// Daemon of the machine cannot give the unit its secrets.
    NoSecrets,
    /// Only the worker itself says that it meets this requirement, and the unit has secrets.
    Unproved { requirement: String },
    /// Another unit has the port.
    Port {
        port: u16,
        /// Other unit.
        unit: String,
    },
    /// Memory or CPUs are promised to other units.
    Resources {
        /// Needs of the unit and its followers.
        needs: Resources,
        /// Rest of the machine.
        free: Resources,
    },
    /// Units leave the machine.
    Drained { why: String },
}

impl fmt::Display for RejectReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherMachine { wanted } => {
                write!(f, "the unit asks for machine {wanted} (MachineID)")
            }
            Self::Metadata { key, wanted, found: Some(found) } => {
                let wanted = wanted.join(" or ");
                write!(f, "metadata `{key}` is `{found}`, the unit asks for `{wanted}`")
            }
            Self::Metadata { key, wanted, found: None } => {
                write!(
                    f,
                    "metadata `{key}` is missing, the unit asks for `{}`",
                    wanted.join(" or ")
                )
            }
            Self::OtherCpu(board) => write!(f, "its CPU is {board}, and the unit is for another"),
            Self::NoVariant(board) => write!(f, "its CPU is {board}, which the image is not for"),
            Self::UntriedCpu(board) => write!(
                f,
                "its CPU is {board}, on which the image is still untried; `corebox deploy` tries it now"
            ),
            Self::Peer { unit } => write!(f, "peer `{unit}` is not scheduled here (MachineOf)"),
            Self::Conflict { unit } => write!(f, "conflicts with `{unit}`, which is here"),
            Self::ReplacedBy { unit } => write!(f, "`{unit}`, which is here, replaces it"),
            Self::ReplaceEachOther { unit } => {
                write!(f, "it and `{unit}`, which is scheduled, replace each other")
            }
            Self::Follower { unit } => write!(f, "`{unit}`, which follows it, cannot run here"),
            Self::NoChecks => {
                f.write_str("its fleetd knows no [X-Service], and would not check the unit")
            }
            Self::NoStacks => f.write_str("its fleetd is too old for a key of [X-Service]"),
            Self::NoFences => f.write_str("its fleetd is too old for Fence="),
            Self::NoNetworks => f.write_str("its system is too old for isolated networks"),
            Self::NoAddress => {
                write!(f, "it has no free address: {CONTAINERS_MAX} isolated containers are here")
            }
            Self::NoImages => {
                f.write_str("its system is too old for images that the cluster keeps")
            }
            Self::Data { name, machine, is_away } => {
                let away = ", which is offline; if that is lost, `corebox data restore`, `import` or `forget` frees the unit";
                let away = if *is_away { away } else { "" };
                write!(f, "the data `{name}` is on the machine {machine:.SHORT_ID_CHARS$}{away}")
            }
            Self::Copy { why } => f.write_str(why),
            Self::State => f.write_str("its StateDirectory is on another machine"),
            Self::NoSecrets => {
                f.write_str("its fleetd is too old for Secret=, or has no certificate")
            }
            Self::Unproved { requirement } => {
                write!(
                    f,
                    "the unit has secrets, and only this worker itself vouches for {requirement}"
                )
            }
            Self::Port { port, unit } => write!(f, "`{unit}` has port {port}"),
            Self::Resources { needs, free } if needs.memory > free.memory => {
                write!(
                    f,
                    "the unit needs {} MiB of memory, and {} MiB are free",
                    needs.memory >> 20,
                    free.memory >> 20
                )
            }
            Self::Resources { needs, free } => {
                let [needs, free] = [needs.milli_cpus, free.milli_cpus]
                    .map(|milli| format!("{}.{:02}", milli / 1_000, milli % 1_000 / 10));
                write!(f, "the unit needs {needs} CPUs, and {free} are free")
            }
            Self::Drained { why } => write!(f, "the machine is being emptied ({why})"),
        }
    }
}
