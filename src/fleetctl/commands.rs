//! Commands and flags of `fleetctl`, with their help texts.

use clap::{Arg, ArgAction, Command};

use crate::arguments::{switch, value, yes};
use crate::data;
use crate::data::backups;
use crate::secret;
use crate::settings::global_flags;
use base::cli::output;
use stacks::expiry::Lifetime;

/// Longest time of `--expires`, in seconds.
const LIFETIME_MAX: u64 = 366 * 24 * 3_600;

/// Describes the command line.
pub(crate) fn command() -> Command {
    let replace = || switch("replace").help("Replace the stored unit by the local file");
    let sign = || switch("sign").hide(true);

    let attempts = || {
        let help = "Wait this many times two seconds; 0 is for ever";
        value("block-attempts").value_name("N").help(help)
    };
    let verb =
        |name: &'static str, about: &'static str| Command::new(name).about(about).arg(units());
    let waits = |command: Command| command.arg(no_block()).arg(attempts());
    let lists = |name: &'static str, about: &'static str| {
        Command::new(name)
            .about(about)
            .arg(switch("full").short('l').alias("l").help("Show full ids in the table"))
            .arg(switch("no-legend").help("Omit the header line"))
            .arg(value("fields").value_name("FIELDS").help("Show these columns, in this order"))
            .arg(output::format_argument())
    };
    let machine = |name: &'static str, about: &'static str| {
        let id = Arg::new("machine")
            .value_name("MACHINE")
            .help("Hostname, address or id of the machine, or a prefix of its id");
        Command::new(name).about(about).arg(id)
    };
    let refused = |name: &'static str| {
        let rest = Arg::new("rest").num_args(0..).trailing_var_arg(true).allow_hyphen_values(true);
        Command::new(name).hide(true).disable_help_flag(true).arg(rest)
    };
    Command::new("fleetctl")
        .about("Submit, start and list the units of the cluster")
        .infer_subcommands(true)
        .disable_version_flag(true)
        .args(global_flags())
        .subcommand(lists("list-machines", "List the machines of the cluster"))
        .subcommand(lists("list-units", "List the systemd state of each unit on each machine"))
        .subcommand(lists("list-unit-files", "List the units that are stored"))
        .subcommand(verb("submit", "Store units").arg(replace()).arg(sign()))
        .subcommand(
            waits(verb("load", "Put units on machines").arg(replace()).arg(sign())).alias("lo"),
        )
        .subcommand(waits(verb("start", "Start units").arg(replace()).arg(sign())))
        .subcommand(waits(verb("stop", "Stop units; they stay on their machines")))
        // The shortest names stay with the older commands.
        .subcommand(waits(verb("unload", "Take units off their machines")).aliases(["u", "un"]))
        .subcommand(
            verb("restart", "Stop units, then start them")
                .arg(attempts())
                .arg(ssh_port())
                .aliases(["r", "re"]),
        )
        .subcommand(
            waits(
                verb("destroy", "Remove units from the cluster, or the services of a Compose file")
                    .args([stack_name(), env_file()]),
            )
            .aliases(["d", "de"]),
        )
        .subcommand(verb("cat", "Show a stored unit's text"))
        .subcommands(remote_commands())
        .subcommands(service_commands())
        .subcommands([data::command(), secret::command(), secret::login_command()])
        .subcommand(
            machine("drain", "Move the units of a machine to others, before you work on it").args(
                [
                    switch("force")
                        .help("Keep new units off the machine even if some cannot leave it, or their peers need them"),
                    switch("move-data").help("Move its data too, so that no unit waits for it"),
                ],
            ),
        )
        .subcommand(machine("undrain", "Let a machine have units again"))
        .subcommand(
            Command::new("rebalance")
                .about("Move units from full machines to emptier ones")
                .arg(switch("dry-run").help("Only show the moves"))
                .arg(no_block()),
        )
        .subcommand(
            Command::new("fd-forward")
                .about("Connect standard input and output to a unix socket")
                .arg(Arg::new("socket").value_name("SOCKET")),
        )
        .subcommand(Command::new("version").about("Show the version"))
        .subcommand(refused("verify"))
        // It stood for `help` before there was `history`.
        .subcommand(refused("h"))
}

/// Describes the commands for services.
fn service_commands() -> [Command; 7] {
    let named = |name, about| {
        Command::new(name).about(about).arg(Arg::new("name").value_name("SERVICE").required(true))
    };
    let number =
        |name, shown| Arg::new(name).value_name(shown).value_parser(clap::value_parser!(u32));
    [
        Command::new("deploy")
            .about("Deploy a Compose file or a unit, with a rolling update")
            .arg(
                Arg::new("name")
                    .value_name("FILE")
                    .required(true)
                    .num_args(1..)
                    .help("A template, a global unit, or Compose files"),
            )
            .args(stack_flags())
            .arg(
                number("canary", "N")
                    .long("canary")
                    .help("Replace N instances, then wait for `promote`"),
            )
            .arg(
                switch("blue-green")
                    .conflicts_with("canary")
                    .help("Start all new instances without clients, then wait for `promote`"),
            )
            .arg(no_block()),
        named("scale", "Change the number of a service's instances")
            .arg(number("number", "N").required(true))
            .arg(no_block()),
        named("promote", "Complete a canary or blue-green deploy").arg(no_block()),
        named("rollback", "Cancel a deploy, or return to an earlier version").args([
            number("number", "VERSION"),
            yes(),
            no_block(),
        ]),
        named("history", "List the last versions of a service").arg(output::format_argument()),
        named(
            "exec",
            "Run a command in the container of a service, or of its instance `SERVICE@N`",
        )
        .arg(
            Arg::new("words")
                .value_name("COMMAND")
                .num_args(1..)
                .required(true)
                .trailing_var_arg(true),
        )
        .arg(
            switch("no-tty")
                .short('T')
                .alias("T")
                .help("Use no terminal, as with a pipe or a file"),
        )
        .arg(ssh_port()),
        Command::new("list-services")
            .about("List the deployed services")
            .arg(output::format_argument()),
    ]
}

