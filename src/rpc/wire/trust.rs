//! Keys, files and messages by which a cluster knows its workers and people. `docs/formats/trust.md` describes
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::balancers;
use crate::wire::prefixes::SERVICES;
use base::net::tls::{Authority, Holder, Issued, Role, RoleHolder, Secret};
use base::sha256::Sha256;

/// Directory of the [`Client`] records, by machine id or name.
pub const CLIENTS: &str = "/_corebox/trust/clients";
/// Directory of the [`TokenRecord`]s, by id.
pub const TOKENS: &str = "/_corebox/trust/tokens";
/// Directory of the [`Report`](super::report::Report)s, by machine id.
pub const REPORTS: &str = "/_corebox/trust/reports";
/// Key with the last [`Rotation`].
pub const ROTATION: &str = "/_corebox/trust/rotation";
/// Key that exists once the store has served only TLS. A restored backup then never opens it again.
pub const SECURED: &str = "/_corebox/trust/secured";
/// Longest time after which the access of a person may end, in seconds: ten years.
pub const AGE_SECONDS_MAX: u64 = 3_660 * 24 * 3_600;
/// Key with the [`ClusterIdentity`].
pub const IDENTITY: &str = "/_corebox/trust/identity";
/// Key with the [`Prefixes`] of workers.
pub const PREFIXES: &str = "/_corebox/trust/prefixes";
/// Directory of the sealed secrets of units.
pub const SECRETS: &str = "/_corebox/secrets";
/// Name of the secret with which the names of the stacks' secrets are derived.
pub const COMPOSE_SALT: &str = "compose-salt";
/// Name of the secret with the [`seal_key`]s of ended secrets, as a list of JSON. It exists from the end of a
/// rotation until the owner confirms a new copy of the cluster's directory.
pub const FORMER_SEAL_KEYS: &str = "corebox-former-keys";

/// Directory of the [`Grant`]s below that of fleet, by machine id.
pub const GRANTS: &str = "_grants";

/// Directory of the open [`NodeRequest`]s, by machine id.
pub const NODE_REQUESTS: &str = "/_corebox/kubernetes/requests";
/// Directory of the answers to them.
pub const NODE_ANSWERS: &str = "/_corebox/kubernetes/issued";

/// File of a machine with `tls-secret` that has the CAs of certificates with a role.
pub const ROLE_AUTHORITIES: &str = "/run/corebox/tls/clients-ca.pem";
/// Name in the certificate of the cluster's owner. It is the store's user with all rights.
pub const OWNER: &str = "root";
/// Name in the certificate of vulcand on members.
pub const MEMBER_BALANCER: &str = "balancer";

/// Largest secret of a unit, in bytes.
pub const SECRET_BYTES_MAX: usize = 64 << 10;
/// Longest value that a worker may write, in bytes.
pub const WORKER_VALUE_BYTES_MAX: usize = 16 << 10;
/// Largest limit of a token's uses. Its record lists the machines.
pub const USES_MAX: usize = 1_000;

/// Sentence for the operator while the former secret still opens the cluster.
pub const ROTATING: &str =
    "the cluster's secret is being rotated; `corebox cluster rotate --finish` ends that";

/// Path of the API on the client port.
pub const API: &str = "/corebox/v1/";

/// Call of the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// [`Join`] gives [`Certified`].
    Join,
    /// A worker has started with these addresses, and gets the metadata of its token again.
    Return,
    /// [`NewToken`] gives the token.
    NewToken,
    /// [`NewPerson`] gives [`Certified`].
    NewPerson,
    /// Gives the [`MemberStatus`] once the member has applied all revocations.
    Sync,
    /// Gives the [`MemberStatus`], also without a quorum.
    Status,
    /// Takes a value in Base64.
    SetSecret,
    /// Gives a value in Base64.
    GetSecret,
}

impl Call {
    /// All calls, each with its method and its path below [`API`]. A name follows a path that ends in `/`.
    pub const ALL: [(Self, &str, &str); 8] = [
        (Self::Join, "POST", "join"),
        (Self::Return, "POST", "return"),
        (Self::NewToken, "POST", "tokens"),
        (Self::NewPerson, "PUT", "people/"),
        (Self::Sync, "POST", "sync"),
        (Self::Status, "GET", "status"),
        (Self::SetSecret, "PUT", "secrets/"),
        (Self::GetSecret, "GET", "secrets/"),
    ];

    /// Parses a request. Returns the call and the name in its path.
    pub fn parse<'a>(method: &str, path: &'a str) -> Option<(Self, &'a str)> {
        let path = path.strip_prefix(API)?;
        Self::ALL.into_iter().filter(|row| row.1 == method).find_map(|(call, _, start)| {
            let name = path.strip_prefix(start)?;
            (name.is_empty() != start.ends_with('/')).then_some((call, name))
        })
    }
}

