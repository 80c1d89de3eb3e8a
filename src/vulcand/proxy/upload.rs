//! Body of a request on its way from a client to a server.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::request::Parts;
use http::{Request, StatusCode, Version, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::proxy::Answer;
use crate::proxy::client::{Client, Running};

/// Time after which a body is sent to a server that ignores `Expect`. curl waits as long.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which the rest of a body is read.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for each of its pieces.
const PIECE_TIMEOUT: Duration = Duration::from_secs(5);

/// Fault of a client in sending a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.cause().1)]
pub(super) enum BadBody {
    TooLarge,
    TooSlow,
    Broken,
}

impl BadBody {
    const fn cause(self) -> (StatusCode, &'static str) {
        match self {
            Self::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "the body is too large"),
            Self::TooSlow => (StatusCode::REQUEST_TIMEOUT, "the body did not come in time"),
            Self::Broken => (StatusCode::BAD_REQUEST, "the body is not complete"),
        }
    }
}

impl From<BadBody> for Answer {
    fn from(bad: BadBody) -> Self {
        Self::error(bad.cause().0, bad.cause().1)
    }
}

/// Body that a client sends. If it is not needed to its end, the rest is read and dropped for a while:
/// many clients look at the response only when they have sent everything.
pub(super) struct ClientBody {
    /// `None` after its end.
    rest: Option<(Incoming, Arc<Client>)>,
    /// `true` if the client sends it only after `100 Continue`, and has not got that.
    is_withheld: bool,
    is_http2: bool,
}

impl ClientBody {
    pub(super) fn new(head: &Parts, body: Incoming, client: &Arc<Client>) -> Self {
        let rest = (!body.is_end_stream()).then(|| (body, client.clone()));
        let is_withheld = rest.is_some() && head.headers.contains_key(header::EXPECT);
        Self { rest, is_withheld, is_http2: head.version == Version::HTTP_2 }
    }
}

impl Body for ClientBody {
    type Data = Bytes;
    type Error = BadBody;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BadBody>>> {
        self.is_withheld = false;
        let is_http2 = self.is_http2;
        let Some((body, _)) = &mut self.rest else { return Poll::Ready(None) };
        let frame = match ready!(Pin::new(&mut *body).poll_frame(context)) {
            // hyper takes a reset with `NO_ERROR` for the end.
            None if is_http2 && !body.is_end_stream() => Some(Err(BadBody::Broken)),
            frame => frame.map(|frame| frame.map_err(|_| BadBody::Broken)),
        };
        if !matches!(frame, Some(Ok(_))) || body.is_end_stream() {
            self.rest = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.rest.as_ref().map_or(SizeHint::with_exact(0), |(body, _)| body.size_hint())
    }
}

impl Drop for ClientBody {
    fn drop(&mut self) {
        let Some((mut body, client)) = self.rest.take().filter(|_| !self.is_withheld) else {
            return;
        };
        // It counts as a request, since a parked connection would take the rest for the next head.
        let running = Running::begin(client.clone());
        client.proxy().tasks.spawn_short(async move {
            let rest =
                async { while let Ok(Some(Ok(_))) = timeout(PIECE_TIMEOUT, body.frame()).await {} };
            timeout(LINGER_TIMEOUT, rest).await.ok();
            drop((body, running));
        });
    }
}

/// State of a body that is passed on as it comes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// The client is to send the next piece, since this time.
    Client(Instant),
    /// The server is to take the last piece, since this time.
    Server(Instant),
    /// All was passed on at this time.
    Done(Instant),
    Failed(BadBody),
}

impl Progress {
    /// Returns the time of its last change.
    pub(super) const fn moved_at(self) -> Option<Instant> {
        match self {
            Self::Client(at) | Self::Server(at) | Self::Done(at) => Some(at),
            Self::Failed(_) => None,
        }
    }
}

pub(super) enum Upload {
    /// All bytes, which can be sent again.
    Kept(Bytes),
    Streamed {
        body: ClientBody,
        bytes_left: u64,
        progress: Arc<Mutex<Progress>>,
        /// `Some` while the client waits for `100 Continue`, and the server has not sent that.
        gate: Option<Box<Gate>>,
    },
}

/// Wait for the server's `100 Continue`. hyper sends the client its own when the body is first read.
pub(super) struct Gate {
    is_open: Arc<AtomicBool>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Gate {
    /// Makes the server's interim response to this request open the gate.
    pub(super) fn of<B>(request: &mut Request<B>) -> Self {
        let is_open = Arc::<AtomicBool>::default();
        let opens = is_open.clone();
        hyper::ext::on_informational(request, move |response| {
            opens.fetch_or(response.status() == StatusCode::CONTINUE, Relaxed);
        });
        Self { is_open, timer: None }
    }

    /// hyper polls the body again after each read, so the flag needs no waker.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.is_open.load(Relaxed) {
            return Poll::Ready(());
        }
        self.timer.get_or_insert_with(|| Box::pin(sleep(CONTINUE_TIMEOUT))).as_mut().poll(context)
    }
}

impl Upload {
    pub(super) fn streamed(body: ClientBody, bytes_max: u64, gate: Option<Box<Gate>>) -> Self {
        let progress = Arc::new(Mutex::new(Progress::Server(Instant::now())));
        Self::Streamed { body, bytes_left: bytes_max, progress, gate }
    }

    /// Reads a body whose length is known to be short.
    pub(super) async fn kept(
        mut body: ClientBody,
        read_timeout: Duration,
    ) -> Result<Self, BadBody> {
        let mut bytes = BytesMut::new();
        while let Some(frame) =
            timeout(read_timeout, body.frame()).await.map_err(|_| BadBody::TooSlow)?
        {
            bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        Ok(Self::Kept(bytes.freeze()))
    }

    pub(super) fn copy(&self) -> Option<Self> {
        if let Self::Kept(bytes) = self { Some(Self::Kept(bytes.clone())) } else { None }
    }

    pub(super) fn progress(&self) -> Option<Arc<Mutex<Progress>>> {
        if let Self::Streamed { progress, .. } = self { Some(progress.clone()) } else { None }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = BadBody;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BadBody>>> {
        let (body, bytes_left, progress) = match self.get_mut() {
            Self::Kept(bytes) => {
                let all = Some(std::mem::take(bytes)).filter(|bytes| !bytes.is_empty());
                return Poll::Ready(all.map(|bytes| Ok(Frame::data(bytes))));
            }
            Self::Streamed { body, bytes_left, progress, gate } => {
                ready!(gate.as_mut().map_or(Poll::Ready(()), |gate| gate.poll(context)));
                *gate = None;
                (body, bytes_left, progress)
            }
        };
        let polled = Pin::new(&mut *body).poll_frame(context);
        let mut progress = progress.lock();
        if polled.is_pending() && !matches!(*progress, Progress::Client(_)) {
            *progress = Progress::Client(Instant::now());
        }
        let frame = ready!(polled).map(|frame| {
            let frame = frame?;
            let length = frame.data_ref().map_or(0, Bytes::len) as u64;
            *bytes_left = bytes_left.checked_sub(length).ok_or(BadBody::TooLarge)?;
            Ok(frame)
        });
        *progress = match &frame {
            Some(Err(bad)) => Progress::Failed(*bad),
            Some(Ok(frame)) if frame.is_data() && !body.is_end_stream() => {
                Progress::Server(Instant::now())
            }
            Some(Ok(_)) | None => Progress::Done(Instant::now()),
        };
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Kept(bytes) => bytes.is_empty(),
            Self::Streamed { body, .. } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Kept(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Streamed { body, .. } => body.size_hint(),
        }
    }
}
