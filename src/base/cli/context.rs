//! Contexts: the clusters that a person uses from this computer.
//!
//! ```text
//!  ~/.config/corebox/current          name of the context in use
//!  ~/.config/corebox/contexts/NAME/   members.json, ca.pem, cert.pem, key.pem, cluster
//! ```

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::cli::environment;
use crate::durable_file::{self, Attributes};
use crate::exit::chain;
use crate::http::client::{HttpClient, Request};
use crate::net::tls::{Issued, TlsFiles, read_key_file};
use crate::url::{Origin, Url};

/// Variable that selects a context.
pub const VARIABLE: &str = "COREBOX_CONTEXT";
/// Client port of a member.
pub const CLIENT_PORT: u16 = 2379;

const MEMBERS: &str = "members.json";
const AUTHORITIES: &str = "ca.pem";
const CERTIFICATE: &str = "cert.pem";
const KEY: &str = "key.pem";
const CLUSTER: &str = "cluster";
/// Longest name of a context, a person or a secret.
const NAME_CHARS_MAX: usize = 64;
/// Description of such a name.
pub const NAME_RULE: &str =
    "a name has up to 64 letters, digits, `.`, `_` and `-`, and begins with a letter or a digit";

/// Returns `true` for a name that follows [`NAME_RULE`]. It is safe in paths, keys and unit files.
pub fn is_name(name: &str) -> bool {
    name.len() <= NAME_CHARS_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Returns the client URL of a member at `HOST` or `HOST:PORT`.
pub fn member_url(host: &str) -> Option<Url> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte);
    if host.is_empty() || !host.bytes().all(is_plain) {
        return None;
    }
    let authority = if host.parse::<std::net::Ipv6Addr>().is_ok() {
        format!("[{host}]:{CLIENT_PORT}")
    } else if host.contains(':') && !host.ends_with(']') {
        host.to_owned()
    } else {
        format!("{host}:{CLIENT_PORT}")
    };
    format!("https://{authority}").parse().ok()
}

/// Returns the members through which ssh may reach a machine with a private address. There are none if this computer
/// reaches the store at a private address, or on loopback.
pub fn jump_hosts(endpoints: &[Url], machine: &str) -> Vec<String> {
    let hosts = endpoints.iter().map(|url| url.origin.server_name());
    let is_inside = |url: &Url| url.origin.is_loopback() || is_private(url.origin.server_name());
    if is_private(machine) && !endpoints.iter().any(is_inside) {
        hosts.map(str::to_owned).collect()
    } else {
        Vec::new()
    }
}

fn is_private(host: &str) -> bool {
    host.parse().is_ok_and(crate::interfaces::is_private)
}

/// Way to the members of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Members {
    /// Hosts, each with its client port if that is another one than 2379.
    pub hosts: Vec<String>,
    /// Discovery URL, which lists them while no host is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub discovery: Option<String>,
}

impl Members {
    /// Returns the members at these client URLs. Those on loopback are left out, unless there are no others.
    pub fn at(urls: &[String]) -> Self {
        let urls = urls.iter();
        let mut origins: Vec<_> =
            urls.filter_map(|url| Some(url.parse::<Url>().ok()?.origin)).collect();
        if !origins.iter().all(Origin::is_loopback) {
            origins.retain(|origin| !origin.is_loopback());
        }
        let host = |origin: &Origin| match origin {
            Origin::Tcp { host, port: CLIENT_PORT, .. } => Some(host.clone()),
            Origin::Tcp { .. } => Some(origin.host_header()),
            Origin::Unix { .. } => None,
        };
        Self { hosts: origins.iter().filter_map(host).collect(), discovery: None }
    }

    /// Returns the client URLs of the known hosts.
    pub fn urls(&self) -> Vec<Url> {
        self.hosts.iter().filter_map(|host| member_url(host)).collect()
    }

    /// Returns the client URLs, from the discovery service if no host is known. The service needs no trust,
    /// because each member proves its cluster.
    pub async fn find(&self, http: &HttpClient) -> io::Result<Vec<Url>> {
        let Some(text) = self.discovery.as_ref().filter(|_| self.hosts.is_empty()) else {
            return Ok(self.urls());
        };
        let url: Url = text.parse().map_err(io::Error::other)?;
        let answer = http.call(&url.origin, Request::get(url.target)).await;
        let answer = answer.map_err(|error| {
            io::Error::other(format!("cannot ask the discovery service: {}", chain(&error)))
        })?;
        let found = registered(&answer.body);
        if found.is_empty() {
            let why = format!("the discovery service lists no member yet ({})", answer.status);
            return Err(io::Error::other(why));
        }
        Ok(found)
    }
}

