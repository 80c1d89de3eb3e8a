//! Client of etcd's members API over HTTP: list, health and changes of the members.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use http::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::wire::keys_v2::Event;
use crate::wire::report::Report;
use crate::wire::trust::REPORTS;
use base::exit::chain;
use base::http::client::{HttpClient, Request, Response};
use base::interfaces::is_public;
use base::net::tls::means_no_access;
use base::url::{Origin, Url};

/// Timeout for the advertised URL of a member that may answer at another one.
const ADVERTISED_TIMEOUT: Duration = Duration::from_secs(1);

/// Member in the format of `/v2/members`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Member ID in lowercase hex. The peer port sends it as a number.
    #[serde(deserialize_with = "hex_or_number")]
    pub id: String,
    /// Name; empty until the first start.
    #[serde(default)]
    pub name: String,
    #[serde(rename = "peerURLs", default, deserialize_with = "null_is_empty")]
    pub peer_urls: Vec<String>,
    #[serde(rename = "clientURLs", default, deserialize_with = "null_is_empty")]
    pub client_urls: Vec<String>,
}

impl Member {
    /// Returns the valid client URLs.
    pub fn urls(&self) -> Vec<Url> {
        self.client_urls.iter().filter_map(|url| url.parse().ok()).collect()
    }
}

fn hex_or_number<'de, D: serde::Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Id {
        Hex(String),
        Number(u64),
    }
    Ok(match Id::deserialize(from)? {
        Id::Hex(id) => id,
        Id::Number(id) => format!("{id:x}"),
    })
}

fn null_is_empty<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

#[derive(Deserialize)]
struct Members {
    #[serde(default)]
    members: Vec<Member>,
}

/// No endpoint has sent a valid response.
#[derive(Debug, Clone, Default, PartialEq, Eq, thiserror::Error)]
#[error("{}", reasons.join("; "))]
pub struct NoAnswer {
    /// Causes, in the order of the endpoints.
    pub reasons: Vec<String>,
    /// `true` if at least one endpoint has sent an invalid response.
    pub got_response: bool,
    /// `true` if a handshake has shown that the client needs another certificate.
    pub has_no_access: bool,
}

/// Failed change of the members.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The store refused the change.
    #[error("{message}")]
    Refused {
        /// Status of the response.
        status: StatusCode,
        /// Text of the store.
        message: String,
    },
    /// No valid response. If there was a connection, the store may have made the change.
    #[error(transparent)]
    NoAnswer(#[from] NoAnswer),
}

/// Request that is sent at most once, such as a change of the members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    method: Method,
    path: String,
    body: Option<String>,
}

impl Change {
    /// Creates a request for an encoded path, with a body of JSON or none.
    pub fn new(method: Method, path: impl Into<String>, body: Option<String>) -> Self {
        Self { method, path: path.into(), body }
    }

    /// Adds a member with these peer URLs.
    pub fn add(peer_urls: &[String]) -> Self {
        let body = Some(peers(peer_urls));
        Self { method: Method::POST, path: "/v2/members".to_owned(), body }
    }

    /// Removes the member with this ID.
    pub fn remove(id: &str) -> Self {
        Self { method: Method::DELETE, path: path_of(id), body: None }
    }

    /// Replaces the peer URLs of the member with this ID.
    pub fn update(id: &str, peer_urls: &[String]) -> Self {
        Self { method: Method::PUT, path: path_of(id), body: Some(peers(peer_urls)) }
    }

    /// Returns the equivalent command line of curl.
    pub fn curl(&self, base: &Url) -> String {
        let Self { method, path, body } = self;
        let url = format!("{}{}", base.origin, base.below(path));
        match body {
            Some(body) => format!("curl -X {method} {url} -d {body:?}"),
            None => format!("curl -X {method} {url}"),
        }
    }
}

fn path_of(id: &str) -> String {
    format!("/v2/members/{}", utf8_percent_encode(id, NON_ALPHANUMERIC))
}

fn peers(urls: &[String]) -> String {
    serde_json::json!({ "peerURLs": urls }).to_string()
}

/// Health of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Health {
    /// The member is healthy.
    Healthy,
    /// The member reports that it is unhealthy, with a reason or an empty text.
    Unhealthy(String),
    /// The member did not answer, with the cause.
    Unreachable(String),
}

