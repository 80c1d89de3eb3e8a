//! Keeps the firewall of one machine in line with its config, its settings and its cluster.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::agent::Agent;
use crate::agent::firewall::rules::{self, Cards, Neighbours, REMOVAL};
use crate::agent::firewall::sockets;
use crate::error::Result;
use crate::settings::now;
use crate::store::Store;
use base::net::{Net as _, TokioNet};
use base::tasks::Tasks;
use provision::wire::kubernetes;
use rpc::mirror::{self, Change, Values};
use rpc::wire::firewall::{Firewall, OPENINGS_FILE, OPENINGS_MAX, Opening, SSH_PORT, system_ports};
use rpc::wire::isolation::{RANGE_KEY, parse_range};
use rpc::wire::prefixes::{ISSUERS, NETWORK};
use rpc::wire::settings::{FIREWALL, Settings};

/// File that `corebox-firewall.service` loads before the network is up.
const RULES: &str = "/var/lib/corebox/trust/firewall.nft";
/// File with the [`Neighbours`].
const NEIGHBOURS: &str = "/var/lib/corebox/trust/neighbours.json";
const NFT: &str = "/usr/sbin/nft";
const APISERVER: Opening = Opening::tcp(6443);

/// Time for which a machine tries openings that the owner's command has not confirmed.
pub(crate) const TRIAL_TIME: Duration = Duration::from_mins(1);
/// Age of a trial that a machine no longer begins, in seconds. It allows for clocks that differ.
const TRIAL_SECONDS_MAX: u64 = 600;
/// Time between two looks at the members, and at the table, which anybody may have flushed.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout for an answer of the store or of DNS.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Directory of the store, as far as it is known.
#[derive(Debug)]
struct Followed {
    changes: mpsc::Receiver<Change>,
    values: Values,
}

impl Followed {
    /// Cancel safe.
    async fn changed(&mut self) {
        let mut changes = Vec::new();
        if self.changes.recv_many(&mut changes, 1_024).await == 0 {
            std::future::pending::<()>().await;
        }
        for change in changes {
            self.values.apply(change);
        }
    }
}

#[derive(Debug)]
pub(crate) struct Warden<'a> {
    agent: &'a Agent,
    /// Openings of the config; `None` if it has no firewall.
    configured: Option<Vec<Opening>>,
    neighbours: Neighbours,
    /// flannel's keys, and vulcand's account for ACME.
    followed: Option<[Followed; 2]>,
    has_kubernetes: bool,
    sockets: BTreeSet<Opening>,
    /// Sockets at the last answer of sshd about its ports.
    asked_with: Option<BTreeSet<Opening>>,
    /// Serial of the last trial, and its end.
    trial: Option<(u64, Instant)>,
    /// Last script that the kernel has taken.
    loaded: Option<String>,
    /// Times of the last look at the members, and at the table.
    learnt_at: Option<Instant>,
    checked_at: Instant,
    /// Openings in force; `None` without a firewall.
    pub(crate) open: Option<Vec<Opening>>,
}

impl<'a> Warden<'a> {
    /// A trial in the `saved` settings is over, so a boot undoes it.
    pub(crate) fn new(
        agent: &'a Agent,
        configured: Option<Vec<Opening>>,
        saved: &Settings,
    ) -> Self {
        Self {
            agent,
            configured,
            neighbours: agent.read_or_default(NEIGHBOURS),
            followed: None,
            has_kubernetes: false,
            sockets: BTreeSet::new(),
            asked_with: None,
            trial: saved.0.get(FIREWALL.name).map(|entry| (entry.serial, Instant::now())),
            loaded: None,
            learnt_at: None,
            checked_at: Instant::now(),
            open: None,
        }
    }

