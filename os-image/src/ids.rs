//! Numeric ids of users and groups, which never change between versions.

use std::ops::Range;

use base::board::Board;

use crate::list::lines;

/// Users and groups with their ids.
pub(crate) const PINNED: &str = include_str!("../ids.list");

/// Ids that Debian gives out in the order of installation. It fixes all others itself.
const DYNAMIC: Range<u32> = 100..1000;

/// Returns the first user or group of the two tables whose id is neither fixed nor pinned.
pub(crate) fn unpinned(passwd: &str, group: &str) -> Option<String> {
    let pinned = lines(PINNED, Board::default());
    let check = |table: &str, kind: &str, noun: &str| {
        table.lines().find_map(|row| {
            let mut fields = row.split(':');
            let (name, id) = (fields.next()?, fields.nth(1)?);
            let is_it = |line: &&str| line.split([' ', ':']).take(3).eq([kind, name, id]);
            let is_loose = DYNAMIC.contains(&id.parse().ok()?) && !pinned.iter().any(is_it);
            is_loose.then(|| format!("the {noun} `{name}`, {id},"))
        })
    };
    check(passwd, "u", "user").or_else(|| check(group, "g", "group"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_and_changed_ids_are_found() {
        let passwd = "root:x:0:0::/root:/bin/bash\nsshd:x:102:65534::/run/sshd:/bin/false\n";
        assert_eq!(unpinned(passwd, "kvm:x:104:\nnogroup:x:65534:\n"), None);
        assert_eq!(unpinned(passwd, "kvm:x:992:\n").unwrap(), "the group `kvm`, 992,");
        assert_eq!(unpinned("new:x:102:0:::\n", "").unwrap(), "the user `new`, 102,");
    }
}
