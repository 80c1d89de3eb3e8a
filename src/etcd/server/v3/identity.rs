//! The user who calls, and the permissions of that user.
//!
//! ```text
//!  token, or common name of the certificate ─▶ Identity ─┬▶ reads: checked with the keys they see
//!                                                        └▶ changes: checked where they are applied
//! ```

use http::HeaderMap;
use tonic::Status;

use crate::server::claims::{Claim, Rank};
use crate::server::v3::{Service, errors};
use crate::trust::rights::{Rights, Verdict};
use base::clock::Clock as _;
use base::net::CertificateSlot;
use store::auth::{Auth, AuthError, Author, Caller};
use store::mvcc::Snapshot;

/// Header with the token of a gRPC client.
const TOKEN: &str = "token";
/// Header with the token of a client of the JSON gateway.
const AUTHORIZATION: &str = "authorization";

/// Identity of a caller.
#[derive(Debug, Clone, Default)]
pub enum Identity {
    /// None was asked for, because authentication is off, or none was given.
    #[default]
    Nobody,
    /// The token is unknown or has expired.
    Invalid,
    User {
        /// Name, and the revision at which it was proved.
        caller: Caller,
        /// `true` if the proof also holds after changes of users and roles.
        renews: bool,
    },
}

impl Service {
    /// Returns the service as this caller may use it, or `None` if neither API has users.
    pub(super) fn for_caller(
        &self,
        headers: &HeaderMap,
        certificate: Option<&CertificateSlot>,
    ) -> Option<Self> {
        let (revision, has_v2_users) = self.member.read(|machine| {
            let revision = machine.auth.is_enabled().then(|| machine.auth.revision());
            (revision, machine.auth_v2.is_enabled())
        });
        let token = || headers.get(TOKEN).or_else(|| headers.get(AUTHORIZATION));
        let Some(revision) = revision else {
            return has_v2_users
                .then(|| Self { claim: Claim::new(token(), certificate), ..self.clone() });
        };
        let identity = match token() {
            Some(token) => {
                let token = token.to_str().unwrap_or_default();
                let token = token.trim_prefix("Bearer ");
                self.users.identify(token, revision, self.member.logins())
            }
            None => match certificate.and_then(CertificateSlot::get) {
                Some(certificate) => {
                    let user = certificate.common_name.clone();
                    Identity::User { caller: Caller { user, revision }, renews: true }
                }
                None => Identity::Nobody,
            },
        };
        Some(self.with_identity(identity))
    }

    fn with_identity(&self, identity: Identity) -> Self {
        Self {
            identity,
            shared: self.shared.clone(),
            claim: Claim::Nobody,
            holder: self.holder.clone(),
        }
    }

    /// Checks the role of the caller, if it has one.
    pub(super) fn permit_role(
        &self,
        ask: impl FnOnce(&Rights<'_>, &Snapshot) -> Verdict,
    ) -> Result<(), Status> {
        let Some(holder) = &self.holder else { return Ok(()) };
        let now = self.member.clock().now();
        let verdict = self.member.read(|machine| {
            ask(&Rights { holder, tree: &machine.keys_v2, now }, machine.keys_v3.now())
        });
        verdict.map_err(|_| errors::of_auth(AuthError::PermissionDenied))
    }

    /// Returns the caller, if it named a user.
    pub(super) fn caller(&self) -> Result<Option<&Caller>, Status> {
        match &self.identity {
            Identity::Nobody => Ok(None),
            Identity::Invalid => Err(errors::invalid_token()),
            Identity::User { caller, .. } => Ok(Some(caller)),
        }
    }

    /// Returns the author of a change by this caller.
    pub(super) fn author(&self) -> Result<Author, Status> {
        Ok(Author::Client(self.caller()?.cloned()))
    }

    /// Returns the service with the current revision of users and roles, if the caller's proof still
    /// holds.
    pub(super) fn renewed(&self) -> Option<Self> {
        let Identity::User { caller, renews: true } = &self.identity else { return None };
        let revision = self.member.read(|machine| machine.auth.revision());
        let caller = Caller { revision, ..caller.clone() };
        let identity = Identity::User { caller, renews: true };
        Some(self.with_identity(identity))
    }

    /// Returns the service for a caller whose proof holds after changes of users and roles.
    pub(super) fn lasting(&self) -> Self {
        let mut service = self.clone();
        if let Identity::User { renews, .. } = &mut service.identity {
            *renews = true;
        }
        service
    }

    /// Checks the caller with `permit`, and returns the keys of the same moment.
    pub(super) fn permitted_snapshot(
        &self,
        permit: impl FnOnce(&Auth, Option<&Caller>, &Snapshot) -> Result<(), AuthError>,
    ) -> Result<Snapshot, Status> {
        self.member.read(|machine| {
            self.permit(&machine.auth, |auth, caller| permit(auth, caller, machine.keys_v3.now()))?;
            Ok(machine.keys_v3.snapshot())
        })
    }

    /// Checks the caller with `permit`, if authentication is on.
    pub(super) fn permit(
        &self,
        auth: &Auth,
        permit: impl FnOnce(&Auth, Option<&Caller>) -> Result<(), AuthError>,
    ) -> Result<(), Status> {
        if !auth.is_enabled() {
            return Ok(());
        }
        let permitted = match &self.identity {
            Identity::User { caller, renews: true } => {
                permit(auth, Some(&Caller { revision: auth.revision(), ..caller.clone() }))
            }
            Identity::Nobody | Identity::Invalid | Identity::User { .. } => {
                permit(auth, self.caller()?)
            }
        };
        permitted.map_err(errors::of_auth)
    }

    /// Checks that the caller may manage the cluster.
    pub(super) async fn permit_root(&self) -> Result<(), Status> {
        self.permit_v2(Rank::Root).await?;
        self.member.read(|machine| self.permit(&machine.auth, Auth::permit_root))
    }

    /// Checks that the caller may see the members, the status and the alarms.
    pub(super) async fn permit_status(&self) -> Result<(), Status> {
        if !self.users.for_status {
            return Ok(());
        }
        self.permit_v2(Rank::AnyUser).await?;
        self.member.read(|machine| self.permit(&machine.auth, Auth::permit_user))
    }

    /// Checks that the caller has a rank in the v2 API, if only that API has users.
    pub(super) async fn permit_v2(&self, rank: Rank) -> Result<(), Status> {
        if self.member.read(|machine| machine.auth.is_enabled())
            || self.claim.proves(rank, &self.member, &self.users.v2_passwords).await
        {
            return Ok(());
        }
        let is_nobody = matches!(self.claim, Claim::Nobody);
        Err(errors::of_auth(if is_nobody {
            AuthError::NoUser
        } else {
            AuthError::PermissionDenied
        }))
    }
}

/// Reason with which etcd cancels a watch: the whole text of the error.
pub(super) fn cancel_reason(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
