//! Man pages and completions, generated from the command lines.

use std::fs;
use std::path::Path;

use clap::Command;
use clap_complete::Shell;

use crate::install::WriteError;
use base::cli::output::Output;

/// Writes a man page for each command and each of its verbs into `folder`.
pub(super) fn write_pages(
    commands: Vec<Command>,
    folder: &Path,
    output: &mut Output,
) -> Result<(), WriteError> {
    fs::create_dir_all(folder).map_err(WriteError::at(folder))?;
    let count = commands.len();
    for command in commands {
        clap_mangen::generate_to(command, folder).map_err(WriteError::at(folder))?;
    }
    output.line(format_args!("{count} manuals written to `{}`", folder.display()));
    Ok(())
}

/// Writes the completions of each command into `folder`.
pub(super) fn write_completions(
    commands: Vec<Command>,
    folder: &Path,
    output: &mut Output,
) -> Result<(), WriteError> {
    fs::create_dir_all(folder).map_err(WriteError::at(folder))?;
    for mut command in commands {
        let name = command.get_name().to_owned();
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let written = clap_complete::generate_to(shell, &mut command, &name, folder);
            let path = written.map_err(WriteError::at(folder))?;
            output.line(path.display());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::APPLETS;
    use crate::commands;

    #[test]
    fn every_applet_has_a_page_and_completions() {
        let folder = tempfile::tempdir().unwrap();
        let (mut output, _kept) = Output::kept();
        write_pages(commands(APPLETS), folder.path(), &mut output).unwrap();
        write_completions(commands(APPLETS), folder.path(), &mut output).unwrap();
        for applet in APPLETS {
            let name = applet.name;
            let page = fs::read_to_string(folder.path().join(format!("{name}.1"))).unwrap();
            assert!(page.contains(".SH SYNOPSIS"), "{page}");
            for file in [format!("{name}.bash"), format!("_{name}"), format!("{name}.fish")] {
                assert!(folder.path().join(&file).exists(), "{file}");
            }
        }
    }
}