/// Returns the client URLs of the members in a listing of the discovery service.
fn registered(listing: &[u8]) -> Vec<Url> {
    let listing: serde_json::Value = serde_json::from_slice(listing).unwrap_or_default();
    let mut nodes: Vec<_> = listing["node"]["nodes"].as_array().into_iter().flatten().collect();
    nodes.sort_by_key(|node| node["createdIndex"].as_u64());
    let member = |node: &serde_json::Value| {
        let (_, url) = node["value"].as_str()?.split(',').next()?.split_once('=')?;
        member_url(url.parse::<Url>().ok()?.origin.server_name())
    };
    nodes.into_iter().filter_map(member).collect()
}

/// All that a context has. `corebox context export` prints it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    pub members: Members,
    /// CAs of the members, in PEM.
    pub authorities: String,
    pub own: Issued,
}

/// Directory with the contexts of this user.
#[derive(Debug, Clone)]
pub struct Contexts(PathBuf);

impl Contexts {
    /// Returns the directory below `XDG_CONFIG_HOME`, or below the home directory.
    pub fn of_user() -> io::Result<Self> {
        let config = environment::variable("XDG_CONFIG_HOME").map(PathBuf::from);
        let config =
            config.or_else(|| Some(Path::new(&environment::variable("HOME")?).join(".config")));
        let config = config.ok_or_else(|| io::Error::other("contexts need the variable `HOME`"))?;
        Ok(Self(config.join("corebox")))
    }

    /// Returns another directory of this kind.
    pub fn at(folder: &Path) -> Self {
        Self(folder.to_owned())
    }

    /// Returns the names, sorted.
    pub fn names(&self) -> Vec<String> {
        let paths = crate::directory::list(&self.0.join("contexts")).unwrap_or_default();
        let complete = paths.iter().filter(|path| path.join(MEMBERS).exists());
        complete.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect()
    }

    /// Returns the name of the context that the variable selects, or else of the current one.
    pub fn in_use(&self) -> Option<String> {
        environment::variable(VARIABLE).or_else(|| self.current())
    }

    /// Returns the name of the current context.
    pub fn current(&self) -> Option<String> {
        let text = std::fs::read_to_string(self.0.join("current")).ok()?;
        Some(text.trim().to_owned()).filter(|name| !name.is_empty())
    }

    /// Makes a context the current one, or none.
    pub fn select(&self, context: Option<&Context>) -> io::Result<()> {
        write(&self.0.join("current"), context.map_or("", |context| &context.name))
    }

    /// Reads a context.
    pub fn open(&self, name: &str) -> io::Result<Context> {
        let folder = self.folder(name)?;
        let text = read_key_file(&folder.join(MEMBERS)).map_err(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                return error;
            }
            let why = format!("there is no context `{name}`; `corebox context list` lists them");
            io::Error::new(error.kind(), why)
        })?;
        let members = serde_json::from_slice(&text).map_err(|error| {
            io::Error::other(format!("`{}` is damaged: {error}", folder.join(MEMBERS).display()))
        })?;
        Ok(Context { name: name.to_owned(), members, folder })
    }

    /// Creates or replaces a context.
    pub fn save(&self, name: &str, access: &Access) -> io::Result<Context> {
        let folder = self.folder(name)?;
        write(&folder.join(AUTHORITIES), &access.authorities)?;
        write(&folder.join(KEY), &access.own.key)?;
        write(&folder.join(CERTIFICATE), &access.own.certificate)?;
        let context = Context { name: name.to_owned(), members: access.members.clone(), folder };
        // This file comes last, because it marks a complete context.
        context.save_members().map(|()| context)
    }

    fn folder(&self, name: &str) -> io::Result<PathBuf> {
        if !is_name(name) {
            return Err(io::Error::other(format!("`{name}` cannot name a context: {NAME_RULE}")));
        }
        Ok(self.0.join("contexts").join(name))
    }
}

