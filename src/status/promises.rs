//! The promises of a cluster, and the row that holds the evidence for one. Pure.
//!
//! ```text
//!   a new row: unknown ─ `confirm` ─▶ kept ─ `doubt` ─▶ unknown
//!        └──────────────── `problem`, in any state ───▶ broken
//! ```

use std::fmt;

use serde::ser::SerializeStruct as _;
use serde::{Serialize, Serializer};

use base::clock::Timestamp;

/// Subject of one row. `docs/operate/status.md` lists them in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Promise {
    System,
    Units,
    Config,
    Resources,
    Clocks,
    Store,
    Machines,
    Services,
    Requests,
    Network,
    Isolation,
    Kubernetes,
    Https,
    Dns,
    Updates,
    Snapshots,
    Backup,
    Directory,
    Settings,
    Notify,
    Logs,
}

impl Promise {
    pub(crate) const ALL: [Self; 21] = [
        Self::System,
        Self::Units,
        Self::Config,
        Self::Resources,
        Self::Clocks,
        Self::Store,
        Self::Machines,
        Self::Services,
        Self::Requests,
        Self::Network,
        Self::Isolation,
        Self::Kubernetes,
        Self::Https,
        Self::Dns,
        Self::Updates,
        Self::Snapshots,
        Self::Backup,
        Self::Directory,
        Self::Settings,
        Self::Notify,
        Self::Logs,
    ];

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|promise| promise.name() == name)
    }

    pub(crate) const fn name(self) -> &'static str {
        self.words().0
    }

    pub(crate) const fn sentence(self) -> &'static str {
        self.words().1
    }

    const fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::System => ("system", "This machine runs a known version"),
            Self::Units => ("units", "No unit of a machine's own system has failed"),
            Self::Config => ("config", "Each machine has applied its config"),
            Self::Resources => {
                ("resources", "No disk is nearly full or about to be, and memory has not run out")
            }
            Self::Clocks => ("clocks", "The state of each clock is known"),
            Self::Store => ("store", "The store has all its members, and takes writes"),
            Self::Machines => ("machines", "No machine is lost, and all daemons run"),
            Self::Services => (
                "services",
                "Each unit runs, none keeps failing, no job's last run has failed, and each stack is whole",
            ),
            Self::Requests => ("requests", "No site keeps answering with 5xx"),
            Self::Network => ("network", "Containers reach those of the other machines"),
            Self::Isolation => {
                ("isolation", "No isolated container reaches what is closed to external clients")
            }
            Self::Kubernetes => ("kubernetes", "The apiservers and the nodes are ready"),
            Self::Https => ("https", "Each balancer completes a TLS handshake for each name"),
            Self::Dns => ("dns", "DNS leads visitors only to balancers that serve"),
            Self::Updates => ("updates", "Updates arrive, and no reboot is stuck"),
            Self::Snapshots => ("snapshots", "The store itself has a recent backup"),
            Self::Backup => {
                ("backup", "The data of each stack has a recent backup away from its machine")
            }
            Self::Directory => {
                ("directory", "You have a copy of the cluster's directory with its present secret")
            }
            Self::Settings => ("settings", "Each machine has the cluster's settings"),
            Self::Notify => ("notify", "Notifications reach their URLs"),
            Self::Logs => ("logs", "The logs of each machine reach their receiver"),
        }
    }
}

impl fmt::Display for Promise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl Serialize for Promise {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_str(self.name())
    }
}

/// State of a promise, the best first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Verdict {
    Kept,
    #[default]
    Unknown,
    Broken,
}

impl Verdict {
    pub(crate) const ALL: [Self; 3] = [Self::Kept, Self::Unknown, Self::Broken];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Kept => "kept",
            Self::Unknown => "unknown",
            Self::Broken => "broken",
        }
    }
}

/// Something that is wrong, or the reason why something is unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Problem {
    pub(crate) text: String,
    /// Command that mends it, or tells more.
    pub(crate) command: String,
    /// Command with which the owner accepts it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) accept: Option<String>,
    /// Id of the lost machine that is its cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lost_machine: Option<String>,
}

impl Problem {
    pub(crate) fn new(text: impl Into<String>, command: impl Into<String>) -> Self {
        Self { text: text.into(), command: command.into(), ..Self::default() }
    }

    pub(crate) fn or_accept(&mut self, command: impl Into<String>) -> &mut Self {
        self.accept = Some(command.into());
        self
    }

    /// Puts it below the problem of a lost machine, if it has such a cause.
    pub(crate) fn caused_by(&mut self, machine: Option<&str>) -> &mut Self {
        self.lost_machine = machine.map(str::to_owned);
        self
    }
}

