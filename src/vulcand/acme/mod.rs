//! Orders and renews certificates by ACME.
//!
//! ```text
//!   routes, hosts ─▶ plan: a name is due ─▶ claim its record ─▶ order ─▶ record with the certificate, or the failure
//! ```
//! Each balancer that may write runs this. The claim is a compare-and-swap that moves the next order into the future, so
//! only one of them orders, and the back-off outlasts its death.
//!
//! **Not here:** the answer to a challenge and the redirect (`proxy::admission`), and the ports (`proxy::listeners`).

mod advice;
mod order;
mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::acme::order::{Failure, Ordering};
use crate::acme::plan::Setback;
pub(crate) use crate::acme::plan::wishes;
use crate::certificates::{Certificate, Wish};
use crate::follow::{Contact, Follower};
use crate::wire::seal::SealKey;
use crate::wire::{CertificateRecord, Issuer, Kind, Object, json};
use base::clock::{Clock as _, SystemClock};
use base::exit::chain;
use base::http::client::HttpClient;
use rpc::document::{self, ABSENT};
use rpc::keys::{Delete, Expect, Keys, KeysFailure, Write};
use rpc::wire::keys_v2::Code;

/// Shortest time between two looks at the configuration.
const PAUSE: Duration = Duration::from_millis(250);
/// Longest time between them. The clock may be set meanwhile.
const LOOK_INTERVAL: Duration = Duration::from_mins(1);
/// Time before a failed call of the store is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The same if the store does not let this balancer write, as on a worker, or if it has the wrong seal key.
const DENIED_DELAY: Duration = Duration::from_mins(10);
/// Timeout for a whole order by HTTP-01.
const ORDER_TIMEOUT: Duration = Duration::from_secs(110);
/// Timeout for the question about a renewal.
const ADVICE_TIMEOUT: Duration = Duration::from_secs(15);
/// Seconds between two such questions.
const ADVICE_INTERVAL: u64 = 12 * 3600;

fn now() -> u64 {
    SystemClock.now().as_secs()
}

/// Next piece of work.
enum Work {
    Order(String, Wish),
    /// The CA is asked about the renewal.
    Ask(Box<CertificateRecord>),
    /// The name has no route any more.
    Forget(String),
}

/// Last answer of the CA about a name. Each balancer asks for itself, since it would refuse a record with a field that it does not know.
#[derive(Debug, Clone, Copy, Default)]
struct Advice {
    /// End of the certificate, and the time for its renewal.
    renewal: Option<(u64, u64)>,
    ask_at: u64,
}

pub(crate) struct Acme {
    pub(crate) follower: Arc<Follower>,
    pub(crate) keys: Arc<dyn Keys>,
    pub(crate) http: HttpClient,
}

impl Acme {
    /// Never returns.
    pub(crate) async fn run(self) {
        if let Some(issuer) = &self.follower.settings.issuer {
            while let Err(failure) = self.turn_on(issuer).await {
                wait_after(&failure).await;
            }
        }
        let (mut changes, mut advice) = (self.follower.changes.subscribe(), BTreeMap::new());
        loop {
            sleep(PAUSE).await;
            changes.mark_unchanged();
            let done = match self.next(&mut advice) {
                Some((at, Work::Order(name, wish), key)) if at <= now() => {
                    Box::pin(self.order(&name, &wish, &key)).await
                }
                Some((at, Work::Ask(record), key)) if at <= now() => {
                    let new = Box::pin(self.ask(&record, &key)).await;
                    let kept = advice.entry(record.name).or_default();
                    *kept = Advice { renewal: new.renewal.or(kept.renewal), ..new };
                    Ok(())
                }
                Some((at, Work::Forget(name), _)) if at <= now() => self.forget(&name).await,
                later => {
                    let wait = later.map_or(Duration::MAX, |(at, ..)| {
                        Duration::from_secs(at.saturating_sub(now()))
                    });
                    timeout(wait.min(LOOK_INTERVAL), changes.changed()).await.ok();
                    Ok(())
                }
            };
            if let Err(failure) = done {
                wait_after(&failure).await;
            }
        }
    }

