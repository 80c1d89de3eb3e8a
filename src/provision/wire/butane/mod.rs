//! Butane: the YAML from which an Ignition config is made.
//!
//! It has Ignition's keys with underscores, and short forms: `inline`, `local`, `trees`, `with_mount_unit`.
//!
//! **Not here:** the schema and the rules that it shares with Ignition (`wire::ignition`).

pub(crate) mod from_cloud_config;
mod local;

use serde_json::{Value, json};

use crate::wire::cloud_config::config::NO_BREAK_SPACE;
use crate::wire::ignition::config::{Config, Filesystem};
use crate::wire::ignition::fit::{Dialect, elements, elements_mut, fit, is_empty, push, remove};
use crate::wire::ignition::merge::merge;
use crate::wire::ignition::report::Finding;
use crate::wire::ignition::unit_file::escaped_path;
use crate::wire::ignition::validate::validate;
use crate::wire::ignition::{self, Reading, Report, Version, schema};
use base::yaml::{self, Node};
pub use local::{LocalFileError, LocalFiles, NoFiles, TreeEntry};

/// Versions of each variant, with the minor version of Ignition 3 that they make.
const VARIANTS: [(&str, &[(&str, u8)]); 2] = [
    ("flatcar", &[("1.0.0", 3), ("1.1.0", 4), ("1.2.0-experimental", 7)]),
    (
        "fcos",
        &[
            ("1.0.0", 0),
            ("1.1.0", 1),
            ("1.2.0", 2),
            ("1.3.0", 2),
            ("1.4.0", 3),
            ("1.5.0", 4),
            ("1.6.0", 5),
            ("1.7.0", 6),
            ("1.8.0-experimental", 7),
        ],
    ),
];

/// Returns `true` if a text has the key `variant` at its top level, whatever mistakes it has.
pub fn is_butane(text: &str) -> bool {
    let is_key = |line: &str| {
        line.trim_start_matches(['"', '\''])
            .strip_prefix("variant")
            .is_some_and(|rest| rest.trim_start_matches(['"', '\'', ' ']).starts_with(':'))
    };
    text.lines().any(is_key) || yaml::parse(text).is_ok_and(|tree| tree.get("variant").is_some())
}

/// Returns `true` for Butane that was written for Fedora CoreOS.
pub(crate) fn is_for_fedora(text: &str) -> bool {
    parse(text)
        .is_ok_and(|tree| tree.get("variant").and_then(Node::text).as_deref() == Some("fcos"))
}

/// Returns the line of a key or a dash that a no-break space follows, and that YAML therefore takes for text.
fn key_with_no_break_space(text: &str) -> Option<usize> {
    let is_spoilt = |line: &str| {
        let Some((before, _)) = line.trim_start().split_once(NO_BREAK_SPACE) else { return false };
        let key = before.trim_start_matches(['-', ' ']).strip_suffix(':');
        before == "-"
            || key.is_some_and(|key| {
                key.chars().all(|character| character.is_ascii_lowercase() || character == '_')
            })
    };
    text.lines().position(is_spoilt).map(|at| at + 1)
}

/// Parses YAML. No-break spaces at the start of a line come from a web page, and are read as spaces.
pub(crate) fn parse(text: &str) -> Result<Node, String> {
    let is_copied = text.lines().any(|line| line.starts_with(NO_BREAK_SPACE));
    let spaced = is_copied.then(|| text.replace(NO_BREAK_SPACE, " "));
    yaml::parse(spaced.as_deref().unwrap_or(text))
        .map_err(|error| format!("invalid YAML in {error}"))
}

/// Translates and validates a config.
pub fn translate(text: &str, files: &dyn LocalFiles) -> Reading {
    let mut reading = translate_document(text, files);
    if let Some(line) = key_with_no_break_space(text).filter(|_| !reading.report.is_valid()) {
        let hint = "a no-break space follows the key; replace it with a space";
        reading.report.syntax((line, 1), hint.to_owned());
    }
    warn_of_second_document(text, &mut reading.report);
    reading
}

