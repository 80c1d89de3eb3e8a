//! Metrics of a running program: counters, gauges, histograms, and their Prometheus text format.
//!
//! **Not here:** a registry. Each module adds its metrics to the page when it is requested.

use std::fmt::{self, Display, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Content type of a [`Page`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Returns a label with its value escaped.
pub fn label(name: &str, value: &str) -> String {
    format!("{name}=\"{}\"", value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n"))
}

/// Counter that only grows. Its updates are not ordered with those of other counters.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn add(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    /// Returns the value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Traffic counters of a connection.
#[derive(Debug, Default)]
pub struct Traffic {
    /// Bytes sent by this side.
    pub sent: Counter,
    /// Bytes received from the other side.
    pub received: Counter,
}

/// Number of items that exist now. Clones share the value.
#[derive(Debug, Clone, Default)]
pub struct Gauge(Arc<AtomicU64>);

impl Gauge {
    /// Counts an item until the returned guard is dropped.
    pub fn enter(&self) -> GaugeGuard {
        self.0.fetch_add(1, Ordering::Relaxed);
        GaugeGuard(self.clone())
    }

    /// Returns the value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Guard of an item that a [`Gauge`] counts.
#[derive(Debug)]
pub struct GaugeGuard(Gauge);

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Number of buckets of a histogram. Each upper bound is twice the previous one.
const BUCKETS: usize = 16;

/// Distribution of durations.
#[derive(Debug)]
pub struct Histogram {
    /// Upper bound of the first bucket.
    first: Duration,
    /// Number of observations per bucket. The last element counts those above all bounds.
    counts: [AtomicU64; BUCKETS + 1],
    nanos: AtomicU64,
}

impl Histogram {
    /// Creates an empty histogram whose first bucket ends at `first`.
    pub fn new(first: Duration) -> Self {
        Self { first, counts: Default::default(), nanos: AtomicU64::default() }
    }

    /// Adds a duration.
    pub fn observe(&self, took: Duration) {
        let at = self.bounds().position(|bound| took <= bound).unwrap_or(BUCKETS);
        self.counts[at].fetch_add(1, Ordering::Relaxed);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    /// Returns the number of durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    fn bounds(&self) -> impl Iterator<Item = Duration> {
        (0..BUCKETS).map(|at| self.first * 2_u32.pow(u32::try_from(at).unwrap_or(0)))
    }
}

/// Type of a metric family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Grows until the program restarts.
    Counter,
    /// Grows and shrinks.
    Gauge,
}

/// Page of metrics, in the order of the calls.
#[derive(Debug, Default)]
pub struct Page(String);

impl Page {
    /// Adds a family with one sample.
    pub fn one(&mut self, kind: Kind, name: &str, about: &str, value: impl Display) {
        self.family(kind, name, about, [("", value)]);
    }

    /// Adds a family whose samples have labels, such as `To="a1"`.
    pub fn family<L: Display, V: Display>(
        &mut self,
        kind: Kind,
        name: &str,
        about: &str,
        samples: impl IntoIterator<Item = (L, V)>,
    ) {
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
        };
        self.head(name, about, kind);
        for (labels, value) in samples {
            let labels = labels.to_string();
            if labels.is_empty() {
                self.line(format_args!("{name} {value}"));
            } else {
                self.line(format_args!("{name}{{{labels}}} {value}"));
            }
        }
    }

    /// Adds a family of histograms.
    pub fn histograms<L: Display>(&mut self, name: &str, about: &str, samples: &[(L, &Histogram)]) {
        self.head(name, about, "histogram");
        for (labels, histogram) in samples {
            let counts = histogram.counts.each_ref().map(|count| count.load(Ordering::Relaxed));
            let sum = Duration::from_nanos(histogram.nanos.load(Ordering::Relaxed));
            self.histogram(name, &labels.to_string(), (histogram.bounds(), &counts), sum);
        }
    }

    /// Adds a family of histograms that another program has counted: the labels, the counts up to each of the `bounds`
    /// and above the last, and the sum.
    pub fn counted_histograms<'a>(
        &mut self,
        (name, about): (&str, &str),
        bounds: &[Duration],
        samples: impl IntoIterator<Item = (String, &'a [u64], Duration)>,
    ) {
        self.head(name, about, "histogram");
        for (labels, counts, sum) in samples {
            self.histogram(name, &labels, (bounds.iter().copied(), counts), sum);
        }
    }

    fn histogram(
        &mut self,
        name: &str,
        labels: &str,
        (bounds, counts): (impl Iterator<Item = Duration>, &[u64]),
        sum: Duration,
    ) {
        let comma = if labels.is_empty() { "" } else { "," };
        let braced = if labels.is_empty() { String::new() } else { format!("{{{labels}}}") };
        let up_to = |end| counts.iter().take(end).copied().fold(0, u64::saturating_add);
        for (at, bound) in bounds.enumerate() {
            let (bound, total) = (bound.as_secs_f64(), up_to(at + 1));
            self.line(format_args!("{name}_bucket{{{labels}{comma}le=\"{bound}\"}} {total}"));
        }

        let total = up_to(counts.len());
        self.line(format_args!("{name}_bucket{{{labels}{comma}le=\"+Inf\"}} {total}"));
        self.line(format_args!("{name}_sum{braced} {}", sum.as_secs_f64()));
        self.line(format_args!("{name}_count{braced} {total}"));
    }

    pub fn into_text(self) -> String {
        self.0
    }

    fn head(&mut self, name: &str, about: &str, kind: &str) {
        self.line(format_args!("# HELP {name} {about}"));
        self.line(format_args!("# TYPE {name} {kind}"));
    }

    fn line(&mut self, text: fmt::Arguments<'_>) {
        writeln!(self.0, "{text}").expect("a string takes all");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_has_prometheus_format() {
        let mut page = Page::default();
        page.one(Kind::Gauge, "up", "Whether it is up.", 1);
        page.family(
            Kind::Counter,
            "asked_total",
            "Requests.",
            [("kind=\"get\"", 2), ("kind=\"put\"", 3)],
        );
        assert_eq!(
            page.into_text(),
            "# HELP up Whether it is up.\n# TYPE up gauge\nup 1\n\
             # HELP asked_total Requests.\n# TYPE asked_total counter\n\
             asked_total{kind=\"get\"} 2\nasked_total{kind=\"put\"} 3\n",
        );
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let histogram = Histogram::new(Duration::from_millis(1));
        for millis in [1, 2, 3, 100_000] {
            histogram.observe(Duration::from_millis(millis));
        }
        let mut page = Page::default();
        page.histograms("took_seconds", "How long.", &[("", &histogram)]);
        let text = page.into_text();
        for line in [
            "took_seconds_bucket{le=\"0.001\"} 1",
            "took_seconds_bucket{le=\"0.002\"} 2",
            "took_seconds_bucket{le=\"0.004\"} 3",
            "took_seconds_bucket{le=\"32.768\"} 3",
            "took_seconds_bucket{le=\"+Inf\"} 4",
            "took_seconds_sum 100.006",
            "took_seconds_count 4",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in {text}");
        }
    }

    #[test]
    fn gauge_counts_until_the_guard_is_dropped() {
        let gauge = Gauge::default();
        let (first, second) = (gauge.enter(), gauge.enter());
        assert_eq!(gauge.get(), 2);
        drop(first);
        assert_eq!(gauge.get(), 1);
        drop(second);
        assert_eq!(gauge.get(), 0);
    }
}
