//! The filter, with frames in every form that a client may choose.

use loona_hpack::Encoder;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::*;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const INVALID: &str = "http://127.0.0.1:2379";
const VALID: &str = "127.0.0.1:2379";

type Fields = Vec<(Vec<u8>, Vec<u8>)>;

/// Request with its framing.
#[derive(Debug, Clone)]
struct Request {
    fields: Fields,
    flags: u8,
    padding: u8,
    /// Bytes of the block in the first frame.
    split: usize,
    body: Vec<u8>,
}

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let mut out = BytesMut::new();
    FrameHead { length: payload.len(), kind, flags, stream: [0, 0, 0, 1] }.write(&mut out);
    [&out[..], payload].concat()
}

fn encoded(encoder: &mut Encoder<'_>, authority: &str, fields: &Fields) -> Vec<u8> {
    let fields = fields.iter().map(|(name, value)| (&name[..], &value[..]));
    encoder.encode(std::iter::once((&b":authority"[..], authority.as_bytes())).chain(fields))
}

/// Returns the bytes of a connection.
fn sent(authority: &str, requests: &[Request]) -> Vec<u8> {
    let (mut bytes, mut encoder) = (PREFACE.to_vec(), Encoder::new());
    for request in requests {
        let block = encoded(&mut encoder, authority, &request.fields);
        let (first, second) = block.split_at(request.split.min(block.len()));
        let mut payload = first.to_vec();
        if request.flags & PRIORITY != 0 {
            payload.splice(..0, [7; PRIORITY_BYTES]);
        }
        if request.flags & PADDED != 0 {
            payload.insert(0, request.padding);
            payload.extend(vec![0; request.padding.into()]);
        }
        if second.is_empty() {
            bytes.extend(frame(HEADERS, request.flags | END_HEADERS, &payload));
        } else {
            bytes.extend(frame(HEADERS, request.flags, &payload));
            bytes.extend(frame(CONTINUATION, END_HEADERS, second));
        }
        bytes.extend(frame(DATA, 0, &request.body));
    }
    bytes
}

/// Passes bytes through a filter in pieces of this length.
fn filtered(bytes: &[u8], piece: usize) -> Result<Vec<u8>, BlockError> {
    let (mut filter, mut out) = (Filter::new(), BytesMut::new());
    for piece in bytes.chunks(piece) {
        filter.push(piece, &mut out)?;
        assert!(filter.input.len() < BLOCK_BYTES_MAX + HEAD_BYTES);
    }
    Ok(out.to_vec())
}

/// Returns the flags, fields and body of each request in the output of a filter.
fn received(bytes: &[u8]) -> Vec<(u8, Fields, Vec<u8>)> {
    let mut rest = bytes.strip_prefix(PREFACE).unwrap();
    let (mut requests, mut flags, mut block) = (Vec::new(), 0, Vec::new());
    while let Some(head) = FrameHead::parse(rest) {
        let payload;
        (payload, rest) = rest[HEAD_BYTES..].split_at(head.length);
        assert!(head.length <= FRAME_BYTES_MAX);
        match head.kind {
            HEADERS if head.flags & PRIORITY == 0 => block = payload.to_vec(),
            HEADERS => block = payload.strip_prefix(&[7; PRIORITY_BYTES]).unwrap().to_vec(),
            CONTINUATION => block.extend(payload),
            // A new decoder has an empty table.
            _ => requests.push((flags, Decoder::new().decode(&block).unwrap(), payload.to_vec())),
        }
        flags = if head.kind == DATA { 0 } else { flags | head.flags };
    }
    assert_eq!(rest, b"");
    requests
}

