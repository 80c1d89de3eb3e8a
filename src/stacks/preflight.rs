//! Jobs that prepare the deploy of a service on a machine, and give an answer. They need no ssh.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::compose;
use crate::error::StackError;
use crate::members::POLL_INTERVAL;
use base::board::Board;
use fleet_api::client::{FleetError, StateFilter};
use fleet_api::wire::api::{Unit, UnitState};
use fleet_api::wire::events::printable;
use fleet_api::wire::service::SECTION;
use fleet_api::wire::stack::{HELPER_PREFIX, STACK_KEY, is_helper};
use fleet_api::wire::unit_file::FLEET_SECTION;
use fleet_api::wire::words::word;
use fleet_api::wire::{JobState, UnitName, UnitOption, boards, login};
use rpc::wire::machines::label;

const SCRIPT: &str = include_str!("preflight.sh");
/// Bytes in a line of `StandardInputData=`.
const LINE_BYTES: usize = 1_200;
/// Longest run of a job, which may pull gigabytes.
const RUN_TIMEOUT: Duration = Duration::from_mins(30);
/// Longest time without a state: an outage of the store, and an election.
const START_TIMEOUT: Duration = Duration::from_mins(4);

/// Machine of a job, among those that suit its service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Place {
    Any,
    /// The one with this id.
    Machine(String),
    /// The one with this id, which has an instance, even if the next version does not suit it.
    Instance(String),
    /// One without an instance.
    Spare,
}

/// One job.
#[derive(Debug, Clone)]
pub(crate) struct Preflight<'a> {
    pub(crate) service: &'a compose::Service,
    pub(crate) place: Place,
    /// CPUs that its machine may have.
    pub(crate) boards: BTreeSet<Board>,
    /// Verb of `preflight.sh`, and its arguments.
    pub(crate) words: Vec<String>,
    /// Value of `Publish=`, for a job that takes a port.
    pub(crate) publishes: Option<&'a str>,
}

/// Result of a job that has succeeded.
#[derive(Debug, Clone, Default)]
pub(crate) struct Answer {
    /// Id of its machine.
    pub(crate) machine: String,
    /// Its lines `KEY=VALUE`.
    pub(crate) values: BTreeMap<String, String>,
}

/// Reason why a job has no answer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Failure {
    #[error("it fits no machine: {0}")]
    Unplaced(String),
    #[error("{0}")]
    Failed(String),
}

pub(crate) type Outcome = Result<Answer, Failure>;

impl<'a> Preflight<'a> {
    pub(crate) fn new(service: &'a compose::Service, place: Place, words: &[&str]) -> Self {
        let words = words.iter().map(|&word| word.to_owned()).collect();
        Self { service, place, boards: boards::allowed_by(&service.file), words, publishes: None }
    }

    /// Keeps it off the machines with other CPUs.
    pub(crate) fn only_on(mut self, boards: &BTreeSet<Board>) -> Self {
        self.boards.retain(|board| boards.contains(board));
        self
    }

    /// Returns the unit, under a name that no earlier job has had.
    fn unit(&self) -> Unit {
        let compose::Service { unit, file, key, .. } = self.service;
        let instance = hex::encode(base::random::secret::<4>());
        let name = format!("{}{}@x{instance}.service", HELPER_PREFIX, unit.prefix());

        let suits = !matches!(self.place, Place::Instance(_));
        let is_shared = |line: &&UnitOption| match (&*line.section, &*line.name) {
            ("Unit", "Requires" | "After" | STACK_KEY) => true,
            (FLEET_SECTION, "MachineMetadata") => suits,
            (FLEET_SECTION, "Secret") => suits && line.value.starts_with(login::PREFIX),
            _ => false,
        };
        let limit = boards::limit_to(&self.boards).filter(|_| suits);
        let shared = file.options().iter().filter(is_shared).cloned();
        let mut options: Vec<_> = limit.into_iter().chain(shared).collect();
        let mut add =
            |section, key, value: &str| options.push(UnitOption::new(section, key, value));

        let words: Vec<_> = self.words.iter().map(|text| word(text)).collect();
        add("Unit", "Description", &format!("Preparation of {key}"));
        add("Service", "Type", "oneshot");
        add("Service", "ExecStart", &format!("/bin/sh -s %n {}", words.join(" ")));
        for part in SCRIPT.as_bytes().chunks(LINE_BYTES) {
            add("Service", "StandardInputData", &STANDARD.encode(part));
        }

        match &self.place {
            Place::Any => {}
            Place::Machine(id) | Place::Instance(id) => add(FLEET_SECTION, "MachineID", id),
            Place::Spare => add(FLEET_SECTION, "Conflicts", &format!("{}@*", unit.prefix())),
        }
        add(SECTION, "Job", "true");
        add(SECTION, "HealthyWithin", &format!("{}s", RUN_TIMEOUT.as_secs()));
        self.publishes.iter().for_each(|ports| add(SECTION, "Publish", ports));
        Unit { name, options, desired_state: Some(JobState::Launched), ..Unit::default() }
    }
}

