//! Targets and metrics for Prometheus. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::overview::{Machine, Overview};
use crate::promises::Verdict;
use crate::stacks::ServiceState;
use base::host::conditions::DiskUse;
use base::metrics::{Kind, Page, label};
use base::url::Url;
use fleet_api::wire::events::Attendance;
use rpc::wire::requests::{Counts, service_of};

/// Path of a machine's metrics, before its id.
pub(crate) const MACHINES: &str = "/metrics/machines/";

/// Returns the answer for HTTP service discovery. `own` is the exporter's address, as Prometheus reaches it.
pub(crate) fn targets(overview: &Overview, own: &str) -> Value {
    let members = overview.members.iter().filter_map(|member| {
        let origin = member.url.parse::<Url>().ok()?.origin;
        let labels =
            json!({"job": "etcd", "member": member.name, "__scheme__": origin.http_scheme()});
        Some(json!({"targets": [origin.host_header()], "labels": labels}))
    });
    let expected = overview.machines.iter().filter(|it| it.attendance != Attendance::Left);
    let machines = expected.map(|machine| {
        let labels = json!({
            "job": "machine",
            "instance": machine.name,
            "machine_id": machine.id,
            "__metrics_path__": format!("{MACHINES}{}", machine.id),
        });
        json!({"targets": [own], "labels": labels})
    });
    members.chain(machines).collect()
}

/// Returns the page of the cluster. During an outage it has only that, since old values would pass for current ones.
pub(crate) fn of_cluster(overview: &Overview) -> String {
    let mut page = Page::default();
    let is_current = overview.outage.is_none();
    let about = "1 if the store answers with a quorum.";
    page.one(Kind::Gauge, "corebox_store_available", about, u8::from(is_current));
    if !is_current {
        return page.into_text();
    }
    let mut gauge = |name: &str, about, samples: Vec<(String, u64)>| {
        page.family(Kind::Gauge, &format!("corebox_{name}"), about, samples);
    };
    let one = |value: usize| vec![(String::new(), value as u64)];
    let areas = overview
        .areas
        .iter()
        .map(|it| (label("area", it.promise.name()), it.problems.len() as u64));
    gauge("problems", "Problems of `corebox status`.", areas.collect());
    let verdicts = overview.areas.iter().flat_map(|row| {
        Verdict::ALL.map(|verdict| {
            let labels = [label("area", row.promise.name()), label("verdict", verdict.name())];
            (labels.join(","), u64::from(row.verdict() == verdict))
        })
    });
    gauge("promise", "1 for the verdict that a promise has.", verdicts.collect());
    let seen = overview
        .areas
        .iter()
        .filter_map(|row| Some((label("area", row.promise.name()), row.seen_at?.as_secs())));
    gauge("promise_evidence_timestamp_seconds", "Time of its oldest evidence.", seen.collect());
    gauge("members", "Members of the store.", one(overview.members.len()));
    let healthy = overview.members.iter().filter(|member| member.is_healthy).count();
    gauge("members_healthy", "Members that are up to date.", one(healthy));
    gauge("units_unplaced", "Units that wait for a machine.", one(overview.unplaced_units));
    let blocked = overview.reboots.iter().filter(|reboot| reboot.trouble.is_some()).count();
    gauge(
        "reboots_stuck",
        "Machines that keep the reboot lock, and so stop updates.",
        one(blocked),
    );
    let backup = overview.last_backup.map(|time| (String::new(), time));
    gauge("backup_timestamp_seconds", "Time of the store's last backup.", Vec::from_iter(backup));

    let stacks = overview.data_backups.iter().map(|it| (label("stack", &it.stack), it));
    let times = stacks.clone().filter_map(|(labels, it)| Some((labels, it.last?)));
    gauge(
        "data_backup_timestamp_seconds",
        "Time of the last whole backup of its data.",
        times.collect(),
    );
    let planned = stacks.filter(|(_, it)| it.every > 0);
    let due =
        planned.map(|(labels, it)| (labels, it.last.unwrap_or(0).max(it.since) + 2 * it.every));
    gauge(
        "data_backup_overdue_timestamp_seconds",
        "Time at which it has missed two backups.",
        due.collect(),
    );

    let services = |value: fn(&ServiceState) -> usize| {
        let all = overview.services.iter();
        all.map(|it| (label("service", &it.short_name), value(it) as u64)).collect()
    };
    // A job is healthy only when it is done.
    let wanted = services(|it| if it.service.is_job { 0 } else { it.service.wanted });
    gauge("service_instances_wanted", "Instances that it should have; 0 for a job.", wanted);
    gauge("service_instances_healthy", "Its healthy instances.", services(|it| it.service.healthy));
    let about = "1 if its last deploy has failed, and no command has followed.";
    gauge("service_deploy_failed", about, services(|it| it.service.has_returned.into()));
    gauge(
        "service_restarts",
        "Restarts of its present instances.",
        services(|it| it.restarts as usize),
    );
    gauge(
        "service_image_outdated",
        "1 if its tag has a newer image.",
        services(|it| it.image_update.is_some().into()),
    );
    let loads = overview
        .services
        .iter()
        .filter_map(|it| Some((label("service", &it.short_name), it.load?)));
    let memory = loads.clone().map(|(labels, load)| (labels, u64::from(load.memory) << 10));
    gauge("service_memory_bytes", "Memory of its containers.", memory.collect());

    let certificates = overview.certificates.iter().map(|it| (label("name", &it.name), it));
    let issued = certificates.clone().filter(|(_, it)| it.not_after > 0);
    let ends = issued.map(|(labels, it)| (labels, it.not_after));
    gauge("certificate_expiry_timestamp_seconds", "End of a certificate.", ends.collect());
    let failing = certificates.map(|(labels, it)| (labels, (!it.failure.is_empty()).into()));
    gauge("certificate_failing", "1 if the last order has failed.", failing.collect());

    let cores = loads.map(|(labels, load)| (labels, f64::from(load.cpu) / 1_000.0));
    page.family(
        Kind::Gauge,
        "corebox_service_cpu_cores",
        "Cores that its containers keep busy.",
        cores,
    );
    page.into_text()
}

