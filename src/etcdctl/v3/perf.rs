//! `check perf`: writes at a steady rate for a minute, and checks the throughput and latency.

use std::cell::Cell;
use std::time::Duration;

use clap::{ArgMatches, Command};
use tokio::time::Instant;

use crate::args::{flag, group, value, verb};
use crate::v3::keys::prefix_range;
use crate::v3::{CommandError, CommandResult, Session};
use base::missing::{Feature, Unsupported};
use rpc::v3::{Client, ClientError};
use rpc::wire::v3::etcdserverpb as pb;

/// Duration of the test.
const DURATION: Duration = Duration::from_mins(1);
/// Bytes of each value.
const VALUE_BYTES: usize = 1_024;
/// Number of different keys.
const KEYS: u32 = 10_000;
/// Lowest throughput that passes, in percent of the rate.
const THROUGHPUT_PERCENT_MIN: u32 = 90;
/// Latency limit of the slowest write.
const SLOWEST_MAX: Duration = Duration::from_millis(500);
/// Limit of the standard deviation of the latency.
const DEVIATION_MAX: Duration = Duration::from_millis(100);

/// Rate of writes and number of clients.
#[derive(Debug, Clone, Copy)]
struct Load {
    per_second: u32,
    clients: u32,
}

impl Load {
    fn parse(text: &str) -> CommandResult<Self> {
        let (per_second, clients) = match text {
            "s" | "small" => (150, 50),
            "m" | "medium" => (1_000, 200),
            "l" | "large" => (8_000, 500),
            "xl" | "xLarge" => (15_000, 1_000),
            _ => return Err(CommandError::feature(format_args!("unknown load option {text}"))),
        };
        Ok(Self { per_second, clients })
    }
}

/// Latencies and failures of the writes.
#[derive(Debug, Default)]
struct Outcome {
    took: Vec<Duration>,
    failures: Vec<ClientError>,
}

/// Describes the verb.
pub(super) fn verb_check() -> Command {
    group("check", "Check the performance of the cluster").subcommand(
        verb("perf", "Write for a minute and see whether the cluster keeps up").args([
            value(
                "load",
                "LOAD",
                "`s`, `m`, `l` or `xl`: 150, 1000, 8000 or 15000 writes a second",
            )
            .default_value("s"),
            value("prefix", "PREFIX", "Below which keys are written, and removed afterwards")
                .default_value("/etcdctl-check-perf/"),
            flag("auto-compact", "Forget afterwards what was written"),
            flag("auto-defrag", "Has no effect: the store needs no defragmentation"),
        ]),
    )
}

impl Session {
    pub(super) async fn check(&mut self, words: &ArgMatches) -> CommandResult<()> {
        match words.subcommand() {
            Some(("perf", words)) => self.perf(words, DURATION).await,
            Some(("datascale", _)) => {
                let verb = "etcdctl check datascale";
                Err(Unsupported::new(verb, Feature::EtcdctlCommands).into())
            }
            other => {
                Err(CommandError::unknown(&format!("check {}", other.map_or("", |(verb, _)| verb))))
            }
        }
    }

    /// Writes for `duration`, and prints the result.
    pub(super) async fn perf(
        &mut self,
        words: &ArgMatches,
        duration: Duration,
    ) -> CommandResult<()> {
        let text = |name| words.get_one::<String>(name).map_or("", String::as_str);
        let (load, prefix) = (Load::parse(text("load"))?, text("prefix"));
        if prefix.is_empty() {
            return Err(CommandError::arguments(
                "an empty prefix would remove every key afterwards",
            ));
        }
        self.is_free(prefix).await?;
        let outcome = write(&self.client, load, duration, prefix).await;
        let revision = self.remove(prefix).await?;
        if words.get_flag("auto-compact") {
            let request = pb::CompactionRequest { revision, physical: true };
            self.client
                .write(|mut services| async move { services.kv.compact(request).await })
                .await?;
        }
        if words.get_flag("auto-defrag") {
            self.defrag_named().await?;
        }
        let (lines, well) = verdict(load, duration, &outcome);
        for line in lines {
            self.output.line(line);
        }
        self.output.line(if well { "PASS" } else { "FAIL" });
        if well { Ok(()) } else { Err(CommandError::error("the cluster does not keep up")) }
    }

    async fn is_free(&self, prefix: &str) -> CommandResult<()> {
        let (key, range_end) = prefix_range(prefix.into());
        let request = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
        let found = self.client.read(|mut services| {
            let request = request.clone();
            async move { services.kv.range(request).await }
        });
        if found.await?.count > 0 {
            return Err(CommandError::input(format_args!(
                "prefix \"{prefix}\" has keys. Delete with `etcdctl del --prefix {prefix}` first."
            )));
        }
        Ok(())
    }

    /// Removes the written keys and returns the revision of that.
    async fn remove(&self, prefix: &str) -> CommandResult<i64> {
        let (key, range_end) = prefix_range(prefix.into());
        let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        let done = self
            .client
            .write(|mut services| async move { services.kv.delete_range(request).await });
        Ok(done.await?.header.map_or(0, |header| header.revision))
    }
}

