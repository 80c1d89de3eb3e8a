//! Runs an HTTP/2 connection and all of its requests in one task, so that one write sends all
//! responses that are ready.
//!
//! ```text
//!            ┌─ connection: frames in, frames out ─▶ BufferedIo: bytes wait here …
//!  one task ─┤
//!            └─ requests: a future for each             … until the task has nothing else to do
//! ```
//! A task for each request costs more than the read of a key, and each task would cause a system
//! call for its response. With one task, 64 clients read 95,600 keys per second instead of 59,600.
//!
//! A request blocks the others of its connection while it computes, at most for a piece of a large
//! range. Hashing all keys takes longer, so it has a thread of its own.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream as _, future};
use hyper::rt::Executor;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::http::WRITE_BYTES;
use crate::http::authority::FilteredReader;
use crate::net::Io;
use crate::tasks::self_waker::SelfWaker;

/// Length of a write in bytes above which more writes are likely to follow.
const LARGE_BYTES: usize = 8 << 10;
/// Capacity of the write buffer that an idle connection keeps, in bytes.
const IDLE_CAPACITY_BYTES: usize = 1 << 10;

/// Executor that collects the futures of a connection's requests. Clones share the list.
#[derive(Clone, Default)]
pub(super) struct RequestExecutor {
    new: Arc<Mutex<Vec<Work>>>,
}

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

impl RequestExecutor {
    fn lock(&self) -> MutexGuard<'_, Vec<Work>> {
        self.new.lock()
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for RequestExecutor {
    fn execute(&self, work: F) {
        self.lock().push(Box::pin(work));
    }
}

/// Runs a connection until it ends: `connection` itself, its `requests`, and the buffered writes of
/// `io`. Dropping this future drops all of them.
pub(super) async fn run<S>(
    mut connection: Pin<&mut S>,
    requests: &RequestExecutor,
    io: &BufferedIo,
) -> S::Output
where
    S: Future,
{
    let (mut running, waker) = (FuturesUnordered::new(), Arc::new(SelfWaker::default()));
    future::poll_fn(|outer| {
        waker.run(outer, |context| {
            let ended = waker.repeat(|| {
                let ended = connection.as_mut().poll(context);
                running.extend(requests.lock().drain(..));
                while let Poll::Ready(Some(())) = Pin::new(&mut running).poll_next(context) {}
                ended
            });
            // The next read or write of the connection reports an error again. If the socket is full,
            // it wakes this task later. A connection that has ended does not wait for a slow reader.
            drop(io.lock().poll_drain(context));
            ended
        })
    })
    .await
}

/// Connection that buffers writes until [`run`] has nothing else to do, or until they reach
/// [`WRITE_BYTES`]. Reads pass a [`FilteredReader`]. Clones are the same connection.
///
/// h2 does not combine responses of more than 256 bytes if the connection supports vectored writes.
/// Without this buffer, the reads of 64 clients took 52,000 writes in two seconds instead of
/// 12,500.
#[derive(Clone)]
pub(super) struct BufferedIo(Arc<Mutex<Buffers>>);

struct Buffers {
    io: Box<dyn Io>,
    reader: FilteredReader,
    bytes: BytesMut,
}

impl BufferedIo {
    /// Wraps a connection, with an empty buffer.
    pub(super) fn new(io: Box<dyn Io>) -> Self {
        Self(Arc::new(Mutex::new(Buffers {
            io,
            reader: FilteredReader::new(),
            bytes: BytesMut::new(),
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Buffers> {
        self.0.lock()
    }
}

impl Buffers {
    /// Writes the buffered bytes to the socket.
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.bytes.is_empty() {
            let count = ready!(Pin::new(&mut self.io).poll_write(context, &self.bytes))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.bytes.advance(count);
        }
        if self.bytes.capacity() > IDLE_CAPACITY_BYTES {
            self.bytes = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }

    /// Buffers bytes if there is room. Otherwise writes the buffered and the new bytes together.
    fn poll_buffer(&mut self, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        while self.bytes.len() + data.len() > WRITE_BYTES {
            let buffered = self.bytes.len();
            let both = [IoSlice::new(&self.bytes), IoSlice::new(data)];
            let count = ready!(Pin::new(&mut self.io).poll_write_vectored(context, &both))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.bytes.advance(count.min(buffered));
            if count > buffered {
                return Poll::Ready(Ok(count - buffered));
            }
        }
        if data.len() > LARGE_BYTES {
            // More writes follow, and a full reservation avoids a copy at each of them.
            self.bytes.reserve(WRITE_BYTES - self.bytes.len());
        }
        self.bytes.extend_from_slice(data);
        Poll::Ready(Ok(data.len()))
    }
}

impl AsyncRead for BufferedIo {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Buffers { io, reader, .. } = &mut *self.lock();
        reader.poll_read(io, context, buf)
    }
}

impl AsyncWrite for BufferedIo {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.lock().poll_buffer(context, data)
    }

    /// Does nothing, because [`run`] writes all buffered bytes.
    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffer = self.lock();
        ready!(buffer.poll_drain(context))?;
        Pin::new(&mut buffer.io).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::tasks::self_waker::POLLS_MAX;

    const SOON: Duration = Duration::from_mins(1);

    fn pair() -> (BufferedIo, Box<dyn Io>) {
        let (one, other) = tokio::io::duplex(1 << 10);
        (BufferedIo::new(Box::new(one)), Box::new(other))
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_wakes_itself_ends() {
        for often in [1, POLLS_MAX, 3 * POLLS_MAX + 1] {
            let (io, _other) = pair();
            let mut left = often;
            let work = future::poll_fn(|context| {
                context.waker().wake_by_ref();
                left -= 1;
                if left == 0 { Poll::Ready(()) } else { Poll::Pending }
            });
            let (work, requests) = (std::pin::pin!(work), RequestExecutor::default());
            tokio::time::timeout(SOON, run(work, &requests, &io)).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requests_write_while_the_connection_waits() {
        let (io, mut other) = pair();
        let requests = RequestExecutor::default();
        let mut writes = io.clone();
        requests.execute(async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            writes.write_all(&[7; 5 << 10]).await.unwrap();
        });
        let forever = std::pin::pin!(future::pending::<()>());
        let mut bytes = [0; 5 << 10];
        tokio::select! {
            biased;
            () = run(forever, &requests, &io) => panic!("it never ends"),
            read = tokio::time::timeout(SOON, other.read_exact(&mut bytes)) => {
                read.unwrap().unwrap();
            }
        };
        assert_eq!(bytes, [7; 5 << 10]);
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_arrive_in_order() {
        let (mut io, mut other) = pair();
        let pieces = [10, WRITE_BYTES - 10, 1, 3 * WRITE_BYTES, 77, 0, WRITE_BYTES + 1];
        let all: Vec<u8> = (0..pieces.iter().sum()).map(|at: usize| at.to_le_bytes()[0]).collect();
        let mut rest = &all[..];
        let writing = async {
            for length in pieces {
                let (piece, left) = rest.split_at(length);
                io.write_all(piece).await.unwrap();
                rest = left;
            }
            io.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let (read, ()) = tokio::join!(other.read_to_end(&mut received), writing);
        assert_eq!(read.unwrap(), all.len());
        assert_eq!(received, all);
    }
}
