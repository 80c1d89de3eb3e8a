//! Watches the headers of a layer while the crate `tar` reads them.
//!
//! That crate keeps a header of any length in memory, needs the padding after the last file, which some writers
//! omit, and splits PAX records at each line feed, although their values may have any byte.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, Read};

use tar::Header;

pub(super) const BLOCK_BYTES: usize = 512;
/// Longest header, with its long names and attributes.
const HEADER_BYTES_MAX: usize = 1 << 20;

/// PAX records of an entry, by their keys.
pub(super) type PaxRecords = BTreeMap<Vec<u8>, Vec<u8>>;

/// Reader of a tar file that keeps the bytes between two contents.
pub(super) struct HeaderTap<R>(RefCell<Tapped<R>>);

struct Tapped<R> {
    tar: R,
    position: usize,
    /// Bytes since the last content, the first `padding` of which fill its block. `None` within a content.
    kept: Option<Vec<u8>>,
    padding: usize,
}

impl<R> HeaderTap<R> {
    pub(super) const fn new(tar: R) -> Self {
        Self(RefCell::new(Tapped { tar, position: 0, kept: Some(Vec::new()), padding: 0 }))
    }

    /// Returns the records of the entry whose header has just been read.
    pub(super) fn begin_content(&self) -> PaxRecords {
        let mut tapped = self.0.borrow_mut();
        let kept = tapped.kept.take().unwrap_or_default();
        let mut text = kept.get(tapped.padding..).and_then(pax_text).unwrap_or_default();
        std::iter::from_fn(|| next_record(&mut text)).collect()
    }

    /// Notes that all of a content has been read.
    pub(super) fn end_content(&self) {
        let mut tapped = self.0.borrow_mut();
        tapped.padding = tapped.position.next_multiple_of(BLOCK_BYTES) - tapped.position;
        tapped.kept = Some(Vec::new());
    }
}

impl<R: Read> Read for &HeaderTap<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Tapped { tar, position, kept, padding } = &mut *self.0.borrow_mut();
        let mut count = tar.read(buffer)?;
        if let Some(kept) = kept {
            if count == 0 {
                count = padding.saturating_sub(kept.len()).min(buffer.len());
                buffer[..count].fill(0);
            }
            if kept.len() + count > HEADER_BYTES_MAX {
                return Err(io::Error::other("a header has more than 1 MiB"));
            }
            kept.extend_from_slice(&buffer[..count]);
        }
        *position += count;
        Ok(count)
    }
}

/// Returns the content of the PAX header among the blocks that begin an entry.
fn pax_text(mut blocks: &[u8]) -> Option<&[u8]> {
    loop {
        let (header, rest) = blocks.split_at_checked(BLOCK_BYTES)?;
        let header = Header::from_byte_slice(header);
        let content = rest.get(..header.entry_size().ok()?.try_into().ok()?)?;
        if header.entry_type().is_pax_local_extensions() {
            return Some(content);
        }
        blocks = rest.get(content.len().next_multiple_of(BLOCK_BYTES)..)?;
    }
}

/// Takes `LENGTH KEY=VALUE\n` from a text. The length counts all of that.
fn next_record(text: &mut &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let digits = text.iter().position(|byte| *byte == b' ')?;
    let length: usize = str::from_utf8(&text[..digits]).ok()?.parse().ok()?;
    let pair = text.split_off(..length)?.get(digits + 1..)?.strip_suffix(b"\n")?;
    let equals = pair.iter().position(|byte| *byte == b'=')?;
    Some((pair[..equals].to_vec(), pair[equals + 1..].to_vec()))
}
