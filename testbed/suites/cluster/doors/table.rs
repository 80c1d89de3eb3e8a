//! Every call and route of the store's ports, and who may use it.
//!
//! Each request is valid enough to reach the check of its caller. The key `k` (`aw==`) has the lease 7,
//! the election `e` (`ZQ==`) has a leader, and `anna` has no permissions.

use Need::{Anybody, KeysV2, KeysV3, Root, Status, UserV3};
use Roles::{Admin, All, Readers};
use base::net::tls::Role;
use rpc::wire::calls::{CallRoute, ITSELF, Topic};
use rpc::wire::trust::Call;

/// Callers that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// Whoever reaches the port.
    Anybody,
    /// Any user with `--auth-for-status`, else anybody.
    Status,
    /// Any user, if the v3 API has users.
    UserV3,
    /// A permission on the keys, if the v3 API has users.
    KeysV3,
    /// A permission on the keys, if the v2 API has users.
    KeysV2,
    /// Root, if either API has users.
    Root,
}

/// Roles that may send a request. A machine that asks to join may send none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Roles {
    All,
    /// `admin` and `read-only`.
    Readers,
    Admin,
}

impl Roles {
    pub(super) fn has(self, role: Role) -> bool {
        match role {
            Role::Admin => true,
            Role::ReadOnly => self != Admin,
            Role::Deploy | Role::Worker | Role::Balancer => self == All,
            Role::Joining => false,
        }
    }
}

/// Calls of the API for workers, people and secrets, with their roles. The worker has no grant.
pub(super) const TRUST: &[(Call, &[Role])] = &[
    (Call::Join, &[Role::Joining]),
    (Call::Return, &[Role::Worker]),
    (Call::NewToken, &[Role::Admin]),
    (Call::NewPerson, &[Role::Admin]),
    (Call::Sync, &[Role::Admin]),
    (Call::Status, &[Role::Admin, Role::ReadOnly, Role::Deploy, Role::Worker, Role::Balancer]),
    (Call::SetSecret, &[Role::Admin]),
    (Call::GetSecret, &[Role::Admin]),
];

