//! Turns the answers of the system's parts into summaries and problems. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use crate::findings::Checked;
use base::clock::Timestamp;
use base::systemd::UnitState;
use flannel::wire::status::{NodeStatus, Path};
use fleet::wire::JobState;
use fleet::wire::api;
use fleet::wire::data::Data;
use fleet::wire::registry::{DRAIN, MOVE_FAILED};
use fleet::wire::service_api::{Phase, Service};

/// Age of the last backup that is a problem. The timer makes one each hour.
const BACKUP_AGE_MAX: Duration = Duration::from_hours(25);

/// Command that tells more about the store.
pub(crate) const STORE_COMMAND: &str = "etcdctl cluster-health";

/// State of one part of the system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Area {
    pub(crate) name: &'static str,
    pub(crate) summary: String,
    pub(crate) problems: Vec<Problem>,
}

/// Something that is wrong.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Problem {
    pub(crate) text: String,
    /// Command that tells more.
    pub(crate) command: String,
}

impl Area {
    pub(crate) fn new(name: &'static str, summary: impl Into<String>) -> Self {
        Self { name, summary: summary.into(), problems: Vec::new() }
    }

    /// Returns an area that cannot be asked.
    pub(crate) fn unknown(name: &'static str, why: impl Into<String>, command: &str) -> Self {
        let mut area = Self::new(name, "unknown");
        area.problem(why, command);
        area
    }

    /// Returns `true` if it may have problems that nobody has told.
    pub(crate) fn is_unknown(&self) -> bool {
        self.summary.starts_with("unknown")
    }

    pub(crate) fn problem(&mut self, text: impl Into<String>, command: impl Into<String>) {
        self.problems.push(Problem { text: text.into(), command: command.into() });
    }
}

pub(crate) fn units(states: &BTreeMap<String, UnitState>) -> Area {
    // The scope of a login that has broken off stays until the next boot.
    let is_login = |name: &str| base::glob::matches("session-*.scope", name);
    let failed = states.iter().filter(|(name, state)| state.active == "failed" && !is_login(name));
    let failed: Vec<_> = failed.map(|(name, _)| name).collect();
    let mut area = Area::new("units", format!("{} have failed on this machine", failed.len()));
    for name in failed {
        area.problem(format!("{name} has failed"), format!("systemctl status '{name}'"));
    }
    area
}

/// Takes the errors by the paths of their login messages, and names the first of each.
pub(crate) fn config(errors: &BTreeMap<PathBuf, Vec<String>>) -> Area {
    let mut area = Area::new("config", if errors.is_empty() { "no errors" } else { "has errors" });
    for (path, errors) in errors {
        let mut lines = errors.iter().flat_map(|error| error.lines()).map(str::trim);
        let first = lines.find(|line| !line.ends_with(':')).unwrap_or("the config has errors");
        area.problem(first, format!("cat '{}'", path.display()));
    }
    area
}

pub(crate) fn members(checked: &Checked) -> Area {
    let mut failures: Vec<_> =
        checked.iter().filter_map(|(_, health)| health.as_ref().err()).collect();
    let healthy = checked.len() - failures.len();
    let mut area =
        Area::new("store", format!("{healthy} of {} members are healthy", checked.len()));
    failures.dedup();
    for why in failures {
        area.problem(why, STORE_COMMAND);
    }
    area
}

/// Returns the areas of a fleet that does not answer. `command` tells more.
pub(crate) fn without_fleet(why: &str, command: &str) -> [Area; 2] {
    [Area::unknown("machines", why, command), Area::new("services", "unknown")]
}

pub(crate) fn machines(machines: &[api::Machine]) -> Area {
    let drained = machines.iter().filter(|machine| machine.metadata.contains_key(DRAIN)).count();
    let mut area =
        Area::new("machines", format!("{} in fleet, {drained} of them drained", machines.len()));
    for machine in machines {
        if let Some(why) = machine.metadata.get(MOVE_FAILED) {
            area.problem(
                format!("units could not leave {}: {why}", machine.primary_ip),
                format!("corebox drain {}", machine.id),
            );
        }
    }
    area
}

