//! The runtime for the asynchronous work of a client.

use std::future::Future;

/// Runs the work of a client on this thread. A pending read of standard input does not delay the
/// end.
///
/// # Panics
///
/// Panics if the kernel has no descriptor for the poller.
pub fn on_this_thread<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("a fresh process can poll");
    let done = runtime.block_on(work);
    runtime.shutdown_background();
    done
}
