//! Sends a file, or the range of it that a request asks for (RFC 9110, section 14).

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream;
use http::StatusCode;
use http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE};

use base::disk::{Disk, DiskFile};
use base::tasks::blocking;

/// Size of one read, in bytes.
const READ_BYTES: u64 = 256 << 10;

/// Part of a file that a request asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Whole,
    Range(Range<u64>),
    /// The range begins after the end of the file.
    Outside,
}

/// Returns the response for a file. `range` is the header of this name.
pub(super) fn respond(disk: &dyn Disk, path: &Path, range: Option<&str>) -> io::Result<Response> {
    let file = disk.view(path)?;
    let size_bytes = file.len()?;
    let (status, range) = match part(range, size_bytes) {
        Part::Whole => (StatusCode::OK, 0..size_bytes),
        Part::Range(range) => (StatusCode::PARTIAL_CONTENT, range),
        Part::Outside => (StatusCode::RANGE_NOT_SATISFIABLE, 0..0),
    };
    let mut response = Response::builder()
        .status(status)
        .header(ACCEPT_RANGES, "bytes")
        .header(CONTENT_TYPE, "application/octet-stream")
        .header(CONTENT_LENGTH, range.end - range.start);
    if status == StatusCode::PARTIAL_CONTENT {
        let part = format!("bytes {}-{}/{size_bytes}", range.start, range.end - 1);
        response = response.header(CONTENT_RANGE, part);
    } else if status == StatusCode::RANGE_NOT_SATISFIABLE {
        response = response.header(CONTENT_RANGE, format!("bytes */{size_bytes}"));
    }
    let data = stream::try_unfold((file, range), |(file, range)| async move {
        if range.is_empty() {
            return Ok(None);
        }
        let (file, data, range) = blocking(move || read(file, range)).await?;
        Ok::<_, io::Error>(Some((data, (file, range))))
    });
    response.body(Body::from_stream(data)).map_err(io::Error::other)
}

/// Reads the beginning of a range. Returns the rest of it.
fn read(
    file: Arc<dyn DiskFile>,
    range: Range<u64>,
) -> io::Result<(Arc<dyn DiskFile>, Bytes, Range<u64>)> {
    let end = range.end.min(range.start + READ_BYTES);
    let mut data = vec![0; usize::try_from(end - range.start).map_err(io::Error::other)?];
    file.read_at(range.start, &mut data)?;
    Ok((file, data.into(), end..range.end))
}

/// Parses the header. Unusual ones are ignored, as the standard allows.
fn part(header: Option<&str>, size_bytes: u64) -> Part {
    let range = || {
        let (from, to) = header?.strip_prefix("bytes=")?.split_once('-')?;
        if from.is_empty() {
            let last: u64 = to.parse().ok()?;
            return Some(size_bytes.saturating_sub(last)..size_bytes);
        }
        let from: u64 = from.parse().ok()?;
        let to = if to.is_empty() { u64::MAX } else { to.parse().ok()? };
        (from <= to).then(|| from..size_bytes.min(to.saturating_add(1)))
    };
    match range() {
        None => Part::Whole,
        Some(range) if range.is_empty() => Part::Outside,
        Some(range) => Part::Range(range),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_those_of_the_standard() {
        let check = |header: &str, expected: Part| assert_eq!(part(Some(header), 100), expected);
        assert_eq!(part(None, 100), Part::Whole);
        check("bytes=0-9", Part::Range(0..10));
        check("bytes=90-", Part::Range(90..100));
        check("bytes=90-200", Part::Range(90..100));
        check("bytes=-10", Part::Range(90..100));
        check("bytes=-200", Part::Range(0..100));
        check("bytes=100-", Part::Outside);
        for unusual in ["bytes=9-0", "bytes=0-1,5-6", "lines=1-2", "bytes=x-", "bytes=", "1-2"] {
            check(unusual, Part::Whole);
        }
    }
}
