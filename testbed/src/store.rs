//! Client of the version 2 API for the store of a lab's cluster.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use serde_json::Value;

use crate::error::LabError;
use crate::http::{self, HttpResponse, Request};
use crate::net::Net;
use crate::tls::Credentials;

/// Default timeout for a response.
const ANSWER: Duration = Duration::from_secs(10);
/// Port for clients of the store.
pub const CLIENTS: u16 = 2379;

/// Member of the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Id, in hexadecimal.
    pub id: String,
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
}

impl Member {
    /// Returns `true` if one of the member's URLs has this address.
    #[must_use]
    pub fn is_at(&self, address: Ipv4Addr) -> bool {
        let host = format!("//{address}:");
        self.peer_urls.iter().chain(&self.client_urls).any(|url| url.contains(&host))
    }
}

/// Event of a key.
#[derive(Debug, Clone)]
pub struct Event {
    /// Action, such as `set` or `expire`.
    pub action: String,
    pub key: String,
    /// Modified index of the key.
    pub index: u64,
}

/// Client that uses one node.
#[derive(Debug, Clone, Copy)]
pub struct Store<'a> {
    /// Network of the lab, or `None` for this host's own.
    net: Option<&'a Net>,
    server: SocketAddrV4,
    credentials: Option<&'a Credentials>,
    /// Timeout for a response.
    limit: Duration,
}

impl<'a> Store<'a> {
    /// Creates a client that uses the node at `address`.
    #[must_use]
    pub fn at(net: &'a Net, address: Ipv4Addr) -> Self {
        Self {
            net: Some(net),
            server: SocketAddrV4::new(address, CLIENTS),
            credentials: None,
            limit: ANSWER,
        }
    }

    /// Creates a client that uses a member on this host.
    #[must_use]
    pub const fn on_this_host(server: SocketAddrV4) -> Self {
        Self { net: None, server, credentials: None, limit: ANSWER }
    }

    /// Uses TLS in the lab's network, if there are credentials.
    #[must_use]
    pub const fn with(self, credentials: Option<&'a Credentials>) -> Self {
        Self { credentials, ..self }
    }

    /// Sets the timeout for a response.
    #[must_use]
    pub const fn within(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// Returns `true` if this member has a quorum.
    pub fn healthy(&self) -> Result<bool, LabError> {
        let response = self.get("/health")?;
        Ok(response.status == 200 && response.body.contains("true"))
    }

    /// Returns the members that this one knows.
    pub fn members(&self) -> Result<Vec<Member>, LabError> {
        let response = self.get("/v2/members")?;
        let json = response.json()?;
        let members = json["members"].as_array().ok_or_else(|| response.unexpected())?;
        Ok(members.iter().map(member).collect())
    }

    /// Returns the leader that this member knows.
    pub fn leader(&self) -> Result<Member, LabError> {
        Ok(member(&self.get("/v2/members/leader")?.json()?))
    }

    /// Returns the value of a key, read with a quorum.
    pub fn value(&self, key: &str) -> Result<String, LabError> {
        let response = self.get(&format!("/v2/keys{key}?quorum=true"))?;
        let json = response.json()?;
        json["node"]["value"].as_str().map(str::to_owned).ok_or_else(|| response.unexpected())
    }

    pub fn set(&self, key: &str, value: &str) -> Result<(), LabError> {
        let path = format!("/v2/keys{key}");
        let form = format!("value={}", escaped(value));
        let body = Some(("application/x-www-form-urlencoded", form.as_str()));
        let response = self.ask(&Request { method: "PUT", path: &path, body }, self.limit)?;
        response.json().map(drop)
    }

    /// Returns all keys below a directory with their values. Empty if there is no such directory.
    pub fn below(&self, folder: &str) -> Result<BTreeMap<String, String>, LabError> {
        let response = self.get(&format!("/v2/keys{folder}?recursive=true&quorum=true"))?;
        let mut found = BTreeMap::new();
        if response.status != 404 {
            collect_keys(&response.json()?["node"], &mut found);
        }
        Ok(found)
    }

    /// Returns the current index of the store.
    pub fn index(&self) -> Result<u64, LabError> {
        let response = self.get("/v2/keys/")?;
        let index = response.header("X-Etcd-Index").and_then(|index| index.parse().ok());
        index.ok_or_else(|| response.unexpected())
    }

    /// Waits for the next event below a directory, from an index on.
    pub fn watch(&self, folder: &str, from: u64, limit: Duration) -> Result<Event, LabError> {
        let path = format!("/v2/keys{folder}?wait=true&recursive=true&waitIndex={from}");
        let response = self.ask(&Request { method: "GET", path: &path, body: None }, limit)?;
        let json = response.json()?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let index = json["node"]["modifiedIndex"].as_u64().ok_or_else(|| response.unexpected())?;
        Ok(Event { action: text(&json["action"]), key: text(&json["node"]["key"]), index })
    }

    fn get(&self, path: &str) -> Result<HttpResponse, LabError> {
        self.ask(&Request { method: "GET", path, body: None }, self.limit)
    }

    fn ask(&self, request: &Request<'_>, limit: Duration) -> Result<HttpResponse, LabError> {
        match (self.net, self.credentials) {
            (Some(net), Some(own)) => http::ask_encrypted(net, self.server, own, request, limit),
            (Some(net), None) => http::ask(net, self.server, request, limit),
            (None, _) => http::ask_local(self.server, request, limit),
        }
    }
}

fn member(json: &Value) -> Member {
    let text = |name: &str| json[name].as_str().unwrap_or_default().to_owned();
    let list = |name: &str| {
        let urls = json[name].as_array().map_or_default(Vec::as_slice);
        urls.iter().filter_map(|url| url.as_str().map(str::to_owned)).collect()
    };
    Member {
        id: text("id"),
        name: text("name"),
        peer_urls: list("peerURLs"),
        client_urls: list("clientURLs"),
    }
}

fn collect_keys(node: &Value, found: &mut BTreeMap<String, String>) {
    if let (Some(key), Some(value)) = (node["key"].as_str(), node["value"].as_str()) {
        found.insert(key.to_owned(), value.to_owned());
    }
    for child in node["nodes"].as_array().into_iter().flatten() {
        collect_keys(child, found);
    }
}

/// Encodes a value for a form.
fn escaped(value: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let write =
        |byte| if plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    value.bytes().map(write).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_collected_from_all_depths() {
        let node = serde_json::json!({ "key": "/a", "dir": true, "nodes": [
            { "key": "/a/x", "value": "1" },
            { "key": "/a/b", "dir": true, "nodes": [{ "key": "/a/b/y", "value": "2" }] },
        ]});
        let mut found = BTreeMap::new();
        collect_keys(&node, &mut found);
        let found: Vec<_> = found.iter().map(|(key, value)| format!("{key}={value}")).collect();
        assert_eq!(found, ["/a/b/y=2", "/a/x=1"]);
    }

    #[test]
    fn value_is_escaped_for_a_form() {
        assert_eq!(escaped("a b&c=ä"), "a%20b%26c%3D%C3%A4");
    }
}
