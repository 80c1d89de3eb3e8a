//! Validation of user-data, with line numbers.

use super::config::{self, CloudConfig};
use super::finding::Finding;
use super::hostname::to_valid_hostname;
use super::multipart;
use super::patterns;
use super::user_data::{self, UserData};
use base::exit::chain;
use base::yaml::{Node, YamlError};

/// Types of units, files of systemd-networkd, and drop-ins in the older syntax.
const UNIT_ENDINGS: &str = ".service .socket .device .mount .automount .swap .target .path .timer .slice .scope \
                            .network .netdev .link .conf";

/// Validates user-data of any kind. Scripts and Ignition configs pass. Line numbers are relative to
/// the part.
pub fn user_data(text: &str) -> Vec<Finding> {
    if !multipart::is_message(text) {
        return part(text);
    }
    match multipart::parts(text) {
        Ok(parts) => {
            let numbered = (1..).zip(&parts);
            numbered.flat_map(|(number, text)| in_part(number, part(text))).collect()
        }
        Err(error) => vec![Finding::error(1, chain(&error))],
    }
}

/// Adds the number of the part to findings.
pub fn in_part(number: usize, mut findings: Vec<Finding>) -> Vec<Finding> {
    for finding in &mut findings {
        finding.message = format!("{} (in part {number})", finding.message);
    }
    findings
}

fn part(text: &str) -> Vec<Finding> {
    match user_data::kind(text.to_owned()) {
        UserData::Empty | UserData::Script(_) | UserData::Ignition => Vec::new(),
        UserData::CloudConfig(text) => cloud_config(&text),
        UserData::Unrecognized(_) => {
            vec![Finding::error(1, "must be \"#cloud-config\" or begin with \"#!\"")]
        }
    }
}

/// Validates a cloud-config.
pub fn cloud_config(text: &str) -> Vec<Finding> {
    match read(text) {
        Ok((_, findings)) => findings,
        Err(error) => vec![Finding::error(error.line, error.message)],
    }
}

/// Decodes a cloud-config and returns its findings, grouped by rule.
pub fn read(text: &str) -> Result<(CloudConfig, Vec<Finding>), YamlError> {
    let read = CloudConfig::read(text)?;
    let tree = &read.fitted.tree;
    let mut findings: Vec<_> = discovery(tree).into_iter().collect();
    findings.extend(read.undecodable);
    findings.extend(read.fitted.structure);
    findings.extend(read.fitted.values);
    findings.extend(read_only(tree));
    findings.extend(incomplete(tree));
    findings.extend(hostname(tree));
    findings.extend(read.secret);
    findings.extend(unsecured_store(tree));
    findings.extend(read.fitted.misplaced);
    Ok((read.config, findings))
}

fn discovery(tree: &Node) -> Option<Finding> {
    let entry = tree.get("coreos")?.get("etcd")?.entry("discovery")?;
    let url = entry.node.text()?;
    (!url.is_empty() && !patterns::web_url(&url))
        .then(|| Finding::warning(entry.line, "discovery URL is not valid"))
}

/// Reports the unit of the store that takes no settings from a cloud-config, and so no certificates.
fn unsecured_store(tree: &Node) -> Option<Finding> {
    let coreos = tree.get("coreos").filter(|coreos| coreos.entry("tls_secret").is_some())?;
    let has = |unit: &Node, key, value| {
        unit.get(key).and_then(Node::text).is_some_and(|text| text == value)
    };
    let mut units = coreos.get("units")?.elements().iter();
    let unit = units
        .find(|unit| has(unit, "name", "etcd-member.service") && !has(unit, "mask", "true"))?;
    Some(Finding::warning(
        unit.line,
        "tls-secret does not secure etcd-member.service; use etcd2.service",
    ))
}

/// Reports a hostname that will be changed. A name with an unresolved variable is accepted.
fn hostname(tree: &Node) -> Option<Finding> {
    let entry = tree.entry("hostname")?;
    let name = entry.node.text()?;
    let valid = to_valid_hostname(&name);
    (valid != name && !name.contains('$')).then(|| {
        let message = if valid.is_empty() {
            format!("no machine can have the name \"{name}\"")
        } else {
            format!("\"{name}\" is not a valid hostname; the machine is named {valid}")
        };
        Finding::warning(entry.line, message)
    })
}

