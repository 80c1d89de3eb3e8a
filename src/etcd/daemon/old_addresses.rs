//! The address flags of etcd 0.4, as values of today's flags. Pure.
//!
//! etcd 0.4 listened on all interfaces. Here a member listens at its advertised address, and on all interfaces only
//! if this address is not one of the machine, as with the public address in a cloud.

/// Flags of one port.
struct Port {
    advertise: [&'static str; 2],
    listen: [&'static str; 2],
    certificate: &'static str,
    number: &'static str,
    /// Default of etcd 2. The unit `etcd.service` sets it, so it yields to the old flags.
    unit_default: &'static str,
    /// URL for the programs of this machine.
    local: Option<&'static str>,
}

const PORTS: [Port; 2] = [
    Port {
        advertise: ["advertise-client-urls", "addr"],
        listen: ["listen-client-urls", "bind-addr"],
        certificate: "cert-file",
        number: "4001",
        unit_default: "http://localhost:2379,http://localhost:4001",
        local: Some("http://localhost:2379"),
    },
    Port {
        advertise: ["initial-advertise-peer-urls", "peer-addr"],
        listen: ["listen-peer-urls", "peer-bind-addr"],
        certificate: "peer-cert-file",
        number: "7001",
        unit_default: "http://localhost:2380,http://localhost:7001",
        local: None,
    },
];

/// Returns the value of a flag. `is_own` returns `true` for a host that this machine can listen on.
pub fn value(
    name: &str,
    given: impl Fn(&str) -> Option<String>,
    is_own: impl Fn(&str) -> bool,
) -> Option<String> {
    let port = PORTS.iter().find(|port| port.advertise[0] == name || port.listen[0] == name);
    port.and_then(|port| converted(name, port, &given, is_own)).or_else(|| given(name))
}

fn converted(
    name: &str,
    port: &Port,
    given: impl Fn(&str) -> Option<String>,
    is_own: impl Fn(&str) -> bool,
) -> Option<String> {
    let old = |[new, old]: [&str; 2]| {
        given(old).filter(|value| {
            !value.is_empty() && given(new).is_none_or(|new| new == port.unit_default)
        })
    };
    let (advertised, bound) = (old(port.advertise), old(port.listen));
    let advertised = advertised.as_deref().map(|address| split(address, port.number));
    let scheme =
        if given(port.certificate).is_some_and(|file| !file.is_empty()) { "https" } else { "http" };
    if name == port.advertise[0] {
        return advertised.map(|(host, number)| format!("{scheme}://{host}:{number}"));
    }
    let listening = given(name);
    if listening.as_ref().is_some_and(|urls| urls != port.unit_default) {
        return None;
    }
    let (host, number) = match (&bound, advertised) {
        (Some(bound), _) => split(bound, advertised.map_or(port.number, |(_, number)| number)),
        (None, Some((host, number))) => {
            (if is_own(host.trim_matches(['[', ']'])) { host } else { "" }, number)
        }
        (None, None) => return None,
    };
    let host = if host.is_empty() { "0.0.0.0" } else { host };
    let has_loopback = ["0.0.0.0", "[::]", "127.0.0.1", "localhost"].contains(&host);
    // Plain ports would let clients past the certificates.
    let local = port.local.filter(|_| scheme == "http");
    let local =
        local.and_then(|default| listening.as_deref().or(bound.is_none().then_some(default)));
    let is_free = |url: &&str| !(has_loopback && url.ends_with(&format!(":{number}")));
    let own = format!("{scheme}://{host}:{number}");
    let all = [&*own]
        .into_iter()
        .chain(local.into_iter().flat_map(|urls| urls.split(',')).filter(is_free));
    Some(all.collect::<Vec<_>>().join(","))
}

/// Returns host and port of an address, which may have a scheme and may lack the port.
fn split<'a>(address: &'a str, default: &'a str) -> (&'a str, &'a str) {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest).trim_end_matches('/');
    address.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).unwrap_or((address, default))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the advertised and the listened URLs for clients, then those for members.
    fn urls(flags: &[(&str, &str)]) -> Vec<String> {
        let given = |name: &str| {
            flags.iter().find(|(flag, _)| *flag == name).map(|(_, value)| (*value).to_owned())
        };
        let names = PORTS.iter().flat_map(|port| [port.advertise[0], port.listen[0]]);
        names
            .map(|name| value(name, given, |host| host.starts_with("10.")).unwrap_or_default())
            .collect()
    }

    #[test]
    fn member_listens_where_it_advertises() {
        let expected = [
            "http://10.0.0.1:4001",
            "http://10.0.0.1:4001,http://localhost:2379",
            "http://10.0.0.1:7001",
            "http://10.0.0.1:7001",
        ];
        assert_eq!(urls(&[("addr", "10.0.0.1:4001"), ("peer-addr", "http://10.0.0.1")]), expected);
    }

    #[test]
    fn defaults_of_the_unit_yield_and_stay_for_local_clients() {
        let unit =
            [PORTS[0].advertise[0], PORTS[0].listen[0]].map(|name| (name, PORTS[0].unit_default));
        let listened = |flags: &[(&str, &str)]| urls(&[&unit, flags].concat()).remove(1);
        assert_eq!(listened(&[]), PORTS[0].unit_default);
        assert_eq!(
            listened(&[("addr", "10.0.0.1:4001")]),
            format!("http://10.0.0.1:4001,{}", PORTS[0].unit_default)
        );
        assert_eq!(
            listened(&[("addr", "192.0.2.1:4001")]),
            "http://0.0.0.0:4001,http://localhost:2379"
        );
        assert_eq!(
            listened(&[("addr", "10.0.0.1:4001"), ("cert-file", "a")]),
            "https://10.0.0.1:4001"
        );
    }

    #[test]
    fn named_addresses_win() {
        let flags = [
            ("addr", "a:1"),
            ("bind-addr", "0.0.0.0"),
            ("peer-addr", "a:2"),
            ("listen-peer-urls", "http://b:3"),
        ];
        assert_eq!(urls(&flags), ["http://a:1", "http://0.0.0.0:1", "http://a:2", "http://b:3"]);
        assert_eq!(
            urls(&[("addr", "a:1"), ("advertise-client-urls", "http://b:2")])[..2],
            ["http://b:2", ""]
        );
    }
}
