//! Response to a client: the balancer's own, that of a server as it comes, or a tunnel such as a WebSocket.

use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode, Version, header};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::proxy::access_log::Field;
use crate::proxy::client::Running;
use crate::proxy::forward::Forwarded;
use crate::proxy::gzip::{self, Gzip, Wish};
use crate::proxy::upload::Progress;
use crate::proxy::upstream::Connection;
use crate::proxy::{Answer, Server, headers, streams};

pub(super) type Polled = Poll<Option<Result<Frame<Bytes>, Box<dyn Error + Send + Sync>>>>;

/// Body of a response.
pub(super) struct Reply {
    source: Source,
    /// `None` if a tunnel goes on with the request.
    running: Option<Running>,
}

enum Source {
    Own(Bytes),
    Server(Download),
    Compressed(Box<(Download, Gzip)>),
}

/// The parts of a request that decide the form of its response.
#[derive(Debug, Clone, Copy)]
pub(super) struct Form {
    version: Version,
    is_head: bool,
    pub(super) is_of_browser: bool,
}

impl Form {
    pub(super) fn of(head: &Parts) -> Self {
        let is_of_browser = head
            .headers
            .get(header::ACCEPT)
            .is_some_and(|list| list.as_bytes().starts_with(b"text/html"));
        Self { version: head.version, is_head: head.method == Method::HEAD, is_of_browser }
    }
}

pub(super) fn own(answer: Answer, form: Form, mut running: Running) -> Response<Reply> {
    let mut response = *if form.is_of_browser { answer.into_page() } else { answer }.0;
    if let Some(line) = &mut running.line {
        line.status = response.status().as_u16();
    }
    // In HTTP/2 hyper would send the body.
    if form.is_head {
        let length = std::mem::take(response.body_mut()).len();
        response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    }
    response.map(|bytes| Reply { source: Source::Own(bytes), running: Some(running) })
}

pub(super) fn of_server(
    forwarded: Forwarded,
    (upgrade, wish): (Option<OnUpgrade>, Option<Wish>),
    form: Form,
    mut running: Running,
) -> Response<Reply> {
    let Forwarded { mut response, connection, server, progress, .. } = forwarded;
    let status = response.status();
    if let Some(line) = &mut running.line {
        line.status = status.as_u16();
        line.set(Field::Server, &server.url);
    }
    // For a response of HTTP/1.1, hyper promises `keep-alive`, also where only the end of the connection ends the body.
    let must_close =
        form.version == Version::HTTP_10 && response.body().size_hint().exact().is_none();
    *response.version_mut() = if must_close { Version::HTTP_10 } else { Version::HTTP_11 };
    let upgrade = upgrade.filter(|_| status == StatusCode::SWITCHING_PROTOCOLS);
    let protocol = upgrade.as_ref().and_then(|_| response.headers().get(header::UPGRADE).cloned());
    headers::remove_hop_by_hop(response.headers_mut());
    let Some(upgrade) = upgrade else {
        if form.version == Version::HTTP_2 {
            headers::mend_length(status, response.headers_mut());
        }
        let kind =
            response.headers().get(header::CONTENT_TYPE).map_or_default(HeaderValue::as_bytes);
        let may_rest = (server.endpoint.is_http2 && kind.starts_with(b"application/grpc"))
            || gzip::is_event_stream(kind);
        let length = response.body().size_hint().exact();
        let gzip = wish.and_then(|wish| {
            wish.grant(status, response.headers_mut(), length, &running.client.proxy().encoders)
        });
        return response.map(|body| {
            let connection = Some(connection);
            let download = Download {
                body,
                connection,
                server,
                progress,
                may_rest,
                deadline: None,
                has_ended: false,
            };
            let source = match gzip {
                Some(gzip) => Source::Compressed(Box::new((download, gzip))),
                None => Source::Server(download),
            };
            Reply { source, running: Some(running) }
        });
    };
    headers::set_upgrade(
        response.headers_mut(),
        protocol.unwrap_or(HeaderValue::from_static("websocket")),
    );
    let far = hyper::upgrade::on(&mut response);
    let tasks = running.client.proxy().tasks.clone();
    // A tunnel may stay open for days, and its client will open another one.
    running.detach();
    tasks.spawn_until_stopped("tunnel", async move {
        if let Some(Err(error)) = tunnel(connection, upgrade, far, &server, &mut running).await {
            tracing::debug!(%error, "tunnel broken");
        }
    });
    response.map(|_| Reply { source: Source::Own(Bytes::new()), running: None })
}