/// Client of the members API.
#[derive(Debug, Clone)]
pub struct MembersClient {
    http: HttpClient,
    deadline: Duration,
}

impl MembersClient {
    /// Creates a client with a timeout for a request to one endpoint.
    pub const fn new(http: HttpClient, deadline: Duration) -> Self {
        Self { http, deadline }
    }

    /// Returns the members. Tries `endpoints` in order.
    pub async fn list(&self, endpoints: &[Url]) -> Result<Vec<Member>, NoAnswer> {
        let members: Members = self.first(endpoints, "/v2/members").await?;
        Ok(members.members)
    }

    /// Like [`Self::list`], with the client URLs at which this computer reaches the members. They may advertise private
    /// addresses, while `endpoints` has the public ones of some.
    pub async fn list_as_reached(&self, endpoints: &[Url]) -> Result<Vec<Member>, NoAnswer> {
        let mut members = self.list(endpoints).await?;
        let advertised: Vec<_> = members.iter().flat_map(Member::urls).collect();
        let is_other = |url: &&Url| {
            !url.origin.is_loopback() && advertised.iter().all(|own| own.origin != url.origin)
        };
        let others: Vec<_> = endpoints.iter().filter(is_other).collect();
        if others.is_empty() {
            return Ok(members);
        }

        let quick = Self::new(self.http.clone(), self.deadline.min(ADVERTISED_TIMEOUT));
        let direct = members.iter().map(async |it| quick.id_at(&it.urls()).await.ok());
        let indirect = others.iter().map(|url| self.id_at(std::slice::from_ref(url)));
        let (direct, indirect) = tokio::join!(biased; join_all(direct), join_all(indirect));

        let mut unreached = Vec::new();
        for (member, id) in members.iter_mut().zip(direct) {
            match indirect.iter().position(|id| id.as_ref() == Ok(&member.id)) {
                _ if id.as_ref() == Some(&member.id) => {}
                Some(at) => member.client_urls = vec![others[at].origin.to_string()],
                None => unreached.push(member),
            }
        }

        // These have joined or moved since the endpoints were written.
        let answering = others.iter().zip(&indirect).find(|(_, id)| id.is_ok());
        if let Some((url, _)) = answering.filter(|_| !unreached.is_empty()) {
            let public = self.public_addresses(std::slice::from_ref(url)).await;
            for member in unreached {
                let advertised = member.urls().into_iter().next().map(|url| url.origin);
                if let Some((ip, Origin::Tcp { port, tls, .. })) =
                    public.get(&member.id).zip(advertised)
                {
                    let host = ip.to_string();
                    member.client_urls = vec![Origin::Tcp { host, port, tls }.to_string()];
                }
            }
        }
        Ok(members)
    }

    /// Returns the public addresses that the members' machines report, by the IDs of the members. Needs no quorum.
    pub async fn public_addresses(&self, endpoints: &[Url]) -> BTreeMap<String, IpAddr> {
        let listing = self.first::<Event>(endpoints, &format!("/v2/keys{REPORTS}")).await;
        let keys = listing.ok().and_then(|event| event.node).unwrap_or_default().nodes;
        let reports =
            keys.into_iter().filter_map(|key| serde_json::from_str::<Report>(&key.value?).ok());

        // The store lets no worker claim the secret.
        let of_member = |report: Report| {
            Some((report.member, report.addresses.into_iter().find(|ip| is_public(*ip))?))
        };
        reports.filter(|report| report.has_secret).filter_map(of_member).collect()
    }

    /// Returns the leader. Tries `endpoints` in order.
    pub async fn leader(&self, endpoints: &[Url]) -> Result<Member, NoAnswer> {
        self.first(endpoints, "/v2/members/leader").await
    }

    /// Returns the ID of the member that answers. Tries `endpoints` in order.
    pub async fn id_at(&self, endpoints: &[Url]) -> Result<String, NoAnswer> {
        self.first::<Member>(endpoints, "/v2/stats/self").await.map(|member| member.id)
    }

