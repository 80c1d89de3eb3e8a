//! `corebox` itself: the table of applets, and the commands that concern all of them.
//!
//! ```text
//!   argv ─▶ multicall ─┬▶ applet      called by its name, or as `corebox APPLET`
//!                      └▶ this file   --list, --install, --manual, --completions
//! ```
//!
//! **Not here:** the applets, which are in the crates of their products.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, ArgAction, Command};

use base::cli::BINARY;
use base::cli::applet::Applet;
use base::cli::output::Output;
use base::exit::{Exit, report};
use etcd::cli::certs;
use fleetctl::daily;
use fleetctl::delegated::agent;
use kubernetes::cli::{kubeconfig, kubernetes as node};
use provision::cli::extensions;
use update::cli::boot;

mod context_flag;
mod help;
mod install;
mod manual;
mod memory_guard;
pub mod multicall;
#[cfg(target_os = "linux")]
mod prune;
mod reset;

/// Every applet, in the order in which a machine needs them.
///
/// A new applet is one line here. `docs/contributing.md` has the whole checklist.
pub const APPLETS: &[Applet] = &[
    #[cfg(target_os = "linux")]
    provision::cli::coreos_cloudinit::APPLET,
    #[cfg(target_os = "linux")]
    provision::cli::coreos_setup_environment::APPLET,
    #[cfg(target_os = "linux")]
    provision::cli::coreos_metadata::APPLET,
    #[cfg(target_os = "linux")]
    provision::cli::ignition::APPLET,
    provision::cli::ignition_validate::APPLET,
    provision::cli::butane::APPLET,
    provision::cli::ct::APPLET,
    #[cfg(target_os = "linux")]
    provision::cli::update_ssh_keys::APPLET,
    #[cfg(target_os = "linux")]
    etcd::cli::etcd::APPLET,
    etcdctl::APPLET,
    etcdctl::etcdutl::APPLET,
    #[cfg(target_os = "linux")]
    etcd::cli::discovery::APPLET,
    #[cfg(target_os = "linux")]
    fleet::cli::fleetd::APPLET,
    fleetctl::APPLET,
    #[cfg(target_os = "linux")]
    flannel::cli::flanneld::APPLET,
    #[cfg(target_os = "linux")]
    flannel::cli::flannel::APPLET,
    #[cfg(target_os = "linux")]
    flannel::cli::mk_docker_opts::APPLET,
    #[cfg(target_os = "linux")]
    rkt::cli::rkt::APPLET,
    #[cfg(target_os = "linux")]
    rkt::cli::toolbox::APPLET,
    #[cfg(target_os = "linux")]
    confd::APPLET,
    #[cfg(target_os = "linux")]
    vulcand::cli::vulcand::APPLET,
    vulcand::cli::vctl::APPLET,
    #[cfg(target_os = "linux")]
    update::cli::locksmithd::APPLET,
    update::cli::locksmithctl::APPLET,
    #[cfg(target_os = "linux")]
    update::cli::update_engine::APPLET,
    #[cfg(target_os = "linux")]
    update::cli::update_engine_client::APPLET,
    update::cli::omahad::APPLET,
    #[cfg(target_os = "linux")]
    update::cli::coreos_install::APPLET,
];

/// Applets and commands that change a machine, or serve on one. The client for macOS refuses them.
const OF_MACHINES: &str = "confd coreos-cloudinit coreos-install coreos-metadata coreos-setup-environment discovery \
    etcd etcd2 flannel flanneld fleetd ignition locksmithd mk-docker-opts rkt toolbox update-ssh-keys update_engine \
    update_engine_client vulcand \
    boot deploy-agent dns-keeper extensions kubernetes log-shipper memory-guard notifier prune-images reset trust-agent";

/// Returns the command line of `corebox` itself.
pub fn command(applets: &[Applet]) -> Command {
    let folder = |name: &'static str, help: &'static str| {
        let parser = clap::value_parser!(PathBuf);
        Arg::new(name).long(name).value_name("DIR").help(help).value_parser(parser).exclusive(true)
    };
    let list = Arg::new("list").long("list").help("List every applet").exclusive(true);
    let of_clusters = daily::commands()
        .into_iter()
        .chain(status::cli::commands())
        .chain(cluster::cli::commands());
    let of_clusters = of_clusters.map(|own| match own.get_name() {
        "context" | "dns-keeper" | "notifier" | "trust-agent" => own,
        "data" => context_flag::add(backup::cli::with_bucket(own)),
        _ => context_flag::add(own),
    });

    let command = Command::new(BINARY)
        .about("A cluster's operating system in one binary")
        .override_usage(
            "corebox COMMAND [--context NAME] [ARGUMENTS]…\n       corebox APPLET [ARGUMENTS]…",
        )
        .version(env!("CARGO_PKG_VERSION"))
        .arg(list.action(ArgAction::SetTrue))
        .arg(folder("install", "Link every applet into this directory"))
        .arg(folder("manual", "Write the man pages of all applets into this directory"))
        .arg(folder("completions", "Write completions for bash, zsh and fish into this directory"))
        .subcommand(backup::cli::command())
        .subcommand(boot::command())
        .subcommand(certs::command())
        .subcommand(agent::command())
        .subcommand(extensions::command())
        .subcommand(kubeconfig::command())
        .subcommand(node::command())
        .subcommand(memory_guard::command())
        .subcommand(reset::command())
        .subcommands(of_clusters.map(with_both_lists));
    #[cfg(target_os = "linux")]
    let command = command.subcommand(prune::command());

    let template = help::template(&command, &list_of(applets));
    command.help_template(template)
}

