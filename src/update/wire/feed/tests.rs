//! Feeds: their signatures, their times, and the choice of a version.

use std::assert_matches;

use proptest::prelude::*;

use super::*;
use crate::wire::payload::key::tests::pair;

const DAY: u64 = 86_400;
const NOW: u64 = 1_800_000_000;

/// Returns a version with a payload of this size.
pub(crate) fn entry(version: &str, bytes: usize) -> Entry {
    let url = format!("corebox-{version}.update");
    let payload = File { url, bytes: bytes as u64, sha256: "01".repeat(32) };
    Entry { version: version.to_owned(), payload, ..Entry::default() }
}

/// Returns a feed of this Unix time.
pub(crate) fn feed_of(versions: Vec<Entry>, now: u64) -> Feed {
    let mut feed = Feed { board: Board::Amd64.coreos_name(), versions, ..Feed::default() };
    feed.renew(Timestamp::from_secs(now));
    feed
}

/// Returns a feed with versions such as `3`, `3>2` with a floor, or `3!` if it is withdrawn.
fn listed(versions: &str) -> Feed {
    let each = versions.split(' ').map(|text| {
        let (major, floor) = text.trim_end_matches('!').split_at(1);
        let floor = floor.strip_prefix('>').map_or_default(|it| format!("{it}.0.0"));
        Entry { floor, withdrawn: text.ends_with('!'), ..entry(&format!("{major}.0.0"), 1) }
    });
    feed_of(each.collect(), NOW)
}

