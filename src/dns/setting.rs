//! The value of the setting `dns`, such as `cloudflare:shop.example,ttl=120`, and the provider that it names.

use std::sync::Arc;

use crate::provider::Provider;
use crate::provider::cloudflare::Cloudflare;
use crate::provider::digitalocean::DigitalOcean;
use crate::provider::hetzner::Hetzner;
use crate::provider::rest::Api;
use crate::provider::rfc2136::{self, Rfc2136};
use crate::provider::route53::Route53;
use base::http::client::HttpClient;
use base::route::ascii_host;
use base::url::{Origin, Url};
use fleet_api::wire::service::is_dns_name;
use rpc::wire::dns::{DnsSetting, TTL, TTL_MAX, Zones};

/// Variable with the provider's key.
pub const KEY_VARIABLE: &str = "COREBOX_DNS_KEY";

/// Most zones, wildcards and exceptions.
const NAMES_MAX: usize = 200;
const RFC_2136: &str = "rfc2136";

/// Facts about a provider.
struct Known {
    name: &'static str,
    /// Host of its API.
    host: &'static str,
    ttl_min: u32,
    key_form: &'static str,
}

const PROVIDERS: [Known; 5] = [
    Known { name: "cloudflare", host: "api.cloudflare.com", ttl_min: 60, key_form: "an API token" },
    Known {
        name: "digitalocean",
        host: "api.digitalocean.com",
        ttl_min: 30,
        key_form: "an API token",
    },
    Known { name: "hetzner", host: "api.hetzner.cloud", ttl_min: 60, key_form: "an API token" },
    Known {
        name: RFC_2136,
        host: "",
        ttl_min: 1,
        key_form: "the output of `tsig-keygen`, or `hmac-sha256:NAME:SECRET`; SHA-384 and SHA-512 work too",
    },
    Known {
        name: "route53",
        host: "route53.amazonaws.com",
        ttl_min: 1,
        key_form: "`ACCESS_KEY_ID:SECRET_ACCESS_KEY` of a key that does not expire",
    },
];

/// Mistake in the setting. None quotes the key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadSetting {
    #[error(
        "the value must begin with `cloudflare:`, `digitalocean:`, `hetzner:`, `route53:` or `rfc2136://SERVER/`; \
         `balancer-hook` serves other providers"
    )]
    Provider,
    #[error(
        "the server must be `HOST` or `HOST:PORT`, as in `rfc2136://ns1.shop.example/shop.example`"
    )]
    Server,
    #[error(
        "entry {0} is not a zone such as `shop.example`, a wildcard, `ttl=SECONDS` or `except=HOST`"
    )]
    Entry(usize),
    #[error("it names no zone")]
    NoZone,
    #[error("it has more than {NAMES_MAX} names")]
    TooMany,
    #[error("{0} is in none of its zones")]
    Outside(String),
    #[error("the TTL of this provider is {0} to {TTL_MAX} seconds")]
    Ttl(u32),
    #[error("`{KEY_VARIABLE}` must have {0}")]
    Key(&'static str),
}

fn known(provider: &str) -> Result<&'static Known, BadSetting> {
    PROVIDERS.iter().find(|known| known.name == provider).ok_or(BadSetting::Provider)
}

/// Parses the setting. The result has no secret yet.
pub fn parse(text: &str) -> Result<DnsSetting, BadSetting> {
    let (provider, rest) = text.split_once(':').ok_or(BadSetting::Provider)?;
    let known = known(&provider.trim().to_ascii_lowercase())?;
    let (server, entries) = match rest.strip_prefix("//") {
        Some(rest) => rest.split_once('/').ok_or(BadSetting::NoZone)?,
        None => ("", rest),
    };

    let mut setting = DnsSetting {
        provider: known.name.to_owned(),
        server: server.to_owned(),
        ttl: TTL,
        ..DnsSetting::default()
    };
    origin(&setting)?;
    for (number, entry) in (1..).zip(entries.split(',').map(str::trim)) {
        let name = |text| name(text).ok_or(BadSetting::Entry(number));
        let Zones { names, wildcards, exceptions } = &mut setting.zones;
        match entry.split_once('=') {
            _ if entry.is_empty() => {}
            Some(("ttl", seconds)) => {
                let ttl = seconds.trim_suffix('s').parse().ok();
                let ttl = ttl.filter(|ttl| (known.ttl_min..=TTL_MAX).contains(ttl));
                setting.ttl = ttl.ok_or(BadSetting::Ttl(known.ttl_min))?;
            }
            Some(("except", host)) => _ = exceptions.insert(name(host)?),
            _ if entry.starts_with('*') => _ = wildcards.insert(name(entry)?),
            _ => _ = names.insert(name(entry)?),
        }
    }

    check_zones(&setting.zones).map(|()| setting)
}

/// Returns a name or a wildcard as routes have it.
fn name(text: &str) -> Option<String> {
    let rest = ascii_host(text.trim_prefix("*.")).ok().filter(|rest| is_dns_name(rest))?;
    // A word without a dot may be a key in the wrong place.
    rest.contains('.').then(|| if text.starts_with('*') { format!("*.{rest}") } else { rest })
}

