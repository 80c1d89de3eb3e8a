//! Open connections of a server, so that it can close those of clients that it no longer accepts.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::Context;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_rustls::rustls::pki_types::CertificateDer;

use crate::net::tls::RoleHolder;

/// Number of addresses of clients without TLS that are remembered.
const PLAIN_CLIENTS_MAX: usize = 4_096;

/// Proof that a client has given.
#[derive(Debug)]
pub(super) enum Proof {
    /// None: it uses no TLS. This is its address.
    Plain(Option<IpAddr>),
    Certificate {
        chain: Vec<CertificateDer<'static>>,
        holder: Option<Arc<RoleHolder>>,
        /// Number of the server's configuration that has last accepted the chain.
        checked_by: AtomicU64,
    },
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) proof: Proof,
    is_closed: AtomicBool,
    reader: AtomicWaker,
}

impl Connection {
    /// Lets all further reads and writes fail.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.reader.wake();
    }

    pub(super) fn check(&self) -> io::Result<()> {
        if self.is_closed.load(Ordering::Acquire) {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the client is refused now",
            ));
        }
        Ok(())
    }

    /// Like [`Self::check`], for a reader that is about to wait. [`Self::close`] wakes it.
    pub(super) fn check_waiting(&self, context: &Context<'_>) -> io::Result<()> {
        self.reader.register(context.waker());
        self.check()
    }
}

/// Connections of all listeners of a server.
#[derive(Debug, Default)]
pub(super) struct Connections {
    open: Mutex<Vec<Weak<Connection>>>,
    /// Time at which each address was last seen without TLS.
    plain: Mutex<BTreeMap<IpAddr, Instant>>,
}

impl Connections {
    /// Adds a connection. It is forgotten when the result is dropped.
    pub(super) fn add(&self, proof: Proof) -> Arc<Connection> {
        self.note_plain(&proof);
        let connection =
            Arc::new(Connection { proof, is_closed: false.into(), reader: AtomicWaker::new() });
        let mut open = self.open.lock();
        if open.len() == open.capacity() {
            open.retain(|known| known.strong_count() > 0);
            let count = open.len();
            open.reserve(count);
        }
        open.push(Arc::downgrade(&connection));
        connection
    }

    pub(super) fn all(&self) -> Vec<Arc<Connection>> {
        self.open.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the addresses that had a connection without TLS within this time. A long connection counts
    /// until the last call that saw it.
    pub(super) fn plain_clients(&self, within: Duration) -> Vec<IpAddr> {
        for connection in self.all() {
            self.note_plain(&connection.proof);
        }
        let mut plain = self.plain.lock();
        plain.retain(|_, at| at.elapsed() <= within);
        plain.keys().copied().collect()
    }

    fn note_plain(&self, proof: &Proof) {
        let Proof::Plain(Some(from)) = proof else { return };
        let mut plain = self.plain.lock();
        if plain.len() >= PLAIN_CLIENTS_MAX {
            plain.pop_first();
        }
        plain.insert(*from, Instant::now());
    }
}