/// Calls to machines. `from_source` in the suite `nodes` has those that are put through, readers with `--logs`, and
/// the role `deploy` with a scope.
pub(super) const MACHINE_CALLS: &[(CallRoute<'_>, &[Role])] = &[
    (CallRoute::Call { machine: ITSELF, topic: Topic::Logs }, &[Role::Admin]),
    (CallRoute::Call { machine: ITSELF, topic: Topic::History }, &[Role::Admin, Role::ReadOnly]),
    (CallRoute::Call { machine: ITSELF, topic: Topic::Copy }, &[Role::Admin]),
    (CallRoute::Call { machine: ITSELF, topic: Topic::Images }, &[Role::Admin]),
    (CallRoute::Call { machine: ITSELF, topic: Topic::Stacks }, &[Role::Admin]),
    (CallRoute::Call { machine: ITSELF, topic: Topic::Fleet }, &[Role::Admin, Role::ReadOnly]),
    (CallRoute::Answer { id: "unknown" }, &[]),
];

/// Methods of gRPC, each with a request as JSON. The JSON gateway has the same methods.
pub(super) const CALLS: &[(&str, Need, Roles, &str)] = &[
    ("KV/Range", KeysV3, Readers, r#"{"key":"aw=="}"#),
    ("KV/Range", KeysV3, Readers, r#"{"key":"aw==","serializable":true}"#),
    ("KV/RangeStream", KeysV3, Readers, r#"{"key":"aw=="}"#),
    ("KV/Put", KeysV3, Admin, r#"{"key":"YQ=="}"#),
    ("KV/DeleteRange", KeysV3, Admin, r#"{"key":"YQ=="}"#),
    ("KV/Txn", KeysV3, Admin, r#"{"success":[{"request_put":{"key":"YQ=="}}]}"#),
    ("KV/Txn", KeysV3, Readers, r#"{"success":[{"request_range":{"key":"aw=="}}]}"#),
    ("KV/Compact", KeysV3, Admin, r#"{"revision":1000000}"#),
    ("Watch/Watch", KeysV3, Readers, r#"{"create_request":{"key":"aw=="}}"#),
    ("Lease/LeaseGrant", UserV3, Admin, r#"{"TTL":600,"ID":8}"#),
    ("Lease/LeaseRevoke", KeysV3, Admin, r#"{"ID":7}"#),
    ("Lease/LeaseKeepAlive", KeysV3, Admin, r#"{"ID":7}"#),
    ("Lease/LeaseKeepAlive", UserV3, Admin, r#"{"ID":8}"#),
    ("Lease/LeaseTimeToLive", UserV3, All, r#"{"ID":7}"#),
    ("Lease/LeaseTimeToLive", KeysV3, Readers, r#"{"ID":7,"keys":true}"#),
    ("Lease/LeaseLeases", KeysV3, Readers, "{}"),
    ("Cluster/MemberList", Status, All, "{}"),
    ("Cluster/MemberAdd", Root, Admin, r#"{"peerURLs":["none"]}"#),
    ("Cluster/MemberRemove", Root, Admin, r#"{"ID":1}"#),
    ("Cluster/MemberUpdate", Root, Admin, r#"{"ID":1,"peerURLs":["none"]}"#),
    ("Cluster/MemberPromote", Root, Admin, r#"{"ID":1}"#),
    ("Maintenance/Status", Status, All, "{}"),
    ("Maintenance/Alarm", Status, All, "{}"),
    ("Maintenance/Alarm", Root, Admin, r#"{"action":"DEACTIVATE","alarm":"NOSPACE"}"#),
    ("Maintenance/Defragment", Root, Admin, "{}"),
    ("Maintenance/Hash", Root, Admin, "{}"),
    ("Maintenance/HashKV", Root, Admin, "{}"),
    ("Maintenance/Snapshot", Root, Admin, "{}"),
    ("Maintenance/MoveLeader", Root, Admin, r#"{"targetID":1}"#),
    ("Maintenance/Downgrade", Root, Admin, "{}"),
    ("Auth/AuthEnable", Root, Admin, "{}"),
    ("Auth/AuthDisable", Root, Admin, "{}"),
    ("Auth/AuthStatus", Anybody, All, "{}"),
    ("Auth/Authenticate", Anybody, All, r#"{"name":"anna","password":"pw"}"#),
    ("Auth/UserAdd", Root, Admin, r#"{"name":"new","password":"pw"}"#),
    ("Auth/UserGet", Root, Admin, r#"{"name":"root"}"#),
    ("Auth/UserList", Root, Admin, "{}"),
    ("Auth/UserDelete", Root, Admin, r#"{"name":"none"}"#),
    ("Auth/UserChangePassword", Root, Admin, r#"{"name":"none","password":"pw"}"#),
    ("Auth/UserGrantRole", Root, Admin, r#"{"user":"none","role":"root"}"#),
    ("Auth/UserRevokeRole", Root, Admin, r#"{"name":"none","role":"root"}"#),
    ("Auth/RoleAdd", Root, Admin, r#"{"name":"root"}"#),
    ("Auth/RoleGet", Root, Admin, r#"{"role":"root"}"#),
    ("Auth/RoleList", Root, Admin, "{}"),
    ("Auth/RoleDelete", Root, Admin, r#"{"role":"none"}"#),
    ("Auth/RoleGrantPermission", Root, Admin, r#"{"name":"none","perm":{"key":"aw=="}}"#),
    ("Auth/RoleRevokePermission", Root, Admin, r#"{"role":"none","key":"aw=="}"#),
    ("Election/Campaign", KeysV3, Admin, r#"{"name":"ZQ==","lease":7}"#),
    ("Election/Leader", KeysV3, Readers, r#"{"name":"ZQ=="}"#),
    ("Election/Observe", KeysV3, Readers, r#"{"name":"ZQ=="}"#),
    (
        "Election/Proclaim",
        KeysV3,
        Admin,
        r#"{"leader":{"name":"ZQ==","key":"ZS83","rev":1,"lease":7}}"#,
    ),
    (
        "Election/Resign",
        KeysV3,
        Admin,
        r#"{"leader":{"name":"ZQ==","key":"ZS83","rev":1,"lease":7}}"#,
    ),
    ("Lock/Lock", KeysV3, Admin, r#"{"name":"bA==","lease":7}"#),
    ("Lock/Unlock", KeysV3, Admin, r#"{"key":"bA=="}"#),
    ("Health/Check", Anybody, All, "{}"),
    ("Health/Watch", Anybody, All, "{}"),
];

/// Other routes of the client port.
pub(super) const ROUTES: &[(&str, &str, Need, Roles)] = &[
    ("GET", "/v2/keys/k", KeysV2, Readers),
    ("HEAD", "/v2/keys/k", KeysV2, Readers),
    ("GET", "/v2/keys/k?quorum=true", KeysV2, Readers),
    ("GET", "/v2/keys/k?wait=true&waitIndex=1", KeysV2, Readers),
    ("PUT", "/v2/keys/a?value=1", KeysV2, Admin),
    ("POST", "/v2/keys/queue?value=1", KeysV2, Admin),
    ("DELETE", "/v2/keys/a", KeysV2, Admin),
    ("GET", "/v2/members", Status, All),
    ("GET", "/v2/members/leader", Status, All),
    ("POST", "/v2/members", Root, Admin),
    ("PUT", "/v2/members/1", Root, Admin),
    ("DELETE", "/v2/members/1", Root, Admin),
    ("GET", "/v2/machines", Status, All),
    ("GET", "/v2/stats/self", Status, All),
    ("GET", "/v2/stats/store", Status, All),
    ("GET", "/v2/stats/leader", Status, All),
    ("GET", "/v2/auth/enable", Anybody, All),
    ("PUT", "/v2/auth/enable", Root, Admin),
    ("DELETE", "/v2/auth/enable", Root, Admin),
    ("GET", "/v2/auth/users", Root, Admin),
    ("GET", "/v2/auth/users/root", Root, Admin),
    ("PUT", "/v2/auth/users/none", Root, Admin),
    ("DELETE", "/v2/auth/users/none", Root, Admin),
    ("GET", "/v2/auth/roles", Root, Admin),
    ("GET", "/v2/auth/roles/root", Root, Admin),
    ("PUT", "/v2/auth/roles/none", Root, Admin),
    ("DELETE", "/v2/auth/roles/none", Root, Admin),
    ("PUT", "/config/local/log", Root, Admin),
    ("GET", "/debug/vars", Status, Admin),
    ("GET", "/version", Anybody, All),
    ("GET", "/metrics", Anybody, All),
    ("GET", "/health", Anybody, All),
    ("GET", "/livez", Anybody, All),
    ("GET", "/readyz", Anybody, All),
    ("GET", "/readyz/non_learner", Anybody, All),
];

// The other ports have no users. They serve these paths to whoever reaches them, and no others.

/// Paths at `--listen-metrics-urls`, of a member and of a proxy.
pub(super) const METRICS: &[&str] =
    &["/metrics", "/health", "/livez", "/readyz", "/readyz/non_learner"];
/// Paths of the peer port, beside the frames between members.
pub(super) const PEER: &[&str] = &["/version", "/members", "/members/hashkv"];
/// Paths of a gRPC proxy, beside gRPC.
pub(super) const GRPC_PROXY: &[&str] = &["/metrics", "/health", "/proxy/metrics", "/proxy/health"];
/// Paths that a proxy adds to those of a member.
pub(super) const PROXY: &[&str] = &["/v2/config/local/proxy"];
