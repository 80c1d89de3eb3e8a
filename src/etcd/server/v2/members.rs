//! `/v2/members` and `/v2/machines`: lists and changes the members, in the format of etcd's API.

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use http::{Method, Request, StatusCode, header};
use serde::Deserialize;

use crate::consensus::membership::ChangeError;
use crate::consensus::{ChangeRefusal, Member, MemberChange, Peer};
use crate::server::response::{
    JSON, json_response, message, not_allowed, set_cluster, text, text_error, to_line,
};
use base::http::body;
use rpc::wire::peer_urls;
use store::machine::MemberAttributes;

/// Response with all members.
#[derive(serde::Serialize)]
struct MemberList {
    members: Vec<MemberView>,
}

/// A member in the format of the v2 API.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct MemberView {
    /// Id in hexadecimal.
    pub id: String,
    pub name: String,
    /// URLs for the other members.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    pub client_urls: Vec<String>,
}

/// A member in the format of the peer port, with its id as a number.
#[derive(Debug, serde::Serialize)]
struct PeerView {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    name: String,
    #[serde(rename = "clientURLs")]
    client_urls: Vec<String>,
}

/// Returns the response body of `/members` on the peer port, which etcd's proxies request.
pub(crate) fn peer_port_list(member: &Member) -> String {
    let view = |(id, peer, published): (u64, Peer, MemberAttributes)| PeerView {
        id,
        peer_urls: peer.peer_urls,
        name: published.name,
        client_urls: published.client_urls,
    };
    to_line(&member.members_published().into_iter().map(view).collect::<Vec<_>>())
}

/// Returns the members, ordered by id.
pub fn member_list(member: &Member) -> Vec<MemberView> {
    let view = |(id, peer, published): (u64, Peer, MemberAttributes)| MemberView {
        id: format!("{id:x}"),
        name: published.name,
        peer_urls: peer.peer_urls,
        client_urls: published.client_urls,
    };
    member.members_published().into_iter().map(view).collect()
}

/// Responds to `/v2/machines`.
pub(super) fn machines(member: &Member, method: &Method) -> Response {
    if method != Method::GET && method != Method::HEAD {
        return not_allowed("GET,HEAD");
    }
    let urls: Vec<_> =
        member_list(member).into_iter().flat_map(|member| member.client_urls).collect();
    text(StatusCode::OK, &urls.join(", "))
}

/// Responds to a path below `/v2/members`, without that prefix in `rest`. `deadline` is the timeout
/// of a change.
pub(super) async fn members(
    member: &Member,
    rest: &str,
    request: Request<Body>,
    deadline: Duration,
) -> Response {
    let rest = rest.trim_prefix('/');
    let changed = match *request.method() {
        Method::GET => Ok(list(member, rest)),
        Method::POST => add(member, request, deadline).await,
        Method::PUT => update(member, rest, request, deadline).await,
        Method::DELETE => remove(member, rest, deadline).await,
        _ => return not_allowed("GET,POST,DELETE,PUT"),
    };
    let mut response = changed.unwrap_or_else(|refused| refused);
    set_cluster(&mut response, member.cluster());
    response
}

async fn add(
    member: &Member,
    request: Request<Body>,
    deadline: Duration,
) -> Result<Response, Response> {
    let peer_urls = read_peer_urls(request).await?;
    let change = MemberChange::Add { peer_urls, learner: false };
    let id = member.change_members(change, deadline).await;
    let id = format!("{:x}", id.map_err(|error| change_error(&error, ""))?);
    let added = member_list(member).into_iter().find(|member| member.id == id);
    // Another client may have removed the member meanwhile.
    Ok(added.map_or_else(
        || not_found(&id),
        |added| json_response(StatusCode::CREATED, to_line(&added)),
    ))
}

async fn update(
    member: &Member,
    rest: &str,
    request: Request<Body>,
    deadline: Duration,
) -> Result<Response, Response> {
    let id = parse_id(rest).map_err(|refused| *refused)?;
    let peer_urls = read_peer_urls(request).await?;
    let changed = member.change_members(MemberChange::Update { id, peer_urls }, deadline).await;
    changed.map(|_| no_content()).map_err(|error| change_error(&error, rest))
}

