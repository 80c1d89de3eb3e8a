//! The requests of a balancer: their counts, and the lines of its access log. `docs/formats/history.md` describes them.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Port of vulcand's API, and the path at which it has [`Counts`] since its start, by route.
pub const API_PORT: u16 = 8182;
pub const COUNTS_PATH: &str = "/v2/counts";

/// Spool of the access log, as other programs find it.
pub const ACCESS_LOG: &str = "/var/log/vulcand/access";
/// File with the seconds for which that keeps a line, if a setting has changed them.
pub const ACCESS_LOG_SETTING: &str = "/etc/corebox/settings/access-log";
/// Default of those seconds, and their limit.
pub const ACCESS_LOG_SECONDS_MAX: u64 = 7 * 24 * 3_600;

/// Upper bounds of the latencies that are counted together, in microseconds.
const BOUNDS: [u64; 13] = [
    1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];
const CLASSES: usize = 5;

/// Responses of a route.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Those with a status of 1xx, 2xx and so on.
    pub classes: [u64; CLASSES],
    /// Those whose head has taken up to each of [`Counts::bounds`], and longer. Zeros at the end are left out.
    pub latencies: Vec<u64>,
    /// Sum of those times.
    pub micros: u64,
}

impl Counts {
    pub fn bounds() -> [Duration; BOUNDS.len()] {
        BOUNDS.map(Duration::from_micros)
    }

    pub fn record(&mut self, status: u16, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let bucket = BOUNDS.iter().take_while(|bound| **bound < micros).count();
        self.latencies.resize(self.latencies.len().max(bucket + 1), 0);

        self.classes[usize::from(status / 100).clamp(1, CLASSES) - 1] += 1;
        self.latencies[bucket] += 1;
        self.micros = self.micros.saturating_add(micros);
    }

    pub fn total(&self) -> u64 {
        self.classes.into_iter().fold(0, u64::saturating_add)
    }

    /// Returns the number of responses with 4xx.
    pub const fn refused(&self) -> u64 {
        self.classes[3]
    }

    /// Returns the number of responses with 5xx.
    pub const fn failed(&self) -> u64 {
        self.classes[4]
    }

    pub fn add(&mut self, other: &Self) {
        self.combine(other, u64::saturating_add);
    }

    /// Returns the responses after an earlier reading. If the balancer has restarted, that is all of them.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let mut later = self.clone();
        if self.classes.iter().zip(earlier.classes).all(|(now, before)| *now >= before) {
            later.combine(earlier, u64::saturating_sub);
        }
        later
    }

    fn combine(&mut self, other: &Self, rule: fn(u64, u64) -> u64) {
        let buckets = self.latencies.len().max(other.latencies.len());
        self.latencies.resize(buckets.min(BOUNDS.len() + 1), 0);

        let classes = self.classes.iter_mut().zip(&other.classes);
        for (own, other) in classes.chain(self.latencies.iter_mut().zip(&other.latencies)) {
            *own = rule(*own, *other);
        }
        self.micros = rule(self.micros, other.micros);
        while self.latencies.pop_if(|count| *count == 0).is_some() {}
    }

    /// Estimates the latency that `percent` of the responses have at most, as Prometheus does.
    pub fn latency(&self, percent: u8) -> Option<Duration> {
        let total: u128 = self.latencies.iter().map(|count| u128::from(*count)).sum();
        let mut rank = (total * u128::from(percent)).div_ceil(100).max(1);

        for (bucket, count) in self.latencies.iter().map(|count| u128::from(*count)).enumerate() {
            if rank <= count {
                let low = *BOUNDS[..bucket.min(BOUNDS.len())].last().unwrap_or(&0);
                let width = BOUNDS.get(bucket).map_or(0, |high| high - low);
                let above = u64::try_from(u128::from(width) * rank / count).ok()?;
                return Some(Duration::from_micros(low + above));
            }
            rank -= count;
        }
        None
    }
}

/// Returns the service of a route: `web.shop` for `web.shop@admin`.
pub fn service_of(route: &str) -> &str {
    route.split('@').next().unwrap_or(route)
}

/// Line of the access log, whose fields are separated by tabs, in this order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Request {
    /// Unix time of its end, in microseconds.
    #[serde(skip)]
    pub time: u64,
    /// 499 if the client has left before the response. 0 for a line that only has a remark in `error`.
    pub status: u16,
    /// Size of the response's body.
    pub bytes: u64,
    pub micros: u64,
    pub client: String,
    pub method: String,
    pub host: String,
    pub path: String,
    pub agent: String,
    /// Empty if it has reached none.
    pub route: String,
    pub server: String,
    /// Cause of a 502 or 504.
    pub error: String,
}