pub(crate) fn warn_of_second_document(text: &str, report: &mut Report) {
    if let Some(line) = yaml::second_document(text) {
        let message = "a second YAML document begins here, and is ignored".to_owned();
        report.findings.push(Finding {
            is_error: false,
            path: String::new(),
            place: Some((line, 1)),
            message,
        });
    }
}

fn translate_document(text: &str, files: &dyn LocalFiles) -> Reading {
    let ((variant, version), mut tree) =
        match parse(text).and_then(|tree| Ok((variant_of(&tree)?, tree))) {
            Ok(parsed) => parsed,
            Err(why) => return Reading::failed(why),
        };
    let mut report = Report::default();
    if variant == "fcos" {
        refuse_boot_sections(&mut tree, &mut report);
    }
    let mut config = fit(&tree, schema::CONFIG, Dialect::Yaml, version, &mut report);
    check_source(&config, variant == "fcos" || version == Version::NEWEST, &mut report);
    local::Sources { files, version, report: &mut report }.embed(&mut config);
    mount_units(&mut config, variant == "fcos" && version >= Version::three(4), &mut report);
    config["ignition"]["version"] = version.to_string().into();
    let mut failure = "source config is invalid";
    if report.is_valid() {
        validate(&config, version, &mut report);
        failure = "config generated was invalid";
    }
    report.failure = (!report.is_valid()).then(|| failure.to_owned());
    Reading { config, report }
}

/// Translates a config that is applied at once.
pub(crate) fn read(text: &str, files: &dyn LocalFiles) -> Reading {
    let mut reading = translate(text, files);
    let version =
        reading.config["ignition"]["version"].as_str().and_then(|text| Version::parse(text).ok());
    ignition::drop_special_modes(&mut reading.config, version.unwrap_or(Version::NEWEST));
    reading.report.failure.take_if(|_| {
        reading.report.findings.iter().any(|finding| finding.is_error) && !reading.config.is_null()
    });
    reading
}

fn variant_of(tree: &Node) -> Result<(&'static str, Version), String> {
    let [variant, version] =
        ["variant", "version"].map(|key| tree.get(key).and_then(Node::text).unwrap_or_default());
    if variant.is_empty() {
        return Err("error parsing variant; must be specified".to_owned());
    }
    if !ignition::is_semantic(&version) {
        return Err("error parsing version; must be a valid semver".to_owned());
    }
    let found = VARIANTS.iter().find(|(name, _)| *name == variant).and_then(|(name, versions)| {
        Some((*name, Version::three(versions.iter().find(|(known, _)| *known == version)?.1)))
    });
    found
        .ok_or_else(|| format!("No translator exists for variant {variant} with version {version}"))
}

/// Removes the sections that rebuild the boot disk of Fedora CoreOS.
fn refuse_boot_sections(tree: &mut Node, report: &mut Report) {
    let yaml::Value::Map(entries) = &mut tree.value else { return };
    for entry in entries.extract_if(.., |entry| entry.key == "boot_device" || entry.key == "grub") {
        for part in entry.node.entries().iter().filter(|part| part.key != "layout") {
            let path = format!(".{}.{}", entry.key, part.key);
            report.places.insert(path.clone(), (part.line, part.column));
            report.error(&path, format!("`{}` is not supported", &path[1..]));
        }
    }
}

fn check_source(config: &Value, has_clevis: bool, report: &mut Report) {
    for (list, usual) in
        [("directories", is_usual_for_folder as fn(i64) -> bool), ("files", is_usual)]
    {
        for (at, node) in elements(&config["storage"][list]).iter().enumerate() {
            let as_octal = |mode: &i64| i64::from_str_radix(&mode.to_string(), 8);
            if node["mode"]
                .as_i64()
                .is_some_and(|mode| !usual(mode) && as_octal(&mode).is_ok_and(usual))
            {
                report.warning(
                    &format!(".storage.{list}.{at}.mode"),
                    "unreasonable mode would be reasonable if specified in octal; remember to add a leading zero",
                );
            }
        }
    }
    for (at, luks) in elements(&config["storage"]["luks"]).iter().enumerate() {
        if !has_clevis && !is_empty(&luks["clevis"]) {
            report.error(
                &format!(".storage.luks.{at}.clevis"),
                "clevis is not supported in this spec version",
            );
        }
    }
}

