//! Addresses and names that a cloud-config advertises or listens on. Pure.

use std::net::IpAddr;

use crate::wire::cloud_config::config::CoreOs;

/// Variables with addresses of this machine.
const VARIABLES: [&str; 11] = [
    "ETCD_ADVERTISE_CLIENT_URLS",
    "ETCD_INITIAL_ADVERTISE_PEER_URLS",
    "ETCD_LISTEN_CLIENT_URLS",
    "ETCD_LISTEN_PEER_URLS",
    "ETCD_LISTEN_METRICS_URLS",
    "ETCD_ADDR",
    "ETCD_BIND_ADDR",
    "ETCD_PEER_ADDR",
    "ETCD_PEER_BIND_ADDR",
    "FLEET_PUBLIC_IP",
    "FLANNELD_PUBLIC_IP",
];

/// Returns the variables in the sections, and in the files of the store's units.
pub(super) fn settings(coreos: &CoreOs) -> impl Iterator<Item = (String, &str)> {
    let sections = [&coreos.etcd, &coreos.etcd2, &coreos.fleet, &coreos.flannel];
    let settings = sections.into_iter().flatten();
    let settings = settings.map(|setting| (setting.variable.clone(), setting.value.as_str()));
    let units = coreos.units.iter().filter(|unit| {
        unit.name.starts_with("etcd.service") || unit.name.starts_with("etcd2.service")
    });
    let files = units.flat_map(|unit| {
        unit.drop_ins.iter().map(|drop_in| &drop_in.content).chain([&unit.content])
    });
    settings.chain(files.flat_map(|file| settings_in(file)))
}

/// Returns the hosts in these variables.
pub(super) fn hosts(coreos: &CoreOs, hostname: &str) -> Vec<String> {
    let lists = settings(coreos).filter(|(variable, _)| VARIABLES.contains(&variable.as_str()));
    let addresses = lists.flat_map(|(_, list)| list.split(','));
    // systemd replaces `%H` by the hostname.
    addresses.filter_map(|address| host(&address.replace("%H", hostname))).collect()
}

/// Returns the variables in a unit file, and its flags as the variables that they stand for.
fn settings_in(file: &str) -> Vec<(String, &str)> {
    let lines = file.lines().filter(|line| !line.trim_start().starts_with(['#', ';']));
    let is_separator = |character: char| character.is_whitespace() || "=\"'\\".contains(character);
    let words = lines.flat_map(|line| line.split(is_separator)).filter(|word| !word.is_empty());
    let variable = |word: &str| match word.strip_prefix('-') {
        Some(flag) => {
            format!("ETCD_{}", flag.trim_start_matches('-').replace('-', "_").to_ascii_uppercase())
        }
        None => word.to_owned(),
    };
    words.collect::<Vec<_>>().windows(2).map(|pair| (variable(pair[0]), pair[1])).collect()
}

/// Returns the host of a URL or an address, if a certificate can have it.
fn host(address: &str) -> Option<String> {
    let address = address.trim();
    let (scheme, rest) = address.split_once("://").unwrap_or(("", address));
    let authority = rest.split('/').next().filter(|_| !scheme.starts_with("unix"))?;
    let host = match authority.strip_prefix('[') {
        Some(bracketed) => bracketed.split([']', '%']).next()?,
        None if authority.parse::<IpAddr>().is_ok() => authority,
        None => authority.split(':').next()?.trim_end_matches('.'),
    };
    if let Ok(ip) = host.parse::<IpAddr>() {
        return (!ip.is_unspecified()).then(|| ip.to_string());
    }
    let is_name = host
        .chars()
        .all(|character| character.is_ascii_alphanumeric() || "-._".contains(character));
    (is_name && !host.is_empty()).then(|| host.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::cloud_config::config::CloudConfig;

    #[test]
    fn own_hosts_are_found_and_no_others() {
        let config = r#"
coreos:
  etcd: {peer-addr: "10.0.0.1:7001", bind-addr: 0.0.0.0}
  etcd2:
    advertise-client-urls: http://Store.example.com.:2379, https://[2001:db8::1]:2379/
    initial-advertise-peer-urls: http://%H.lan:2380
    listen-client-urls: http://0.0.0.0:2379,http://[::]:4001,unix://store:0,http://10.0.0.2
    listen-peer-urls: http://[fe80::1%25eth0]:2380,http://${PEER}:2380
    initial-cluster: b=http://10.9.9.1:2380
    discovery: http://10.9.9.2/token
  fleet: {public-ip: "2001:db8::2", etcd-servers: "http://10.9.9.3:2379"}
  units:
    - name: etcd2.service
      drop-ins:
        - name: 30-own.conf
          content: |
            # Environment=ETCD_ADDR=10.9.9.4:4001
            Environment="ETCD_LISTEN_PEER_URLS=https://10.0.0.3:2380"
            ExecStart=/usr/bin/etcd2 --advertise-client-urls \
              https://10.0.0.4:2379 -listen-client-urls=https://10.0.0.5:2379
"#;
        let mut found = hosts(&CloudConfig::parse(config).unwrap().coreos, "a");
        found.sort();
        let expected = "10.0.0.1 10.0.0.2 10.0.0.3 10.0.0.4 10.0.0.5 2001:db8::1 2001:db8::2 a.lan \
                        fe80::1 store.example.com";
        assert_eq!(found.join(" "), expected);
    }
}
