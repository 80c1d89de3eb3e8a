//! Reads the path of a request, and decides what a worker may do. Pure.
//!
//! | the worker's order | it may |
//! |---|---|
//! | save, prime | get the password; read and add packs, indexes, snapshots and locks; remove locks |
//! | fetch, verify, overwrite | get the password; read |
//! | send, receive | use its end of the relay |
//!
//! All of that holds only for the repository in its order: its stack, and its kind of place.

use http::Method;

use crate::order::Step;
use crate::place::{Kind, POINTS};
use base::cli::context::is_name;

/// Directories of restic. Each file is named after its SHA-256.
const DIRECTORIES: [&str; 5] = ["data", "index", "keys", "locks", "snapshots"];
const HASH_DIGITS: usize = 64;

/// Path of a request: `/KIND/STACK/…`, or `/KIND/` for the inventory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Route<'a> {
    pub(super) kind: Kind,
    pub(super) stack: &'a str,
    pub(super) target: Target<'a>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target<'a> {
    Repository,
    Config,
    Password,
    /// Refuses if the place takes no more data.
    Room,
    /// Reason why a request of a run of restic has failed.
    Failure,
    /// Stacks and backups of the whole place. Its route has no stack.
    Inventory,
    /// A directory of restic, or that of the manifests.
    Listing(&'a str),
    /// A directory of restic, and a name in it.
    File(&'a str, &'a str),
    Manifest(&'a str),
    Send,
    Receive,
}

impl<'a> Route<'a> {
    pub(super) fn parse(path: &'a str) -> Option<Self> {
        let ["", kind, stack, rest @ ..] = &path.split('/').collect::<Vec<_>>()[..] else {
            return None;
        };
        let kind = Kind::ALL.into_iter().find(|own| own.word() == *kind)?;
        if kind != Kind::Relay && stack.is_empty() && rest.is_empty() {
            return Some(Self { kind, stack, target: Target::Inventory });
        }

        let is_hash = |name: &str| {
            name.len() == HASH_DIGITS
                && name.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
        };

        let target = match (kind, rest) {
            (Kind::Relay, ["send"]) => Target::Send,
            (Kind::Relay, ["receive"]) => Target::Receive,
            (Kind::Relay, _) => return None,
            (_, [""]) => Target::Repository,
            (_, ["config"]) => Target::Config,
            (_, ["password"]) => Target::Password,
            (_, ["room"]) => Target::Room,
            (_, ["failure"]) => Target::Failure,
            (_, [directory, ""]) if *directory == POINTS || DIRECTORIES.contains(directory) => {
                Target::Listing(directory)
            }
            (_, [POINTS, id]) if is_name(id) => Target::Manifest(id),
            (_, [directory, name]) if DIRECTORIES.contains(directory) && is_hash(name) => {
                Target::File(directory, name)
            }
            _ => return None,
        };
        is_name(stack).then_some(Self { kind, stack, target })
    }

    /// Returns `true` if a worker may make this request while it has an order.
    pub(super) fn is_granted(&self, method: &Method, order: &Step) -> bool {
        let (repository, adds) = match order {
            Step::Save(repository) | Step::Prime(repository) | Step::SaveFrozen(repository) => {
                (repository, true)
            }
            Step::Fetch { from, .. } | Step::Verify { from, .. } | Step::Overwrite { from, .. } => {
                (from, false)
            }
            Step::Send { relay, .. } => {
                return self.target == Target::Send && relay.stack == self.stack;
            }
            Step::Receive(relay) => {
                return self.target == Target::Receive && relay.stack == self.stack;
            }
            Step::Stage(_)
            | Step::Freeze { .. }
            | Step::Capture
            | Step::Measure(_)
            | Step::FindMounts(_)
            | Step::FindRoom(_)
            | Step::Stop { .. }
            | Step::Prepare { .. }
            | Step::Settle
            | Step::Confirm(_)
            | Step::Exchange { .. }
            | Step::FindLeftovers(_)
            | Step::Discard { .. }
            | Step::Erase { .. } => return false,
        };

        let is_allowed = match self.target {
            Target::Listing(POINTS)
            | Target::Manifest(_)
            | Target::Repository
            | Target::Room
            | Target::Inventory
            | Target::Send
            | Target::Receive => false,
            Target::File(directory, _) if method == Method::POST => adds && directory != "keys",
            Target::File(directory, _) if method == Method::DELETE => adds && directory == "locks",
            Target::Config
            | Target::Password
            | Target::Failure
            | Target::Listing(_)
            | Target::File(..) => [Method::GET, Method::HEAD].contains(method),
        };
        is_allowed && repository.kind == self.kind && repository.stack == self.stack
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;
    use crate::place::remote::Repository;

    fn granted(order: &Step) -> Vec<String> {
        let hash = "a".repeat(HASH_DIGITS);
        let files = DIRECTORIES.map(|directory| format!("{directory}/{hash}"));
        let others = [
            "", "config", "password", "room", "failure", "data/", "points/", "points/1", "send",
            "receive",
        ];

        let mut all = Vec::new();
        for (kind, rest) in Kind::ALL.iter().flat_map(|kind| {
            others.into_iter().chain(files.iter().map(String::as_str)).map(move |rest| (kind, rest))
        }) {
            let path = format!("/{}/shop/{rest}", kind.word());
            for method in [Method::GET, Method::POST, Method::PUT, Method::DELETE] {
                if Route::parse(&path).is_some_and(|route| route.is_granted(&method, order)) {
                    all.push(format!("{method} {}", path.replace(&hash, "#").replace("/shop", "")));
                }
            }
        }
        all
    }

    #[test]
    fn worker_only_adds_to_a_backup_and_only_reads_for_a_restore() {
        let from = Repository { host: String::new(), kind: Kind::Disk, stack: "shop".into() };
        let writes = |order: &Step| {
            let all = granted(order).into_iter();
            all.filter(|it| !it.starts_with("GET /disk/") || it.contains("points"))
                .collect::<Vec<_>>()
                .join(", ")
        };

        assert_eq!(
            writes(&Step::Save(from.clone())),
            "POST /disk/data/#, POST /disk/index/#, POST /disk/locks/#, DELETE /disk/locks/#, POST /disk/snapshots/#"
        );
        let fetch = Step::Fetch { from: from.clone(), parts: BTreeMap::new() };
        assert_eq!((&*writes(&fetch), granted(&fetch).len()), ("", 9));

        for order in [Step::Prime(from.clone()), Step::SaveFrozen(from.clone())] {
            assert_eq!(granted(&order), granted(&Step::Save(from.clone())));
        }
        let (parts, stopped) = (BTreeMap::new(), BTreeSet::new());
        let verify = Step::Verify { from: from.clone(), parts: parts.clone() };
        for order in [verify, Step::Overwrite { from: from.clone(), parts, stopped }] {
            assert_eq!(granted(&order), granted(&fetch));
        }
        for path in ["/disk/", "/disk/other/password"] {
            assert!(!Route::parse(path).unwrap().is_granted(&Method::GET, &fetch), "{path}");
        }
        assert!(granted(&Step::Receive(from)).iter().all(|it| it.ends_with("/relay/receive")));
        assert_eq!(granted(&Step::Capture), [""; 0]);
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::with_cases(2_000)
        })]

        #[test]
        fn no_path_leaves_its_stack(path in r"/disk(/(\.\.|\.||shop|points|data|config|%2e%2e|a{64})){0,4}") {
            if Route::parse(&path).is_some() {
                prop_assert!(!path.contains(['.', '%']) && !path.contains("//"), "{path}");
            }
        }
    }
}
