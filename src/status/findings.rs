//! All that is known about a cluster, and the areas that follow from it. Pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::areas::{self, Area};
use crate::conditions;
use crate::data_backups::Catalogs;
use crate::notifier;
use crate::reports::{self, Present};
use crate::standing::Standing;
use crate::updates;
use base::clock::Timestamp;
use fleet::daemon::api::inventory::Inventory;
use fleet::daemon::cluster::Cluster;
use fleet::wire::events::{Attendance, Fact, MachineFact};
use fleet::wire::registry::MachineObject;
use fleet::wire::vitals::Vitals;
use rpc::members_http::Member;
use rpc::mirror::{Change, Values};
use rpc::wire::settings::{Settings, UPDATES_PAUSED};
use rpc::wire::trust::REPORTS;
use update::wire::locksmith::Holder;

/// State of one source: `None` until its first answer, and an error while it fails.
pub(crate) type Contact = Option<Result<(), String>>;

/// Members of the store, each with the result of its check.
pub(crate) type Checked = Vec<(Member, Result<(), String>)>;

/// Last known state of a cluster.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) cluster: Cluster,
    pub(crate) registry: Contact,
    /// `true` once `cluster` has the keys of the registry, even old ones.
    pub(crate) is_listed: bool,
    pub(crate) quorum: Contact,
    /// Time of the last proof of a quorum.
    pub(crate) confirmed_at: Option<Timestamp>,
    pub(crate) members: Option<Result<Checked, String>>,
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
    pub(crate) notifications: Values,
}