/// Writes at the rate of `load` for `duration`.
async fn write(client: &Client, load: Load, duration: Duration, prefix: &str) -> Outcome {
    let start = Instant::now();
    let next = Cell::new(0_u32);
    let due = |number: u32| start + Duration::from_secs(1) / load.per_second * number;
    let one = || async {
        let mut outcome = Outcome::default();
        loop {
            let number = next.replace(next.get() + 1);
            let at = due(number);
            // A slow store does not extend the test.
            if at >= start + duration || Instant::now() >= start + duration {
                return outcome;
            }
            tokio::time::sleep_until(at).await;
            let key = format!("{prefix}{}", number % KEYS).into_bytes();
            let request =
                pb::PutRequest { key, value: vec![b'x'; VALUE_BYTES], ..Default::default() };
            let sent = Instant::now();
            let done = client.write(|mut services| async move { services.kv.put(request).await });
            match done.await {
                Ok(_) => outcome.took.push(sent.elapsed()),
                Err(error) => outcome.failures.push(error),
            }
        }
    };
    let writers = futures_util::future::join_all((0..load.clients).map(|_| one()));
    let mut all = Outcome::default();
    for outcome in writers.await {
        all.took.extend(outcome.took);
        all.failures.extend(outcome.failures);
    }
    all
}

/// Describes the result line by line. The flag is `true` if the store passes.
fn verdict(load: Load, duration: Duration, outcome: &Outcome) -> (Vec<String>, bool) {
    let count = u32::try_from(outcome.took.len()).unwrap_or(u32::MAX);
    let (slowest, deviation) =
        (outcome.took.iter().max().copied().unwrap_or_default(), deviation(&outcome.took));
    let secs = u32::try_from(duration.as_secs()).unwrap_or(u32::MAX).max(1);
    let throughput = count / secs;
    let enough = u64::from(throughput) * 100
        >= u64::from(load.per_second) * u64::from(THROUGHPUT_PERCENT_MIN);
    let mut lines: Vec<String> = outcome
        .failures
        .first()
        .map(|error| format!("FAIL: {} writes failed, the first: {error}", outcome.failures.len()))
        .into_iter()
        .collect();
    let mut check = |well: bool, good: String, bad: String| {
        lines.push(if well { format!("PASS: {good}") } else { format!("FAIL: {bad}") });
        well
    };
    let well = [
        check(
            enough,
            format!("Throughput is {throughput} writes/s"),
            format!("Throughput too low: {throughput} writes/s"),
        ),
        check(
            slowest <= SLOWEST_MAX,
            format!("Slowest request took {:.6}s", slowest.as_secs_f64()),
            format!("Slowest request took too long: {:.6}s", slowest.as_secs_f64()),
        ),
        check(
            deviation <= DEVIATION_MAX,
            format!("Stddev is {:.6}s", deviation.as_secs_f64()),
            format!("Stddev too high: {:.6}s", deviation.as_secs_f64()),
        ),
    ];
    (lines, outcome.failures.is_empty() && well.iter().all(|well| *well))
}

/// Returns the standard deviation.
fn deviation(times: &[Duration]) -> Duration {
    let count = f64::from(u32::try_from(times.len()).unwrap_or(u32::MAX)).max(1.0);
    let mean = times.iter().map(Duration::as_secs_f64).sum::<f64>() / count;
    let squares = times.iter().map(|time| (time.as_secs_f64() - mean).powi(2)).sum::<f64>();
    Duration::from_secs_f64((squares / count).sqrt())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_mins(1);

    fn judged(count: usize, took: Duration) -> (Vec<String>, bool) {
        let outcome = Outcome { took: vec![took; count], failures: Vec::new() };
        verdict(Load::parse("s").unwrap(), MINUTE, &outcome)
    }

    #[test]
    fn fast_store_passes() {
        let (lines, well) = judged(9_000, Duration::from_millis(2));
        assert!(well, "{lines:?}");
        assert_eq!(
            lines,
            [
                "PASS: Throughput is 150 writes/s",
                "PASS: Slowest request took 0.002000s",
                "PASS: Stddev is 0.000000s",
            ],
        );
    }

    #[test]
    fn slow_or_failing_store_does_not_pass() {
        let (lines, well) = judged(6_000, Duration::from_secs(1));
        assert!(!well);
        assert_eq!(lines[0], "FAIL: Throughput too low: 100 writes/s");
        assert_eq!(lines[1], "FAIL: Slowest request took too long: 1.000000s");
        let outcome =
            Outcome { took: vec![Duration::ZERO; 9_000], failures: vec![ClientError::TimedOut] };
        let (lines, well) = verdict(Load::parse("s").unwrap(), MINUTE, &outcome);
        assert!(!well);
        assert_eq!(lines[0], "FAIL: 1 writes failed, the first: context deadline exceeded");
    }

    #[test]
    fn times_that_differ_deviate() {
        let times = [Duration::from_millis(100), Duration::from_millis(300)];
        assert_eq!(deviation(&times).as_millis(), 100);
        assert_eq!(deviation(&[]), Duration::ZERO);
    }
}