pub(crate) fn services(
    services: &[Service],
    units: &[api::Unit],
    states: &[api::UnitState],
    data: &[Data],
) -> Area {
    let each = services.iter().take(3).map(|service| {
        format!("; {} {}/{} {}", service.name, service.healthy, service.wanted, service.phase)
    });
    let more = services
        .get(3..)
        .filter(|rest| !rest.is_empty())
        .map(|rest| format!("; {} more", rest.len()));
    let launched = units.iter().filter(|unit| unit.desired_state == Some(JobState::Launched));
    let summary: String = [format!("{} units launched", launched.clone().count())]
        .into_iter()
        .chain(each)
        .chain(more)
        .collect();
    let mut area = Area::new("services", summary);
    let in_use = data.iter().filter(|data| !data.units.is_empty() && !data.problem.is_empty());
    let of_data: BTreeSet<_> = in_use.map(|data| &data.problem).collect();
    for problem in &of_data {
        area.problem(*problem, "corebox data list --all");
    }

    let others = services.iter().filter(|service| !of_data.contains(&service.problem));
    for service in others.filter(|service| !service.problem.is_empty()) {
        area.problem(format!("{}: {}", service.name, service.problem), "fleetctl list-services");
    }
    for service in services.iter().filter(|service| is_down_without_a_failure(service)) {
        let text = format!("{}: no instance is healthy yet", service.name);
        area.problem(text, "fleetctl list-services");
    }

    let deployed: BTreeSet<_> = services
        .iter()
        .flat_map(|service| &service.instances)
        .map(|instance| &instance.unit)
        .collect();
    let unplaced =
        launched.filter(|unit| unit.current_state.is_some() && unit.machine_id.is_empty());
    // Many containers end a planned stop with an error, such as 143.
    let stopped = units.iter().filter(|unit| unit.desired_state == Some(JobState::Loaded));
    let stopped: BTreeSet<_> = stopped.map(|unit| &unit.name).collect();
    let is_broken = |state: &&api::UnitState| {
        (state.systemd_active_state == "failed" && !stopped.contains(&state.name))
            || !state.reason.is_empty()
            || state.health.as_ref().is_some_and(|health| health.condition.is_broken())
    };
    let broken = states.iter().filter(is_broken).map(|state| (&state.name, "does not work"));
    let troubled: BTreeMap<_, _> =
        unplaced.map(|unit| (&unit.name, "has no machine")).chain(broken).collect();
    for (name, what) in troubled.into_iter().filter(|(name, _)| !deployed.contains(name)) {
        area.problem(format!("{name} {what}"), format!("corebox why '{name}'"));
    }
    area
}

/// Returns `true` for a service that has served, and whose instances all start again, as after an outage.
fn is_down_without_a_failure(service: &Service) -> bool {
    let should_serve = service.stable.is_some() && service.wanted > 0 && !service.is_job;
    should_serve
        && service.healthy == 0
        && service.phase != Phase::Healthy
        && service.problem.is_empty()
}

pub(crate) fn network(status: &NodeStatus) -> Area {
    let closed: Vec<_> = status.peers.iter().filter(|peer| peer.path != Path::Open).collect();
    let (reached, all) = (status.peers.len() - closed.len(), status.peers.len());
    let subnets = status.subnets.replace('-', "/");
    let mut area = Area::new(
        "network",
        format!("{subnets} by {}; {reached} of {all} other machines answer", status.backend),
    );
    let cut_off = closed.iter().map(|peer| lost_packets(&peer.address));
    for text in status.warnings.iter().cloned().chain(cut_off) {
        area.problem(text, "flannel status");
    }
    area
}

pub(crate) fn lost_packets(peer: &str) -> String {
    format!("packets to the containers of {peer} are lost")
}

/// Reads the records of certificates from ACME. Returns `None` if there are none.
pub(crate) fn https(records: &[&str], now: Timestamp) -> Option<Area> {
    let (summary, problems) = vulcand::report::certificate_status(records, now);
    let mut area = Area::new("https", summary);
    for text in problems {
        area.problem(text, "vctl certificate ls");
    }
    (!records.is_empty()).then_some(area)
}

/// Last success of `etcd-backup.service`.
#[derive(Debug, Default)]
pub(crate) enum Backup {
    /// The store has not answered.
    #[default]
    Unknown,
    Never,
    /// A machine has tried it, and none has ever succeeded.
    Failed {
        host: String,
    },
    Made {
        time: Timestamp,
        host: String,
    },
}

