//! Decides whether a feed gets a new version, and which of its files that needs. Pure.

use std::fmt::Write as _;

use base::board::Board;
use semver::Version;
use update::omahad::publish::PATCHES_MAX;
use update::wire::feed::{Entry, Feed, File};
use update::wire::rollout::is_older;

/// Sources and packages from which a version could be built now.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    pub board: Board,
    /// `true` if the files of this board must have the client for macOS.
    pub needs_macos: bool,
    /// Digest of them and of the trusted keys, as a feed has it.
    pub inputs: String,
    pub packages_date: String,
    /// `true` if they descend from the commit of the latest version.
    pub has_latest_commit: bool,
    /// `true` if they are of that commit.
    pub is_latest_commit: bool,
    /// Versions whose payloads are beside the feed. One that the feed lacks may still run, if the feed is from a backup.
    pub used: Vec<String>,
    /// Version of the program.
    pub own_version: String,
    /// Version that a person has asked for.
    pub version: Option<String>,
}

/// Reason for which no version may be built.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the feed has {0} already, so the next version must be higher")]
    Version(String),
    #[error(
        "this checkout lacks the commit of {0}, so machines might get older code\n\
         hint: fetch the whole history, or give `--version` to release it anyway"
    )]
    Commit(String),
    #[error(
        "version {0} is withdrawn, and this is its commit\n\
         hint: commit the fix, or give `--version` if the fault was in a package"
    )]
    Withdrawn(String),
    #[error(
        "there are payloads for {0} but no feed\n\
         hint: restore the feed, or give `--version` to begin anew, without its floors"
    )]
    Lost(Board),
    #[error(
        "the mirror's packages are of {found}, older than those of {version}\n\
         hint: name another with `--debian-mirror`, or give `--version` to release them anyway"
    )]
    Packages { found: String, version: String },
}

/// Returns `true` if a board needs a new version: something has changed since the latest, or that lacks a file.
fn is_due(latest: Option<&Entry>, sources: &Sources) -> bool {
    let Some(latest) = latest.filter(|_| sources.version.is_none()) else { return true };
    let lacks_macos = sources.needs_macos && !latest.files.contains_key("corebox-macos");
    let is_lost = !latest.withdrawn && (lacks_macos || !sources.used.contains(&latest.version));
    latest.inputs != sources.inputs || is_lost
}

/// Returns the next version of a board.
fn next_version(latest: Option<&Entry>, sources: &Sources) -> Result<String, Refusal> {
    let all = sources.used.iter().chain(latest.map(|entry| &entry.version));
    let highest = all.filter_map(|version| Version::parse(version).ok()).max();
    if let Some(wanted) = &sources.version {
        let taken = highest.map(|it| it.to_string()).filter(|highest| !is_older(highest, wanted));
        return taken.map_or(Ok(wanted.clone()), |taken| Err(Refusal::Version(taken)));
    }

    let own = sources.own_version.split('-').next().unwrap_or_default().to_owned();
    let Some(highest) = highest else { return Ok(own) };
    let latest = latest.ok_or(Refusal::Lost(sources.board))?;
    let version = latest.version.clone();
    if !sources.has_latest_commit {
        Err(Refusal::Commit(version))
    } else if latest.withdrawn && sources.is_latest_commit {
        Err(Refusal::Withdrawn(version))
    } else if sources.packages_date < latest.packages_date {
        Err(Refusal::Packages { found: sources.packages_date.clone(), version })
    } else {
        let raised = Version::new(highest.major, highest.minor, highest.patch + 1).to_string();
        Ok(if is_older(&raised, &own) { own } else { raised })
    }
}

