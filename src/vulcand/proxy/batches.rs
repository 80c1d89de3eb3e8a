//! Joins the small writes of an HTTP/2 connection.
//!
//! `h2` flushes after each frame of data, so each response would cost a TLS record and a system call. Here a flush
//! only wakes the task again. The bytes leave when it then reads, as `h2` does at each poll.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Most bytes that wait: one TLS record.
const BATCH_BYTES: usize = 16 << 10;

pub(super) struct Batches<T> {
    io: T,
    waiting: BytesMut,
    /// `true` if the bytes so far have to be flushed.
    is_due: bool,
}

impl<T: AsyncWrite + Unpin> Batches<T> {
    pub(super) fn new(io: T) -> Self {
        Self { io, waiting: BytesMut::new(), is_due: false }
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.waiting.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(context, &self.waiting))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.waiting.advance(count),
            }
        }
        // An idle connection keeps no buffer.
        self.waiting = BytesMut::new();
        ready!(Pin::new(&mut self.io).poll_flush(context))?;
        self.is_due = false;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for Batches<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_due {
            _ = self.poll_send(context)?;
        }
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Batches<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = parts.iter().map(|part| part.len()).sum();
        if self.waiting.len() + length > BATCH_BYTES && !self.waiting.is_empty() {
            ready!(self.poll_send(context))?;
        }
        if !std::mem::replace(&mut self.is_due, true) {
            context.waker().wake_by_ref();
        }
        if length > BATCH_BYTES {
            return Pin::new(&mut self.io).poll_write_vectored(context, parts);
        }
        let room = BATCH_BYTES - self.waiting.len();
        self.waiting.reserve(room);
        for part in parts {
            self.waiting.extend_from_slice(part);
        }
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn writes_leave_together_and_in_order() {
        let (near, mut far) = tokio::io::duplex(1 << 20);
        let mut near = Batches::new(near);
        let mut got = Vec::new();
        for part in [b"a", b"b"] {
            near.write_all(part).await.and(near.flush().await).unwrap();
        }
        assert!(far.read_buf(&mut got).now_or_never().is_none());
        assert!(near.read_u8().now_or_never().is_none());
        far.read_buf(&mut got).await.unwrap();
        assert_eq!(got, b"ab");
        let parts = [vec![b'c'], vec![b'd'; BATCH_BYTES + 1], vec![b'e']];
        for part in &parts {
            near.write_all(part).await.unwrap();
        }
        near.shutdown().await.unwrap();
        far.read_to_end(&mut got).await.unwrap();
        assert!(got[2..] == parts.concat());
    }
}