fn check_zones(zones: &Zones) -> Result<(), BadSetting> {
    let Zones { names, wildcards, exceptions } = zones;
    if names.is_empty() {
        return Err(BadSetting::NoZone);
    }
    if names.len() + wildcards.len() + exceptions.len() > NAMES_MAX {
        return Err(BadSetting::TooMany);
    }

    let outside = wildcards.iter().chain(exceptions).find(|name| zones.around(name).is_none());
    outside.map_or(Ok(()), |name| Err(BadSetting::Outside(name.clone())))
}

/// Returns the text that [`parse`] takes.
pub fn shown(DnsSetting { provider, server, zones, ttl, .. }: &DnsSetting) -> String {
    let names = zones.names.iter().chain(&zones.wildcards).cloned();
    let exceptions = zones.exceptions.iter().map(|name| format!("except={name}"));
    let entries: Vec<_> =
        names.chain(exceptions).chain((*ttl != TTL).then(|| format!("ttl={ttl}"))).collect();

    let server = if server.is_empty() { String::new() } else { format!("//{server}/") };
    format!("{provider}:{server}{}", entries.join(","))
}

/// Returns the server. Only one on loopback gets a token without TLS.
fn origin(DnsSetting { provider, server, .. }: &DnsSetting) -> Result<Origin, BadSetting> {
    let host = if server.is_empty() { known(provider)?.host } else { server };
    let parsed = |url: String| {
        let url =
            url.parse::<Url>().ok().filter(|_| !host.is_empty() && !host.contains(['@', '?', '#']));
        url.map(|url| url.origin).ok_or(BadSetting::Server)
    };

    if provider == RFC_2136 {
        let has_port = host.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
        return parsed(format!("http://{host}{}", if has_port { "" } else { ":53" }));
    }
    let secure = parsed(format!("https://{host}"))?;
    Ok(if secure.is_loopback() { secure.without_tls() } else { secure })
}

/// Returns the provider of a setting. Nothing is sent yet.
pub fn provider(
    setting: &DnsSetting,
    key: &str,
    http: HttpClient,
) -> Result<Arc<dyn Provider>, BadSetting> {
    let known = known(&setting.provider)?;
    let origin = origin(setting)?;
    let bad_key = BadSetting::Key(known.key_form);
    let key = key.trim();
    if known.name == RFC_2136 {
        let signer = rfc2136::signer(key).ok_or(bad_key)?;
        return Ok(Arc::new(Rfc2136 { net: http.net().clone(), server: origin, signer }));
    }

    if key.is_empty() || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(bad_key);
    }
    let with_token = || Api { http: http.clone().with_token(key), origin: origin.clone() };
    Ok(match known.name {
        "cloudflare" => Arc::new(Cloudflare::new(with_token())),
        "digitalocean" => Arc::new(DigitalOcean(with_token())),
        "hetzner" => Arc::new(Hetzner(with_token())),
        _ => Arc::new(Route53::new(Api { http, origin }, key).ok_or(bad_key)?),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn value_is_shown_in_one_spelling() {
        for (typed, expected) in [
            ("cloudflare:shop.example", "cloudflare:shop.example"),
            (
                "Hetzner: Shop.Example. , bücher.example,",
                "hetzner:shop.example,xn--bcher-kva.example",
            ),
            (
                "rfc2136://[::1]:5353/ttl=10s,except=cdn.a.example,*.pr.a.example,a.example",
                "rfc2136://[::1]:5353/a.example,*.pr.a.example,except=cdn.a.example,ttl=10",
            ),
        ] {
            assert_eq!(shown(&parse(typed).unwrap()), expected);
        }
    }

    #[test]
    fn mistakes_are_named_without_a_misplaced_key() {
        for (typed, mistake) in [
            ("gandi:a.example", BadSetting::Provider),
            ("a.example", BadSetting::Provider),
            ("rfc2136:a.example", BadSetting::Server),
            ("cloudflare://token@host/a.example", BadSetting::Server),
            ("cloudflare:a.example,s3cr3t", BadSetting::Entry(2)),
            ("cloudflare:a.example,key=s3cr3t", BadSetting::Entry(2)),
            ("cloudflare:", BadSetting::NoZone),
            ("cloudflare:a.example,*.b.example", BadSetting::Outside("*.b.example".into())),
            ("cloudflare:a.example,ttl=10", BadSetting::Ttl(60)),
            ("route53:a.example,ttl=3600", BadSetting::Ttl(1)),
        ] {
            assert_eq!(parse(typed), Err(mistake), "{typed}");
        }
    }

    #[test]
    fn token_travels_without_tls_only_on_loopback() {
        let origin = |text| origin(&parse(text).unwrap()).unwrap();
        assert!(origin("hetzner:a.example").is_encrypted());
        assert!(origin("hetzner://10.0.0.1:80/a.example").is_encrypted());
        assert!(!origin("hetzner://127.0.0.1:80/a.example").is_encrypted());
        assert_eq!(origin("rfc2136://ns/a.example"), Origin::tcp("ns", 53));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default()
        })]

        #[test]
        fn shown_value_is_read_again(text in r"(route53:|rfc2136://n(:1)?/)(a\.b|[*.,=é /:]|ttl=7|except=|a){0,9}") {
            if let Ok(setting) = parse(&text) {
                prop_assert_eq!(parse(&shown(&setting)), Ok(setting));
            }
        }
    }
}
