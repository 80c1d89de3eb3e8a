//! Format of a segment: a header, then records, each with a checksummed header of its own.
//!
//! ```text
//!  segment header  "CBXWAL\r\n" │ format u32 │ crc u32 │ segment number u64     24 bytes
//!  record          length u32 │ crc u32 │ synced u64 │ body, padded to 8 bytes
//! ```
//! Numbers are little-endian. The checksum is the CRC-32C of the segment's number, the record's
//! offset, its length, `synced` and the body. A record of length `u32::MAX` closes the segment.
//! Pure.

use std::cell::LazyCell;

/// Length of a record's header, in bytes.
pub const RECORD_HEADER_BYTES: usize = 16;
/// Length of a segment's header, in bytes.
pub const HEADER_BYTES: u64 = 24;
/// Length of the end record, in bytes.
pub const END_BYTES: u64 = RECORD_HEADER_BYTES as u64;

const MAGIC: &[u8; 8] = b"CBXWAL\r\n";
const ALIGN: usize = 8;
/// Length field of the end record.
const END: u32 = u32::MAX;

/// Result of reading a segment's header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeaderCheck {
    /// Valid, and of this segment.
    Valid,
    /// Valid, but of another version of the format.
    OtherFormat(u32),
    /// Missing, damaged, or of another segment.
    Missing,
}

/// Result of reading a segment's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scan {
    /// Offset behind the last valid record.
    pub end: u64,
    /// `true` if there is an end record.
    pub closed: bool,
    /// `true` if a later record shows that the invalid data had been synced.
    pub damaged: bool,
}

/// Returns the length of a record, with its header and padding.
pub fn framed_bytes(body: usize) -> u64 {
    (RECORD_HEADER_BYTES + body.next_multiple_of(ALIGN)) as u64
}

/// Appends a record that will be at `offset`.
///
/// # Panics
///
/// If the body is longer than 2 GiB, which the limits of all callers prevent.
pub fn write(out: &mut Vec<u8>, number: u64, offset: u64, synced: u64, body: &[u8]) {
    let length = u32::try_from(body.len()).ok().filter(|length| *length < END / 2);
    let length = length.expect("a record is far below 2 GiB");
    put(out, number, offset, synced, length, body);
}

/// Appends the record that closes a segment.
pub fn write_end(out: &mut Vec<u8>, number: u64, offset: u64, synced: u64) {
    put(out, number, offset, synced, END, &[]);
}

fn put(out: &mut Vec<u8>, number: u64, offset: u64, synced: u64, length: u32, body: &[u8]) {
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(&checksum(number, offset, length, synced, body).to_le_bytes());
    out.extend_from_slice(&synced.to_le_bytes());
    out.extend_from_slice(body);
    out.resize(out.len().next_multiple_of(ALIGN), 0);
}

fn checksum(number: u64, offset: u64, length: u32, synced: u64, body: &[u8]) -> u32 {
    crc32c::crc32c_append(record_header_checksum(number, offset, length, synced), body)
}

/// Returns the checksum of a record without its body.
fn record_header_checksum(number: u64, offset: u64, length: u32, synced: u64) -> u32 {
    let mut header = [0; 28];
    header[..8].copy_from_slice(&number.to_le_bytes());
    header[8..16].copy_from_slice(&offset.to_le_bytes());
    header[16..20].copy_from_slice(&length.to_le_bytes());
    header[20..].copy_from_slice(&synced.to_le_bytes());
    crc32c::crc32c(&header)
}

/// Returns a segment's header.
pub fn header_bytes(number: u64) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.extend_from_slice(&super::FORMAT.to_le_bytes());
    out.extend_from_slice(&header_checksum(super::FORMAT, number).to_le_bytes());
    out.extend_from_slice(&number.to_le_bytes());
    out
}

fn header_checksum(format: u32, number: u64) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&format.to_le_bytes()), &number.to_le_bytes())
}

/// Reads a segment's header.
pub fn header(image: &[u8], number: u64) -> HeaderCheck {
    if image.get(..8) != Some(MAGIC) {
        return HeaderCheck::Missing;
    }
    let (Some(format), Some(crc), Some(found)) =
        (u32_at(image, 8), u32_at(image, 12), u64_at(image, 16))
    else {
        return HeaderCheck::Missing;
    };
    if crc != header_checksum(format, found) || found != number {
        return HeaderCheck::Missing;
    }
    if format == super::FORMAT { HeaderCheck::Valid } else { HeaderCheck::OtherFormat(format) }
}

/// Returns `true` if a segment without a valid header never had a record. Records are written only
/// after the header is synced, so a crash came while the segment was created.
pub fn is_unused(image: &[u8], number: u64) -> bool {
    let start = usize::try_from(HEADER_BYTES).unwrap_or(0);
    find_records(image, number, start).next().is_none()
}

/// Reads all records, and decides if the data behind them is damaged.
pub fn scan(image: &[u8], number: u64, mut each: impl FnMut(&[u8])) -> Scan {
    let mut at = usize::try_from(HEADER_BYTES).unwrap_or(0);
    loop {
        match record(image, number, at) {
            Some(Frame::Body(body)) => {
                each(body);
                at += usize::try_from(framed_bytes(body.len())).unwrap_or(usize::MAX);
            }
            Some(Frame::End) => return Scan { end: at as u64, closed: true, damaged: false },
            None => break,
        }
    }
    // The end record proves nothing: it is written and synced together with the records before it.
    let is_proof = |found: &RecordHeader| found.length != END && found.synced > at as u64;
    let damaged = find_records(image, number, at + ALIGN).any(|found| is_proof(&found));
    Scan { end: at as u64, closed: false, damaged }
}