/// Reports elements that lack the key without which they are not applied. One dash too many makes them.
fn incomplete(tree: &Node) -> Vec<Finding> {
    fn below<'a>(node: Option<&'a Node>, key: &str) -> &'a [Node] {
        node.and_then(|node| node.get(key)).map_or(&[], Node::elements)
    }
    let text = |node: &Node, key| node.get(key).and_then(Node::text).unwrap_or_default();
    let units = below(tree.get("coreos"), "units");
    let drop_ins: Vec<_> =
        units.iter().flat_map(|unit| below(Some(unit), "drop_ins")).cloned().collect();
    let mut findings = Vec::new();
    for (nodes, what, keys) in [
        (below(Some(tree), "users"), "user", &["name"][..]),
        (below(Some(tree), "write_files"), "file", &["path"]),
        (units, "unit", &["name"]),
        (&drop_ins, "drop-in", &["name", "content"]),
    ] {
        findings.extend(nodes.iter().filter_map(|node| {
            let key = keys.iter().find(|key| text(node, key).is_empty())?;
            Some(Finding::warning(node.line, format!("a {what} without \"{key}\" is left out")))
        }));
    }
    for unit in units {
        let name = text(unit, "name");
        if !name.is_empty() && !UNIT_ENDINGS.split(' ').any(|ending| name.ends_with(ending)) {
            let message = format!("the unit \"{name}\" has no type, such as \".service\"");
            findings.push(Finding::warning(unit.line, message));
        }
    }
    findings
}

