//! A stranger's computer, in namespaces that have no way out. `computer.sh` sets it up.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempDir;
use testbed::error::{LabError, chain};
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::progress::say;
use testbed::wait;

/// Id of the user who calls `sudo`.
pub(super) const USER: u32 = 61_000;
/// Timeout for the computer's own start and end.
const SETUP_TIMEOUT: Duration = Duration::from_mins(3);

pub(super) struct Computer {
    /// Declared first, so that the processes end before their files are removed.
    init: RunningProgram,
    scratch: TempDir,
    /// Home directory of [`USER`].
    home: TempDir,
    /// Timeout for a command or a wait.
    pub(super) timeout: Duration,
}

impl Computer {
    /// Starts the computer. This thread and its programs are on its network from now on.
    pub(super) fn start(timeout: Duration) -> Self {
        let scratch = tempfile::tempdir_in(checkout().join("target")).unwrap();
        let home = tempfile::tempdir_in("/tmp").unwrap();
        std::fs::create_dir(home.path().join(".checkout")).unwrap();
        std::os::unix::fs::chown(&home, Some(USER), Some(USER)).unwrap();

        let log = scratch.path().join("computer.log");
        let init = Program::line("unshare --net --mount --pid --kill-child --mount-proc sh -c")
            .args([include_str!("computer.sh"), "computer.sh"])
            .args([&checkout(), scratch.path()])
            .start(Lifetime::Owned, &log)
            .unwrap();
        wait_for_text(&log, "listening on", SETUP_TIMEOUT);

        let network = File::open(format!("/proc/{}/ns/net", init.id())).unwrap();
        rustix::thread::move_into_link_name_space(network.as_fd(), None).unwrap();
        Self { init, scratch, home, timeout }
    }

    pub(super) fn scratch(&self) -> &Path {
        self.scratch.path()
    }

    /// Returns a script that runs in the checkout, as after `sudo`. It finds [`Self::scratch`] in `$SCRATCH`.
    pub(super) fn program(&self, script: &str) -> Program {
        let user = USER.to_string();
        let shell = self.enter().args(["env", "-C"]).arg(checkout()).args(["bash", "-euc", script]);
        shell.env("SUDO_UID", &user).env("SUDO_GID", &user).env("SCRATCH", self.scratch())
    }

    pub(super) fn root(&self, script: &str) -> String {
        self.program(script).run(self.timeout).unwrap()
    }

    /// Runs a script of root that must fail for this reason.
    pub(super) fn refuses(&self, script: &str, reason: &str) {
        let ended = self.program(script).finish(self.timeout).unwrap();
        assert!(!ended.status.success() && ended.stderr.contains(reason), "{script}: {ended:?}");
    }

    /// Runs a script without root.
    pub(super) fn as_user(&self, uid: u32, script: &str) -> Result<String, LabError> {
        let runner = checkout().join("testbed/suites/nodes/playground/as-user.sh");
        let shell = self.enter().args(["unshare", "--mount", "sh"]).args([
            &runner,
            &checkout(),
            self.home.path(),
        ]);
        shell.args([&uid.to_string(), script]).run(self.timeout)
    }

    /// Repeats a script of [`USER`] until it succeeds.
    pub(super) fn until(&self, script: &str) -> String {
        let run = || self.as_user(USER, script).map_err(|error| chain(&error));
        wait::until("a script of the user", self.timeout, run).unwrap()
    }

    /// Returns its interfaces, routes and firewall rules.
    pub(super) fn network(&self) -> String {
        self.root(
            "ip addr; ip route show table all; nft list ruleset; cat /proc/sys/net/ipv4/ip_forward",
        )
    }

    /// Returns its running processes, its namespaces, the mounts in which a lab could be, and the files of its labs.
    pub(super) fn resources(&self) -> Vec<String> {
        let listed = self.root(
            r#"for stat in /proc/[0-9]*/stat; do
                read -r _ name state _ < $stat || continue
                [ $state = Z ] || echo $name
            done
            ip netns
            findmnt -lno TARGET | grep -e "^$PWD" -e ^/run/systemd/nspawn | sort -u
            find target/lab -maxdepth 1 -name 'cb*' -o -name env -o -name 'probe.*'"#,
        );

        let mut lines: Vec<_> = listed.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }

    /// Waits until it has only these resources again. A killed process needs a moment to end.
    pub(super) fn returns_to(&self, before: &[String]) {
        let look = || {
            let now = self.resources();
            if now == before { Ok(()) } else { Err(now.join(" ")) }
        };
        wait::until(&format!("only {}", before.join(" ")), SETUP_TIMEOUT, look).unwrap();
    }

    fn enter(&self) -> Program {
        let pid = self.init.id();
        Program::line(&format!(
            "nsenter --target {pid} --net --mount --pid=/proc/{pid}/ns/pid_for_children"
        ))
    }
}

impl Drop for Computer {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let save = "exec 2>&1; set +e; cargo xtask status
            for node in 1 2 3; do cargo xtask logs $node > \"$SCRATCH\"/node$node.log; done";
        // Cgroups would outlast the namespaces.
        for script in [save, "cargo xtask down"] {
            say(&self.program(script).run(SETUP_TIMEOUT).unwrap_or_else(|error| chain(&error)));
        }
        self.scratch.disable_cleanup(true);
        say(&format!("the logs are in {}", self.scratch().display()));
    }
}

pub(super) fn wait_for_text(log: &Path, text: &str, timeout: Duration) {
    let look = || {
        let written = std::fs::read_to_string(log).unwrap_or_default();
        if written.contains(text) { Ok(()) } else { Err(written) }
    };
    wait::until_exactly(text, timeout, look).unwrap();
}

fn checkout() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().unwrap()
}