enum Frame<'a> {
    Body(&'a [u8]),
    End,
}

/// Reads the record at an offset.
fn record(image: &[u8], number: u64, at: usize) -> Option<Frame<'_>> {
    let header = record_header(image, at)?;
    let body = &image[at + RECORD_HEADER_BYTES..][..header.body_bytes()];
    if header.crc != checksum(number, at as u64, header.length, header.synced, body) {
        return None;
    }
    Some(if header.length == END { Frame::End } else { Frame::Body(body) })
}

/// Finds valid records from `start` on, at any aligned offset.
///
/// Values can be made so that every eight bytes look like the header of a long record. Computing
/// each checksum from its bytes would take days, so [`PrefixChecksums`] derives them.
fn find_records(image: &[u8], number: u64, start: usize) -> impl Iterator<Item = RecordHeader> {
    let checksums = LazyCell::new(|| PrefixChecksums::new(image));
    (start..image.len()).step_by(ALIGN).filter_map(move |at| {
        let header = record_header(image, at)?;
        let before = record_header_checksum(number, at as u64, header.length, header.synced);
        let crc = checksums.append(before, at + RECORD_HEADER_BYTES, header.body_bytes());
        (crc == header.crc).then_some(header)
    })
}

struct RecordHeader {
    length: u32,
    crc: u32,
    /// Offset up to which the segment was synced when the record was written.
    synced: u64,
}

impl RecordHeader {
    fn body_bytes(&self) -> usize {
        if self.length == END { 0 } else { self.length as usize }
    }
}

/// Reads a possible record header. Checks that the body fits, but not its checksum.
fn record_header(image: &[u8], at: usize) -> Option<RecordHeader> {
    let length = u32_at(image, at)?;
    if length == 0 {
        return None;
    }
    let (crc, synced) = (u32_at(image, at + 4)?, u64_at(image, at + 8)?);
    // Data that was synced before a record was written ends before the record.
    if !(HEADER_BYTES..=at as u64).contains(&synced) {
        return None;
    }
    let header = RecordHeader { length, crc, synced };
    (header.body_bytes() <= image.len() - at - RECORD_HEADER_BYTES).then_some(header)
}

/// Distance between two stored checksums: reading so many bytes takes about as long as the other
/// work for one query.
const PREFIX_STEP_BYTES: usize = 4 << 10;
/// Number of bits of a length.
const POWERS: usize = 32;

/// Checksums of any stretch of an image, each in the time of a few KiB. CRC is linear, so the
/// checksum of a stretch follows from those of the data before its two ends.
struct PrefixChecksums<'a> {
    image: &'a [u8],
    /// Checksums of the data before each multiple of [`PREFIX_STEP_BYTES`].
    prefixes: Vec<u32>,
    /// Effect of 2^n appended zero bytes on each bit of a checksum.
    zeros: [[u32; 32]; POWERS],
}

impl<'a> PrefixChecksums<'a> {
    fn new(image: &'a [u8]) -> Self {
        let mut prefixes = vec![0];
        for piece in image.chunks(PREFIX_STEP_BYTES) {
            prefixes.push(crc32c::crc32c_append(prefixes[prefixes.len() - 1], piece));
        }
        let mut zeros = [[0; 32]; POWERS];
        zeros[0] = std::array::from_fn(|bit| crc32c::crc32c_combine(1 << bit, 0, 1));
        for power in 1..POWERS {
            let half = zeros[power - 1];
            zeros[power] = half.map(|crc| append_zeros(crc, &half));
        }
        Self { image, prefixes, zeros }
    }

    /// Returns the checksum of the data before `end`.
    fn before(&self, end: usize) -> u32 {
        let known = end / PREFIX_STEP_BYTES;
        crc32c::crc32c_append(self.prefixes[known], &self.image[known * PREFIX_STEP_BYTES..end])
    }

    /// Continues a checksum with a stretch of the image.
    fn append(&self, crc: u32, start: usize, length: usize) -> u32 {
        if length < 2 * PREFIX_STEP_BYTES {
            return crc32c::crc32c_append(crc, &self.image[start..start + length]);
        }
        let mut crc = crc ^ self.before(start);
        for (power, zeros) in self.zeros.iter().enumerate() {
            if length >> power & 1 == 1 {
                crc = append_zeros(crc, zeros);
            }
        }
        crc ^ self.before(start + length)
    }
}

/// Returns a checksum after appended zero bytes.
fn append_zeros(crc: u32, zeros: &[u32; 32]) -> u32 {
    let bits = zeros.iter().enumerate().filter(|(bit, _)| crc >> bit & 1 == 1);
    bits.fold(0, |sum, (_, image)| sum ^ image)
}

fn u32_at(image: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(image.get(at..at + 4)?.try_into().ok()?))
}

fn u64_at(image: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(image.get(at..at + 8)?.try_into().ok()?))
}