/// Returns the plan for `cargo xtask release`, with one fact on each line. All boards get one version.
///
/// - `build VERSION`, or else `current VERSION=DATE` unless that version is withdrawn
/// - `base NAME SHA256` for each file that the patches and the list of changes need
/// - `image BOARD NAME SHA256` for each disk that has to update to it
pub fn plan(boards: &[(Feed, Sources)]) -> Result<String, Refusal> {
    if !boards.iter().any(|(feed, sources)| is_due(feed.versions.first(), sources)) {
        let lines = boards.iter().filter_map(|(feed, sources)| {
            let offered = feed.versions.first().filter(|entry| !entry.withdrawn)?;
            Some(format!("current {}={}\n", offered.version, sources.packages_date))
        });
        return Ok(lines.min().unwrap_or_default());
    }

    let (mut version, mut text) = (String::new(), String::new());
    for (feed, sources) in boards {
        let latest = feed.versions.first();
        let own = next_version(latest, sources)?;
        if version.is_empty() || is_older(&version, &own) {
            version = own;
        }

        let payloads = feed.versions.iter().take(PATCHES_MAX).map(|entry| &entry.payload);
        for File { url, sha256, .. } in
            payloads.chain(latest.and_then(|it| it.files.get("manifest.json")))
        {
            _ = writeln!(text, "base {url} {sha256}");
        }
        if let Some(image) = feed.offered().next().and_then(|it| it.files.get("corebox.img.zst")) {
            _ = writeln!(text, "image {} {} {}", sources.board, image.url, image.sha256);
        }
    }
    Ok(format!("build {version}\n{text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sources() -> Sources {
        Sources {
            inputs: "new".to_owned(),
            packages_date: "2027-01-02".to_owned(),
            has_latest_commit: true,
            own_version: "0.3.0-dev".to_owned(),
            ..Sources::default()
        }
    }

    fn feed(latest: Option<(&str, bool)>) -> Feed {
        let entry = latest.map(|(version, withdrawn)| Entry {
            version: version.to_owned(),
            withdrawn,
            inputs: "old".to_owned(),
            packages_date: "2027-01-01".to_owned(),
            ..Entry::default()
        });
        Feed { versions: entry.into_iter().collect(), ..Feed::default() }
    }

    fn first_line(latest: Option<(&str, bool)>, sources: &Sources) -> String {
        let text = plan(&[(feed(latest), sources.clone())]).unwrap_or_else(|why| why.to_string());
        text.lines().next().unwrap_or_default().to_owned()
    }

    #[test]
    fn only_a_change_makes_a_version() {
        let lost = Sources { inputs: "old".to_owned(), ..sources() };
        assert_eq!(first_line(Some(("1.0.9", false)), &lost), "build 1.0.10");
        assert_eq!(first_line(Some(("1.0.9", true)), &lost), "");

        let same = Sources { used: vec!["1.0.9".to_owned()], ..lost };
        assert_eq!(first_line(Some(("1.0.9", false)), &same), "current 1.0.9=2027-01-02");
        let with_macos = Sources { needs_macos: true, ..same };
        assert_eq!(first_line(Some(("1.0.9", false)), &with_macos), "build 1.0.10");

        assert_eq!(first_line(None, &sources()), "build 0.3.0");
        assert_eq!(first_line(Some(("0.2.7", false)), &sources()), "build 0.3.0");
        assert_eq!(first_line(Some(("1.0.9", true)), &sources()), "build 1.0.10");

        let used = Sources { used: vec!["1.0.12".to_owned()], ..sources() };
        assert_eq!(first_line(Some(("1.0.9", false)), &used), "build 1.0.13");
        assert_eq!(first_line(None, &used), "there are payloads for amd64 but no feed");
    }

    #[test]
    fn older_sources_need_a_version_by_hand() {
        let latest = Some(("1.0.0", true));
        let by_hand = |version: &str, sources| Sources { version: Some(version.into()), ..sources };
        for (sources, words) in [
            (Sources { has_latest_commit: false, ..sources() }, "lacks the commit"),
            (Sources { is_latest_commit: true, ..sources() }, "is withdrawn"),
            (Sources { packages_date: "2026-12-31".into(), ..sources() }, "older than"),
        ] {
            assert!(first_line(latest, &sources).contains(words), "{words}");
            assert_eq!(first_line(latest, &by_hand("2.0.0", sources)), "build 2.0.0");
        }
        assert!(first_line(latest, &by_hand("1.0.0", sources())).contains("must be higher"));
    }

    #[test]
    fn new_board_raises_the_version_of_all() {
        let same =
            Sources { inputs: "old".to_owned(), used: vec!["1.0.9".to_owned()], ..sources() };
        let new = (feed(None), Sources { board: Board::Arm64, ..sources() });
        let with = |is_withdrawn, sources| {
            plan(&[(feed(Some(("1.0.9", is_withdrawn))), sources), new.clone()])
        };

        assert!(with(false, same.clone()).unwrap().starts_with("build 1.0.10\n"));
        let withdrawn = with(true, Sources { is_latest_commit: true, ..same });
        assert_eq!(withdrawn, Err(Refusal::Withdrawn("1.0.9".to_owned())));
    }
}
