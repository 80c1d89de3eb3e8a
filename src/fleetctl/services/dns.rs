//! Tells a deploy and a drain of the DNS records that the cluster keeps.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::services::guarding::Replacement;
use crate::session::{CommandResult, Session};
use base::route::options::is_public;
use base::wait;
use rpc::dns::{self, StillListed};
use rpc::document;
use rpc::keys::{Keys, KeysFailure};
use rpc::wire::dns::{Host, RECORDS, ROSTER, Records, Roster, Verdict, Zones};
use rpc::wire::settings::{SETTINGS, Settings};
use stacks::state::options_of;

const RECORDS_TIMEOUT: Duration = Duration::from_secs(20);

/// Hosts whose records a deploy names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shown {
    All,
    New,
}

/// State of the records of some hosts.
#[derive(Debug, Default)]
struct Outlook {
    zones: Zones,
    /// Those of the balancers, as a text.
    addresses: String,
    /// Hosts that the cluster looks after already.
    known: BTreeMap<String, Host>,
    /// Answers for the others.
    foreseen: BTreeMap<String, Host>,
}

impl Outlook {
    /// Returns `None` in a cluster that keeps no records.
    async fn read(keys: &dyn Keys, hosts: &BTreeSet<String>) -> Result<Option<Self>, KeysFailure> {
        let settings = document::parsed::<Settings>(keys, SETTINGS).await?.unwrap_or_default();
        let Some(zones) = settings.dns().map(|setting| setting.zones) else { return Ok(None) };
        let roster = document::parsed::<Roster>(keys, ROSTER).await?.unwrap_or_default();
        let mut known = document::parsed::<Records>(keys, RECORDS).await?.unwrap_or_default().hosts;
        known.retain(|_, host| !host.verdict.is_obstacle());

        let mut asked = hosts.clone();
        asked.retain(|host| zones.of(host).is_some() && !known.contains_key(host));
        // A context that only reads cannot ask.
        let answers =
            if asked.is_empty() { None } else { dns::ask(keys, asked).await.ok().flatten() };

        let addresses: Vec<_> = roster.addresses().iter().map(ToString::to_string).collect();
        Ok(Some(Self {
            zones,
            addresses: addresses.join(", "),
            known,
            foreseen: answers.unwrap_or_default(),
        }))
    }

    /// Returns the line about a host, or else a warning; `None` for one that public DNS or the owner has no use for.
    fn describe(&self, name: &str) -> Option<Result<String, String>> {
        let Self { zones, addresses, known, foreseen } = self;
        if zones.of(name).is_none() {
            let is_meant = zones.around(name).is_some() || !is_public(name.trim_prefix("*."));
            return (!is_meant).then(|| {
                Err(format!(
                    "{name} is in no zone of the setting `dns`, so its records are yours to keep"
                ))
            });
        }

        let unknown = Host::default();
        let Host { verdict, is_made, failure, .. } =
            known.get(name).or(foreseen.get(name)).unwrap_or(&unknown);
        Some(match verdict {
            _ if let Some(why) = failure => {
                Err(format!("the DNS records of {name} cannot be changed now: {why}"))
            }
            _ if let Some(obstacle) = verdict.obstacle(name) => Err(format!(
                "{obstacle}\nhint: at the provider, give the host only an address of this cluster, which then takes it over"
            )),
            Verdict::Follows(other) => Ok(format!("DNS: {name} follows {other}")),
            Verdict::Kept if known.contains_key(name) => {
                Ok(format!("DNS: {name} names {addresses}"))
            }
            Verdict::Kept if *is_made => {
                Ok(format!("DNS: {name} gets new records for {addresses}"))
            }
            Verdict::Kept => {
                Ok(format!("DNS: the cluster takes over the records of {name}, for {addresses}"))
            }
            Verdict::Unknown | Verdict::Foreign(_) | Verdict::Blocked(_) => {
                Err(format!("no member has said what becomes of the DNS records of {name}"))
            }
        })
    }
}

