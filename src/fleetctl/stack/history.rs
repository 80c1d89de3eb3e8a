//! `history` of a stack: its releases.

use serde::Serialize;

use crate::session::{CommandResult, Session};
use base::cli::output::{Format, Listing};
use base::clock::Timestamp;
use fleet_api::wire::built;
use fleet_api::wire::events::printable;
use fleet_api::wire::stack::service_key;
use fleet_api::wire::stack_api::Footing;
use fleet_api::wire::stack_record::{ReleasedService, StackRelease};

const HEADERS: [&str; 6] = ["RELEASE", "DEPLOYED", "BY", "COMMIT", "CHANGES", "STATE"];
/// Digits of a commit in the table.
const COMMIT_DIGITS: usize = 7;

/// Release as `--output` has it.
#[derive(Serialize)]
struct Row<'a> {
    #[serde(flatten)]
    release: &'a StackRelease,
    state: String,
    services: &'a [ReleasedService],
}

impl Session {
    pub(crate) async fn list_releases(&mut self, stack: &str, format: Format) -> CommandResult {
        let history = self.told(self.cluster().history(stack).await)?;
        let has_failed = !history.record.changes.is_empty() || history.record.unsettled.is_some();
        let is_half = has_failed && matches!(self.footing(stack).await, Some(Footing::Half(_)));
        let runs = if is_half { "runs in part" } else { "runs" };
        let row = |release| Row {
            release,
            state: history.record.state_of(release, runs),
            services: history.contents_of(release).map_or_default(|own| &own.services[..]),
        };

        let rows: Vec<_> = history.record.releases.iter().map(row).collect();
        self.output.listing(format, &Listing { headers: &HEADERS, rows: &rows, cells });
        Ok(())
    }
}

fn cells(Row { release, state, services }: &Row<'_>) -> Vec<String> {
    let begun = services.iter().filter_map(|ReleasedService { unit, tag, .. }| {
        let key = service_key(unit);
        Some(format!("{key} {} ({})", release.versions.get(unit)?, built::label(tag)))
    });
    let changes = match release.returns_to {
        Some(number) => format!("back to release {number}"),
        None => begun.collect::<Vec<_>>().join(", "),
    };

    let commit = release.origin.as_ref().map_or("", |origin| &origin.commit);
    let commit = format!("{commit:.COMMIT_DIGITS$}");
    let time = Timestamp::from_secs(release.time).rfc3339();
    let all = [&release.number.to_string(), &time, &release.by, &commit, &changes, state];
    all.map(|text| if text.is_empty() { "-".to_owned() } else { printable(text) }).to_vec()
}