/// Returns the counts of a machine's balancer.
pub(crate) fn of_routes(totals: &BTreeMap<String, Counts>) -> String {
    let labels =
        |route: &str| [label("service", service_of(route)), label("route", route)].join(",");
    let classes = totals.iter().flat_map(|(route, counts)| {
        (1..)
            .zip(counts.classes)
            .map(|(class, count)| (format!("{},class=\"{class}xx\"", labels(route)), count))
    });
    let latencies = totals
        .iter()
        .map(|(route, it)| (labels(route), &it.latencies[..], Duration::from_micros(it.micros)));

    let mut page = Page::default();
    page.family(
        Kind::Counter,
        "corebox_route_responses_total",
        "Responses by their class.",
        classes,
    );
    let family = ("corebox_route_latency_seconds", "Time until the head of a response.");
    page.counted_histograms(family, &Counts::bounds(), latencies);
    page.into_text()
}

/// Returns the page of a machine and its daemons.
pub(crate) fn of_machine(machine: &Machine) -> String {
    let mut page = Page::default();
    let mut gauge = |name: &str, about, value: f64| {
        page.one(Kind::Gauge, &format!("corebox_machine_{name}"), about, value);
    };
    let is_present = machine.attendance == Attendance::Present;
    gauge("present", "1 if it is registered.", u8::from(is_present).into());
    if !is_present {
        return page.into_text();
    }
    let conditions = &machine.conditions;
    gauge("drained", "1 if it takes no units.", u8::from(machine.is_drained).into());
    let is_right = !conditions.clock_unsynchronized;
    gauge("clock_synchronized", "1 if NTP keeps its clock.", u8::from(is_right).into());
    let kills =
        conditions.oom_kills.map_or(0, |kills| u32::try_from(kills.count).unwrap_or(u32::MAX));
    gauge("recent_oom_kills", "OOM kills since the last hour without any.", kills.into());
    if let Some(hours) = conditions.filling_disks.iter().map(|disk| disk.hours).min() {
        let about = "Time until a disk is full, if that is within a day.";
        gauge("disk_full_in_seconds", about, f64::from(hours) * 3_600.0);
    }
    if let Some(usage) = machine.usage {
        let full = conditions.full_disks.iter().map(DiskUse::percent);
        let ratio = |percent: u8| f64::from(percent) / 100.0;
        gauge("cpu_used_ratio", "Use of its CPUs.", ratio(usage.cpu));
        gauge("memory_used_ratio", "Memory that the kernel cannot free.", ratio(usage.memory));
        gauge("disk_used_ratio", "Use of its fullest disk.", ratio(full.fold(usage.disk, u8::max)));
    }
    let labels =
        [("role", machine.role), ("version", &machine.os_version), ("address", &machine.address)];
    let labels = labels.map(|(name, value)| label(name, value)).join(",");
    page.family(Kind::Gauge, "corebox_machine_info", "Its role and version.", [(labels, 1)]);
    let daemons =
        machine.daemons.iter().map(|(name, works)| (label("daemon", name), u8::from(*works)));
    page.family(Kind::Gauge, "corebox_daemon_up", "0 if a started daemon has failed.", daemons);
    page.into_text()
}