/// Copies bytes both ways. A vanished end is noticed by the keep-alive of TCP.
async fn tunnel(
    mut connection: Box<Connection>,
    near: OnUpgrade,
    far: OnUpgrade,
    server: &Server,
    running: &mut Running,
) -> Option<io::Result<()>> {
    let ends = timeout(server.transport.read, async {
        poll_fn(|context| connection.drive(context)).await;
        near.await.ok().zip(far.await.ok())
    });
    let (near, far) = ends.await.ok()??;
    drop(connection);
    let copied =
        tokio::io::copy_bidirectional(&mut TokioIo::new(near), &mut TokioIo::new(far)).await;
    if let (Some(line), Ok((_, received))) = (&mut running.line, &copied) {
        line.bytes = *received;
    }
    Some(copied.map(drop))
}

/// Body that a server sends.
struct Download {
    body: Incoming,
    connection: Option<Box<Connection>>,
    server: Arc<Server>,
    progress: Option<Arc<Mutex<Progress>>>,
    /// `true` for a stream of gRPC or of events, which may be silent as long as a WebSocket.
    may_rest: bool,
    /// Timeout for the next piece, from the time at which it was first asked for.
    deadline: Option<Instant>,
    has_ended: bool,
}

impl Download {
    fn poll(&mut self, context: &mut Context<'_>) -> Polled {
        let Some(connection) = &mut self.connection else { return Poll::Ready(None) };
        let polled =
            connection.poll_part(context, |quiet| Pin::new(&mut self.body).poll_frame(quiet));
        let Poll::Ready(frame) = polled else {
            if self.may_rest {
                return Poll::Pending;
            }
            let read = self.server.transport.read;
            let at = *self.deadline.get_or_insert_with(|| Instant::now() + read);
            // A server may send its head early, and the rest when it has the whole upload.
            let moved_at = self.progress.as_ref().and_then(|progress| progress.lock().moved_at());
            ready!(
                connection
                    .poll_until(context, moved_at.map_or(at, |moved_at| at.max(moved_at + read)))
            );
            tracing::warn!(server = %self.server.endpoint, "response cut: the server has stopped sending");
            return Poll::Ready(Some(Err("the server has stopped sending".into())));
        };
        self.deadline = None;
        self.has_ended =
            frame.as_ref().is_none_or(|frame| frame.as_ref().is_ok_and(Frame::is_trailers));
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        let is_sent = self
            .progress
            .as_ref()
            .is_none_or(|progress| matches!(*progress.lock(), Progress::Done(_)));
        if let Some(connection) = self
            .connection
            .take()
            .filter(|_| is_sent && (self.has_ended || self.body.is_end_stream()))
        {
            self.server.keep_idle(connection);
        }
    }
}

impl Body for Reply {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let polled = match &mut self.source {
            Source::Own(bytes) if bytes.is_empty() => Poll::Ready(None),
            Source::Own(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Source::Server(download) => download.poll(context),
            Source::Compressed(both) => {
                let (download, gzip) = &mut **both;
                gzip.poll(|| download.poll(context))
            }
        };
        if let Some(running) = &mut self.running {
            streams::set_offering(polled.is_ready());
            if polled.is_ready() {
                running.client.activity.has_moved.store(true, Relaxed);
            }
            if let (Some(line), Poll::Ready(Some(Ok(frame)))) = (&mut running.line, &polled) {
                line.bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Own(bytes) => bytes.is_empty(),
            Source::Server(download) => download.body.is_end_stream(),
            Source::Compressed(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Own(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Source::Server(download) => download.body.size_hint(),
            Source::Compressed(_) => SizeHint::default(),
        }
    }
}
