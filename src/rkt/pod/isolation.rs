//! Capabilities and system calls of an app. Pure.

use std::collections::BTreeSet;

use rustix::thread::CapabilitySet;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::error::{Result, failure};
use base::board::Board;

/// Those of Docker without `MKNOD`, because nothing filters the use of devices.
const CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL NET_BIND_SERVICE NET_RAW \
    SETFCAP SETGID SETPCAP SETUID SYS_CHROOT";

/// System calls that are refused, unless the app has the capability before them.
const REFUSED: [(&str, &str); 9] = [
    (
        "",
        "add_key keyctl request_key io_uring_setup io_uring_enter io_uring_register kexec_file_load \
         kexec_load swapoff swapon userfaultfd uselib ustat sysfs _sysctl vm86 vm86old move_pages migrate_pages",
    ),
    (
        "SYS_ADMIN",
        "bpf clone clone3 fanotify_init fsconfig fsmount fsopen fspick lookup_dcookie mount mount_setattr \
         move_mount open_tree perf_event_open pivot_root quotactl quotactl_fd setns umount umount2 unshare",
    ),
    ("SYS_MODULE", "delete_module finit_module init_module"),
    ("SYS_BOOT", "reboot"),
    ("SYS_TIME", "clock_settime settimeofday stime"),
    ("SYS_RAWIO", "ioperm iopl"),
    ("SYS_PACCT", "acct"),
    ("SYSLOG", "syslog"),
    ("DAC_READ_SEARCH", "open_by_handle_at"),
];

/// Rights of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Isolation {
    /// Names without `CAP_`.
    pub(crate) capabilities: BTreeSet<String>,
    /// `None` if all system calls are allowed.
    pub(crate) filter: Option<Filter>,
    /// `true` if the dangerous parts of `/proc` and `/sys` are hidden or read-only.
    pub(crate) masks_paths: bool,
}

/// Changes of the usual seccomp filter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Filter {
    allowed: BTreeSet<String>,
    refused: BTreeSet<String>,
    /// Error of the calls in `refused`. Without one they end the app.
    errno: Option<i32>,
}

pub(crate) fn usual_capabilities() -> BTreeSet<String> {
    CAPABILITIES.split(' ').map(str::to_owned).collect()
}

pub(crate) fn all_capabilities() -> BTreeSet<String> {
    CapabilitySet::all().iter_names().map(|(name, _)| name.to_owned()).collect()
}

/// Parses a list of capabilities.
pub(crate) fn capabilities(list: &str) -> Result<Vec<String>> {
    let parse = |word: &str| {
        let name = word.trim().to_uppercase().trim_start_matches("CAP_").to_owned();
        CapabilitySet::from_name(&name)
            .map(|_| name)
            .ok_or_else(|| failure!("`{word}` is not a capability"))
    };
    list.split(',').map(parse).collect()
}

impl Filter {
    /// Parses the value of `--seccomp`. Returns `None` for no filter.
    pub(crate) fn parse(text: &str) -> Result<Option<Self>> {
        let mut mode = "";
        let mut errno = None;
        let mut sets = Vec::new();
        let mut calls = BTreeSet::new();
        for word in text.split(',') {
            match word.split_once('=') {
                Some(("mode", value)) => mode = value,
                Some(("errno", "EPERM")) => errno = Some(libc::EPERM),
                Some(("errno", "EACCES")) => errno = Some(libc::EACCES),
                Some(("errno", "ENOSYS")) => errno = Some(libc::ENOSYS),
                Some(("errno", "ENOTSUP" | "EOPNOTSUPP")) => errno = Some(libc::ENOTSUP),
                Some(_) => return Err(failure!("`{word}` is not supported")),
                None if word.starts_with('@') => sets.push(word),
                None => drop(calls.insert(word.to_owned())),
            }
        }
        match (mode, &sets[..]) {
            ("retain", ["@appc.io/all"]) => Ok(None),
            ("retain", ["@docker/default-whitelist" | "@rkt/default-whitelist"]) => {
                Ok(Some(Self { allowed: calls, ..Self::default() }))
            }
            ("remove", [] | ["@docker/default-blacklist" | "@rkt/default-blacklist"]) => {
                Ok(Some(Self { refused: calls, errno, ..Self::default() }))
            }
            _ => Err("write `mode=remove,CALL…`, `mode=retain,@rkt/default-whitelist,CALL…` \
                or `mode=retain,@appc.io/all`"
                .into()),
        }
    }

    /// Returns `true` if the user has named calls to refuse. crun passes over unknown names unless it is told not to.
    pub(super) fn is_strict(&self) -> bool {
        !self.refused.is_empty()
    }

    /// Returns the filter as the runtime specification writes it.
    pub(super) fn rules(&self, capabilities: &BTreeSet<String>) -> Value {
        let groups = REFUSED.iter().filter(|(needed, _)| !capabilities.contains(*needed));
        let mut calls: BTreeSet<_> =
            groups.flat_map(|(_, calls)| calls.split_ascii_whitespace()).collect();
        calls.retain(|call| !self.allowed.contains(*call) && !self.refused.contains(*call));
        let refuse = |names: Value, errno| json!({"names": names, "action": "SCMP_ACT_ERRNO", "errnoRet": errno});
        let mut rules = Vec::new();
        // Only a new user namespace needs no capability.
        if calls.remove("clone") {
            let mut rule = refuse(json!(["clone"]), libc::EPERM);
            let flag = libc::CLONE_NEWUSER;
            rule["args"] =
                json!([{"index": 0, "value": flag, "valueTwo": flag, "op": "SCMP_CMP_MASKED_EQ"}]);
            rules.push(rule);
        }
        // A filter cannot read its flags. On this error the C library uses `clone`.
        if calls.remove("clone3") {
            rules.push(refuse(json!(["clone3"]), libc::ENOSYS));
        }
        rules.push(refuse(json!(calls), libc::EPERM));
        if !self.refused.is_empty() {
            let kill = || json!({"names": self.refused, "action": "SCMP_ACT_KILL_PROCESS"});
            rules.push(self.errno.map_or_else(kill, |errno| refuse(json!(self.refused), errno)));
        }
        let architectures = match Board::OWN {
            Board::Amd64 => ["SCMP_ARCH_X86_64", "SCMP_ARCH_X86"],
            Board::Arm64 => ["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"],
        };
        json!({"defaultAction": "SCMP_ACT_ALLOW", "architectures": architectures, "syscalls": rules})
    }
}
