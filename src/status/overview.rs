//! The model of the dashboard and of the metrics. Pure.
//!
//! It has only named fields of the store's values. So no unit file, key pair, login or header gets out.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::data_backups::{Catalogs, DataBackup};
use crate::findings::Findings;
use crate::names::Names;
use crate::promises::{Row, Verdict};
use crate::services::is_errand;
use crate::sites::field;
use crate::stacks::{self, Release, ServiceState, Volume};
use crate::table::Line;
use base::clock::Timestamp;
use base::host::conditions::Conditions;
use base::url::Url;
use fleet::daemon::api::inventory::Inventory;
use fleet_api::client::logs::Source;
use fleet_api::wire::events::{Attendance, Certificate, Event, MachineFact};
use fleet_api::wire::registry::MachineObject;
use fleet_api::wire::service_api::{Condition, Instance};
use fleet_api::wire::vitals::{Usage, Vitals};

/// Number of the latest events that it has.
const EVENTS_MAX: usize = 200;
/// Precision of the times of evidence. Each proof of a quorum would otherwise make a new overview.
const EVIDENCE_STEP_SECONDS: u64 = 10;

/// A cluster at one moment.
#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Overview {
    pub(crate) outage: Option<Outage>,
    verdict: Verdict,
    /// Rows of the table.
    pub(crate) areas: Vec<Row>,
    /// The first problems and doubts, in the order of `corebox status`.
    problems: Vec<Line>,
    doubts: Vec<Line>,
    pub(crate) machines: Vec<Machine>,
    pub(crate) services: Vec<ServiceState>,
    releases: BTreeMap<String, Vec<Release>>,
    volumes: Vec<Volume>,
    pub(crate) routes: Vec<Route>,
    pub(crate) certificates: Vec<Certificate>,
    pub(crate) members: Vec<StoreMember>,
    pub(crate) reboots: Vec<Reboot>,
    /// The newest comes first.
    pub(crate) events: Vec<Event>,
    pub(crate) unplaced_units: usize,
    /// Unix time of the store's last backup.
    pub(crate) last_backup: Option<u64>,
    pub(crate) data_backups: Vec<DataBackup>,
}

/// Reason why all else may be out of date.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Outage {
    why: String,
    /// Unix time at which the store last answered.
    since: Option<u64>,
    /// `false` if not even an old state is known.
    has_data: bool,
}

#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Machine {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) address: String,
    /// `member`, `worker`, or `node` for one that is known as neither.
    pub(crate) role: &'static str,
    pub(crate) attendance: Attendance,
    pub(crate) is_drained: bool,
    pub(crate) os_version: String,
    pub(crate) usage: Option<Usage>,
    pub(crate) daemons: BTreeMap<&'static str, bool>,
    pub(crate) conditions: Conditions,
    metadata: BTreeMap<String, String>,
    pub(crate) instances: Vec<Instance>,
    #[serde(skip)]
    pub(crate) has_history: bool,
    #[serde(skip)]
    keeps_copies: bool,
}

#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct Route {
    rule: String,
    /// Service, or backend of vulcand.
    target: String,
    /// Number of healthy instances; `None` for a backend.
    healthy: Option<usize>,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StoreMember {
    id: String,
    pub(crate) name: String,
    /// Name of its machine, or else its own.
    label: String,
    pub(crate) url: String,
    is_leader: bool,
    pub(crate) is_healthy: bool,
}

/// Machine with the reboot lock.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct Reboot {
    id: String,
    reason: String,
    since: u64,
    /// Reason why no other machine may reboot.
    pub(crate) trouble: Option<String>,
}

impl Overview {
    pub(crate) fn of(findings: &Findings, now: Timestamp) -> Self {
        let inventory = Inventory::of(&findings.cluster);
        let catalogs = Catalogs::parse(findings.catalogs.by_path.iter());
        let (mut table, names) = (findings.table(&inventory, now), findings.names(&inventory));
        for time in table.rows.iter_mut().filter_map(|row| row.seen_at.as_mut()) {
            *time = Timestamp::from_secs(time.as_secs() - time.as_secs() % EVIDENCE_STEP_SECONDS);
        }

        let routes = routes(findings, &inventory);
        let members = members(findings, &names);
        let certificates: Vec<_> = findings
            .certificates
            .all()
            .filter_map(|text| serde_json::from_str(text).ok())
            .collect();
        let upkeep = findings.upkeep.as_ref();
        let mut image_updates = findings.image_updates();
        let since = findings.confirmed_at.map(Timestamp::as_secs);
        let reboots = findings.reboots().map(|(id, holder)| Reboot {
            id: id.clone(),
            reason: holder.reason.clone(),
            since: holder.since,
            trouble: holder.trouble(now),
        });
        Self {
            outage: findings.outage().map(|why| Outage {
                why: why.to_owned(),
                since,
                has_data: findings.is_listed,
            }),
            verdict: table.verdict(),
            problems: table.first_problems(),
            doubts: table.first_doubts(),
            areas: table.rows,
            machines: machines(findings, &names, &members, inventory.instances),
            services: inventory
                .services
                .into_iter()
                .filter(|service| !is_errand(&service.name))
                .map(|service| stacks::service(findings, &names, &certificates, service))
                .map(|mut state| {
                    state.image_update = image_updates.remove(&state.service.name);
                    state
                })
                .collect(),
            releases: stacks::releases(&findings.cluster, &names),
            volumes: stacks::volumes(&findings.cluster, &catalogs, &inventory.data),
            routes,
            certificates,
            members,
            reboots: reboots.collect(),
            events: events(findings, &names),
            unplaced_units: findings.cluster.index().unplaced.len(),
            data_backups: catalogs.of_stacks(),
            last_backup: upkeep.and_then(|upkeep| upkeep.snapshot.time()).map(Timestamp::as_secs),
        }
    }
}

