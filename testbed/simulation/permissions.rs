//! Users who write while an administrator takes their permission away and gives it back.
//!
//! The history decides, not the store: a call that began after the end of one change, and ended before the
//! begin of the next one, must be treated as the permission in between says.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rpc::v3::{Client as Store, ClientError};
use rpc::wire::v3::authpb;
use rpc::wire::v3::etcdserverpb as pb;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::context::ClientContext;
use crate::net::name;
use crate::v3_client::stores;

/// Keys of the users: those that begin with `u`.
const KEYS: (&[u8], &[u8]) = (b"u", b"v");
/// Role that may read and write them, sometimes.
const ROLE: &str = "writers";
/// User whom etcd needs before users count.
const ROOT: &str = "root";

/// Change of the permission.
#[derive(Debug, Clone, Copy)]
struct Change {
    begin: Duration,
    end: Duration,
    /// `true` if the users have the permission after it.
    is_allowed: bool,
}

/// Call of a user, with a definite answer.
#[derive(Debug, Clone, Copy)]
struct UserCall {
    begin: Duration,
    end: Duration,
    /// `false` if it was refused for want of the permission.
    was_done: bool,
}

/// History of all users.
#[derive(Debug, Default)]
pub struct Permissions {
    changes: Mutex<Vec<Change>>,
    calls: Mutex<Vec<UserCall>>,
    is_ready: AtomicBool,
    /// Ends all users.
    pub stop: CancellationToken,
}

/// Numbers of calls that were done and refused, among those that the history decides.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Decided {
    /// Calls with the permission.
    pub done: usize,
    /// Calls without it.
    pub refused: usize,
}

impl Permissions {
    /// Runs one user. The first one is the administrator.
    pub async fn work(&self, client: ClientContext, address: IpAddr, users: &[IpAddr]) {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => {}
            () = async {
                if users.first() == Some(&address) {
                    self.administrate(&client, users).await;
                } else {
                    self.use_keys(&client).await;
                }
            } => {}
        }
    }

    /// Sets up the users, and then changes their permission for ever.
    async fn administrate(&self, client: &ClientContext, users: &[IpAddr]) {
        let names: Vec<String> = users.iter().copied().map(name).collect();
        let [admin, others @ ..] = &names[..] else { return };
        let add = |name: &str| pb::AuthUserAddRequest {
            name: name.to_owned(),
            options: Some(authpb::UserAddOptions { no_password: true }),
            ..pb::AuthUserAddRequest::default()
        };
        let role = |user: &str, role: &str| pb::AuthUserGrantRoleRequest {
            user: user.to_owned(),
            role: role.to_owned(),
        };
        for user in [&[ROOT.to_owned()], &names[..]].concat() {
            until_done(client, async |store| {
                let request = add(&user);
                store.write(|mut to| async move { to.auth.user_add(request).await }).await
            })
            .await;
        }
        until_done(client, async |store| {
            let request = pb::AuthRoleAddRequest { name: ROLE.to_owned() };
            store.write(|mut to| async move { to.auth.role_add(request).await }).await
        })
        .await;
        let grants = others.iter().map(|user| role(user, ROLE));
        for request in [role(ROOT, ROOT), role(admin, ROOT)].into_iter().chain(grants) {
            until_done(client, async |store| {
                let request = request.clone();
                store.write(|mut to| async move { to.auth.user_grant_role(request).await }).await
            })
            .await;
        }
        until_done(client, async |store| {
            let request = pb::AuthEnableRequest {};
            store.write(|mut to| async move { to.auth.auth_enable(request).await }).await
        })
        .await;
        self.is_ready.store(true, Ordering::Relaxed);
        for is_allowed in [true, false].into_iter().cycle() {
            // The run may end during a change that has taken effect.
            self.changes.lock().push(Change { begin: now(), end: Duration::MAX, is_allowed });
            until_done(client, async |store| change(&store, is_allowed).await).await;
            client.note(format_args!("users may write: {is_allowed}"));
            self.changes.lock().last_mut().expect("it was just added").end = now();
            client.pause(100, 1_500).await;
        }
    }

    /// Writes and reads for ever.
    async fn use_keys(&self, client: &ClientContext) {
        let members = stores(&client.urls);
        for count in 0..u32::MAX {
            client.pause(1, 60).await;
            if !self.is_ready.load(Ordering::Relaxed) {
                continue;
            }
            let store = &members[&client.any_member()];
            let is_write = client.random.one_in(2);
            let begin = now();
            let called = if is_write {
                let key = format!("u{}", client.number).into_bytes();
                let value = count.to_string().into_bytes();
                let put = pb::PutRequest { key, value, ..pb::PutRequest::default() };
                store.write(|mut to| async move { to.kv.put(put).await }).await.map(drop)
            } else {
                let (key, range_end) = (KEYS.0.to_vec(), KEYS.1.to_vec());
                let range = pb::RangeRequest { key, range_end, ..pb::RangeRequest::default() };
                store.write(|mut to| async move { to.kv.range(range).await }).await.map(drop)
            };
            let was_done = match called {
                Ok(()) => true,
                Err(ClientError::Refused { status }) if is_denied(&status) => false,
                // It may have been done or not.
                Err(_) => continue,
            };
            let end = now();
            client.note(format_args!("done: {was_done}"));
            self.calls.lock().push(UserCall { begin, end, was_done });
        }
    }

    /// Compares all calls with the changes. Returns the number of those that can be decided.
    pub fn check(&self) -> Result<Decided, String> {
        let (changes, calls) = (self.changes.lock(), self.calls.lock());
        let mut decided = Decided::default();
        for call in calls.iter() {
            let after = changes.iter().position(|change| change.begin > call.end);
            let last = after.unwrap_or(changes.len()).checked_sub(1).map(|at| changes[at]);
            let Some(last) = last.filter(|change| change.end < call.begin) else { continue };
            match (last.is_allowed, call.was_done) {
                (true, true) => decided.done += 1,
                (false, false) => decided.refused += 1,
                (true, false) => return Err(format!("{call:?} was refused, but {last:?}")),
                (false, true) => return Err(format!("{call:?} was done, but {last:?}")),
            }
        }
        Ok(decided)
    }
}

