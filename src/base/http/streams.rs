//! Executor for the tasks of a client's HTTP/2 connections.

use hyper::rt::Executor;

use crate::tasks::Tasks;

/// Spawns the futures of a connection's streams as tasks of this set.
#[derive(Debug, Clone)]
pub struct Streams(pub Tasks);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, work: F) {
        self.0.spawn_short(work);
    }
}
