//! Identities that requests claim by a password or a certificate, and the right to manage the cluster.
//!
//! Each API has users of its own, but both lead to the members and to all keys: a new member and a
//! snapshot receive them, and whoever manages users can become root. So as soon as one API has users,
//! only the root of such an API manages the cluster, through either of them.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use parking_lot::Mutex;

use crate::consensus::Member;
use crate::server::passwords::Passwords;
use base::net::CertificateSlot;
use base::sha256::Sha256;
use store::auth::{Caller, ROOT};
use store::machine::Machine;

/// Header of a request that a proxy sends for its client. The certificate of the connection is the
/// proxy's, and names no user of this request. etcd reads the same header from its JSON gateway.
pub(crate) const PROXIED: &str = "grpcgateway-accept";
/// Number of right passwords that a member remembers.
const KNOWN_MAX: usize = 1_000;

/// Marks a request as that of a proxy's client.
pub(crate) fn mark_proxied(headers: &mut HeaderMap) {
    headers.insert(HeaderName::from_static(PROXIED), HeaderValue::from_static("*/*"));
}

/// Removes the certificate of a proxy from the request of its client.
pub(super) fn forget_proxy<B>(request: &mut Request<B>) {
    if !request.extensions().is_empty() && request.headers().contains_key(PROXIED) {
        request.extensions_mut().remove::<CertificateSlot>();
    }
}

/// Check of passwords that come with each request, as in the v2 API. Clones share what they remember.
///
/// A password is hashed for 50 ms. So a member remembers the passwords that were right, as hashes
/// that are fast to make and that it keeps in memory only.
#[derive(Debug, Clone, Default)]
pub struct V2Passwords {
    passwords: Passwords,
    /// Hashes of user, stored hash and password, of those that were right.
    known: Arc<Mutex<BTreeSet<[u8; 32]>>>,
}

impl V2Passwords {
    /// Hashes passwords like the v3 API.
    pub fn new(passwords: Passwords) -> Self {
        Self { passwords, known: Arc::default() }
    }

    /// Returns the hash of a password; `None` if it cannot be hashed.
    pub(super) async fn hash(&self, password: String) -> Option<String> {
        self.passwords.hash(password).await
    }

    /// Checks a password against the stored hash of its user.
    pub(super) async fn is_right(
        &self,
        name: &str,
        password: String,
        stored: Option<String>,
    ) -> bool {
        let text = format!("{name}\0{}\0{password}", stored.as_deref().unwrap_or_default());
        let key = Sha256::digest(text);
        let known = || self.known.lock();
        if stored.is_some() && known().contains(&key) {
            return true;
        }
        let right = self.passwords.is_password(password, stored).await;
        if right {
            let mut known = known();
            if known.len() >= KNOWN_MAX {
                known.clear();
            }
            known.insert(key);
        }
        right
    }
}

/// Identity that a request claims.
#[derive(Clone, Default)]
pub(crate) enum Claim {
    /// None.
    #[default]
    Nobody,
    /// One that cannot be read.
    Invalid,
    /// A user with its password.
    Password(String, String),
    /// A user with a certificate, which is verified.
    Certificate(String),
}

impl fmt::Debug for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Claim").field(&self.user()).finish()
    }
}

impl Claim {
    /// Reads the claim of an HTTP request.
    pub(super) fn of<B>(request: &Request<B>) -> Self {
        Self::new(request.headers().get(header::AUTHORIZATION), request.extensions().get())
    }

    /// Reads the claim of basic authentication (RFC 7617), or else that of the certificate.
    pub(super) fn new(basic: Option<&HeaderValue>, certificate: Option<&CertificateSlot>) -> Self {
        match (basic, certificate.and_then(CertificateSlot::get)) {
            (Some(basic), _) => Self::decode(basic).unwrap_or(Self::Invalid),
            (None, Some(certificate)) => Self::Certificate(certificate.common_name.clone()),
            (None, None) => Self::Nobody,
        }
    }

    /// Encodes a name and a password for [`Claim::new`].
    pub(super) fn encode(name: &str, password: &str) -> String {
        format!("Basic {}", STANDARD.encode(format!("{name}:{password}")))
    }

    fn decode(basic: &HeaderValue) -> Option<Self> {
        let (scheme, encoded) = basic.to_str().ok()?.split_once(' ')?;
        let decoded = STANDARD.decode(encoded.trim()).ok()?;
        let (name, password) = std::str::from_utf8(&decoded).ok()?.split_once(':')?;
        let claim = Self::Password(name.to_owned(), password.to_owned());
        scheme.eq_ignore_ascii_case("basic").then_some(claim)
    }

    fn user(&self) -> Option<&str> {
        match self {
            Self::Nobody | Self::Invalid => None,
            Self::Password(name, _) | Self::Certificate(name) => Some(name),
        }
    }

    /// Returns `true` if neither API has users, or if the claim proves a root of one that has.
    pub(super) async fn may_manage(&self, member: &Member, passwords: &V2Passwords) -> bool {
        self.proves(Rank::Root, member, passwords).await
    }

    /// Returns `true` if neither API has users, or if the claim proves a user with this rank in one that has.
    pub(super) async fn proves(
        &self,
        rank: Rank,
        member: &Member,
        passwords: &V2Passwords,
    ) -> bool {
        if !member.read(|machine| machine.auth.is_enabled() || machine.auth_v2.is_enabled()) {
            return true;
        }
        let Some(name) = self.user() else { return false };
        let users = member.read(|machine| stored_passwords(machine, name, rank));
        let Self::Password(_, password) = self else { return !users.is_empty() };
        for stored in users {
            if passwords.is_right(name, password.clone(), stored).await {
                return true;
            }
        }
        false
    }
}

/// Kind of user that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rank {
    AnyUser,
    Root,
}

/// Returns the stored password of a user for each API that has users, and in which it has this rank.
fn stored_passwords(machine: &Machine, name: &str, rank: Rank) -> Vec<Option<String>> {
    let is_any = rank == Rank::AnyUser;
    let v2 = machine.auth_v2.user(name);
    let v2 =
        v2.filter(|user| machine.auth_v2.is_enabled() && (is_any || user.roles.contains(ROOT)));
    let caller = Caller { user: name.to_owned(), revision: machine.auth.revision() };
    let has_rank = is_any || machine.auth.permit_root(Some(&caller)).is_ok();
    let v3 = machine.auth.user(name).filter(|_| machine.auth.is_enabled() && has_rank);
    let v2 = v2.map(|user| Some(user.password));
    v2.into_iter().chain(v3.map(|user| user.password.clone())).collect()
}
