//! The text of `corebox --help`, with the commands grouped by task.

use std::fmt::Write as _;

use clap::Command;

const GROUPS: [(&str, &str); 8] = [
    (
        "Run an application, by default that of the Compose file in this directory",
        "deploy ps logs stats outdated exec run cp proxy stop start restart scale rollback promote history why destroy",
    ),
    ("Keep its data and secrets", "data env secret login backups"),
    ("Watch a cluster", "status events dashboard exporter"),
    ("Set up a cluster", "cluster machine update drain undrain token"),
    ("Give and get access", "context access kubeconfig certs"),
    ("Change this machine", "boot reset kubernetes"),
    (
        "Called by the system's units",
        "deploy-agent dns-keeper extensions log-shipper memory-guard notifier prune-images trust-agent",
    ),
    ("Applets", ""),
];

/// Returns clap's template for a command with its subcommands. `applets` has a line for each.
pub(super) fn template(command: &Command, applets: &str) -> String {
    let mut text = "{about}\n\n{usage-heading} {usage}\n\nOptions:\n{options}\n".to_owned();
    for (heading, names) in GROUPS {
        _ = write!(text, "\n{heading}:\n");
        for own in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            _ = writeln!(text, "  {:<14}{}", own.get_name(), own.get_about().unwrap_or_default());
        }
    }
    text + applets
}

#[test]
fn each_command_is_in_one_group() {
    let mut grouped: Vec<_> =
        GROUPS.iter().flat_map(|(_, names)| names.split_whitespace()).collect();
    let command = crate::command(crate::APPLETS);
    let mut all: Vec<_> = command.get_subcommands().map(Command::get_name).collect();

    grouped.sort_unstable();
    all.sort_unstable();
    assert_eq!(grouped, all);
}