impl Backup {
    /// Reads the record: a Unix time or `failed`, and a hostname.
    pub(crate) fn parse(record: &str) -> Self {
        if let Some(host) = record.strip_prefix("failed ") {
            return Self::Failed { host: host.to_owned() };
        }
        let made = record.split_once(' ').and_then(|(time, host)| {
            Some(Self::Made {
                time: Timestamp::from_secs(time.parse().ok()?),
                host: host.to_owned(),
            })
        });
        made.unwrap_or(Self::Never)
    }

    pub(crate) fn area(&self, now: Timestamp) -> Area {
        let summary = match self {
            Self::Unknown => "unknown".to_owned(),
            Self::Never | Self::Failed { .. } => "none is recorded".to_owned(),
            Self::Made { time, host } => format!("{} by {host}", time.rfc3339()),
        };
        let mut area = Area::new("backup", summary);
        let journal = |host| format!("ssh core@{host} journalctl -u etcd-backup");
        match self {
            Self::Failed { host } => area.problem("the first one has failed", journal(host)),
            Self::Made { time, host } if now.since(*time) > BACKUP_AGE_MAX => {
                let hours = now.since(*time).as_secs() / 3_600;
                area.problem(format!("the last one is {hours} hours old"), journal(host));
            }
            Self::Unknown | Self::Never | Self::Made { .. } => {}
        }
        area
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(area: &Area) -> Vec<&str> {
        area.problems.iter().map(|problem| &*problem.text).collect()
    }

    #[test]
    fn first_error_of_each_message_is_a_problem() {
        assert_eq!(config(&BTreeMap::new()), Area::new("config", "no errors"));
        let errors = [("a".into(), vec!["one\nhint: b".to_owned(), "two".to_owned()])];
        assert_eq!(problems(&config(&errors.into())), ["one"]);
    }

    #[test]
    fn units_of_the_cluster_are_named_if_they_fail_or_have_no_machine() {
        let unit = |name: &str, current_state| api::Unit {
            name: name.to_owned(),
            desired_state: Some(JobState::Launched),
            current_state,
            ..api::Unit::default()
        };
        let failed = api::UnitState {
            name: "b".into(),
            systemd_active_state: "failed".into(),
            ..api::UnitState::default()
        };
        let stopped = api::Unit { desired_state: Some(JobState::Loaded), ..unit("b", None) };
        assert_eq!(
            problems(&services(&[], &[stopped], std::slice::from_ref(&failed), &[])),
            [""; 0]
        );
        let area = services(
            &[],
            &[unit("a", Some(JobState::Inactive)), unit("global", None)],
            &[failed],
            &[],
        );
        assert_eq!(problems(&area), ["a has no machine", "b does not work"]);
    }

    #[test]
    fn service_that_starts_again_is_a_problem_but_not_a_new_one() {
        let starting = |stable: Option<u32>| {
            let service = serde_json::json!({
                "name": "a", "phase": "changing", "wanted": 2, "healthy": 0, "stable": stable, "problem": "",
                "patience": 1, "versions": [], "instances": [],
            });
            services(&[serde_json::from_value(service).unwrap()], &[], &[], &[])
        };

        assert_eq!(problems(&starting(Some(1))), ["a: no instance is healthy yet"]);
        assert_eq!(problems(&starting(None)), [""; 0]);
    }

    #[test]
    fn doubtful_data_is_a_problem_while_a_unit_names_it() {
        let orphan = Data { problem: "it is missing".into(), ..Data::default() };
        let used = Data { units: vec!["db@1.service".into()], ..orphan.clone() };
        assert_eq!(problems(&services(&[], &[], &[], &[orphan])), [""; 0]);
        assert_eq!(problems(&services(&[], &[], &[], &[used])), ["it is missing"]);
    }

    #[test]
    fn old_or_failed_backup_is_a_problem_and_none_is_not() {
        let at =
            |hours: u64, record| Backup::parse(record).area(Timestamp::from_secs(hours * 3_600));
        assert_eq!([at(99, ""), at(2, "0 a")].map(|area| area.problems.len()), [0, 0]);
        assert_eq!(problems(&at(30, "0 a")), ["the last one is 30 hours old"]);
        assert_eq!(problems(&at(0, "failed a")), ["the first one has failed"]);
    }
}
