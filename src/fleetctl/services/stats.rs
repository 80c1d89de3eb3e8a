//! `corebox stats`: the use of machines and services, now and over time.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::data::backups::now;
use crate::services::logs::asked;
use crate::session::{CommandResult, Session};
use crate::units::remote::UNREACHED;
use base::cli::output::Format;
use base::clock::Timestamp;
use fleet_api::client::history::HistoryClient;
use fleet_api::client::logs::MACHINES_MAX;
use fleet_api::client::timeline::{Point, Series, Timeline};
use fleet_api::wire::backups::size;
use fleet_api::wire::history::{KEPT_SECONDS, MINUTE, Span, step_for};
use fleet_api::wire::names::short_name;
use fleet_api::wire::service_api::Service;
use rpc::wire::requests::Counts;

/// Most steps that are read, rows of one subject, and bars of a trend.
const STEPS_MAX: u64 = 120;
const ROWS_MAX: u64 = 48;
const BARS_MAX: u64 = 16;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct StatsOptions {
    /// Unix times.
    pub(crate) since: u64,
    pub(crate) until: Option<u64>,
    pub(crate) format: Format,
}

/// Subject of `stats`.
#[derive(Debug)]
pub(crate) enum Focus {
    /// All machines and all services, also those that are gone.
    Cluster,
    /// All machines, and these services.
    Services(Vec<Service>),
    Service(Box<Service>),
    /// It has the name.
    Machine(String),
}

/// Steps of a table.
#[derive(Debug, Clone, Copy)]
struct Axis {
    since: u64,
    until: u64,
    step: u64,
}

impl Axis {
    fn of(span: &Span, count_max: u64) -> Self {
        let until = span.until.min(now() + 1);
        let step = step_for(until.saturating_sub(span.since), count_max, span.step);
        Self { since: span.since - span.since % step, until, step }
    }

    /// Returns each step's start, with its point if it has one.
    fn points(self, series: &Series) -> Vec<(u64, Option<Point>)> {
        let mut points = series.in_steps(self.step).into_iter().peekable();
        let times = std::iter::successors(Some(self.since), |time| Some(time + self.step));
        let times = times.take_while(|time| *time < self.until);
        times.map(|time| (time, points.next_if(|point| point.time == time))).collect()
    }

    /// Draws a figure from 0 to its highest value, or to `least` if that is more. A dot stands for no sample.
    fn trend(self, series: &Series, least: f64, figure: fn(&Point) -> f64) -> String {
        let values: Vec<_> =
            self.points(series).iter().map(|(_, it)| it.as_ref().map(figure)).collect();
        let top = values.iter().flatten().copied().fold(least, f64::max);
        let bar =
            |value: f64| (1..8_u8).filter(|level| value * 8.0 > top * f64::from(*level)).count();
        values.into_iter().map(|value| value.map_or('·', |value| BARS[bar(value)])).collect()
    }
}

/// Returns a number of busy cores in percent: of one core for a service, and of all for a machine.
fn cpu(series: &Series, point: &Point) -> String {
    format!("{:.1} %", point.cpu * 100.0 / f64::from(series.cores.unwrap_or(1).max(1)))
}

#[expect(clippy::cast_precision_loss, reason = "it is the height of a bar")]
const fn memory(point: &Point) -> f64 {
    point.memory as f64
}

fn failed(counts: &Counts) -> String {
    match counts.failed() {
        0 => "0".to_owned(),
        count => format!("{count} ({} %)", u128::from(count) * 100 / u128::from(counts.total())),
    }
}

fn latency(counts: &Counts, percent: u8) -> String {
    let text = |time: Duration| format!("{} ms", time.as_micros().div_ceil(1_000));
    counts.latency(percent).map_or("-".to_owned(), text)
}

fn disk(point: &Point) -> String {
    point.disk.map_or("-".to_owned(), |percent| format!("{percent} %"))
}

/// Joins the histories of a machine before and after it was reinstalled.
fn joined(mut one: Series, other: Series) -> Series {
    one.points.extend(other.points);
    one.points.sort_by_key(|point| point.time);
    one
}

fn minute(time: u64) -> String {
    Timestamp::from_secs(time - time % MINUTE).rfc3339()
}

