//! The key `deploy.placement`, which is written for Swarm.

use std::collections::BTreeSet;

use crate::compose::draft::Draft;
use crate::compose::tree::Item;
use crate::compose::{Note, Notes};
use base::board::Board;
use fleet_api::wire::data::is_volume;

pub(super) fn add(draft: &mut Draft, placement: &Item, notes: &mut Notes) -> Result<(), Note> {
    placement.only(&["constraints", "preferences", "max_replicas_per_node"])?;
    notes
        .warnings
        .extend(placement.get("preferences").map(|item| item.note("it has no effect here")));

    if let Some(count) = placement.get("max_replicas_per_node") {
        if count.text()? == "1" {
            draft.rules.push(("Conflicts", "%p@*.service"));
        } else {
            notes.warn(count.note("only 1 has an effect; fleet spreads the instances evenly"));
        }
    }

    let all = placement.get("constraints").map_or_default(Item::list);
    all.iter().try_for_each(|item| add_constraint(draft, item, notes))
}

/// Returns the boards that the constraints of a service allow.
pub(super) fn boards(service: &Item) -> Result<BTreeSet<Board>, Note> {
    let constraints =
        ["deploy", "placement", "constraints"].iter().try_fold(service, |item, key| item.get(key));
    let mut boards = BTreeSet::from(Board::ALL);
    for item in constraints.map_or_default(Item::list) {
        let Some((subject, value, is_equal)) = parts(item.text()?) else { continue };
        if subject.eq_ignore_ascii_case("node.platform.arch") {
            boards.retain(|board| (value.parse() == Ok(*board)) == is_equal);
        }
        if boards.is_empty() {
            return Err(item.note("no machine fits, since each is amd64 or arm64"));
        }
    }
    Ok(boards)
}

/// Returns the two sides of a constraint, and `true` if they must be equal.
fn parts(text: &str) -> Option<(&str, &str, bool)> {
    let (subject, value) = text.split_once("==").or(text.split_once("!="))?;
    Some((subject.trim(), value.trim(), text.contains("==")))
}

fn add_constraint(draft: &mut Draft, item: &Item, notes: &mut Notes) -> Result<(), Note> {
    let unknown = || {
        item.note("a constraint is `node.labels.KEY == VALUE` for metadata, or names the role, the hostname or the platform")
    };
    let (subject, value, is_equal) = parts(item.text()?).ok_or_else(unknown)?;

    // Swarm reads all but the key of a label in any case.
    let key = match subject.to_ascii_lowercase().splitn(3, '.').collect::<Vec<_>>()[..] {
        ["node", "role"] => {
            notes.warn(item.note(
                "it has no effect: no machine manages a Swarm, so use `node.labels` to choose some",
            ));
            return Ok(());
        }
        ["node", "platform", "os"] => {
            return (value.eq_ignore_ascii_case("linux") == is_equal)
                .ok_or_else(|| item.note("each machine runs Linux"));
        }
        // `boards` reads it.
        ["node", "platform", "arch"] => return Ok(()),
        ["node", "hostname"] => {
            notes.warn(
                item.note(format!("only a machine with the metadata `hostname={value}` fits")),
            );
            "hostname"
        }
        ["node" | "engine", "labels", key] => &subject[subject.len() - key.len()..],
        _ => return Err(unknown()),
    };

    if !is_equal || !is_volume(key) || !is_volume(value) {
        return Err(unknown());
    }
    draft.metadata.push(format!("{key}={value}"));
    Ok(())
}
