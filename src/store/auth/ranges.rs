//! A set of keys, as ranges that do not touch.

use std::cmp::Ordering;

use crate::mvcc::KeyRange;

/// End of a range.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    /// First key after the range.
    Before(Box<[u8]>),
    Open,
}

/// Merged ranges, in the order of their first keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ranges(Vec<(Box<[u8]>, End)>);

fn end_of(range: &KeyRange<&[u8]>) -> End {
    match range {
        // The next key is the same with a zero byte.
        KeyRange::One(key) => End::Before([key, &b"\0"[..]].concat().into()),
        KeyRange::Span { to, .. } => End::Before((*to).into()),
        KeyRange::From(_) => End::Open,
    }
}

impl Ranges {
    /// Merges ranges that overlap or touch.
    pub(super) fn merged(ranges: &[KeyRange<&[u8]>]) -> Self {
        let mut sorted: Vec<(Box<[u8]>, End)> = ranges
            .iter()
            .filter(|range| !range.is_empty())
            .map(|range| (range.start().into(), end_of(range)))
            .collect();
        sorted.sort();
        let mut merged: Vec<(Box<[u8]>, End)> = Vec::new();
        for (start, end) in sorted {
            match merged.last_mut() {
                Some((_, last)) if *last >= End::Before(start.clone()) => {
                    if end > *last {
                        *last = end;
                    }
                }
                Some(_) | None => merged.push((start, end)),
            }
        }
        Self(merged)
    }

    /// Returns `true` if all keys of a range are in the set.
    pub(super) fn cover(&self, range: &KeyRange<&[u8]>) -> bool {
        let start = range.start();
        let after =
            self.0.partition_point(|(first, _)| first.as_ref().cmp(start) != Ordering::Greater);
        let Some((_, end)) = after.checked_sub(1).and_then(|at| self.0.get(at)) else {
            return false;
        };
        match end {
            End::Open => true,
            End::Before(to) => match range {
                KeyRange::One(key) => *key < to.as_ref(),
                KeyRange::Span { from, to: wanted } => {
                    *from < to.as_ref() && *wanted <= to.as_ref()
                }
                KeyRange::From(_) => false,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(of: &[(&'static str, &'static str)]) -> Ranges {
        let range = |(key, end): &(&'static str, &'static str)| {
            KeyRange::from_wire(key.as_bytes(), end.as_bytes())
        };
        Ranges::merged(&of.iter().map(range).collect::<Vec<_>>())
    }

    #[test]
    fn neighbours_cover_a_range_together() {
        let set = ranges(&[("c", "e"), ("a", "c"), ("x", ""), ("e\0", "f")]);
        let covers =
            |key: &str, end: &str| set.cover(&KeyRange::from_wire(key.as_bytes(), end.as_bytes()));
        for (key, end, covered) in [
            ("a", "", true),
            ("a", "e", true),
            ("b", "d", true),
            ("a", "f", false),
            ("e", "", false),
            ("x", "", true),
            ("x", "x\0", true),
            ("x\0", "", false),
            ("x", "\0", false),
            ("", "b", false),
            ("g", "b", false),
        ] {
            assert_eq!(covers(key, end), covered, "{key:?} to {end:?}");
        }
        assert!(ranges(&[("a", "c"), ("b", "\0")]).cover(&KeyRange::from_wire(b"a", b"\0")));
        assert!(!ranges(&[("b", "a")]).cover(&KeyRange::from_wire(b"b", b"")));
    }
}
