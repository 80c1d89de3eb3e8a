//! The URLs at which the sites of a cluster answer. Pure.

use std::collections::BTreeSet;

use serde_json::Value;

use base::route::Route;
use fleet_api::wire::events::Certificate;
use fleet_api::wire::service::is_dns_name;
use rpc::mirror::Values;

/// Port of vulcand that needs no key.
const DEFAULT_PORT: u16 = 8181;

/// vulcand's keys that open ports.
#[derive(Debug, Default)]
pub(crate) struct Entrances {
    pub(crate) listeners: Values,
    pub(crate) issuers: Values,
    /// Port at which the reader reaches plain HTTP, as through a tunnel.
    pub(crate) forwarded: Option<u16>,
}

impl Entrances {
    /// Returns a URL for each plain host of a route.
    pub(crate) fn urls(&self, route: &str, certificates: &[Certificate]) -> BTreeSet<String> {
        let url = |host: &str| {
            let is_secured = certificates.iter().any(|it| it.name == host && it.not_after > 0);
            match if is_secured { ("https", 443) } else { self.without_certificate() } {
                entrance @ (("http", 80) | ("https", 443)) => format!("{}://{host}/", entrance.0),
                (scheme, port) => format!("{scheme}://{host}:{port}/"),
            }
        };
        let rules = Route::parse(route).map_or_default(|route| route.0);
        rules
            .iter()
            .filter_map(|rule| rule.host())
            .filter(|host| is_dns_name(host))
            .map(url)
            .collect()
    }

    /// Returns the scheme and the port for a host that has no certificate from ACME.
    fn without_certificate(&self) -> (&'static str, u16) {
        let listener = |scheme: &'static str| {
            let all = self.listeners.all().filter_map(|text| text.parse::<Value>().ok());
            let own = all.filter(|listener| field(listener, "Protocol") == scheme);
            let port = |listener: Value| {
                field(field(&listener, "Address"), "Address")
                    .as_str()?
                    .rsplit(':')
                    .next()?
                    .parse()
                    .ok()
            };
            own.filter_map(port).min().map(|port| (scheme, port))
        };

        let of_acme = self.issuers.all().next().map(|_| 80);
        let plain = self.forwarded.or(of_acme).map(|port| ("http", port));
        plain
            .or_else(|| listener("http"))
            .or_else(|| listener("https"))
            .unwrap_or(("http", DEFAULT_PORT))
    }
}

/// Returns a field of vulcand's JSON, whose names have any case.
pub(crate) fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut fields = object.as_object().into_iter().flatten();
    fields.find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or(&Value::Null, |(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_has_the_scheme_and_the_port_of_its_site() {
        let issued =
            [Certificate { name: "a.example".into(), not_after: 1, failure: String::new() }];
        let route =
            r#"Host("a.example") || Host("b.example") || Host("<any>.example") || Path("/")"#;
        let urls = |entrances: &Entrances| Vec::from_iter(entrances.urls(route, &issued));

        let mut entrances = Entrances::default();
        assert_eq!(urls(&entrances), ["http://b.example:8181/", "https://a.example/"]);
        let listener = r#"{"protocol": "https", "Address": {"Address": "[::]:8443"}}"#;
        entrances.listeners.by_path.insert("l".into(), listener.into());
        assert_eq!(urls(&entrances)[1], "https://b.example:8443/");
        entrances.issuers.by_path.insert("i".into(), "{}".into());
        assert_eq!(urls(&entrances)[0], "http://b.example/");
        entrances.forwarded = Some(8000);
        assert_eq!(urls(&entrances)[0], "http://b.example:8000/");
    }
}
