//! Metrics of the update server.

use std::collections::BTreeMap;

use crate::omahad::known::Known;
use base::metrics::{Kind, Page};

/// Writes all metrics. `checks` is the number of requests since the start.
pub(super) fn write(known: &Known, offered: Option<&str>, checks: u64) -> String {
    let mut machines = BTreeMap::<_, u64>::new();
    for (_, machine) in known.machines.iter() {
        let of = (&*machine.group, &*machine.version, machine.stage);
        *machines.entry(of).or_default() += 1;
    }
    let samples = machines.iter().map(|((group, version, stage), count)| {
        let [group, version] = [group, version].map(|text| text.replace(['\\', '"', '\n'], "_"));
        let stage = stage.name();
        (format!("group=\"{group}\",version=\"{version}\",stage=\"{stage}\""), count)
    });
    let halted = known.groups.keys().map(|group| {
        let is_halted = !known.rules(group, offered).rollout.halted.is_empty();
        (format!("group=\"{group}\""), u8::from(is_halted))
    });
    let mut page = Page::default();
    page.one(Kind::Counter, "omahad_requests_total", "Requests of machines.", checks);
    page.family(Kind::Gauge, "omahad_machines", "Machines by version and progress.", samples);
    page.family(Kind::Gauge, "omahad_group_halted", "1 after a failure in safe mode.", halted);
    page.into_text()
}
