//! Fast decoder for watch responses, so that the client is not slower than the servers it measures.
//!
//! It checks a response in place, without copying or allocating. All parts that matter are still
//! checked.

use bytes::{Buf as _, BufMut as _};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Summary of a watch response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct WatchSummary {
    pub(super) watch: i64,
    /// `true` if the watch was created.
    pub(super) created: bool,
    /// `true` if the watch was cancelled.
    pub(super) canceled: bool,
    /// Revision of the first event.
    pub(super) first: i64,
    /// Number of events. Their revisions are consecutive.
    pub(super) events: i64,
}

/// Expected content of each event.
#[derive(Debug, Clone, Copy)]
pub(super) struct ExpectedPut {
    pub(super) prefix: &'static [u8],
    /// Length of the value in bytes.
    pub(super) value_bytes: usize,
}

/// Codec that sends encoded requests, and decodes responses with the expected puts.
#[derive(Debug, Clone, Copy)]
pub(super) struct WatchCodec(pub(super) ExpectedPut);

impl Codec for WatchCodec {
    type Encode = &'static [u8];
    type Decode = WatchSummary;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for WatchCodec {
    type Item = &'static [u8];
    type Error = Status;

    fn encode(&mut self, item: Self::Item, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(item);
        Ok(())
    }
}

impl Decoder for WatchCodec {
    type Item = WatchSummary;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<WatchSummary>, Status> {
        let message = from.chunk();
        // tonic passes a message in one chunk.
        let whole = message.len() == from.remaining();
        let summary = if whole { summary(message, self.0) } else { None };
        from.advance(from.remaining());
        let unexpected = || Status::data_loss("unexpected watch response");
        summary.map(Some).ok_or_else(unexpected)
    }
}

/// Decodes a response. Returns `None` if it is not as expected.
fn summary(message: &[u8], put: ExpectedPut) -> Option<WatchSummary> {
    let mut summary = WatchSummary::default();
    for field in fields(message) {
        match field? {
            (2, Value::Number(id)) => summary.watch = id.cast_signed(),
            (3, Value::Number(yes)) => summary.created = yes != 0,
            (4, Value::Number(yes)) => summary.canceled = yes != 0,
            (11, Value::Bytes(event)) => {
                let revision = event_of(event, put)?;
                if summary.events == 0 {
                    summary.first = revision;
                }
                if revision != summary.first + summary.events {
                    return None;
                }
                summary.events += 1;
            }
            _ => {}
        }
    }
    Some(summary)
}

/// Decodes an event and returns its revision. Returns `None` if it is not an expected put.
fn event_of(event: &[u8], put: ExpectedPut) -> Option<i64> {
    let mut revision = None;
    for field in fields(event) {
        match field? {
            (1, Value::Number(kind)) if kind != 0 => return None,
            (2, Value::Bytes(kv)) => {
                let (mut key, mut value): (&[u8], usize) = (&[], 0);
                for field in fields(kv) {
                    match field? {
                        (1, Value::Bytes(bytes)) => key = bytes,
                        (3, Value::Number(number)) => revision = Some(number.cast_signed()),
                        (5, Value::Bytes(bytes)) => value = bytes.len(),
                        _ => {}
                    }
                }
                if !key.starts_with(put.prefix) || value != put.value_bytes {
                    return None;
                }
            }
            _ => {}
        }
    }
    revision
}

enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Iterates over the fields of a message: field numbers and values. The last item is `None` if the
/// message is malformed, or has a wire type that etcd does not use.
fn fields(mut rest: &[u8]) -> impl Iterator<Item = Option<(u64, Value<'_>)>> {
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let field = field(&mut rest);
        if field.is_none() {
            rest = &[];
        }
        Some(field)
    })
}

fn field<'a>(rest: &mut &'a [u8]) -> Option<(u64, Value<'a>)> {
    let tag = number(rest)?;
    let value = match tag & 7 {
        0 => Value::Number(number(rest)?),
        2 => {
            let length = usize::try_from(number(rest)?).ok()?;
            let (bytes, after) = rest.split_at_checked(length)?;
            *rest = after;
            Value::Bytes(bytes)
        }
        _ => return None,
    };
    Some((tag >> 3, value))
}

/// Decodes a varint and removes it from the front.
fn number(rest: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (&byte, after) = rest.split_first()?;
        *rest = after;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUT: ExpectedPut = ExpectedPut { prefix: b"w", value_bytes: 2 };

    fn event(key: &[u8], revision: u8, value: &[u8]) -> Vec<u8> {
        let length = |bytes: &[u8]| u8::try_from(bytes.len()).unwrap();
        let kv = [
            &[0x0a, length(key)],
            key,
            &[0x10, 2, 0x18, revision, 0x20, 1, 0x2a, length(value)],
            value,
        ]
        .concat();
        [&[0x12, length(&kv)], &kv[..]].concat()
    }

    fn decode_events(events: &[Vec<u8>]) -> Option<WatchSummary> {
        // Header, and a watch id of two bytes.
        let mut message = vec![0x0a, 2, 0x18, 9, 0x10, 0xac, 0x02];
        for event in events {
            message.extend_from_slice(&[0x5a, u8::try_from(event.len()).unwrap()]);
            message.extend_from_slice(event);
        }
        summary(&message, PUT)
    }

    #[test]
    fn responses_are_decoded() {
        let two = WatchSummary { watch: 300, first: 8, events: 2, ..WatchSummary::default() };
        assert_eq!(decode_events(&[event(b"w1", 8, b"xx"), event(b"w2", 9, b"xx")]), Some(two));
        let created = WatchSummary { created: true, ..WatchSummary::default() };
        assert_eq!(summary(&[0x0a, 0, 0x18, 1], PUT), Some(created));
        let refused = WatchSummary { canceled: true, watch: -1, ..created };
        let minus_one = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1];
        assert_eq!(
            summary(&[&[0x10], &minus_one[..], &[0x18, 1, 0x20, 1]].concat(), PUT),
            Some(refused)
        );
    }

    #[test]
    fn unexpected_responses_are_rejected() {
        let good = || event(b"w1", 8, b"xx");
        assert!(decode_events(&[good()]).is_some());
        for wrong in [
            vec![event(b"v1", 8, b"xx")],
            vec![event(b"w1", 8, b"x")],
            vec![good(), good()],
            vec![good(), event(b"w1", 10, b"xx")],
            vec![[&[0x08, 1], &good()[..]].concat()],
            vec![good()[..6].to_vec()],
        ] {
            assert_eq!(decode_events(&wrong), None, "{wrong:?}");
        }
        assert_eq!(summary(&[0x0d, 0, 0, 0, 0], PUT), None);
    }
}