/// Returns `true` for a machine id.
pub fn is_machine_id(text: &str) -> bool {
    is_digits(text, 32)
}

/// Returns `true` for a name that only the secret can certify. No record counts for it, so none locks the owner out.
pub fn is_of_secret(name: &str) -> bool {
    [OWNER, MEMBER_BALANCER].contains(&name)
}

fn is_digits(text: &str, count: usize) -> bool {
    text.len() == count && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns the fingerprint of the CA that follows from a secret. It identifies the secret.
pub fn fingerprint(secret: &Secret) -> io::Result<String> {
    Ok(Holder::parse(&secret.authority()?.1.certificate)?.fingerprint())
}

/// Returns the fingerprints of the CAs in a text of PEM.
pub fn fingerprints(authorities: &str) -> BTreeSet<String> {
    let each = authorities.split_inclusive("-----END CERTIFICATE-----");
    each.filter_map(|one| Some(Holder::parse(one.trim_start()).ok()?.fingerprint())).collect()
}

/// Returns the key that seals the secrets of units.
pub fn seal_key(secret: &Secret) -> [u8; 32] {
    secret.bytes("unit secrets")
}

/// Returns a text that identifies a [`seal_key`], and tells nothing about it.
pub fn seal_key_id(key: &[u8; 32]) -> String {
    hex::encode(Secret::new(&hex::encode(key)).bytes("id of a seal key"))
}

/// Returns `true` for the name of a secret that the cluster keeps for itself.
pub fn is_cluster_secret(name: &str) -> bool {
    [balancers::SEAL_KEY, COMPOSE_SALT].contains(&name) || name.starts_with("corebox-")
}

/// Token by which a machine joins: `corebox1.AUTHORITY.ID.SECRET`.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// Fingerprint of the cluster's CA. The machine checks it before it sends the rest.
    pub authority: String,
    pub id: String,
    secret: String,
}

/// Error for a text that is not a token. It does not repeat the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the token is incomplete or damaged; `corebox token new` prints one")]
pub struct BadToken;

impl Token {
    /// Makes a token from 36 random bytes.
    pub fn new(authority: String, id: [u8; 4], secret: [u8; 32]) -> Self {
        Self { authority, id: hex::encode(id), secret: hex::encode(secret) }
    }

    /// Returns the token that follows from a cluster's secret, so that it is known before any machine runs.
    pub fn first(secret: &Secret) -> io::Result<Self> {
        let [a, b, c, d, ..] = secret.bytes("id of the first token");
        Ok(Self::new(fingerprint(secret)?, [a, b, c, d], secret.bytes("first token")))
    }

    /// Returns the hash for its record. Without the salt nobody can write a valid record.
    pub fn hash(&self, salt: &str) -> String {
        hex::encode(Sha256::digest(format!("{salt}.{}", self.text())))
    }

    /// Returns the text, with the secret.
    pub fn text(&self) -> String {
        format!("corebox1.{}.{}.{}", self.authority, self.id, self.secret)
    }
}

impl FromStr for Token {
    type Err = BadToken;

    fn from_str(text: &str) -> Result<Self, BadToken> {
        match text.trim().split('.').collect::<Vec<_>>()[..] {
            ["corebox1", authority, id, secret]
                if is_digits(authority, 64) && is_digits(id, 8) && is_digits(secret, 64) =>
            {
                Ok(Self { authority: authority.into(), id: id.into(), secret: secret.into() })
            }
            _ => Err(BadToken),
        }
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Record of a token. The key has the token's TTL. The first token is valid while it has no record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TokenRecord {
    /// [`Token::hash`]; empty for the revoked first token.
    pub hash: String,
    /// Number of machines that may join.
    pub uses: Option<usize>,
    /// Those that have, if their number has a limit.
    pub used_by: BTreeSet<String>,
    /// fleet's metadata for its machines.
    pub metadata: BTreeMap<String, String>,
    /// Name of the admin who has made it; empty if that is unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub author: String,
}

impl TokenRecord {
    /// Returns `true` if so many more machines may join.
    pub fn has_uses_for(&self, machines: usize) -> bool {
        self.uses.is_none_or(|uses| self.used_by.len() + machines <= uses)
    }
}

/// Record of a worker or a person. A certificate without a record is valid, since the store may be from a
/// backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Client {
    /// The only valid public keys of this name, by role. A revoked client has none.
    pub keys: BTreeMap<Role, String>,
    /// Certificates of these keys from the CA of a rotation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub renewed: Option<Certified>,
    /// Use of those by a person.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub renewal: Option<Renewal>,
    /// Name of the admin who has given the access, or has made the token of a worker; empty if that is unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub author: String,
    /// Unix time at which it got its certificates.
    pub since: u64,
    /// Unix time at which they end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    /// `true` if the store had lost the record, and has the keys from connections. One of a worker may still be missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_rebuilt: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hostname: String,
    /// Addresses that a worker had when it joined.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub addresses: BTreeSet<IpAddr>,
    /// Id of a worker's token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token: String,
    /// Metadata of that token.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
}

