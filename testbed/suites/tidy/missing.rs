//! The list "Not supported yet" of the README matches the features that commands refuse.

use std::fs;
use std::path::Path;

use base::cli::applet::Applet;
use base::missing::Feature;
use corebox::APPLETS;

/// Missing features without a command that could refuse them.
const NOT_REFUSED: &[&str] = &["Secure Boot", "Fencing in fleet"];

#[test]
fn readme_lists_the_missing_features() {
    let readme = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md"));
    let wrong = differences(&fs::read_to_string(readme).unwrap());
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn stale_and_missing_lines_are_found() {
    let lines = Feature::ALL.iter().map(|feature| format!("- **{}**: x\n", feature.name()));
    let lines = lines.collect::<Vec<_>>().concat();
    let readme =
        |more: &str| format!("## Not supported yet\n\n{lines}{more}\n## Next\n- **x**: y\n");
    assert_eq!(differences(&readme("- **Mail**: no `sendmail`\n")), [""; 0]);
    assert_eq!(differences(&readme("- **Old**: no `etcdctl`\n")).len(), 1);
    assert_eq!(differences("## Not supported yet\n").len(), Feature::ALL.len());
}

/// Compares the list with the features that commands refuse.
fn differences(readme: &str) -> Vec<String> {
    let section = readme.split("## Not supported yet").nth(1).unwrap_or_default();
    let section = section.split("\n## ").next().unwrap_or_default();
    let items: Vec<(&str, &str)> =
        section.split("\n- **").skip(1).filter_map(|item| item.split_once("**")).collect();
    let listed = |name: &str| items.iter().any(|(item, _)| *item == name);
    let unlisted = Feature::ALL.iter().map(|feature| feature.name()).filter(|name| !listed(name));
    let unlisted = unlisted.map(|name| format!("README does not list `{name}` as not supported"));
    let stale = items.iter().filter(|(name, text)| !is_missing(name, text));
    let stale = stale.map(|(name, _)| format!("README lists `{name}`, which nothing refuses"));
    unlisted.chain(stale).collect()
}

/// Returns `true` if a line of the list is a missing feature, or names only missing applets.
fn is_missing(name: &str, text: &str) -> bool {
    let is_feature = Feature::ALL.iter().any(|feature| feature.name() == name);
    let mut applets = text.split('`').skip(1).step_by(2).peekable();
    let names_applets = applets.peek().is_some();
    let known = |typed: &str| APPLETS.iter().flat_map(Applet::names).any(|applet| applet == typed);
    is_feature || NOT_REFUSED.contains(&name) || names_applets && !applets.any(known)
}
