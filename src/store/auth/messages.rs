//! Permissions as etcd's messages, which clients and snapshots have.

use crate::auth::{Access, Permissions};
use rpc::wire::v3::authpb::Permission;
use rpc::wire::v3::authpb::permission::Type;

impl From<Access> for Type {
    fn from(access: Access) -> Self {
        match access {
            Access::Read => Self::Read,
            Access::Write => Self::Write,
            Access::ReadWrite => Self::Readwrite,
        }
    }
}

impl From<Type> for Access {
    fn from(kind: Type) -> Self {
        match kind {
            Type::Read => Self::Read,
            Type::Write => Self::Write,
            Type::Readwrite => Self::ReadWrite,
        }
    }
}

/// Returns the permissions of a role, in the order of their ranges.
pub fn messages(permissions: &Permissions) -> Vec<Permission> {
    let message = |((key, end), access): (&(Vec<u8>, Vec<u8>), &Access)| Permission {
        perm_type: Type::from(*access).into(),
        key: key.clone(),
        range_end: end.clone(),
    };
    permissions.iter().map(message).collect()
}