/// Fate of the certificate that a rotation has left for a person.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Renewal {
    /// A member has seen it in a connection.
    Taken,
    /// The rotation has finished before that.
    Missed,
}

impl Client {
    /// Returns `true` if a person shows the certificate of the last rotation for the first time.
    pub fn is_refreshed_by(&self, holder: &RoleHolder) -> bool {
        let renewed = || Holder::parse(self.renewed.as_ref()?.certificates.get(&holder.role)?).ok();
        holder.role.is_of_person()
            && self.renewal != Some(Renewal::Taken)
            && renewed().is_some_and(|own| own.issuer == holder.issuer)
    }

    /// Returns `true` if a member can have issued these keys for a name, and they are not revoked.
    pub fn is_valid(&self, name: &str) -> bool {
        match self.keys.keys().collect::<Vec<_>>()[..] {
            [Role::Worker, Role::Balancer] => is_machine_id(name),
            [Role::Worker] => is_machine_id(name) && self.is_rebuilt,
            [role] if role.is_of_person() => !is_machine_id(name) && !is_of_secret(name),
            _ => false,
        }
    }

    /// Returns `true` for a worker whose token lets it serve sites.
    pub fn is_balancer(&self) -> bool {
        self.metadata.get("balancer").is_some_and(|value| value == "true")
    }

    /// Returns `true` if its certificates have ended at a Unix time.
    pub fn has_expired(&self, now: u64) -> bool {
        self.expires.is_some_and(|end| end <= now)
    }

    /// Returns `true` if the record still lacks the key of this role.
    pub fn awaits(&self, role: Role) -> bool {
        let of_machine = |role: &Role| matches!(role, Role::Worker | Role::Balancer);
        self.is_rebuilt
            && of_machine(&role)
            && self.keys.keys().any(of_machine)
            && !self.keys.contains_key(&role)
    }

    /// Returns `true` if the record refuses a certificate at a Unix time.
    pub fn refuses(&self, holder: &RoleHolder, now: u64) -> bool {
        let is_known = self.keys.get(&holder.role) == Some(&holder.public_key);
        self.has_expired(now) || !(is_known || self.awaits(holder.role))
    }
}

/// Identity of a cluster. The store writes it once, so it outlasts rotations, recoveries and restores.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterIdentity {
    /// [`cluster_id`] of the secret that it had then.
    pub id: String,
    /// Unix time of its founding, which tells it from an empty cluster with the same secret. 0 if that is unknown.
    pub founded: u64,
}

/// Returns the id of a cluster whose secret has this fingerprint.
pub fn cluster_id(fingerprint: &str) -> String {
    format!("{fingerprint:.16}")
}

/// Change of a cluster's secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// Fingerprint of the new secret.
    pub to: String,
    pub step: Step,
}

/// Step of a rotation. Each begins when all machines have taken the one before.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Step {
    /// Both CAs are trusted, and the old certificates are shown.
    #[default]
    Prepared,
    /// Both are trusted, and the new certificates are shown.
    Switched,
    /// Only the new CA is trusted.
    Finished,
}

/// Further keys of both APIs that workers may use: for each prefix, `true` if they may write too.
pub type Prefixes = BTreeMap<String, bool>;

/// Returns `true` if a prefix covers keys of the system, or lies among them. It then allows nothing.
pub fn is_reserved(prefix: &str) -> bool {
    let system = ["/_core", "/coreos.com", "/registry", "/vulcand", SERVICES, balancers::PREFIX];
    system.iter().any(|own| own.starts_with(prefix) || prefix.starts_with(own))
}

/// Units that fleet's engine has assigned to a worker, with their secrets and listings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grant {
    pub units: BTreeSet<String>,
    /// Names of their secrets.
    pub secrets: BTreeSet<String>,
    /// Their keys below [`SERVICES`], by path.
    pub listings: BTreeMap<String, Listing>,
    /// Digests of their images, of those that the members keep.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub images: BTreeSet<String>,
    /// Names in their `Networks=`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub networks: BTreeSet<String>,
}

/// The parts of an [`Entry`](super::services::Entry) that come from the unit file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    pub unit: String,
    pub port: Option<u16>,
    pub route: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frontend: Option<Box<balancers::Frontend>>,
}

