//! Decides which names get a certificate, and when each is ordered. Pure.
//!
//! The delays stay below the rate limits that Let's Encrypt publishes: 5 failed validations for a name in an hour, and
//! 300 orders for an account in three hours.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::certificates::{Certificate, Proofs, Wish};
use crate::config::Config;
use crate::table::Table;
use crate::wire::{CertificateRecord, Key, Kind, Object};
use base::clock::Timestamp;
use base::route::options::is_public;
use base::route::{Rule, wildcard_of};
use base::sha256::Sha256;

/// First and longest delay after a refusal, in seconds.
const AFTER_REFUSAL: (u64, u64) = (120, 24 * 3600);
/// The same if the CA does not work, which counts against no limit.
const AFTER_OUTAGE: (u64, u64) = (5, 3600);
/// Longest delay while the old certificate is valid, and the number of attempts with it. A CA tries one address of a
/// name, so one dead machine lets some orders fail. Let's Encrypt pauses a name after 1,152 failures in a row.
const WHILE_VALID: (u64, u32) = (3600, 750);
/// Lifetime below which a certificate is renewed at half, in seconds.
const SHORT_LIFETIME: u64 = 10 * 24 * 3600;
/// Age before which no advice renews a certificate, in seconds. Let's Encrypt issues five for a name in a week.
const YOUNG: u64 = 36 * 3600;
/// Longest `Retry-After` that counts, in seconds.
const RETRY_AFTER_MAX: u64 = 7 * 24 * 3600;
/// Seconds for which no other balancer takes an order over, even for the shortest certificate.
const CLAIM_MIN: u64 = 15;
/// The same for an order that may wait for name servers.
pub(super) const CLAIM_BY_DNS: u64 = 300;
/// Seconds between two orders of the cluster, once the burst is used up.
const ORDER_INTERVAL: u64 = 40;
const ORDER_BURST: u64 = 250;

/// Returns the names that need a certificate. Only the owner's keys and routes name them, and never a client.
pub(crate) fn wishes(config: &Config, table: &Table, now: Timestamp) -> BTreeMap<String, Wish> {
    let issuer = config.list(Kind::Issuer, "").into_values().find_map(|entry| {
        let Object::Issuer(issuer) = &entry.object else { return None };
        Wish::of_issuer(issuer).ok()
    });
    let mut all = BTreeMap::new();
    if let Some(wish) = issuer {
        let rules = table.frontends.values().flat_map(|frontend| &frontend.policy.route.0);
        let names = rules
            .filter_map(Rule::name)
            .chain(config.zones().into_iter().flat_map(|it| it.wildcards.clone()));
        for name in names.filter(|name| is_public(name.trim_prefix("*."))) {
            let proofs =
                match (config.zones().and_then(|zones| zones.of(&name)), name.starts_with('*')) {
                    (None, true) => continue,
                    (None, false) => Proofs::Http,
                    (Some(_), true) => Proofs::Dns,
                    (Some(_), false) => Proofs::Both,
                };
            all.insert(name, Wish { proofs, ..wish.clone() });
        }
        leave_to_wildcards(&mut all, config, table, now);
    }
    all.extend(config.list(Kind::Host, "").into_iter().filter_map(|(name, entry)| {
        let Object::Host(host) = &entry.object else { return None };
        Some((
            name.to_ascii_lowercase(),
            Wish::of_host(name, host.settings.auto_cert.as_ref()?).ok()?,
        ))
    }));
    all.retain(|name, _| !table.certificates.has_own(name, now));
    all
}

/// Removes the names that a wildcard serves, or is about to. If its orders fail, they get their own in time.
fn leave_to_wildcards(
    all: &mut BTreeMap<String, Wish>,
    config: &Config,
    table: &Table,
    now: Timestamp,
) {
    let is_fine = |wildcard: &String| {
        let record = config.get(&Key::new(Kind::Certificate, wildcard)).map(|entry| &entry.object);
        let has_failed =
            matches!(record, Some(Object::Certificate(record)) if !record.failure.is_empty());
        !has_failed
            || table.certificates.ordered.get(wildcard).is_some_and(|own| !own.ends_soon(now))
    };
    let wildcards: BTreeMap<_, _> = all
        .keys()
        .filter(|name| name.starts_with('*'))
        .map(|name| (name.clone(), is_fine(name)))
        .collect();

    all.retain(|name, wish| {
        match wildcard_of(name).filter(|any| any != name).and_then(|any| wildcards.get(&any)) {
            Some(is_fine) => {
                // A TXT record below the name would take it away from the wildcard's addresses (RFC 4592).
                wish.proofs = Proofs::Http;
                !is_fine
            }
            None => true,
        }
    });
}

/// Way in which an order has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Setback {
    /// The CA has refused it. It may have asked for a wait of so many seconds.
    Refusal(u64),
    /// The CA or the store does not work.
    Outage,
    /// This balancer cannot open the account, so the others could not open its certificates.
    OtherSealKey,
}

impl CertificateRecord {
    const fn lifetime(&self) -> u64 {
        self.not_after.saturating_sub(self.not_before)
    }

