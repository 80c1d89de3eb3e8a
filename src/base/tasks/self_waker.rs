//! Lets the parts of one task wake each other without the scheduler.
//!
//! tokio takes a task that wakes itself for one that yields: it moves it to the end of the queue, and wakes
//! another thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::task::{ArcWake, AtomicWaker, waker_ref};

/// Number of polls that a task causes by itself before other tasks run.
pub(crate) const POLLS_MAX: usize = 16;

/// Waker that only records the wakes of its task while that runs.
#[derive(Default)]
pub(crate) struct SelfWaker {
    task: AtomicWaker,
    /// `true` while the task runs. The task checks `woken` before it waits.
    is_running: AtomicBool,
    woken: AtomicBool,
}

impl SelfWaker {
    /// Runs `work` with this waker. A wake that [`Self::repeat`] has not handled schedules the task.
    pub(crate) fn run<T>(
        self: &Arc<Self>,
        outer: &Context<'_>,
        work: impl FnOnce(&mut Context<'_>) -> T,
    ) -> T {
        self.task.register(outer.waker());
        self.is_running.store(true, Ordering::SeqCst);
        let output = work(&mut Context::from_waker(&waker_ref(self)));
        self.is_running.store(false, Ordering::SeqCst);
        if self.woken.load(Ordering::SeqCst) {
            self.task.wake();
        }
        output
    }

    /// Calls `poll` until it is ready or causes no further wake, at most [`POLLS_MAX`] times.
    pub(crate) fn repeat<T>(&self, mut poll: impl FnMut() -> Poll<T>) -> Poll<T> {
        for _ in 0..POLLS_MAX {
            // This poll handles all earlier wakes.
            self.woken.store(false, Ordering::SeqCst);
            let polled = poll();
            if polled.is_ready() || !self.woken.load(Ordering::SeqCst) {
                return polled;
            }
        }
        Poll::Pending
    }
}

impl ArcWake for SelfWaker {
    fn wake_by_ref(waker: &Arc<Self>) {
        waker.woken.store(true, Ordering::SeqCst);
        if !waker.is_running.load(Ordering::SeqCst) {
            waker.task.wake();
        }
    }
}
