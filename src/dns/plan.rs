//! Decides whether the records of a host are the cluster's, and how they change next. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::goal::Addresses;
use crate::provider::{Action, Edit, Kind, Place, Record};
use base::route::wildcard_of;
use rpc::wire::dns::Verdict;
use rpc::wire::report::sentence;

/// Kinds of the records that lead visitors to a machine.
pub(crate) const KINDS: [Kind; 2] = [Kind::A, Kind::Aaaa];

/// Judges the records of a host. `names` are those that the cluster keeps, and `own` its addresses.
pub(crate) fn judge(
    place: Place<'_>,
    found: &[Record],
    names: &BTreeSet<String>,
    own: &Addresses,
) -> Verdict {
    let of = |kind| {
        found.iter().find(|record| record.kind == kind).map(|record| sentence(&record.value))
    };
    if let Some(target) = of(Kind::Cname) {
        let is_kept = target != place.name && names.contains(&target);
        return if is_kept {
            Verdict::Follows(target)
        } else {
            Verdict::Blocked(format!("a CNAME to {target}"))
        };
    }
    let delegation =
        of(Kind::Ns).filter(|_| place.name != place.zone).map(|_| "a delegation".to_owned());
    if let Some(record) = of(Kind::Special).or(delegation) {
        return Verdict::Blocked(record);
    }

    let foreign = &addresses_in(found) - own;
    if !foreign.is_empty() {
        return Verdict::Foreign(foreign);
    }

    // A wildcard does not apply to a name with any record, or with a name below it (RFC 4592).
    let is_parent = || {
        names.iter().any(|name| name.strip_suffix(place.name).is_some_and(|it| it.ends_with('.')))
    };
    match wildcard_of(place.name).filter(|any| any != place.name && names.contains(any)) {
        Some(wildcard) if found.is_empty() && !is_parent() => Verdict::Follows(wildcard),
        Some(_) | None => Verdict::Kept,
    }
}

pub(crate) fn addresses_in(found: &[Record]) -> Addresses {
    let own = found.iter().filter(|record| KINDS.contains(&record.kind));
    own.filter_map(|record| record.value.parse().ok()).collect()
}

/// Next edits of a host, at most one of each kind.
#[derive(Debug, Default)]
pub(crate) struct Steps {
    pub(crate) edits: Vec<Edit>,
    /// `true` if further ones follow.
    pub(crate) are_partial: bool,
}

/// Returns the steps toward the `wanted` addresses. Additions come first. Without a wanted IPv4 address, those that
/// the host has stay, since most visitors can use no other.
pub(crate) fn steps(found: &[Record], wanted: &Addresses, ttl: u32) -> Steps {
    let mut steps = Steps::default();
    for kind in KINDS {
        let is_of_kind = |address: &&IpAddr| address.is_ipv4() == (kind == Kind::A);
        let texts = |all: &Addresses| -> BTreeSet<_> {
            all.iter().filter(is_of_kind).map(ToString::to_string).collect()
        };
        let present = texts(&addresses_in(found));
        let wanted = texts(wanted);
        if kind == Kind::A && wanted.is_empty() {
            continue;
        }

        let has_other_ttl =
            found.iter().any(|it| it.kind == kind && it.ttl.is_some_and(|own| own != ttl));
        let missing = &wanted - &present;
        let extra = &present - &wanted;
        let actions = [
            (!missing.is_empty()).then_some(Action::Add(missing)),
            (!extra.is_empty()).then_some(Action::Remove(extra)),
            (has_other_ttl && !wanted.is_empty()).then_some(Action::Retime),
        ];
        let mut actions = actions.into_iter().flatten();
        steps.edits.extend(actions.next().map(|action| Edit::of(kind, found, action, ttl)));
        steps.are_partial |= actions.next().is_some();
    }
    steps
}

/// Returns the edits that take all addresses from a host that has no route any more.
pub(crate) fn removal(found: &[Record]) -> Steps {
    let edit = |kind| {
        let values: BTreeSet<_> =
            found.iter().filter(|it| it.kind == kind).map(|it| it.value.clone()).collect();
        (!values.is_empty()).then(|| Edit::of(kind, found, Action::Remove(values), 0))
    };
    Steps { edits: KINDS.into_iter().filter_map(edit).collect(), are_partial: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(lines: &str) -> Vec<Record> {
        let record = |line: &str| {
            let (kind, value) = line.split_once(' ').unwrap();
            let kinds = [
                ("A", Kind::A),
                ("AAAA", Kind::Aaaa),
                ("CNAME", Kind::Cname),
                ("NS", Kind::Ns),
                ("TXT", Kind::Txt),
            ];
            Record::new(kinds.iter().find(|row| row.0 == kind).unwrap().1, value, Some(60))
        };
        lines.split_terminator(", ").map(record).collect()
    }

    fn addresses(words: &str) -> Addresses {
        words.split_whitespace().map(|word| word.parse().unwrap()).collect()
    }

    #[test]
    fn only_records_of_its_own_machines_are_kept() {
        let names = ["z.test", "*.pr.z.test", "api.2.pr.z.test"].map(str::to_owned).into();
        let follows = |name: &str| Verdict::Follows(name.to_owned());
        let blocked = |record: &str| Verdict::Blocked(record.to_owned());

        for (name, found, verdict) in [
            ("z.test", "NS ns.z.test., A 10.0.0.1", Verdict::Kept),
            ("z.test", "A 10.0.0.1, AAAA 2001:DB8::9", Verdict::Foreign(addresses("2001:db8::9"))),
            ("www.z.test", "", Verdict::Kept),
            ("www.z.test", "CNAME Z.test.", follows("z.test")),
            ("www.z.test", "CNAME cdn.test.", blocked("a CNAME to cdn.test")),
            ("www.z.test", "NS ns.other.test.", blocked("a delegation")),
            ("*.pr.z.test", "", Verdict::Kept),
            ("1.pr.z.test", "", follows("*.pr.z.test")),
            ("1.pr.z.test", "TXT a", Verdict::Kept),
            ("2.pr.z.test", "", Verdict::Kept),
        ] {
            let judged = judge(
                Place { zone: "z.test", name },
                &records(found),
                &names,
                &addresses("10.0.0.1"),
            );
            assert_eq!(judged, verdict, "{name} with {found}");
        }
    }

    #[test]
    fn additions_come_first_and_the_last_ipv4_address_stays() {
        for (found, wanted, ttl, expected) in [
            ("A 10.0.0.1", "10.0.0.2", 60, r#"[Add({"10.0.0.2"})] true"#),
            ("A 10.0.0.1, A 10.0.0.2", "10.0.0.2", 60, r#"[Remove({"10.0.0.1"})] false"#),
            ("A 10.0.0.1, AAAA ::1", "10.0.0.1", 10, r#"[Retime, Remove({"::1"})] false"#),
            ("A 10.0.0.1, AAAA ::2", "::2", 60, "[] false"),
        ] {
            let Steps { edits, are_partial } = steps(&records(found), &addresses(wanted), ttl);
            let actions: Vec<_> = edits.into_iter().map(|edit| edit.action).collect();
            assert_eq!(format!("{actions:?} {are_partial}"), expected);
        }
    }
}