pub(crate) fn stack_name() -> Arg {
    Arg::new("stack")
        .long("name")
        .value_name("STACK")
        .help("Name of the stack [default: that of the Compose file's directory]")
}

pub(crate) fn env_file() -> Arg {
    value("env-file")
        .value_name("FILE")
        .action(ArgAction::Append)
        .help("Read the variables of the Compose files from this file [default: .env]")
}

fn stack_flags() -> [Arg; 16] {
    [
        switch("dry-run").help("Only print the units of the Compose files; this needs no cluster"),
        switch("show-secrets").requires("dry-run").help("Also print the values from `.env`, `env_file` and the shell"),
        switch("plan")
            .conflicts_with("dry-run")
            .help("Only show what would change, and which data would be new, kept or left behind"),
        switch("yes").help("Do not ask before data, a value or a guard is lost, or a site is closed"),
        stack_name(),
        env_file(),
        value("profile")
            .value_name("NAME")
            .action(ArgAction::Append)
            .help("Deploy the services of this profile too"),
        switch("build").help("Also build the services that have both `build` and `image`"),
        value("registry")
            .value_name("HOST/PREFIX")
            .help("Like `--build`, but push the images there instead of to the cluster"),
        switch("pull").help("Ask the registries for newer images of the same tags"),
        switch("no-backup").help("Make no backup before a job runs or a service with data changes"),
        value("isolate")
            .value_name("BOOL")
            .value_parser(clap::builder::BoolishValueParser::new())
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .help("Let containers reach only their networks, from now on; a change stops the stack once"),
        switch("prune").help("Destroy the services that have left the Compose files"),
        switch("take-over").help("Replace the services of other stacks that have the same routes"),
        switch("wait").help("Wait for another deploy of the stack, instead of failing"),
        value("expires")
            .value_name("AGE")
            .value_parser(lifetime)
            .help("Remove a new stack and its own data after a time such as `7d`; `never` keeps it"),
    ]
}

pub(crate) fn since() -> Arg {
    let help = "Begin at this time, such as 2027-01-31T03:00:00Z, or `2h` ago";
    value("since").value_name("TIME").value_parser(backups::parse_time).help(help)
}

pub(crate) fn no_block() -> Arg {
    switch("no-block").help("Do not wait for the cluster to do it")
}

/// Describes the commands that log in to a machine.
fn remote_commands() -> [Command; 4] {
    let verb = |name, about| Command::new(name).about(about).arg(units()).arg(ssh_port());
    let lines =
        || value("lines").value_name("N").help("Number of recent lines to show [default: 10]");
    let sudo = || switch("sudo").help("Read the journal as root");
    let words = Arg::new("words").value_name("TARGET COMMAND").num_args(0..).trailing_var_arg(true);
    [
        verb("status", "Show `systemctl status` for units"),
        verb("journal", "Show the log of a unit, a service or a stack")
            .alias("logs")
            .args([lines(), since(), sudo()])
            .arg(switch("follow").short('f').alias("f").help("Go on with new lines"))
            .arg(
                value("output")
                    .value_name("FORMAT")
                    .help("journalctl output format [default: short]"),
            ),
        verb("why", "Explain why a unit has no machine, or does not run").args([lines(), sudo()]),
        Command::new("ssh")
            .about("Open a shell or run a command on a machine")
            .arg(words.help("Machine or unit, then the command"))
            .arg(value("machine").value_name("ID").help("Take this machine as the target"))
            .arg(
                value("unit")
                    .value_name("UNIT")
                    .help("Take the machine of this unit as the target"),
            )
            .arg(
                switch("forward-agent")
                    .short('A')
                    .alias("A")
                    .help("Let the machine use your SSH agent"),
            )
            .arg(ssh_port()),
    ]
}

fn ssh_port() -> Arg {
    value("ssh-port").value_name("PORT").help("SSH port on the machines [default: 22]")
}

fn units() -> Arg {
    Arg::new("units").value_name("UNIT").num_args(0..)
}

fn lifetime(text: &str) -> Result<Lifetime, &'static str> {
    let age = base::go_duration::age(text).filter(|age| (1..=LIFETIME_MAX).contains(age));
    let until = age.map(|age| Lifetime::Until(backups::now() + age));
    let endless = (text == "never").then_some(Lifetime::Endless);
    until.or(endless).ok_or("write `12h` or `7d`, up to a year, or `never`")
}
