//! Removes an invalid `:authority` from the requests of an HTTP/2 connection.
//!
//! ```text
//!  socket ─▶ first header block ─┬─ valid authority, or none ─▶ all bytes as they are ────────┬─▶ h2
//!                                └─ invalid ─▶ each header block, again without it ───────────┘
//! ```
//! Many gRPC clients send a URL or the path of a socket as the authority. Servers in Go serve them, and the
//! crate `h2` resets their streams: `docs/adr/0014-any-authority.md`.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BufMut as _, BytesMut};
use http::uri::Authority;
use loona_hpack::Decoder;
use loona_hpack::encoder::encode_integer;
use tokio::io::{AsyncRead, ReadBuf};

use crate::http::protocol::HTTP2_BYTES;

/// Length of the head of a frame in bytes (RFC 9113, section 4.1).
const HEAD_BYTES: usize = 9;
/// Longest payload of a frame that every server accepts, in bytes.
const FRAME_BYTES_MAX: usize = 16 << 10;
/// Length of the priority in a HEADERS frame, in bytes.
const PRIORITY_BYTES: usize = 5;
/// Size of the client's table of fields in bytes: the default, which our servers do not change.
const TABLE_BYTES: usize = 4096;
/// Longest header block in bytes, with the heads of its frames. hyper refuses more than 16 KiB of fields.
const BLOCK_BYTES_MAX: usize = 20 << 10;
/// Number of frames of a header block at most.
const BLOCK_FRAMES_MAX: usize = 16;
/// Largest size of the fields of a block in bytes. One byte of a block can stand for a whole table.
const FIELDS_BYTES_MAX: usize = 32 << 10;
/// Bytes that count for each field besides its name and value (RFC 9113, section 6.5.2).
const FIELD_OVERHEAD_BYTES: usize = 32;

// Types and flags of frames.
const HEADERS: u8 = 0x1;
const CONTINUATION: u8 = 0x9;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// First byte of a field with a literal name that enters no table (RFC 7541, section 6.2.2).
const LITERAL: u8 = 0;

/// Header block that cannot be rewritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum BlockError {
    #[error("a header block is too long")]
    TooLong,
    #[error("a header block is malformed")]
    Malformed,
}

#[derive(Debug, Clone, Copy)]
struct FrameHead {
    length: usize,
    kind: u8,
    flags: u8,
    stream: [u8; 4],
}

impl FrameHead {
    /// Parses the start of `bytes`. Returns `None` if they are too few.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let [high, middle, low, kind, flags, stream @ ..] = *bytes.first_chunk::<HEAD_BYTES>()?;
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        Some(Self { length, kind, flags, stream })
    }

    fn write(self, out: &mut BytesMut) {
        out.put_uint(self.length as u64, 3);
        out.put_slice(&[self.kind, self.flags]);
        out.put_slice(&self.stream);
    }
}

/// Fields of a request or of its trailers: a HEADERS frame with its CONTINUATION frames.
#[derive(Debug)]
struct HeaderBlock {
    first: FrameHead,
    priority: Vec<u8>,
    /// Fields in HPACK.
    fields: Vec<u8>,
    /// Length of all its frames in bytes.
    bytes: usize,
}

impl HeaderBlock {
    /// Parses the block that `bytes` begin with. Returns `None` while it is incomplete.
    fn parse(bytes: &[u8], first: FrameHead) -> Result<Option<Self>, BlockError> {
        let Some(payloads) = payloads(bytes, first)? else { return Ok(None) };
        let mut rest = &bytes[payloads[0].clone()];
        if first.flags & PADDED != 0 {
            let (&padding, padded) = rest.split_first().ok_or(BlockError::Malformed)?;
            let length = padded.len().checked_sub(padding.into()).ok_or(BlockError::Malformed)?;
            rest = &padded[..length];
        }
        let priority = if first.flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES };
        let (priority, fields) = rest.split_at_checked(priority).ok_or(BlockError::Malformed)?;
        let mut fields = fields.to_vec();
        for payload in &payloads[1..] {
            fields.extend_from_slice(&bytes[payload.clone()]);
        }
        let bytes = payloads[payloads.len() - 1].end;
        Ok(Some(Self { first, priority: priority.to_vec(), fields, bytes }))
    }

    /// Replaces the fields by literals, so that they need no table. Returns `true` if it has left out an
    /// invalid authority.
    fn rewrite(&mut self, decoder: &mut Decoder<'_>) -> Result<bool, BlockError> {
        let (mut fields, mut size, mut is_invalid) = (Vec::new(), 0, false);
        let result = decoder.decode_with_cb(&self.fields, |name, value| {
            size += name.len() + value.len() + FIELD_OVERHEAD_BYTES;
            if size > FIELDS_BYTES_MAX {
                return;
            }
            if *name == *b":authority" && Authority::try_from(&*value).is_err() {
                is_invalid = true;
                return;
            }
            fields.push(LITERAL);
            for text in [name, value] {
                fields.extend(encode_integer(text.len(), 7));
                fields.extend_from_slice(&text);
            }
        });
        result.map_err(|_| BlockError::Malformed)?;
        self.fields = fields;
        if size > FIELDS_BYTES_MAX { Err(BlockError::TooLong) } else { Ok(is_invalid) }
    }

    /// Writes the frames, without padding.
    fn write(&self, out: &mut BytesMut) {
        let payload = [&self.priority[..], &self.fields].concat();
        let mut rest = &payload[..];
        let mut head =
            FrameHead { flags: self.first.flags & (END_STREAM | PRIORITY), ..self.first };
        loop {
            let (now, later) = rest.split_at(rest.len().min(FRAME_BYTES_MAX));
            let end = if later.is_empty() { END_HEADERS } else { 0 };
            FrameHead { length: now.len(), flags: head.flags | end, ..head }.write(out);
            out.put_slice(now);
            if later.is_empty() {
                return;
            }
            (rest, head) = (later, FrameHead { kind: CONTINUATION, flags: 0, ..head });
        }
    }
}

