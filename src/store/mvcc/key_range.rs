//! Ranges of keys in requests.

/// `range_end` of a request for all keys from `key` on.
const OPEN_END: &[u8] = b"\0";

/// One key, or consecutive keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyRange<B> {
    One(B),
    /// The keys from `from` on and before `to`; none if `to` is not after `from`.
    Span {
        /// The first key.
        from: B,
        /// First key after the range.
        to: B,
    },
    /// All keys from one on.
    From(B),
}

impl<'a> KeyRange<&'a [u8]> {
    /// Converts `key` and `range_end` of a request. Without an end it is one key; an end of one
    /// zero byte means all keys from `key` on.
    pub fn from_wire(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            [] => Self::One(key),
            OPEN_END => Self::From(key),
            to => Self::Span { from: key, to },
        }
    }

    pub const ALL: KeyRange<&'static [u8]> = KeyRange::From(b"");
}

impl<B: AsRef<[u8]>> KeyRange<B> {
    /// Returns the first key that can be in the range.
    pub fn start(&self) -> &[u8] {
        match self {
            Self::One(key) | Self::From(key) | Self::Span { from: key, .. } => key.as_ref(),
        }
    }

    /// Returns `true` if a key that is not before the start is in the range.
    pub(crate) fn reaches(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => key == one.as_ref(),
            Self::Span { to, .. } => key < to.as_ref(),
            Self::From(_) => true,
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.start() <= key && self.reaches(key)
    }

    /// Returns `true` if no key can be in the range.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Span { from, to } if to.as_ref() <= from.as_ref())
    }

    /// Borrows the range.
    pub fn as_slices(&self) -> KeyRange<&[u8]> {
        match self {
            Self::One(key) => KeyRange::One(key.as_ref()),
            Self::Span { from, to } => KeyRange::Span { from: from.as_ref(), to: to.as_ref() },
            Self::From(key) => KeyRange::From(key.as_ref()),
        }
    }

    /// Copies the range.
    pub fn to_owned(&self) -> KeyRange<Box<[u8]>> {
        match self.as_slices() {
            KeyRange::One(key) => KeyRange::One(key.into()),
            KeyRange::Span { from, to } => KeyRange::Span { from: from.into(), to: to.into() },
            KeyRange::From(key) => KeyRange::From(key.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_end_selects_the_kind_of_range() {
        assert!(KeyRange::from_wire(b"b", b"").contains(b"b"));
        assert!(!KeyRange::from_wire(b"b", b"").contains(b"ba"));
        let prefix = KeyRange::from_wire(b"b", b"c");
        assert!(prefix.contains(b"b") && prefix.contains(b"b\xff") && !prefix.contains(b"c"));
        let open = KeyRange::from_wire(b"b", b"\0");
        assert!(open.contains(b"\xff") && !open.contains(b"a"));
        assert!(KeyRange::from_wire(b"\0", b"\0").contains(b"\0"));
        let backwards = KeyRange::from_wire(b"b", b"a");
        assert!(backwards.is_empty() && !backwards.contains(b"b") && !backwards.contains(b"a"));
    }
}
