//! Frames that released members have sent to each other: today's members read and write the same bytes, and
//! give their entries the same meaning. The suite `soak` also runs a released program beside today's.

use std::collections::BTreeMap;
use std::fmt::Debug;

use openraft::EntryPayload;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::consensus::messages::{Hello, MemberVersions, Reply, Request, Welcome};
use store::Machine;

const RECORDING: &str = include_str!("../../../testbed/golden/released/149ad78/peer.txt");

/// Returns the type, the variant and the bytes of each frame.
fn frames() -> impl Iterator<Item = (&'static str, &'static str, Vec<u8>)> {
    RECORDING.lines().filter(|line| !line.starts_with('#')).map(|line| {
        let words: Vec<_> = line.split(' ').collect();
        let byte = |at| u8::from_str_radix(&words[2][at..at + 2], 16).unwrap();
        (words[0], words[1], (0..words[2].len()).step_by(2).map(byte).collect())
    })
}

/// Decodes a message, and encodes it again. Returns its debug form and its bytes.
fn again<T: Debug + Serialize + DeserializeOwned>(bytes: &[u8]) -> (String, Vec<u8>) {
    let message: T = postcard::from_bytes(bytes).unwrap();
    (format!("{message:?}"), postcard::to_vec(&message).unwrap())
}

#[test]
fn released_frames_keep_their_encoding() {
    for (kind, variant, bytes) in frames() {
        let (shown, encoded) = match kind {
            "Hello" => again::<Hello>(&bytes),
            "Welcome" => again::<(Welcome, MemberVersions)>(&bytes),
            "Request" => again::<Request>(&bytes),
            _ => again::<Reply>(&bytes),
        };
        let name = shown.split(|c: char| !c.is_alphabetic()).find(|word| !word.is_empty());
        assert_eq!((name, encoded), (Some(variant), bytes), "{shown}");
    }
}

#[test]
fn released_entries_have_the_recorded_outcomes() {
    let (mut batches, mut recorded) = (BTreeMap::new(), Vec::new());
    for (kind, _, bytes) in frames() {
        if kind == "Request"
            && let Request::Append(append) = postcard::from_bytes(&bytes).unwrap()
        {
            for entry in append.entries {
                if let EntryPayload::Normal(batch) = entry.payload {
                    batches.insert(entry.log_id.index, batch);
                }
            }
        } else if kind == "Reply"
            && let Reply::Proposed(applied) = postcard::from_bytes(&bytes).unwrap()
        {
            recorded.push(applied);
        }
    }
    let mut machine = Machine::default();
    let outcomes: BTreeMap<_, _> =
        batches.iter().map(|(index, batch)| (*index, machine.apply(batch))).collect();
    assert!(recorded.len() > 12, "{} outcomes", recorded.len());
    for applied in recorded {
        // An entry may also have the commands of other members.
        let found = &outcomes[&applied.index];
        let has_them = found.windows(applied.outcomes.len()).any(|some| some == applied.outcomes);
        assert!(has_them, "{applied:?} is not in {found:?}");
    }
}
