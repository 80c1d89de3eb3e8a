//! The page that shows the rollouts.
//!
//! One document without scripts, which the browser loads again every ten seconds.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use quick_xml::escape::escape;

use crate::omahad::machines::{Machine, Stage};
use crate::omahad::state::Known;
use base::clock::Timestamp;

/// Permissions of the page: its own styles, and nothing else.
pub(super) const CONTENT_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'";

/// Number of failures on the page. The metrics have all of them.
const FAILURES_MAX: usize = 50;

const HEAD: &str = "<!DOCTYPE html>
<html lang=\"en\">
<meta charset=\"utf-8\">
<meta http-equiv=\"refresh\" content=\"10\">
<meta name=\"viewport\" content=\"width=device-width\">
<title>Updates</title>
<style>
body { font: 16px/1.5 system-ui, sans-serif; max-width: 60rem; margin: 2rem auto; padding: 0 1rem; }
h2 { margin: 2.5rem 0 0; }
p { margin: 0.25rem 0 1rem; }
table { border-collapse: collapse; width: 100%; }
th, td { text-align: left; padding: 0.25rem 1rem 0.25rem 0; vertical-align: top; }
th { font-weight: 600; border-bottom: 1px solid #bbb; }
td.number { text-align: right; width: 6rem; }
meter { width: 20rem; max-width: 40vw; height: 1rem; }
.alarm { background: #b00020; color: #fff; padding: 0.5rem 1rem; }
</style>
<h1>Updates</h1>
";

/// Machines of one group.
#[derive(Default)]
struct Group<'a> {
    versions: BTreeMap<&'a str, usize>,
    stages: BTreeMap<Stage, usize>,
    failed: Vec<(&'a str, &'a Machine)>,
    machines: usize,
}

/// Writes the page. `offered` is the version for groups without rules.
pub(super) fn write(known: &Known, offered: Option<&str>, now: Timestamp) -> String {
    let mut groups: BTreeMap<&str, Group<'_>> =
        known.groups.keys().map(|name| (name.as_str(), Group::default())).collect();
    for (id, machine) in known.machines.iter() {
        let group = groups.entry(&machine.group).or_default();
        group.machines += 1;
        *group.versions.entry(&machine.version).or_default() += 1;
        *group.stages.entry(machine.stage).or_default() += 1;
        if machine.stage == Stage::Failed && group.failed.len() < FAILURES_MAX {
            group.failed.push((id, machine));
        }
    }
    let mut html = HEAD.to_owned();
    if groups.is_empty() {
        html.push_str("<p>No machine has asked for an update yet.\n");
    }
    for (name, group) in &groups {
        write_group(&mut html, known, name, group, offered, now);
    }
    html
}

fn write_group(
    html: &mut String,
    known: &Known,
    name: &str,
    group: &Group<'_>,
    offered: Option<&str>,
    now: Timestamp,
) {
    let rules = known.groups.get(name).map(|(rules, _)| rules);
    let channel = rules.map_or(name, |rules| &rules.channel);
    let channel = known.channels.get(if channel.is_empty() { name } else { channel });
    let version =
        channel.map(|channel| channel.version.as_str()).or(offered).unwrap_or("no version");
    let on_version = group.versions.get(version).copied().unwrap_or(0);
    let (title, shown) = (escape(name), escape(version));
    let all = group.machines;
    // Writing to a `String` never fails.
    writeln!(html, "<h2>{title}</h2>\n<p>{on_version} of {all} machines run {shown}.").ok();
    if rules.is_some_and(|rules| rules.paused) {
        html.push_str("<p class=\"alarm\">This group is paused.\n");
    }
    if let Some(rollout) = known.rollout(name).filter(|rollout| !rollout.halted.is_empty()) {
        let why = escape(&rollout.halted);
        writeln!(html, "<p class=\"alarm\">No more updates after a failure on {why}").ok();
    }
    html.push_str("<table>\n<tr><th>Version<th>Machines<th>\n");
    for (version, count) in &group.versions {
        let version = escape(*version);
        writeln!(
            html,
            "<tr><td>{version}<td class=\"number\">{count}<td><meter max=\"{all}\" value=\"{count}\"></meter>"
        )
        .ok();
    }
    html.push_str("</table>\n<p>");
    let stages = group.stages.iter().map(|(stage, count)| format!("{count} {}", stage.name()));
    html.push_str(&stages.collect::<Vec<_>>().join(", "));
    html.push('\n');
    if !group.failed.is_empty() {
        html.push_str("<table>\n<tr><th>Failed machine<th>Runs<th>Reason<th>Minutes ago\n");
        for (id, machine) in &group.failed {
            let minutes = now.as_secs().saturating_sub(machine.changed) / 60;
            let [id, version, reason] = [id, &*machine.version, &*machine.reason].map(escape);
            writeln!(html, "<tr><td>{id}<td>{version}<td>{reason}<td class=\"number\">{minutes}")
                .ok();
        }
        html.push_str("</table>\n");
    }
}
