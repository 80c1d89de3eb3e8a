//! The suites, with their needs and their commands. `docs/testing.md` describes them.

use self::Tier::{Quick, Rest, Soak};
use self::Turn::{Alone, Background, Beside, Foreground, Idle, Late};
use super::soak;
use crate::board::Board;
use crate::build::{self, Build};
use crate::dist::Dist;
use crate::packages::Need;
use crate::run::{Failure, Invocation};
use crate::{clients, lints, macos, nextest, operate, peers, tour};

/// Test suite, or a part of one that has other needs.
#[derive(Debug)]
pub(super) struct Suite {
    /// `SUITE`, or `SUITE/PART`.
    pub(super) name: &'static str,
    pub(super) tier: Tier,
    pub(super) turn: Turn,
    pub(super) needs: &'static [Need],
    pub(super) run: Run,
}

/// Runs the tests whose names match the user's filters.
type Run = fn(&[&str]) -> Result<(), Failure>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tier {
    /// It needs neither root nor an installation.
    Quick,
    Rest,
    /// It runs only on request, since it takes eight hours or more.
    Soak,
}

/// Place of a suite in the run of a tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    /// It runs before the next suite.
    Foreground,
    /// It runs beside the next suites, since either it or they mostly wait.
    Beside,
    /// Its results do not depend on time, so it uses the CPU time that the later suites leave.
    Background,
    /// The same, with an even lower priority and a target directory of its own.
    Idle,
    /// It waits for the suites before it, and then runs beside the next one.
    Late,
    /// It needs all CPUs or measures time, so it waits for the suites before it that have the normal priority.
    Alone,
}

pub(super) const NODES: &[Need] =
    &[Need::Network, Need::Nodes, Need::Image, Need::Gateway, Need::Browser, Need::Podman];
const MACHINES: &[Need] = &[Need::Network, Need::Machines, Need::Image, Need::Drives];
const NETNS: &[Need] = &[Need::Network, Need::Plugins, Need::Faults, Need::Ignition, Need::Drives];
const KUBERNETES: &[Need] = &[Need::Network, Need::Nodes, Need::Image, Need::CondaForge];
const CHANNEL: &[Need] =
    &[Need::Network, Need::Feed, Need::Rclone, Need::Systemd, Need::CondaForge];
const PEERS: &[Need] = &[Need::Tools, Need::Archive, Need::Clients, Need::Sandbox];

/// Modules of `init` that call e2fsprogs.
const UNIT_EXT4: &str = "package(init)&test(/^(live|reserve|root_check)::/)";
/// Module of `os-image` that calls apt.
const UNIT_APT: &str = "package(os-image)&test(/^apt::/)";
/// Tests that `qemu-user` cannot run. It makes a `fork` of each `vfork`, so `posix_spawn` does not report a missing
/// program, and it lacks `SO_BINDTOIFINDEX`.
const NOT_EMULATED: &str = "test(=host::linux::tests::keeps_the_contract)|\
    test(errors_name_the_missing_program)|test(client_at_a_stop_is_served_or_refused)";
/// Tests of `sim` that take seconds.
const SIM_QUICK: &str = "test(/^(different_seeds|members_connect|members_heal|fenced_unit)/)";
/// Modules of `cli` that use user namespaces.
const CLI_SANDBOX: &str = "test(/^(trial|user_data)::/)";
/// Modules of `cluster` that use stock clients, real etcds or user namespaces.
const CLUSTER_PEERS: &str = "test(/^(client_port|differential|discovery|etcdctl_members|etcdctl_settings|fleet|\
    full_disk|installers|locks|proxy|released|security|settings|stock_clients|v3_snapshot|v3_stock)::/)";
/// Its other tests that take half a minute or more.
const CLUSTER_LONG: &str = "test(/^(catch_up::|doors::|trust::moving::rotation_ends)/)";

