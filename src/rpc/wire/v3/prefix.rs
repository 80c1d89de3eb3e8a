//! Ranges of all keys that begin with a prefix.

/// Zero byte. As the end of a range it means all keys from the start on; as a key it is the smallest.
pub const EVERYTHING: &[u8] = b"\0";

/// Returns the range of all keys that begin with `prefix`, as its key and its end.
pub fn range(prefix: Vec<u8>) -> (Vec<u8>, Vec<u8>) {
    if prefix.is_empty() {
        return (EVERYTHING.into(), EVERYTHING.into());
    }
    let end = end(&prefix);
    (prefix, end)
}

/// Returns the first key after all that begin with `prefix`, or [`EVERYTHING`] if there is none.
pub fn end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    EVERYTHING.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_ends_after_its_last_key() {
        let check = |key: &[u8], end: &[u8]| {
            assert_eq!(range(key.to_vec()), (key.to_vec(), end.to_vec()));
        };
        check(b"a", b"b");
        check(b"a/", b"a0");
        check(b"a\xff\xff", b"b");
        check(b"\xff\xff", b"\0");
        assert_eq!(range(Vec::new()), (b"\0".to_vec(), b"\0".to_vec()));
    }
}
