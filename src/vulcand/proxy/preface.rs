//! The PROXY protocol, versions 1 and 2: a proxy in front names the client at the start of a connection.
//!
//! `proxy-protocol.txt` of `HAProxy` specifies it.

use std::net::IpAddr;

use tokio::io::AsyncReadExt as _;

use base::net::{Io, with_prefix};

const TEXT_START: &[u8] = b"PROXY ";
const TEXT_BYTES_MAX: usize = 107;
const BINARY_START: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Longest rest of a header of version 2. Clouds add less than 200 bytes to the addresses.
const BINARY_BYTES_MAX: usize = 4096;

/// Meaning of the first bytes of a connection.
#[derive(Debug, PartialEq, Eq)]
enum Preface {
    Incomplete,
    Invalid,
    /// A header of this length. It names no client if the proxy checks the balancer's health.
    Header(usize, Option<IpAddr>),
}

/// Reads the header. Returns the rest of the connection, and the client.
pub(super) async fn read(mut io: Box<dyn Io>) -> Option<(Box<dyn Io>, Option<IpAddr>)> {
    let mut bytes = Vec::with_capacity(256);
    loop {
        io.read_buf(&mut bytes).await.ok().filter(|count| *count > 0)?;
        match parse(&bytes) {
            Preface::Incomplete => {}
            Preface::Invalid => return None,
            Preface::Header(length, client) => {
                return Some((with_prefix(bytes.split_off(length), io), client));
            }
        }
    }
}

fn parse(bytes: &[u8]) -> Preface {
    if let Some(rest) = bytes.strip_prefix(BINARY_START) {
        return binary(rest);
    }
    if !bytes.starts_with(TEXT_START) {
        let may_become = TEXT_START.starts_with(bytes) || BINARY_START.starts_with(bytes);
        return if may_become { Preface::Incomplete } else { Preface::Invalid };
    }
    let start = &bytes[..bytes.len().min(TEXT_BYTES_MAX)];
    let Some(end) = start.windows(2).position(|pair| pair == b"\r\n") else {
        return if start.len() < TEXT_BYTES_MAX { Preface::Incomplete } else { Preface::Invalid };
    };
    match String::from_utf8_lossy(&start[..end]).split(' ').collect::<Vec<_>>()[..] {
        [_, "UNKNOWN", ..] => Preface::Header(end + 2, None),
        [_, "TCP4" | "TCP6", client, _, _, _] => {
            client.parse().map_or(Preface::Invalid, |client| Preface::Header(end + 2, Some(client)))
        }
        _ => Preface::Invalid,
    }
}

fn binary(bytes: &[u8]) -> Preface {
    const LOCAL: u8 = 0x20;
    const PROXY: u8 = 0x21;
    let &[command, family, high, low, ref rest @ ..] = bytes else { return Preface::Incomplete };
    let length = usize::from(u16::from_be_bytes([high, low]));
    if !matches!(command, LOCAL | PROXY) || length > BINARY_BYTES_MAX {
        return Preface::Invalid;
    }
    let Some(addresses) = rest.get(..length) else { return Preface::Incomplete };
    let client = match (command, family >> 4, length) {
        (LOCAL, ..) | (_, 0 | 3, _) => None,
        (_, 1, 12..) => addresses.first_chunk::<4>().map(|octets| IpAddr::from(*octets)),
        (_, 2, 36..) => addresses.first_chunk::<16>().map(|octets| IpAddr::from(*octets)),
        _ => return Preface::Invalid,
    };
    Preface::Header(BINARY_START.len() + 4 + length, client)
}

/// Panics unless the result for any bytes follows from the shortest start that has one.
#[cfg(fuzzing)]
pub fn fuzz(bytes: &[u8]) {
    let first = (0..=bytes.len()).map(|end| (end, parse(&bytes[..end])));
    let Some((end, first)) = { first }.find(|(_, result)| *result != Preface::Incomplete) else {
        return assert!(bytes.len() < BINARY_START.len() + 4 + BINARY_BYTES_MAX);
    };
    assert!(!matches!(first, Preface::Header(length, _) if length != end));
    assert_eq!(parse(bytes), first);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn examples() -> [(Vec<u8>, Option<&'static str>); 5] {
        let binary = |rest: &[u8]| [BINARY_START, rest].concat();
        [
            (b"PROXY TCP4 192.0.2.9 10.0.0.1 50000 443\r\n".into(), Some("192.0.2.9")),
            (b"PROXY TCP6 2001:db8::9 ::1 50000 443\r\n".into(), Some("2001:db8::9")),
            (b"PROXY UNKNOWN\r\n".into(), None),
            (
                binary(b"\x21\x11\0\x0f\xc0\0\x02\x09\x0a\0\0\x01\xc3\x50\x01\xbb\x04\0\0"),
                Some("192.0.2.9"),
            ),
            (binary(b"\x20\0\0\0"), None),
        ]
    }

    #[test]
    fn header_is_read_only_when_it_is_whole() {
        for (header, client) in examples() {
            let expected = Preface::Header(header.len(), client.map(|text| text.parse().unwrap()));
            assert_eq!(parse(&[&header[..], b"GET / HTTP/1.1\r\n"].concat()), expected);
            assert!((0..header.len()).all(|cut| parse(&header[..cut]) == Preface::Incomplete));
        }
        for other in ["GET /", "PROXY TCP4 shop 10.0.0.1 1 2\r\n", &format!("PROXY {:200}", "")] {
            assert_eq!(parse(other.as_bytes()), Preface::Invalid);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 3000, ..Default::default() })]

        #[test]
        fn damaged_header_never_takes_more_than_has_come(
            example in 0..5_usize,
            changes in prop::collection::vec((any::<usize>(), any::<u8>()), 1..4),
        ) {
            let mut bytes = examples()[example].0.clone();
            for (at, byte) in changes {
                let at = at % bytes.len();
                bytes[at] = byte;
            }
            prop_assert!(!matches!(parse(&bytes), Preface::Header(length, _) if length > bytes.len()));
            bytes.resize(2 * BINARY_BYTES_MAX, 0);
            prop_assert_ne!(parse(&bytes), Preface::Incomplete);
        }
    }
}