/// A context on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Context {
    pub name: String,
    pub members: Members,
    folder: PathBuf,
}

impl Context {
    /// Returns the paths of its files.
    pub fn tls(&self) -> TlsFiles {
        let [authorities, certificate, key] = [AUTHORITIES, CERTIFICATE, KEY]
            .map(|name| Some(self.folder.join(name).to_string_lossy().into_owned()));
        TlsFiles { authorities, certificate, key }
    }

    /// Reads its files.
    pub fn access(&self) -> io::Result<Access> {
        let text = |name| {
            String::from_utf8(read_key_file(&self.folder.join(name))?).map_err(io::Error::other)
        };
        Ok(Access {
            members: self.members.clone(),
            authorities: text(AUTHORITIES)?,
            own: Issued { certificate: text(CERTIFICATE)?, key: text(KEY)? },
        })
    }

    /// Returns the identity of the cluster that it has seen.
    pub fn cluster<T: serde::de::DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(&read_key_file(&self.folder.join(CLUSTER)).ok()?).ok()
    }

    /// Remembers the identity of its cluster.
    pub fn save_cluster(&self, identity: &impl Serialize) -> io::Result<()> {
        write(&self.folder.join(CLUSTER), &format!("{}\n", serde_json::json!(identity)))
    }

    /// Writes its members.
    pub fn save_members(&self) -> io::Result<()> {
        write(&self.folder.join(MEMBERS), &format!("{:#}\n", serde_json::json!(self.members)))
    }
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    let written = durable_file::replace(path, text.as_bytes(), Attributes::mode(0o600));
    written.map_err(|error| io::Error::other(chain(&error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_get_the_client_port() {
        for (host, url) in [
            ("10.0.0.1", Some("https://10.0.0.1:2379")),
            ("one.example:12379", Some("https://one.example:12379")),
            ("fd00::1", Some("https://[fd00::1]:2379")),
            ("[fd00::1]", Some("https://[fd00::1]:2379")),
            ("[fd00::1]:1", Some("https://[fd00::1]:1")),
            ("http://one", None),
            ("one two", None),
            ("", None),
        ] {
            assert_eq!(
                member_url(host).map(|url| url.origin.to_string()).as_deref(),
                url,
                "{host}"
            );
        }
    }

    #[test]
    fn discovery_lists_the_first_machines_first() {
        let listing = br#"{"node":{"nodes":[
            {"value":"b=https://10.0.0.2:2380","createdIndex":9},
            {"value":"a=https://10.0.0.1:2380,a=https://10.0.0.1:7001","createdIndex":8},
            {"dir":true}]}}"#;
        let found: Vec<_> = registered(listing).iter().map(|url| url.origin.to_string()).collect();
        assert_eq!(found, ["https://10.0.0.1:2379", "https://10.0.0.2:2379"]);
    }

    #[test]
    fn saved_context_is_listed_and_read_again() {
        let folder = tempfile::tempdir().unwrap();
        let contexts = Contexts::at(folder.path());
        let access = Access {
            members: Members { hosts: vec!["one".to_owned()], discovery: None },
            authorities: "ca".to_owned(),
            own: Issued { certificate: "certificate".to_owned(), key: "key".to_owned() },
        };
        contexts.select(Some(&contexts.save("shop", &access).unwrap())).unwrap();
        assert_eq!(
            (contexts.names(), contexts.current()),
            (vec!["shop".into()], Some("shop".into()))
        );
        assert_eq!(contexts.open("shop").unwrap().access().unwrap(), access);
        assert!(contexts.open("other").unwrap_err().to_string().contains("no context `other`"));
        assert!(contexts.save("../shop", &access).is_err());
    }

    #[test]
    fn only_a_private_machine_behind_public_members_needs_a_jump() {
        let jumps = |member, machine| jump_hosts(&[member_url(member).unwrap()], machine);

        assert_eq!(jumps("203.0.113.5", "10.0.0.7"), ["203.0.113.5"]);
        assert_eq!(jumps("one.example", "100.64.0.7"), ["one.example"]);
        for (member, machine) in
            [("10.0.0.1", "10.0.0.7"), ("127.0.0.1", "10.0.0.7"), ("one.example", "100.128.0.7")]
        {
            assert!(jumps(member, machine).is_empty(), "{member} {machine}");
        }
    }
}
