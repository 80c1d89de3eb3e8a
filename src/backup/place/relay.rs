//! Joins the connections of the two machines of a move. Workers serve no port, so both call a member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use http::request::Parts;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::error::{Result, refused};
use crate::place::remote::Repository;
use base::http::upgrade::{self, Upgrade};
use base::net::{Io, Net};

const PROTOCOL: &str = "corebox-relay/1";
/// Time for the other machine to call, and for the member to answer.
const TIMEOUT: Duration = Duration::from_secs(30);
const BUFFER_BYTES: usize = 256 << 10;

/// Connection of a receiver, after the query of its request. That names its job.
type Waiting = (String, Box<dyn Io>);

#[derive(Default)]
pub(super) struct Relay {
    /// The waiting receiver of each stack.
    receivers: Mutex<BTreeMap<String, Waiting>>,
    arrived: Notify,
}

impl Relay {
    pub(super) fn accept(self: &Arc<Self>, head: &Parts, stack: &str, sends: bool) -> Response {
        let Some(upgrade) = head.extensions.get::<Upgrade>() else {
            return StatusCode::UPGRADE_REQUIRED.into_response();
        };

        let (relay, stack) = (self.clone(), stack.to_owned());
        let job = head.uri.query().unwrap_or_default().to_owned();
        upgrade.accept(move |mut io| async move {
            if !sends {
                relay.receivers.lock().insert(stack, (job, io));
                relay.arrived.notify_waiters();
            } else if let Ok(mut receiver) = timeout(TIMEOUT, relay.receiver(&stack, &job)).await {
                splice(&mut io, &mut receiver).await;
            }
        });
        upgrade::agreement(PROTOCOL)
    }

    async fn receiver(&self, stack: &str, job: &str) -> Box<dyn Io> {
        loop {
            let arrived = self.arrived.notified();
            if let Some((_, io)) = self.receivers.lock().remove(stack).filter(|(own, _)| own == job)
            {
                return io;
            }
            arrived.await;
        }
    }
}

/// Passes on bytes in both directions, until both have ended. The programs at the ends notice a failure.
pub(crate) async fn splice(
    one: &mut (impl AsyncRead + AsyncWrite + Unpin),
    other: &mut (impl AsyncRead + AsyncWrite + Unpin),
) {
    tokio::io::copy_bidirectional_with_sizes(one, other, BUFFER_BYTES, BUFFER_BYTES).await.ok();
}

/// Connects to the relay. `end` is `send` or `receive`.
pub(crate) async fn call(
    net: &dyn Net,
    relay: &Repository,
    end: &str,
    job: &str,
) -> Result<Box<dyn Io>> {
    let (origin, target) = (relay.origin(), format!("{}{end}?{job}", relay.path()));
    let called =
        upgrade::request(net, (&origin, &target), PROTOCOL, Instant::now() + TIMEOUT).await;
    called.or_else(|error| refused(format!("cannot use the relay at {origin}: {error}")))
}
