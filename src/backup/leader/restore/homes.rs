//! Chooses the machines for restored data.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{Result, refused};
use crate::leader::schedule::StackState;
use crate::leader::work::Work;
use crate::leader::{moving, services};
use crate::manifest::Manifest;
use base::board::Board;
use fleet_api::wire::backups::Restore;
use fleet_api::wire::data::Data;

/// Machines by the names of data.
type Homes = BTreeMap<String, String>;
/// Machines that may get data, by their boards. No list is empty.
type Spares = BTreeMap<Board, Vec<String>>;

/// Returns the data that no backup has, and that would keep its units waiting for a machine.
pub(super) fn lost_and_excluded<'a>(
    work: &Work<'_>,
    state: &StackState,
    manifest: &Manifest,
    all: &'a [Data],
) -> Vec<&'a Data> {
    let is_excluded = |name: &String| {
        let mut policies = manifest.policy.iter().chain([&state.policy]);
        policies.any(|policy| policy.exclude.contains(name)) && !manifest.point.has(name)
    };
    let is_away = |id: &String| !id.is_empty() && !work.is_present(id);
    all.iter().filter(|data| is_excluded(&data.name) && is_away(&data.machine)).collect()
}

/// Chooses machines for the data at which its services fit.
pub(super) async fn place(
    work: &Work<'_>,
    state: &StackState,
    manifest: &Manifest,
    request: &Restore,
) -> Result<Homes> {
    let (wanted, saved) =
        (request.machine.as_deref(), request.only.is_empty().then_some(&*manifest.services));
    let all = work.fleet.data().await?.unwrap_or_default();
    let mut spare: Spares =
        Board::ALL.map(|board| (board, moving::candidates(work, &all, board))).into();
    spare.retain(|_, machines| !machines.is_empty());
    let present = all.iter().filter(|it| work.is_present(&it.machine));
    let present: Homes = present.map(|it| (it.name.clone(), it.machine.clone())).collect();
    let empty = lost_and_excluded(work, state, manifest, &all);

    let (mut tried, mut first) = (BTreeSet::new(), None);
    for _ in 0..spare.values().map(Vec::len).max().unwrap_or(1) {
        let Some(mut homes) = homes(manifest, &present, wanted, &spare) else { break };
        for Data { name, machine: lost, .. } in &empty {
            let beside =
                all.iter().filter(|it| it.machine == *lost).find_map(|it| homes.get(&it.name));
            let machine = beside.map(String::as_str).or(wanted).or(spare
                .values()
                .flatten()
                .next()
                .map(String::as_str));
            homes.extend(machine.map(str::to_owned).map(|machine| (name.clone(), machine)));
        }
        for machines in spare.values_mut() {
            machines.rotate_left(1);
        }
        if tried.insert(homes.clone()) {
            match services::obstacle(work, saved, &homes).await? {
                None => return Ok(homes),
                Some(why) => drop(first.get_or_insert(why)),
            }
        }
    }
    refused(first.unwrap_or_else(|| "no machine can take the data".to_owned()))
}

/// Data stays on its machine if that is `present`. Data that shared a machine in the backup gets one machine again,
/// with the same CPU if there is one.
fn homes(
    manifest: &Manifest,
    present: &Homes,
    wanted: Option<&str>,
    spare: &Spares,
) -> Option<Homes> {
    let saved = || {
        manifest
            .parts
            .iter()
            .flat_map(|part| part.data.keys().map(move |name| (name, &part.machine)))
    };
    let is_any_lost = saved().any(|(name, _)| !present.contains_key(name));
    let (mut homes, mut chosen) = (Homes::new(), BTreeMap::new());
    let mut spare: BTreeMap<_, _> =
        spare.iter().map(|(board, all)| (*board, all.iter().cycle())).collect();
    let mut next_for = |former: &String| {
        let own = manifest.parts.iter().find(|part| part.machine == *former)?.arch;
        let board = *spare.keys().min_by_key(|board| **board != own)?;
        spare.get_mut(&board)?.next().map(String::as_str)
    };

    for (name, former) in saved() {
        let own = present.get(name).filter(|_| is_any_lost || wanted.is_none());
        let beside = || {
            saved().filter(|(_, other)| *other == former).find_map(|(other, _)| present.get(other))
        };
        let known = own.map(String::as_str).or(wanted).or_else(|| beside().map(String::as_str));
        let machine =
            known.or_else(|| *chosen.entry(former).or_insert_with(|| next_for(former)))?;
        homes.insert(name.clone(), machine.to_owned());
    }
    for (inner, outer) in &manifest.nested {
        homes.extend(homes.get(outer).cloned().map(|machine| (inner.clone(), machine)));
    }
    Some(homes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::{Part, Saved};

    #[test]
    fn only_lost_data_gets_another_machine_and_stays_together() {
        let part = |machine: &str, names: &[&str]| Part {
            machine: machine.to_owned(),
            data: names.iter().map(|&name| (name.to_owned(), Saved::default())).collect(),
            ..Part::default()
        };
        let parts = vec![part("old-1", &["/a", "b"]), part("old-2", &["c"])];
        let manifest = Manifest {
            parts,
            nested: [("/a/in".into(), "/a".into())].into(),
            ..Manifest::default()
        };
        let machines = |present: &[(&str, &str)], wanted| {
            let present = present
                .iter()
                .map(|&(name, machine)| (name.to_owned(), machine.to_owned()))
                .collect();
            homes(
                &manifest,
                &present,
                wanted,
                &[(Board::Arm64, vec!["x".into(), "y".into()])].into(),
            )
            .unwrap()
            .into_values()
            .collect::<String>()
        };

        let all = [("/a", "1"), ("b", "1"), ("c", "2")];
        assert_eq!(machines(&all, None), "1112");
        assert_eq!(machines(&all, Some("3")), "3333");
        assert_eq!(machines(&all[2..], Some("3")), "3332");
        assert_eq!(machines(&all[1..], None), "1112");
        assert_eq!(machines(&[], None), "xxxy");
    }

    #[test]
    fn lost_data_stays_on_its_kind_of_cpu() {
        let part = |arch: Board| Part {
            machine: arch.to_string(),
            arch,
            data: [(arch.to_string(), Saved::default())].into(),
            ..Part::default()
        };
        let manifest = Manifest { parts: Board::ALL.map(part).into(), ..Manifest::default() };
        let spare = Board::ALL.map(|board| (board, vec![board.to_string(), "other".to_owned()]));

        let homes = homes(&manifest, &Homes::new(), None, &spare.into()).unwrap();
        assert_eq!(homes.into_values().collect::<Vec<_>>(), ["amd64", "arm64"]);
    }
}
