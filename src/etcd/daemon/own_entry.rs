//! Finds this machine in the list of members, so that all members can have the same settings.

use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::daemon::config::{Config, InitialMembers};
use crate::daemon::flag::parts;
use base::net::{Address, Net};
use base::url::{Origin, Url};

/// Timeout for resolving one name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two attempts. An address or a DNS record may come late.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Gives the member the name and the host of its entry, if `--own-hosts` asks for that. Waits until it has one.
pub(super) async fn adopt(config: &mut Config, net: &dyn Net, report_status: impl Fn(&str)) {
    let mut has_reported = false;
    while let Err(listed) = try_adopt(config, net).await {
        if !std::mem::replace(&mut has_reported, true) {
            report_status(&format!(
                "this machine ({}) is none of the members {listed}; further machines take the config of workers",
                config.own_hosts.join(", "),
            ));
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Does that once. The error has the listed hosts.
pub(super) async fn try_adopt(config: &mut Config, net: &dyn Net) -> Result<(), String> {
    let InitialMembers::Static { cluster, .. } = &config.initial_members else { return Ok(()) };
    if config.own_hosts.is_empty() {
        return Ok(());
    }
    let entries = parts(cluster).filter_map(|entry| entry.split_once('='));
    let entries: Vec<_> =
        entries.filter_map(|(name, url)| Some((name, url.parse().ok()?))).collect();
    let Some((name, url)) = find(&entries, &config.own_hosts, net).await else {
        let listed: Vec<_> = entries.iter().map(|(_, url)| url.origin.server_name()).collect();
        return Err(listed.join(", "));
    };
    let at_own_host = |text: &String| match text.parse::<Url>().map(|url| url.origin) {
        Ok(origin @ Origin::Tcp { port, .. }) => {
            let moved = Origin::tcp(url.origin.server_name(), port);
            if origin.is_encrypted() { moved.with_tls() } else { moved }.to_string()
        }
        Ok(Origin::Unix { .. }) | Err(_) => text.clone(),
    };
    config.advertise_client = config.advertise_client.iter().map(at_own_host).collect();
    config.advertise_peer = vec![url.origin.to_string()];
    (*name).clone_into(&mut config.name);
    Ok(())
}

/// Returns the entry with one of the `own` hosts, or else one with an address of an interface.
async fn find<'a, 'b>(
    entries: &'a [(&'b str, Url)],
    own: &[String],
    net: &dyn Net,
) -> Option<&'a (&'b str, Url)> {
    let is_own = |host: &str| own.iter().any(|own| own.eq_ignore_ascii_case(host));
    if let Some(found) = entries.iter().find(|(_, url)| is_own(url.origin.server_name())) {
        return Some(found);
    }
    let mut addresses: Vec<(IpAddr, _)> = Vec::new();
    for entry in entries {
        if let Ok(Ok(resolved)) =
            timeout(LOOKUP_TIMEOUT, net.resolve(entry.1.origin.server_name())).await
        {
            addresses.extend(resolved.into_iter().map(|address| (address, entry)));
        }
    }
    if let Some((_, found)) = addresses.iter().find(|(address, _)| is_own(&address.to_string())) {
        return Some(found);
    }
    for (address, entry) in addresses {
        if net.bind(&Address::Tcp((address, 0).into())).await.is_ok() {
            return Some(entry);
        }
    }
    None
}