fn read_only(tree: &Node) -> Vec<Finding> {
    let files = tree.get("write_files").map_or(&[][..], Node::elements);
    let paths = files.iter().filter_map(|file| file.entry("path"));
    let read_only = paths
        .filter(|entry| config::clean(&entry.node.text().unwrap_or_default()).starts_with("/usr"));
    let message = "file cannot be written to a read-only filesystem";
    read_only.map(|entry| Finding::error(entry.line, message)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::ssh_keys::tests::ED25519;

    fn findings(text: &str) -> Vec<String> {
        cloud_config(text).iter().map(Finding::to_string).collect()
    }

    fn check(text: &str, expected: &[&str]) {
        assert_eq!(findings(text), expected, "{text}");
    }

    #[test]
    fn store_that_the_secret_leaves_open_is_reported() {
        let unit = "coreos:\n  units:\n    - name: etcd-member.service\n";
        let secret = format!("  tls-secret: {}\n", "0123456789abcdef".repeat(4));
        let open =
            "line 3: warning: tls-secret does not secure etcd-member.service; use etcd2.service";
        check(&format!("{unit}{secret}"), &[open]);
        check(&format!("{unit}      mask: true\n{secret}"), &[]);
        check(unit, &[]);
    }

    #[test]
    fn unknown_keys_are_reported() {
        check("test:", &["line 1: warning: unrecognized key \"test\""]);
        check("coreos:\n  flannel:\n    bad:", &["line 3: warning: unrecognized key \"bad\""]);
        check("coreos:\n  flannel:\n    interface: good", &[]);
    }

    #[test]
    fn network_of_flannel_is_json_or_an_address() {
        for (value, count) in [("10.42.0.0/16", 0), ("'{}'", 0), ("10.42.0.0/33", 1), ("'{bad'", 1)]
        {
            let found = findings(&format!("coreos:\n  flannel:\n    network: {value}"));
            assert_eq!(found.len(), count, "{found:?}");
        }
    }

    #[test]
    fn deprecated_keys_are_reported_with_a_reason() {
        let found = findings("coreos:\n  etcd:\n    proxy: hi");
        assert_eq!(found.len(), 2);
        assert!(found[0].starts_with("line 2: warning: deprecated key \"etcd\" ("), "{found:?}");
        assert!(found[1].starts_with("line 3: warning: deprecated key \"proxy\" ("), "{found:?}");
    }

    #[test]
    fn short_secrets_are_reported_and_not_repeated() {
        let found = findings("coreos:\n  tls-secret: hunter2\n");
        assert_eq!(found.len(), 1);
        assert!(
            found[0].starts_with("line 2: warning: a tls-secret") && !found[0].contains("hunter")
        );
        check(&format!("coreos:\n  tls-secret: {}\n", "x".repeat(32)), &[]);
    }

    #[test]
    fn units_are_structs() {
        check(
            "coreos:\n  units:\n    - hi\n    - there",
            &[
                "line 3: warning: incorrect type for \"units[0]\" (want struct)",
                "line 4: warning: incorrect type for \"units[1]\" (want struct)",
            ],
        );
    }

    #[test]
    fn a_flag_is_a_bool() {
        check("coreos:\n  units:\n    - enable: true\n      name: a.service", &[]);
        let wrong = "line 3: warning: incorrect type for \"enable\" (want bool)";
        for value in ["4", "bad", "\n        bad:", "\n        - bad"] {
            check(
                &format!("coreos:\n  units:\n    - enable: {value}\n      name: a.service"),
                &[wrong],
            );
        }
    }

    #[test]
    fn a_text_is_any_scalar() {
        for value in ["true", "4", "host"] {
            check(&format!("hostname: {value}"), &[]);
        }
        let wrong = "line 1: warning: incorrect type for \"hostname\" (want string)";
        for value in ["\n  name:", "\n  - name"] {
            check(&format!("hostname:{value}"), &[wrong]);
        }
    }

    #[test]
    fn a_section_is_a_struct() {
        let wrong = "line 1: warning: incorrect type for \"coreos\" (want struct)";
        for value in [" true", " 4", " hello", "\n  - hello"] {
            check(&format!("coreos:{value}"), &[wrong]);
        }
    }

    #[test]
    fn keys_are_a_list_of_texts() {
        let wrong = "line 1: warning: incorrect type for \"ssh_authorized_keys\" (want []string)";
        for value in [" true", " 4", " key", "\n  key: value"] {
            check(&format!("ssh_authorized_keys:{value}"), &[wrong]);
        }
        check(
            "ssh_authorized_keys:\n  - key: value",
            &["line 2: warning: incorrect type for \"ssh_authorized_keys[0]\" (want string)"],
        );
        check(
            &format!("ssh_authorized_keys:\n  - {ED25519}\n  - true\n  - ssh-rsa AAAA cut"),
            &[
                "line 3: error: \"ssh_authorized_keys[1]\" is not an ssh key",
                "line 4: error: \"ssh_authorized_keys[2]\" is not an ssh key",
            ],
        );
    }

    #[test]
    fn stray_dash_is_reported_with_its_line() {
        let text = "users:\n- name: a\n- ssh-authorized-keys: [' ']\nwrite_files:\n- content: a\ncoreos:\n  units:\n  \
                    - name: docker\n  - drop-ins:\n    - name: a.conf\n    - content: a\n";
        let expected = [
            "line 3: warning: \"ssh-authorized-keys[0]\" is blank",
            "line 3: warning: a user without \"name\" is left out",
            "line 5: warning: a file without \"path\" is left out",
            "line 9: warning: a unit without \"name\" is left out",
            "line 10: warning: a drop-in without \"content\" is left out",
            "line 11: warning: a drop-in without \"name\" is left out",
            "line 8: warning: the unit \"docker\" has no type, such as \".service\"",
        ];
        check(text, &expected);
    }

    #[test]
    fn unfilled_placeholder_drops_only_its_section() {
        let text = "coreos:\n  etcd2:\n    name: a\n    discovery: {{ x }}\n  fleet: {metadata: a=b}\n  units:\n  \
                    - {name: etcd2.service, command: start}\n  - {name: fleet.service, command: start}\n";
        check(text, &["line 4: error: a placeholder is not filled in; \"etcd2\" is left out"]);
        let coreos = read(text).unwrap().0.coreos;
        assert_eq!((coreos.etcd2.len(), coreos.fleet.len()), (0, 1));
        assert_eq!(
            coreos.units.iter().map(|unit| &unit.name).collect::<Vec<_>>(),
            ["fleet.service"]
        );
    }

    #[test]
    fn changed_host_name_is_reported() {
        let said = "line 1: warning: \"a b\" is not a valid hostname; the machine is named a-b";
        check("hostname: a b", &[said]);
        check("hostname: '*'", &["line 1: warning: no machine can have the name \"*\""]);
        check("hostname: core-$private_ipv4", &[]);
    }

    #[test]
    fn findings_name_their_part() {
        let text = "Content-Type: multipart/mixed; boundary=a\n\n--a\n\n#!/bin/sh\n--a\n\n\
                    #cloud-config\nbogus: 1\n--a--\n";
        let found = user_data(text);
        let said = "line 2: warning: unrecognized key \"bogus\" (in part 2)";
        assert_eq!(found.iter().map(Finding::to_string).collect::<Vec<_>>(), [said]);
    }

    #[test]
    fn repeated_keys_are_reported() {
        check(
            "hostname: a\nwrite_files: [{path: /a}]\nwrite-files: [{path: /b}]\nhostname: \
             a\nhostname: b",
            &[
                "line 3: info: \"write_files\" is here again; both are used",
                "line 5: warning: \"hostname\" is here again; this counts, not line 4",
            ],
        );
    }

    #[test]
    fn users_are_a_list_of_structs() {
        let wrong = "line 1: warning: incorrect type for \"users\" (want []struct)";
        for value in [" true", " 4", " bad", "\n  bad:"] {
            check(&format!("users:{value}"), &[wrong]);
        }
        for (value, line) in [("true", 3), ("4", 3), ("bad", 3), ("[bad]", 3)] {
            check(
                &format!("users:\n  - name: good\n  - {value}"),
                &[&format!("line {line}: warning: incorrect type for \"users[1]\" (want struct)")],
            );
        }
    }

    #[test]
    fn value_must_match_its_pattern() {
        check(
            "coreos:\n  units:\n    - command: lol\n      name: a.service",
            &["line 3: error: invalid value lol"],
        );
        let strategy = |value: &str| format!("coreos:\n  update:\n    reboot_strategy: {value}");
        check(&strategy("always"), &["line 3: error: invalid value always"]);
        check(&strategy("off"), &[]);
        check(&strategy("false"), &["line 3: error: invalid value false"]);
        for value in ["0744", "'0744'", "744", "'744'"] {
            check(&format!("write_files:\n  - permissions: {value}\n    path: /a"), &[]);
        }
        check("manage_etc_hosts: all", &["line 1: error: invalid value all"]);
    }

    #[test]
    fn usr_is_read_only() {
        let wrong = "line 2: error: file cannot be written to a read-only filesystem";
        check("write_files:\n  - path: /usr/nowrite", &[wrong]);
        check("write_files:\n  - path: /tmp/../usr/nowrite", &[wrong]);
        check("write_files:\n  - path: /tmp/usr/ok", &[]);
        check("write_files:\n  - path: /usrlocal/ok", &[]);
    }

    #[test]
    fn discovery_needs_a_url() {
        let deprecated = "line 2: warning: deprecated key \"etcd\" (etcd 0.4 is no longer shipped; \
                          use etcd2)";
        let of = |url: &str| format!("coreos:\n  etcd:\n    discovery: {url}");
        let token = "https://discovery.etcd.io/00000000000000000000000000000000";
        check(&of(token), &[deprecated]);
        check(&of("http://custom.domain/mytoken"), &[deprecated]);
        check(&of("disco"), &["line 3: warning: discovery URL is not valid", deprecated]);
    }

    #[test]
    fn contents_must_match_their_encoding() {
        let of = |content: &str, encoding: &str| {
            format!("write_files:\n  - content: {content}\n    encoding: {encoding}\n    path: /a")
        };
        let packed = "H4sIAAAAAAACAzMx4gIAMSmG0QMAAAA=";
        check(&of("aGVsbG8gd29ybGQ=", "base64"), &[]);
        check(&of(&format!("!!binary {packed}"), "gzip"), &[]);
        check(&of(packed, "gzip+base64"), &[]);
        let wrong =
            |encoding: &str| format!("line 3: error: content cannot be decoded as \"{encoding}\"");
        check(&of("!!binary aGVsbG8gd29ybGQK", "base64"), &[&wrong("base64")]);
        check(&of("hello", "custom"), &[&wrong("custom")]);
    }

    #[test]
    fn write_files_under_coreos_is_reported() {
        check(
            "coreos:\n  write_files:\n    - path: /a",
            &[
                "line 2: warning: unrecognized key \"write_files\"",
                "line 2: info: write_files doesn't belong under coreos",
            ],
        );
    }

    #[test]
    fn syntax_error_is_the_only_finding() {
        check("a:\na", &["line 2: error: could not find expected ':'"]);
        check("#hello\na:\na", &["line 3: error: could not find expected ':'"]);
        check("\t", &["line 1: error: found character that cannot start any token"]);
        check("- a", &["line 1: error: a cloud-config must be a map of keys"]);
    }

    #[test]
    fn unknown_user_data_is_an_error() {
        let of = |text: &str| user_data(text).iter().map(Finding::to_string).collect::<Vec<_>>();
        assert_eq!(of("{}"), ["line 1: error: must be \"#cloud-config\" or begin with \"#!\""]);
        for text in ["", "{\"ignitionVersion\":0}", "#!/bin/bash", "#cloud-config\nhostname: a"] {
            assert_eq!(of(text), Vec::<String>::new(), "{text}");
        }
        assert_eq!(of("#cloud-config\na:\na"), ["line 3: error: could not find expected ':'"]);
    }

    #[test]
    fn finding_serializes_to_json() {
        let finding = &cloud_config("test:")[0];
        assert_eq!(
            serde_json::to_string(finding).unwrap(),
            r#"{"kind":"warning","line":1,"message":"unrecognized key \"test\""}"#
        );
    }

    #[test]
    fn inputs_of_2015_have_no_findings() {
        for text in [
            include_str!("../../../../testbed/inputs/cluster.yml"),
            include_str!("../../../../testbed/inputs/worker.yml"),
            include_str!("../../../../testbed/inputs/fleet-only.yml"),
            include_str!("../../../../testbed/inputs/full.yml"),
        ] {
            assert_eq!(user_data(text), []);
        }
    }
}