/// Lets a command take `ls` for `list`.
fn with_both_lists(command: Command) -> Command {
    let lacks =
        |own: &Command| own.get_name() == "list" && own.get_all_aliases().all(|it| it != "ls");
    command.mut_subcommands(|own| if lacks(&own) { own.alias("ls") } else { own })
}

/// Runs `corebox` with options of its own, or with none.
fn run(applets: &[Applet], args: &[OsString], output: &mut Output) -> Exit {
    let matches = match command(applets).args_override_self(true).try_get_matches_from(args) {
        Ok(matches) => matches,
        Err(error) => return multicall::print_clap_error(&error, Exit::Usage),
    };
    if let Some(Err(error)) = matches.subcommand().map(|(_, own)| context_flag::enter(own, args)) {
        output.complain(format_args!("{BINARY}: {error}"));
        return Exit::Failure;
    }

    match matches.subcommand() {
        Some((backup::cli::NAME, matches)) => return backup::cli::run(matches, output),
        Some((boot::NAME, matches)) => return boot::run(matches, output),
        Some((certs::NAME, matches)) => return certs::run(matches, output),
        Some((agent::NAME, matches)) => return agent::run(matches),
        Some((extensions::NAME, matches)) => return extensions::run(matches, output),
        Some((kubeconfig::NAME, matches)) => return kubeconfig::run(matches, output),
        Some((node::NAME, matches)) => return node::run(matches, output),
        Some((memory_guard::NAME, _)) => return memory_guard::run(),
        #[cfg(target_os = "linux")]
        Some((prune::NAME, matches)) => return prune::run(matches, output),
        Some((reset::NAME, matches)) => return reset::run(matches, output),
        Some(("data", matches)) if let Some(exit) = backup::cli::list_bucket(matches, output) => {
            return exit;
        }
        Some((name, matches)) => {
            let ran = status::cli::run(name, matches, output);
            return ran
                .or_else(|| cluster::cli::run(name, matches, status::watch_machine, output))
                .unwrap_or_else(|| daily::run(name, matches));
        }
        None => {}
    }
    let folder = |name: &str| matches.get_one::<PathBuf>(name);
    let done = if let Some(folder) = folder("install") {
        install::install(applets, folder, output)
    } else if let Some(folder) = folder("manual") {
        manual::write_pages(commands(applets), folder, output)
    } else if let Some(folder) = folder("completions") {
        manual::write_completions(commands(applets), folder, output)
    } else {
        output.text(list_of(applets));
        Ok(())
    };
    match done {
        Ok(()) => Exit::Ok,
        Err(error) => {
            output.complain(report(BINARY, &error));
            Exit::Failure
        }
    }
}

/// Returns the command lines of `corebox` and of each applet.
fn commands(applets: &[Applet]) -> Vec<Command> {
    let applet_commands = applets.iter().map(|applet| (applet.command)());
    std::iter::once(command(applets)).chain(applet_commands).collect()
}

fn list_of(applets: &[Applet]) -> String {
    let line = |applet: &Applet| format!("{:<24} {}\n", applet.name, applet.about);
    applets.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::Command;

    use super::*;

    /// Finds arguments with the id of a global flag of an outer command. The flag would get their
    /// value.
    fn clashes(command: &Command, outer: &BTreeSet<String>, found: &mut Vec<String>) {
        let ids = |global: bool| {
            let arguments = command.get_arguments();
            let arguments = arguments.filter(move |argument| !global || argument.is_global_set());
            arguments.map(|argument| argument.get_id().to_string())
        };
        let clashing = ids(false).filter(|id| outer.contains(id));
        found.extend(clashing.map(|id| format!("{} {id}", command.get_name())));
        let outer = outer.iter().cloned().chain(ids(true)).collect();
        for inner in command.get_subcommands() {
            clashes(inner, &outer, found);
        }
    }

    #[test]
    fn arguments_do_not_change_global_flags() {
        let mut found = Vec::new();
        for applet in APPLETS {
            clashes(&(applet.command)(), &BTreeSet::new(), &mut found);
        }
        assert!(found.is_empty(), "{}", found.join("\n"));
    }
}