/// A promise with its evidence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) promise: Promise,
    pub(crate) summary: String,
    /// Time of its oldest evidence.
    pub(crate) seen_at: Option<Timestamp>,
    pub(crate) problems: Vec<Problem>,
    /// Evidence that is missing, stale or unreadable.
    pub(crate) doubts: Vec<Problem>,
}

impl Row {
    /// Returns a row without evidence.
    pub(crate) fn new(promise: Promise, summary: impl Into<String>) -> Self {
        let (problems, doubts) = (Vec::new(), Vec::new());
        Self { promise, summary: summary.into(), seen_at: None, problems, doubts }
    }

    /// Returns a row whose evidence is from `time`.
    pub(crate) fn seen(promise: Promise, summary: impl Into<String>, time: Timestamp) -> Self {
        Self { seen_at: Some(time), ..Self::new(promise, summary) }
    }

    /// Returns a row whose source cannot be asked.
    pub(crate) fn unknown(promise: Promise, why: impl Into<String>, command: &str) -> Self {
        let mut row = Self::new(promise, "unknown");
        row.doubt(why, command);
        row
    }

    /// Returns the row of a daemon that should run, and does not answer.
    pub(crate) fn silent(promise: Promise, why: &str, command: &str) -> Self {
        let mut row = Self::new(promise, "unknown");
        row.problem(why, command);
        row
    }

    /// Adds evidence from `time`. The caller has made sure that this is recent enough.
    pub(crate) fn confirm(&mut self, time: Timestamp) {
        self.seen_at = Some(self.seen_at.map_or(time, |known| known.min(time)));
    }

    pub(crate) fn doubt(&mut self, why: impl Into<String>, command: impl Into<String>) {
        self.doubts.push(Problem::new(why, command));
    }

    pub(crate) fn problem(
        &mut self,
        text: impl Into<String>,
        command: impl Into<String>,
    ) -> &mut Problem {
        self.problems.push_mut(Problem::new(text, command))
    }

    /// Adds a part to the summary.
    pub(crate) fn remark(&mut self, text: impl fmt::Display) {
        self.summary = format!("{}; {text}", self.summary);
    }

    /// Returns `true` if it may have further problems.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.seen_at.is_none() || !self.doubts.is_empty()
    }

    pub(crate) fn verdict(&self) -> Verdict {
        if !self.problems.is_empty() {
            Verdict::Broken
        } else if self.is_in_doubt() {
            Verdict::Unknown
        } else {
            Verdict::Kept
        }
    }

    #[cfg(test)]
    pub(crate) fn texts(&self) -> Vec<&str> {
        self.problems.iter().map(|problem| &*problem.text).collect()
    }
}

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        let mut row = output.serialize_struct("Row", 7)?;
        row.serialize_field("name", &self.promise)?;
        row.serialize_field("promise", self.promise.sentence())?;
        row.serialize_field("verdict", &self.verdict())?;
        row.serialize_field("seenAt", &self.seen_at.map(Timestamp::as_secs))?;
        row.serialize_field("summary", &self.summary)?;
        row.serialize_field("problems", &self.problems)?;
        row.serialize_field("doubts", &self.doubts)?;
        row.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_is_kept_only_with_evidence_and_without_a_doubt() {
        let mut row = Row::new(Promise::Store, "fine");
        assert_eq!(row.verdict(), Verdict::Unknown);

        for seconds in [7, 5, 9] {
            row.confirm(Timestamp::from_secs(seconds));
        }
        assert_eq!((row.verdict(), row.seen_at), (Verdict::Kept, Some(Timestamp::from_secs(5))));

        row.doubt("a member is silent", "look");
        assert_eq!(row.verdict(), Verdict::Unknown);

        row.problem("it is full", "mend").or_accept("accept");
        let shown = serde_json::json!(row);
        assert_eq!([&shown["name"], &shown["verdict"]], ["store", "broken"]);
        assert_eq!(
            shown["problems"],
            serde_json::json!([{"text": "it is full", "command": "mend", "accept": "accept"}])
        );
    }

    #[test]
    fn manual_lists_exactly_the_promises() {
        let page = include_str!("../../docs/operate/status.md");
        let section = page.split("\n## ").find(|part| part.starts_with("The promises")).unwrap();
        let rows = section.lines().filter_map(|line| line.strip_prefix("| `"));
        let listed: Vec<_> = rows.map(|row| row.split(" | ").take(2).collect::<Vec<_>>()).collect();

        let names = Promise::ALL.map(|promise| format!("{promise}`"));
        let own = names.iter().zip(Promise::ALL).map(|(name, promise)| [name, promise.sentence()]);
        assert_eq!(listed, own.collect::<Vec<[&str; 2]>>());
        assert!(Promise::ALL.is_sorted());
    }
}
