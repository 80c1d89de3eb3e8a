//! Leaves out everything that uses an unknown address. Pure.
//!
//! User-data is planned with placeholders for the unknown addresses, and once more for each of them
//! with a different placeholder. A step that differs uses the address and is refused. Comments with
//! such an address do no harm, since both plans are equal.
//!
//! fleet, flannel, locksmith and the update settings lose only the affected setting and start with
//! its default. An etcd member does not start at all: with default addresses it would register at
//! the discovery service as a member that nobody can reach.

use std::collections::{BTreeMap, BTreeSet};

use super::steps::{Step, UnitStep};
use super::user_data::Contents;
use crate::wire::cloud_config::config::{CloudConfig, Setting};
use crate::wire::cloud_config::substitute::Addresses;

/// Documentation addresses (RFC 5737, RFC 3849), which no machine has.
const PLACEHOLDERS: [[&str; 4]; 2] = [
    ["192.0.2.241", "2001:db8::f1:241", "192.0.2.242", "2001:db8::f1:242"],
    ["198.51.100.241", "2001:db8::f2:241", "198.51.100.242", "2001:db8::f2:242"],
];

/// Fills in placeholders for unknown addresses. The variable `varied` gets its second placeholder.
pub(super) fn with_placeholders(known: &Addresses, varied: Option<&str>) -> Addresses {
    let variables = known.each().map(|(_, variable, _)| variable);
    let [private_ipv4, private_ipv6, public_ipv4, public_ipv6] = [0, 1, 2, 3]
        .map(|at| PLACEHOLDERS[usize::from(varied == Some(variables[at]))][at].to_owned());
    known.clone().or(Addresses { private_ipv4, private_ipv6, public_ipv4, public_ipv6 })
}

/// Accessor for the settings of a section.
type Section = fn(&mut CloudConfig) -> &mut Vec<Setting>;

/// Sections whose settings are independent of each other.
const SECTIONS: [(&str, Section); 4] = [
    ("fleet", |config| &mut config.coreos.fleet),
    ("flannel", |config| &mut config.coreos.flannel),
    ("locksmith", |config| &mut config.coreos.locksmith),
    ("update", |config| &mut config.coreos.update.settings),
];

