//! The figures of the dashboard's charts.

use serde::Serialize;

use crate::overview::Overview;
use base::clock::{Clock as _, SystemClock};
use fleet_api::client::history::HistoryClient;
use fleet_api::client::logs::{self, MACHINES_MAX};
use fleet_api::client::timeline::Series;
use fleet_api::wire::events::Attendance;
use fleet_api::wire::history::Span;

/// Most points of a chart.
const STEPS_MAX: u64 = 100;
/// Least steps of a chart. That of a young cluster begins with its history.
const STEPS_MIN: u64 = 10;

#[derive(Debug, Default, Serialize)]
pub(crate) struct Charts {
    /// Unix times of both ends, and the seconds of a point.
    since: u64,
    until: u64,
    step: u64,
    machines: Vec<Series>,
    services: Vec<Series>,
    /// Sentences about the figures that are missing.
    gaps: Vec<String>,
}

/// Returns those of the last seconds.
pub(crate) async fn read(client: &HistoryClient, overview: &Overview, seconds: u64) -> Charts {
    let now = SystemClock.now().as_secs();
    let span = Span::between(now.saturating_sub(seconds), u64::MAX, STEPS_MAX, now);
    let present = overview.machines.iter().filter(|it| it.attendance == Attendance::Present);
    let (able, unable): (Vec<_>, Vec<_>) = present.partition(|machine| machine.has_history);

    let mut charts = Charts { since: span.since, until: now, step: span.step, ..Charts::default() };
    if !unable.is_empty() {
        charts
            .gaps
            .push(format!("{} machines are too old for charts, or not secured", unable.len()));
    }
    if able.len() > MACHINES_MAX {
        charts.gaps.push(format!(
            "the charts have only {MACHINES_MAX} machines, and the copies of some others"
        ));
    }

    let sources = logs::machines(able.iter().map(|it| it.source(!it.instances.is_empty())));
    match client.read(&span, &sources).await {
        Ok(timeline) => {
            (charts.machines, charts.services) = (timeline.machines(), timeline.services());
            charts.gaps.extend(timeline.gaps);

            let first = charts.machines.iter().filter_map(|it| Some(it.points.first()?.time)).min();
            charts.since = first.unwrap_or(now).min(now.saturating_sub(STEPS_MIN * span.step));
        }
        Err(why) => charts.gaps.push(why),
    }
    charts
}
