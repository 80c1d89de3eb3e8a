//! Finds the data of one stack that takes the files of another stack's backup. Pure.

use std::collections::BTreeMap;

use crate::manifest::Manifest;
use base::docker::run_line::Mount;
use fleet_api::client::holdings::Holding;
use fleet_api::wire::data::STACKS;
use fleet_api::wire::stack::service_key;
use fleet_api::wire::{UnitFile, UnitName};

/// Returns the names in `target` by those in the backup of `source`.
///
/// A counterpart has the name with the other stack's in it, or else the same service mounts it at the same path. Only
/// `target` may use it, so the source's own data is never one.
pub(super) fn find(
    manifest: &Manifest,
    source: &str,
    target: &Holding,
) -> BTreeMap<String, String> {
    let is_own = |name: &String| {
        let is_of_target = |unit: &String| {
            UnitName::parse(unit)
                .is_ok_and(|it| target.units.keys().any(|own| own.prefix() == it.prefix()))
        };
        !manifest.point.has(name)
            && target.data.get(name).is_some_and(|data| data.units.iter().all(is_of_target))
    };
    let saved = manifest.services.iter().filter_map(|service| service.unit().ok());
    let saved: Vec<_> = saved.flat_map(|(unit, file)| mounts(&unit, &file)).collect();
    let present: BTreeMap<_, _> =
        target.units.iter().flat_map(|(unit, file)| mounts(unit, file)).collect();

    let mut all = BTreeMap::new();
    for name in manifest.names().iter().chain(manifest.nested.keys()) {
        let places = saved.iter().filter(|(_, own)| own == name);
        let mounted = places.filter_map(|(place, _)| present.get(place).cloned());
        let mut candidates = renamed(name, source, &target.name).into_iter().chain(mounted);
        let found = candidates.find(|it| is_own(it) && all.values().all(|taken| taken != it));
        all.extend(found.map(|found| (name.clone(), found)));
    }
    all
}

fn renamed(name: &str, source: &str, target: &str) -> Option<String> {
    let (start, rest) = name.split_at(if name.starts_with(STACKS) { STACKS.len() + 1 } else { 0 });
    let rest = rest.strip_prefix(source).filter(|rest| rest.starts_with(['_', '/', '.']))?;
    Some(format!("{start}{target}{rest}"))
}

/// Returns the sources of a unit's mounts, each by the key of its service and the path in the container.
fn mounts(unit: &UnitName, file: &UnitFile) -> Vec<((String, String), String)> {
    let place = |mount: Mount<'_>| (service_key(unit.as_str()).to_owned(), mount.target.to_owned());
    let each = file.run_line().map_or_default(|run| Vec::from_iter(run.mounts()));
    each.into_iter().map(|mount| (place(mount), mount.source.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::{Part, Saved, SavedService};
    use fleet_api::wire::data::Data;

    #[test]
    fn counterpart_is_found_by_name_or_mount_and_is_never_shared() {
        let file = |mounts| {
            UnitFile::parse(&format!("[Service]\nExecStart=/usr/bin/docker run {mounts} db"))
                .unwrap()
        };
        let directory = |stack| format!("{STACKS}/{stack}/up");
        let saved =
            ["shop_db", &directory("shop"), "named-shop", "common", "shop_lent", "shop_gone"];
        let data = saved.map(|name| (name.to_owned(), Saved::default())).into();
        let options = file("-v named-shop:/n -v common:/c").options().to_vec();
        let mut manifest = Manifest {
            parts: vec![Part { data, ..Part::default() }],
            services: vec![SavedService {
                name: "db.shop@.service".into(),
                options,
                image: None,
                instances: None,
            }],
            ..Manifest::default()
        };
        manifest.point.sizes = saved.map(|name| (name.to_owned(), 0)).into();

        let own = ["test_db", &directory("test"), "named-test", "common", "test_lent"];
        let data = |name: &str| {
            let unit = if name == "test_lent" { "db.other@1.service" } else { "db.test@1.service" };
            (name.to_owned(), Data { units: vec![unit.to_owned()], ..Data::default() })
        };
        let units =
            [("db.test@1.service".parse().unwrap(), file("-v named-test:/n -v common:/c"))].into();
        let target = Holding { name: "test".to_owned(), data: own.map(data).into(), units };

        let expected = (0..3).map(|at| (saved[at].to_owned(), own[at].to_owned()));
        assert_eq!(find(&manifest, "shop", &target), expected.collect());
    }
}
