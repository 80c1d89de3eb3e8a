//! Root for single steps. The compiler still runs as the user, who keeps its files.

use std::io::IsTerminal as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::run::{Invocation, say};

/// Interval at which the permission is renewed. `sudo` forgets a password after 5 or 15 minutes.
const RENEWAL: Duration = Duration::from_mins(1);

/// Variables that `sudo` would remove, and that root's steps need.
const KEPT: [&str; 4] = ["http_proxy", "https_proxy", "no_proxy", "COREBOX_ACCEL"];

/// Reason for a verb that got no root.
pub(crate) const REFUSED: &str = "it needs root, or `sudo` with a terminal for its password";

static IS_ALLOWED: AtomicBool = AtomicBool::new(false);

/// Returns `true` if this process is root.
pub(crate) fn is_root() -> bool {
    std::fs::read_to_string("/proc/self/status").is_ok_and(|status| {
        let line = status.lines().find_map(|line| line.strip_prefix("Uid:"));
        line.and_then(|ids| ids.split_whitespace().nth(1)).is_some_and(|id| id == "0")
    })
}

/// Returns `true` if [`Invocation::privileged`] commands run as root.
pub(crate) fn has_root() -> bool {
    IS_ALLOWED.load(Ordering::Relaxed) || is_root()
}

/// Asks `sudo` for root, and returns [`has_root`]. Only a terminal is asked for a password.
pub(crate) fn ask(reason: &str) -> bool {
    if has_root() {
        return true;
    }
    if !Invocation::line("sudo --version").silently() {
        return false;
    }

    say(&format!("using `sudo` {reason}"));
    let is_allowed = || Invocation::line("sudo --non-interactive true").silently();
    let accepts_password =
        || std::io::stdin().is_terminal() && Invocation::line("sudo true").run().is_ok();
    if !is_allowed() && !accepts_password() {
        return false;
    }

    IS_ALLOWED.store(true, Ordering::Relaxed);
    // The thread ends with the process.
    std::thread::spawn(|| {
        loop {
            std::thread::park_timeout(RENEWAL);
            Invocation::line("sudo --non-interactive --validate").silently();
        }
    });
    true
}

/// Returns the words that make a command root's, if `sudo` is in use. `NAME=VALUE` may follow them.
pub(crate) fn prefix() -> Option<Vec<String>> {
    // By name, since a proxy's URL may have a password, and `sudo` logs its command line.
    let kept = KEPT.into_iter().filter(|name| std::env::var_os(name).is_some());
    let options = kept.map(|name| format!("--preserve-env={name}"));
    let words = ["sudo".to_owned()].into_iter().chain(options).chain(["env".to_owned()]);
    IS_ALLOWED.load(Ordering::Relaxed).then(|| words.collect())
}

/// Lets all later commands run as the user again.
pub(crate) fn give_up() {
    IS_ALLOWED.store(false, Ordering::Relaxed);
}
