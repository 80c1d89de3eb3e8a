//! Warnings about settings that work under Compose, and fail on a cluster.

use crate::compose::tree::Item;
use crate::compose::{Note, Notes};

/// Docker's name server on a network of Compose.
const DOCKER_RESOLVER: &str = "127.0.0.11";

/// Warns of the line of a copied file that names Docker's name server. `item` is the mount.
pub(super) fn of_copy(path: &str, text: &str, item: &Item, stack: &str, notes: &mut Notes) {
    let mut lines = text.lines().zip(1..).filter(|(line, _)| !line.trim_start().starts_with('#'));
    if let Some((_, line)) = lines.find(|(line, _)| line.contains(DOCKER_RESOLVER)) {
        notes.warn(Note { file: path.to_owned(), line, ..item.note(other_resolver(stack)) });
    }
}

fn other_resolver(stack: &str) -> String {
    format!(
        "the name server is at 169.254.53.53 here, and not at {DOCKER_RESOLVER}; nginx's `resolver` also needs whole names, such as `app.{stack}.service.cluster`"
    )
}
