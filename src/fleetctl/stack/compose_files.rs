//! Reads Compose files from this machine, and prints the result of their translation.

use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::session::{CommandResult, Session};
use base::cli::output::Output;
use base::exit::Exit;
use stacks::compose::{self, Access, FILE_BYTES_MAX, Files, Found, Known, Notes, Request};

/// Returns `true` for the name of a Compose file.
pub(crate) fn is_compose(typed: &str) -> bool {
    Path::new(typed)
        .extension()
        .is_some_and(|end| ["yaml", "yml"].iter().any(|own| end.eq_ignore_ascii_case(own)))
}

/// The files of this machine.
#[derive(Debug)]
pub(crate) struct Disk;

impl Files for Disk {
    fn look(&self, path: &str) -> io::Result<Found> {
        let metadata = match std::fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Found::Missing),
            found => found?,
        };
        if metadata.is_dir() {
            let name = |entry: io::Result<std::fs::DirEntry>| {
                entry?
                    .file_name()
                    .into_string()
                    .map_err(|_| io::Error::other("a name in it is not UTF-8"))
            };
            return std::fs::read_dir(path)?
                .map(name)
                .collect::<Result<_, _>>()
                .map(Found::Directory);
        }
        if !metadata.is_file() {
            return Err(io::Error::other("it is no ordinary file"));
        }
        let mut bytes = Vec::new();
        std::fs::File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
        Ok(Found::File { bytes, is_executable: metadata.mode() & 0o100 != 0 })
    }

    fn access(&self, path: &str) -> Option<Access> {
        let metadata = std::fs::metadata(path).ok()?;
        Some(Access { uid: metadata.uid(), gid: metadata.gid(), mode: metadata.mode() & 0o7777 })
    }
}

impl Session {
    /// Prints the warnings and refusals of a translation. Fails if there is a refusal.
    pub(crate) fn tell(&mut self, notes: &Notes) -> CommandResult {
        tell(notes, &self.directory, &mut self.output)
    }
}

/// The same without a cluster. Files below `here` get relative names.
fn tell(notes: &Notes, here: &Path, output: &mut Output) -> CommandResult {
    for (kind, notes) in [("WARNING", &notes.warnings), ("Error", &notes.refusals)] {
        for mut note in notes.iter().cloned() {
            if let Ok(short) = Path::new(&note.file).strip_prefix(here) {
                note.file = short.display().to_string();
            }
            output.complain(format_args!("{kind}: {note}"));
        }
    }
    if notes.refusals.is_empty() { Ok(()) } else { Err(Exit::Failure) }
}

/// Prints the units of a stack, as an open cluster would get them.
pub(crate) fn print(request: &Request, output: &mut Output) -> Exit {
    let stack = compose::translate(request, &Known::default(), &Disk);
    let units = stack
        .services
        .iter()
        .map(|service| format!("# {}\n{}", service.unit, service.file.canonical()));
    output.text(units.collect::<Vec<_>>().join("\n"));
    tell(&stack.notes, &std::env::current_dir().unwrap_or_default(), output)
        .err()
        .unwrap_or(Exit::Ok)
}