/// Returns the time of the simulation. The clocks of tokio differ between hosts.
fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

fn is_denied(status: &Status) -> bool {
    status.code() == Code::PermissionDenied
}

/// Gives the role its permission, or takes it away.
async fn change(store: &Store, is_allowed: bool) -> Result<(), ClientError> {
    let (key, range_end) = (KEYS.0.to_vec(), KEYS.1.to_vec());
    if is_allowed {
        let perm = authpb::Permission {
            perm_type: authpb::permission::Type::Readwrite.into(),
            key,
            range_end,
        };
        let request =
            pb::AuthRoleGrantPermissionRequest { name: ROLE.to_owned(), perm: Some(perm) };
        store.write(|mut to| async move { to.auth.role_grant_permission(request).await }).await?;
    } else {
        let request = pb::AuthRoleRevokePermissionRequest { role: ROLE.to_owned(), key, range_end };
        store.write(|mut to| async move { to.auth.role_revoke_permission(request).await }).await?;
    }
    Ok(())
}

/// Repeats a call until a member says that it is done, now or before.
async fn until_done<T>(
    client: &ClientContext,
    call: impl AsyncFn(Store) -> Result<T, ClientError>,
) {
    let members = stores(&client.urls);
    loop {
        match call(members[&client.any_member()].clone()).await {
            Ok(_) => return,
            Err(ClientError::Refused { status }) if is_done_before(&status) => return,
            Err(error) => client.note(format_args!("once more: {error}")),
        }
        client.pause(10, 200).await;
    }
}

/// Returns `true` if an earlier attempt did it, whose answer was lost.
fn is_done_before(status: &Status) -> bool {
    ["already exists", "permission is not granted to the role"]
        .iter()
        .any(|text| status.message().contains(text))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Decides a call from 5 to 6 s, after a change from 1 to 2 s and perhaps before one from 7 to 8 s.
    fn verdict(is_allowed: bool, was_done: bool, call: [u64; 2]) -> Result<Decided, String> {
        let start = now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let permissions = Permissions::default();
        for (begin, is_allowed) in [(1, is_allowed), (7, !is_allowed)] {
            let change = Change { begin: at(begin), end: at(begin + 1), is_allowed };
            permissions.changes.lock().push(change);
        }
        let [begin, end] = call.map(at);
        permissions.calls.lock().push(UserCall { begin, end, was_done });
        permissions.check()
    }

    #[test]
    fn call_against_the_permission_is_found() {
        let between = [5, 6];
        assert_eq!(verdict(true, true, between), Ok(Decided { done: 1, refused: 0 }));
        assert_eq!(verdict(false, false, between), Ok(Decided { done: 0, refused: 1 }));
        verdict(false, true, between).unwrap_err();
        verdict(true, false, between).unwrap_err();
        for overlapping in [[1, 3], [6, 7], [5, 9]] {
            assert_eq!(verdict(false, true, overlapping), Ok(Decided::default()));
        }
    }
}
