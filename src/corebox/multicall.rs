//! Picks the applet to run by the name in `argv[0]`.
//!
//! Only the base name counts, so every historical path works: `/usr/bin/etcd2` runs `etcd`.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

use crate::context_flag::FLAG;
use base::cli::BINARY;
use base::cli::applet::Applet;
use base::cli::output::Output;
use base::exit::{Exit, with_hint};

/// Runs the program that the arguments name.
pub fn main(applets: &[Applet], args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args = in_order(args.into_iter().collect());
    let mut output = Output::of_process();
    let exit = match pick(applets, &args) {
        _ if cfg!(not(target_os = "linux"))
            && let Some(name) = of_machines(&args) =>
        {
            base::cli::needs_linux(name, &mut output)
        }
        Pick::Applet(applet, args) => run(applet, args),
        Pick::Corebox => crate::run(applets, &args, &mut output),
        Pick::Unknown(name) => unknown(name, &mut output),
    };
    ExitCode::from(output.finish(exit).code())
}

/// Returns the name of the program or the command, if it is one that only machines have.
fn of_machines(args: &[OsString]) -> Option<&'static str> {
    let called = Path::new(args.first()?).file_name()?;
    let name = if called == BINARY { args.get(1)? } else { called };
    crate::OF_MACHINES.split_whitespace().find(|own| name == *own)
}

/// Moves `help` and `--context NAME` behind the command that they are for.
fn in_order(mut args: Vec<OsString>) -> Vec<OsString> {
    if args.first().and_then(|path| Path::new(path).file_name()) != Some(BINARY.as_ref()) {
        return args;
    }

    let length = match args.get(1).and_then(|word| word.to_str()) {
        Some("help") => {
            args.remove(1);
            args.push("--help".into());
            0
        }
        Some(FLAG) => 2,
        Some(word) => word.strip_prefix(FLAG).is_some_and(|rest| rest.starts_with('=')).into(),
        None => 0,
    };
    if let Some(words) = args.get_mut(1..length + 2) {
        words.rotate_right(1);
    }
    args
}

/// Program that the arguments name.
#[derive(Debug)]
enum Pick<'a> {
    /// An applet, with the arguments that it gets, its name first.
    Applet(&'a Applet, &'a [OsString]),
    /// `corebox` itself.
    Corebox,
    /// A name that no applet has.
    Unknown(&'a OsStr),
}

/// Picks the program: by `argv[0]`, or by the first argument of `corebox APPLET …`.
fn pick<'a>(applets: &'a [Applet], args: &'a [OsString]) -> Pick<'a> {
    let find = |name: &'a OsStr, args| {
        let applet = applets.iter().find(|applet| applet.names().any(|own| name == own));
        applet.map_or(Pick::Unknown(name), |applet| Pick::Applet(applet, args))
    };
    let Some(called) = args.first().and_then(|path| Path::new(path).file_name()) else {
        return Pick::Corebox;
    };
    if called != BINARY {
        return find(called, args);
    }
    match args.get(1) {
        None => Pick::Corebox,
        Some(word) if crate::command(applets).find_subcommand(word).is_some() => Pick::Corebox,
        Some(flag) if flag.as_encoded_bytes().starts_with(b"-") => Pick::Corebox,
        Some(name) => find(name, &args[1..]),
    }
}

fn run(applet: &Applet, args: &[OsString]) -> Exit {
    // Units and aliases append options, and the last one counts.
    let command = (applet.command)().args_override_self(true);
    let args = (applet.rewrite)(&command, args);
    let ran = command.try_get_matches_from(args).and_then(|matches| (applet.run)(&matches));
    ran.unwrap_or_else(|error| print_clap_error(&error, applet.usage_error))
}

/// Prints an error of clap, or the help that it also returns as an error.
pub(super) fn print_clap_error(error: &clap::Error, usage: Exit) -> Exit {
    // If the stream is closed, the message has no reader.
    drop(error.print());
    if error.use_stderr() { usage } else { Exit::Ok }
}

fn unknown(name: &OsStr, output: &mut Output) -> Exit {
    let message = format!("{BINARY}: no applet named `{}`", name.display());
    output.complain(with_hint(message, Some("`corebox --list` lists the applets")));
    Exit::Usage
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::APPLETS;

    fn picked(args: &[&str]) -> String {
        let args: Vec<OsString> = args.iter().map(OsString::from).collect();
        match pick(APPLETS, &args) {
            Pick::Applet(applet, rest) => format!("{} {rest:?}", applet.name),
            Pick::Corebox => "corebox".to_owned(),
            Pick::Unknown(name) => format!("unknown {}", name.display()),
        }
    }

    #[test]
    fn the_base_name_picks_the_applet() {
        assert_eq!(picked(&["/usr/bin/etcdctl", "ls"]), r#"etcdctl ["/usr/bin/etcdctl", "ls"]"#);
        assert_eq!(picked(&["/opt/corebox", "etcdctl", "ls"]), r#"etcdctl ["etcdctl", "ls"]"#);
    }

    #[test]
    fn other_names_are_unknown() {
        assert_eq!(picked(&["corebox"]), "corebox");
        assert_eq!(picked(&["corebox", "--list"]), "corebox");
        assert_eq!(picked(&["corebox", "reset", "--keep", "/a"]), "corebox");
        assert_eq!(picked(&["corebox", "boot", "accept"]), "corebox");
        assert_eq!(picked(&["busybox"]), "unknown busybox");
        assert_eq!(picked(&["corebox", "busybox"]), "unknown busybox");
    }

    #[test]
    fn help_and_context_may_come_first() {
        for (typed, meant) in [
            ("corebox help", "corebox --help"),
            ("corebox help fleetctl deploy", "corebox fleetctl deploy --help"),
            ("corebox --context a exec web ls", "corebox exec --context a web ls"),
            ("corebox --context=a ps", "corebox ps --context=a"),
            ("fleetctl help", "fleetctl help"),
        ] {
            assert_eq!(
                in_order(typed.split(' ').map(Into::into).collect()).join(" ".as_ref()),
                meant
            );
        }
    }

    #[test]
    fn every_command_line_is_valid() {
        crate::command(APPLETS).debug_assert();
        for applet in APPLETS {
            (applet.command)().debug_assert();
        }
    }

    #[test]
    fn applet_names_are_unique() {
        let names: Vec<_> = APPLETS.iter().flat_map(Applet::names).collect();
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
        for applet in APPLETS {
            assert_eq!((applet.command)().get_name(), applet.name);
        }
    }

    #[test]
    fn client_keeps_the_applets_of_operators() {
        let is_kept = |name: &&str| {
            let [linked, typed] = [vec![name.into()], vec![BINARY.into(), name.into()]];
            assert_eq!(of_machines(&linked), of_machines(&typed));
            of_machines(&typed).is_none()
        };
        let kept: Vec<_> = APPLETS.iter().flat_map(Applet::names).filter(is_kept).collect();
        assert_eq!(
            kept.join(" "),
            "ignition-validate butane ct etcdctl etcdutl fleetctl vctl locksmithctl omahad"
        );

        for name in crate::OF_MACHINES.split_whitespace() {
            assert!(!picked(&[BINARY, name]).starts_with("unknown"), "{name}");
        }
    }
}
