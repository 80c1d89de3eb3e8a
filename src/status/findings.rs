//! All that is known about a cluster, and the table that follows from it. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::attendance;
use crate::conditions;
use crate::data_backups::{self, Sources};
use crate::directory;
use crate::dns::{self, Lookups};
use crate::https;
use crate::isolation;
use crate::names::{Names, listed};
use crate::notifier;
use crate::promises::{Promise, Row};
use crate::reports::{self, Present, SETTINGS_COMMAND};
use crate::services;
use crate::sites::Entrances;
use crate::snapshots::LastSnapshot;
use crate::standing::{self, STORE_COMMAND, Standing};
use crate::table::Table;
use crate::updates;
use base::clock::Timestamp;
use fleet::daemon::api::inventory::Inventory;
use fleet::daemon::cluster::Cluster;
use fleet_api::wire::events::Attendance;
use fleet_api::wire::outdated::{ImageUpdate, Outdated};
use fleet_api::wire::registry::MachineObject;
use fleet_api::wire::service::is_dns_name;
use fleet_api::wire::vitals::Vitals;
use rpc::members_http::Member;
use rpc::mirror::{Change, Values};
use rpc::wire::settings::{Settings, UPDATES_PAUSED};
use rpc::wire::trust::REPORTS;
use update::locksmith::members::UnknownMembers;
use update::wire::locksmith::Holder;

/// Age of the last proof of a quorum at which the copies of the store's keys are no evidence any more.
const QUORUM_AGE_MAX: Duration = Duration::from_mins(1);

/// Most hosts that are looked up in DNS.
const LOOKUPS_MAX: usize = 32;

/// State of one source: `None` until its first answer, and an error while it fails.
pub(crate) type Contact = Option<Result<(), String>>;

/// Members of the store, each with the result of its check.
pub(crate) type Checked = Vec<(Member, Result<(), String>)>;

/// Last known state of a cluster.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// `true` if a context leads to it, which only a secured cluster has.
    pub(crate) has_context: bool,
    pub(crate) cluster: Cluster,
    pub(crate) registry: Contact,
    /// `true` once `cluster` has the keys of the registry, even old ones.
    pub(crate) is_listed: bool,
    pub(crate) quorum: Contact,
    /// Time of the last proof of a quorum.
    pub(crate) confirmed_at: Option<Timestamp>,
    pub(crate) members: Option<Result<Checked, UnknownMembers>>,
    /// Id of the store's leader.
    pub(crate) leader: String,
    pub(crate) upkeep: Option<Upkeep>,
    pub(crate) certificates: Values,
    pub(crate) frontends: Values,
    pub(crate) events: Values,
    pub(crate) facts: Values,
    pub(crate) reports: Values,
    pub(crate) settings: Values,
    pub(crate) catalogs: Values,
    pub(crate) roll_call: Values,
    pub(crate) notifications: Values,
    pub(crate) dns: Values,
    pub(crate) lookups: Lookups,
    /// No promise needs these.
    pub(crate) outdated: Values,
    pub(crate) entrances: Entrances,
}

/// Findings that change seldom.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    pub(crate) snapshot: LastSnapshot,
    /// Holders of the reboot lock, by machine id; `None` if it cannot be read.
    pub(crate) reboots: Option<BTreeMap<String, Holder>>,
    /// `true` if the members have said whether they are secured, and whether a rotation is under way.
    pub(crate) knows_trust: bool,
    /// Reason why the store still serves clients without TLS.
    pub(crate) unsecured: Option<String>,
    pub(crate) is_rotating: bool,
    /// Ids of the tokens that let workers join, and have no end.
    pub(crate) open_tokens: Vec<String>,
    pub(crate) standing: Standing,
}

impl Findings {
    pub(crate) fn apply_to_registry(&mut self, change: &Change) {
        self.cluster.apply(change);
        match change {
            Change::Listed(_) => (self.registry, self.is_listed) = (Some(Ok(())), true),
            Change::Lost { why } => self.registry = Some(Err(why.clone())),
            Change::Changed { .. } => {}
        }
    }

