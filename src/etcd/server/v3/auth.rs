//! The service `Auth`: users, roles and logins.

use tonic::{Code, Request, Response, Status};

use crate::consensus::{logins, versions};
use crate::server::claims::{Claim, Rank};
use crate::server::v3::users::NewToken;
use crate::server::v3::{Service, errors};
use rpc::wire::v3::authpb;
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::auth_server::Auth;
use store::auth::{
    Access, Auth as Users, AuthChange, AuthError, Author, Caller, PermissionRange, messages,
};
use store::{Command, Outcome};

/// Number of times that a login is repeated because users or roles change at the same time.
const LOGIN_TRIES: usize = 5;

impl Service {
    /// Changes users or roles, for this caller.
    async fn change_auth(&self, change: AuthChange) -> Result<Option<pb::ResponseHeader>, Status> {
        self.permit_v2(Rank::Root).await?;
        let mut service = self.clone();
        loop {
            match service.propose_auth(service.author()?, change.clone()).await? {
                Ok(()) => return Ok(self.header_now()),
                Err(AuthError::OldRevision) => match service.renewed() {
                    Some(renewed) => service = renewed,
                    None => return Err(errors::of_auth(AuthError::OldRevision)),
                },
                Err(error) => return Err(errors::of_auth(error)),
            }
        }
    }

    async fn propose_auth(
        &self,
        author: Author,
        change: AuthChange,
    ) -> Result<Result<(), AuthError>, Status> {
        // An older member could not read the entry.
        if !self.member.reaches_version(versions::USERS).await {
            return Err(errors::refused(Code::FailedPrecondition, "not capable"));
        }
        let command = Command::Auth(author, change);
        let proposed = self.member.propose(vec![command], self.deadline).await;
        match proposed.map_err(|error| errors::of_proposal(&error))?.pop() {
            Some(Outcome::Auth(outcome)) => Ok(outcome),
            Some(
                Outcome::Event(_)
                | Outcome::Refused(_)
                | Outcome::Done
                | Outcome::V3(_)
                | Outcome::AuthV2(_),
            )
            | None => Err(errors::unexpected_outcome()),
        }
    }

    /// Reads users and roles with `look`, after the last change.
    async fn read_auth<T>(
        &self,
        look: impl FnOnce(&Users, Option<&Caller>) -> Result<T, AuthError>,
    ) -> Result<T, Status> {
        self.read_barrier().await?;
        self.permit_v2(Rank::Root).await?;
        let caller = self.caller()?;
        self.member.read(|machine| look(&machine.auth, caller).map_err(errors::of_auth))
    }

    /// Checks a password, and returns a token for its user.
    async fn log_in(&self, name: &str, password: &str) -> Result<String, Status> {
        for _ in 0..LOGIN_TRIES {
            self.read_barrier().await?;
            let (enabled, revision, hash) = self.member.read(|machine| {
                let hash = machine.auth.user(name).and_then(|user| user.password.clone());
                (machine.auth.is_enabled(), machine.auth.revision(), hash)
            });
            if !enabled {
                return self.log_in_v2(name, password).await;
            }
            if !self.users.passwords.is_password(password.to_owned(), hash).await {
                let text = "authentication failed, invalid user ID or password";
                return Err(errors::refused(Code::InvalidArgument, text));
            }
            let caller = Caller { user: name.to_owned(), revision };
            let token = match self.users.new_token(&caller, self.member.applied()) {
                NewToken::Signed(token) => return Ok(token),
                NewToken::NoKey => return Err(errors::refused(Code::Unknown, "no private key")),
                NewToken::Shared(token) => token,
            };
            self.users.forget_ended(self.member.logins());
            let login = AuthChange::LogIn { user: name.to_owned(), token: logins::hash(&token) };
            match self.propose_auth(Author::Client(Some(caller)), login).await? {
                Ok(()) => return Ok(token),
                // The password may have been changed since it was checked.
                Err(AuthError::OldRevision) => {}
                Err(error) => return Err(errors::of_auth(error)),
            }
        }
        Err(errors::of_auth(AuthError::OldRevision))
    }

    /// Returns a token for the root of the v2 API while only that API has users, so that a client of
    /// the v3 API can manage the cluster. With `--auth-for-status` every user gets one. The token is the
    /// header of the v2 API.
    async fn log_in_v2(&self, name: &str, password: &str) -> Result<String, Status> {
        let claim = Claim::Password(name.to_owned(), password.to_owned());
        let rank = if self.users.for_status { Rank::AnyUser } else { Rank::Root };
        if self.member.read(|machine| machine.auth_v2.is_enabled())
            && claim.proves(rank, &self.member, &self.users.v2_passwords).await
        {
            return Ok(Claim::encode(name, password));
        }
        Err(errors::of_auth(AuthError::NotEnabled))
    }

    async fn hash(&self, password: String) -> Result<String, Status> {
        let hash = self.users.passwords.hash(password).await;
        hash.ok_or_else(|| Status::internal("corebox: the password cannot be hashed"))
    }
}

/// Converts a permission.
fn permission(message: Option<authpb::Permission>) -> Result<(Access, PermissionRange), Status> {
    let not_given = || errors::refused(Code::InvalidArgument, "permission not given");
    let message = message.ok_or_else(not_given)?;
    Ok((message.perm_type().into(), (message.key, message.range_end)))
}

