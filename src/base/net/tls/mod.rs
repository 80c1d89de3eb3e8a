//! TLS for the connections of a network: a client's side and a server's side.
//!
//! ```text
//!  ClientTls ─▶ SecureNet: a network whose `secure` uses these files
//!  ServerTls ─▶ wraps the connections of an `Incoming`; the handshake is part of the first read
//!  both ─▶ verify (rules, names) ─▶ chain (webpki, with `stand_in` and `algorithms`) ─▶ refusal
//! ```
//! Certificates, keys and lists are read again for each handshake if their files have changed, so
//! that they can be renewed while a daemon runs.
//!
//! Sessions are not resumed: a resumed session would not see that a certificate was revoked or has
//! expired.
//!
//! `issue` makes certificates, for those who have none. `role` has those of workers and people, and
//! `connections` lets a server end what it has accepted.

mod algorithms;
mod chain;
mod client;
mod client_files;
mod client_list;
mod connections;
mod files;
mod holder;
mod incoming;
mod issue;
mod origin;
mod protocol;
mod refusal;
mod role;
mod secret;
mod server;
mod stand_in;
mod verify;

use std::io;
use std::sync::Arc;

use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::crypto::ring::{self, kx_group};

pub use client::{Authorities, ClientTls, ClientTlsOptions, SecureNet};
pub use client_files::{TlsFiles, Trust};
pub use client_list::{ClientList, Clients, Right};
pub use files::{KeyPair, certified_key, read as read_key_file};
pub use holder::{Holder, revoked_serials};
pub use issue::{Authority, Issued, Subject, Validity, self_signed, uncertified};
pub use protocol::{ProtocolError, Protocols};
pub use refusal::means_no_access;
pub use role::{Ended, Role, RoleHolder, RoleRules};
pub use secret::Secret;
pub use server::{CertificateSlot, ClientCertificate, ClientRules, ServerTls, ServerTlsOptions};

/// Returns the cryptography that TLS uses here.
#[expect(
    deprecated,
    reason = "without post-quantum keys, but small and built from its crate alone"
)]
pub fn provider() -> Arc<CryptoProvider> {
    // A client offers a key of the first group. The library begins with P-384, the slowest one.
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    let signature_verification_algorithms = *algorithms::ALGORITHMS;
    Arc::new(CryptoProvider {
        kx_groups,
        signature_verification_algorithms,
        ..ring::default_provider()
    })
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod openssl_tests;
#[cfg(test)]
mod tests;
