//! Counts the messages and bytes of a gRPC call in its bodies, and its status.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::{Body as AnyBody, Bytes};
use axum::response::Response;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use tonic::Status;

use crate::consensus::grpc_metrics::{Call, MethodMetrics};
use crate::server::v3::complete_messages::HEAD_BYTES;
use base::metrics::Counter;

/// Finds the messages in a gRPC body, independent of its frames.
#[derive(Debug, Default)]
struct MessageCounter {
    /// Remaining bytes of the current message.
    left: usize,
    /// Received part of the next message's head.
    head: [u8; HEAD_BYTES],
    head_bytes: usize,
}

impl MessageCounter {
    /// Reads the next part of the body. Returns the number of messages that begin in it, and the
    /// number of bytes without heads.
    fn read(&mut self, mut data: &[u8]) -> (u64, u64) {
        let (mut messages, mut bytes) = (0, 0);
        while !data.is_empty() {
            if self.left == 0 {
                let count = data.len().min(HEAD_BYTES - self.head_bytes);
                self.head[self.head_bytes..][..count].copy_from_slice(&data[..count]);
                self.head_bytes += count;
                data = &data[count..];
                if self.head_bytes < HEAD_BYTES {
                    break;
                }
                let [_compressed, length @ ..] = self.head;
                self.left = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
                self.head_bytes = 0;
                messages += 1;
            }
            let count = data.len().min(self.left);
            self.left -= count;
            data = &data[count..];
            bytes += count as u64;
        }
        (messages, bytes)
    }

    fn count(&mut self, data: &[u8], messages: &Counter, bytes: &Counter) {
        let (started, received_bytes) = self.read(data);
        messages.add(started);
        bytes.add(received_bytes);
    }
}

/// Request body that counts its messages.
#[derive(Debug)]
pub(super) struct CountedRequest<B> {
    body: B,
    method: Option<Arc<MethodMetrics>>,
    messages: MessageCounter,
}

impl<B> CountedRequest<B> {
    /// Counts the messages of `body` for a call. Without a known method, nothing is counted.
    pub(super) fn new(body: B, call: Option<&Call>) -> Self {
        let method = call.map(|call| call.method().clone());
        Self { body, method, messages: MessageCounter::default() }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for CountedRequest<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Self { body, method, messages } = &mut *self;
        let next = ready!(Pin::new(body).poll_frame(context));
        if let (Some(Ok(frame)), Some(method)) = (&next, method)
            && let Some(data) = frame.data_ref()
        {
            messages.count(data, &method.messages.received, &method.bytes.received);
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Response body that counts its messages. The trailers have the status of the call.
#[derive(Debug)]
pub(super) struct CountedResponse<B> {
    body: B,
    call: Call,
    messages: MessageCounter,
}

impl<B> CountedResponse<B> {
    pub(super) fn new(body: B, call: Call) -> Self {
        Self { body, call, messages: MessageCounter::default() }
    }
}

/// Counts the messages of a response, and its status.
pub(super) fn count_response(response: Response, call: Option<Call>) -> Response {
    let Some(mut call) = call else { return response };
    if let Some(code) = code(response.headers()) {
        call.end(code);
        return response;
    }
    response.map(|body| AnyBody::new(CountedResponse::new(body, call)))
}

fn code(headers: &HeaderMap) -> Option<usize> {
    headers.get(Status::GRPC_STATUS)?.to_str().ok()?.parse().ok()
}

impl<B: Body<Data = Bytes> + Unpin> Body for CountedResponse<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Self { body, call, messages } = &mut *self;
        let next = ready!(Pin::new(body).poll_frame(context));
        if let Some(Ok(frame)) = &next {
            if let Some(data) = frame.data_ref() {
                let method = call.method();
                messages.count(data, &method.messages.sent, &method.bytes.sent);
            } else if let Some(code) = frame.trailers_ref().and_then(code) {
                call.end(code);
            }
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_across_frames() {
        let body = [&[0, 0, 0, 0, 3][..], b"abc", &[0, 0, 0, 0, 0], &[0, 0, 0, 1, 0], &[7; 256]];
        let body = body.concat();
        for length in 1..=body.len() {
            let mut messages = MessageCounter::default();
            let parts = body.chunks(length).map(|part| messages.read(part));
            let sum = parts.fold((0, 0), |sum, part| (sum.0 + part.0, sum.1 + part.1));
            assert_eq!(sum, (3, 259), "in parts of {length}");
        }
    }
}
