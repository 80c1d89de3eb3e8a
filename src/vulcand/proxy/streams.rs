//! Runs the streams of an HTTP/2 client. One whose response the client does not take ends alone.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use base::tasks::Tasks;

tokio::task_local! {
    /// State of the stream that this task runs.
    static OFFER: Cell<Offer>;
}

/// Piece of a response that hyper holds until the client opens its window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Offer {
    None,
    New,
    /// The timer runs for it.
    Timed,
}

/// Notes whether the body of a response has given hyper a piece. Outside of a stream it has no effect.
pub(super) fn set_offering(is_offering: bool) {
    OFFER.try_with(|offer| offer.set(if is_offering { Offer::New } else { Offer::None })).ok();
}

#[derive(Clone)]
pub(super) struct Streams {
    pub(super) tasks: Tasks,
    /// Timeout for the client to take a piece.
    pub(super) write: Duration,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let write = self.write;
        self.tasks.spawn_short(OFFER.scope(Cell::new(Offer::None), async move {
            let mut stream = pin!(stream);
            // Most responses never wait, and need no timer.
            let mut timer: Option<Pin<Box<Sleep>>> = None;
            let watched = poll_fn(|context| {
                let polled = stream.as_mut().poll(context);
                if polled.is_ready() || OFFER.with(Cell::get) == Offer::None {
                    return polled;
                }
                let timer = timer.get_or_insert_with(|| Box::pin(sleep(write)));
                if OFFER.with(|offer| offer.replace(Offer::Timed)) == Offer::New {
                    timer.as_mut().reset(Instant::now() + write);
                }
                timer.as_mut().poll(context)
            });
            watched.await;
        }));
    }
}
