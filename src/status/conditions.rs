//! The promises `resources` and `clocks`: full and filling disks, OOM kills and unsynchronized clocks of all machines. Pure.

use crate::names::{Names, listed};
use crate::promises::{Promise, Row};
use base::clock::Timestamp;
use base::host::conditions::{Conditions, FillingDisk, NEARLY_FULL_PERCENT, OomKills};
use fleet_api::wire::api::MachineConditions;
use rpc::wire::report::sentence;

/// Findings about the machine on which the command runs.
#[derive(Default)]
pub(crate) struct ThisMachine {
    pub(crate) id: String,
    pub(crate) conditions: Conditions,
    pub(crate) oom_kills_since_boot: u64,
}

/// Joins the findings about this machine, if it is one of the cluster, with fleet's about all of them.
pub(crate) fn rows(
    this: Option<ThisMachine>,
    reported: Option<&[MachineConditions]>,
    names: &Names,
    seen_at: Timestamp,
) -> [Row; 2] {
    let has_fleet = reported.is_some();
    let this = this.unwrap_or_default();
    let (own, others): (Vec<_>, Vec<_>) =
        reported.into_iter().flatten().partition(|machine| machine.machine_id == this.id);
    // Only fleet has the history that these need.
    let Conditions { filling_disks, oom_kills, .. } =
        own.first().map_or_default(|own| own.conditions.clone());
    let mut machines = vec![(
        "this machine",
        String::new(),
        Conditions { filling_disks, oom_kills, ..this.conditions },
    )];
    machines.extend(others.into_iter().map(|other| {
        let host = if other.primary_ip.is_empty() { &other.machine_id } else { &other.primary_ip };
        (names.of(&other.machine_id), format!("ssh core@{host} "), other.conditions.clone())
    }));

    let mut resources = Row::seen(Promise::Resources, "", seen_at);
    for (name, ssh, conditions) in &machines {
        for disk in &conditions.full_disks {
            // A worker may report any text, and the operator's shell gets the command.
            let is_plain =
                disk.path.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'/');
            let path = if is_plain { &disk.path } else { "" };
            let command = format!("{ssh}df -h --output=source,size,pcent,ipcent,target {path}");
            resources.problem(format!("{name}: {disk}"), command);
        }
        for FillingDisk { path, hours } in &conditions.filling_disks {
            let time = if *hours <= 1 { "an hour".to_owned() } else { format!("{hours} hours") };
            resources.problem(
                sentence(&format!(
                    "{name}: the disk of {path} will be full within {time}, if it keeps growing"
                )),
                "corebox stats --all",
            );
        }
        if let Some(OomKills { count, last }) = conditions.oom_kills {
            let last = Timestamp::from_secs(last).rfc3339();
            resources.problem(
                format!("{name}: {count} killed for lack of memory (OOM), the last at {last}"),
                format!("{ssh}journalctl -k --grep Killed"),
            );
        }
    }
    let having = |rule: fn(&Conditions) -> bool| -> Vec<&str> {
        machines
            .iter()
            .filter(|(.., conditions)| rule(conditions))
            .map(|(name, ..)| *name)
            .collect()
    };
    let disks = match &having(|conditions| !conditions.full_disks.is_empty())[..] {
        [] if has_fleet => format!("disks are below {NEARLY_FULL_PERCENT} %"),
        [] => format!("this machine's disks are below {NEARLY_FULL_PERCENT} %"),
        full => format!("a nearly full disk on {}", listed(full)),
    };
    resources.summary = match &having(|conditions| conditions.oom_kills.is_some())[..] {
        [] if has_fleet => format!("{disks}; no OOM kills in the last hour"),
        [] => format!("{disks}; {} OOM kills since this machine's boot", this.oom_kills_since_boot),
        short => format!("{disks}; OOM kills on {}", listed(short)),
    };
    // A remark only: a cluster without a way to an NTP server works.
    let clocks = match &having(|conditions| conditions.clock_unsynchronized)[..] {
        [] if has_fleet => "none is unsynchronized".to_owned(),
        [] => "this machine's is not unsynchronized".to_owned(),
        wrong => {
            format!("not synchronized on {}; see `timedatectl timesync-status`", listed(wrong))
        }
    };
    [resources, Row::seen(Promise::Clocks, clocks, seen_at)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::host::conditions::DiskUse;

    #[expect(clippy::unnecessary_wraps, reason = "it is the argument of `rows`")]
    fn this(conditions: Conditions) -> Option<ThisMachine> {
        Some(ThisMachine { id: "me".to_owned(), conditions, oom_kills_since_boot: 3 })
    }

    fn full() -> Conditions {
        let disk = DiskUse { path: "/".into(), bytes_percent: 100, ..DiskUse::default() };
        Conditions { full_disks: vec![disk], ..Conditions::default() }
    }

    #[test]
    fn each_machine_is_named_once_with_its_cause() {
        let killed = Conditions { oom_kills: Some(OomKills { count: 2, last: 0 }), ..full() };
        let late = Conditions { clock_unsynchronized: true, ..full() };
        let reported = [("me", "10.0.0.1", killed), ("other", "10.0.0.2", late)].map(
            |(id, address, conditions)| MachineConditions {
                machine_id: id.into(),
                primary_ip: address.into(),
                conditions,
            },
        );
        let [resources, clocks] =
            rows(this(Conditions::default()), Some(&reported), &Names::default(), Timestamp::EPOCH);
        assert_eq!(
            resources.texts(),
            [
                "this machine: 2 killed for lack of memory (OOM), the last at 1970-01-01T00:00:00Z",
                "other: the disk of / is 100 % full"
            ]
        );
        assert!(resources.problems[1].command.starts_with("ssh core@10.0.0.2 df "));
        assert!(clocks.summary.starts_with("not synchronized on other;"), "{clocks:?}");
        assert_eq!(clocks.problems, []);
    }

    #[test]
    fn reported_path_is_no_shell_code() {
        let mut conditions = full();
        conditions.full_disks[0].path = "/; reboot".into();
        let [resources, _] = rows(this(conditions), None, &Names::default(), Timestamp::EPOCH);
        assert!(!resources.problems[0].command.contains("reboot"), "{resources:?}");
    }

    #[test]
    fn own_disk_is_named_without_fleet() {
        let [resources, _] = rows(this(full()), None, &Names::default(), Timestamp::EPOCH);
        assert_eq!(resources.problems.len(), 1);
        assert_eq!(
            resources.summary,
            "a nearly full disk on this machine; 3 OOM kills since this machine's boot"
        );
    }
}