/// All suites in the order of a run. The fastest ones are first, so that most failures show early.
pub(super) const SUITES: &[Suite] = &[
    suite("check", Rest, Idle, &[Need::Lints, Need::Shellcheck], |cases| whole(lints::run, cases)),
    suite("tour/manual", Quick, Beside, &[Need::Tools], |cases| whole(operate::run, cases)),
    suite("unit", Quick, Foreground, &[], unit),
    suite("tidy", Quick, Foreground, &[], |cases| file("tidy", "all()", cases)),
    suite("cli", Quick, Foreground, &[], |cases| file("cli", &not(CLI_SANDBOX), cases)),
    suite("sim", Quick, Late, &[], |cases| file("sim", SIM_QUICK, cases)),
    suite("tour", Quick, Foreground, &[Need::Tools, Need::NoLab], |cases| whole(tour::walk, cases)),
    suite("cluster", Quick, Alone, &[Need::Tools], |cases| {
        file("cluster", &not(&[CLUSTER_PEERS, CLUSTER_LONG].join("|")), cases)
    }),
    suite("unit/ext4", Rest, Foreground, &[Need::Ext4], |cases| units(UNIT_EXT4, cases)),
    suite("unit/apt", Rest, Foreground, &[Need::Archive, Need::Sandbox], |cases| {
        units(UNIT_APT, cases)
    }),
    suite("cli/sandbox", Rest, Foreground, &[Need::Sandbox], |cases| {
        file("cli", CLI_SANDBOX, cases)
    }),
    suite("nodes", Rest, Beside, NODES, nodes),
    suite("cluster/peers", Rest, Foreground, PEERS, cluster_with_peers),
    suite("cluster/long", Rest, Foreground, &[Need::Tools], |cases| {
        file("cluster", CLUSTER_LONG, cases)
    }),
    suite("netns", Rest, Foreground, NETNS, |cases| file("netns", "all()", cases)),
    suite("channel", Rest, Foreground, CHANNEL, channel),
    suite("dist", Rest, Late, &[Need::Image, Need::Dist, Need::Network, Need::FileServer], dist),
    suite("kubernetes", Rest, Foreground, KUBERNETES, kubernetes),
    suite("sim/seeds", Rest, Background, &[], |cases| file("sim", &not(SIM_QUICK), cases)),
    suite("vm", Rest, Alone, MACHINES, machines),
    suite("cross/board", Soak, Alone, &[Need::Image, Need::Tools], other_board),
    suite("cross/macos", Soak, Alone, &[], |cases| {
        whole(|| macos::build(Build::Dev).map(drop), cases)
    }),
    suite("soak", Soak, Alone, MACHINES, |cases| soak::run(Build::Dev, cases)),
];

/// `soak` with the program of `cargo xtask dist`.
pub(super) const SOAK_OF_RELEASE: Suite =
    suite("soak", Soak, Alone, MACHINES, |cases| soak::run(Build::Release, cases));

pub(super) const fn suite(
    name: &'static str,
    tier: Tier,
    turn: Turn,
    needs: &'static [Need],
    run: Run,
) -> Suite {
    Suite { name, tier, turn, needs, run }
}

impl Suite {
    /// Returns `true` for its own name, and for that of the suite that it is a part of.
    pub(super) fn is_named(&self, name: &str) -> bool {
        self.name == name || self.name.split('/').next() == Some(name)
    }
}

/// Runs a suite that has no named tests, which a filter could match.
fn whole(run: fn() -> Result<(), Failure>, cases: &[&str]) -> Result<(), Failure> {
    if cases.first().is_none_or(|word| word.starts_with('-')) {
        run()
    } else {
        Err(Failure::NoTests)
    }
}

fn not(filter: &str) -> String {
    format!("!({filter})")
}

fn nextest(selection: &str, cases: &[&str]) -> Result<(), Failure> {
    nextest::run(Build::Dev, selection, cases)
}

fn units(filter: &str, cases: &[&str]) -> Result<(), Failure> {
    nextest(&format!("--lib --bins --filterset {filter}"), cases)
}

