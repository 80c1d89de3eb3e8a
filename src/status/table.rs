//! The table of promises, which the screen, the dashboard, the exporter and the webhook show. Pure.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::names::Names;
use crate::promises::{Problem, Promise, Row, Verdict};

/// Problems or doubts of one promise that a person is shown. JSON has all.
const SHOWN_MAX: usize = 5;
const JSON_COMMAND: &str = "corebox status --output json";

/// The promises that apply to a cluster, in their order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Table {
    pub(crate) rows: Vec<Row>,
}

/// Problem or doubt, with the names of its promises.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Line {
    pub(crate) name: String,
    #[serde(flatten)]
    pub(crate) problem: Problem,
}

impl Table {
    /// Sorts the rows, and gives each machine its one name.
    pub(crate) fn new(mut rows: Vec<Row>, names: &Names) -> Self {
        rows.sort_by_key(|row| row.promise);
        for row in &mut rows {
            if row.verdict() == Verdict::Unknown && row.doubts.is_empty() {
                row.doubt("nothing has confirmed it", JSON_COMMAND);
            }

            // There an address is that of an apiserver, the one that a CA has tried, or that of a record.
            let keeps_addresses =
                matches!(row.promise, Promise::Kubernetes | Promise::Https | Promise::Dns);
            let lines = row.problems.iter_mut().chain(&mut row.doubts).map(|line| &mut line.text);
            for text in lines.chain([&mut row.summary]) {
                *text = text.replace(char::is_control, " ");
                if !keeps_addresses {
                    *text = names.put_into(text);
                }
            }
        }
        Self { rows }
    }

    /// Returns the worst verdict. All is well only if that is [`Verdict::Kept`].
    pub(crate) fn verdict(&self) -> Verdict {
        self.rows.iter().map(Row::verdict).max().unwrap_or_default()
    }

    /// Returns all problems. Each lost machine comes first, with its effects below it.
    pub(crate) fn problems(&self) -> Vec<(Promise, &Problem)> {
        let each =
            self.rows.iter().flat_map(|row| row.problems.iter().map(|one| (row.promise, one)));
        let mut all: Vec<_> = each.collect();
        all.sort_by_key(|&(promise, problem)| {
            let cause = problem.lost_machine.as_deref();
            (cause.is_none(), cause, cause.is_some() && promise != Promise::Machines)
        });
        all
    }

    /// Returns the first problems of each promise, and the number of the others.
    pub(crate) fn first_problems(&self) -> Vec<Line> {
        let (mut lines, mut counts) = (Vec::new(), BTreeMap::<Promise, usize>::new());
        for (promise, problem) in self.problems() {
            let count = counts.entry(promise).or_default();
            *count += 1;
            if *count <= SHOWN_MAX {
                lines.push(Line { name: promise.to_string(), problem: problem.clone() });
            }
        }

        let rest = counts.into_iter().filter(|(_, count)| *count > SHOWN_MAX);
        lines.extend(rest.map(|(promise, count)| Line {
            name: promise.to_string(),
            problem: Problem::new(format!("{} more", count - SHOWN_MAX), JSON_COMMAND),
        }));
        lines
    }

    /// Returns the first doubts of each promise. One that several promises share comes once.
    pub(crate) fn first_doubts(&self) -> Vec<Line> {
        let mut lines = Vec::<Line>::new();
        for row in &self.rows {
            for doubt in row.doubts.iter().take(SHOWN_MAX) {
                match lines.iter_mut().find(|line| line.problem == *doubt) {
                    Some(line) => line.name = format!("{}, {}", line.name, row.promise),
                    None => {
                        lines.push(Line { name: row.promise.to_string(), problem: doubt.clone() });
                    }
                }
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::clock::Timestamp;

    #[test]
    fn all_is_well_only_if_each_row_is_kept() {
        let verdict = |rows| Table::new(rows, &Names::default()).verdict();
        let kept = Row::seen(Promise::Store, "", Timestamp::EPOCH);

        assert_eq!(verdict(vec![kept.clone()]), Verdict::Kept);
        assert_eq!(verdict(vec![kept, Row::new(Promise::Units, "")]), Verdict::Unknown);
        assert_eq!(verdict(Vec::new()), Verdict::Unknown);
    }

    #[test]
    fn each_lost_machine_stands_above_its_effects() {
        let mut rows =
            [Promise::Backup, Promise::Store, Promise::Machines].map(|one| Row::new(one, ""));
        rows[0].problem("restore", "").caused_by(Some("a"));
        rows[1].problem("alarm", "");
        rows[1].problem("member b", "").caused_by(Some("b"));
        rows[1].problem("member a", "").caused_by(Some("a"));
        for id in ["a", "b"] {
            rows[2].problem(id, "").caused_by(Some(id));
        }

        let table = Table::new(rows.into(), &Names::default());
        let texts: Vec<_> = table.problems().iter().map(|(_, problem)| &*problem.text).collect();
        assert_eq!(texts, ["a", "member a", "restore", "b", "member b", "alarm"]);
    }
}