    /// Sends a change to the first endpoint that accepts a connection, and returns the response
    /// body. All other failures are final, because a second request could repeat the change.
    pub async fn change(&self, endpoints: &[Url], change: &Change) -> Result<Vec<u8>, ChangeError> {
        let mut reasons = Vec::new();
        for endpoint in endpoints {
            let target = endpoint.below(&change.path);
            let mut request = Request::new(change.method.clone(), target).within(self.deadline);
            if let Some(body) = &change.body {
                request = request.with_body("application/json", body.clone());
            }
            match self.http.call(&endpoint.origin, request).await {
                Err(error) if error.nothing_was_sent() => reasons.push(chain(&error)),
                Err(error) => {
                    reasons.push(chain(&error));
                    break;
                }
                Ok(response) if response.status.is_success() => return Ok(response.body.into()),
                Ok(response) => return Err(refused(endpoint, &response)),
            }
        }
        Err(NoAnswer { reasons, ..NoAnswer::default() }.into())
    }

    pub async fn add(
        &self,
        endpoints: &[Url],
        peer_urls: &[String],
    ) -> Result<Member, ChangeError> {
        let body = self.change(endpoints, &Change::add(peer_urls)).await?;
        serde_json::from_slice(&body).map_err(|error| {
            let reasons = vec![format!("the answer is not a member: {error}")];
            NoAnswer { reasons, got_response: true, ..NoAnswer::default() }.into()
        })
    }

    pub async fn health(&self, endpoint: &Url) -> Health {
        self.health_at(endpoint, "/health").await
    }

    /// Like [`Self::health`], but a missing quorum does not count.
    pub async fn own_health(&self, endpoint: &Url) -> Health {
        self.health_at(endpoint, "/health?serializable=true").await
    }

    async fn health_at(&self, endpoint: &Url, path: &str) -> Health {
        let request = Request::get(endpoint.below(path)).within(self.deadline);
        let response = match self.http.call(&endpoint.origin, request).await {
            Ok(response) => response,
            Err(error) => return Health::Unreachable(chain(&error)),
        };
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        // The value is a string or a boolean, depending on the etcd version.
        let healthy = body.get("health").is_some_and(|value| *value == true || *value == "true");
        if healthy && response.status.is_success() {
            return Health::Healthy;
        }
        let reason = body.get("reason").and_then(Value::as_str);
        Health::Unhealthy(reason.unwrap_or_default().to_owned())
    }

    async fn first<T: for<'de> Deserialize<'de>>(
        &self,
        endpoints: &[Url],
        path: &str,
    ) -> Result<T, NoAnswer> {
        let mut failed = NoAnswer::default();
        for endpoint in endpoints {
            let request = Request::get(endpoint.below(path)).within(self.deadline);
            match self.http.call(&endpoint.origin, request).await {
                Err(error) => {
                    failed.reasons.push(chain(&error));
                    failed.has_no_access |= means_no_access(&error);
                }
                Ok(response) => match parse(endpoint, &response) {
                    Ok(answer) => return Ok(answer),
                    Err(reason) => {
                        failed.reasons.push(reason);
                        failed.got_response = true;
                    }
                },
            }
        }
        Err(failed)
    }
}

fn refused(endpoint: &Url, response: &Response) -> ChangeError {
    #[derive(Deserialize)]
    struct Refusal {
        message: String,
    }
    let message = serde_json::from_slice(&response.body).map(|Refusal { message }| message);
    let message = message.unwrap_or_else(|_| format!("{endpoint} answered {}", response.status));
    ChangeError::Refused { status: response.status, message }
}

