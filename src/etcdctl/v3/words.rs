//! The command line of the v3 API.

use clap::{Arg, Command};

use crate::Api;
use crate::args::{boolean, flag, root, value, verb};
use crate::target;
use crate::v3::{
    CommandError, cluster, keys, lease, lock, members, mirror, perf, snapshot, txn, users, watch,
};
use base::missing::{Feature, Unsupported};

/// Version in the answer to `--version`.
pub(super) const VERSION: &str = "version: 3.5.30\nAPI version: 3.5";

/// Verbs that are not supported yet.
const UNSUPPORTED: &[(&str, Feature)] = &[
    ("completion", Feature::EtcdctlCommands),
    ("downgrade", Feature::EtcdctlCommands),
    ("migrate", Feature::EtcdctlCommands),
];

/// Describes the command line, without what only the v2 API has.
pub(crate) fn command() -> Command {
    root("print-version", VERSION)
        .args(flags())
        .subcommands(keys::verbs())
        .subcommand(txn::verb_txn())
        .subcommand(watch::verb_watch())
        .subcommand(lease::verb_lease())
        .subcommands(lock::verbs())
        .subcommand(mirror::verb_make_mirror())
        .subcommand(members::verb_member())
        .subcommands(cluster::verbs())
        .subcommands(users::verbs())
        .subcommand(perf::verb_check())
        .subcommand(snapshot::verb_snapshot())
        .subcommand(verb("version", "Print the version"))
}

fn flags() -> Vec<Arg> {
    let time = |name, help| value(name, "TIME", help);
    let mut flags = vec![
        value(
            "endpoints",
            "ADDRESSES",
            "Where the members serve, separated by commas [default: 127.0.0.1:2379]",
        )
        .aliases(["endpoint", "peers"])
        .short('C')
        .action(clap::ArgAction::Append),
        value(
            "write-out",
            "FORMAT",
            "Write answers as `simple`, `fields`, `json`, `protobuf` or `table` [default: simple]",
        )
        .short('w'),
        flag("hex", "Write the bytes of keys and values as hex"),
        time("dial-timeout", "Timeout for a connection to one endpoint; none if 0 [default: 2s]"),
        time("command-timeout", "Give a request this long [default: 5s]"),
        time(
            "keepalive-time",
            "Ping a silent connection after this time, 10s or more; never if 0 [default: 10s]",
        ),
        time("keepalive-timeout", "Timeout for the answer to a ping [default: 6s]"),
        value("max-request-bytes", "BYTES", "Send no longer request [default: 2097152]"),
        value("max-recv-bytes", "BYTES", "Accept no longer answer [default: 2147483647]"),
        flag("debug", "Print who is asked"),
        value("cacert", "FILE", "Trusted CAs for the members' certificates"),
        value("cert", "FILE", "Certificate to show to the members"),
        value("key", "FILE", "Private key of the certificate"),
        value("user", "NAME[:PASSWORD]", "User to log in as; asks for a missing password"),
        value("password", "PASSWORD", "Password of the user"),
        value("auth-jwt-token", "TOKEN", "Signed token, instead of a user and password"),
        boolean("insecure-transport", "`false` uses TLS for endpoints without a scheme"),
        flag("insecure-skip-tls-verify", "Accept any certificate of a member"),
    ];
    flags.extend(target::discovery_flags(Api::V3));
    let of_every_verb = |flag: Arg| flag.global(true).help_heading("Options of every verb");
    flags.into_iter().map(of_every_verb).collect()
}

/// Refuses a verb that the command line does not describe.
pub(super) fn absent(verb: &str) -> CommandError {
    match UNSUPPORTED.iter().find(|(known, _)| *known == verb) {
        Some((_, feature)) => Unsupported::new(format!("etcdctl {verb}"), *feature).into(),
        None => CommandError::unknown(verb),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_verbs_are_refused_by_name() {
        let check = |verb: &str, code: u8, text: &str| {
            let hint = "`etcdctl --help` lists the commands";
            assert_eq!(absent(verb), CommandError::new(code, text).with_hint(hint));
        };
        check("migrate", 4, "`etcdctl migrate` is not supported yet");
        check("frobnicate", 1, "no command `frobnicate`");
    }
}
