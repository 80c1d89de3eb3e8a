//! Steady addresses, for clients that look a name up only once: each service with `Names=` has one on each machine.
//!
//! The name server answers with it, also before an instance is healthy. A table of nftables leads each new connection
//! to a listed instance. The address means nothing to other machines, so they need not agree on it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::daemon::services::directory::{Directory, Entries, unhealthy};
use crate::daemon::services::forwarding::{NETWORK, Targets, loading_script, table, unlisted};
use crate::daemon::services::losses;
use base::durable_file::{self, Attributes};
use base::net::TokioNet;
use base::sha256::Sha256;
use base::systemd::{Systemd, UnitName, Verb};
use rpc::mirror::Change;

/// Unit that loads the table. The daemon itself may not change the network.
const UNIT: &str = "fleet-names.service";
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Time after which an unchanged table is loaded again, since a firewall's `flush ruleset` removes it.
const REFRESH_INTERVAL: Duration = Duration::from_mins(1);

/// Names and their addresses.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Names {
    /// Services by their names.
    services: BTreeMap<String, String>,
    /// Addresses by service.
    addresses: BTreeMap<String, Ipv4Addr>,
}

impl Names {
    /// Applies a change of the directory of the names.
    pub(super) fn apply(&mut self, change: Change) {
        let name = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
        match change {
            Change::Listed(snapshot) => {
                let all = snapshot.entries.into_iter();
                self.services = all.map(|(path, entry)| (name(&path), entry.value)).collect();
            }
            Change::Changed { path, value: Some(service), .. } => {
                self.services.insert(name(&path), service);
            }
            Change::Changed { path, value: None, .. } => drop(self.services.remove(&name(&path))),
            Change::Lost { .. } => return,
        }
        let wanted: BTreeSet<_> = self.services.values().collect();
        self.addresses.retain(|service, _| wanted.contains(service));
        let mut taken: BTreeSet<_> = self.addresses.values().copied().collect();
        for service in wanted {
            if !self.addresses.contains_key(service) {
                let free = candidates(service).find(|address| taken.insert(*address));
                self.addresses.extend(free.map(|address| (service.clone(), address)));
            }
        }
    }

    /// Returns the service that has a name, and its address.
    pub(super) fn find(&self, name: &str) -> Option<(&str, Ipv4Addr)> {
        let service = self.services.get(name)?;
        Some((service, *self.addresses.get(service)?))
    }

    /// Returns the addresses of the listed instances, by steady address. Without a healthy one, a slow one is better
    /// than none.
    pub(super) fn targets(&self, entries: &Entries) -> Targets {
        let hosts = |service: &String| {
            let listed = entries.get(service).or_else(|| entries.get(&unhealthy(service)));
            let listed = listed.into_iter().flat_map(BTreeMap::values);
            listed.filter_map(|entry| entry.host.parse().ok()).collect()
        };
        self.addresses.iter().map(|(service, address)| (*address, hosts(service))).collect()
    }
}

/// Returns all addresses. The first one follows from the name, so a service seldom gets the one that another has left.
fn candidates(service: &str) -> impl Iterator<Item = Ipv4Addr> {
    let digest = Sha256::digest(service);
    let first = u16::from_be_bytes([digest[0], digest[1]]);
    let all = (0..=u16::MAX).map(move |step| first.wrapping_add(step).to_be_bytes());
    let hosts = all.filter(|[_, low]| !matches!(low, 0 | 255));
    hosts.map(|[high, low]| Ipv4Addr::new(NETWORK[0], NETWORK[1], high, low))
}

/// Keeps the table current, with its files in `folder`. Never returns. A cluster without names gets no table.
pub async fn run(directory: Arc<Directory>, systemd: Arc<dyn Systemd>, folder: PathBuf) {
    let (net, lost) = (TokioNet::default(), watch::Sender::default());
    let loading = keep_loaded(&directory, &*systemd, &folder, lost.subscribe());
    tokio::join!(biased; losses::watch(&directory, &net, &lost), loading);
}

async fn keep_loaded(
    directory: &Directory,
    systemd: &dyn Systemd,
    folder: &Path,
    mut lost: watch::Receiver<BTreeSet<Ipv4Addr>>,
) {
    let mut changes = directory.changes.subscribe();
    let none = table(&Targets::new(), &BTreeSet::new());
    let mut loaded =
        std::fs::read_to_string(folder.join("names.nft")).unwrap_or_else(|_| none.clone());
    let (mut refresh_at, mut aborted) = (Instant::now(), BTreeSet::new());
    loop {
        let is_due = Instant::now() >= refresh_at;
        let wanted = directory.targets().map(|targets| {
            let lost = unlisted(&targets, &lost.borrow_and_update());
            (table(&targets, &lost), lost)
        });
        if let Some((table, lost)) =
            wanted.filter(|(table, _)| *table != loaded || (is_due && *table != none))
        {
            let done =
                timeout(LOAD_TIMEOUT, load(systemd, folder, &table, &(&lost - &aborted))).await;
            if let Err(error) = done.unwrap_or_else(|late| Err(late.into())) {
                let why = base::exit::chain(&*error);
                tracing::warn!(
                    why,
                    "`Names=` lead to no instance; `journalctl -u {UNIT}` may say more"
                );
                loaded.clear();
                sleep(RETRY_DELAY).await;
                continue;
            }
            (loaded, aborted) = (table, lost);
        }

        if is_due {
            refresh_at = Instant::now() + REFRESH_INTERVAL;
        }
        tokio::select! {
            biased;
            _ = changes.changed() => {}
            _ = lost.changed() => {}
            () = sleep_until(refresh_at) => {}
        }
    }
}

