//! Process 1 of an app, and the signal that stops it. Pure.

use serde::{Deserialize, Serialize};

use crate::image::oci::Settings;

/// Debian's tini, and its path in an app.
pub(super) const TINI: &str = "/usr/bin/tini-static";
pub(super) const TINI_INSIDE: &str = "/dev/init";

/// Names of the signals 1 to 31 on x86-64 and arm64.
const SIGNALS: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP \
    TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";
/// Real-time signals as glibc and Docker number them.
const RTMIN: i32 = 34;
const RTMAX: i32 = 64;
/// Signal that shuts systemd down. `SIGTERM` would restart it.
const HALT: i32 = RTMIN + 3;

/// Process 1 of an app.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Init {
    /// tini. It reaps orphans, and forwards the signals that a process 1 without a handler would ignore.
    #[default]
    Tini,
    /// The app's program.
    Program,
    /// The same, with the writable cgroup and `/run` that systemd needs.
    Systemd,
}

impl Init {
    /// Recognizes the programs that refuse to run as another process. `flag` is the value of `--init`.
    pub(super) fn choose(flag: Option<bool>, program: &str, image: &Settings) -> Self {
        let name = program.rsplit('/').next().unwrap_or(program);
        let is_system_init = program.ends_with("/sbin/init");
        let is_init = is_system_init
            || program == "/init"
            || ["systemd", "s6-svscan", "runit-init"].contains(&name);
        // An entry point script may end in systemd.
        let may_be_systemd = is_system_init || signal(&image.stop_signal) == Some(HALT);
        if flag.unwrap_or(!is_init) {
            Self::Tini
        } else if name == "systemd" || may_be_systemd && image.has_systemd {
            Self::Systemd
        } else {
            Self::Program
        }
    }

    /// Returns the words before the app's command.
    pub(super) const fn prefix(self) -> &'static [&'static str] {
        match self {
            // With `-p`, the app ends if crun is killed.
            Self::Tini => &[TINI_INSIDE, "-p", "SIGKILL", "--"],
            Self::Program | Self::Systemd => &[],
        }
    }

    /// Returns the number of an image's `StopSignal`.
    pub(super) fn stop_signal(self, name: &str) -> Option<i32> {
        match self {
            _ if !name.is_empty() => signal(name),
            Self::Systemd => Some(HALT),
            Self::Tini | Self::Program => Some(libc::SIGTERM),
        }
    }

    /// Returns `true` if a signal to process 1 would not reach the app's program.
    pub(super) fn swallows(self, signal: i32) -> bool {
        use libc::{
            SIGABRT, SIGBUS, SIGCHLD, SIGFPE, SIGILL, SIGSEGV, SIGSTOP, SIGSYS, SIGTRAP, SIGTTIN,
            SIGTTOU,
        };
        let of_tini = [
            SIGABRT, SIGBUS, SIGCHLD, SIGFPE, SIGILL, SIGSEGV, SIGSTOP, SIGSYS, SIGTRAP, SIGTTIN,
            SIGTTOU,
        ];
        self == Self::Tini && of_tini.contains(&signal)
    }
}

fn signal(name: &str) -> Option<i32> {
    let name = name.to_uppercase();
    let name = name.trim_start_matches("SIG");
    let real_time = |word: &str, base: i32| match name.strip_prefix(word)? {
        "" => Some(base),
        offset => base.checked_add(offset.parse().ok()?),
    };
    let named = (1..).zip(SIGNALS.split(' ')).find(|(_, known)| *known == name);
    let number = named.map(|(number, _)| number).or(name.parse().ok());
    let number = number.or(real_time("RTMIN", RTMIN)).or(real_time("RTMAX", RTMAX))?;
    Some(if (1..=RTMAX).contains(&number) { number } else { libc::SIGTERM })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_signal_is_read_in_each_spelling() {
        let names = ["", "SIGABRT", "cont", "SIGSYS", "37", "SIGRTMIN+3", "RTMAX-1", "RTMIN"];
        let numbers = [libc::SIGTERM, libc::SIGABRT, libc::SIGCONT, libc::SIGSYS, 37, 37, 63, 34];
        assert_eq!(names.map(|name| Init::Tini.stop_signal(name)), numbers.map(Some));
        assert_eq!(Init::Tini.stop_signal("SIGNAL"), None);
    }

    #[test]
    fn known_init_programs_become_process_1() {
        let plain = &Settings::default();
        let systemd =
            &Settings { has_systemd: true, stop_signal: "37".to_owned(), ..Settings::default() };
        for (flag, program, image, init) in [
            (None, "/app/init", plain, Init::Tini),
            (None, "/init", plain, Init::Program),
            (None, "/sbin/init", plain, Init::Program),
            (None, "/sbin/init", systemd, Init::Systemd),
            (None, "/entry.sh", systemd, Init::Tini),
            (Some(false), "/entry.sh", systemd, Init::Systemd),
            (Some(false), "/entry.sh", plain, Init::Program),
            (Some(true), "/init", plain, Init::Tini),
        ] {
            assert_eq!(Init::choose(flag, program, image), init, "{program}");
        }
    }
}
