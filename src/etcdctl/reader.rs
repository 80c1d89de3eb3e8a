//! Detects a closed pipe on standard output, as after `etcdctl watch key | head -1`.

use std::future::pending;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};

use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;

/// Waits until the reader of standard output closes the pipe. Never returns if standard output is
/// not a pipe.
pub(super) async fn closed() {
    wait_for_error(io::stdout().as_fd()).await;
}

async fn wait_for_error(output: BorrowedFd<'_>) {
    // The unchecked constructor leaves the pipe as it is: all who write to it share its mode. A file
    // cannot be polled, and is refused.
    let output = output.try_clone_to_owned().and_then(Sender::from_owned_fd_unchecked);
    if let Ok(output) = output
        && output.ready(Interest::ERROR).await.is_ok()
    {
        return;
    }
    pending::<()>().await;
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn closed_pipe_is_noticed_without_a_write() {
        let (reader, writer) = io::pipe().unwrap();
        let mut left = Box::pin(wait_for_error(writer.as_fd()));
        assert_eq!((&mut left).now_or_never(), None);
        drop(reader);
        left.await;
    }

    #[tokio::test]
    async fn a_file_has_no_reader() {
        let file = tempfile::tempfile().unwrap();
        assert_eq!(wait_for_error(file.as_fd()).now_or_never(), None);
    }
}
