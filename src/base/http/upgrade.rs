//! Lets a handler take over its HTTP/1.1 connection after a response with the status 101.
//!
//! The new protocol runs in the task of the connection, so it counts for the connection limit and ends when
//! the server stops. hyper's own upgrades would leave both.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::response::Response;
use http::{Request, header};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tower_service::Service;

use crate::http::listen::Handler;
use crate::net::Io;
use crate::tasks::TaskFuture;

type Protocol = Box<dyn FnOnce(Box<dyn Io>) -> TaskFuture + Send>;

/// Extension of a request that asks for another protocol. Clones belong to the same connection.
#[derive(Clone, Default)]
pub struct Upgrade(Arc<Mutex<Option<Protocol>>>);

impl fmt::Debug for Upgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Upgrade")
    }
}

impl Upgrade {
    /// Runs `protocol` on the connection after the response, which must have the status 101.
    pub fn accept<F>(&self, protocol: impl FnOnce(Box<dyn Io>) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        *self.0.lock() = Some(Box::new(|io| Box::pin(protocol(io))));
    }

    /// Returns the protocol that the handler has accepted.
    pub(super) fn take(&self) -> Option<Protocol> {
        self.0.lock().take()
    }
}

/// Handler whose requests have an [`Upgrade`], if they ask for one.
#[derive(Debug, Clone)]
pub(super) struct Upgradable<H> {
    pub(super) handler: H,
    pub(super) upgrade: Upgrade,
}

impl<H: Handler> Service<Request<Incoming>> for Upgradable<H> {
    type Response = Response;
    type Error = Infallible;
    type Future = H::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.handler.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Incoming>) -> H::Future {
        if request.headers().contains_key(header::UPGRADE) {
            request.extensions_mut().insert(self.upgrade.clone());
        }
        self.handler.call(request)
    }
}
