//! The balancer tries a TLS handshake with itself for each name, so that its report says what clients get.
//!
//! A name is tried when its certificate or the listener changes, and again after [`interval`].

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::acme;
use crate::certificates::Certificate;
use crate::config::Config;
use crate::follow::Follower;
use crate::proxy::SecurePort;
use crate::table::Table;
use crate::wire::{Key, Kind, Object};
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::exit::chain;
use base::net::tls::{Authorities, ClientTls, ClientTlsOptions};
use base::net::{Address, Alpn, Net};
use rpc::wire::report::{FAILURES_MAX, Handshakes, sentence};

/// Time between two handshakes for a name, and the time that each name adds to it beyond that. So thousands of
/// names cost ten handshakes a second on average.
const INTERVAL_MIN: Duration = Duration::from_mins(1);
const INTERVAL_PER_NAME: Duration = Duration::from_millis(100);
/// Time after which a failed one is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Pause between two rounds, and the most handshakes in a round and at a time.
const PAUSE: Duration = Duration::from_millis(500);
const ROUND_MAX: usize = 100;
const CONCURRENT_MAX: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(5);
/// Label that stands for `*` in a handshake.
const ANY_LABEL: &str = "any";

/// Names that the balancer should serve.
#[derive(Debug, Default)]
struct Wanted {
    /// Each with the certificate that its clients would get.
    names: BTreeMap<String, Option<Arc<Certificate>>>,
    /// Number of further ones whose first certificate is not issued.
    awaited: usize,
}

/// Last handshake for a name.
#[derive(Debug)]
struct Attempt {
    certificate: Option<Arc<Certificate>>,
    port: Option<SecurePort>,
    at: Instant,
    result: Result<(), String>,
}

/// Tries the handshakes, and keeps their results.
#[derive(Debug)]
pub(crate) struct Prober {
    follower: Arc<Follower>,
    net: Arc<dyn Net>,
    port: watch::Receiver<Option<SecurePort>>,
    /// It takes any certificate, since the owner's may come from any CA. Its names and dates are checked apart.
    tls: ClientTls,
    attempts: Mutex<BTreeMap<String, Attempt>>,
}

fn interval(names: usize) -> Duration {
    INTERVAL_MIN.max(INTERVAL_PER_NAME * u32::try_from(names).unwrap_or(u32::MAX))
}

impl Wanted {
    fn of(config: &Config, table: &Table, now: Timestamp) -> Self {
        let hosts = config.list(Kind::Host, "").into_values().filter_map(|entry| {
            let Object::Host(host) = &entry.object else { return None };
            host.own_name().filter(|_| !host.settings.key_pair.is_null())
        });
        let mut names: Vec<_> =
            hosts.map(|name| name.to_ascii_lowercase().replace('*', ANY_LABEL)).collect();
        // A client sends no address as a name.
        names.retain(|name| name.parse::<IpAddr>().is_err());

        let mut awaited = 0;
        for name in acme::wishes(config, table, now).into_keys() {
            let record = config.get(&Key::new(Kind::Certificate, &name)).map(|entry| &entry.object);
            let is_issued =
                matches!(record, Some(Object::Certificate(record)) if record.not_after > 0);
            if is_issued || config.is_refused(Kind::Certificate, &name) {
                names.push(name.replace('*', ANY_LABEL));
            } else if table.certificates.find(&name, now).is_none() {
                awaited += 1;
            }
        }

        let with_certificate = |name: String| {
            let certificate = table.certificates.find(&name, now).cloned();
            (name, certificate)
        };
        Self { names: names.into_iter().map(with_certificate).collect(), awaited }
    }
}

impl Attempt {
    /// Returns `true` if it says something about this certificate at this port.
    fn is_for(&self, certificate: Option<&Arc<Certificate>>, port: Option<&SecurePort>) -> bool {
        self.certificate.as_ref().map(Arc::as_ptr) == certificate.map(Arc::as_ptr)
            && self.port.as_ref() == port
    }

    fn next_at(&self, interval: Duration) -> Instant {
        self.at + if self.result.is_ok() { interval } else { RETRY_DELAY }
    }
}

impl Prober {
    pub(crate) fn new(
        follower: Arc<Follower>,
        net: Arc<dyn Net>,
        port: watch::Receiver<Option<SecurePort>>,
    ) -> Self {
        let options =
            ClientTlsOptions { authorities: Authorities::Anybody, ..ClientTlsOptions::default() };
        Self { follower, net, port, tls: ClientTls::new(options), attempts: Mutex::default() }
    }

    fn wanted(&self) -> Wanted {
        let config = self.follower.config.lock();
        Wanted::of(&config, &self.follower.table.read(), SystemClock.now())
    }

