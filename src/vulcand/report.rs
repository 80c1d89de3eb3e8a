//! Answers to an operator's questions: what is wrong with routes and certificates, and where a request goes. Pure.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use http::request::Parts;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::acme;
use crate::config::{Checked, Config};
use crate::index::Hidden;
use crate::proxy::Backend;
use crate::table::Table;
use crate::wire::{CertificateRecord, Key, Kind, Object, json};
use base::clock::Timestamp;
use base::route::Target;
use rpc::balancers::Https;
use rpc::wire::report::{FAILURES_MAX, Handshakes, sentence};
use rpc::wire::requests::Counts;

/// Path of [`Serving`] in the API.
pub const SERVING_PATH: &str = "/v2/serving";

/// A balancer's report about itself, for `corebox status`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Serving {
    /// `None` if it is not meant to serve TLS.
    pub handshakes: Option<Handshakes>,
    /// The first refused keys that do not concern TLS.
    pub refusals: Vec<String>,
    /// The first routes that have been failing a notable share of their requests for some minutes.
    pub failing_routes: Vec<String>,
}

/// State of the certificates from ACME, as the store has it.
#[derive(Debug)]
pub struct Orders {
    /// Expiry of the first one that is valid.
    pub first_end: Option<Timestamp>,
    /// Failed orders, and expired certificates.
    pub problems: Vec<String>,
}

/// Returns a line for each route that loses its requests to another one.
pub(crate) fn routes(table: &Table) -> impl Iterator<Item = String> {
    table.index.hidden().into_iter().map(|Hidden { id, winner, is_same }| {
        let why = if is_same { "has the same route" } else { "comes first" };
        format!("frontend {id}: its requests go to the frontend {winner}, which {why}")
    })
}

/// Returns a line for each certificate that clients refuse or soon will, and for each failed order.
pub(crate) fn certificates(config: &Config, table: &Table, now: Timestamp) -> Vec<String> {
    let hosts = config.list(Kind::Host, "").into_iter().filter_map(|(name, entry)| {
        let (Object::Host(host), Checked::Certificate(Some(own))) = (&entry.object, &entry.checked)
        else {
            return None;
        };
        // One from ACME takes its place.
        if table
            .certificates
            .ordered
            .get(&name.to_ascii_lowercase())
            .is_some_and(|next| !next.ends_soon(now))
        {
            return None;
        }
        let notice = own
            .ends_soon(now)
            .then(|| format!("the certificate expires at {}", own.until.rfc3339()));
        let why = own.flaw(host.own_name(), now).map(|flaw| flaw.to_string()).or(notice)?;
        Some(format!("host {name}: {why}"))
    });
    hosts.chain(failed_orders(config, table, now)).collect()
}

/// Returns a line for each name that needs a certificate from ACME, and has a problem with it.
fn failed_orders(config: &Config, table: &Table, now: Timestamp) -> impl Iterator<Item = String> {
    let wishes = acme::wishes(config, table, now);
    let records = records(config).filter(move |record| wishes.contains_key(&record.name));
    records.filter_map(move |record| record.problem(now))
}

/// Returns a line for each route with a login in plain text, and for each that waits for a certificate in vain.
pub(crate) fn without_https(
    config: &Config,
    table: &Table,
    now: Timestamp,
) -> impl Iterator<Item = String> {
    let wishes = acme::wishes(config, table, now);
    let has_other_tls = config.has_proxies() || config.has_default_certificate();

    table.frontends.iter().filter_map(move |(id, frontend)| {
        let is_closed = table.needs_https(frontend);
        let is_of_interest = match frontend.https() {
            // Its owner has chosen this, and may have a way without a certificate for the name.
            Some(Https::Required) => !has_other_tls && !frontend.policy.trusts_forwarded,
            Some(Https::Auto | Https::Optional) => is_closed,
            None => table.has_acme && frontend.has_open_login(),
        };
        if !is_of_interest {
            return None;
        }

        let mut hosts = frontend.policy.route.0.iter().filter_map(|rule| rule.host());
        let gets_none = |name: &&str| !wishes.contains_key(*name) && table.certificates.find(name, now).is_none();
        match hosts.find(gets_none) {
            Some(name) if is_closed => Some(format!(
                "{name} of {id} is not served, since it needs HTTPS and gets no certificate; \
                 add your own, or accept plain text by `HTTPS=optional`"
            )),
            Some(name) => Some(format!(
                "{id} takes its login in plain text, since {name} gets no certificate; \
                 add your own, or accept that by `HTTPS=optional`, and deploy it again"
            )),
            None => (!is_closed && frontend.has_leaked.load(Relaxed)).then(|| {
                format!("{id} has taken a login in plain text; its next deploy or `HTTPS=auto` ends that, and `HTTPS=optional` accepts it")
            }),
        }
    })
}

/// Returns the records of ACME.
pub(crate) fn records(config: &Config) -> impl Iterator<Item = &CertificateRecord> {
    let all = config.list(Kind::Certificate, "").into_values();
    all.filter_map(|entry| {
        if let Object::Certificate(record) = &entry.object { Some(record) } else { None }
    })
}

