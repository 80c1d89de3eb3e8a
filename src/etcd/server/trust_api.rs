//! The API for workers, people and secrets: JSON below [`API`](rpc::wire::trust::API), and calls to machines.

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Request, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::server::claims::Claim;
use crate::server::response::{json_response, message, not_found, to_line};
use crate::server::v2;
use crate::trust::rights::{Denied, Rights, Verdict};
use crate::trust::{self, Refusal, Trust, refused};
use base::http::body;
use base::http::upgrade::{self, Upgrade};
use base::net::tls::{CertificateSlot, Role, RoleHolder};
use rpc::wire::calls::{CallRoute, PROTOCOL, Topic};
use rpc::wire::prefixes::FLEET;
use rpc::wire::trust::{CLIENTS, Call, SECRET_BYTES_MAX, SECRETS};
use store::auth::v2::KeyAccess;

/// Longest request: a secret in Base64.
const BODY_BYTES_MAX: usize = 2 * SECRET_BYTES_MAX;
/// Timeout for its body. Strangers can send one.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

const LACKS_RIGHT: &str = "permission denied: the user lacks this right";

/// Responds to a request. `holder` is its client, unless that has all rights.
pub(super) async fn respond(
    trust: Option<&Trust>,
    users: &v2::Service,
    holder: Option<&RoleHolder>,
    request: Request<Body>,
) -> Response {
    let claim = Claim::of(&request);
    let (head, body) = request.into_parts();
    let answer = async {
        // A browser shows its certificate for any page.
        let trust = || match trust {
            _ if head.headers.contains_key(http::header::ORIGIN) => {
                refused("requests from web pages are refused")
            }
            None => {
                refused("this needs a cluster with `tls-secret`; `corebox cluster new` makes one")
            }
            Some(trust) => Ok(trust),
        };
        if let Some(route) = CallRoute::parse(head.uri.path()) {
            return connect(trust()?, users, (holder, claim), route, head.extensions.get()).await;
        }
        let Some((call, name)) = Call::parse(head.method.as_str(), head.uri.path()) else {
            return Ok(not_found());
        };

        let trust = trust()?;
        match permit(users, holder, claim, (call, name)).await {
            Err(Refusal::Final(why)) => return Ok(denial(&why)),
            permitted => permitted?,
        }
        let body = body::read_within(body, BODY_BYTES_MAX, BODY_TIMEOUT).await;
        let body = body.or_else(|error| refused(error.to_string()))?;
        let certificate = head.extensions.get().and_then(CertificateSlot::get);
        let caller = holder.or(certificate.and_then(|shown| shown.holder.as_deref()));
        Ok(json_response(StatusCode::OK, execute(trust, caller, (call, name), &body).await?))
    };
    match answer.await {
        Ok(response) => response,
        Err(Refusal::Final(why)) => message(StatusCode::FORBIDDEN, &why),
        Err(Refusal::Transient(why)) => message(StatusCode::SERVICE_UNAVAILABLE, &why),
    }
}

/// Returns the response for a client that lacks the right for its call.
fn denial(why: &str) -> Response {
    let body = serde_json::json!({"message": why, "denied": true});
    json_response(StatusCode::FORBIDDEN, body.to_string())
}

/// Takes one end of a call to a machine.
async fn connect(
    trust: &Trust,
    users: &v2::Service,
    (holder, claim): (Option<&RoleHolder>, Claim),
    route: CallRoute<'_>,
    upgrade: Option<&Upgrade>,
) -> Result<Response, Refusal> {
    let plain = || Ok(message(StatusCode::UPGRADE_REQUIRED, "a call needs the header `Upgrade`"));
    let (machine, topic) = match route {
        CallRoute::Call { machine, topic } => (machine, topic),
        CallRoute::Answer { id } => {
            let pickup = trust.pick_up(id, holder)?;
            let Some(upgrade) = upgrade else { return plain() };
            upgrade.accept(async move |io| drop(pickup.send(io)));
            return Ok(upgrade::agreement(PROTOCOL));
        }
    };

    if let Some(holder) = holder {
        let may_call = |rights: &Rights<'_>| rights.call(machine, topic);
        allowed(trust::decide(&users.member, holder, users.deadline, may_call).await)?;
    }
    let is_registry = topic == Topic::Fleet;
    let key = &if is_registry { FLEET.to_owned() } else { topic.key(machine) };
    let writes = holder.is_none();
    let access = KeyAccess { key, names_folder: is_registry, writes, recursive: is_registry };
    if !users.permits(claim, access).await {
        return refused(LACKS_RIGHT);
    }

    let Some(upgrade) = upgrade else { return plain() };
    let Some(answered) = trust.ring(machine, topic, holder).await? else {
        return Ok(message(StatusCode::GATEWAY_TIMEOUT, "the machine does not answer"));
    };
    upgrade.accept(move |io| answered.join(io));
    Ok(upgrade::agreement(PROTOCOL))
}

