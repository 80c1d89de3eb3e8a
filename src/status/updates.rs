//! The promise `updates`: the results of a machine's engine, the age of its system, and the reboots. Pure.

use std::collections::BTreeMap;

use crate::promises::Row;
use base::clock::Timestamp;
use rpc::wire::report::{UpdateState, sentence};
use update::engine::status::{NO_SERVER, PAUSED, UP_TO_DATE};
use update::wire::age;
use update::wire::locksmith::Holder;

const NO_SOURCE: &str = "no source of updates is set";

/// Adds the reasons for which a machine is not updated. Some are not failures.
pub(crate) fn add_results(row: &mut Row, reasons: [String; 2]) {
    for why in reasons.into_iter().filter(|why| !why.is_empty()) {
        if [NO_SERVER, UP_TO_DATE, PAUSED].contains(&&*why) {
            row.remark(why);
        } else {
            row.problem(why, "journalctl -u update-engine");
        }
    }
}

/// Names an old system. Without a source of updates that is a remark, since its owner has chosen so.
pub(crate) fn add_age(row: &mut Row, state: &UpdateState, now: Timestamp) {
    match age::complaint(&state.packages_date, now) {
        Some(text) if state.server.is_empty() => row.remark(text),
        Some(text) => {
            row.problem(text, "corebox update");
        }
        None => {}
    }
}

/// `holders` are those of the reboot lock, by machine id; `None` if it cannot be read.
pub(crate) fn add_reboots(
    row: &mut Row,
    holders: Option<&BTreeMap<String, Holder>>,
    now: Timestamp,
) {
    let command = "locksmithctl status --verbose";
    let Some(holders) = holders else {
        return row.doubt("the reboot lock cannot be read", command);
    };

    if !holders.is_empty() {
        row.remark(format_args!("{} machines are rebooting", holders.len()));
    }
    for (id, _) in holders.iter().filter(|(_, holder)| holder.trouble(now).is_some()) {
        row.problem(format!("machine {id} keeps the reboot lock"), command);
    }
}

/// Returns the summary for the machines of a cluster. Each reports its problems itself.
pub(crate) fn summary(states: &[&UpdateState], is_paused: bool, now: Timestamp) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for state in states {
        *counts.entry(sentence(&state.version)).or_default() += 1;
    }
    let mut parts = match counts.len() {
        0 => vec!["each machine has its own state".to_owned()],
        1..=3 => counts.iter().map(|(version, count)| format!("{version} on {count}")).collect(),
        many => vec![format!("{many} different versions")],
    };

    let offer = states.iter().find_map(|state| state.offer.as_ref());
    parts.extend(offer.map(|offer| format!("{} is offered", sentence(&offer.version))));
    parts.extend(is_paused.then(|| "paused".to_owned()));

    let alone: Vec<_> = states.iter().filter(|state| state.server.is_empty()).collect();
    match alone.len() {
        0 => {}
        all if all == states.len() => parts.push(NO_SOURCE.to_owned()),
        some => parts.push(format!("{NO_SOURCE} on {some}")),
    }
    let dates = alone.iter().map(|state| &state.packages_date).filter(|date| age::is_date(date));
    parts.extend(dates.min().and_then(|date| age::complaint(date, now)));
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::promises::Promise;

    #[test]
    fn machine_without_a_server_or_an_update_has_no_problem() {
        let mut row = Row::new(Promise::Updates, "idle");
        add_results(&mut row, [NO_SERVER.to_owned(), String::new()]);
        assert_eq!(row.summary, "idle; no update server is configured");
        add_results(&mut row, [UP_TO_DATE.to_owned(), "2.0.0: no boot".to_owned()]);
        assert_eq!(row.texts(), ["2.0.0: no boot"]);
    }

    #[test]
    fn old_system_is_a_problem_only_with_a_source_of_updates() {
        let [version, packages_date] = ["1.0.0", "1970-01-01"].map(str::to_owned);
        let alone = UpdateState { version, packages_date, ..UpdateState::default() };
        let served = UpdateState { server: "http://a/stable.json".to_owned(), ..alone.clone() };
        let now = Timestamp::from_secs(50 * 86_400);
        let old = "the system is 50 days old, and lacks the security fixes since 1970-01-01";

        let [remark, problem] = [&alone, &served].map(|state| {
            let mut row = Row::new(Promise::Updates, "idle");
            add_age(&mut row, state, now);
            row
        });
        assert_eq!(remark, Row::new(Promise::Updates, format!("idle; {old}")));
        assert_eq!((&*problem.summary, &*problem.problems[0].text), ("idle", old));

        assert_eq!(summary(&[&alone], false, now), format!("1.0.0 on 1; {NO_SOURCE}; {old}"));
        assert_eq!(summary(&[&served, &served], true, now), "1.0.0 on 2; paused");
    }
}
