//! Limits of the rate of requests, and of concurrent ones.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, StatusCode, header};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::ObjectError;
use crate::middleware::Passing;
use crate::proxy::Answer;
use crate::wire::middlewares;
use base::route::Target;

/// Number of clients that a rate limit remembers. Beyond it, the half that is closest to a full burst
/// starts anew.
const CLIENTS_MAX: usize = 65_536;
/// Longest time that a burst is saved up for.
const BURST_TIME_MAX: Duration = Duration::from_hours(24 * 366);

#[derive(Debug)]
enum Source {
    Client,
    Host,
    Header(HeaderName),
}

/// Part of a request by which clients are told apart. Only its hash is kept, since it may be long.
#[derive(Debug)]
struct Variable(Source, RandomState);

impl Variable {
    fn parse(text: &str) -> Result<Self, ObjectError> {
        let source = match (text, text.strip_prefix("request.header.").map(str::parse)) {
            ("client.ip", _) => Source::Client,
            ("request.host", _) => Source::Host,
            (_, Some(Ok(name))) => Source::Header(name),
            _ => {
                let known = "`client.ip`, `request.host` or `request.header.NAME`";
                return Err(ObjectError::unexpected("variable", text, known));
            }
        };
        Ok(Self(source, RandomState::new()))
    }

    fn of(&self, request: &Passing<'_>) -> u64 {
        match &self.0 {
            Source::Client => self.1.hash_one(request.client),
            Source::Host => self.1.hash_one(Target::of(request.head).host()),
            Source::Header(name) => self.1.hash_one(request.head.headers.get(name)),
        }
    }
}

/// Token bucket for each client, kept as the time at which it is full again.
#[derive(Debug)]
pub(super) struct RateLimit {
    variable: Variable,
    /// Time in which one token comes back.
    interval: Duration,
    /// Time in which all tokens come back.
    burst: Duration,
    full_at: Mutex<BTreeMap<u64, Instant>>,
}

impl RateLimit {
    pub(super) fn new(settings: &middlewares::RateLimit) -> Result<Self, ObjectError> {
        if !settings.rate_var.is_empty() {
            return Err(ObjectError::Unsupported("RateVar"));
        }
        if settings.requests == 0 || settings.period_seconds == 0 {
            return Err(ObjectError::Invalid("Requests", "and `PeriodSeconds` must be at least 1"));
        }
        let interval = Duration::from_secs(settings.period_seconds.into()) / settings.requests;
        let burst = interval.saturating_mul(if settings.burst == 0 {
            settings.requests
        } else {
            settings.burst
        });
        if burst > BURST_TIME_MAX {
            return Err(ObjectError::Invalid("Burst", "is more than the requests of a year"));
        }
        let variable = Variable::parse(&settings.variable)?;
        Ok(Self { variable, interval, burst, full_at: Mutex::default() })
    }

    pub(super) fn before(&self, request: &Passing<'_>) -> Option<Answer> {
        let wait = self.take(self.variable.of(request), request.now).err()?;
        let seconds = HeaderValue::from(wait.as_secs() + u64::from(wait.subsec_nanos() > 0));
        let answer = Answer::error(StatusCode::TOO_MANY_REQUESTS, "max rate reached");
        Some(answer.with(header::RETRY_AFTER, seconds))
    }

    /// Takes a token, or returns the time until there is one.
    fn take(&self, client: u64, now: Instant) -> Result<(), Duration> {
        let mut all = self.full_at.lock();
        if all.len() >= CLIENTS_MAX {
            let mut times: Vec<Instant> = all.values().copied().collect();
            let middle = *times.select_nth_unstable(CLIENTS_MAX / 2).1;
            all.retain(|_, full_at| *full_at > middle);
        }
        let full_at = all.entry(client).or_insert(now);
        let later = (*full_at).max(now) + self.interval;
        if later > now + self.burst {
            return Err(later - (now + self.burst));
        }
        *full_at = later;
        Ok(())
    }
}

type Running = Arc<Mutex<BTreeMap<u64, u64>>>;

#[derive(Debug)]
pub(super) struct ConnLimit {
    variable: Variable,
    most: u64,
    running: Running,
}

/// Place of a request within a limit. It is free again when this value is dropped.
#[derive(Debug)]
pub(crate) struct Slot(Running, u64);

impl ConnLimit {
    pub(super) fn new(settings: &middlewares::ConnLimit) -> Result<Self, ObjectError> {
        let variable = Variable::parse(&settings.variable)?;
        Ok(Self { variable, most: settings.connections, running: Running::default() })
    }

    pub(super) fn before(&self, request: &mut Passing<'_>) -> Option<Answer> {
        let client = self.variable.of(request);
        let mut all = self.running.lock();
        if all.get(&client).copied().unwrap_or(0) >= self.most {
            return Some(Answer::error(StatusCode::TOO_MANY_REQUESTS, "max connections reached"));
        }
        *all.entry(client).or_default() += 1;
        request.slots.push(Slot(self.running.clone(), client));
        None
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut all = self.0.lock();
        match all.get_mut(&self.1) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(all.remove(&self.1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::json;

    #[test]
    fn flood_of_clients_frees_no_limited_one() {
        let settings = r#"{"Variable":"client.ip","Requests":2,"PeriodSeconds":1,"Burst":3}"#;
        let limit = RateLimit::new(&json::parse(settings).unwrap()).unwrap();
        let now = Instant::now();
        let half = Duration::from_millis(500);
        assert_eq!([(); 4].map(|()| limit.take(0, now)), [Ok(()), Ok(()), Ok(()), Err(half)]);
        for client in 1..=CLIENTS_MAX {
            limit.take(client as u64, now).unwrap();
        }
        assert!(limit.full_at.lock().len() < CLIENTS_MAX);
        assert_eq!([(); 2].map(|()| limit.take(0, now + half)), [Ok(()), Err(half)]);
    }
}