impl Session {
    /// Names the records of some services' hosts, and all that is in their way. No record changes by that. Returns
    /// the hosts that are about to get records.
    pub(crate) async fn show_records(
        &mut self,
        all: &[Replacement<'_>],
        shown: Shown,
    ) -> Vec<String> {
        let mut hosts = BTreeSet::new();
        for (unit, old, new) in all {
            let known = old
                .filter(|_| shown == Shown::New)
                .map_or_default(|old| options_of(unit, old).frontend.names());
            hosts.extend(&options_of(unit, new).frontend.names() - &known);
        }
        let Some(vault) = self.vault.clone().filter(|_| !hosts.is_empty()) else {
            return Vec::new();
        };

        let outlook = Outlook::read(&*vault.keys, &hosts).await.unwrap_or_else(|why| {
            self.output.complain(format_args!("WARNING: the DNS records are not known: {why}"));
            None
        });
        let Some(outlook) = outlook else { return Vec::new() };
        for line in hosts.iter().filter_map(|host| outlook.describe(host)) {
            match line {
                Ok(line) => self.output.line(line),
                Err(warning) => self.output.complain(format_args!("WARNING: {warning}")),
            }
        }
        let coming = outlook.foreseen.into_iter().filter(|(_, host)| host.verdict == Verdict::Kept);
        coming.map(|(name, _)| name).collect()
    }

    /// Waits until the provider has the records of new hosts. A resolver that is asked before remembers their absence.
    pub(crate) async fn await_records(&mut self, hosts: &[String]) {
        let Some(vault) = self.vault.clone().filter(|_| !hosts.is_empty()) else { return };
        let are_made = |found: &Option<Records>| {
            found.as_ref().is_some_and(|all| {
                let is_seen =
                    |name| all.hosts.get(name).is_some_and(|it| it.verdict != Verdict::Unknown);
                all.is_settled && hosts.iter().all(is_seen)
            })
        };

        let look = || document::parsed(&*vault.keys, RECORDS);
        if !wait::until(RECORDS_TIMEOUT, look, are_made).await.is_ok_and(|found| are_made(&found)) {
            self.output.complain(
                "WARNING: the DNS records are not made yet\nhint: `corebox status` tells more",
            );
        }
    }

    /// Waits until no visitor comes to a drained machine any more.
    pub(crate) async fn await_visitors(&mut self, machine: &str) -> CommandResult {
        let Some(vault) = self.vault.clone() else { return Ok(()) };
        let announce = || self.output.line("Waiting until no DNS cache names the machine");
        match dns::await_absence(&*vault.keys, machine, announce).await {
            Ok(()) => Ok(()),
            Err(why @ StillListed::IsLast) => {
                self.output.complain(format_args!("WARNING: DNS still names the machine, since {why}"));
                Ok(())
            }
            Err(why) => Err(self.refuse(format_args!(
                "Machine {machine} has no units left, but may still get visitors, since {why}\nhint: `corebox status` tells more"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_obstacle_is_a_warning() {
        let host = |verdict, is_made| Host { verdict, is_made, ..Host::default() };
        let outlook = Outlook {
            zones: Zones {
                names: ["a.example".into()].into(),
                exceptions: ["cdn.a.example".into()].into(),
                ..Zones::default()
            },
            addresses: "192.0.2.1".into(),
            known: [("a.example".into(), host(Verdict::Kept, true))].into(),
            foreseen: [
                ("new.a.example".into(), host(Verdict::Kept, true)),
                ("www.a.example".into(), host(Verdict::Blocked("a CNAME to b".into()), false)),
            ]
            .into(),
        };

        for (name, expected) in [
            ("a.example", "Some(Ok(\"DNS: a.example names 192.0.2.1"),
            ("new.a.example", "Some(Ok(\"DNS: new.a.example gets new records"),
            (
                "www.a.example",
                "Some(Err(\"the DNS records of www.a.example are left alone, since a CNAME to b is in the way",
            ),
            ("late.a.example", "Some(Err(\"no member has said"),
            ("b.example", "Some(Err(\"b.example is in no zone"),
            ("cdn.a.example", "None"),
            ("dash.internal", "None"),
        ] {
            let described = format!("{:?}", outlook.describe(name));
            assert!(described.starts_with(expected), "{described}");
        }
    }
}
