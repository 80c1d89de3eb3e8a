//! Exchange of arbitrary bytes on a connection, also of those that no client library would send.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddrV4;
use std::time::Duration;

use bytes::Bytes;
use h2::client::{Connection, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::Status;

/// Timeout for a response. Longer than a member's own limit for an incomplete frame.
const ANSWER: Duration = Duration::from_secs(20);
/// Size limit of a response in bytes.
const ANSWER_BYTES_MAX: u64 = 1 << 20;

/// Initial flow-control window of HTTP/2, in bytes.
const WINDOW_BYTES: u32 = (1 << 16) - 1;

type NewConnection = (SendRequest<Bytes>, Connection<TcpStream, Bytes>);

/// Connects within [`ANSWER`].
pub(super) async fn connect(to: SocketAddrV4) -> io::Result<TcpStream> {
    let late = |_| io::Error::from(io::ErrorKind::TimedOut);
    tokio::time::timeout(ANSWER, TcpStream::connect(to)).await.map_err(late)?
}

/// Sends bytes and reads until the other side closes. If `ends` is `true`, closes the sending half
/// after the bytes.
pub(super) async fn exchange(to: SocketAddrV4, bytes: &[u8], ends: bool) -> io::Result<Vec<u8>> {
    let both = async {
        let (read, mut write) = TcpStream::connect(to).await?.into_split();
        let mut received = Vec::new();
        let sending = async {
            // A member that refuses a request may close the connection before it has read
            // everything.
            let sent = write.write_all(bytes).await;
            if ends && sent.is_ok() {
                write.shutdown().await.ok();
            }
            write
        };
        let mut read = read.take(ANSWER_BYTES_MAX);
        let (_write, read) = tokio::join!(sending, read.read_to_end(&mut received));
        match read {
            // Bytes received before a reset are a valid response.
            Err(error) if received.is_empty() && error.kind() != io::ErrorKind::ConnectionReset => {
                Err(error)
            }
            _ => Ok(received),
        }
    };
    let late = |_| io::Error::from(io::ErrorKind::TimedOut);
    tokio::time::timeout(ANSWER, both).await.map_err(late)?
}

/// Opens an HTTP/2 connection. `window_bytes` is the window of each stream, and of the connection
/// if it is above the minimum of HTTP/2.
pub(super) async fn http2(to: SocketAddrV4, window_bytes: u32) -> io::Result<NewConnection> {
    let io = connect(to).await?;
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(window_bytes).enable_push(false);
    builder.initial_connection_window_size(window_bytes.max(WINDOW_BYTES));
    builder.handshake(io).await.map_err(io::Error::other)
}

/// Starts a gRPC call.
pub(super) async fn call(
    requests: SendRequest<Bytes>,
    path: &str,
    headers: &[(&'static str, String)],
) -> io::Result<(h2::client::ResponseFuture, SendStream<Bytes>)> {
    let mut requests = requests.ready().await.map_err(io::Error::other)?;
    let mut request = Request::post(format!("http://member{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    for (name, value) in headers {
        request = request.header(*name, value);
    }
    let request = request.body(()).map_err(io::Error::other)?;
    requests.send_request(request, false).map_err(io::Error::other)
}

/// Sends the body of a gRPC call unchanged. Returns the HTTP status, and the gRPC status if there
/// is one.
pub(super) async fn grpc(
    to: SocketAddrV4,
    path: &str,
    headers: &[(&'static str, String)],
    body: Bytes,
) -> io::Result<(u16, Option<Status>)> {
    let result = async {
        let (requests, connection) = http2(to, WINDOW_BYTES).await?;
        let answered = async {
            let (answer, mut stream) = call(requests, path, headers).await?;
            // A member that refuses a request may reset the stream before it has read everything.
            stream.send_data(body, true).ok();
            let answer = answer.await.map_err(io::Error::other)?;
            let status = answer.status().as_u16();
            let (head, body) = answer.into_parts();
            Ok((status, Status::from_header_map(&head.headers).or(trailers(body).await)))
        };
        tokio::select! {
            biased;
            answered = answered => answered,
            ended = connection => match ended {
                Ok(()) => Err(io::ErrorKind::ConnectionAborted.into()),
                Err(error) => Err(io::Error::other(error)),
            },
        }
    };
    let late = |_| io::Error::from(io::ErrorKind::TimedOut);
    tokio::time::timeout(ANSWER, result).await.map_err(late)?
}

/// Reads a response to its end, and returns the status in the trailers.
async fn trailers(mut body: RecvStream) -> Option<Status> {
    while let Some(Ok(data)) = body.data().await {
        body.flow_control().release_capacity(data.len()).ok();
    }
    let trailers: HeaderMap = poll_fn(|context| body.poll_trailers(context)).await.ok()??;
    Status::from_header_map(&trailers)
}

/// Encodes a field of a message.
pub(super) fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut field = vec![number << 3 | 2];
    let mut length = bytes.len();
    while length >= 0x80 {
        field.push(0x80 | low_bits(length));
        length >>= 7;
    }
    field.push(low_bits(length));
    field.extend_from_slice(bytes);
    field
}

fn low_bits(length: usize) -> u8 {
    u8::try_from(length & 0x7f).unwrap_or_default()
}

/// Encodes a message with its gRPC prefix. `flag` and `length` need not be true.
pub(super) fn framed(flag: u8, length: u32, message: &[u8]) -> Bytes {
    let mut frame = vec![flag];
    frame.extend_from_slice(&length.to_be_bytes());
    frame.extend_from_slice(message);
    frame.into()
}
