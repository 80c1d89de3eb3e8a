//! Metrics of a proxy, with the names of etcd 2.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{Method, StatusCode};
use parking_lot::Mutex;

use base::metrics::{Gauge, Histogram, Kind, Page};

/// Upper bound of the first bucket of response times.
const FIRST_BUCKET: Duration = Duration::from_micros(500);
/// Methods with separate metrics. All others are counted together, since clients can send any name.
const METHODS: [Method; 5] = [Method::DELETE, Method::GET, Method::HEAD, Method::POST, Method::PUT];

/// Counters of a proxy.
#[derive(Debug, Default)]
pub struct ProxyMetrics {
    methods: Mutex<BTreeMap<String, MethodMetrics>>,
    /// Number of HTTP/2 connections that are forwarded now.
    pub tunnels: Gauge,
}

#[derive(Debug)]
struct MethodMetrics {
    requests: u64,
    dropped: u64,
    /// Number of responses by status code.
    handled: BTreeMap<u16, u64>,
    took: Histogram,
}

impl Default for MethodMetrics {
    fn default() -> Self {
        let took = Histogram::new(FIRST_BUCKET);
        Self { requests: 0, dropped: 0, handled: BTreeMap::new(), took }
    }
}

impl ProxyMetrics {
    /// Counts a received request.
    pub fn received(&self, method: &Method) {
        self.with(method, |metrics| metrics.requests += 1);
    }

    /// Counts a request that a member answered, with the time until its first byte.
    pub fn answered(&self, method: &Method, status: StatusCode, took: Duration) {
        self.with(method, |metrics| {
            *metrics.handled.entry(status.as_u16()).or_default() += 1;
            metrics.took.observe(took);
        });
    }

    /// Counts a request that no member answered.
    pub fn dropped(&self, method: &Method) {
        self.with(method, |metrics| metrics.dropped += 1);
    }

    fn with(&self, method: &Method, change: impl FnOnce(&mut MethodMetrics)) {
        let name = if METHODS.contains(method) { method.as_str() } else { "other" };
        let mut methods = self.methods.lock();
        change(methods.entry(name.to_owned()).or_default());
    }

    pub fn page(&self) -> Page {
        let mut page = Page::default();
        let methods = self.methods.lock();
        let label = |name: &String| format!("method=\"{name}\"");
        let mut counter = |name, about, count: fn(&MethodMetrics) -> u64| {
            let samples = methods.iter().map(|(method, metrics)| (label(method), count(metrics)));
            page.family(Kind::Counter, name, about, samples);
        };
        counter(
            "etcd_proxy_requests_total",
            "Counter of requests received by the proxy.",
            |metrics| metrics.requests,
        );
        counter(
            "etcd_proxy_dropped_total",
            "Counter of requests that no member answered.",
            |metrics| metrics.dropped,
        );
        page.family(
            Kind::Counter,
            "etcd_proxy_handled_total",
            "Counter of requests that a member answered.",
            methods.iter().flat_map(|(method, metrics)| {
                let label = move |(code, count): (&u16, &u64)| {
                    (format!("code=\"{code}\",method=\"{method}\""), *count)
                };
                metrics.handled.iter().map(label)
            }),
        );
        let took = methods.iter().map(|(method, metrics)| (label(method), &metrics.took));
        page.histograms(
            "etcd_proxy_handling_duration_seconds",
            "Time until a member began to answer.",
            &took.collect::<Vec<_>>(),
        );
        page.one(
            Kind::Gauge,
            "etcd_proxy_tunnels",
            "Connections of HTTP/2 that are passed on now.",
            self.tunnels.get(),
        );
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_methods_share_their_metrics() {
        let metrics = ProxyMetrics::default();
        for name in ["GET", "A", "B"] {
            metrics.received(&name.parse().unwrap());
        }
        metrics.dropped(&Method::GET);
        metrics.answered(&Method::GET, StatusCode::OK, FIRST_BUCKET);
        let page = metrics.page().into_text();
        assert!(page.contains("etcd_proxy_requests_total{method=\"GET\"} 1\n"), "{page}");
        assert!(page.contains("etcd_proxy_requests_total{method=\"other\"} 2\n"), "{page}");
        let handled = "etcd_proxy_handled_total{code=\"200\",method=\"GET\"} 1\n";
        assert!(page.contains(handled), "{page}");
        assert!(page.contains("etcd_proxy_dropped_total{method=\"GET\"} 1\n"), "{page}");
    }
}
