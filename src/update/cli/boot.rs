//! `corebox boot`: kernel options that last, and the end of a new system's trial.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::{ArgMatches, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::cli::update_engine;
use crate::engine::daemon::slots;
use crate::wire::boot_files::{KernelOptions, OPTIONS};
use base::board::Board;
use base::cli::BINARY;
use base::cli::output::Output;
use base::durable_file::{self, Attributes};
use base::exit::{Exit, chain};

/// Name of the command.
pub const NAME: &str = "boot";

/// Show and change the kernel options of this machine
#[derive(Debug, Parser)]
#[command(name = NAME)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show, add and remove kernel options
    Options(Changes),
    /// Mark the running system as good; the boot does this after its health checks
    Accept,
}

#[derive(Debug, Args)]
struct Changes {
    /// Add an option, such as `consoleblank=0`
    #[arg(long, value_name = "OPTION")]
    add: Vec<String>,

    /// Remove an option, or all with this name; `console=ttyS0` turns the serial ports off
    #[arg(long, value_name = "OPTION")]
    remove: Vec<String>,

    /// Directory at which the first partition of the disk is mounted
    #[arg(long, value_name = "DIR", default_value = "/boot")]
    esp: PathBuf,
}

/// Returns the command line.
pub fn command() -> clap::Command {
    Cli::command()
}

/// Runs the command.
pub fn run(matches: &ArgMatches, output: &mut Output) -> Exit {
    let cli = Cli::from_arg_matches(matches).map_err(|error| error.to_string());
    let done = cli.and_then(|cli| match cli.verb {
        Verb::Options(changes) => change(&changes).map(|options| options.to_string()),
        Verb::Accept => {
            let accepted = slots(&update_engine::seams()).and_then(|slots| Ok(slots.accept()?));
            accepted.map(|name| format!("{name} is accepted")).map_err(|error| chain(&error))
        }
    });
    match done {
        Ok(text) => {
            output.line(text);
            Exit::Ok
        }
        Err(text) => {
            output.complain(format_args!("{BINARY}: {text}"));
            Exit::Failure
        }
    }
}

fn change(Changes { add, remove, esp }: &Changes) -> Result<KernelOptions, String> {
    let before = read(esp)?;
    let mut options = before.clone();
    if let Some(absent) = remove.iter().find(|option| !options.remove(option)) {
        return Err(format!("`{absent}` is none of this machine's own options"));
    }
    let added = KernelOptions::parse(&add.join(" ")).and_then(|more| options.with(&more));
    let options = added.map_err(|error| error.to_string())?;
    if options != before {
        let path = esp.join(OPTIONS);
        durable_file::replace(&path, &options.to_file(Board::OWN), Attributes::default())
            .map_err(|error| chain(&error))?;
        // On FAT, the new name leads to the content only after a sync of the file.
        let synced = std::fs::File::open(&path).and_then(|file| file.sync_all());
        synced.map_err(|error| format!("cannot write `{}`: {error}", path.display()))?;
    }
    Ok(options)
}

fn read(esp: &Path) -> Result<KernelOptions, String> {
    let path = esp.join(OPTIONS);
    match std::fs::read(&path) {
        Ok(file) => KernelOptions::from_file(&file)
            .ok_or_else(|| format!("`{}` is damaged; remove it", path.display())),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            Err("only root may see the kernel options; use `sudo`".to_owned())
        }
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(format!("cannot read `{}`: {error}", path.display()))
        }
        Err(_) if esp.join("EFI/Linux").is_dir() => Ok(KernelOptions::default()),
        Err(_) => {
            Err(format!("the first partition of a disk is not mounted at `{}`", esp.display()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_change_only_on_a_mounted_partition() {
        let esp = tempfile::tempdir().unwrap();
        let change = |add: &[&str], remove: &[&str]| {
            let [add, remove] =
                [add, remove].map(|all| all.iter().map(|&option| option.into()).collect());
            change(&Changes { add, remove, esp: esp.path().into() }).map(|all| all.to_string())
        };
        assert!(change(&["a"], &[]).unwrap_err().contains("is not mounted"));
        std::fs::create_dir_all(esp.path().join("EFI/Linux")).unwrap();
        assert_eq!(change(&["a=1 b"], &[]).unwrap(), "a=1 b");
        assert!(change(&["c"], &["d"]).unwrap_err().starts_with("`d` is none of"));
        assert_eq!(change(&["a=2"], &["a"]).unwrap(), "b a=2");
        assert_eq!(change(&[], &[]).unwrap(), "b a=2");
    }
}