/// Findings that change seldom.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    pub(crate) backup: areas::Backup,
    /// Holders of the reboot lock, by machine id.
    pub(crate) reboots: BTreeMap<String, Holder>,
    /// Reason why the store still serves clients without TLS.
    pub(crate) unsecured: Option<String>,
    pub(crate) is_rotating: bool,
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

    /// Returns `true` once each source has answered or failed, or the store is out of reach.
    pub(crate) fn is_complete(&self) -> bool {
        let copies = [
            &self.certificates,
            &self.frontends,
            &self.events,
            &self.facts,
            &self.reports,
            &self.settings,
            &self.catalogs,
            &self.notifications,
        ];
        let have_answered = [&self.registry, &self.quorum].iter().all(|contact| contact.is_some())
            && self.upkeep.is_some()
            && copies.iter().all(|copy| copy.is_listed || copy.is_lost);
        self.members.as_ref().is_some_and(|members| members.is_err() || have_answered)
    }

    /// Returns the reason why the findings may be out of date.
    pub(crate) fn outage(&self) -> Option<&str> {
        let mut contacts = [&self.quorum, &self.registry].into_iter();
        contacts.find_map(|contact| Some(contact.as_ref()?.as_ref().err()?.as_str()))
    }

    /// Returns the machines that were registered within the last day, and are not now. One with the address of a
    /// present machine was reinstalled.
    pub(crate) fn absent(&self) -> impl Iterator<Item = MachineFact> {
        let machines = self.cluster.machines();
        let taken: BTreeSet<_> = machines.values().map(|machine| &machine.public_ip).collect();
        self.facts.all().filter_map(move |text| {
            let Fact::Machine(mut fact) = serde_json::from_str(text).ok()? else { return None };
            // There may be no leader to write that.
            if fact.attendance == Attendance::Present {
                fact.attendance = self.cluster.absence_of(&fact.id);
            }
            let is_absent = !machines.contains_key(&fact.id) && !taken.contains(&fact.address);
            is_absent.then_some(fact)
        })
    }

    /// Returns the areas of the whole cluster.
    pub(crate) fn areas(&self, inventory: &Inventory, now: Timestamp) -> Vec<Area> {
        let mut store = match &self.members {
            Some(Ok(checked)) => areas::members(checked),
            Some(Err(why)) => return vec![Area::unknown("store", why, areas::STORE_COMMAND)],
            None => Area::unknown("store", "the members have not answered", areas::STORE_COMMAND),
        };
        let of_members = std::mem::take(&mut store.problems);
        if let Some(Err(why)) = &self.quorum {
            store.problem(format!("there is no quorum: {why}"), areas::STORE_COMMAND);
        }
        let unknown = Upkeep::default();
        let upkeep = self.upkeep.as_ref().unwrap_or(&unknown);
        upkeep.standing.add_to(&mut store);
        store.problems.extend(of_members);
        if let Some(why) = &upkeep.unsecured {
            store.problem(why, "corebox cluster secure");
        }
        if upkeep.is_rotating {
            store.problem(
                "the old secret still opens the cluster",
                "corebox cluster rotate --finish",
            );
        }

        let is_current = self.registry.is_some() && self.outage().is_none();
        let reported = is_current.then(|| inventory.conditions.clone());
        let [resources, clocks] = conditions::areas(None, reported);
        let settings = Settings::parse(self.settings.all().next().unwrap_or_default());
        let present = if is_current && !self.reports.is_lost { Some(self.present()) } else { None };
        let states = present.iter().flatten().filter_map(|it| it.state()?.update.as_ref());
        let is_paused = settings.get(&UPDATES_PAUSED) == Some(true);
        let summary = updates::summary(&states.collect::<Vec<_>>(), is_paused, now);
        let mut updates = Area::new("updates", summary);
        updates::add_reboots(&mut updates, &upkeep.reboots, now);
        let https = areas::https(&self.certificates.all().collect::<Vec<_>>(), now);
        let all = [resources, clocks, store].into_iter().chain(self.fleet_areas(inventory));
        let (mut backup, catalogs) =
            (upkeep.backup.area(now), Catalogs::parse(self.catalogs.by_path.iter()));
        catalogs.add_to(&mut backup, now.as_secs());
        if is_current {
            catalogs.add_restores(&mut backup, &inventory.data, &inventory.machines, now.as_secs());
        }
        let mut all: Vec<_> = all.chain(https).chain([updates, backup]).collect();

        if let Some(present) = &present {
            reports::add(&mut all, present, &settings);
            all.extend(notifier::area(&settings, &self.notifications));
        } else {
            all.push(Area::new("network", "unknown"));
        }
        all
    }

    fn present(&self) -> Vec<Present<'_>> {
        let machines = self.cluster.machines().values().map(|machine| {
            let vitals = self.cluster.vitals(&machine.id);
            let hostname = vitals.map(|it| &*it.hostname).filter(|it| base::host::is_named(it));
            let report = self.reports.by_path.get(&format!("{REPORTS}/{}", machine.id));
            Present {
                id: &machine.id,
                name: hostname.unwrap_or(&machine.public_ip),
                address: &machine.public_ip,
                boot_id: vitals.map_or("", |it| &it.boot_id),
                report: report.and_then(|text| serde_json::from_str(text).ok()),
            }
        });
        machines.collect()
    }

    fn fleet_areas(&self, inventory: &Inventory) -> [Area; 2] {
        let unread = self.registry.is_none().then_some("the registry is not read yet");
        let Some(why) = self.outage().or(unread) else { return self.known_fleet_areas(inventory) };

        let mut unknown = areas::without_fleet(why, "fleetctl list-machines");
        if self.is_listed {
            for (area, known) in unknown.iter_mut().zip(self.known_fleet_areas(inventory)) {
                area.summary = format!("unknown; last known: {}", known.summary);
            }
        }
        unknown
    }

    fn known_fleet_areas(&self, inventory: &Inventory) -> [Area; 2] {
        let mut machines = areas::machines(&inventory.machines);
        let lost = self.absent().filter(|fact| fact.attendance == Attendance::Lost).count();
        // A remark only: its owner may have deleted it.
        machines.summary.extend((lost > 0).then(|| format!("; {lost} lost in the last day")));
        let mut registered = self.cluster.machines().values();
        if lost + registered.len() > 0 && !registered.any(MachineObject::may_lead) {
            machines
                .problem("no machine that schedules units is registered", "fleetctl list-machines");
        }
        for machine in &inventory.machines {
            let daemons =
                self.cluster.vitals(&machine.id).into_iter().flat_map(Vitals::known_daemons);
            for (daemon, _) in daemons.filter(|(_, works)| !works) {
                machines.problem(
                    format!("{daemon} has failed on {}", machine.primary_ip),
                    format!("fleetctl ssh {} systemctl status {daemon}", machine.id),
                );
            }
        }
        let Inventory { services, units, states, data, .. } = inventory;
        [machines, areas::services(services, units, states, data)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fleet::wire::RegistryPaths;
    use rpc::mirror::Snapshot;
    use rpc::wire::keys_v2::Action;

    #[test]
    fn machine_is_lost_without_a_leader_until_it_is_reinstalled() {
        let mut findings =
            Findings { cluster: Cluster::new(RegistryPaths::default()), ..Findings::default() };
        findings.apply_to_registry(&Change::Listed(Snapshot::default()));
        let fact = r#"{"kind":"machine","id":"old","address":"10.0.0.1","attendance":"present"}"#;
        findings.facts.by_path.insert("old".into(), fact.into());
        let [machines, _] = findings.fleet_areas(&Inventory::default());
        assert!(machines.summary.ends_with("1 lost in the last day"), "{machines:?}");
        assert_eq!(machines.problems.len(), 1);

        let path = "/_coreos.com/fleet/machines/new/object".into();
        let value = Some(r#"{"ID":"new","PublicIP":"10.0.0.1"}"#.into());
        findings.apply_to_registry(&Change::Changed { index: 1, path, value, action: Action::Set });
        assert_eq!(findings.absent().count(), 0);
        assert_eq!(findings.fleet_areas(&Inventory::default())[0].problems, []);
    }
}