impl CertificateRecord {
    fn problem(&self, now: Timestamp) -> Option<String> {
        let time = |seconds| Timestamp::from_secs(seconds).rfc3339();
        let state = match self.not_after {
            0 => "has no certificate".to_owned(),
            end if end < now.as_secs() => {
                return Some(format!(
                    "{}: the certificate has expired at {}{}",
                    self.name,
                    time(end),
                    self.cause()
                ));
            }
            end => format!("has a certificate until {}", time(end)),
        };
        (!self.failure.is_empty()).then(|| format!("{} {state}{}", self.name, self.cause()))
    }

    fn cause(&self) -> String {
        if self.failure.is_empty() {
            return String::new();
        }
        format!(
            "; {}; the next attempt is at {}",
            self.failure,
            Timestamp::from_secs(self.retry_at).rfc3339()
        )
    }
}

/// Reads the values below [`rpc::wire::prefixes::CERTIFICATES`].
pub fn orders(values: &[&str], now: Timestamp) -> Orders {
    let records: Vec<CertificateRecord> =
        values.iter().filter_map(|text| json::parse(text).ok()).collect();
    let valid = records.iter().map(|record| record.not_after).filter(|end| *end > now.as_secs());
    Orders {
        first_end: valid.min().map(Timestamp::from_secs),
        problems: records.iter().filter_map(|record| record.problem(now)).collect(),
    }
}

/// Adds the first refused keys to the results of the handshakes. They come first, since they cause failed ones.
pub(crate) fn serving(
    config: &Config,
    table: &Table,
    mut handshakes: Option<Handshakes>,
    now: Timestamp,
) -> Serving {
    let (mut of_tls, mut refusals) = (Vec::new(), Vec::new());
    for (kind, line) in config.refusals() {
        let is_of_tls = matches!(kind, Some(Kind::Host | Kind::Certificate | Kind::Issuer));
        let lines = if is_of_tls && handshakes.is_some() { &mut of_tls } else { &mut refusals };
        if lines.len() < FAILURES_MAX {
            lines.push(sentence(&format!("vulcand refuses {line}")));
        }
    }

    if let Some(handshakes) = &mut handshakes {
        handshakes.failed_orders = failed_orders(config, table, now).count();
        handshakes.failures.splice(..0, of_tls);
        handshakes.failures.extend(
            without_https(config, table, now).take(FAILURES_MAX).map(|line| sentence(&line)),
        );
    }

    let failing =
        table.frontends.iter().filter(|(_, it)| it.stats.lock().keeps_failing(Instant::now()));
    let failing_routes = failing.take(FAILURES_MAX).map(|(id, _)| id.clone()).collect();
    Serving { handshakes, refusals, failing_routes }
}

/// Returns the responses of each route that has had any.
pub(crate) fn counts(table: &Table) -> BTreeMap<&str, Counts> {
    let all = table.frontends.iter().map(|(id, it)| (&**id, it.stats.lock().totals.clone()));
    all.filter(|(_, counts)| counts.total() > 0).collect()
}

/// Returns the frontend, the middlewares and the servers that a request gets, with notes.
pub(crate) fn explain(
    config: &Config,
    table: &Table,
    head: &Parts,
    now: Timestamp,
) -> Option<Value> {
    let target = Target::of(head);
    let found = table.find(&target)?;
    let policy = &found.frontend.policy;
    let public =
        |kind, parent| config.list(kind, parent).into_values().map(|entry| entry.object.public());
    let mut middlewares: Vec<_> =
        public(Kind::Middleware, &policy.id).map(|object| json!(object)).collect();
    middlewares.sort_by_key(|middleware| middleware["Priority"].as_i64());
    let servers = table.backends.get(&policy.backend).map_or_default(Backend::servers);
    let left_out = servers.iter().filter(|server| server.health.lock().pause.is_some());
    let mut notes: Vec<_> = left_out
        .map(|server| format!("The server {} is left out after a failure.", server.id))
        .collect();
    notes.extend(found.others.iter().map(|other| {
        format!(
            "Some servers read the path as one of the frontend {}, so its guards apply too.",
            other.policy.id
        )
    }));
    let certificate = table.certificates.find(target.host(), now);
    let is_https = head.uri.scheme_str() == Some("https");
    let conditions = [
        (found.frontend.is_closed, "It gets 503, because a key of the frontend is refused."),
        (found.is_ambiguous, "It gets 400, because `..` leads out of the route for some servers."),
        (servers.is_empty(), "It fails, because the backend has no server."),
        (
            !is_https && table.redirects && certificate.is_some(),
            "At port 80 it is redirected to HTTPS.",
        ),
        (
            !is_https && table.needs_https(&found.frontend),
            "It is not served, because the route needs HTTPS.",
        ),
        (is_https && certificate.is_none(), "The host has no certificate of its own."),
    ];
    notes.extend(
        conditions.into_iter().filter(|(holds, _)| *holds).map(|(_, note)| note.to_owned()),
    );
    let frontend = config.get(&Key::new(Kind::Frontend, &policy.id));
    Some(json!({
        "Frontend": [frontend.map_or_else(|| json!({"Id": policy.id}), |entry| json!(entry.object))],
        "Middlewares": middlewares,
        "Servers": public(Kind::Server, &policy.backend).collect::<Vec<_>>(),
        "Notes": notes,
    }))
}