async fn remove(member: &Member, rest: &str, deadline: Duration) -> Result<Response, Response> {
    let id = parse_id(rest).map_err(|refused| *refused)?;
    let removed = member.change_members(MemberChange::Remove(id), deadline).await;
    removed.map(|_| no_content()).map_err(|error| change_error(&error, rest))
}

fn no_content() -> Response {
    let mut response = Response::default();
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Creates the response to a failed change. `rest` is the member's id as the client wrote it.
fn change_error(error: &ChangeError, rest: &str) -> Response {
    let internal = |text: &str| message(StatusCode::INTERNAL_SERVER_ERROR, text);
    match error {
        ChangeError::Refused(refusal) => match refusal {
            ChangeRefusal::UrlExists => message(StatusCode::CONFLICT, "membership: peerURL exists"),
            ChangeRefusal::NotFound => not_found(rest),
            ChangeRefusal::Removed => {
                message(StatusCode::GONE, &format!("Member permanently removed: {rest}"))
            }
            ChangeRefusal::FewStarted => {
                internal("etcdserver: re-configuration failed due to not enough started members")
            }
            ChangeRefusal::Unhealthy => internal("etcdserver: unhealthy cluster"),
            ChangeRefusal::Full
            | ChangeRefusal::ManyLearners
            | ChangeRefusal::NotLearner
            | ChangeRefusal::NotInSync => internal(&refusal.to_string()),
        },
        ChangeError::NoLeader | ChangeError::Unknown { .. } => {
            internal("etcdserver: request timed out")
        }
    }
}

fn list(member: &Member, rest: &str) -> Response {
    match rest {
        "" => {
            let list = MemberList { members: member_list(member) };
            json_response(StatusCode::OK, to_line(&list))
        }
        "leader" => {
            let leader = member.leader().map(|id| format!("{id:x}"));
            let known = member_list(member);
            match known.into_iter().find(|member| Some(&member.id) == leader.as_ref()) {
                Some(member) => json_response(StatusCode::OK, to_line(&member)),
                None => message(StatusCode::SERVICE_UNAVAILABLE, "During election"),
            }
        }
        _ => message(StatusCode::NOT_FOUND, "Not found"),
    }
}

/// Parses a member's id from a path.
fn parse_id(rest: &str) -> Result<u64, Box<Response>> {
    if rest.is_empty() {
        return Err(Box::new(text_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n")));
    }
    u64::from_str_radix(rest, 16).map_err(|_| Box::new(not_found(rest)))
}

fn not_found(rest: &str) -> Response {
    message(StatusCode::NOT_FOUND, &format!("No such member: {rest}"))
}

#[derive(Deserialize)]
struct PeerUrlsBody {
    #[serde(rename = "peerURLs", default)]
    peer_urls: Vec<String>,
}

/// Reads the peer URLs from the body of a change.
async fn read_peer_urls(request: Request<Body>) -> Result<Vec<String>, Response> {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let content_type = content_type.and_then(|value| value.to_str().ok()).unwrap_or_default();
    let content_type = match content_type.split_once(';') {
        Some((content_type, _)) => content_type.to_lowercase().trim().to_owned(),
        None => content_type.to_owned(),
    };
    if content_type != JSON {
        let refusal = format!("Bad Content-Type {content_type}, accept application/json");
        return Err(message(StatusCode::UNSUPPORTED_MEDIA_TYPE, &refusal));
    }
    let bad = |text: String| message(StatusCode::BAD_REQUEST, &text);
    let body = body::read(request.into_body()).await.map_err(|error| bad(error.to_string()))?;
    let requested: PeerUrlsBody = serde_json::from_slice(&body).map_err(|error| {
        bad(if error.is_eof() {
            "unexpected end of JSON input".to_owned()
        } else {
            error.to_string()
        })
    })?;
    peer_urls::check_change(&requested.peer_urls).map_err(bad)?;
    Ok(requested.peer_urls)
}