/// Returns `true` for a mode in which the owner may read, and nobody may do more than those before.
fn is_usual(mode: i64) -> bool {
    let [special, user, group, others] = [9, 6, 3, 0].map(|shift| mode >> shift & 7);
    special & 1 == 0 && (mode == 0 || user >= 4) && group & !user == 0 && others & !group == 0
}

fn is_usual_for_folder(mode: i64) -> bool {
    mode & 0o100 != 0 && is_usual(mode & !0o1000)
}

/// Adds the units of `with_mount_unit`. A unit of the config with the same name wins, value by value.
fn mount_units(config: &mut Value, only_below_var: bool, report: &mut Report) {
    let asked = elements_mut(config, "/storage/filesystems").iter_mut();
    let asked: Vec<_> = asked.map(|entry| remove(entry, "withMountUnit") == true).collect();
    if !asked.contains(&true) {
        return;
    }
    let mut made = json!({});
    for (at, entry) in
        Config::of(config).storage.filesystems.iter().enumerate().filter(|(at, _)| asked[*at])
    {
        let mut refuse =
            |key, message: &str| report.error(&format!(".storage.filesystems.{at}.{key}"), message);
        let is_allowed =
            ["/etc", "/var"].iter().any(|top| std::path::Path::new(&entry.path).starts_with(top));
        if entry.format.is_empty() {
            refuse("format", "format is required if with_mount_unit is true");
        } else if entry.format != "swap" && entry.path.is_empty() {
            refuse("path", "path is required if with_mount_unit is true and format is not swap");
        } else if entry.format != "swap" && only_below_var && !is_allowed {
            refuse("path", "path must be under /etc or /var if with_mount_unit is true");
        }
        push(&mut made, "systemd", "units", mount_unit(entry));
    }
    for unit in elements(&made["systemd"]["units"]) {
        let alone = |unit: &Value| json!({"systemd": {"units": [unit]}});
        match elements_mut(config, "/systemd/units")
            .iter_mut()
            .find(|own| own["name"] == unit["name"])
        {
            Some(own) => *own = merge(alone(unit), alone(own))["systemd"]["units"][0].take(),
            None => report
                .derive(push(config, "systemd", "units", unit.clone()), ".storage.filesystems"),
        }
    }
}

fn mount_unit(Filesystem { device, format, path, mount_options, .. }: &Filesystem) -> Value {
    let options = if mount_options.is_empty() {
        String::new()
    } else {
        format!("Options={}\n", mount_options.join(","))
    };
    // With the original's `RequiredBy`, `nofail` has no effect.
    let may_fail =
        mount_options.iter().flat_map(|list| list.split(',')).any(|option| option == "nofail");
    let by = if may_fail { "WantedBy" } else { "RequiredBy" };
    let (name, text) = if format == "swap" {
        let text = format!("[Swap]\nWhat={device}\n{options}\n[Install]\n{by}=swap.target");
        (format!("{}.swap", escaped_path(device)), text)
    } else {
        let check = format!("systemd-fsck@{}.service", escaped_path(device));
        let text = format!(
            "[Unit]\nRequires={check}\nAfter={check}\n\n[Mount]\nWhere={path}\nWhat={device}\n\
             Type={format}\n{options}\n[Install]\n{by}=local-fs.target"
        );
        (format!("{}.mount", escaped_path(path)), text)
    };
    json!({"name": name, "enabled": true, "contents": format!("# Generated by Butane\n{text}")})
}
