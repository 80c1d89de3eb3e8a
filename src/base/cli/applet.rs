//! Applets: the programs inside the binary.

use std::ffi::OsString;

use clap::{ArgMatches, Command};

use crate::cli::go_flags;
use crate::exit::Exit;

/// One program inside the binary.
#[derive(Debug, Clone, Copy)]
pub struct Applet {
    /// Name of the program and of its symlink.
    pub name: &'static str,
    /// Other names of its symlink.
    pub aliases: &'static [&'static str],
    /// Description for `corebox --list`, in one line.
    pub about: &'static str,
    /// Its command line, the source of the help, the man page and the completions.
    pub command: fn() -> Command,
    /// Translation of the arguments from the syntax of the original into that of `command`.
    pub rewrite: fn(&Command, &[OsString]) -> Vec<OsString>,
    /// Its entry point. The caller prints an error as that of an invalid command line.
    pub run: fn(&ArgMatches) -> Result<Exit, clap::Error>,
    /// Exit code for an invalid command line.
    pub usage_error: Exit,
}

impl Applet {
    /// Defaults for the fields that most applets share:
    /// `Applet { name, about, command, run, ..Applet::PLAIN }`.
    pub const PLAIN: Self = Self {
        name: "",
        aliases: &[],
        about: "",
        command: || Command::new(""),
        rewrite: go_flags::rewrite,
        run: |_| Ok(Exit::Usage),
        usage_error: Exit::Usage,
    };

    /// Returns the name and the aliases.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        std::iter::once(self.name).chain(self.aliases.iter().copied())
    }
}
