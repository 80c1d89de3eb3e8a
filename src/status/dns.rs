//! The promise `dns`: the records that the cluster keeps, and those of its owner that name a lost machine. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::de::DeserializeOwned;

use crate::names::{Names, listed};
use crate::promises::{Promise, Row};
use base::clock::Timestamp;
use fleet_api::wire::events::MachineFact;
use rpc::mirror::Values;
use rpc::wire::dns::{
    Absence, DnsSetting, HOOK, HookState, LEADER, RECORDS, ROSTER, Records, Roster, Verdict,
};
use rpc::wire::report::{Report, sentence};
use rpc::wire::settings::{DNS, Settings};
use rpc::wire::trust::REPORTS;

/// Addresses that this computer's resolver has given for some hosts.
pub(crate) type Lookups = BTreeMap<String, Vec<IpAddr>>;

#[derive(Debug)]
pub(crate) struct Sources<'a> {
    pub(crate) settings: &'a Settings,
    /// Those of the member that keeps the records.
    pub(crate) keys: &'a Values,
    pub(crate) reports: &'a Values,
    pub(crate) lookups: &'a Lookups,
    pub(crate) names: &'a Names,
    pub(crate) read_at: Timestamp,
}

fn parsed<T: DeserializeOwned + Default>(keys: &Values, path: &str) -> T {
    keys.by_path.get(path).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// Returns `None` if the cluster keeps no records, and none is known to name a lost machine.
pub(crate) fn row(sources: &Sources<'_>) -> Option<Row> {
    let mut row = Row::seen(Promise::Dns, "the cluster keeps no records", sources.read_at);
    let is_on = sources.settings.follows_balancers();
    if is_on {
        sources.add_keeper(&mut row);
    }
    for fact in sources.names.lost() {
        sources.add_lost(&mut row, fact);
    }
    (is_on || !row.problems.is_empty()).then_some(row)
}

impl Sources<'_> {
    fn add_keeper(&self, row: &mut Row) {
        let Self { settings, keys, names, .. } = *self;
        let Roster { keeper, balancers, left_out, .. } = parsed(keys, ROSTER);
        let place = if keeper.is_empty() { "MEMBER" } else { names.typed(&keeper) };
        let journal = format!("fleetctl ssh {place} journalctl -u corebox-dns");

        let serving: Vec<_> = balancers.keys().map(|id| names.of(id)).collect();
        row.summary = format!(
            "visitors go to {}",
            if serving.is_empty() { "no known balancer".to_owned() } else { listed(&serving) }
        );
        if !keys.by_path.contains_key(LEADER) {
            row.problem("no member keeps the DNS records", &journal);
        } else if balancers.is_empty() && left_out.is_empty() {
            row.doubt("no balancer has been asked yet", &journal);
        }

        for (id, absence) in &left_out {
            let name = names.of(id);
            let is_last = balancers.contains_key(id);
            let is_absent = names.absent.iter().any(|fact| fact.id == *id);
            let command = format!("fleetctl ssh {} vctl status", names.typed(id));
            match absence {
                Absence::Silent if is_last => {
                    row.problem(
                        format!("DNS still names {name}, since no balancer answers"),
                        command,
                    )
                    .caused_by(names.lost_id(id));
                }
                Absence::Silent if !is_absent => {
                    row.problem(format!("the balancer of {name} does not answer at port 80 or 8181 of its public address"), command);
                }
                Absence::NoAddress if balancers.is_empty() => {
                    row.problem(format!("{name} reports no address"), command);
                }
                Absence::NoAddress => row.remark(format_args!("{name} has no public address")),
                Absence::Proving => {
                    row.remark(format_args!("{name} follows once it has served for a while"));
                }
                Absence::Silent | Absence::Leaving | Absence::Unregistered | Absence::Surplus => {}
            }
        }

        if let Some(setting) = settings.dns().filter(|_| !balancers.is_empty()) {
            self.add_records(row, &setting, &journal);
        }
        if let Some(why) = settings.balancer_hook().and(parsed::<HookState>(keys, HOOK).failure) {
            row.problem(sentence(&format!("the call of `balancer-hook` fails: {why}")), journal);
        }
    }

    fn add_records(&self, row: &mut Row, setting: &DnsSetting, journal: &str) {
        let Records { serial, is_settled, mut hosts, surplus, .. } = parsed(self.keys, RECORDS);
        if self.settings.0.get(DNS.name).is_some_and(|entry| serial < entry.serial) {
            return row.doubt("no member has taken the setting `dns` yet", journal);
        }

        let mut failures = BTreeMap::<_, Vec<_>>::new();
        for (name, why) in
            hosts.iter().filter_map(|(name, host)| Some((name, host.failure.as_ref()?)))
        {
            failures.entry(why).or_default().push(name.as_str());
        }
        for (why, names) in failures {
            row.problem(
                sentence(&format!("the DNS records of {} are not kept: {why}", listed(&names))),
                journal,
            );
        }
        if surplus > 0 {
            row.problem(
                format!("{surplus} hosts beyond the limit get no DNS records"),
                "corebox ps --all",
            );
        }

        hosts.retain(|_, host| host.unrouted_at.is_none());
        for (name, obstacle) in
            hosts.iter().filter_map(|(name, host)| Some((name, host.verdict.obstacle(name)?)))
        {
            let accept = format!(
                "corebox cluster set 'dns={},except={name}'",
                ::dns::setting::shown(setting)
            );
            row.problem(sentence(&obstacle), format!("dig '{name}'")).or_accept(accept);
        }
        if row.problems.is_empty()
            && (!is_settled || hosts.values().any(|host| host.verdict == Verdict::Unknown))
        {
            row.doubt("the DNS records are being changed", journal);
        }

        let kept =
            hosts.values().filter(|host| host.failure.is_none() && host.verdict.is_looked_after());
        row.remark(format_args!(
            "{} keeps the records of {} of {} hosts",
            setting.provider,
            kept.count(),
            hosts.len()
        ));
    }

    /// Adds the hosts that the cluster does not look after, and that lead to a lost machine.
    fn add_lost(&self, row: &mut Row, MachineFact { id, address, .. }: &MachineFact) {
        let Report { addresses, state, .. } = parsed(self.reports, &format!("{REPORTS}/{id}"));
        let public = state.into_iter().flat_map(|state| state.public_addresses);
        let own: BTreeSet<IpAddr> =
            addresses.into_iter().chain(public).chain(address.parse()).collect();

        let Records { hosts: known, .. } =
            self.settings.dns().map_or_default(|_| parsed(self.keys, RECORDS));
        let is_kept =
            |host: &String| known.get(host).is_some_and(|it| it.verdict.is_looked_after());
        let mut hosts = Vec::new();
        let mut named = BTreeSet::<&IpAddr>::new();
        for (host, found) in self.lookups.iter().filter(|(host, _)| !is_kept(host)) {
            let mut stale = found.iter().filter(|it| own.contains(it)).peekable();
            hosts.extend(stale.peek().map(|_| host.as_str()));
            named.extend(stale);
        }
        if hosts.is_empty() {
            return;
        }

        let addresses = named.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ");
        let text = format!(
            "DNS still names {} as {addresses} for {}, so some visitors fail; remove those records, or let the cluster keep \
             them by the setting `dns`",
            self.names.of(id),
            listed(&hosts)
        );
        row.problem(text, "corebox cluster set --help").caused_by(Some(id));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::names::tests::{LOST, fact};
    use crate::promises::Verdict::{Broken, Kept, Unknown};
    use fleet_api::wire::events::Attendance;

    fn with(is_on: bool, keys: &[(&str, Value)], lookups: &Lookups) -> Option<Row> {
        let mut settings = Settings::default();
        if is_on {
            settings.set(&DNS, &::dns::setting::parse("hetzner:a.example").unwrap(), 5);
        }
        let values = |all: &[(&str, Value)]| {
            let by_path =
                all.iter().map(|(path, value)| ((*path).to_owned(), value.to_string())).collect();
            Values { by_path, ..Values::default() }
        };
        let report = (
            &*format!("{REPORTS}/{LOST}"),
            json!({"state": {"public_addresses": ["192.0.2.2", "::2"]}}),
        );

        let names = &Names::new(&[], vec![fact(Attendance::Lost)]);
        row(&Sources {
            settings: &settings,
            keys: &values(keys),
            reports: &values(&[report]),
            lookups,
            names,
            read_at: Timestamp::EPOCH,
        })
    }

    #[test]
    fn record_of_a_lost_machine_is_named_without_any_setting() {
        let lookups = |last: u8| {
            let found = vec![
                [192, 0, 2, 1].into(),
                format!("::{last}").parse().unwrap(),
                [192, 0, 2, last].into(),
            ];
            [("a.example".to_owned(), found)].into()
        };

        assert_eq!(with(false, &[], &lookups(3)), None);
        let row = with(false, &[], &lookups(2)).unwrap();
        assert!(
            row.texts()[0].starts_with("DNS still names node2 as 192.0.2.2 and ::2 for a.example"),
            "{row:?}"
        );
        assert_eq!(row.problems[0].lost_machine.as_deref(), Some(LOST));
    }

    #[test]
    fn promise_is_kept_only_by_a_leader_with_settled_records() {
        let roster = json!({"balancers": {"m1": {}}, "left_out": {LOST: "silent"}});
        let records = |is_settled, host| json!({"serial": 5, "is_settled": is_settled, "hosts": {"a.example": host}});
        let verdict = |roster: &Value, records| {
            with(
                true,
                &[(LEADER, json!(1)), (ROSTER, roster.clone()), (RECORDS, records)],
                &Lookups::new(),
            )
            .unwrap()
            .verdict()
        };
        let good = || records(true, json!({"verdict": "kept"}));

        assert_eq!(verdict(&roster, good()), Kept);
        assert_eq!(verdict(&roster, records(false, json!({"verdict": "kept"}))), Unknown);
        assert_eq!(verdict(&roster, json!({"serial": 4, "is_settled": true})), Unknown);
        assert_eq!(
            verdict(&roster, records(true, json!({"verdict": {"blocked": "a CNAME"}}))),
            Broken
        );
        assert_eq!(
            verdict(&roster, records(true, json!({"verdict": "kept", "failure": "no"}))),
            Broken
        );
        assert_eq!(
            verdict(&json!({"balancers": {"m1": {}}, "left_out": {"m3": "silent"}}), good()),
            Broken
        );
        assert_eq!(
            with(true, &[(ROSTER, roster), (RECORDS, good())], &Lookups::new()).unwrap().verdict(),
            Broken
        );
    }
}