fn events(findings: &Findings, names: &Names) -> Vec<Event> {
    let latest = Event::sorted(findings.events.all()).into_iter().rev().take(EVENTS_MAX);
    // Only these have an address in place of a name. Those of a machine are about its address.
    let with_names = |event: Event| match &*event.kind {
        "service" | "unit" => Event { text: names.put_into(&event.text), ..event },
        _ => event,
    };
    latest.map(with_names).collect()
}

fn members(findings: &Findings, names: &Names) -> Vec<StoreMember> {
    let checked = findings.members.iter().flatten().flatten();
    let mut members: Vec<_> = checked
        .map(|(member, health)| StoreMember {
            id: member.id.clone(),
            name: member.name.clone(),
            label: names.put_into(&member.name),
            url: member.client_urls.first().cloned().unwrap_or_default(),
            is_leader: member.id == findings.leader && health.is_ok(),
            is_healthy: health.is_ok(),
        })
        .collect();
    members.sort_by(|one, other| one.name.cmp(&other.name));
    members
}

fn machines(
    findings: &Findings,
    names: &Names,
    members: &[StoreMember],
    instances: Vec<Instance>,
) -> Vec<Machine> {
    let mut placed = BTreeMap::<String, Vec<Instance>>::new();
    for mut instance in instances.into_iter().filter(|instance| !is_errand(&instance.unit)) {
        placed.entry(std::mem::take(&mut instance.machine_id)).or_default().push(instance);
    }
    let cluster = &findings.cluster;
    let registered = cluster.machines().values().map(|it| present(it, cluster.vitals(&it.id)));
    let mut machines: Vec<_> = registered.chain(names.absent.iter().map(absent)).collect();
    let urls: Vec<Url> = members.iter().filter_map(|member| member.url.parse().ok()).collect();
    for machine in &mut machines {
        names.of(&machine.id).clone_into(&mut machine.name);
        machine.instances = placed.remove(&machine.id).unwrap_or_default();
        let object = cluster.machines().get(&machine.id);
        machine.has_history = object.is_some_and(|it| it.features.history);
        machine.keeps_copies = object.is_some_and(|it| cluster.keeps_copies(it));
        let is_worker = object.is_some_and(|it| it.features.worker);
        machine.role = if is_worker {
            "worker"
        } else if urls.iter().any(|url| machine.is_at(url.origin.server_name())) {
            "member"
        } else {
            "node"
        };
    }
    machines
}

fn present(object: &MachineObject, vitals: Option<&Vitals>) -> Machine {
    Machine {
        id: object.id.clone(),
        address: object.public_ip.clone(),
        attendance: Attendance::Present,
        os_version: vitals.map_or_default(|vitals| vitals.os_version.clone()),
        is_drained: object.is_drained(),
        usage: vitals.map(|vitals| vitals.usage),
        daemons: vitals.into_iter().flat_map(Vitals::known_daemons).collect(),
        conditions: object.conditions.clone(),
        metadata: object.metadata.clone(),
        ..Machine::default()
    }
}

fn absent(fact: &MachineFact) -> Machine {
    let MachineFact { id, address, os_version, attendance, .. } = fact.clone();
    // One whose fate is not recorded yet is certainly not present.
    let attendance = if attendance == Attendance::Present { Attendance::Lost } else { attendance };
    Machine { id, address, attendance, os_version, ..Machine::default() }
}

impl Machine {
    /// Returns its id, and all that a reader of logs or figures has to know of it.
    pub(crate) fn source(&self, has_instance: bool) -> (String, Source) {
        let name = self.name.clone();
        (self.id.clone(), Source { name, has_instance, keeps_copies: self.keeps_copies })
    }

    /// Returns `true` if `host` is its address, or its name with or without a domain.
    fn is_at(&self, host: &str) -> bool {
        let domain = host.strip_prefix(&self.name);
        host == self.address || domain.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    }
}

fn routes(findings: &Findings, inventory: &Inventory) -> Vec<Route> {
    let cluster = &findings.cluster;
    let mut healthy = BTreeMap::<(&str, &str), usize>::new();
    let deployed = cluster.services().all().filter_map(|service| Some((service.stable()?, false)));
    let running = inventory.instances.iter().filter_map(|instance| {
        Some((
            cluster.job(&instance.unit)?.unit.as_ref()?,
            instance.condition == Condition::Healthy,
        ))
    });
    for (unit, is_healthy) in deployed.chain(running) {
        if let Some(options) = unit.service.as_ref().filter(|options| options.is_routed()) {
            let route = (&*options.frontend.route, unit.name.prefix());
            *healthy.entry(route).or_default() += usize::from(is_healthy);
        }
    }
    let of_services = healthy.into_iter().map(|((rule, target), count)| Route {
        rule: rule.to_owned(),
        target: target.to_owned(),
        healthy: Some(count),
    });
    let frontends =
        findings.frontends.by_path.iter().filter(|(path, _)| path.ends_with("/frontend"));
    let of_vctl = frontends.filter_map(|(_, text)| {
        let value = serde_json::from_str(text).ok()?;
        Some(Route {
            rule: field(&value, "Route").as_str().unwrap_or_default().to_owned(),
            target: field(&value, "BackendId").as_str().unwrap_or_default().to_owned(),
            healthy: None,
        })
    });
    of_services.chain(of_vctl).collect()
}