fn allowed(verdict: Verdict) -> Result<(), Refusal> {
    match verdict {
        Err(denied @ Denied::NoQuorum) => Err(Refusal::Transient(denied.to_string())),
        Err(denied) => refused(format!("permission denied: {denied}")),
        Ok(()) => Ok(()),
    }
}

/// Checks the role of a client, and its user: a call needs the rights for the keys that it uses.
async fn permit(
    users: &v2::Service,
    holder: Option<&RoleHolder>,
    claim: Claim,
    (call, name): (Call, &str),
) -> Result<(), Refusal> {
    let verdict = match (call, holder) {
        (Call::Return, Some(RoleHolder { role: Role::Worker, .. }))
        | (Call::Join, Some(RoleHolder { role: Role::Joining, .. })) => return Ok(()),
        (Call::Join | Call::Return, _) | (_, Some(RoleHolder { role: Role::Joining, .. })) => {
            Err(Denied::Role)
        }
        (Call::Status, _) | (Call::Sync, None) => return Ok(()),
        (Call::GetSecret, Some(holder)) => {
            trust::decide(&users.member, holder, users.deadline, |rights| rights.read_secret(name))
                .await
        }
        (_, Some(_)) => Err(Denied::Role),
        (_, None) => Ok(()),
    };
    allowed(verdict)?;
    let is_secret = matches!(call, Call::GetSecret | Call::SetSecret);
    let key = format!("{}/{name}", if is_secret { SECRETS } else { CLIENTS });
    let access = KeyAccess {
        key: &key,
        names_folder: false,
        writes: call != Call::GetSecret,
        recursive: false,
    };
    // A certificate can name any user, so issuing one takes root.
    if users.permits(claim.clone(), access).await
        && (is_secret || users.permits_management(claim).await)
    {
        Ok(())
    } else {
        refused(LACKS_RIGHT)
    }
}

/// Carries out a permitted call. `holder` is its client, also if that is an admin.
async fn execute(
    trust: &Trust,
    holder: Option<&RoleHolder>,
    (call, name): (Call, &str),
    body: &Bytes,
) -> Result<String, Refusal> {
    match call {
        Call::Join => line(trust.join(decode(body)?, holder.and_then(|holder| holder.from)).await),
        Call::Return => {
            let (id, from) = holder.map_or_default(|holder| (&*holder.name, holder.from));
            line(trust.welcome_back(id, from, decode(body)?).await)
        }
        Call::NewToken => line(trust.new_token(holder, decode(body)?).await),
        Call::NewPerson => line(trust.new_person(holder, name, decode(body)?).await),
        Call::Sync => line(trust.sync().await),
        Call::Status => line(trust.status()),
        Call::SetSecret => {
            let value = STANDARD
                .decode(decode::<String>(body)?)
                .or_else(|_| refused("the value is not Base64"))?;
            line(trust.set_secret(name, &value).await)
        }
        Call::GetSecret => line(trust.secret(name).await.map(|value| STANDARD.encode(value))),
    }
}

/// The message leaves out serde's, which could quote a secret.
fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(body).or_else(|_| refused("the body is not the JSON of this call"))
}

fn line(result: Result<impl Serialize, Refusal>) -> Result<String, Refusal> {
    result.map(|value| to_line(&value))
}