    /// Returns the time of the next order. A renewal is due when a third of the lifetime is left, or half of a short one.
    /// Only the CA can ask for it before half. One from another CA, such as that for staging, is replaced at once.
    pub(super) fn due_at(&self, wish: &Wish, now: u64) -> u64 {
        // A later time is from a balancer with a wrong clock.
        let is_possible = self.retry_at <= now + RETRY_AFTER_MAX.max(self.lifetime() / 2);
        let retry_at =
            if is_possible && self.asked_url == wish.directory { self.retry_at } else { 0 };
        if self.directory_url != wish.directory {
            return retry_at;
        }
        let usual = self.lifetime() / if self.lifetime() < SHORT_LIFETIME { 2 } else { 3 };
        let before = wish.renew_before.map_or(usual, |before| before.min(self.lifetime() / 2));
        let planned = (self.not_after - before).max(retry_at);

        let Some((_, advised)) = wish.advice.filter(|(end, _)| *end == self.not_after) else {
            return planned;
        };
        let young = self.not_before + YOUNG.min(self.lifetime() / 4);
        planned.min(advised.max(if self.attempts == 0 { young } else { retry_at }))
    }

    /// Returns the time for the renewal within the CA's window. The names spread over it.
    pub(super) fn within(&self, Range { start, end }: Range<u64>) -> u64 {
        start + (end - start) / 256 * u64::from(Sha256::digest(&self.name)[0])
    }

    /// Returns the time at which a record of a name without a route is removed, or loses its failure. A valid
    /// certificate stays, since the route may come back.
    pub(super) const fn forgotten_at(&self) -> u64 {
        if self.failure.is_empty() && self.not_after > self.retry_at {
            self.not_after
        } else {
            self.retry_at
        }
    }

    /// Returns the record during an order. It counts as refused already, in case the balancer dies.
    pub(super) fn claimed(&self, wish: &Wish, now: u64) -> Self {
        let (attempts, outages) =
            if self.asked_url == wish.directory { (self.attempts, self.outages) } else { (0, 0) };
        let attempts = attempts.saturating_add(1);
        let least = if wish.proofs == Proofs::Http { CLAIM_MIN } else { CLAIM_BY_DNS };
        let retry_at = now + self.delay(AFTER_REFUSAL, attempts, now).max(least);
        Self { asked_url: wish.directory.clone(), attempts, outages, retry_at, ..self.clone() }
    }

    /// Returns `true` if the order of a claimed record proves its name by DNS.
    pub(super) const fn goes_by_dns(&self, wish: &Wish) -> bool {
        match wish.proofs {
            Proofs::Http => false,
            Proofs::Dns => true,
            Proofs::Both => self.attempts % 2 != self.outages % 2,
        }
    }

    /// Returns the record of a new certificate. With a wrong clock that would be due at once, so it has a delay too.
    pub(super) fn issued(
        &self,
        wish: &Wish,
        key_pair: serde_json::Value,
        new: &Certificate,
        now: u64,
    ) -> Self {
        let (not_before, not_after) = (new.from.as_secs(), new.until.as_secs());
        let record = Self {
            name: self.name.clone(),
            directory_url: wish.directory.clone(),
            asked_url: wish.directory.clone(),
            key_pair,
            not_before,
            not_after,
            ..Self::default()
        };
        Self { retry_at: now + record.lifetime() / 4, ..record }
    }

    /// Returns a claimed record after a failure.
    pub(super) fn failed(mut self, setback: Setback, failure: String, now: u64) -> Self {
        let delay = match setback {
            Setback::Refusal(asked) => {
                self.delay(AFTER_REFUSAL, self.attempts, now).max(asked.min(RETRY_AFTER_MAX))
            }
            Setback::Outage | Setback::OtherSealKey => {
                (self.attempts, self.outages) = (self.attempts - 1, self.outages.saturating_add(1));
                self.delay(AFTER_OUTAGE, self.outages, now)
            }
        };
        Self { failure, retry_at: now + delay, ..self }
    }

    /// A certificate with a short life gets several attempts before it expires.
    fn delay(&self, (first, longest): (u64, u64), count: u32, now: u64) -> u64 {
        let longest =
            if now < self.not_after && count <= WHILE_VALID.1 { WHILE_VALID.0 } else { longest };
        let delay = (first << count.saturating_sub(1).min(20)).min(longest);
        if now < self.not_after + self.lifetime() {
            delay.min((self.lifetime() / 20).max(AFTER_OUTAGE.0))
        } else {
            delay
        }
    }
}

