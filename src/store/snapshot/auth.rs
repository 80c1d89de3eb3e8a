//! Users and roles of the v3 keys in a snapshot.

use std::collections::BTreeMap;
use std::io;

use prost::Message;

use crate::auth::{Auth, Permissions, User, messages};
use crate::bbolt::{Bucket, BucketWriter, Value};
use crate::snapshot::SnapshotError;
use rpc::wire::v3::authpb;
use rpc::wire::v3::authpb::permission::Type;

/// Settings, such as [`ENABLED`].
const SETTINGS: &[u8] = b"auth";
/// Roles by name, as `authpb.Role`.
const ROLES: &[u8] = b"authRoles";
/// Users by name, as `authpb.User`.
const USERS: &[u8] = b"authUsers";

/// Setting that is 1 if clients must authenticate.
const ENABLED: &[u8] = b"authEnabled";
/// Revision of users and roles, big-endian.
const REVISION: &[u8] = b"authRevision";

/// Writes the buckets with users and roles.
pub(super) fn write(auth: &Auth, root: &mut BucketWriter<'_, '_>) -> io::Result<()> {
    root.bucket(SETTINGS, |bucket| {
        if auth.is_unused() {
            return Ok(());
        }
        bucket.put(ENABLED, &[auth.is_enabled().into()])?;
        bucket.put(REVISION, &auth.revision().to_be_bytes())
    })?;
    root.bucket(ROLES, |bucket| {
        auth.roles().try_for_each(|(name, permissions)| {
            let role = authpb::Role { name: name.into(), key_permission: messages(permissions) };
            bucket.put(name.as_bytes(), &role.encode_to_vec())
        })
    })?;
    root.bucket(USERS, |bucket| {
        auth.users().try_for_each(|(name, user)| {
            let user = authpb::User {
                name: name.into(),
                password: user.password.clone().unwrap_or_default().into(),
                roles: user.roles.iter().cloned().collect(),
                options: Some(authpb::UserAddOptions { no_password: user.password.is_none() }),
            };
            bucket.put(name.as_bytes(), &user.encode_to_vec())
        })
    })
}

/// Reads the buckets with users and roles.
pub(super) fn read(root: &Bucket<'_>) -> Result<Auth, SnapshotError> {
    let Some(settings) = root.bucket(SETTINGS)? else { return Ok(Auth::default()) };
    let is_enabled = matches!(settings.get(ENABLED)?, Some(Value::Bytes([1])));
    let revision = match settings.get(REVISION)? {
        Some(Value::Bytes(revision)) => revision.first_chunk().copied().map(u64::from_be_bytes),
        Some(Value::Bucket(_)) | None => None,
    };
    let users = entries(root, USERS, "authUsers", |user: authpb::User| {
        let password = text(user.password)?;
        let password = Some(password).filter(|password| !password.is_empty());
        Some((text(user.name)?, User { password, roles: user.roles.into_iter().collect() }))
    })?;
    let roles = entries(root, ROLES, "authRoles", |role: authpb::Role| {
        let permissions = role.key_permission.into_iter();
        let permissions = permissions.map(|permission| {
            let access = Type::try_from(permission.perm_type).ok()?.into();
            Some(((permission.key, permission.range_end), access))
        });
        Some((text(role.name)?, permissions.collect::<Option<Permissions>>()?))
    })?;
    Ok(Auth::restore(is_enabled, revision.unwrap_or(1), users, roles))
}

/// Decodes the entries of a bucket. `convert` returns `None` for one that is wrong.
fn entries<M: Message + Default, T>(
    root: &Bucket<'_>,
    name: &[u8],
    bucket: &'static str,
    convert: impl Fn(M) -> Option<(String, T)>,
) -> Result<BTreeMap<String, T>, SnapshotError> {
    let Some(found) = root.bucket(name)? else { return Ok(BTreeMap::new()) };
    let wrong = || SnapshotError::Entry { bucket, what: "an entry cannot be decoded".to_owned() };
    let entry = |entry| {
        let (_, Value::Bytes(encoded)) = entry else { return Err(wrong()) };
        M::decode(encoded).ok().and_then(&convert).ok_or_else(wrong)
    };
    found.entries().map(|found| entry(found?)).collect()
}

fn text(bytes: Vec<u8>) -> Option<String> {
    String::from_utf8(bytes).ok()
}
