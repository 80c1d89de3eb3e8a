//! The promises that a machine judges by its own daemons and files: `units`, `config`, `requests` and `network`. Pure.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::names::Names;
use crate::promises::{Promise, Row};
use crate::services::is_errand;
use base::clock::Timestamp;
use base::systemd::UnitState;
use flannel::wire::status::{NodeStatus, Path};
use rpc::wire::requests::Share;

pub(crate) const FAILED_REQUESTS_COMMAND: &str = "corebox logs --all --access --status 5xx";

pub(crate) fn units(states: &BTreeMap<String, UnitState>, seen_at: Timestamp) -> Row {
    // The scope of a login that has broken off stays until the next boot.
    let counts = |name: &str| !base::glob::matches("session-*.scope", name) && !is_errand(name);
    let failed = states.iter().filter(|(name, state)| state.active == "failed" && counts(name));
    let failed: Vec<_> = failed.map(|(name, _)| name).collect();

    let summary = format!("{} have failed on this machine", failed.len());
    let mut row = Row::seen(Promise::Units, summary, seen_at);
    for name in failed {
        row.problem(format!("{name} has failed"), format!("systemctl status '{name}'"));
    }
    row
}

/// Takes the errors by the paths of their login messages, and names the first of each.
pub(crate) fn config(errors: &BTreeMap<PathBuf, Vec<String>>, seen_at: Timestamp) -> Row {
    let summary = if errors.is_empty() { "no errors" } else { "has errors" };
    let mut row = Row::seen(Promise::Config, summary, seen_at);
    for (path, errors) in errors {
        let mut lines = errors.iter().flat_map(|error| error.lines()).map(str::trim);
        let first = lines.find(|line| !line.ends_with(':')).unwrap_or("the config has errors");
        row.problem(first, format!("cat '{}'", path.display()));
    }
    row
}

/// Takes the routes that this machine's balancer has named. The text has no figure, since each change is a new report.
pub(crate) fn requests(failing: &[String], seen_at: Timestamp) -> Row {
    let mut row = Row::seen(Promise::Requests, "as this machine's balancer has seen them", seen_at);
    for route in failing {
        let percent = Share::NOTABLE_PERCENT;
        let text = format!(
            "{route} has answered {percent} % or more of its requests with 5xx for some minutes"
        );
        row.problem(text, FAILED_REQUESTS_COMMAND);
    }
    row
}

pub(crate) fn network(status: &NodeStatus, names: &Names, seen_at: Timestamp) -> Row {
    let closed: Vec<_> = status.peers.iter().filter(|peer| peer.path != Path::Open).collect();
    let (reached, all) = (status.peers.len() - closed.len(), status.peers.len());
    let subnets = status.subnets.replace('-', "/");
    let summary =
        format!("{subnets} by {}; {reached} of {all} other machines answer", status.backend);

    let mut row = Row::seen(Promise::Network, summary, seen_at);
    for text in &status.warnings {
        row.problem(text, "flannel status");
    }
    for peer in closed {
        row.problem(lost_packets(&peer.address), "flannel status")
            .caused_by(names.lost_id(&peer.address));
    }
    row
}

pub(crate) fn lost_packets(peer: &str) -> String {
    format!("packets to the containers of {peer} are lost")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::promises::Verdict;

    #[test]
    fn first_error_of_each_message_is_a_problem() {
        assert_eq!(config(&BTreeMap::new(), Timestamp::EPOCH).verdict(), Verdict::Kept);
        let errors = [("a".into(), vec!["one\nhint: b".to_owned(), "two".to_owned()])];
        assert_eq!(config(&errors.into(), Timestamp::EPOCH).texts(), ["one"]);
    }
}