/// Removes settings that differ in one of `others`, and returns a refusal for each. `others` is the
/// same user-data with another placeholder for each variable.
pub(super) fn refuse_settings(
    wanted: &mut Contents,
    others: &mut [(&'static str, Contents)],
) -> Vec<Step> {
    restore_comments(&mut wanted.config);
    for (_, other) in others.iter_mut() {
        restore_comments(&mut other.config);
    }
    let mut refusals = Vec::new();
    for (section, settings) in SECTIONS {
        for setting in settings(&mut wanted.config).clone() {
            let mut used = BTreeSet::new();
            for (variable, other) in others.iter_mut() {
                if !settings(&mut other.config).contains(&setting) {
                    used.insert(*variable);
                }
            }
            if used.is_empty() {
                continue;
            }
            let others = others.iter_mut().map(|(_, other)| &mut other.config);
            for config in others.chain([&mut wanted.config]) {
                settings(config).retain(|other| other.variable != setting.variable);
            }
            let target = format!("setting `{}` of {section}", setting.variable);
            refusals.push(Step::Refuse(format!("{target}: it is left out, since {}", why(&used))));
        }
    }
    refusals
}

/// Restores the variables in comments of keys and users, so that these do not count as affected.
fn restore_comments(config: &mut CloudConfig) {
    let words = |text: &mut String| *text = restore_variables(text);
    config.ssh_authorized_keys.iter_mut().for_each(words);
    for user in &mut config.users {
        words(&mut user.gecos);
        user.ssh_authorized_keys.iter_mut().for_each(words);
    }
}

/// Refuses the steps that differ in one of `others`. If a step of a unit differs, all steps of that
/// unit are refused, so that it does not start half configured.
pub(super) fn refuse_steps(steps: Vec<Step>, others: &[(&'static str, Vec<Step>)]) -> Vec<Step> {
    let used = |step: &Step| -> BTreeSet<&'static str> {
        let differs = others.iter().filter(|(_, other)| !other.contains(step));
        differs.map(|(variable, _)| *variable).collect()
    };
    let mut units: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for step in &steps {
        if let Step::Unit { unit, .. } = step {
            units.entry(unit.clone()).or_default().extend(used(step));
        }
    }
    let mut named = BTreeSet::new();
    let refused = |step: Step| {
        let Step::Unit { unit, .. } = &step else {
            let used = used(&step);
            let refused = || {
                Step::Refuse(restore_variables(&format!("{}: {}", target_of(&step), left(&used))))
            };
            return Some(if used.is_empty() { step } else { refused() });
        };
        let used = &units[unit];
        if used.is_empty() {
            return Some(step);
        }
        let unit = restore_variables(unit);
        let step = UnitStep::Refuse(left(used));
        named.insert(unit.clone()).then_some(Step::Unit { unit, step })
    };
    steps.into_iter().filter_map(refused).collect()
}

fn left(variables: &BTreeSet<&str>) -> String {
    format!("it is left as it was, since {}", why(variables))
}

fn why(variables: &BTreeSet<&str>) -> String {
    let word = |variable: &&str| variable.trim_start_matches("COREOS_").to_ascii_lowercase();
    let words: Vec<_> = variables.iter().map(|variable| format!("`${}`", word(variable))).collect();
    let names: Vec<_> = variables.iter().map(|variable| format!("`{variable}`")).collect();
    format!(
        "it uses {}, which no source knows; set {} in \
         /etc/environment, for which this machine needs an address, and apply it again",
        words.join(", "),
        names.join(", ")
    )
}

/// Returns the name of a step's target for messages.
fn target_of(step: &Step) -> String {
    match step {
        Step::SetHostname(_) => "the hostname".to_owned(),
        Step::EnsureUser(user) => format!("user `{}`", user.name),
        Step::SetKeys { user, .. } | Step::ImportKeys { user, .. } => format!("keys of `{user}`"),
        Step::WriteFile(file) | Step::RemoveFile(file) => format!("file `{}`", file.path),
        Step::SetUpdateConf(_) => "file `/etc/coreos/update.conf`".to_owned(),
        Step::WriteHosts => "file `/etc/hosts`".to_owned(),
        Step::SetEnvironment(_) => "file `/etc/environment`".to_owned(),
        Step::Unit { unit, .. } => format!("unit `{unit}`"),
        Step::RunScript(_) => "the script".to_owned(),
        Step::Refuse(what) => what.clone(),
    }
}

/// Replaces placeholders by the variables that user-data has.
fn restore_variables(text: &str) -> String {
    // Placeholders have the order of the variables.
    let words = Addresses::default().each().map(|(word, _, _)| word);
    let placeholders = PLACEHOLDERS.iter().flat_map(|placeholders| words.iter().zip(placeholders));
    placeholders.fold(text.to_owned(), |text, (word, placeholder)| {
        text.replace(placeholder, &format!("${word}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cloudinit::cloud_config::{PlanInput, plan};
    use crate::wire::cloud_config::config::CloudConfig;
    use crate::wire::cloud_config::metadata::Metadata;
    use crate::wire::cloud_config::substitute::substitute;
    use crate::wire::ssh_keys::tests::ED25519;

    /// Returns the refusals for a cloud-config on a machine without addresses, and the number of
    /// steps that they replace.
    fn refused(text: &str) -> (Vec<String>, usize) {
        let none = Addresses::default();
        let wanted = |varied| {
            let text = substitute(text, &with_placeholders(&none, varied)).text;
            Contents { config: CloudConfig::parse(&text).unwrap(), ..Contents::default() }
        };
        let planned = |wanted: &Contents| {
            plan(PlanInput {
                rotation: None,
                config: &wanted.config,
                scripts: &[],
                metadata: &Metadata::default(),
                addresses: &none,
                ssh_key_name: "a",
            })
        };
        let missing = substitute(text, &none).missing;
        let mut others: Vec<_> =
            missing.into_iter().map(|variable| (variable, wanted(Some(variable)))).collect();
        let mut one = wanted(None);
        let refusals = refuse_settings(&mut one, &mut others);
        let others: Vec<_> =
            others.iter().map(|(variable, other)| (*variable, planned(other))).collect();
        let mut one = planned(&one);
        one.extend(refusals);
        let before = one.len();
        let steps = refuse_steps(one, &others);
        let left = steps.len();
        let named = |step: Step| {
            if let Step::Unit { unit, step: UnitStep::Refuse(why) } = step {
                return Some(format!("{unit}: {why}"));
            }
            if let Step::Refuse(why) = step { Some(why) } else { None }
        };
        let named: Vec<_> = steps.into_iter().filter_map(named).collect();
        (named, before - left)
    }

    #[test]
    fn unit_with_an_unknown_address_is_refused_as_a_whole() {
        let text = "#cloud-config\ncoreos:\n  etcd2:\n    advertise-client-urls: \
                    http://$private_ipv4:2379\n  units:\n  - {name: etcd2.service, command: \
                    start}\n  - {name: fleet.service, command: start}\n";
        let (named, gone) = refused(text);
        assert_eq!(
            named,
            [
                "etcd2.service: it is left as it was, since it uses `$private_ipv4`, which no source \
              knows; set `COREOS_PRIVATE_IPV4` in /etc/environment, for which this machine needs \
              an address, and apply it again"
            ]
        );
        assert_eq!(gone, 2, "its drop-in, its mask and its start are one refusal");
    }

    #[test]
    fn refusal_names_the_path_with_its_variable() {
        let text = "#cloud-config\nwrite_files:\n- {path: /etc/a, content: b}\n\
                    - {path: /etc/$public_ipv4, content: c}\n";
        let (named, _) = refused(text);
        assert_eq!(named.len(), 1);
        assert!(
            named[0].starts_with("file `/etc/$public_ipv4`: it is left as it was"),
            "{named:?}"
        );
    }

    #[test]
    fn fleet_loses_only_the_affected_setting() {
        let text = "#cloud-config\ncoreos:\n  fleet: {public-ip: $public_ipv4, metadata: a=b}\n  \
                    flannel: {interface: $private_ipv4, etcd-prefix: /a}\n  units: \
                    [{name: fleet.service, command: start}]\n";
        let (named, gone) = refused(text);
        assert_eq!((named.len(), gone), (2, 0), "{named:?}");
        let begin =
            "setting `FLEET_PUBLIC_IP` of fleet: it is left out, since it uses `$public_ipv4`, ";
        assert!(named[0].starts_with(begin), "{named:?}");
        assert!(named[1].starts_with("setting `FLANNELD_IFACE` of flannel: "), "{named:?}");
    }

    #[test]
    fn key_with_a_variable_in_its_comment_stays() {
        let text = format!(
            "#cloud-config\nssh_authorized_keys: ['{ED25519}@$private_ipv4']\nusers: [{{name: a, \
             gecos: \
             $public_ipv4}}]\n"
        );
        assert_eq!(refused(&text), (Vec::new(), 0));
    }

    #[test]
    fn yaml_comment_uses_no_address() {
        let text = "#cloud-config\n# $private_ipv4\nhostname: a # $public_ipv6\n";
        assert_eq!(refused(text), (Vec::new(), 0));
    }
}