impl Session {
    /// Returns `true` if a name is that of a machine, also of a lost one.
    pub(crate) async fn is_machine(&mut self, name: &str) -> CommandResult<bool> {
        let machines = self.machines().await?;
        let is_present = machines.iter().any(|machine| machine.name() == name);
        Ok(is_present || self.lost_machines(&machines).await.iter().any(|lost| lost == name))
    }

    pub(crate) async fn stats(&mut self, focus: Focus, options: StatsOptions) -> CommandResult {
        let (span, timeline) = self.timeline(&focus, options).await?;
        let (mut machines, mut services) = (timeline.machines(), timeline.services());
        match &focus {
            Focus::Machine(name) => {
                machines.retain(|machine| machine.name == *name);
                if options.format == Format::Table {
                    machines = Vec::from_iter(machines.into_iter().reduce(joined));
                }
                services.clear();
            }
            Focus::Service(_) => machines.clear(),
            Focus::Cluster | Focus::Services(_) => machines.retain(|_| self.scope.is_none()),
        }

        match (&focus, machines.first().or(services.first())) {
            _ if options.format != Format::Table => {
                self.print_records(options.format, &[machines, services].concat());
            }
            (_, None) => self.output.line("There are no figures for this time"),
            (Focus::Machine(_), Some(series)) => self.print_course(series, &span, None),
            (Focus::Service(service), Some(series)) => {
                self.print_course(series, &span, Some(service));
            }
            (Focus::Cluster | Focus::Services(_), Some(_)) => {
                self.print_all(&machines, &services, &span);
            }
        }

        for gap in &timeline.gaps {
            self.output.complain(format_args!("WARNING: {gap}"));
        }
        if timeline.gaps.is_empty() { Ok(()) } else { Err(UNREACHED) }
    }

    async fn timeline(
        &mut self,
        focus: &Focus,
        options: StatsOptions,
    ) -> CommandResult<(Span, Timeline)> {
        let until = options.until.unwrap_or(u64::MAX);
        if until <= options.since.max(now().saturating_sub(KEPT_SECONDS)) || options.since > now() {
            return Err(self.refuse(
                "There is no history of this time: machines keep that of the last eight days",
            ));
        }
        let machines = self.machines().await?;
        let client = HistoryClient::new(self.caller_for("`stats`", &machines)?);
        if machines.len() > MACHINES_MAX {
            self.output.complain(format_args!(
                "WARNING: the figures are those of {MACHINES_MAX} machines, and of the members' copies of some others"
            ));
        }

        let services = match focus {
            Focus::Cluster | Focus::Machine(_) => None,
            Focus::Services(all) => Some(&all[..]),
            Focus::Service(one) => Some(std::slice::from_ref(&**one)),
        };
        let instances = services.into_iter().flatten().flat_map(|service| &service.instances);
        let chosen =
            machines.iter().filter(|it| matches!(focus, Focus::Machine(name) if name == it.name()));
        let hosts = instances.map(|it| it.machine_id.clone()).chain(chosen.map(|it| it.id.clone()));
        let sources = asked(&machines, &hosts.collect());
        let names: Option<BTreeSet<_>> =
            services.map(|all| all.iter().map(|it| short_name(&it.name).to_lowercase()).collect());

        let mut read = async |since| {
            let span =
                Span { services: names.clone(), ..Span::between(since, until, STEPS_MAX, now()) };
            let timeline = client.read(&span, &sources).await;
            Ok((
                span,
                timeline
                    .map_err(|why| self.refuse(format_args!("Error reading the history: {why}")))?,
            ))
        };
        let (mut span, mut timeline): (_, Timeline) = read(options.since).await?;

        // A shorter history has finer steps.
        let first = |timeline: &Timeline| {
            timeline.machines().iter().filter_map(|it| Some(it.points.first()?.time)).min()
        };
        if let Some(later) =
            first(&timeline).filter(|it| *it > span.since && timeline.gaps.is_empty())
        {
            (span, timeline) = read(later).await?;
        }
        Ok((Span { since: first(&timeline).unwrap_or(span.since), ..span }, timeline))
    }

