//! The logs of the dashboard: one response for each reader, with a line of JSON for each [`LogNews`].

use std::collections::BTreeMap;

use axum::body::Body;
use futures_util::StreamExt as _;
use tokio::sync::watch;

use crate::overview::{Machine, Overview};
use crate::web::Editions;
use fleet_api::client::logs::{self, LogNews, Sources};
use fleet_api::wire::events::Attendance;
use fleet_api::wire::logs::Query;
use rpc::calls::Caller;

/// Most earlier lines of one request.
const LINES_MAX: u32 = 5_000;
/// Most lines in one write.
const BATCH_MAX: usize = 64;

/// Returns the logs of a service, or else of a stack; `None` if there is none with that name. It follows them unless
/// the parameters have an `until`.
pub(crate) fn read(
    caller: Caller,
    mut editions: Editions,
    name: &str,
    parameters: &BTreeMap<String, String>,
) -> Option<Body> {
    let edition = editions.borrow_and_update().clone();
    let first = sources(&edition.overview, name);
    first.units.first()?;
    let until = parameters.get("until").and_then(|text| text.parse().ok());
    let lines = parameters.get("lines").and_then(|text| text.parse().ok());
    let query = Query {
        units: first.units.clone(),
        lines: Some(lines.unwrap_or(LINES_MAX).min(LINES_MAX)),
        follows: until.is_none(),
        until,
        grep: parameters.get("grep").cloned().unwrap_or_default(),
        access: parameters.contains_key("access"),
        ..Query::default()
    };
    let is_plain = until.is_none() && query.grep.is_empty() && !query.access;
    let mut present =
        edition.overview.machines.iter().filter(|it| it.attendance == Attendance::Present);
    if let Some(old) = present.find(|machine| !is_plain && !machine.has_history) {
        let why = format!("{} is too old for filters, requests and earlier lines", old.name);
        return Some(format!("{}\n", serde_json::json!(LogNews::Refused { why })).into());
    }

    let ((sender, receiver), name) = (watch::channel(first), name.to_owned());
    let news = logs::read(caller, query, receiver);
    let look = async move {
        while editions.changed().await.is_ok() {
            sender.send_replace(sources(&editions.borrow_and_update().overview, &name));
        }
    };

    let lines = |batch: Vec<LogNews>| {
        let lines =
            batch.iter().flat_map(|news| [serde_json::json!(news).to_string(), "\n".to_owned()]);
        Ok::<_, !>(lines.collect::<String>())
    };
    Some(Body::from_stream(news.take_until(look).ready_chunks(BATCH_MAX).map(lines)))
}

fn sources(overview: &Overview, name: &str) -> Sources {
    let meant = overview.services.iter().filter(|it| it.short_name == name || it.stack == name);
    let query =
        Query { units: meant.map(|it| it.service.name.clone()).collect(), ..Query::default() };

    let source = |it: &Machine| it.source(it.instances.iter().any(|own| query.covers(&own.unit)));
    let present = overview.machines.iter().filter(|it| it.attendance == Attendance::Present);
    Sources { machines: logs::machines(present.map(source)), units: query.units }
}