    /// Writes the issuer of the command line, unless the store has one.
    async fn turn_on(&self, issuer: &Issuer) -> Result<(), KeysFailure> {
        let folder = format!("{}/issuers", self.follower.settings.prefix);
        let Some((_, stored)) = document::list(&*self.keys, &folder).await?.pop_first() else {
            let path = format!("{folder}/{}", issuer.id);
            return document::swap(&*self.keys, &path, issuer, ABSENT).await.map(drop);
        };

        let stored: Issuer = json::parse(&stored.value.unwrap_or_default()).unwrap_or_default();
        if (&stored.email, &stored.directory_url) != (&issuer.email, &issuer.directory_url) {
            tracing::warn!(
                stored.email,
                stored.directory_url,
                "`-acme` has no effect, since the store has another account; `corebox cluster set acme=EMAIL` or \
                 `vctl acme upsert` changes it"
            );
        }
        Ok(())
    }

    /// Returns the earliest work with its time.
    fn next(&self, advice: &mut BTreeMap<String, Advice>) -> Option<(u64, Work, SealKey)> {
        // Without all routes, a name would look unused.
        let knows_all =
            matches!(*self.follower.contacts.borrow(), [Contact::Following, Contact::Following, _]);
        let config = self.follower.config.lock();
        let key = config.seal_key()?.clone();
        let mut wishes = wishes(&config, &self.follower.table.read(), SystemClock.now());
        advice.retain(|name, _| wishes.contains_key(name));
        for (name, wish) in &mut wishes {
            wish.advice = advice.get(name).and_then(|it| it.renewal);
        }

        let records = config.list(Kind::Certificate, "");
        let record = |name: &str| {
            if let Object::Certificate(record) = &records.get(name)?.object {
                Some(record)
            } else {
                None
            }
        };
        let unused = records.keys().filter(|name| knows_all && !wishes.contains_key(**name));
        let unused = unused.filter_map(|name| {
            Some((record(name)?.forgotten_at(), Work::Forget((*name).to_owned())))
        });
        let orders = wishes.iter().map(|(name, wish)| {
            // A refused record, such as one with another seal key, is the owner's to mend.
            let missing = if config.is_refused(Kind::Certificate, name) { u64::MAX } else { 0 };
            (
                record(name).map_or(missing, |record| record.due_at(wish, now())),
                Work::Order(name.clone(), wish.clone()),
            )
        });
        let work = orders.chain(unused).min_by_key(|(at, _)| *at);

        let valid = wishes.keys().filter_map(|name| {
            let record = record(name).filter(|it| it.not_after > now())?;
            Some((advice.get(name).map_or(0, |it| it.ask_at), name, record))
        });
        // A CA that is slow to answer must not delay an order.
        let question = valid.min_by_key(|(at, ..)| *at).map(|(at, name, record)| {
            let record = CertificateRecord { name: name.clone(), ..record.clone() };
            (at.max(now()), Work::Ask(Box::new(record)))
        });
        work.into_iter().chain(question).min_by_key(|(at, _)| *at).map(|(at, work)| (at, work, key))
    }

    fn path(&self, name: &str) -> String {
        format!("{}/certificates/{name}", self.follower.settings.prefix)
    }

    /// Reads a record with a quorum, since this balancer may be behind. Also returns its index.
    async fn record(&self, name: &str) -> Result<(CertificateRecord, u64), KeysFailure> {
        let (text, index) =
            document::read(&*self.keys, &self.path(name)).await?.unwrap_or((String::new(), ABSENT));
        Ok((
            CertificateRecord { name: name.to_owned(), ..json::parse(&text).unwrap_or_default() },
            index,
        ))
    }

    async fn forget(&self, name: &str) -> Result<(), KeysFailure> {
        let (record, index) = self.record(name).await?;
        if index == ABSENT || record.forgotten_at() > now() {
            return Ok(());
        }
        if record.not_after > now() {
            let record = CertificateRecord { failure: String::new(), ..record };
            return document::swap(&*self.keys, &self.path(name), &record, index).await.map(drop);
        }
        let unchanged = Delete { recursive: false, dir: false, expect: Expect::Index(index) };
        self.keys.delete(&self.path(name), unchanged).await.map(drop)
    }