/// Takes one order from the cluster's allowance, which is kept as the time at which it is full again. Returns the new
/// time, or the seconds until an order is allowed.
pub(super) fn pace(full_at: u64, now: u64) -> Result<u64, u64> {
    let (later, limit) = (full_at.max(now) + ORDER_INTERVAL, now + ORDER_BURST * ORDER_INTERVAL);
    // A time far ahead is that of a wrong clock.
    match later.saturating_sub(limit) {
        0 => Ok(later),
        wait @ 1..=ORDER_INTERVAL => Err(wait),
        _ => Ok(limit),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::route::options::LETS_ENCRYPT;

    const DAY: u64 = 24 * 3600;

    /// Returns the times of the orders in a period in which each one fails.
    fn attempts(
        mut record: CertificateRecord,
        setback: Setback,
        from: u64,
        until: u64,
    ) -> Vec<u64> {
        let (wish, mut times) = (Wish::new("", "").unwrap(), Vec::new());
        loop {
            let now = record.due_at(&wish, times.last().copied().unwrap_or(from)).max(from);
            if now > until {
                return times;
            }
            times.push(now);
            record = record.claimed(&wish, now).failed(setback, "no".to_owned(), now);
        }
    }

    fn valid(not_before: u64, not_after: u64) -> CertificateRecord {
        CertificateRecord {
            not_before,
            not_after,
            directory_url: LETS_ENCRYPT.to_owned(),
            ..CertificateRecord::default()
        }
    }

    #[test]
    fn failures_stay_below_the_limits_for_a_year() {
        for record in [valid(0, 0), valid(0, 6 * DAY), valid(0, 90 * DAY)] {
            let times = attempts(record, Setback::Refusal(0), 1, 365 * DAY);
            assert!(times.windows(6).all(|six| six[5] - six[0] > 3600), "{times:?}");
            assert!((300..1_152).contains(&times.len()), "{}", times.len());
        }
        assert_eq!(attempts(valid(0, 0), Setback::Refusal(DAY), 1, DAY + 1), [1, DAY + 1]);
    }

    #[test]
    fn short_certificate_is_tried_often_before_it_expires() {
        assert_eq!(attempts(valid(0, 120), Setback::Outage, 0, 85), [60, 65, 71, 77, 83]);
        assert_eq!(valid(0, 120).claimed(&Wish::new("", "").unwrap(), 80).retry_at, 95);
    }

    #[test]
    fn valid_certificate_is_tried_each_hour() {
        let times = attempts(valid(0, 90 * DAY), Setback::Refusal(0), 1, 90 * DAY);
        assert!(times.windows(2).all(|two| two[1] - two[0] <= 3600) && times.len() > 700);
    }

    #[test]
    fn advice_only_brings_a_renewal_forward() {
        let wish = Wish::new("", "").unwrap();
        let new = CertificateRecord {
            retry_at: 22 * DAY,
            asked_url: wish.directory.clone(),
            ..valid(0, 90 * DAY)
        };
        let due_at = |end, at| {
            new.due_at(&Wish { advice: Some((end * DAY, at * DAY)), ..wish.clone() }, DAY)
        };

        assert_eq!([due_at(90, 5), due_at(90, 0)], [5 * DAY, YOUNG]);
        assert_eq!([due_at(90, 80), due_at(30, 5)], [60 * DAY; 2]);
    }

    #[test]
    fn another_ca_or_a_wrong_clock_delays_no_order() {
        let wish = Wish::new("", "").unwrap();
        let of_staging = CertificateRecord {
            directory_url: "https://staging".to_owned(),
            retry_at: DAY,
            ..valid(0, 90 * DAY)
        };
        assert_eq!(
            [of_staging.due_at(&wish, 1), of_staging.claimed(&wish, 1).due_at(&wish, 1)],
            [0, 121]
        );
        assert_eq!(valid(0, 90 * DAY).claimed(&wish, 3650 * DAY).due_at(&wish, DAY), 60 * DAY);
        let fail = |record: CertificateRecord, setback| {
            record.claimed(&wish, 0).failed(setback, String::new(), 0)
        };
        let after_outage = (0..9).fold(valid(0, 0), |record, _| fail(record, Setback::Outage));
        assert_eq!(fail(after_outage, Setback::Refusal(0)).retry_at, 120);
    }

    #[test]
    fn dns_and_http_take_turns_after_failures() {
        let wish = Wish { proofs: Proofs::Both, ..Wish::new("", "").unwrap() };
        let mut record = valid(0, 0);
        let ways = [Setback::Outage, Setback::Refusal(0), Setback::Refusal(0), Setback::Outage]
            .map(|setback| {
                let claimed = record.claimed(&wish, 0);
                record = claimed.clone().failed(setback, String::new(), 0);
                claimed.goes_by_dns(&wish)
            });
        assert_eq!(ways, [true, false, true, false]);
    }

    #[test]
    fn many_names_are_ordered_within_the_limit_of_the_account() {
        let (mut full_at, mut now, mut orders) = (0, DAY, 0);
        while now < DAY + 3 * 3600 {
            match pace(full_at, now) {
                Ok(later) => (full_at, orders) = (later, orders + 1),
                Err(wait) => now += wait,
            }
        }
        // The CA's bucket has 300, and gains one in 36 s.
        assert_eq!(orders, 519);
    }

    #[test]
    fn only_public_names_are_ordered() {
        let names = [
            "shop.example",
            "shop",
            "10.0.0.1",
            "db.service.cluster",
            "*.shop.example",
            "a_b.example",
        ];
        assert_eq!(names.map(is_public), [true, false, false, false, false, false]);
    }
}
