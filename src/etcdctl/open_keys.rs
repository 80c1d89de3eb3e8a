//! Warnings after `auth enable`. Each API has users of its own, so keys can still be open.

use http::{Method, StatusCode};
use serde_json::Value;

use base::url::Url;
use rpc::members_http::{Change, ChangeError, MembersClient};

const V2_WITHOUT_USERS: &str = "\
Warning: anybody may still read and write the v2 keys, which have users of their own.
Start the members with --enable-v2=false, or give users to fleet, flannel and locksmith and type:
  ETCDCTL_API=2 etcdctl --username root user add root
  ETCDCTL_API=2 etcdctl --username root auth enable
  ETCDCTL_API=2 etcdctl --username root role remove guest";

const V2_WITH_GUESTS: &str = "\
Warning: anybody may still use v2 keys, with the role `guest`. To close them, type:
  ETCDCTL_API=2 etcdctl --username root role remove guest";

const V3_WITHOUT_USERS: &str = "\
Warning: anybody may still read and write the v3 keys, which have users of their own. To close them, type:
  ETCDCTL_API=3 etcdctl --user root user add root
  ETCDCTL_API=3 etcdctl --user root auth enable";

/// Questions about the users of a store.
#[derive(Debug)]
pub(crate) struct OpenKeys<'a> {
    /// Client with the user of the command.
    pub(crate) client: MembersClient,
    /// Client without a user.
    pub(crate) nobody: MembersClient,
    pub(crate) endpoints: &'a [Url],
}

impl OpenKeys<'_> {
    /// Returns a warning, unless the v2 keys are closed or not served.
    pub(crate) async fn of_v2(&self) -> Option<String> {
        match self.get(&self.nobody, "/v2/auth/enable").await {
            Ok(status) if status["enabled"] == true => {
                self.has_guests().await.then(|| V2_WITH_GUESTS.to_owned())
            }
            Ok(_) => Some(V2_WITHOUT_USERS.to_owned()),
            Err(ChangeError::Refused { status: StatusCode::NOT_FOUND, .. }) => None,
            Err(error) => Some(format!("Warning: cannot tell if the v2 keys are open: {error}")),
        }
    }

    /// Returns a warning if the JSON gateway says that the v3 keys are open.
    pub(crate) async fn of_v3(&self) -> Option<String> {
        let request = Change::new(Method::POST, "/v3/auth/status", Some("{}".to_owned()));
        let status = self.nobody.change(self.endpoints, &request).await.ok()?;
        let status: Value = serde_json::from_slice(&status).ok()?;
        (status["enabled"] != true).then(|| V3_WITHOUT_USERS.to_owned())
    }

    async fn has_guests(&self) -> bool {
        match self.get(&self.client, "/v2/auth/roles/guest").await {
            Ok(role) => {
                ["read", "write"].iter().any(|to| role["permissions"]["kv"][to][0].is_string())
            }
            Err(ChangeError::Refused { status: StatusCode::NOT_FOUND, .. }) => false,
            // Only root may read the role. At first it permits everything.
            Err(_) => self.get(&self.nobody, "/v2/keys/").await.is_ok(),
        }
    }

    async fn get(&self, client: &MembersClient, path: &str) -> Result<Value, ChangeError> {
        let body = client.change(self.endpoints, &Change::new(Method::GET, path, None)).await?;
        Ok(serde_json::from_slice(&body).unwrap_or_default())
    }
}