fn requests() -> impl Strategy<Value = Vec<Request>> {
    let field = ("[a-c]{1,2}", "[x-z]{0,3}|[x-z]{120,140}");
    let fields = vec(field.prop_map(|(name, value)| (name.into(), value.into())), 0..6);
    let flags = any::<u8>().prop_map(|flags| flags & (END_STREAM | PADDED | PRIORITY));
    let request = (fields, flags, any::<u8>(), 0..200_usize, vec(any::<u8>(), 0..40));
    let request = request.prop_map(|(fields, flags, padding, split, body)| Request {
        fields,
        flags,
        padding,
        split,
        body,
    });
    vec(request, 1..5)
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(14), ..Config::default() })]

    #[test]
    fn valid_connection_passes_unchanged(requests in requests(), piece in 1..300_usize) {
        let bytes = sent(VALID, &requests);
        prop_assert_eq!(filtered(&bytes, piece), Ok(bytes));
    }

    #[test]
    fn only_the_invalid_authority_is_lost(requests in requests(), piece in 1..300_usize) {
        let out = filtered(&sent(INVALID, &requests), piece).unwrap();
        let kept = |request: Request| (request.flags & !PADDED | END_HEADERS, request.fields, request.body);
        prop_assert_eq!(received(&out), requests.into_iter().map(kept).collect::<Vec<_>>());
    }

    #[test]
    fn damaged_bytes_give_one_result_in_any_pieces(
        requests in requests(),
        damage in vec(any::<(prop::sample::Index, u8)>(), 1..6),
        piece in 1..300_usize,
    ) {
        let mut bytes = sent(INVALID, &requests);
        for (at, byte) in damage {
            *at.get_mut(&mut bytes[PREFACE.len()..]) = byte;
        }
        prop_assert_eq!(filtered(&bytes, piece), filtered(&bytes, bytes.len()));
    }
}

/// Returns the result of frames that follow a request with an invalid authority.
fn after_invalid(frames: &[u8]) -> Result<Vec<u8>, BlockError> {
    let first = frame(HEADERS, END_HEADERS, &encoded(&mut Encoder::new(), INVALID, &Vec::new()));
    filtered(&[PREFACE, &first, &frame(DATA, 0, b""), frames].concat(), 100)
}

/// Returns a block that repeats a field of 4000 bytes from the table.
fn repeated_field(count: usize) -> Vec<u8> {
    /// A literal field that enters the table, and the newest field of the table.
    const INDEXING: u8 = 0x40;
    const NEWEST: u8 = 0x80 + 62;
    let field = [&[INDEXING, 1, b'a'][..], &encode_integer(4000, 7), &[b'x'; 4000]].concat();
    frame(HEADERS, END_HEADERS, &[field, vec![NEWEST; count - 1]].concat())
}

#[test]
fn long_fields_continue_in_a_second_frame() {
    let out = after_invalid(&[repeated_field(6), frame(DATA, 0, b"")].concat()).unwrap();
    assert_eq!(received(&out)[1].1, vec![(b"a".to_vec(), vec![b'x'; 4000]); 6]);
}

#[test]
fn blocks_have_limits() {
    let endless = [frame(HEADERS, 0, b""), frame(CONTINUATION, 0, b"").repeat(BLOCK_FRAMES_MAX)];
    let long = frame(HEADERS, END_HEADERS, &vec![0x82; BLOCK_BYTES_MAX]);
    for frames in [&endless.concat()[..], &long[..HEAD_BYTES], &repeated_field(9)] {
        assert_eq!(after_invalid(frames), Err(BlockError::TooLong));
        let first = [PREFACE, frames].concat();
        assert_eq!(filtered(&first, 100), Ok(first), "`h2` answers a bad first block");
    }
}

#[test]
fn malformed_block_ends_a_rewritten_connection() {
    let larger_table = [&[0x3f, 0xe2, 0x1f][..], &[0x82]].concat();
    for frames in [
        [frame(HEADERS, 0, b""), frame(DATA, 0, b"")].concat(),
        frame(HEADERS, END_HEADERS | PADDED, &[2, 0]),
        frame(HEADERS, END_HEADERS | PRIORITY, &[0; 4]),
        frame(HEADERS, END_HEADERS, &[0xff, 0x7f]),
        frame(HEADERS, END_HEADERS, &larger_table),
    ] {
        assert_eq!(after_invalid(&frames), Err(BlockError::Malformed), "{frames:?}");
    }
}
