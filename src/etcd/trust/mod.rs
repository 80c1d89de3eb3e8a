//! Workers and people: clients of the store that do not own the cluster.
//!
//! ```text
//!  handshake ─▶ revocations: is it still valid? ─▶ RoleHolder ─▶ rights ─▶ worker_keys ─▶ subnets
//!  server::trust_api ─▶ issuing: tokens and certificates · secrets · calls: joins a person and a machine
//!  records: the cluster's identity, and clients that a restore has forgotten
//!  securing: an open cluster closes its ports
//! ```
//! All state is in v2 keys (`rpc::wire::trust`). `docs/adr/0025-roles.md` has the reasons.

pub(crate) mod calls;
mod issuing;
mod records;
mod revocations;
pub(crate) mod rights;
mod secrets;
pub(crate) mod securing;
mod subnets;
#[cfg(test)]
mod tests;
mod worker_keys;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::consensus::Member;
use crate::trust::revocations::Register;
use crate::trust::rights::{Denied, Rights, Stored, Verdict};
use base::clock::Clock as _;
use base::net::tls::{RoleHolder, ServerTls, read_key_file};
use rpc::wire::settings::{MEMBERS, SETTINGS, Settings};
use rpc::wire::trust::{IDENTITY, MemberKeys, MemberStatus, Token};
use store::{Command, Expect, Outcome, Put};

/// Time for which a request waits for a grant. The engine writes it right after the unit's machine.
const GRANT_TIMEOUT: Duration = Duration::from_millis(400);

/// Files of a member that checks roles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustFiles {
    /// File with the [`MemberKeys`].
    pub keys: PathBuf,
    /// File with the CAs of certificates with a role.
    pub authorities: PathBuf,
}

/// Treatment of a worker whose certificate is valid, but of which the store has no record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unknown {
    Served,
    /// It belongs to an earlier cluster with the same secret. This one's empty registry would stop its units.
    Refused,
}

/// History of a member and of its cluster.
#[derive(Debug, Clone)]
pub(crate) struct Provenance {
    pub(crate) unknown: Unknown,
    /// Id of its machine; empty if it is not known.
    pub(crate) machine: String,
    /// Number of members that its settings list; 0 if they do not say.
    pub(crate) size: usize,
    /// `true` if it has just founded its cluster.
    pub(crate) is_founder: bool,
    pub(crate) is_restored: bool,
}

/// A call has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    /// Each member would refuse it, with this sentence.
    #[error("{0}")]
    Final(String),
    /// Another member, or a later call, may succeed.
    #[error("{0}")]
    Transient(String),
}

pub(crate) fn refused<T>(why: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::Final(why.into()))
}

/// A member's part in it.
#[derive(Debug)]
pub struct Trust {
    pub(crate) member: Member,
    files: TrustFiles,
    provenance: Provenance,
    register: Register,
    /// TLS of the client port, and of the peer port.
    clients: ServerTls,
    peers: Option<ServerTls>,
    /// Timeout for a write.
    timeout: Duration,
    started: Instant,
    /// Held while a token with a limit is used, so that the machines of one member do not overtake each other.
    counting: tokio::sync::Mutex<()>,
    switchboard: calls::Switchboard,
}

impl Trust {
    /// Lets clients with a role use a member, unless they are revoked.
    pub(crate) fn new(
        member: Member,
        files: TrustFiles,
        (clients, peers): (ServerTls, Option<ServerTls>),
        timeout: Duration,
        provenance: Provenance,
    ) -> Arc<Self> {
        let register = Register::new(member.clone(), provenance.unknown);
        clients.admit_roles(register.rules(&files));
        Arc::new(Self {
            member,
            files,
            provenance,
            register,
            clients,
            peers,
            timeout,
            started: Instant::now(),
            counting: tokio::sync::Mutex::default(),
            switchboard: calls::Switchboard::default(),
        })
    }

