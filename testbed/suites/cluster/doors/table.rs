//! Every call and route of the store's ports, and who may use it.
//!
//! Each request is valid enough to reach the check of its caller. The key `k` (`aw==`) has the lease 7,
//! the election `e` (`ZQ==`) has a leader, and `anna` has no permissions.

use Need::{Anybody, KeysV2, KeysV3, Root, Status, UserV3};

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

/// Methods of gRPC, each with a request as JSON. The JSON gateway has the same methods.
pub(super) const CALLS: &[(&str, Need, &str)] = &[
    ("KV/Range", KeysV3, r#"{"key":"aw=="}"#),
    ("KV/Range", KeysV3, r#"{"key":"aw==","serializable":true}"#),
    ("KV/RangeStream", KeysV3, r#"{"key":"aw=="}"#),
    ("KV/Put", KeysV3, r#"{"key":"YQ=="}"#),
    ("KV/DeleteRange", KeysV3, r#"{"key":"YQ=="}"#),
    ("KV/Txn", KeysV3, r#"{"success":[{"request_put":{"key":"YQ=="}}]}"#),
    ("KV/Txn", KeysV3, r#"{"success":[{"request_range":{"key":"aw=="}}]}"#),
    ("KV/Compact", KeysV3, r#"{"revision":1000000}"#),
    ("Watch/Watch", KeysV3, r#"{"create_request":{"key":"aw=="}}"#),
    ("Lease/LeaseGrant", UserV3, r#"{"TTL":600,"ID":8}"#),
    ("Lease/LeaseRevoke", KeysV3, r#"{"ID":7}"#),
    ("Lease/LeaseKeepAlive", KeysV3, r#"{"ID":7}"#),
    ("Lease/LeaseKeepAlive", UserV3, r#"{"ID":8}"#),
    ("Lease/LeaseTimeToLive", UserV3, r#"{"ID":7}"#),
    ("Lease/LeaseTimeToLive", KeysV3, r#"{"ID":7,"keys":true}"#),
    ("Lease/LeaseLeases", KeysV3, "{}"),
    ("Cluster/MemberList", Status, "{}"),
    ("Cluster/MemberAdd", Root, r#"{"peerURLs":["none"]}"#),
    ("Cluster/MemberRemove", Root, r#"{"ID":1}"#),
    ("Cluster/MemberUpdate", Root, r#"{"ID":1,"peerURLs":["none"]}"#),
    ("Cluster/MemberPromote", Root, r#"{"ID":1}"#),
    ("Maintenance/Status", Status, "{}"),
    ("Maintenance/Alarm", Status, "{}"),
    ("Maintenance/Alarm", Root, r#"{"action":"DEACTIVATE","alarm":"NOSPACE"}"#),
    ("Maintenance/Defragment", Root, "{}"),
    ("Maintenance/Hash", Root, "{}"),
    ("Maintenance/HashKV", Root, "{}"),
    ("Maintenance/Snapshot", Root, "{}"),
    ("Maintenance/MoveLeader", Root, r#"{"targetID":1}"#),
    ("Maintenance/Downgrade", Root, "{}"),
    ("Auth/AuthEnable", Root, "{}"),
    ("Auth/AuthDisable", Root, "{}"),
    ("Auth/AuthStatus", Anybody, "{}"),
    ("Auth/Authenticate", Anybody, r#"{"name":"anna","password":"pw"}"#),
    ("Auth/UserAdd", Root, r#"{"name":"new","password":"pw"}"#),
    ("Auth/UserGet", Root, r#"{"name":"root"}"#),
    ("Auth/UserList", Root, "{}"),
    ("Auth/UserDelete", Root, r#"{"name":"none"}"#),
    ("Auth/UserChangePassword", Root, r#"{"name":"none","password":"pw"}"#),
    ("Auth/UserGrantRole", Root, r#"{"user":"none","role":"root"}"#),
    ("Auth/UserRevokeRole", Root, r#"{"name":"none","role":"root"}"#),
    ("Auth/RoleAdd", Root, r#"{"name":"root"}"#),
    ("Auth/RoleGet", Root, r#"{"role":"root"}"#),
    ("Auth/RoleList", Root, "{}"),
    ("Auth/RoleDelete", Root, r#"{"role":"none"}"#),
    ("Auth/RoleGrantPermission", Root, r#"{"name":"none","perm":{"key":"aw=="}}"#),
    ("Auth/RoleRevokePermission", Root, r#"{"role":"none","key":"aw=="}"#),
    ("Election/Campaign", KeysV3, r#"{"name":"ZQ==","lease":7}"#),
    ("Election/Leader", KeysV3, r#"{"name":"ZQ=="}"#),
    ("Election/Observe", KeysV3, r#"{"name":"ZQ=="}"#),
    ("Election/Proclaim", KeysV3, r#"{"leader":{"name":"ZQ==","key":"ZS83","rev":1,"lease":7}}"#),
    ("Election/Resign", KeysV3, r#"{"leader":{"name":"ZQ==","key":"ZS83","rev":1,"lease":7}}"#),
    ("Lock/Lock", KeysV3, r#"{"name":"bA==","lease":7}"#),
    ("Lock/Unlock", KeysV3, r#"{"key":"bA=="}"#),
    ("Health/Check", Anybody, "{}"),
    ("Health/Watch", Anybody, "{}"),
];

/// Other routes of the client port.
pub(super) const ROUTES: &[(&str, &str, Need)] = &[
    ("GET", "/v2/keys/k", KeysV2),
    ("HEAD", "/v2/keys/k", KeysV2),
    ("GET", "/v2/keys/k?quorum=true", KeysV2),
    ("GET", "/v2/keys/k?wait=true&waitIndex=1", KeysV2),
    ("PUT", "/v2/keys/a?value=1", KeysV2),
    ("POST", "/v2/keys/queue?value=1", KeysV2),
    ("DELETE", "/v2/keys/a", KeysV2),
    ("GET", "/v2/members", Status),
    ("GET", "/v2/members/leader", Status),
    ("POST", "/v2/members", Root),
    ("PUT", "/v2/members/1", Root),
    ("DELETE", "/v2/members/1", Root),
    ("GET", "/v2/machines", Status),
    ("GET", "/v2/stats/self", Status),
    ("GET", "/v2/stats/store", Status),
    ("GET", "/v2/stats/leader", Status),
    ("GET", "/v2/auth/enable", Anybody),
    ("PUT", "/v2/auth/enable", Root),
    ("DELETE", "/v2/auth/enable", Root),
    ("GET", "/v2/auth/users", Root),
    ("GET", "/v2/auth/users/root", Root),
    ("PUT", "/v2/auth/users/none", Root),
    ("DELETE", "/v2/auth/users/none", Root),
    ("GET", "/v2/auth/roles", Root),
    ("GET", "/v2/auth/roles/root", Root),
    ("PUT", "/v2/auth/roles/none", Root),
    ("DELETE", "/v2/auth/roles/none", Root),
    ("PUT", "/config/local/log", Root),
    ("GET", "/debug/vars", Status),
    ("GET", "/version", Anybody),
    ("GET", "/metrics", Anybody),
    ("GET", "/health", Anybody),
    ("GET", "/livez", Anybody),
    ("GET", "/readyz", Anybody),
    ("GET", "/readyz/non_learner", Anybody),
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