fn unit(cases: &[&str]) -> Result<(), Failure> {
    units(&not(&[UNIT_EXT4, UNIT_APT].join("|")), cases)?;
    if cases.is_empty() {
        // nextest does not run doc tests.
        Invocation::cargo("test --quiet --workspace --doc").run()?;
    }
    Ok(())
}

/// Runs `unit` and `cli` of the other board in an emulator.
fn other_board(cases: &[&str]) -> Result<(), Failure> {
    let board = Board::OTHER;
    build::programs_for(board, &["corebox"])?;

    let what = format!("--lib --bins --test cli --no-fail-fast --filterset {}", not(NOT_EMULATED));
    let tests = nextest::command("run", &what).args(cases);
    let tests = tests.env("COREBOX_BIN", Build::Dev.program_for(board, "corebox"));
    board.emulated(board.targeted(tests)?)?.run()
}

/// Runs the cases of a file in `testbed/suites` that are not part of `soak`.
fn file(suite: &str, filter: &str, cases: &[&str]) -> Result<(), Failure> {
    build::programs(&["corebox"])?;
    nextest(&format!("--test {suite} --filterset {filter}&!test(soak_)"), cases)
}

fn cluster_with_peers(cases: &[&str]) -> Result<(), Failure> {
    install_peers()?;
    file("cluster", CLUSTER_PEERS, cases)
}

/// Installs the stock clients and the real etcds.
pub(super) fn install_peers() -> Result<(), Failure> {
    clients::install()?;
    peers::unpack()
}

fn nodes(cases: &[&str]) -> Result<(), Failure> {
    prepare_nodes()?;
    build::package()?;
    nextest("--test nodes --filterset !test(kubernetes::)&!test(soak_)", cases)
}

/// Builds and fetches all that `try` would, since its test has no network.
pub(super) fn prepare_nodes() -> Result<(), Failure> {
    peers::registry()?;
    peers::postgres()?;
    build::programs(&build::LOCAL_PROGRAMS)?;
    build::current_image(Build::Dev)
}

fn channel(cases: &[&str]) -> Result<(), Failure> {
    peers::s3()?;
    file("vm", "test(channel::)", cases)
}

/// Takes the steps of `cargo xtask dist` with the build of the other suites, and checks the files.
fn dist(cases: &[&str]) -> Result<(), Failure> {
    Dist::in_all_formats().build(Build::Dev)?;
    nextest("--test vm --filterset test(dist::files_)", cases)
}

fn kubernetes(cases: &[&str]) -> Result<(), Failure> {
    build::current_image(Build::Dev)?;
    build::lab_kubernetes(build::KUBERNETES[0])?;
    nextest("--test nodes --filterset test(kubernetes::)", cases)
}

fn machines(cases: &[&str]) -> Result<(), Failure> {
    images(Build::Dev)?;
    nextest("--test vm --filterset !test(soak_)&!test(dist::)&!test(channel::)", cases)
}

/// Builds the files that virtual machines boot and fetch.
pub(super) fn images(build: Build) -> Result<(), Failure> {
    peers::registry()?;
    build::current_image(build)?;
    build::next_image(build)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn quick_suites_need_no_installation() {
        let needs = SUITES.iter().filter(|suite| suite.tier == Quick).flat_map(|suite| suite.needs);
        for need in needs {
            assert!([Need::Tools, Need::NoLab].contains(need), "{need:?}");
        }
    }

    #[test]
    fn modules_with_peers_or_namespaces_are_not_quick() {
        let signs = r"peers\(\)|stock_etcdctl|stock_clients|python3|Sandbox|unshare|\bnamespace\(";
        for (suite, filter) in [("cli", CLI_SANDBOX), ("cluster", CLUSTER_PEERS)] {
            let files = Invocation::line(&format!("grep -rlE {signs} testbed/suites/{suite}"))
                .text()
                .unwrap();
            let found: BTreeSet<_> =
                files.lines().filter_map(|path| path.split(['/', '.']).nth(3)).collect();
            let listed = filter.split(['(', ')']).nth(2).unwrap().split('|').collect();
            assert_eq!(found, listed);
        }
    }
}