    /// Reads the keys. They change during a rotation.
    fn keys(&self) -> Result<MemberKeys, Refusal> {
        let text = read_key_file(&self.files.keys)
            .map_err(|error| Refusal::Transient(error.to_string()))?;
        // serde's message could quote a key.
        serde_json::from_slice(&text)
            .map_err(|_| Refusal::Transient(format!("`{}` is damaged", self.files.keys.display())))
    }

    /// Reads the keys for a call that an open cluster must refuse, and waits for the latest state.
    async fn current_keys(&self) -> Result<MemberKeys, Refusal> {
        if self.clients.serves_plain() {
            return refused(
                "the store is still open to clients without TLS; `corebox status` tells why",
            );
        }
        self.catch_up().await?;
        self.keys()
    }

    async fn catch_up(&self) -> Result<(), Refusal> {
        let caught_up = self.member.barrier(self.timeout).await;
        caught_up.map_err(|_| Refusal::Transient("the member has no quorum".to_owned()))
    }

    pub(crate) fn status(&self) -> Result<MemberStatus, Refusal> {
        let keys = self.keys()?;
        let plain_clients = self.clients.plain_clients(securing::QUIET_TIME);
        let settings: Settings = self.document(SETTINGS).unwrap_or_default();
        Ok(MemberStatus {
            machine: self.provenance.machine.clone(),
            wanted: settings.get(&MEMBERS).unwrap_or(self.provenance.size),
            cluster: self.document(IDENTITY),
            is_restored: self.provenance.is_restored,
            member: format!("{:x}", self.member.id()),
            first_token: keys.first_token.parse().map_or_default(|token: Token| token.id),
            rotation: keys.rotation,
            is_open: self.clients.serves_plain(),
            is_quiet: plain_clients.is_empty() && self.started.elapsed() >= securing::QUIET_TIME,
            plain_clients,
            deploys: true,
        })
    }

    fn stored(&self, path: &str) -> Option<Stored> {
        stored(&self.member, path)
    }

    fn document<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        self.stored(path)?.parsed()
    }

    /// Writes a key. Returns `false` if it is not as expected.
    async fn put(
        &self,
        path: String,
        value: String,
        ttl: Option<u64>,
        expect: Expect,
    ) -> Result<bool, Refusal> {
        let put = Command::Put(Put { path, value, dir: false, ttl, expect, refresh: false });
        let outcomes = self.member.propose(vec![put], self.timeout).await;
        let outcomes = outcomes.map_err(|error| Refusal::Transient(error.to_string()))?;
        Ok(matches!(outcomes.first(), Some(Outcome::Event(_))))
    }
}

/// Reads a key from the state of this member.
fn stored(member: &Member, path: &str) -> Option<Stored> {
    let now = member.clock().now();
    member.read(|machine| Stored::read(&machine.keys_v2, path, now))
}

/// Asks the rights of a client, as this member knows them.
pub(crate) fn check<T>(member: &Member, holder: &RoleHolder, ask: impl Fn(&Rights<'_>) -> T) -> T {
    let now = member.clock().now();
    member.read(|machine| ask(&Rights { holder, tree: &machine.keys_v2, now }))
}

/// Like [`check`], but no refusal is due to this member being behind.
pub(crate) async fn decide(
    member: &Member,
    holder: &RoleHolder,
    timeout: Duration,
    ask: impl Fn(&Rights<'_>) -> Verdict,
) -> Verdict {
    if check(member, holder, &ask).is_ok() {
        return Ok(());
    }
    member.barrier(timeout).await.map_err(|_| Denied::NoQuorum)?;
    let (mut progress, until) = (member.progress(), Instant::now() + GRANT_TIMEOUT);
    loop {
        let verdict = check(member, holder, &ask);
        if verdict != Err(Denied::NotGranted)
            || !matches!(tokio::time::timeout_at(until, progress.changed()).await, Ok(Ok(())))
        {
            return verdict;
        }
    }
}
