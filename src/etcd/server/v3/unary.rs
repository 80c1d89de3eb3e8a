//! Answers the calls of the service `KV` without tonic's server.
//!
//! For each call, that allocates two buffers of 8 KiB and half a dozen futures and bodies, and copies the
//! request and the response once more. Here only the usual form of a request is read: one uncompressed message
//! that decodes. Anything else goes to tonic after all, which has the errors for it.

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures_util::{StreamExt as _, stream};
use http::{HeaderValue, header};
use http_body::{Body as HttpBody, Frame};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use prost::Message;
use tonic::Status;
use tonic::codegen::StdError;

use crate::consensus::grpc_metrics::Call;
use crate::server::v3::Service;
use crate::server::v3::call_metrics::{self, CountedResponse};
use crate::server::v3::complete_messages::HEAD_BYTES;
use crate::server::v3::kv::set_length;
use crate::server::v3::range_body::RangeBody;
use rpc::wire::v3::etcdserverpb::request_op::Request as Op;
use rpc::wire::v3::etcdserverpb::response_op::Response as OpResponse;

/// Decoder of the request of a method.
pub(super) type Decoder = fn(&[u8]) -> Option<Op>;

/// Returns the decoder of a method, if this module answers it.
pub(super) fn decoder(path: &str) -> Option<Decoder> {
    Some(match path.strip_prefix("/etcdserverpb.KV/")? {
        "Range" => |bytes| Message::decode(bytes).ok().map(Op::RequestRange),
        "Put" => |bytes| Message::decode(bytes).ok().map(Op::RequestPut),
        "Txn" => |bytes| Message::decode(bytes).ok().map(Op::RequestTxn),
        "DeleteRange" => |bytes| Message::decode(bytes).ok().map(Op::RequestDeleteRange),
        _ => return None,
    })
}

/// Reads the request from a body whose frames are complete messages. If it is unusual, the error is the same
/// body again.
pub(super) async fn read<B>(mut body: B, decode: Decoder, bytes_max: usize) -> Result<Op, Body>
where
    B: HttpBody<Data = Bytes, Error = StdError> + Send + Unpin + 'static,
{
    let first = body.frame().await;
    let data = first.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
    let request = data.and_then(|data| only_message(data, bytes_max)).and_then(decode);
    let second: Option<Result<Frame<Bytes>, _>> =
        if request.is_some() { body.frame().await } else { None };
    match request {
        Some(request) if second.is_none() => Ok(request),
        Some(_) | None => {
            let read = stream::iter(first.into_iter().chain(second));
            Err(Body::new(StreamBody::new(read.chain(BodyStream::new(body)))))
        }
    }
}

fn only_message(data: &[u8], bytes_max: usize) -> Option<&[u8]> {
    let ([0, length @ ..], message) = data.split_first_chunk::<HEAD_BYTES>()? else { return None };
    let is_whole = usize::try_from(u32::from_be_bytes(*length)) == Ok(message.len());
    (is_whole && message.len() <= bytes_max).then_some(message)
}

impl Service {
    /// Responds to a request, and counts the response.
    pub(super) async fn respond(&self, request: Op, call: Call) -> Response {
        let body = match request {
            Op::RequestRange(range) => self.read_range(&range).await,
            other @ (Op::RequestPut(_) | Op::RequestDeleteRange(_) | Op::RequestTxn(_)) => {
                self.execute(other).await.and_then(|response| encode(&response))
            }
        };
        match body {
            Ok(body) => {
                let mut response = Response::new(Body::new(CountedResponse::new(body, call)));
                response
                    .headers_mut()
                    .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
                response
            }
            Err(status) => call_metrics::count_response(status.into_http(), Some(call)),
        }
    }
}

fn encode(response: &OpResponse) -> Result<RangeBody, Status> {
    fn with_head(message: &impl Message) -> Result<RangeBody, Status> {
        let length = message.encoded_len();
        let mut buffer = Vec::with_capacity(HEAD_BYTES + length);
        buffer.resize(HEAD_BYTES, 0);
        message.encode_raw(&mut buffer);
        set_length(&mut buffer, length).map(|()| RangeBody::complete(buffer))
    }
    match response {
        OpResponse::ResponseRange(message) => with_head(message),
        OpResponse::ResponsePut(message) => with_head(message),
        OpResponse::ResponseDeleteRange(message) => with_head(message),
        OpResponse::ResponseTxn(message) => with_head(message),
    }
}
