//! Rules for the crates of the workspace and their libraries, from `cargo metadata`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Deserialize;
use testbed::process::Program;

/// The crates of `src/`, from the bottom up. Each uses only those of lower layers.
const LAYERS: [&str; 7] = [
    "base",
    "rpc",
    "fleet-api store",
    "confd dns etcd flannel fleet init provision rkt update vulcand",
    "etcdctl kubernetes stacks",
    "backup cluster fleetctl",
    "status",
];

/// Licences that allow a static binary under Apache-2.0.
const LICENCES: &str =
    "0BSD Apache-2.0 BSD-2-Clause BSD-3-Clause bzip2-1.0.6 ISC MIT Unicode-3.0 Zlib";

/// Libraries that are built in several versions, because other libraries ask for them. Each costs build time.
const DOUBLED: &str = "base64 bit-vec block-buffer convert_case cpufeatures crypto-common derive_more digest \
    getrandom hashbrown lock_api nix parking_lot parking_lot_core prettyplease rand rand_core sha2 \
    similar syn synstructure thiserror thiserror-impl unicode-width";

#[derive(Debug, Deserialize)]
struct Metadata {
    packages: Vec<Package>,
    workspace_root: String,
}

#[derive(Debug, Deserialize)]
struct Package {
    name: String,
    license: Option<String>,
    /// Registry; `None` for a crate of the workspace.
    source: Option<String>,
    manifest_path: String,
    dependencies: Vec<Dependency>,
}

#[derive(Debug, Deserialize)]
struct Dependency {
    name: String,
    /// `None` for a library.
    path: Option<String>,
}

impl Metadata {
    fn read() -> Self {
        let flags = "metadata --locked --format-version 1 --filter-platform host-tuple";
        let json = Program::new(env!("CARGO")).args(flags.split(' ')).run(Duration::from_mins(1));
        serde_json::from_str(&json.unwrap()).unwrap()
    }

    /// Returns the crates that are a directory of `src/`.
    fn products(&self) -> impl Iterator<Item = &Package> {
        let manifest = |name| format!("{}/src/{name}/Cargo.toml", self.workspace_root);
        self.packages.iter().filter(move |package| package.manifest_path == manifest(&package.name))
    }
}

impl Package {
    fn libraries(&self) -> impl Iterator<Item = &str> {
        self.dependencies.iter().filter(|used| used.path.is_none()).map(|used| used.name.as_str())
    }
}

#[test]
fn crates_use_only_lower_layers() {
    let layer = |name: &str| {
        let found = LAYERS.iter().position(|names| names.split(' ').any(|own| own == name));
        found.unwrap_or_else(|| panic!("`{name}` is in no layer"))
    };
    for product in Metadata::read().products() {
        let own = layer(&product.name);
        let ours = product.dependencies.iter().filter(|used| used.path.is_some());
        for used in ours.filter(|used| used.name != "features") {
            assert!(layer(&used.name) < own, "`{}` uses `{}`", product.name, used.name);
        }
    }
}

#[test]
fn tests_of_all_products_see_the_same_features() {
    let metadata = Metadata::read();
    let features = metadata.packages.iter().find(|package| package.name == "features").unwrap();
    let listed: BTreeSet<_> = features.libraries().collect();
    let ours = metadata.packages.iter().filter(|package| package.source.is_none());
    let ours = ours.filter(|package| package.name != "features");
    let used: BTreeSet<_> = ours.flat_map(Package::libraries).collect();
    let differing: Vec<_> = used.symmetric_difference(&listed).collect();
    assert!(
        differing.is_empty(),
        "testbed/features must list exactly the used libraries: {differing:?}"
    );
    for product in metadata.products() {
        let has_it = product.dependencies.iter().any(|used| used.name == "features");
        assert!(has_it, "`features` is not a dev-dependency of `{}`", product.name);
    }
}

/// Without Apple's SDK, a library that needs a framework or its headers cannot be linked.
#[test]
fn client_for_macos_needs_neither_linux_nor_an_sdk() {
    let flags = "tree --locked --package corebox --target aarch64-apple-darwin --edges normal --prefix none";
    let tree =
        Program::new(env!("CARGO")).args(flags.split(' ')).run(Duration::from_mins(5)).unwrap();
    assert!(tree.contains("\nring "), "{tree}");

    let words = [
        "netlink",
        "mimalloc",
        "core-foundation",
        "security-framework",
        "system-configuration",
        "objc",
    ];
    let is_unfit =
        |line: &&str| words.iter().any(|word| line.split(' ').take(1).any(|it| it.contains(word)));
    assert_eq!(tree.lines().filter(is_unfit).collect::<BTreeSet<_>>(), BTreeSet::new());
}

#[test]
fn libraries_have_allowed_licences() {
    let packages = Metadata::read().packages.into_iter();
    let wrong = packages.filter(|package| !package.license.as_deref().is_some_and(is_allowed));
    let wrong: Vec<_> = wrong.map(|package| (package.name, package.license)).collect();
    assert_eq!(wrong, []);
}

#[test]
fn doubled_libraries_are_those_of_the_list() {
    let mut versions = BTreeMap::<String, u32>::new();
    for package in Metadata::read().packages {
        *versions.entry(package.name).or_default() += 1;
    }
    let doubled = versions.iter().filter(|(_, count)| **count > 1).map(|(name, _)| name.as_str());
    assert_eq!(doubled.collect::<Vec<_>>(), DOUBLED.split_whitespace().collect::<Vec<_>>());
}

#[test]
fn one_choice_must_have_only_allowed_licences() {
    for good in ["MIT", "GPL-2.0 OR MIT", "MIT/Apache-2.0", "(GPL-2.0 OR MIT) AND ISC"] {
        assert!(is_allowed(good), "{good}");
    }
    for bad in ["", "GPL-2.0", "MIT AND LGPL-3.0", "(MIT OR ISC) AND GPL-2.0"] {
        assert!(!is_allowed(bad), "{bad}");
    }
}

/// Returns `true` if each part between the `AND`s of an SPDX expression offers an allowed licence.
fn is_allowed(expression: &str) -> bool {
    let is_listed = |word| LICENCES.split(' ').any(|licence| licence == word);
    expression.split(" AND ").all(|part| part.split([' ', '/', '(', ')']).any(is_listed))
}