    fn copies(&self) -> [&Values; 10] {
        [
            &self.certificates,
            &self.frontends,
            &self.events,
            &self.facts,
            &self.reports,
            &self.settings,
            &self.catalogs,
            &self.roll_call,
            &self.notifications,
            &self.dns,
        ]
    }

    /// Returns `true` once each source has answered or failed, or the store is out of reach.
    pub(crate) fn is_complete(&self) -> bool {
        let have_answered = [&self.registry, &self.quorum].iter().all(|contact| contact.is_some())
            && self.upkeep.is_some()
            && self.copies().iter().all(|copy| copy.is_listed || copy.is_lost);
        self.members.as_ref().is_some_and(|members| members.is_err() || have_answered)
    }

    /// Returns the reason why the findings may be out of date.
    pub(crate) fn outage(&self) -> Option<&str> {
        let mut contacts = [&self.quorum, &self.registry].into_iter();
        contacts.find_map(|contact| Some(contact.as_ref()?.as_ref().err()?.as_str()))
    }

    /// Returns the time at which the copies of the store's keys were current, or the reason why they are not.
    pub(crate) fn read_at(&self, now: Timestamp) -> Result<Timestamp, &'static str> {
        let recent = self.confirmed_at.filter(|time| now.since(*time) <= QUORUM_AGE_MAX);
        let time = recent.filter(|_| self.outage().is_none()).ok_or("the store does not answer")?;
        let is_read =
            self.is_listed && self.copies().iter().all(|copy| copy.is_listed && !copy.is_lost);
        is_read.then_some(time).ok_or("some keys of the store are not read")
    }

    /// Returns `true` if its machines have trust agents, and so owe reports.
    fn is_secured(&self) -> bool {
        self.has_context || !self.reports.by_path.is_empty()
    }

    pub(crate) fn reboots(&self) -> impl Iterator<Item = (&String, &Holder)> {
        self.upkeep.iter().flat_map(|upkeep| &upkeep.reboots).flatten()
    }

    pub(crate) fn names(&self, inventory: &Inventory) -> Names {
        let (mut facts, _) = attendance::facts(&self.facts);
        let has_leader = self.cluster.machines().values().any(MachineObject::may_lead);
        for fact in facts.iter_mut().filter(|fact| fact.attendance == Attendance::Present) {
            // A leader soon records whether it is lost.
            let absence = self.cluster.absence_of(&fact.id);
            if absence == Attendance::Left || !has_leader {
                fact.attendance = absence;
            }
        }
        Names::new(&inventory.machines, facts)
    }

    /// Returns the newer image of each service that has one, by the name of its unit.
    pub(crate) fn image_updates(&self) -> BTreeMap<String, ImageUpdate> {
        let record =
            self.outdated.all().find_map(|text| serde_json::from_str::<Outdated>(text).ok());
        let record = record.unwrap_or_default();
        let services = self.cluster.services();

        let current = |unit: &String| {
            let pin = services.image_of(services.get(unit)?.stable()?);
            Some((unit.clone(), record.of(unit, pin)?.clone()))
        };
        record.updates.keys().filter_map(current).collect()
    }

    /// Returns the hosts whose addresses matter: some of those of the services, while a machine is lost.
    pub(crate) fn hosts_to_look_up(&self) -> Vec<String> {
        if attendance::facts(&self.facts).0.iter().all(|fact| fact.attendance != Attendance::Lost) {
            return Vec::new();
        }

        let options =
            self.cluster.services().all().filter_map(|service| service.stable()?.service.as_ref());
        let names: BTreeSet<_> = options.flat_map(|options| options.frontend.names()).collect();
        names.into_iter().filter(|name| is_dns_name(name)).take(LOOKUPS_MAX).collect()
    }

    /// Returns the promises of the whole cluster.
    pub(crate) fn table(&self, inventory: &Inventory, now: Timestamp) -> Table {
        let names = self.names(inventory);
        let mut store = self.store(&names, now);
        let mut rows = match (&self.members, self.read_at(now)) {
            (Some(Err(_)), _) => Vec::new(),
            (_, Err(why)) => self.last_known(inventory, &names, why),
            (_, Ok(read_at)) => self.current(inventory, &names, &mut store, [read_at, now]),
        };

        rows.push(store);
        Table::new(rows, &names)
    }

    fn store(&self, names: &Names, now: Timestamp) -> Row {
        let mut row = match &self.members {
            Some(Ok(checked)) => standing::members(checked, names),
            Some(Err(why)) => return standing::out_of_reach(why),
            None => Row::unknown(Promise::Store, "the members have not answered", STORE_COMMAND),
        };
        let of_members = std::mem::take(&mut row.problems);
        match (&self.quorum, self.confirmed_at) {
            (Some(Err(why)), _) => {
                row.problem(format!("there is no quorum: {why}"), STORE_COMMAND);
            }
            (_, Some(time)) if now.since(time) <= QUORUM_AGE_MAX => row.confirm(time),
            _ => row.doubt("no quorum has been seen lately", STORE_COMMAND),
        }

        let unknown = Upkeep::default();
        let upkeep = self.upkeep.as_ref().unwrap_or(&unknown);
        upkeep.standing.add_to(&mut row);
        row.problems.extend(of_members);
        if let Some(why) = &upkeep.unsecured {
            row.problem(why, "corebox cluster secure");
        }
        if upkeep.is_rotating {
            row.problem(
                "the old secret still opens the cluster",
                "corebox cluster rotate --finish",
            );
        }
        if !upkeep.knows_trust && row.problems.is_empty() {
            row.doubt("the state of its certificates cannot be read", STORE_COMMAND);
        }
        row
    }

    /// Returns the rows of a cluster whose keys cannot be read now. Only two of them show an old state.
    fn last_known(&self, inventory: &Inventory, names: &Names, why: &str) -> Vec<Row> {
        let unknown = |promise| Row::unknown(promise, why, STORE_COMMAND);
        let mut rows = vec![unknown(Promise::Resources), unknown(Promise::Clocks)];

        let time = Timestamp::EPOCH;
        for known in [self.machines(inventory, names, time), services::row(inventory, names, time)]
        {
            let mut row = unknown(known.promise);
            if self.is_listed {
                row.remark(format_args!("last known: {}", known.summary));
            }
            rows.push(row);
        }
        rows
    }

    fn current(
        &self,
        inventory: &Inventory,
        names: &Names,
        store: &mut Row,
        [read_at, now]: [Timestamp; 2],
    ) -> Vec<Row> {
        let stored = self.settings.all().next().map(serde_json::from_str::<Settings>).transpose();
        let is_unreadable = stored.is_err();
        let settings = stored.ok().flatten().unwrap_or_default();
        let is_secured = self.is_secured();
        let present = if is_secured { self.present(names, read_at) } else { Vec::new() };

        let mut rows = if is_secured { reports::rows(&present, now) } else { Vec::new() };
        let reported = rows.extract_if(.., |row| row.promise == Promise::Updates).next();
        rows.push(self.updates(reported, &present, &settings, [read_at, now]));
        rows.extend(self.conditions(inventory, names, read_at));
        rows.extend([
            self.machines(inventory, names, read_at),
            services::row(inventory, names, read_at),
        ]);
        rows.extend(isolation::row(&self.cluster, &present, read_at));
        rows.extend(https::row(&reports::balancers(&present, now), &self.certificates, now));
        let Self { dns: keys, reports, lookups, .. } = self;
        rows.extend(dns::row(&dns::Sources {
            settings: &settings,
            keys,
            reports,
            lookups,
            names,
            read_at,
        }));
        rows.extend(self.snapshots(&present, store, now));
        rows.extend(data_backups::row(&Sources {
            catalogs: &self.catalogs,
            roll_call: &self.roll_call,
            inventory,
            names,
            settings: &settings,
            is_secured,
            read_at,
            now,
        }));

        if is_unreadable {
            rows.push(Row::unknown(Promise::Settings, "they cannot be read", SETTINGS_COMMAND));
        } else if is_secured {
            rows.extend(reports::of_settings(&present, &settings, now));
            rows.extend(directory::row(&settings, read_at));
            rows.extend(notifier::row(&settings, &self.notifications, read_at));
        }
        rows
    }

    fn present<'a>(&'a self, names: &'a Names, read_at: Timestamp) -> Vec<Present<'a>> {
        let machines = self.cluster.machines().values().map(|machine| {
            let vitals = self.cluster.vitals(&machine.id);
            let daemon = |name| vitals.and_then(|vitals| vitals.daemons.get(name)).copied();
            let report = self.reports.by_path.get(&format!("{REPORTS}/{}", machine.id));
            Present {
                name: names.of(&machine.id),
                typed: names.typed(&machine.id),
                address: &machine.public_ip,
                boot_id: vitals.map_or("", |vitals| &vitals.boot_id),
                agent_seen_at: (daemon("corebox-trust") == Some(true)).then_some(read_at),
                has_balancer: daemon("vulcand").is_some(),
                report: report.and_then(|text| serde_json::from_str(text).ok()),
            }
        });
        machines.collect()
    }

    fn machines(&self, inventory: &Inventory, names: &Names, read_at: Timestamp) -> Row {
        let has_report = |id: &str| self.reports.by_path.contains_key(&format!("{REPORTS}/{id}"));
        let mut row = attendance::row(&inventory.machines, names, has_report, read_at);
        for path in attendance::facts(&self.facts).1 {
            row.doubt("the record of a machine cannot be read", format!("etcdctl get '{path}'"));
        }

        for id in self.upkeep.iter().flat_map(|upkeep| &upkeep.open_tokens) {
            row.remark(format_args!(
                "the token {id} lets workers join until `corebox token revoke {id}`"
            ));
        }

        let mut registered = self.cluster.machines().values();
        if names.lost().count() + registered.len() > 0 && !registered.any(MachineObject::may_lead) {
            row.problem("no machine that schedules units is registered", attendance::COMMAND);
        } else if inventory.machines.is_empty() && self.is_secured() {
            row.doubt("no machine is registered yet", attendance::COMMAND);
        }

        for id in self.cluster.machines().keys() {
            let daemons = self.cluster.vitals(id).into_iter().flat_map(Vitals::known_daemons);
            for (daemon, _) in daemons.filter(|(_, works)| !works) {
                row.problem(
                    format!("{daemon} has failed on {}", names.of(id)),
                    format!("fleetctl ssh {} systemctl status {daemon}", names.typed(id)),
                );
            }
        }
        row
    }

    fn conditions(&self, inventory: &Inventory, names: &Names, read_at: Timestamp) -> [Row; 2] {
        let mut rows = conditions::rows(None, Some(&inventory.conditions), names, read_at);
        let silent = self.cluster.machines().keys().filter(|id| self.cluster.vitals(id).is_none());
        let silent: Vec<_> = silent.map(|id| names.of(id)).collect();

        for row in rows.iter_mut().filter(|_| !silent.is_empty()) {
            row.doubt(format!("fleet does not measure {}", listed(&silent)), attendance::COMMAND);
        }
        rows
    }

    /// `reported` has the evidence and the problems of the machines' engines.
    fn updates(
        &self,
        reported: Option<Row>,
        present: &[Present<'_>],
        settings: &Settings,
        [read_at, now]: [Timestamp; 2],
    ) -> Row {
        let states = present.iter().filter_map(|machine| machine.state()?.update.as_ref());
        let is_paused = settings.get(&UPDATES_PAUSED) == Some(true);
        let mut row = reported.unwrap_or_else(|| Row::seen(Promise::Updates, "", read_at));
        row.summary = updates::summary(&states.collect::<Vec<_>>(), is_paused, now);

        let holders = self.upkeep.as_ref().and_then(|upkeep| upkeep.reboots.as_ref());
        updates::add_reboots(&mut row, holders, now);
        row
    }

    fn snapshots(&self, present: &[Present<'_>], store: &mut Row, now: Timestamp) -> Option<Row> {
        let last = self.upkeep.as_ref().map_or(&LastSnapshot::Unknown, |upkeep| &upkeep.snapshot);
        let mut row = last.row(store, now)?;
        if present.iter().filter_map(Present::state).any(|state| state.has_local_backups) {
            row.remark("they are only on the members' own disks");
        }
        Some(row)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::json;

    use super::*;
    use crate::names::tests::{LOST, fact};
    use crate::promises::Verdict;
    use fleet_api::wire::RegistryPaths;
    use fleet_api::wire::events::Fact;
    use rpc::mirror::Snapshot;
    use rpc::wire::keys_v2::Action;

    const NOW: Timestamp = Timestamp::from_secs(1_000);

    fn member(name: &str, address: &str) -> Member {
        Member {
            name: name.into(),
            client_urls: vec![format!("http://{address}:2379")],
            ..Member::default()
        }
    }

    /// Returns an open cluster with one machine, of which each source has answered.
    fn well() -> Findings {
        let read = || Values { is_listed: true, ..Values::default() };
        let (snapshot, reboots) = (LastSnapshot::Never, Some(BTreeMap::new()));
        let mut findings = Findings {
            cluster: Cluster::new(RegistryPaths::default()),
            quorum: Some(Ok(())),
            confirmed_at: Some(NOW),
            members: Some(Ok(vec![(member("node1", "10.0.0.1"), Ok(()))])),
            upkeep: Some(Upkeep { snapshot, reboots, knows_trust: true, ..Upkeep::default() }),
            certificates: read(),
            frontends: read(),
            events: read(),
            facts: read(),
            reports: read(),
            settings: read(),
            catalogs: read(),
            roll_call: read(),
            notifications: read(),
            dns: read(),
            ..Findings::default()
        };
        findings.apply_to_registry(&Change::Listed(Snapshot::default()));
        register(&mut findings, "one", "10.0.0.1");
        findings
    }

    fn register(findings: &mut Findings, id: &str, address: &str) {
        let object = (format!("machines/{id}/object"), json!({"ID": id, "PublicIP": address}));
        let room = (format!("rooms/{id}"), json!({"Memory": 1, "MilliCPUs": 1, "Vitals": {}}));
        for (key, value) in [object, room] {
            let (path, value) = (format!("/_coreos.com/fleet/{key}"), Some(value.to_string()));
            findings.apply_to_registry(&Change::Changed {
                index: 1,
                path,
                value,
                action: Action::Set,
            });
        }
    }

    fn table(findings: &Findings) -> Table {
        findings.table(&Inventory::of(&findings.cluster), NOW)
    }

    #[test]
    fn each_silent_or_unreadable_source_ends_all_is_well() {
        assert_eq!(table(&well()).verdict(), Verdict::Kept, "{:?}", table(&well()));

        let edits: [fn(&mut Findings); 11] = [
            |all| all.confirmed_at = Some(Timestamp::from_secs(900)),
            |all| all.members = None,
            |all| all.upkeep = None,
            |all| all.upkeep.as_mut().unwrap().reboots = None,
            |all| all.is_listed = false,
            |all| all.reports.is_lost = true,
            |all| all.catalogs.is_listed = false,
            |all| all.has_context = true,
            |all| all.settings.by_path = [(String::new(), "{".into())].into(),
            |all| all.facts.by_path = [("/machine-a".into(), "{".into())].into(),
            |all| {
                all.certificates.by_path = [(String::new(), r#"{"NotAfter": 9999}"#.into())].into();
            },
        ];
        for (number, edit) in edits.into_iter().enumerate() {
            let mut findings = well();
            edit(&mut findings);
            assert_eq!(table(&findings).verdict(), Verdict::Unknown, "{number}");
        }
    }

    #[test]
    fn lost_machine_comes_first_by_one_name_until_it_is_reinstalled() {
        let mut findings = well();
        let text = json!(Fact::Machine(fact(Attendance::Lost))).to_string();
        findings.facts.by_path.insert(format!("/machine-{LOST}"), text);
        let down = (member(LOST, "10.0.0.2"), Err(format!("{LOST} is unhealthy")));
        findings.members.as_mut().unwrap().as_mut().unwrap().push(down);

        let lost = table(&findings);
        let texts: Vec<_> = lost.problems().iter().map(|(_, problem)| &*problem.text).collect();
        assert_matches!(texts[..], [first, "node2 is unhealthy"] if first.starts_with("node2 is lost"), "{texts:?}");

        register(&mut findings, "new", "10.0.0.2");
        let machines =
            table(&findings).rows.into_iter().find(|row| row.promise == Promise::Machines);
        assert_eq!(machines.unwrap().verdict(), Verdict::Kept);
    }
}