#[tonic::async_trait]
impl Auth for Service {
    async fn auth_enable(
        &self,
        _request: Request<pb::AuthEnableRequest>,
    ) -> Result<Response<pb::AuthEnableResponse>, Status> {
        let header = self.change_auth(AuthChange::Enable).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        _request: Request<pb::AuthDisableRequest>,
    ) -> Result<Response<pb::AuthDisableResponse>, Status> {
        let header = self.change_auth(AuthChange::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        _request: Request<pb::AuthStatusRequest>,
    ) -> Result<Response<pb::AuthStatusResponse>, Status> {
        self.read_barrier().await?;
        let (enabled, auth_revision) =
            self.member.read(|machine| (machine.auth.is_enabled(), machine.auth.revision()));
        let header = self.header_now();
        Ok(Response::new(pb::AuthStatusResponse { header, enabled, auth_revision }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Result<Response<pb::AuthenticateResponse>, Status> {
        let request = request.into_inner();
        let token = self.log_in(&request.name, &request.password).await?;
        Ok(Response::new(pb::AuthenticateResponse { header: self.header_now(), token }))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> Result<Response<pb::AuthUserAddResponse>, Status> {
        let request = request.into_inner();
        // Hashing takes long, so it is only done for those who may add a user.
        self.permit_root().await?;
        let password = match request.options {
            Some(options) if options.no_password => None,
            Some(_) | None => Some(self.hash(request.password).await?),
        };
        let header = self.change_auth(AuthChange::AddUser(request.name, password)).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> Result<Response<pb::AuthUserGetResponse>, Status> {
        let name = request.into_inner().name;
        let get = |auth: &Users, caller: Option<&Caller>| {
            if caller.map_or("", |caller| &caller.user) != name {
                auth.permit_root(caller)?;
            }
            let user = auth.user(&name).ok_or(AuthError::UserNotFound)?;
            Ok(user.roles.iter().cloned().collect())
        };
        let roles = self.read_auth(get).await?;
        Ok(Response::new(pb::AuthUserGetResponse { header: self.header_now(), roles }))
    }

    async fn user_list(
        &self,
        _request: Request<pb::AuthUserListRequest>,
    ) -> Result<Response<pb::AuthUserListResponse>, Status> {
        let list = |auth: &Users, caller: Option<&Caller>| {
            auth.permit_root(caller)?;
            Ok(auth.users().map(|(name, _)| name.to_owned()).collect())
        };
        let users = self.read_auth(list).await?;
        Ok(Response::new(pb::AuthUserListResponse { header: self.header_now(), users }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Result<Response<pb::AuthUserDeleteResponse>, Status> {
        let header = self.change_auth(AuthChange::DeleteUser(request.into_inner().name)).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Result<Response<pb::AuthUserChangePasswordResponse>, Status> {
        let request = request.into_inner();
        self.permit_root().await?;
        let password = self.hash(request.password).await?;
        let header = self.change_auth(AuthChange::ChangePassword(request.name, password)).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Result<Response<pb::AuthUserGrantRoleResponse>, Status> {
        let pb::AuthUserGrantRoleRequest { user, role } = request.into_inner();
        let header = self.change_auth(AuthChange::GrantRole { user, role }).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Result<Response<pb::AuthUserRevokeRoleResponse>, Status> {
        let pb::AuthUserRevokeRoleRequest { name: user, role } = request.into_inner();
        let header = self.change_auth(AuthChange::RevokeRole { user, role }).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> Result<Response<pb::AuthRoleAddResponse>, Status> {
        let header = self.change_auth(AuthChange::AddRole(request.into_inner().name)).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> Result<Response<pb::AuthRoleGetResponse>, Status> {
        let role = request.into_inner().role;
        let get = |auth: &Users, caller: Option<&Caller>| {
            let own = caller.and_then(|caller| auth.user(&caller.user));
            if own.is_none_or(|own| !own.roles.contains(&role)) {
                auth.permit_root(caller)?;
            }
            auth.role(&role).map(messages).ok_or(AuthError::RoleNotFound)
        };
        let perm = self.read_auth(get).await?;
        Ok(Response::new(pb::AuthRoleGetResponse { header: self.header_now(), perm }))
    }

    async fn role_list(
        &self,
        _request: Request<pb::AuthRoleListRequest>,
    ) -> Result<Response<pb::AuthRoleListResponse>, Status> {
        let list = |auth: &Users, caller: Option<&Caller>| {
            auth.permit_root(caller)?;
            Ok(auth.roles().map(|(name, _)| name.to_owned()).collect())
        };
        let roles = self.read_auth(list).await?;
        Ok(Response::new(pb::AuthRoleListResponse { header: self.header_now(), roles }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Result<Response<pb::AuthRoleDeleteResponse>, Status> {
        let header = self.change_auth(AuthChange::DeleteRole(request.into_inner().role)).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<pb::AuthRoleGrantPermissionResponse>, Status> {
        let request = request.into_inner();
        let (access, range) = permission(request.perm)?;
        let change = AuthChange::GrantPermission { role: request.name, range, access };
        let header = self.change_auth(change).await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<pb::AuthRoleRevokePermissionResponse>, Status> {
        let request = request.into_inner();
        let range = (request.key, request.range_end);
        let change = AuthChange::RevokePermission { role: request.role, range };
        let header = self.change_auth(change).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header }))
    }
}
