//! Certificates with a role: those of workers and people, who do not own the cluster.
//!
//! A CA of its own signs them. Only a port that checks roles may trust it, because all others give
//! each trusted certificate all rights.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::clock::Timestamp;
use crate::net::tls::Holder;

/// Protocol by which a machine without a certificate asks for one (RFC 7301).
pub(super) const JOIN_PROTOCOL: &[u8] = b"corebox-join/1";

/// Role of a client. It is the organization in its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// A person who may do everything on the client port.
    Admin,
    /// A person who only reads.
    ReadOnly,
    /// A person or a CI job for whom a member deploys some stacks.
    Deploy,
    /// A machine that has joined by a token.
    Worker,
    /// vulcand.
    Balancer,
    /// A machine that asks to join. No certificate has this role.
    Joining,
}

impl Role {
    /// Returns `true` for the roles of people and CI jobs.
    pub const fn is_of_person(self) -> bool {
        matches!(self, Self::Admin | Self::ReadOnly | Self::Deploy)
    }

    pub(super) fn organization(self) -> String {
        format!("corebox:{self}")
    }

    pub(super) fn of_organization(name: &str) -> Option<Self> {
        let all = [Self::Admin, Self::ReadOnly, Self::Deploy, Self::Worker, Self::Balancer];
        all.into_iter().find(|role| role.organization() == name)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Admin => "admin",
            Self::ReadOnly => "read-only",
            Self::Deploy => "deploy",
            Self::Worker => "worker",
            Self::Balancer => "balancer",
            Self::Joining => "joining",
        })
    }
}

/// Client with a role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoleHolder {
    pub role: Role,
    /// Machine id, or the name of a person.
    pub name: String,
    /// Public key in hexadecimal digits.
    pub public_key: String,
    /// Address that it connects from.
    pub from: Option<IpAddr>,
    /// End of its certificate.
    pub valid_until: Timestamp,
    /// [`Holder::issuer`] of its certificate.
    pub issuer: Vec<u8>,
}

impl RoleHolder {
    /// Reads a certificate in DER. Returns `None` if it has no role.
    pub(super) fn of(certificate: &[u8], from: Option<IpAddr>) -> Option<Self> {
        let Holder { subject, role, public_key, valid_until, issuer, .. } =
            Holder::of(certificate)?;
        Some(Self { role: role?, name: subject.name, public_key, from, valid_until, issuer })
    }

    pub(super) const fn joining(from: Option<IpAddr>) -> Self {
        Self {
            role: Role::Joining,
            name: String::new(),
            public_key: String::new(),
            from,
            valid_until: Timestamp::EPOCH,
            issuer: Vec::new(),
        }
    }
}

/// Reason why a valid certificate no longer gives access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    Revoked,
    Expired,
}

/// Judge of the clients whose certificates are valid.
type Judge = dyn Fn(&RoleHolder) -> Option<Ended> + Send + Sync;

/// Clients with a role that a server accepts.
#[derive(Clone)]
pub struct RoleRules {
    /// File with their CAs.
    pub authorities: PathBuf,
    /// Says whether the access of a client has ended. It gets only certificates that one of those CAs has signed.
    pub ended: Arc<Judge>,
}

impl fmt::Debug for RoleRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RoleRules").field("authorities", &self.authorities).finish_non_exhaustive()
    }
}