    /// Waits for news of the other machines. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        let Some([network, issuers]) = &mut self.followed else {
            return std::future::pending().await;
        };
        tokio::select! {
            biased;
            () = issuers.changed() => {}
            () = network.changed() => {}
        }
    }

    /// Learns who belongs to the cluster. A firewall that is turned on must know that before it closes.
    pub(crate) async fn learn(&mut self, store: &Store, settings: &Settings, tasks: &Tasks) {
        if self.wanted(settings).0.is_none() {
            return;
        }
        if self.followed.is_none() {
            let keys = Arc::new(store.at(store.api.endpoints.to_vec()).keys);
            let mut both = [NETWORK, ISSUERS].map(|path| Followed {
                changes: mirror::follow(keys.clone(), path, tasks),
                values: Values::default(),
            });
            timeout(TIMEOUT, join_all(both.iter_mut().map(Followed::changed))).await.ok();
            (self.followed, self.learnt_at) = (Some(both), None);
        }

        if let Some([network, issuers]) = &self.followed {
            if network.values.is_listed {
                self.neighbours.leases = sources_in(&network.values);
            }
            if issuers.values.is_listed {
                self.neighbours.serves_plain_http = issuers.values.by_path.is_empty();
            }
        }

        if self.learnt_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL) {
            self.learnt_at = Some(Instant::now());
            if let Ok(Some(members)) = timeout(TIMEOUT, member_addresses(store)).await {
                self.neighbours.members = members;
            }
        }
    }

    /// Loads the rules, unless the kernel has them.
    pub(crate) async fn apply(&mut self, settings: &Settings) -> Result<()> {
        self.look_at_services().await;
        let ((open, is_trial), agent) = (self.wanted(settings), self.agent);
        let was_on = self.loaded.is_some()
            || settings.get(&FIREWALL).is_some()
            || agent.root.at(RULES).exists();

        let script = match &open {
            None if !was_on => return Ok(()),
            None => REMOVAL.to_owned(),
            Some(open) => {
                rules::script(open, &self.neighbours, &self.own_ports(), &self.cards().await?)
            }
        };
        if open.is_some() && self.checked_at.elapsed() >= CHECK_INTERVAL {
            self.checked_at = Instant::now();
            let listing = agent.call(NFT, "list table inet corebox").await.unwrap_or_default();
            self.loaded.take_if(|_| !rules::is_whole(&listing));
        }
        // fleetd keeps isolated containers from the same ports.
        agent.put_json(&format!("/run/{OPENINGS_FILE}"), open.as_ref(), 0o644)?;
        if self.loaded.as_ref() != Some(&script) {
            agent.feed(NFT, "--file /dev/stdin", script.as_bytes()).await?;
        }
        (self.loaded, self.open) = (Some(script), open);

        if !is_trial {
            let kept = self.loaded.as_ref().filter(|_| self.open.is_some());
            agent.put(RULES, kept.map(String::as_bytes), 0o600)?;
            agent.put_json(NEIGHBOURS, kept.map(|_| &self.neighbours), 0o600)?;
        }
        Ok(())
    }

    async fn cards(&self) -> Result<Cards> {
        let all = &*self.agent.interfaces;
        let links = all.links().await?;

        // A second uplink has a higher metric.
        let routes =
            std::fs::read_to_string(self.agent.root.at("/proc/net/route")).unwrap_or_default();
        let has_default = |name: &str| routes.contains(&format!("\n{name}\t00000000\t"));
        let uplinks = links.iter().filter(|link| has_default(&link.name)).map(|link| link.index);
        let uplinks = uplinks.chain(all.default_route().await?).collect();
        Ok(Cards::of(&links, &all.addresses().await?, &uplinks))
    }

    /// Returns the ports of the system that are open to all, with or without ACME.
    fn own_ports(&self) -> Vec<Opening> {
        let ssh = &self.neighbours.ssh_ports;
        let mut all = system_ports(ssh.iter().copied().chain(ssh.is_empty().then_some(SSH_PORT)));
        all.extend(self.has_kubernetes.then_some(APISERVER));
        all
    }

    /// Returns the ports that have a listener, and that a firewall without openings closes.
    pub(crate) fn listening(&self) -> Vec<Opening> {
        let mut system = self.own_ports();
        // Only the cluster's machines use it, and they pass.
        system.push(Opening::tcp(rpc::wire::backups::PORT));
        self.sockets
            .iter()
            .filter(|port| !system.contains(port))
            .take(OPENINGS_MAX)
            .copied()
            .collect()
    }

    /// Returns the openings, if the firewall is to be on, and `true` if they are those of a trial.
    fn wanted(&mut self, settings: &Settings) -> (Option<Vec<Opening>>, bool) {
        let setting = settings.get(&FIREWALL).unwrap_or_default();
        if let Some((open, entry)) = setting.trial.zip(settings.0.get(FIREWALL.name)) {
            self.trial.take_if(|(serial, _)| *serial != entry.serial);
            let (_, end) = self.trial.get_or_insert((entry.serial, Instant::now() + TRIAL_TIME));
            if Instant::now() < *end && now() < entry.serial.saturating_add(TRIAL_SECONDS_MAX) {
                return (Some(open), true);
            }
        }

        let open = match setting.lasting {
            Firewall::AsConfigured => self.configured.clone(),
            Firewall::Off => None,
            Firewall::On(open) => Some(open),
        };
        (open, false)
    }

    async fn look_at_services(&mut self) {
        let agent = self.agent;
        self.has_kubernetes = agent.root.at(kubernetes::SETTINGS).exists();
        self.sockets = sockets::listening(&agent.root.at("/proc/net"));
        if self.asked_with.as_ref() == Some(&self.sockets) {
            return;
        }

        let answers = [
            agent.call("/usr/sbin/sshd", "-G").await,
            agent.call("systemctl", "show -P Listen sshd.socket ssh.socket").await,
        ];
        self.asked_with = answers.iter().all(Result::is_ok).then(|| self.sockets.clone());
        let mut ports: BTreeSet<_> =
            answers.iter().flatten().flat_map(|it| sockets::ssh_ports(it)).collect();

        // sshd keeps its ports until it reads its config again, and a failed question closes none.
        let stays =
            |port: &&u16| self.asked_with.is_none() || self.sockets.contains(&Opening::tcp(**port));
        ports.extend(self.neighbours.ssh_ports.iter().filter(stays));
        self.neighbours.ssh_ports = ports;
    }
}