    fn print_all(&mut self, machines: &[Series], services: &[Series], span: &Span) {
        let axis = Axis::of(span, BARS_MAX);
        let now = |series: &Series, cell: &dyn Fn(&Point) -> String| {
            series.now.as_ref().map_or("-".to_owned(), cell)
        };
        let usual = |series: &Series| {
            let has_successor =
                machines.iter().any(|it| it.name == series.name && it.now.is_some());
            let is_replaced = series.id.is_some() && series.now.is_none() && has_successor;
            vec![
                format!("{}{}", series.name, if is_replaced { " (former)" } else { "" }),
                now(series, &|point| cpu(series, point)),
                axis.trend(series, series.cores.map_or(0.1, f64::from), |point| point.cpu),
                now(series, &|point| size(point.memory)),
                axis.trend(series, 0.0, memory),
            ]
        };
        let of_machine = |series: &Series| {
            let all = Point::over(&series.points);
            let own =
                [size(series.memory_total.unwrap_or(0)), disk(series.now.as_ref().unwrap_or(&all))];
            [
                &usual(series)[..],
                &own,
                &[all.restarts.to_string(), all.requests.total().to_string()],
            ]
            .concat()
        };
        let of_service = |series: &Series| {
            let Point { memory, restarts, requests, .. } = Point::over(&series.points);
            let counts = [restarts, requests.total()].map(|count| count.to_string());
            [
                &usual(series)[..],
                &[size(memory)],
                &counts,
                &[failed(&requests), latency(&requests, 95)],
            ]
            .concat()
        };

        if !machines.is_empty() {
            let headers = [
                "MACHINE", "CPU", "TREND", "MEMORY", "TREND", "OF", "DISK", "RESTARTS", "REQUESTS",
            ];
            self.print_table(&headers, &machines.iter().map(of_machine).collect::<Vec<_>>());
            self.output.line("");
        }
        if !services.is_empty() {
            let headers = [
                "SERVICE", "CPU", "TREND", "MEMORY", "TREND", "PEAK", "RESTARTS", "REQUESTS",
                "5XX", "P95",
            ];
            self.print_table(&headers, &services.iter().map(of_service).collect::<Vec<_>>());
            self.output.line("");
        }
        self.output.line(format_args!(
            "CPU and memory are of now, and all else is from {} to {}. `corebox stats NAME` shows when it happened.",
            minute(span.since),
            minute(axis.until)
        ));
    }

    /// Prints a row for each step. Those of a service have its deploys, and those of a machine its disk.
    fn print_course(&mut self, series: &Series, span: &Span, service: Option<&Service>) {
        let first = series.points.first().map_or(span.since, |point| point.time);
        let axis = Axis::of(&Span { since: first, ..span.clone() }, ROWS_MAX);
        let deploys = |service: &Service, time: u64| {
            let versions =
                service.versions.iter().filter(|it| (time..time + axis.step).contains(&it.time));
            let word = |failure: &str| if failure.is_empty() { "" } else { " (undone)" };
            let versions: Vec<_> =
                versions.map(|it| format!("version {}{}", it.number, word(&it.failure))).collect();
            versions.join(", ")
        };

        let row = |(time, point): (u64, Option<Point>)| {
            let mut row = vec![minute(time)];
            if let Some(point @ Point { memory, restarts, requests, .. }) = &point {
                row.extend([cpu(series, point), size(*memory)]);
                row.extend(
                    [*restarts, requests.total(), requests.refused()]
                        .map(|count| count.to_string()),
                );
                row.extend([failed(requests), latency(requests, 50), latency(requests, 95)]);
            }
            row.resize(9, "-".to_owned());
            row.push(
                service.map_or_else(|| disk(&point.unwrap_or_default()), |own| deploys(own, time)),
            );
            row
        };
        let last = if service.is_some() { "DEPLOYS" } else { "DISK" };
        let headers =
            ["TIME", "CPU", "MEMORY", "RESTARTS", "REQUESTS", "4XX", "5XX", "P50", "P95", last];
        self.print_table(&headers, &axis.points(series).into_iter().map(row).collect::<Vec<_>>());

        if axis.step > MINUTE {
            self.output.line(format_args!(
                "\nEach row has {} minutes. `--since` and `--until` choose a shorter time.",
                axis.step / MINUTE
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trend_shows_a_leak_and_the_time_without_samples() {
        let point =
            |minute: u64| Point { time: minute * 60, memory: minute + 1, ..Point::default() };
        let series = Series { points: (0..8).map(point).collect(), ..Series::default() };
        let axis = |step| Axis { since: 0, until: 600, step };
        assert_eq!(
            [60, 120].map(|step| axis(step).trend(&series, 0.0, memory)),
            ["▁▂▃▄▅▆▇█··", "▂▄▆█·"]
        );
    }
}