fn parse<T: for<'de> Deserialize<'de>>(endpoint: &Url, response: &Response) -> Result<T, String> {
    if !response.status.is_success() {
        return Err(format!("{endpoint} answered {}", response.status));
    }
    serde_json::from_slice(&response.body)
        .map_err(|error| format!("{endpoint} sent an invalid answer: {error}"))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use base::http::scripted::{Reply, ScriptedServer, origin};
    use base::net::MemoryNet;
    use base::tasks::Tasks;

    async fn client_of(reply: Reply) -> (MembersClient, Url, Tasks) {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let _server = ScriptedServer::start(&net, &origin(), &tasks, vec![reply]).await;
        let client = MembersClient::new(HttpClient::new(Arc::new(net)), Duration::from_secs(1));
        (client, "http://10.0.0.1:2379".parse().unwrap(), tasks)
    }

    #[tokio::test(start_paused = true)]
    async fn null_list_is_empty() {
        let body = r#"{"members":[{"id":"ce2a822cea30bfca","name":"a","peerURLs":["http://a:2380"],"clientURLs":null}]}"#;
        let (client, url, _tasks) = client_of(Reply::ok(body)).await;
        let members = client.list(&[url]).await.unwrap();
        assert_eq!((members[0].name.as_str(), members[0].client_urls.len()), ("a", 0));
    }

    #[tokio::test(start_paused = true)]
    async fn member_that_no_endpoint_names_is_reached_at_its_reported_address() {
        let member = |id| json!({"id": id, "clientURLs": [format!("http://10.9.0.{id}:2379")]});
        let report = |id, has_secret| {
            let addresses = [format!("10.9.0.{id}"), format!("203.0.113.{id}")];
            let report = json!({"member": id, "has_secret": has_secret, "addresses": addresses});
            json!({"value": report.to_string()})
        };
        let answers = [
            json!({"members": (["1", "2", "3"].map(member))}),
            member("1"),
            json!({"action": "get", "node": {"nodes": [report("2", true), report("3", false)]}}),
        ];
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let replies = answers.map(|answer| Reply::ok(&answer.to_string())).into();
        let _server = ScriptedServer::start(&net, &origin(), &tasks, replies).await;

        let client = MembersClient::new(HttpClient::new(Arc::new(net)), Duration::from_secs(1));
        let reached = client.list_as_reached(&["http://10.0.0.1:2379".parse().unwrap()]).await;
        let urls: Vec<_> = reached.unwrap().into_iter().flat_map(|it| it.client_urls).collect();
        assert_eq!(
            urls,
            ["http://10.0.0.1:2379", "http://203.0.113.2:2379", "http://10.9.0.3:2379"]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn changes_are_sent_to_the_first_endpoint_that_connects() {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let added = r#"{"id":"a1","name":"","peerURLs":["http://b:2380"],"clientURLs":[]}"#;
        let refused = r#"{"message":"No such member: 77"}"#;
        let replies = vec![
            Reply::status(201, "", added),
            Reply::status(404, "", refused),
            Reply::Cut,
            Reply::status(204, "", ""),
        ];
        let server = ScriptedServer::start(&net, &origin(), &tasks, replies).await;
        let client = MembersClient::new(HttpClient::new(Arc::new(net)), Duration::from_secs(1));
        let here: Url = "http://10.0.0.1:2379".parse().unwrap();
        let endpoints = ["http://10.0.0.9:2379".parse().unwrap(), here.clone(), here];
        let peers = ["http://b:2380".to_owned()];
        assert_eq!(client.add(&endpoints, &peers).await.unwrap().id, "a1");
        let update = client.change(&endpoints, &Change::update("77", &peers)).await;
        let message = "No such member: 77".to_owned();
        assert_eq!(update, Err(ChangeError::Refused { status: StatusCode::NOT_FOUND, message }));
        // The server may have made the change, so the next endpoint is not tried.
        let remove = client.change(&endpoints, &Change::remove("a1")).await;
        assert_matches!(remove, Err(ChangeError::NoAnswer(_)));
        let requests = server.requests();
        assert_eq!(requests.len(), 3);
        assert!(requests[0].starts_with("POST /v2/members HTTP"), "{requests:?}");
        assert!(requests[0].ends_with(r#"{"peerURLs":["http://b:2380"]}"#), "{requests:?}");
        assert!(requests[1].starts_with("PUT /v2/members/77 HTTP"), "{requests:?}");
        assert!(requests[2].starts_with("DELETE /v2/members/a1 HTTP"), "{requests:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn unhealthy_member_has_a_reason() {
        let body = r#"{"health":"false","reason":"RAFT NO LEADER"}"#;
        let (client, url, _tasks) = client_of(Reply::status(503, "", body)).await;
        assert_eq!(client.health(&url).await, Health::Unhealthy("RAFT NO LEADER".into()));
    }

    #[tokio::test(start_paused = true)]
    async fn silent_member_is_unreachable() {
        let (client, url, _tasks) = client_of(Reply::Hang).await;
        assert_matches!(client.health(&url).await, Health::Unreachable(_));
    }
}
