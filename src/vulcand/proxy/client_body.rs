//! Body that a client sends. If it is not needed to its end, the rest is read and dropped for a while:
//! many clients look at the response only when they have sent everything.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Version, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::time::timeout;

use crate::proxy::connection::Client;
use crate::proxy::request::Running;
use crate::proxy::upload::BadBody;

/// Time for which the rest of a body is read.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for each of its pieces.
const PIECE_TIMEOUT: Duration = Duration::from_secs(5);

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
