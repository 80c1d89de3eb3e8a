//! Compresses the text of a response for a client that takes gzip. Each piece goes out when the server pauses.

use std::io::Write as _;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version, header};
use http_body::Frame;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::proxy::reply::Polled;

/// Most responses that are compressed at a time, with 300 KiB each. Further ones are sent as they are.
pub(crate) const ENCODERS_MAX: usize = 256;
/// Shortest body that gains from it.
const BODY_BYTES_MIN: u64 = 1024;
const PIECE_BYTES: usize = 16 << 10;
/// Higher levels take twice the time for a few percent.
const LEVEL: u32 = 3;
/// Ends of the media types that are worth it, beside `text/*`.
const TEXTS: [&str; 6] = ["/json", "+json", "/xml", "+xml", "javascript", "/wasm"];

/// Request to a frontend that compresses.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wish {
    takes_gzip: bool,
}

/// Returns the elements of a header that is a list, in lower case and without spaces.
fn elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = String> {
    let lines = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    lines
        .flat_map(|line| line.split(','))
        .map(|one| one.replace([' ', '\t'], "").to_ascii_lowercase())
}

pub(super) fn is_event_stream(content_type: &[u8]) -> bool {
    const EVENTS: &[u8] = b"text/event-stream";
    content_type.get(..EVENTS.len()).is_some_and(|start| start.eq_ignore_ascii_case(EVENTS))
}

impl Wish {
    pub(super) fn of(head: &Parts) -> Self {
        let is_gzip = |coding: String| match coding.split_once(";q=") {
            Some((name, weight)) => {
                name == "gzip" && weight.parse().is_ok_and(|weight: f32| weight > 0.0)
            }
            None => coding == "gzip",
        };
        let has_body = head.method != Method::HEAD && head.version >= Version::HTTP_11;
        Self {
            takes_gzip: has_body && elements(&head.headers, header::ACCEPT_ENCODING).any(is_gzip),
        }
    }

    /// Returns the encoder for a response, if it gets one, and changes its headers.
    pub(super) fn grant(
        self,
        status: StatusCode,
        headers: &mut HeaderMap,
        length: Option<u64>,
        encoders: &Arc<Semaphore>,
    ) -> Option<Gzip> {
        let kind = elements(headers, header::CONTENT_TYPE).next()?;
        let kind = kind.split(';').next()?;
        let is_text = kind.starts_with("text/") || TEXTS.iter().any(|end| kind.ends_with(end));
        let is_fixed = status == StatusCode::PARTIAL_CONTENT
            || headers.contains_key(header::CONTENT_ENCODING)
            || elements(headers, header::CACHE_CONTROL).any(|it| it == "no-transform");
        if !is_text || is_fixed || is_event_stream(kind.as_bytes()) {
            return None;
        }

        if !elements(headers, header::VARY).any(|it| it == "accept-encoding" || it == "*") {
            headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        if !self.takes_gzip || length.is_some_and(|length| length < BODY_BYTES_MIN) {
            return None;
        }
        let permit = encoders.clone().try_acquire_owned().ok()?;

        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        headers.remove(header::CONTENT_LENGTH);
        headers.remove(header::ACCEPT_RANGES);
        // The bytes differ from those that the tag stands for (RFC 9110, section 8.8.1).
        let strong = headers.get(header::ETAG).filter(|tag| tag.as_bytes().starts_with(b"\""));
        if let Some(weak) =
            strong.and_then(|tag| HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat()).ok())
        {
            headers.insert(header::ETAG, weak);
        }

        let encoder = GzEncoder::new(Vec::new(), Compression::new(LEVEL));
        Some(Gzip { encoder, has_unsent: false, ending: None, _permit: permit })
    }
}

pub(super) struct Gzip {
    encoder: GzEncoder<Vec<u8>>,
    has_unsent: bool,
    /// The frames that follow the last piece, once the body has ended.
    ending: Option<std::option::IntoIter<Frame<Bytes>>>,
    _permit: OwnedSemaphorePermit,
}

impl Gzip {
    pub(super) fn poll(&mut self, mut source: impl FnMut() -> Polled) -> Polled {
        if let Some(ending) = &mut self.ending {
            return Poll::Ready(ending.next().map(Ok));
        }

        while self.encoder.get_ref().len() < PIECE_BYTES {
            let last = match source() {
                Poll::Pending if !std::mem::take(&mut self.has_unsent) => return Poll::Pending,
                Poll::Pending => {
                    self.encoder.flush()?;
                    break;
                }
                Poll::Ready(frame) => frame.transpose()?.map(Frame::into_data).transpose(),
            };
            if let Ok(Some(bytes)) = last {
                self.encoder.write_all(&bytes)?;
                self.has_unsent = true;
            } else {
                self.encoder.try_finish()?;
                self.ending = Some(last.err().into_iter());
                break;
            }
        }
        Poll::Ready(Some(Ok(Frame::data(std::mem::take(self.encoder.get_mut()).into()))))
    }
}