    async fn ask(&self, record: &CertificateRecord, seal_key: &SealKey) -> Advice {
        let asked = async {
            let certificate = Certificate::of(&seal_key.open(&record.key_pair).ok()?).ok()?;
            advice::window(&self.http, &record.directory_url, &certificate).await
        };
        let window = timeout(ADVICE_TIMEOUT, asked).await.ok().flatten();
        Advice {
            ask_at: now() + if window.is_some() { ADVICE_INTERVAL } else { ADVICE_INTERVAL / 4 },
            renewal: window.map(|window| (record.not_after, record.within(window))),
        }
    }

    async fn order(&self, name: &str, wish: &Wish, seal_key: &SealKey) -> Result<(), KeysFailure> {
        let Some((claimed, index)) = self.claim(name, wish).await? else { return Ok(()) };
        let (keys, path) = (&*self.keys, self.path(name));
        let ordering = Ordering {
            keys,
            prefix: &self.follower.settings.prefix,
            http: &self.http,
            seal_key,
            wish,
            name,
            by_dns: claimed.goes_by_dns(wish),
        };
        let limit = if ordering.by_dns {
            Duration::from_secs(plan::CLAIM_BY_DNS - 10)
        } else {
            ORDER_TIMEOUT
        };
        let ordered = timeout(limit, ordering.run()).await;
        ordering.withdraw_proof().await;
        let ordered = ordered
            .unwrap_or_else(|_| Err(Failure::new(Setback::Refusal(0), "the order has timed out")));
        let proved = ordered.and_then(|pair| {
            let unusable = |why: String| {
                Failure::new(Setback::Refusal(0), &format!("the CA's result is refused: {why}"))
            };
            let new = Certificate::of(&pair).map_err(|error| unusable(chain(&error)))?;
            // This clock may be a little behind that of the CA.
            match new.flaw(Some(name), SystemClock.now().max(new.from)) {
                Some(flaw) => Err(unusable(flaw.to_string())),
                None => Ok(claimed.issued(wish, seal_key.seal_value(&pair), &new, now())),
            }
        });
        match proved {
            Ok(record) => {
                tracing::info!(name, "certificate issued");
                // Another one would count against the CA's limits.
                while let Err(failure) = keys.put(&path, Write::set(json::text(&record))).await {
                    tracing::warn!(name, %failure, "certificate not stored yet");
                    wait_after(&failure).await;
                }
                Ok(())
            }
            Err(Failure { setback, why }) => {
                tracing::warn!(name, why, "certificate not issued");
                document::swap(keys, &path, &claimed.failed(setback, why, now()), index).await?;
                if setback == Setback::OtherSealKey {
                    sleep(DENIED_DELAY).await;
                }
                Ok(())
            }
        }
    }

    /// Makes this balancer the one that orders. Returns `None` if the name is not due.
    async fn claim(
        &self,
        name: &str,
        wish: &Wish,
    ) -> Result<Option<(CertificateRecord, u64)>, KeysFailure> {
        let (record, index) = self.record(name).await?;
        if record.due_at(wish, now()) > now() {
            return Ok(None);
        }
        let pace = format!("{}/acme/pace", self.follower.settings.prefix);
        let (full_at, pace_index) =
            document::read(&*self.keys, &pace).await?.unwrap_or((String::new(), ABSENT));
        match plan::pace(full_at.parse().unwrap_or(0), now()) {
            Ok(later) => document::swap(&*self.keys, &pace, &later, pace_index).await?,
            Err(seconds) => {
                sleep(Duration::from_secs(seconds)).await;
                return Ok(None);
            }
        };
        let claimed = record.claimed(wish, now());
        let index = document::swap(&*self.keys, &self.path(name), &claimed, index).await?;
        Ok(Some((claimed, index)))
    }
}

async fn wait_after(failure: &KeysFailure) {
    tracing::debug!(why = %failure, "a key of ACME is not written");
    if !failure.is_conflict() {
        sleep(if failure.is(Code::Unauthorized) { DENIED_DELAY } else { RETRY_DELAY }).await;
    }
}
