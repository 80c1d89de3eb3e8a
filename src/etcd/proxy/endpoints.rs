//! Order and availability of the members for requests. Pure: time and random numbers are arguments.

use std::time::Duration;

use tokio::time::Instant;

use base::random::Random;
use base::url::Url;

/// Endpoints in the order in which they are tried.
///
/// A failed endpoint gets no requests for a while. The order changes only with the endpoints, so a
/// client reads from the member that accepted its last write.
#[derive(Debug)]
pub struct Endpoints {
    listed: Vec<Endpoint>,
    failure_wait: Duration,
}

#[derive(Debug)]
struct Endpoint {
    url: Url,
    /// End of the pause after a failure.
    paused_until: Option<Instant>,
}

impl Endpoint {
    fn is_available(&self, now: Instant) -> bool {
        self.paused_until.is_none_or(|until| until <= now)
    }
}

impl Endpoints {
    /// Creates an empty list. A failed endpoint gets no requests for `failure_wait`.
    pub const fn new(failure_wait: Duration) -> Self {
        Self { listed: Vec::new(), failure_wait }
    }

    /// Replaces the endpoints. If they differ from the old ones, their new order is random, so that
    /// the load of many proxies is spread over the members.
    pub fn replace(&mut self, mut urls: Vec<Url>, random: &Random) {
        urls.sort();
        urls.dedup();
        let mut known: Vec<&Url> = self.listed.iter().map(|endpoint| &endpoint.url).collect();
        known.sort();
        if known.into_iter().eq(&urls) {
            return;
        }
        let mut listed = Vec::new();
        while !urls.is_empty() {
            let at = usize::try_from(random.below(urls.len() as u64)).unwrap_or(0);
            let url = urls.swap_remove(at);
            let before = self.listed.iter().find(|endpoint| endpoint.url == url);
            listed.push(Endpoint {
                paused_until: before.and_then(|endpoint| endpoint.paused_until),
                url,
            });
        }
        self.listed = listed;
    }

    /// Returns `true` if there are no endpoints.
    pub fn is_empty(&self) -> bool {
        self.listed.is_empty()
    }

    pub fn available(&self, now: Instant) -> Vec<Url> {
        let available = self.listed.iter().filter(|endpoint| endpoint.is_available(now));
        available.map(|endpoint| endpoint.url.clone()).collect()
    }

    /// Returns all endpoints: the available ones, then the failed ones.
    pub fn all(&self, now: Instant) -> Vec<Url> {
        let failed = self.listed.iter().filter(|endpoint| !endpoint.is_available(now));
        let mut all = self.available(now);
        all.extend(failed.map(|endpoint| endpoint.url.clone()));
        all
    }

    /// Returns all endpoints as [`Endpoints::all`] does, and moves the first one to the end for the
    /// next call.
    pub fn in_turn(&mut self, now: Instant) -> Vec<Url> {
        let all = self.all(now);
        if let Some(first) = all.first() {
            self.postpone(first);
        }
        all
    }

    /// Records a failure of an endpoint.
    pub fn fail(&mut self, url: &Url, now: Instant) {
        let until = now + self.failure_wait;
        for endpoint in self.listed.iter_mut().filter(|endpoint| endpoint.url == *url) {
            endpoint.paused_until = Some(until);
        }
    }

    /// Moves an endpoint to the end of the order, because it may hang.
    pub fn postpone(&mut self, url: &Url) {
        if let Some(at) = self.listed.iter().position(|endpoint| endpoint.url == *url) {
            self.listed[at..].rotate_left(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_secs(5);

    fn url(number: usize) -> Url {
        format!("http://10.0.0.{number}:2379").parse().unwrap()
    }

    fn endpoints(count: usize, seed: u64) -> Endpoints {
        let mut endpoints = Endpoints::new(WAIT);
        endpoints.replace((1..=count).map(url).collect(), &Random::seeded(seed));
        endpoints
    }

    #[tokio::test(start_paused = true)]
    async fn failed_endpoint_is_paused() {
        let mut endpoints = endpoints(3, 1);
        let now = Instant::now();
        let order = endpoints.available(now);
        endpoints.fail(&order[0], now);
        assert_eq!(endpoints.available(now), order[1..]);
        assert_eq!(endpoints.all(now), [&order[1..], &order[..1]].concat());
        let late = now + WAIT.checked_sub(Duration::from_millis(1)).unwrap();
        assert_eq!(endpoints.available(late), order[1..]);
        assert_eq!(endpoints.available(now + WAIT), order);
    }

    #[tokio::test(start_paused = true)]
    async fn order_changes_only_with_the_endpoints() {
        let (mut endpoints, random) = (endpoints(3, 1), Random::seeded(7));
        let now = Instant::now();
        let order = endpoints.available(now);
        endpoints.fail(&order[0], now);
        endpoints.replace(vec![url(3), url(1), url(2), url(1)], &random);
        assert_eq!(endpoints.available(now + WAIT), order);
        endpoints.replace((1..=4).map(url).collect(), &random);
        assert!(!endpoints.available(now).contains(&order[0]), "its pause continues");
        assert_eq!(endpoints.available(now + WAIT).len(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn proxies_start_with_different_members() {
        let first = |seed| endpoints(3, seed).available(Instant::now()).swap_remove(0);
        let firsts: std::collections::BTreeSet<_> = (0..20).map(first).collect();
        assert_eq!(firsts.len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn endpoints_take_turns_and_failed_ones_come_last() {
        let mut endpoints = endpoints(3, 1);
        let now = Instant::now();
        let order = endpoints.available(now);
        let mut firsts = || endpoints.in_turn(now).swap_remove(0);
        assert_eq!(
            [firsts(), firsts(), firsts(), firsts()],
            [0, 1, 2, 0].map(|at| order[at].clone())
        );
        for url in &order {
            endpoints.fail(url, now);
        }
        assert_eq!(endpoints.available(now), []);
        assert_eq!(endpoints.in_turn(now).len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn postponed_endpoint_is_the_last() {
        let mut endpoints = endpoints(3, 1);
        let now = Instant::now();
        let order = endpoints.available(now);
        endpoints.postpone(&order[0]);
        assert_eq!(endpoints.available(now), [&order[1..], &order[..1]].concat());
    }
}
