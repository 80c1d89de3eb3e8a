//! Messages between `flanneld -listen` and its clients.

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Lease of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RemoteLease {
    pub subnet: Ipv4Net,
    /// Lease document, as in the store.
    pub attrs: Value,
    /// Time of expiry: RFC 3339, or the year 1 for a reservation.
    #[serde(default = "never")]
    pub expiration: String,
}

/// Returns the time that stands for no expiry.
pub fn never() -> String {
    "0001-01-01T00:00:00Z".to_owned()
}

/// Leases of all nodes, or their changes since a cursor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Leases {
    /// Changes, if the request had a cursor.
    pub events: Option<Vec<LeaseEvent>>,
    /// All leases, if it had none, or an outdated one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<Vec<RemoteLease>>,
    /// Cursor for the next request.
    pub cursor: Value,
}

/// Change of a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseEvent {
    #[serde(rename = "type")]
    pub kind: EventKind,
    pub lease: RemoteLease,
}

/// Kind of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    /// The lease is new or different.
    Added,
    /// It has ended.
    Removed,
}

/// Networks, if there are several.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Networks {
    /// Always empty: changes are not reported.
    pub events: Option<Vec<Value>>,
    pub snapshot: Vec<String>,
    /// Index of the store.
    pub cursor: String,
}

/// Subnet that is kept for a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    #[serde(rename = "Subnet")]
    pub subnet: Ipv4Net,
    /// Public address of the node.
    #[serde(rename = "PublicIP")]
    pub public_ip: std::net::Ipv4Addr,
}