impl Request {
    /// Returns `None` for a damaged line. The last fields may be missing, and a later version may add more.
    pub fn parse(line: &[u8]) -> Option<Self> {
        let line = String::from_utf8_lossy(line);
        let mut fields = line.split('\t');
        let mut number = || fields.next()?.parse::<u64>().ok();
        let [time, status, bytes, micros] = [number()?, number()?, number()?, number()?];

        let [client, method, host, path, agent, route, server, error] =
            [(); 8].map(|()| fields.next().unwrap_or_default().to_owned());
        let status = status.try_into().ok()?;
        Some(Self {
            time,
            status,
            bytes,
            micros,
            client,
            method,
            host,
            path,
            agent,
            route,
            server,
            error,
        })
    }

    pub const fn is_remark(&self) -> bool {
        self.status == 0
    }

    /// Returns the fields that a stranger can fill.
    pub const fn texts(&mut self) -> [&mut String; 8] {
        let Self { client, method, host, path, agent, route, server, error, .. } = self;
        [client, method, host, path, agent, route, server, error]
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { status, bytes, micros, client, method, host, path, server, error, .. } = self;
        if self.is_remark() {
            return f.write_str(error);
        }

        let (millis, tenths) = (micros / 1_000, micros / 100 % 10);
        write!(f, "{status} {method} {host}{path} {bytes} B {millis}.{tenths} ms from {client}")?;
        if !server.is_empty() {
            write!(f, " to {}", server.trim_prefix("http://"))?;
        }
        if !error.is_empty() {
            write!(f, " ({error})")?;
        }
        write!(f, " \"{}\"", self.agent)
    }
}

/// Failures among the requests of some time. A status that the client has caused, such as 501, is none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    pub failed: u32,
    pub total: u32,
}

impl Share {
    /// Part of the requests from which on their failures matter.
    pub const NOTABLE_PERCENT: u32 = 5;

    pub const fn percent(self) -> u64 {
        if self.total == 0 { 0 } else { self.failed as u64 * 100 / self.total as u64 }
    }

    pub const fn is_notable(self) -> bool {
        self.percent() >= Self::NOTABLE_PERCENT as u64
    }

    #[must_use]
    pub const fn without(self, part: Self) -> Self {
        let failed = self.failed.saturating_sub(part.failed);
        Self { failed, total: self.total.saturating_sub(part.total) }
    }
}

impl std::iter::Sum for Share {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            failed: sum.failed.saturating_add(one.failed),
            total: sum.total.saturating_add(one.total),
        })
    }
}

/// End of the key beside a balancer's list that has its [`Complaint`]s, by route.
pub const COMPLAINTS: &str = "-complaints";

/// Route with a new instance that fails requests. It lets fleet compare the versions of a deploy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Complaint {
    /// All its requests of the last ten minutes.
    pub lately: Share,
    pub instances: Vec<Answers>,
}

/// Responses of one instance. Requests that it has not answered do not count.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Answers {
    pub address: String,
    /// Those of the last ten minutes, and of the last ten seconds.
    pub lately: Share,
    pub now: Share,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(all: &[(u16, u64)]) -> Counts {
        let mut counts = Counts::default();
        for (status, millis) in all {
            counts.record(*status, Duration::from_millis(*millis));
        }
        counts
    }

    #[test]
    fn difference_of_two_readings_survives_a_restart() {
        let earlier = counts(&[(200, 900), (500, 1)]);
        let mut later = earlier.clone();
        later.add(&counts(&[(404, 3)]));
        assert_eq!(later.since(&earlier), counts(&[(404, 3)]));
        assert_eq!(counts(&[(200, 2)]).since(&earlier), counts(&[(200, 2)]));
    }

    #[test]
    fn latency_lies_within_its_bucket() {
        let all = counts(&[(200, 20), (200, 20), (200, 20), (200, 99_000)]);
        let millis = [50, 95].map(|percent| all.latency(percent).unwrap().as_millis());
        assert_eq!(millis, [20, 10_000]);
        assert_eq!(Counts::default().latency(50), None);

        let hostile = Counts { latencies: vec![u64::MAX; 99], ..Counts::default() };
        assert_eq!(hostile.latency(95), Some(Duration::from_secs(10)));
    }

    #[test]
    fn line_is_read_without_its_last_fields() {
        let request = Request::parse(b"7\t502\t9\t1250\t::1\tGET\ta.example\t/\xff\tcurl").unwrap();
        assert_eq!(request.to_string(), "502 GET a.example/\u{fffd} 9 B 1.2 ms from ::1 \"curl\"");
        assert_eq!(Request::parse(b"7\t502"), None);
    }
}
