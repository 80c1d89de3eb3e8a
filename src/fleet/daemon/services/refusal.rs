//! Reasons for refusing a request that changes a service.

use fleet_api::wire::UnitName;
use fleet_api::wire::redirects::Loop;
use fleet_api::wire::service::{BadOption, INSTANCES_MAX, MachinePort, SECTION};

/// Reason for refusing a deploy or a change.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error("a canary has at least one instance")]
    EmptyCanary,
    #[error("a global unit runs once on a machine, so it cannot be deployed blue-green")]
    GlobalBlueGreen,
    #[error("no version runs yet, so there is nothing to promote over")]
    HoldOnFirstDeploy,
    #[error("a global unit has one instance on each machine")]
    GlobalScale,
    #[error("a job runs once for each version, so it cannot be scaled, or wait for a promotion")]
    JobInstances,
    #[error("the last run of this job is still being removed; wait for that")]
    JobRemains,
    #[error("it is stopped; `corebox start` starts it, and `corebox run` runs it once")]
    Suspended,
    #[error("a service cannot become a job, nor a job a service; destroy it first")]
    OtherKind,
    #[error(
        "its stack is isolated, and this version is not; update your `corebox`, or use `corebox deploy --isolate=false`"
    )]
    EndsIsolation,
    #[error("two versions would write to the data `{0}`, so it cannot be deployed blue-green")]
    DataBlueGreen(String),
    #[error(
        "all instances would write to the data `{0}`; if they can, say so by `Instances=`, or else put `%i` into its name"
    )]
    SharedData(String),
    #[error(
        "the stack {stack} writes to its data `{name}`; give the data another name, or share it by `external: true` \
         or `x-shared: true`"
    )]
    DataTaken { name: String, stack: String },
    #[error("it needs the service `{0}`, which is not deployed")]
    UnknownNeed(String),
    #[error("it needs {0}, whose last deploy has failed; deploy that first")]
    FailedNeed(UnitName),
    #[error("no instance would prove this version; scale the service up first")]
    NoInstances,
    #[error("{0} has its `StateDirectory=` on a machine that the new version does not fit")]
    StateBehind(UnitName),
    #[error("{0} is stopped, and so could not prove the version; `fleetctl start` it first")]
    Stopped(UnitName),
    #[error("no deploy waits for a promotion")]
    NothingToPromote,
    #[error("no version has been healthy yet; deploy one")]
    NeverHealthy,
    #[error("there is no earlier version that was healthy")]
    NoEarlierVersion,
    #[error("the text of this version is missing")]
    MissingText,
    #[error("a service has at most {INSTANCES_MAX} instances")]
    TooManyInstances,
    #[error("the history has no version {0}")]
    UnknownVersion(u32),
    #[error("{0} has no section [{SECTION}]")]
    NoSection(UnitName),
    #[error(
        "a service is a template such as `{0}@.service`, or a global unit such as `{0}.service`"
    )]
    WrongKind(String),
    #[error("{name} follows {peer}: submit it, and deploy that one")]
    Companion { name: UnitName, peer: String },
    #[error("the name `{0}` belongs to the service {1}")]
    NameTaken(String, UnitName),
    #[error(
        "the service {0} has the same route; change one, or give one a `RoutePriority`; a stack replaces it by \
         `--take-over`"
    )]
    RouteTaken(UnitName),
    #[error(transparent)]
    Loop(Loop),
    #[error("the service {1} has port {0}; a `ClusterPort` needs it on every machine")]
    PortTaken(MachinePort, UnitName),
    #[error(
        "an instance cannot have port {0} of its machine while that is a `ClusterPort`; deploy it without that first"
    )]
    PortTwice(MachinePort),
    #[error("machines still return from version {0}; wait for that")]
    Returning(u32),
    #[error("version {0} is being deployed; promote it, or cancel it by a rollback")]
    Held(u32),
    #[error("version {0} is being deployed; wait for it, or cancel it by a rollback")]
    Deploying(u32),
    #[error("it fits no machine: {why}")]
    NoMachine { why: String },
    #[error("for {0}, {1}")]
    BadInstance(UnitName, BadOption),
    #[error("only {placed} of {count} instances fit{}: {why}", if *beside { " beside the old ones" } else { "" })]
    NoCapacity { placed: u32, count: u32, beside: bool, why: String },
}