/// Request of a machine to join.
#[derive(Clone, Serialize, Deserialize)]
pub struct Join {
    pub token: String,
    pub id: String,
    pub hostname: String,
    pub addresses: BTreeSet<IpAddr>,
    /// Public keys of the worker and of its balancer.
    pub keys: BTreeMap<Role, String>,
}

impl fmt::Debug for Join {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Join").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Certificates of a client, in PEM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certified {
    /// CA of the members.
    pub authority: String,
    pub certificates: BTreeMap<Role, String>,
}

impl Certified {
    /// Certifies the keys of a client. `authority` is the CA of the members.
    pub fn issue(
        issuer: &Authority,
        authority: String,
        name: &str,
        Client { keys, expires, .. }: &Client,
    ) -> io::Result<Self> {
        let certify = |key, role| issuer.certify_until(key, name, role, *expires);
        let each = keys.iter().map(|(role, key)| Ok((*role, certify(key, *role)?)));
        Ok(Self { authority, certificates: each.collect::<io::Result<_>>()? })
    }
}

/// Request of a worker for its certificates as a node of Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRequest {
    pub name: String,
    pub address: Ipv4Addr,
    /// Its key for the store.
    pub public_key: String,
}

/// Request for a token.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NewToken {
    /// Time to live, in seconds.
    pub ttl: Option<u64>,
    pub uses: Option<usize>,
    pub metadata: BTreeMap<String, String>,
}

/// Request for the certificate of a person.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NewPerson {
    pub role: Role,
    pub public_key: String,
    /// Unix time of its end.
    #[serde(default)]
    pub expires: Option<u64>,
}

/// State of one member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a key of the format")]
pub struct MemberStatus {
    /// Its id, in hexadecimal digits.
    pub member: String,
    /// Id of the first token.
    pub first_token: String,
    /// Its step in a rotation, if its config has two secrets.
    pub rotation: Option<Rotation>,
    /// `true` while it also serves clients without TLS.
    pub is_open: bool,
    /// Those of the last minutes.
    pub plain_clients: Vec<IpAddr>,
    /// `true` if there were none for long enough.
    pub is_quiet: bool,
    /// Id of its machine.
    pub machine: String,
    /// Number of members that the cluster should have; 0 if it does not know.
    pub wanted: usize,
    pub cluster: Option<ClusterIdentity>,
    /// `true` if the cluster may have lost records, since it comes from a recovery or a backup.
    pub is_restored: bool,
    /// `true` if it knows the role `deploy`.
    pub deploys: bool,
}

/// File `trust.json` of a member: the parts of the cluster's secret that the store needs.
#[derive(Clone, Serialize, Deserialize)]
pub struct MemberKeys {
    /// Keys for the secrets of units. The first one seals.
    pub secret_keys: Vec<[u8; 32]>,
    /// Salt of [`Token::hash`].
    pub token_salt: String,
    pub first_token: String,
    /// CA of the members, in PEM.
    pub authority: String,
    /// CA of the certificates with a role.
    pub role_authority: Issued,
    pub rotation: Option<Rotation>,
}

impl MemberKeys {
    pub fn of(secret: &Secret) -> io::Result<Self> {
        Ok(Self {
            secret_keys: vec![seal_key(secret)],
            token_salt: hex::encode(secret.bytes("tokens")),
            first_token: Token::first(secret)?.text(),
            authority: secret.authority()?.1.certificate,
            role_authority: secret.role_authority()?.1,
            rotation: None,
        })
    }

    /// Returns `true` while the former secret still opens the cluster.
    pub fn is_rotating(&self) -> bool {
        self.rotation.as_ref().is_some_and(|rotation| rotation.step < Step::Finished)
    }
}

impl fmt::Debug for MemberKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberKeys").field("rotation", &self.rotation).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_read_only_whole() {
        let token = Token::first(&Secret::new("a")).unwrap();
        let text = token.text();
        assert_eq!(format!(" {text}\n").parse(), Ok(token.clone()));
        for end in 0..text.len() {
            assert_eq!(text[..end].parse::<Token>(), Err(BadToken), "{end}");
        }
        assert_eq!(format!("{text}.a").parse::<Token>(), Err(BadToken));
        assert!(!format!("{token:?}").contains(&token.secret));
    }

    #[test]
    fn only_calls_with_a_name_take_one() {
        assert_eq!(Call::parse("GET", "/corebox/v1/secrets/db"), Some((Call::GetSecret, "db")));
        assert_eq!(Call::parse("POST", "/corebox/v1/join"), Some((Call::Join, "")));
        for (method, path) in [("GET", "secrets/"), ("POST", "joined"), ("GET", "join")] {
            assert_eq!(Call::parse(method, &format!("{API}{path}")), None, "{path}");
        }
    }
}
