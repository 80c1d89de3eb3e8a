//! A connection whose first bytes were read already.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};

use crate::net::{Io, Layer, Layered};

/// Returns a connection that yields `prefix` before the bytes of `io`.
pub fn with_prefix(
    prefix: impl AsRef<[u8]> + Send + Sync + Unpin + 'static,
    io: Box<dyn Io>,
) -> Box<dyn Io> {
    Box::new(Layered { io, layer: Prefix { bytes: prefix, taken: 0 } })
}

struct Prefix<B> {
    bytes: B,
    taken: usize,
}

impl<B: AsRef<[u8]> + Unpin> Layer for Prefix<B> {
    fn poll_read(
        &mut self,
        io: Pin<&mut impl AsyncRead>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let left = &self.bytes.as_ref()[self.taken..];
        if left.is_empty() {
            return io.poll_read(context, buffer);
        }
        let count = left.len().min(buffer.remaining());
        buffer.put_slice(&left[..count]);
        self.taken += count;
        Poll::Ready(Ok(()))
    }
}