#[test]
fn signature_outlives_another_layout_but_no_other_content() {
    let ((key, keys), feed) = (pair(1), listed("2 1"));
    let text = feed.sign(&key);
    let compact = serde_json::from_str::<Value>(&text).unwrap().to_string();
    for same in [&text, &text.replace('\n', "\r\n"), &format!("\u{feff}{text}"), &compact] {
        assert_eq!(Feed::verify(same.as_bytes(), &keys).as_ref(), Ok(&feed));
    }

    for at in 0..compact.len() {
        let mut altered = compact.clone().into_bytes();
        assert_eq!(Feed::verify(&altered[..at], &keys), Err(BadFeed::Cut(at)));
        altered[at] ^= 1;
        assert!(Feed::verify(&altered, &keys).is_err(), "byte {at}");
    }
    assert_eq!(Feed::verify(text.as_bytes(), &pair(2).1), Err(BadFeed::Signature));
    assert_eq!(Feed::verify(br#"{"format":2}"#, &keys), Err(BadFeed::Format(2)));
    assert_matches!(Feed::verify(b"<html>", &keys), Err(BadFeed::Malformed(_)));
}

#[test]
fn feed_of_the_first_format_is_read() {
    let keys = TrustedKeys::from_pem(include_bytes!("../payload/key/public.pem")).unwrap();
    let feed = Feed::verify(include_bytes!("example.json"), &keys).unwrap();
    assert_eq!(feed.next("1.0.0", None).unwrap().unwrap().payload.url, "corebox-1.0.1.update");
}

#[test]
fn signed_nonsense_is_refused() {
    let (key, keys) = pair(1);
    let changes: [fn(&mut Feed); 4] = [
        |feed| feed.versions.reverse(),
        |feed| feed.versions[0].version = "2".to_owned(),
        |feed| feed.versions[0].payload.url = "../a".to_owned(),
        |feed| feed.versions[0].payload.bytes = 0,
    ];
    for change in changes {
        let mut feed = listed("2 1");
        change(&mut feed);
        let read = Feed::verify(feed.sign(&key).as_bytes(), &keys);
        assert_matches!(read, Err(BadFeed::Malformed(_)));
    }
}

#[test]
fn feed_is_current_for_thirty_days() {
    let mut feed = listed("1");
    let at = |now| feed.check(Board::Amd64, NOW, Timestamp::from_secs(now));
    assert_eq!([at(NOW - DAY), at(NOW + 30 * DAY)], [Ok(()), Ok(())]);
    assert_eq!(at(NOW - DAY - 1), Err(BadFeed::Early("2027-01-15".to_owned())));
    assert_eq!(at(NOW + 30 * DAY + 1), Err(BadFeed::Expired("2027-02-14".to_owned())));

    feed.renew(Timestamp::from_secs(NOW - DAY));
    assert_eq!(feed.serial, NOW + 1, "it grows although the clock has gone back");

    feed.renew(Timestamp::from_secs(NOW + 365 * DAY));
    let kept = feed.serial_to_keep(Timestamp::from_secs(NOW));
    feed.renew(Timestamp::from_secs(NOW));
    assert_eq!([kept, feed.serial], [NOW + DAY, NOW + DAY + 1], "a wrong year holds for a day");
}

#[test]
fn machine_gets_the_latest_version_that_it_can_reach() {
    for (versions, running, wanted, expected) in [
        ("3 2 1", "1.0.0", None, "3.0.0"),
        ("3 2 1", "3.0.0", None, "none"),
        ("3! 2", "2.0.0", None, "none"),
        (
            "3 2",
            "4.0.0",
            None,
            "the feed ends at 3.0.0, before the running version, so it brings no updates",
        ),
        (
            "3! 2",
            "3.0.0",
            None,
            "the running version 3.0.0 is withdrawn, and the feed has no later one yet",
        ),
        ("3! 2 1", "1.0.0", None, "2.0.0"),
        ("4>2 3>2 2", "1.0.0", None, "2.0.0"),
        ("4>2 3>2 2", "2.0.0", None, "4.0.0"),
        ("3>2 2!", "1.0.0", None, "version 3.0.0 needs 2.0.0 first"),
        ("3 2 1", "3.0.0", Some("1.0.0"), "1.0.0"),
        ("3", "1.0.0", Some("1.0.0"), "none"),
        ("3 2!", "1.0.0", Some("2.0.0"), "the feed does not offer version 2.0.0"),
    ] {
        let found = match listed(versions).next(running, wanted) {
            Ok(entry) => entry.map_or("none".to_owned(), |entry| entry.version.clone()),
            Err(why) => why.to_string(),
        };
        assert_eq!(found, expected, "{versions} for {running}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default()
    })]

    #[test]
    fn pruned_feed_leads_each_machine_to_the_latest_version(
        raises_floor in prop::collection::vec(any::<bool>(), 1..12),
        keep in 1..4_usize,
    ) {
        let mut feed = listed("0");
        for (major, raises) in (1..).zip(raises_floor) {
            let last = &feed.versions[0];
            let floor = if raises { &last.version } else { &last.floor }.clone();
            feed.versions.insert(0, Entry { floor, ..entry(&format!("{major}.0.0"), 1) });
            feed.prune(keep);
        }

        let mut running = "0.0.0";
        while let Some(entry) = feed.next(running, None).unwrap() {
            running = &entry.version;
        }
        prop_assert_eq!(running, &feed.versions[0].version);
        let floors = |version| feed.versions.iter().any(|entry| entry.floor == version);
        prop_assert!(feed.versions.iter().skip(keep).all(|old| floors(old.version.clone())));
    }

    #[test]
    fn changes_add_up_over_several_versions(
        lists in prop::collection::vec(prop::collection::btree_map("[ab]", "[12]", 0..3), 2..6),
    ) {
        let versions = (1..lists.len()).rev().map(|major| Entry {
            previous: format!("{}.0.0", major - 1),
            changes: changes_between(&lists[major - 1], &lists[major]),
            ..entry(&format!("{major}.0.0"), 1)
        });
        let feed = feed_of(versions.collect(), NOW);

        for (major, old) in lists[..lists.len() - 1].iter().enumerate() {
            let running = format!("{major}.0.0");
            let direct = changes_between(old, &lists[lists.len() - 1]);
            prop_assert_eq!(feed.changes(&running, &feed.versions[0]), (running, direct));
        }
    }
}