/// Loads a table, and aborts the connections to the instances that are newly lost.
async fn load(
    systemd: &dyn Systemd,
    folder: &Path,
    table: &str,
    lost: &BTreeSet<Ipv4Addr>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let write = |name: &str, text: &str| {
        durable_file::replace(&folder.join(name), text.as_bytes(), Attributes::mode(0o644))
    };
    write("names.nft", table)?;
    write("lost", &lost.iter().map(|host| host.to_string() + "\n").collect::<String>())?;

    let (unit, text) = (folder.join(UNIT), unit_text(folder));
    let before = std::fs::read_to_string(&unit).ok();
    if before.as_ref() != Some(&text) {
        write("names.sh", &loading_script())?;
        write(UNIT, &text)?;
        // An older daemon has written another one since the boot.
        if before.is_some() {
            systemd.daemon_reload().await?;
        }
    }

    let name = UnitName::parse(UNIT)?;
    if systemd.run(Verb::Restart, &name).await.is_err() {
        systemd.link(&unit).await?;
        systemd.run(Verb::Restart, &name).await?;
    }
    Ok(())
}

/// Returns the unit that loads the table. It needs `CAP_SYS_ADMIN` to enter the network of a container.
fn unit_text(folder: &Path) -> String {
    let folder = folder.display();
    format!(
        "[Unit]\nDescription=Lead the virtual IPs of services to their instances\n\
         DefaultDependencies=no\nStartLimitIntervalSec=0\n\n\
         [Service]\nType=oneshot\nExecStart=sh {folder}/names.sh {folder}/names.nft {folder}/lost /run/docker/netns\n\
         SyslogLevel=err\nLogLevelMax=notice\n\
         CapabilityBoundingSet=CAP_NET_ADMIN CAP_SYS_ADMIN\nNoNewPrivileges=yes\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::services::directory::Entry;
    use base::systemd::MemorySystemd;
    use base::tasks::Tasks;
    use rpc::wire::keys_v2::Action;

    fn set(names: &mut Names, name: &str, service: Option<&str>) {
        let (path, value) = (format!("/_names/{name}"), service.map(str::to_owned));
        names.apply(Change::Changed { index: 1, path, value, action: Action::Set });
    }

    #[test]
    fn each_service_keeps_an_address_of_its_own() {
        let mut names = Names::default();
        let all = || (0..600).map(|number| format!("s{number}"));
        all().for_each(|name| set(&mut names, &name, Some(&name)));
        let before = names.addresses.clone();
        assert!(all().any(|name| candidates(&name).next() != Some(before[&name])), "some collide");
        assert_eq!(before.values().collect::<BTreeSet<_>>().len(), 600);
        all().take(300).for_each(|name| set(&mut names, &name, None));
        set(&mut names, "alias", Some("s599"));
        assert!(names.addresses.iter().all(|(service, address)| before[service] == *address));
        assert_eq!((names.find("alias"), names.find("s0")), (Some(("s599", before["s599"])), None));
    }

    #[test]
    fn table_has_only_addresses() {
        let mut names = Names::default();
        set(&mut names, "db.shop", Some("db.shop"));
        let entry =
            |host: &str| (host.to_owned(), Entry { host: host.to_owned(), ..Entry::default() });
        let listed = ["10.42.1.2", "10.42.2.2", "}; flush ruleset"].map(entry).into();
        let table =
            table(&names.targets(&[("db.shop".to_owned(), listed)].into()), &BTreeSet::new());
        assert!(table.contains(" mod 2 map { 0: 10.42.1.2, 1: 10.42.2.2 }\n}"), "{table}");
    }

    #[tokio::test(start_paused = true)]
    async fn connections_to_a_lost_instance_are_aborted_once() {
        let (folder, tasks) = (tempfile::tempdir().unwrap(), Tasks::default());
        let systemd = MemorySystemd::below(&tasks, folder.path());
        let (directory, lost) = (Directory::default(), watch::Sender::<BTreeSet<_>>::default());
        *directory.entries.write() = Some(Entries::new());
        set(&mut directory.names.write(), "db", Some("db"));

        let read = |name| std::fs::read_to_string(folder.path().join(name)).unwrap();
        let steps = async {
            for (last, expected) in [(2, "10.42.1.2\n"), (3, "10.42.1.3\n")] {
                lost.send_modify(|all| all.extend([Ipv4Addr::new(10, 42, 1, last)]));
                sleep(RETRY_DELAY).await;
                assert_eq!(read("lost"), expected);
            }
            sleep(REFRESH_INTERVAL).await;
        };
        tokio::select! {
            biased;
            () = keep_loaded(&directory, &systemd, folder.path(), lost.subscribe()) => {}
            () = steps => {}
        }

        assert_eq!(read("lost"), "");
        assert_eq!(read("names.sh"), loading_script());
        assert!(read("names.nft").contains("{ 10.42.1.2, 10.42.1.3 } goto refusal"));
    }
}