/// Returns the answer of a job that has ended, or the reason of its failure.
fn outcome_of(state: &UnitState) -> Option<Result<Answer, String>> {
    let health = state.health.as_ref()?;
    let lines = || state.output.lines().map(str::trim).filter(|line| !line.is_empty());

    if health.condition.is_broken() {
        // Docker ends some messages with a pointer to its help.
        let reason = lines().rfind(|line| !line.contains("--help"));
        let why = reason.map_or_else(
            || format!("{}; the journal there has Docker's answer", health.last_failure),
            printable,
        );
        return Some(Err(why));
    }

    let values = lines().filter_map(|line| line.split_once('='));
    let values = values.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    health.condition.is_ready().then(|| Ok(Answer { machine: state.machine_id.clone(), values }))
}

impl Cluster {
    /// Runs jobs side by side, and removes them. Returns their outcomes in the same order.
    pub(crate) async fn run(&self, all: &[Preflight<'_>]) -> Result<Vec<Outcome>, StackError> {
        let units: Vec<_> = all.iter().map(Preflight::unit).collect();
        for (unit, job) in units.iter().zip(all) {
            let put = self.fleet.put_unit(unit).await;
            put.map_err(StackError::fleet(format!("Error preparing {}", job.service.key)))?;
        }

        let mut outcomes = Vec::new();
        for Unit { name, .. } in &units {
            outcomes.push(self.outcome(name).await);
            self.remove(name).await?;
        }
        Ok(outcomes)
    }

    async fn outcome(&self, name: &str) -> Outcome {
        let until = Instant::now() + RUN_TIMEOUT + START_TIMEOUT;
        let mut seen_at = Instant::now();

        while Instant::now() < until && seen_at.elapsed() < START_TIMEOUT {
            sleep(POLL_INTERVAL).await;
            // The job goes on while the daemon is away.
            let Ok(states) = self.fleet.states(StateFilter::Unit(name)).await else { continue };
            for state in &states {
                seen_at = Instant::now();
                match outcome_of(state) {
                    Some(Ok(answer)) => return Ok(answer),
                    Some(Err(why)) => return Err(self.failure_on(&state.machine_id, &why).await),
                    None => {}
                }
            }
            if states.is_empty()
                && let Ok(Some(why)) = self.obstacle(name).await
            {
                return Err(Failure::Unplaced(why));
            }
        }
        Err(Failure::Failed("no engine of CoreBox runs the job".to_owned()))
    }

    async fn failure_on(&self, id: &str, why: &str) -> Failure {
        let machines = self.fleet.machines().await.unwrap_or_default();
        let machine = machines.iter().find(|machine| machine.id == id);
        let label = label(id, machine.map_or("", |machine| &machine.primary_ip));
        Failure::Failed(format!("on {label}: {why}"))
    }

    /// Returns the reason why no machine can run a unit.
    pub async fn obstacle(&self, name: &str) -> Result<Option<String>, FleetError> {
        let verdicts = self.fleet.placement(name).await?.unwrap_or_default().machines;
        if verdicts.iter().any(|verdict| verdict.ok) {
            return Ok(None);
        }

        let telling = verdicts.iter().min_by_key(|verdict| {
            // 0.3.0 says it only in words.
            verdict.wants_other_machine.unwrap_or_else(|| verdict.reason.contains("(MachineID)"))
        });
        Ok(telling.map(|verdict| format!("on {}, {}", verdict.primary_ip, verdict.reason)))
    }

    /// Removes the jobs that an interrupted deploy of a stack has left.
    pub async fn remove_preflights(&self, stack: &str) -> Result<(), StackError> {
        let is_preflight = |unit: &&Unit| {
            let file = unit.file();
            UnitName::parse(&unit.name).is_ok_and(|name| is_helper(&name))
                && file.values("Unit", STACK_KEY).any(|own| own == stack)
                && file.values(SECTION, "Job").next().is_some()
                && file.values("Service", "ExecStopPost").next().is_none()
        };

        for Unit { name, .. } in self.units_named_after(stack).await?.iter().filter(is_preflight) {
            self.remove(name).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use base::host::{Host as _, Linux, Program};

    use super::*;

    /// Stand-ins for a machine whose volume is in `$root/from`, on another file system than the data.
    const MACHINE: &str = r#"
        docker() {
            case $1 in
                container) printf '%064d /db\n' 0 ;;
                volume) echo "$root/from" ;;
                *) echo "$1" >> "$root/calls" ;;
            esac
        }
        findmnt() { echo "$*"; }
        mkdir -p "$root/from/file"
    "#;

    #[tokio::test]
    async fn paused_container_goes_on_however_its_copy_ends() {
        let (functions, _) = SCRIPT.rsplit_once("main ").unwrap();
        for copy in ["kill -TERM $$", "false"] {
            let top = tempfile::tempdir().unwrap();
            let script = format!(
                "root={}\n{functions}{MACHINE}\ncp() {{ {copy}; }}\nrescue db /db \"$root/to\" ''",
                top.path().display()
            );
            let program = Program::new("sh", RUN_TIMEOUT).input(script);

            let ended = Linux::default().run(&program).await.unwrap();
            let calls = std::fs::read_to_string(top.path().join("calls")).unwrap();
            assert_eq!((ended.code, &*calls), (Some(1), "pause\nunpause\n"), "{copy}");
        }
    }
}
