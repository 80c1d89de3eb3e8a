//! Places the relative directories of a stack on a machine.
//!
//! `./db` is `STACK/db` there. So is `../db`, as in release 0.2.0, unless two directories would then meet: in that case
//! it is `STACK.up/db`. A name that needs no deployed unit is found again after `destroy`.

use std::path::Path;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::compose::draft::Context;
use crate::compose::tree::Item;
use crate::compose::{Note, Notes};
use base::go_path;
use fleet_api::wire::data::{self, STACKS};
use fleet_api::wire::service::SECTION;

/// Place of the directories that lie outside of that of the Compose file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// Among the others.
    Mixed,
    Apart,
}

/// Relative directory that is data.
#[derive(Debug)]
pub(super) struct Directory {
    /// Path on the user's computer.
    local: String,
    /// Path on the machine.
    pub(super) name: String,
    is_outside: bool,
    /// Key of the service that mounts it, and the place of that mount.
    service: String,
    target: String,
    place: Note,
}

impl Directory {
    /// Places a `source` that stands at `item`. The `service` mounts it at `target`.
    pub(super) fn new(
        context: &Context<'_>,
        item: &Item,
        source: &str,
        (service, target): (&str, &str),
    ) -> Result<Self, Note> {
        let (local, home) = (item.path(source), &context.project.scope.directory);
        let mut above = Path::new(home).ancestors().zip(0..);
        let way = above.find_map(|(above, steps)| {
            Some((steps, Path::new(&local).strip_prefix(above).ok()?.to_str()?))
        });
        let (steps, rest) = way.unwrap_or((0, &local));

        let is_outside = steps > 0 && !source.starts_with('~');
        let is_as_typed = steps > 0 && (!is_outside || item.scope.directory == *home);
        let (end, rest) = match context.layout {
            Layout::Apart if is_outside => (".up".repeat(steps), rest.to_owned()),
            _ if is_as_typed => (String::new(), go_path::clean(source).replace("..", "_")),
            Layout::Apart | Layout::Mixed => (String::new(), rest.to_owned()),
        };
        let name =
            directory_name(&format!("{STACKS}/{}{end}/{}", context.stack, escaped(&rest)), item)?;

        let (service, target) = (service.to_owned(), target.to_owned());
        Ok(Self { local, name, is_outside, service, target, place: item.note("") })
    }

    /// Returns `true` if they overlap on the machine, and not in the same way on the user's computer.
    fn meets(&self, other: &Self) -> bool {
        let holds_wrongly = |outer: &Self, inner: &Self| {
            let rest = Path::new(&inner.name).strip_prefix(&outer.name);
            let local =
                Path::new(&inner.local).strip_prefix(&outer.local).ok().and_then(Path::to_str);
            rest.is_ok_and(|rest| local.is_none_or(|local| Path::new(&escaped(local)) != rest))
        };
        holds_wrongly(self, other) || holds_wrongly(other, self)
    }

    fn is_deployed(&self, context: &Context<'_>) -> bool {
        let mount = format!("{}:{}", self.name, self.target);
        context.deployed_words(&self.service).iter().any(|word| word.contains(&mount))
    }
}

/// Chooses the layout of a stack, whose directories are `all` in the mixed one. Deployed data stays where it is.
pub(super) fn layout(context: &Context<'_>, all: &[&Directory], notes: &mut Notes) -> Layout {
    let mut deployed =
        context.known.deployed.values().flat_map(|file| file.values(SECTION, "Data"));
    if deployed.any(|name| name.starts_with(&format!("{STACKS}/{}.up", context.stack))) {
        return Layout::Apart;
    }

    let outside = || all.iter().filter(|directory| directory.is_outside);
    let clashes =
        outside().filter_map(|one| Some((one, all.iter().find(|other| one.meets(other))?)));
    let clashes: Vec<_> = clashes.collect();
    let is_settled = outside().any(|one| {
        context
            .deployed(&one.service)
            .is_some_and(|file| file.values(SECTION, "Data").any(|name| name == one.name))
    });
    if !clashes.is_empty() && !is_settled {
        return Layout::Apart;
    }

    for (one, other) in clashes {
        let both = format!("`{}` and `{}`", one.local, other.local);
        let note = |text| Note { text, ..one.place.clone() };
        if one.is_deployed(context) && other.is_deployed(context) {
            notes.warn(note(format!(
                "{both} share `{}` on the machine, as deployed; rename one to part them",
                one.name
            )));
        } else {
            notes.refusals.insert(note(format!(
                "{both} would share `{}` on the machine; rename the new one",
                one.name
            )));
        }
    }
    Layout::Mixed
}

/// Returns `true` for a directory itself, and for all paths below it.
pub(super) fn is_within(path: &str, directory: &str) -> bool {
    Path::new(path).starts_with(directory)
}

/// Returns a path with only the characters of `Data=`. Different paths stay different.
fn escaped(path: &str) -> String {
    const ODD: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'_').remove(b'-');
    utf8_percent_encode(path, ODD).to_string().replace('%', "_-")
}

/// Returns the `Data=` of a directory.
pub(super) fn directory_name(path: &str, item: &Item) -> Result<String, Note> {
    let name =
        Some(go_path::clean(path)).filter(|name| name.starts_with('/') && data::is_name(name));
    name.ok_or_else(|| {
        item.note(
            "the path of data is absolute, and has at most 250 letters, digits, `_`, `-` and `.`",
        )
    })
}
