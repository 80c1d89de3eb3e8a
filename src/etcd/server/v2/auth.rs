//! `/v2/auth`: users and roles of the v2 API.

use std::collections::{BTreeMap, BTreeSet};

use axum::body::Body;
use axum::response::Response;
use http::{Method, Request, StatusCode};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use crate::server::claims::Claim;
use crate::server::response::{empty, json_response, message, not_allowed, not_found, to_line};
use crate::server::v2::Service;
use base::http::body;
use store::auth::v2::{AuthV2, AuthV2Change, GUEST, KeyAccess, Patterns, RefusalKind, UserV2};
use store::{Command, Outcome};

/// Longest body of a request, in bytes.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Text for a user who may not do something.
pub(super) const DENIED: &str = "Insufficient credentials";

/// A role in a request or a response.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Role {
    #[serde(rename = "role")]
    name: String,
    permissions: Permissions,
    #[serde(skip_serializing)]
    grant: Option<Permissions>,
    #[serde(skip_serializing)]
    revoke: Option<Permissions>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Permissions {
    kv: KeyPatterns,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct KeyPatterns {
    read: Option<BTreeSet<String>>,
    write: Option<BTreeSet<String>>,
}

impl Permissions {
    fn of(patterns: Patterns) -> Self {
        Self { kv: KeyPatterns { read: Some(patterns.read), write: Some(patterns.write) } }
    }

    fn patterns(self) -> Patterns {
        let KeyPatterns { read, write } = self.kv;
        Patterns { read: read.unwrap_or_default(), write: write.unwrap_or_default() }
    }
}

impl Role {
    fn of(auth: &AuthV2, name: &str) -> Option<Self> {
        let permissions = Permissions::of(auth.role(name)?);
        Some(Self { name: name.to_owned(), permissions, ..Self::default() })
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct UserRequest {
    user: String,
    password: String,
    roles: Option<BTreeSet<String>>,
    grant: Option<BTreeSet<String>>,
    revoke: Option<BTreeSet<String>>,
}

/// A user in a response, with names of roles or with whole roles.
#[derive(Serialize)]
struct UserShown<R> {
    user: String,
    /// `None` for a user that was just created without any, as in etcd.
    roles: Option<Vec<R>>,
}

fn user_with_roles(auth: &AuthV2, name: &str) -> Option<UserShown<Role>> {
    let roles = auth.user(name)?.roles;
    let roles = roles.iter().filter_map(|role| Role::of(auth, role)).collect();
    Some(UserShown { user: name.to_owned(), roles: Some(roles) })
}

fn shown(status: StatusCode, value: &impl Serialize) -> Response {
    json_response(status, to_line(value))
}

fn invalid(text: &str) -> Response {
    message(StatusCode::BAD_REQUEST, text)
}

fn missing(what: &str, name: &str) -> Response {
    message(StatusCode::NOT_FOUND, &format!("auth: {what} {name} does not exist."))
}

/// Response to a user who may not do something.
pub(crate) fn denied() -> Response {
    message(StatusCode::UNAUTHORIZED, DENIED)
}

impl Service {
    /// Returns the roles of a caller. `None` if its password is wrong.
    async fn roles(&self, claim: Claim) -> Option<BTreeSet<String>> {
        let user = |name: &str| self.member.read(|machine| machine.auth_v2.user(name));
        let guest = || BTreeSet::from([GUEST.to_owned()]);
        let (name, password) = match claim {
            Claim::Nobody => return Some(guest()),
            Claim::Invalid => return None,
            Claim::Certificate(name) => {
                return Some(user(&name).map_or_else(guest, |user| user.roles));
            }
            Claim::Password(name, password) => (name, password),
        };
        let user = user(&name);
        let stored = user.as_ref().map(|user| user.password.clone());
        let right = self.passwords.is_right(&name, password, stored).await;
        user.filter(|_| right).map(|user| user.roles)
    }

    /// Returns `true` if the caller may use a key.
    pub(crate) async fn permits(&self, claim: Claim, access: KeyAccess<'_>) -> bool {
        if !self.member.read(|machine| machine.auth_v2.is_enabled()) {
            return true;
        }
        let Some(roles) = self.roles(claim).await else { return false };
        self.member.read(|machine| machine.auth_v2.allows(&roles, access))
    }

    /// Returns `true` if the caller may manage the cluster.
    pub(crate) async fn permits_management(&self, claim: Claim) -> bool {
        claim.may_manage(&self.member, &self.passwords).await
    }

    /// Responds to a request below `/v2/auth`.
    pub(super) async fn auth(&self, rest: &str, request: Request<Body>) -> Response {
        let reads = [Method::GET, Method::HEAD].contains(request.method());
        let is_public = rest == "/enable" && reads;
        if !is_public && !self.permits_management(Claim::of(&request)).await {
            return denied();
        }
        let named = |folder| {
            let name = rest.strip_prefix(folder)?.strip_prefix('/')?;
            let is_one = !name.is_empty() && !name.contains('/');
            percent_decode_str(name).decode_utf8().ok().filter(|_| is_one)
        };
        match rest.trim_end_matches('/') {
            "/enable" => self.enabled(request.method()).await,
            "/users" if reads => self.member.read(|machine| {
                let auth = &machine.auth_v2;
                let users = auth.users().filter_map(|name| user_with_roles(auth, name));
                shown(StatusCode::OK, &BTreeMap::from([("users", users.collect::<Vec<_>>())]))
            }),
            "/roles" if reads => self.member.read(|machine| {
                let auth = &machine.auth_v2;
                let roles = auth.roles().into_iter().filter_map(|name| Role::of(auth, name));
                shown(StatusCode::OK, &BTreeMap::from([("roles", roles.collect::<Vec<_>>())]))
            }),
            "/users" | "/roles" => not_allowed("GET"),
            _ => match (named("/users"), named("/roles")) {
                (Some(name), _) => self.user(&name, request).await,
                (None, Some(name)) => self.role(&name, request).await,
                (None, None) => not_found(),
            },
        }
    }

    async fn enabled(&self, method: &Method) -> Response {
        let change = match *method {
            Method::GET | Method::HEAD => {
                let enabled = self.member.read(|machine| machine.auth_v2.is_enabled());
                return json_response(StatusCode::OK, format!("{{\"enabled\":{enabled}}}\n"));
            }
            Method::PUT => AuthV2Change::Enable(true),
            Method::DELETE => AuthV2Change::Enable(false),
            _ => return not_allowed("GET,PUT,DELETE"),
        };
        self.change_auth(change).await.map_or_else(|refused| refused, |()| empty(StatusCode::OK))
    }

    async fn user(&self, name: &str, request: Request<Body>) -> Response {
        match *request.method() {
            Method::GET | Method::HEAD => {
                let user = self.member.read(|machine| user_with_roles(&machine.auth_v2, name));
                match user {
                    Some(user) => shown(StatusCode::OK, &user),
                    None => missing("User", name),
                }
            }
            Method::PUT => {
                let put = self.put_user(name, request).await;
                put.unwrap_or_else(|refused| refused)
            }
            Method::DELETE => {
                let deleted = self.change_auth(AuthV2Change::DeleteUser(name.to_owned())).await;
                deleted.map_or_else(|refused| refused, |()| empty(StatusCode::OK))
            }
            _ => not_allowed("GET,PUT,DELETE"),
        }
    }

    async fn put_user(&self, name: &str, request: Request<Body>) -> Result<Response, Response> {
        let asked: UserRequest = read_json(request).await?;
        if asked.user != name {
            return Err(invalid("User JSON name does not match the name in the URL"));
        }
        let (grant, revoke) = (asked.grant.unwrap_or_default(), asked.revoke.unwrap_or_default());
        let roles = asked.roles.unwrap_or_default();
        let updates = !grant.is_empty() || !revoke.is_empty();
        if updates && !roles.is_empty() {
            return Err(invalid("User JSON contains both roles and grant/revoke"));
        }
        let exists = self.member.read(|machine| machine.auth_v2.user(name).is_some());
        let creates = !updates && (!roles.is_empty() || !exists);
        if creates && asked.password.is_empty() {
            let text = format!("auth: Cannot create user {name} with an empty password");
            return Err(invalid(&text));
        }
        let password = if asked.password.is_empty() {
            String::new()
        } else {
            let hash = self.passwords.hash(asked.password).await;
            hash.ok_or_else(|| invalid("the password cannot be hashed"))?
        };
        // As in etcd, a user that is created with roles is not a new resource.
        let status = if creates && roles.is_empty() { StatusCode::CREATED } else { StatusCode::OK };
        let name = name.to_owned();
        let user = UserV2 { password, roles };
        let change = if creates {
            AuthV2Change::AddUser(name.clone(), user)
        } else {
            AuthV2Change::ChangeUser { name: name.clone(), password: user, grant, revoke }
        };
        self.change_auth(change).await?;
        let user = self.member.read(|machine| machine.auth_v2.user(&name)).unwrap_or_default();
        let roles = Some(Vec::from_iter(user.roles)).filter(|roles| !creates || !roles.is_empty());
        Ok(shown(status, &UserShown { user: name, roles }))
    }

    async fn role(&self, name: &str, request: Request<Body>) -> Response {
        match *request.method() {
            Method::GET | Method::HEAD => {
                self.member.read(|machine| match Role::of(&machine.auth_v2, name) {
                    Some(role) => shown(StatusCode::OK, &role),
                    None => missing("Role", name),
                })
            }
            Method::PUT => {
                let put = self.put_role(name, request).await;
                put.unwrap_or_else(|refused| refused)
            }
            Method::DELETE => {
                let deleted = self.change_auth(AuthV2Change::DeleteRole(name.to_owned())).await;
                deleted.map_or_else(|refused| refused, |()| empty(StatusCode::OK))
            }
            _ => not_allowed("GET,PUT,DELETE"),
        }
    }

    async fn put_role(&self, name: &str, request: Request<Body>) -> Result<Response, Response> {
        let asked: Role = read_json(request).await?;
        if asked.name != name {
            return Err(invalid("Role JSON name does not match the name in the URL"));
        }
        let name = name.to_owned();
        let patterns = |of: Option<Permissions>| of.unwrap_or_default().patterns();
        if asked.grant.is_none() && asked.revoke.is_none() {
            // As in etcd, the response repeats the request, with `null` for a list that it lacks.
            let created = shown(StatusCode::CREATED, &asked);
            self.change_auth(AuthV2Change::AddRole(name, asked.permissions.patterns())).await?;
            return Ok(created);
        }
        let (grant, revoke) = (patterns(asked.grant), patterns(asked.revoke));
        self.change_auth(AuthV2Change::ChangeRole { name: name.clone(), grant, revoke }).await?;
        let role = self.member.read(|machine| Role::of(&machine.auth_v2, &name));
        Ok(shown(StatusCode::OK, &role.unwrap_or_default()))
    }

    async fn change_auth(&self, change: AuthV2Change) -> Result<(), Response> {
        if !self.member.reaches_version(crate::consensus::versions::USERS).await {
            let text = "users need members of a newer version";
            return Err(message(StatusCode::CONFLICT, text));
        }
        let proposed = self.member.propose(vec![Command::AuthV2(change)], self.deadline).await;
        let unavailable = |text: &str| message(StatusCode::INTERNAL_SERVER_ERROR, text);
        match proposed.map(|mut outcomes| outcomes.pop()) {
            Ok(Some(Outcome::AuthV2(Ok(())))) => Ok(()),
            Ok(Some(Outcome::AuthV2(Err(error)))) => {
                let status = match error.kind {
                    RefusalKind::Invalid => StatusCode::BAD_REQUEST,
                    RefusalKind::Forbidden => StatusCode::FORBIDDEN,
                    RefusalKind::NotFound => StatusCode::NOT_FOUND,
                    RefusalKind::Conflict => StatusCode::CONFLICT,
                };
                Err(message(status, &error.to_string()))
            }
            Ok(_) => Err(unavailable("the command had no outcome")),
            Err(_) => Err(unavailable("request timed out")),
        }
    }
}

async fn read_json<T: for<'a> Deserialize<'a>>(request: Request<Body>) -> Result<T, Response> {
    let deadline = std::time::Duration::from_secs(30);
    let body = body::read_within(request.into_body(), BODY_BYTES_MAX, deadline).await;
    let parsed = body.ok().and_then(|body| serde_json::from_slice(&body).ok());
    parsed.ok_or_else(|| invalid("Invalid JSON in request body."))
}
