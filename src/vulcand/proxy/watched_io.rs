//! Watches the connection of a client for what hyper does not tell: whether it is idle, whether the client
//! takes its response, and whether the head of a request had a `Content-Length`.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::proxy::client::{Activity, Client};
use base::net::Io;

const LENGTH: &[u8] = b"content-length:";
/// Size of the first read after a pause. Up to this size, a copy and `send` also cost less than `writev`.
const SMALL_BYTES: usize = 4096;

/// Place in the head of a request.
#[derive(Debug, Clone, Copy)]
enum Scan {
    /// The line has only had this many bytes of [`LENGTH`].
    Name(u8),
    Line,
    Ended,
}

/// Connection of a client.
pub(super) struct WatchedIo {
    io: Box<dyn Io>,
    /// Bytes that were read from `io`, and not yet from this.
    pub(super) unread: Bytes,
    scan: Scan,
    /// `true` if a write is no progress, since it may be a ping.
    pub(super) is_http2: bool,
    pub(super) client: Arc<Client>,
}

impl WatchedIo {
    pub(super) const fn new(io: Box<dyn Io>, client: Arc<Client>) -> Self {
        Self { io, unread: Bytes::new(), scan: Scan::Line, is_http2: false, client }
    }

    /// Waits for bytes without holding a buffer. Returns `false` at the end of the connection.
    pub(super) fn poll_bytes(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        if self.unread.is_empty() {
            let mut space = [MaybeUninit::uninit(); SMALL_BYTES];
            let mut buffer = ReadBuf::uninit(&mut space);
            ready!(Pin::new(&mut self.io).poll_read(context, &mut buffer)).ok();
            self.unread = Bytes::copy_from_slice(buffer.filled());
        }
        Poll::Ready(!self.unread.is_empty())
    }

    fn scan(&mut self, mut bytes: &[u8]) {
        let activity = &self.client.activity;
        if bytes.is_empty() || activity.requests.load(Relaxed) > 0 {
            return;
        }
        if !activity.has_head.swap(true, Relaxed) {
            // Empty lines may come before a request.
            self.scan = Scan::Line;
            bytes = bytes.trim_ascii_start();
        }
        for byte in bytes {
            self.scan = match (self.scan, byte.to_ascii_lowercase()) {
                (Scan::Ended, _) => return,
                (Scan::Name(0), b'\r' | b'\n') => Scan::Ended,
                (_, b'\n') => Scan::Name(0),
                (Scan::Name(at), b':') if usize::from(at) == LENGTH.len() - 1 => {
                    activity.has_length.store(true, Relaxed);
                    Scan::Ended
                }
                (Scan::Name(at), byte) if LENGTH[usize::from(at)] == byte => Scan::Name(at + 1),
                _ => Scan::Line,
            };
        }
    }

    fn note<T>(&self, written: Poll<T>) -> Poll<T> {
        let Activity { has_moved, is_blocked, .. } = &self.client.activity;
        if written.is_pending() {
            is_blocked.store(true, Relaxed);
        } else if !self.is_http2 {
            has_moved.store(true, Relaxed);
        }
        written
    }
}

impl AsyncRead for WatchedIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if self.unread.is_empty() {
            ready!(Pin::new(&mut self.io).poll_read(context, buffer))?;
        } else {
            let count = self.unread.len().min(buffer.remaining());
            buffer.put_slice(&self.unread[..count]);
            self.unread.advance(count);
        }
        self.scan(&buffer.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WatchedIo {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(context, bytes);
        self.note(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if parts.iter().map(|part| part.len()).sum::<usize>() <= SMALL_BYTES {
            let mut space = [MaybeUninit::uninit(); SMALL_BYTES];
            let mut joined = ReadBuf::uninit(&mut space);
            for part in parts {
                joined.put_slice(part);
            }
            return self.poll_write(context, joined.filled());
        }
        let written = Pin::new(&mut self.io).poll_write_vectored(context, parts);
        self.note(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.io).poll_flush(context);
        self.client.activity.is_blocked.store(flushed.is_pending(), Relaxed);
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.io).poll_shutdown(context);
        self.note(closed)
    }
}