/// Returns the addresses in flannel's leases. Without a tunnel, packets also come from the container network.
fn sources_in(network: &Values) -> BTreeSet<String> {
    let mut sources = BTreeSet::new();
    for (path, text) in &network.by_path {
        // flannel takes the names of fields in any case.
        let value: Value = serde_json::from_str(&text.to_lowercase()).unwrap_or_default();
        let texts = |names: [&str; 2]| {
            names.map(|name| value[name].as_str().map(str::to_owned)).into_iter().flatten()
        };

        if path.contains("/subnets/") {
            sources.extend(
                texts(["publicip", "publicipv6"]).filter(|text| text.parse::<IpAddr>().is_ok()),
            );
        } else if path.ends_with("/config") {
            let backend = &value["backend"];
            let is_routed =
                ["host-gw", "alloc", "extension"].iter().any(|name| backend["type"] == *name);
            if is_routed || backend["directrouting"] == true {
                sources.extend(texts(["network", "ipv6network"]));
                let range = network.by_path.get(RANGE_KEY).and_then(|text| parse_range(text));
                sources.extend(range.map(|range| range.to_string()));
            }
        }
    }
    sources
}

async fn member_addresses(store: &Store) -> Option<BTreeSet<String>> {
    let (net, urls) = (TokioNet::default(), store.advertised().await.ok()?.urls());
    let mut all = BTreeSet::new();
    for addresses in join_all(urls.iter().map(|url| net.resolve(url.origin.server_name()))).await {
        all.extend(addresses.ok()?.iter().map(ToString::to_string));
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rpc::wire::firewall::FirewallSetting;

    #[tokio::test(start_paused = true)]
    async fn trial_ends_by_itself_and_is_never_kept_for_a_boot() {
        let folder = tempfile::tempdir().unwrap();
        let (agent, host) = Agent::in_memory(folder.path(), NFT);
        let mut settings = Settings::default();
        let mut warden = Warden::new(&agent, None, &settings);
        let last_script = || String::from_utf8(host.ran().last().unwrap().input.clone()).unwrap();
        warden.apply(&settings).await.unwrap();
        assert_eq!(host.ran(), []);

        let trial = Some(vec![Opening::tcp(5432)]);
        settings.set(&FIREWALL, &FirewallSetting { lasting: Firewall::AsConfigured, trial }, now());
        warden.apply(&settings).await.unwrap();
        assert!(last_script().contains("dport 5432") && !agent.root.at(RULES).exists());

        assert_eq!(Warden::new(&agent, None, &settings).wanted(&settings), (None, false));
        tokio::time::advance(TRIAL_TIME).await;
        warden.apply(&settings).await.unwrap();
        assert_eq!((&*last_script(), &warden.open), (REMOVAL, &None));
    }

    #[test]
    fn lease_names_one_address_and_never_a_network() {
        let keys = [
            ("/n/config", r#"{"Network": "10.1.0.0/16", "Backend": {"Type": "host-gw"}}"#),
            ("/n/subnets/10.1.1.0-24", r#"{"PublicIP": "203.0.113.5", "PublicIPv6": "::/0"}"#),
            ("/n/subnets/config", r#"{"Network": "0.0.0.0/0", "Backend": {"Type": "host-gw"}}"#),
        ];
        let by_path = keys.map(|(path, text)| (path.to_owned(), text.to_owned())).into();
        assert_eq!(
            Vec::from_iter(sources_in(&Values { by_path, ..Values::default() })),
            ["10.1.0.0/16", "203.0.113.5"]
        );
    }
}