    /// Returns the results that are still evidence, or `None` if the balancer is not meant to serve TLS.
    pub(crate) fn results(&self) -> Option<Handshakes> {
        if self.follower.config.lock().is_without_tls {
            return None;
        }
        let (Wanted { names, awaited }, port) = (self.wanted(), self.port.borrow().clone());
        let mut results = Handshakes { names: names.len(), awaited, ..Handshakes::default() };
        let (attempts, mut oldest) = (self.attempts.lock(), Duration::ZERO);

        for (name, certificate) in &names {
            let attempt = attempts.get(name).filter(|attempt| {
                attempt.is_for(certificate.as_ref(), port.as_ref())
                    && attempt.at.elapsed() <= 2 * interval(names.len())
            });
            let Some(Attempt { at, result, .. }) = attempt else { continue };
            oldest = oldest.max(at.elapsed());
            match result {
                Ok(()) => results.served += 1,
                Err(_) if results.failures.len() >= FAILURES_MAX => {}
                Err(why) => {
                    results.failures.push(sentence(&format!("{name} is not served: {why}")));
                }
            }
        }
        results.checked_at = SystemClock.now().as_secs().saturating_sub(oldest.as_secs());
        Some(results)
    }

    /// Never returns.
    pub(crate) async fn run(&self) {
        let (mut changes, mut ports) = (self.follower.changes.subscribe(), self.port.clone());
        loop {
            changes.mark_unchanged();
            let port = ports.borrow_and_update().clone();
            let next_at = self.round(port).await;

            sleep(PAUSE).await;
            tokio::select! {
                biased;
                Ok(()) = changes.changed() => {}
                Ok(()) = ports.changed() => {}
                () = sleep_until(next_at) => {}
            }
        }
    }

    /// Tries the names that have been due the longest, changed ones first. Returns the time of the next round.
    async fn round(&self, port: Option<SecurePort>) -> Instant {
        let names = if self.follower.config.lock().is_without_tls {
            BTreeMap::new()
        } else {
            self.wanted().names
        };
        let (interval, now) = (interval(names.len()), Instant::now());
        let mut queue: Vec<_> = {
            let mut attempts = self.attempts.lock();
            attempts.retain(|name, attempt| {
                names.get(name).is_some_and(|own| attempt.is_for(own.as_ref(), port.as_ref()))
            });
            let due_at =
                |name: &String| attempts.get(name).map(|attempt| attempt.next_at(interval));
            names
                .into_iter()
                .map(|(name, certificate)| (due_at(&name), name, certificate))
                .collect()
        };
        queue.sort_by_key(|(due_at, ..)| *due_at);

        let due = queue.partition_point(|(due_at, ..)| due_at.is_none_or(|time| time <= now));
        let later = queue.split_off(due.min(ROUND_MAX));
        let next_at = later.first().map_or(now + interval, |(due_at, ..)| due_at.unwrap_or(now));
        let has_tried = !queue.is_empty();

        let attempts = queue
            .into_iter()
            .map(|(_, name, certificate)| self.attempt(name, certificate, port.clone()));
        let attempts: Vec<_> = attempts.collect();
        let attempts: Vec<_> =
            stream::iter(attempts).buffer_unordered(CONCURRENT_MAX).collect().await;
        self.attempts.lock().extend(attempts);
        if has_tried { next_at.min(now + RETRY_DELAY) } else { next_at }
    }

    async fn attempt(
        &self,
        name: String,
        certificate: Option<Arc<Certificate>>,
        port: Option<SecurePort>,
    ) -> (String, Attempt) {
        let flaw = certificate.as_ref().map(|own| own.flaw(Some(&name), SystemClock.now()));
        let result = match (flaw, &port) {
            (None, _) => Err("the balancer cannot open its certificate".to_owned()),
            (Some(Some(flaw)), _) => Err(flaw.to_string()),
            (Some(None), None) => Err("no listener for HTTPS is open".to_owned()),
            (Some(None), Some(port)) => match timeout(TIMEOUT, self.shake_hands(&name, port)).await
            {
                Ok(shaken) => shaken.map_err(|error| chain(&error)),
                Err(_) => Err(format!("the handshake has no result after {TIMEOUT:?}")),
            },
        };
        (name, Attempt { certificate, port, at: Instant::now(), result })
    }

    async fn shake_hands(&self, name: &str, port: &SecurePort) -> std::io::Result<()> {
        let mut address = port.address.clone();
        let mut source = None;
        if let Address::Tcp(at) = &mut address {
            if at.ip().is_unspecified() {
                at.set_ip(Ipv4Addr::LOCALHOST.into());
            }
            source = Some(at.ip());
        }

        let mut io = self.net.connect(&address).await?;
        if port.settings.expects_preface(source) {
            io.write_all(b"PROXY UNKNOWN\r\n").await?;
        }
        let mut secured = self.tls.secure(io, name, Alpn::Unnamed).await?;
        // The listener may have closed its side already.
        secured.shutdown().await.ok();
        Ok(())
    }
}
