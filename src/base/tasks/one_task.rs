//! Runs futures that mostly wake each other within one task of the runtime.
//!
//! As tasks of their own they would move between the threads, and each move wakes a thread that then finds
//! little to do. In return, a future that computes holds up the others.

use std::sync::Arc;
use std::task::Poll;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _, future};
use tokio::sync::mpsc;

use crate::tasks::TaskFuture;
use crate::tasks::self_waker::SelfWaker;

tokio::task_local! {
    /// Task for [`OneTask::spawn_beside`]. It is weak, so that the task can end.
    static CURRENT: mpsc::WeakUnboundedSender<TaskFuture>;
}

/// Task that runs any number of futures. It ends after the last of them, once all clones are dropped.
#[derive(Debug, Clone)]
pub struct OneTask(mpsc::UnboundedSender<TaskFuture>);

#[expect(
    clippy::disallowed_methods,
    reason = "this is a spawner; its callers limit and own their futures"
)]
impl OneTask {
    pub fn start() -> Self {
        let (sender, new) = mpsc::unbounded_channel();
        let task = Self(sender);
        tokio::spawn(task.scope(run(new)));
        task
    }

    /// Adds a future.
    pub fn spawn(&self, work: TaskFuture) {
        // An error means that the runtime shuts down.
        drop(self.0.send(work));
    }

    /// Adds a future to the task that the caller runs in, or is in the [`Self::scope`] of. Elsewhere the future
    /// gets a task of its own.
    pub fn spawn_beside(work: TaskFuture) {
        match CURRENT.try_with(mpsc::WeakUnboundedSender::upgrade) {
            Ok(Some(task)) => Self(task).spawn(work),
            Ok(None) | Err(_) => drop(tokio::spawn(work)),
        }
    }

    /// Runs a future in a task of its own, so that it holds up no others. Returns `None` if the runtime shuts down.
    pub fn apart<F>(work: F) -> impl Future<Output = Option<F::Output>>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        tokio::spawn(work).map(Result::ok)
    }

    /// Lets `work` spawn into this task with [`Self::spawn_beside`].
    pub fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.0.downgrade(), work)
    }
}

async fn run(mut new: mpsc::UnboundedReceiver<TaskFuture>) {
    let (mut running, waker) = (FuturesUnordered::new(), Arc::new(SelfWaker::default()));
    future::poll_fn(|outer| {
        waker.run(outer, |context| {
            waker.repeat(|| {
                let is_closed = loop {
                    match new.poll_recv(context) {
                        Poll::Ready(Some(work)) => running.push(work),
                        Poll::Ready(None) => break true,
                        Poll::Pending => break false,
                    }
                };
                while let Poll::Ready(Some(())) = running.poll_next_unpin(context) {}
                if is_closed && running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
            })
        })
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn futures_and_their_children_share_a_task_that_ends() {
        let (task, (first, outer), (second, inner)) =
            (OneTask::start(), oneshot::channel(), oneshot::channel());
        task.spawn(Box::pin(async {
            first.send(tokio::task::id()).unwrap();
            OneTask::spawn_beside(Box::pin(async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                second.send(tokio::task::id()).unwrap();
            }));
        }));
        let outer = outer.await.unwrap();
        drop(task);
        assert_eq!(outer, inner.await.unwrap());
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), 0);
    }
}