/// Returns the places of the payloads of a block's frames, or `None` while some bytes are missing.
fn payloads(bytes: &[u8], first: FrameHead) -> Result<Option<Vec<Range<usize>>>, BlockError> {
    let (mut found, mut head, mut end) = (Vec::new(), first, 0);
    loop {
        let start = end + HEAD_BYTES;
        end = start + head.length;
        found.push(start..end);
        if end > BLOCK_BYTES_MAX || found.len() > BLOCK_FRAMES_MAX {
            return Err(BlockError::TooLong);
        }
        let Some(rest) = bytes.get(end..) else { return Ok(None) };
        if head.flags & END_HEADERS != 0 {
            return Ok(Some(found));
        }
        let Some(next) = FrameHead::parse(rest) else { return Ok(None) };
        if (next.kind, next.stream) != (CONTINUATION, first.stream) {
            return Err(BlockError::Malformed);
        }
        head = next;
    }
}

/// Need of a connection for its [`Filter`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// No header block has arrived.
    Unknown,
    /// The first block had an invalid authority.
    Always,
    /// All further bytes pass as they are.
    Never,
}

/// Converts the bytes of a client to those for `h2`. Pure.
struct Filter {
    need: Need,
    decoder: Decoder<'static>,
    /// Received bytes that begin with an incomplete head or header block.
    input: BytesMut,
    /// Number of bytes up to the head of the next frame.
    passing: usize,
}

impl Filter {
    fn new() -> Self {
        let mut decoder = Decoder::new();
        decoder.set_max_allowed_table_size(TABLE_BYTES);
        Self { need: Need::Unknown, decoder, input: BytesMut::new(), passing: HTTP2_BYTES }
    }

    /// Takes the next bytes of the client, and adds those to `out` that are ready.
    fn push(&mut self, bytes: &[u8], out: &mut BytesMut) -> Result<(), BlockError> {
        self.input.put_slice(bytes);
        while self.need != Need::Never {
            let count = self.passing.min(self.input.len());
            out.put(self.input.split_to(count));
            self.passing -= count;
            let Some(head) = FrameHead::parse(&self.input) else { return Ok(()) };
            if head.kind != HEADERS {
                self.passing = HEAD_BYTES + head.length;
                continue;
            }
            match (self.next_block(head), self.need) {
                (Ok(None), _) => return Ok(()),
                (Ok(Some((block, true))), _) | (Ok(Some((block, false))), Need::Always) => {
                    self.need = Need::Always;
                    self.input.advance(block.bytes);
                    block.write(out);
                }
                (Err(error), Need::Always) => return Err(error),
                // `h2` has the right answer to a bad first block.
                (Ok(Some(_)) | Err(_), Need::Unknown | Need::Never) => self.need = Need::Never,
            }
        }
        out.put(self.input.split());
        Ok(())
    }

    /// Returns the rewritten block at the start of the input, and `true` if its authority was invalid.
    fn next_block(&mut self, head: FrameHead) -> Result<Option<(HeaderBlock, bool)>, BlockError> {
        let Some(mut block) = HeaderBlock::parse(&self.input, head)? else { return Ok(None) };
        let is_invalid = block.rewrite(&mut self.decoder)?;
        Ok(Some((block, is_invalid)))
    }
}

/// Reads a connection from its preface on, so that its requests have a valid authority or none.
///
/// It reads only when `h2` does, so it never delays the server's SETTINGS, for which clients wait.
pub(super) struct FilteredReader {
    /// `None` once the connection does not need it.
    filter: Option<Box<Filter>>,
    /// Output of the filter that is not read yet.
    ready: BytesMut,
}

impl FilteredReader {
    pub(super) fn new() -> Self {
        Self { filter: Some(Box::new(Filter::new())), ready: BytesMut::new() }
    }

    /// Like [`AsyncRead::poll_read`] of `io`.
    pub(super) fn poll_read(
        &mut self,
        io: &mut (impl AsyncRead + Unpin),
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.ready.is_empty() {
            let start = buf.filled().len();
            ready!(Pin::new(&mut *io).poll_read(context, buf))?;
            let received = &buf.filled()[start..];
            let Some(filter) = self.filter.as_mut().filter(|_| !received.is_empty()) else {
                return Poll::Ready(Ok(()));
            };
            let pushed = filter.push(received, &mut self.ready);
            buf.set_filled(start);
            pushed.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            self.filter.take_if(|filter| filter.need == Need::Never);
        }
        buf.put_slice(&self.ready.split_to(self.ready.len().min(buf.remaining())));
        if self.ready.is_empty() {
            self.ready = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;
