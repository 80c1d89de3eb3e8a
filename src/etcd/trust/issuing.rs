//! Gives out tokens, and certificates for workers and people.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::{Value, json};

use crate::trust::rights::Stored;
use crate::trust::{Refusal, Trust, refused};
use base::cli::context::{NAME_RULE, is_name};
use base::clock::Clock as _;
use base::net::tls::{Authority, Role, RoleHolder};
use base::random;
use rpc::wire::prefixes::FLEET;
use rpc::wire::report::Report;
use rpc::wire::trust::{
    BadToken, CLIENTS, Certified, Client, Join, MemberKeys, NewPerson, NewToken, OWNER, REPORTS,
    ROTATING, Renewal, TOKENS, Token, TokenRecord, USES_MAX, is_machine_id, is_of_secret,
};
use store::tree_v2::Depth;
use store::{Compare, Expect};

/// Addresses that a machine may join with.
const ADDRESSES_MAX: usize = 16;
/// Keys of a token's metadata.
const METADATA_MAX: usize = 32;
/// Attempts to count a use of a token that other members count too.
const ATTEMPTS_MAX: usize = 50;

const REMEDY: &str = "`corebox reset` gives this machine a new id";

/// Admin who gives access.
struct Author {
    name: String,
    /// Unix time at which its own access ends.
    end: Option<u64>,
}

fn earlier(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    one.into_iter().chain(other).min()
}

impl Trust {
    /// Returns the author of a call. A client without a role has the secret.
    fn author(&self, admin: Option<&RoleHolder>) -> Author {
        let Some(admin) = admin.filter(|admin| !is_of_secret(&admin.name)) else {
            return Author { name: OWNER.to_owned(), end: None };
        };
        // A certificate ends only with a whole day.
        let record = self.document::<Client>(&format!("{CLIENTS}/{}", admin.name));
        let end = record.and_then(|record| record.expires).or(self.end_of(admin));
        Author { name: admin.name.clone(), end }
    }

    pub(crate) async fn new_token(
        &self,
        admin: Option<&RoleHolder>,
        NewToken { ttl, uses, metadata }: NewToken,
    ) -> Result<String, Refusal> {
        let keys = self.settled_keys().await?;
        if ttl == Some(0) || uses.is_some_and(|uses| !(1..=USES_MAX).contains(&uses)) {
            return refused(format!(
                "a token needs a TTL of a second or more, and 1 to {USES_MAX} uses"
            ));
        }
        if metadata.len() > METADATA_MAX || !metadata.keys().all(|key| is_name(key)) {
            return refused(format!(
                "a token has up to {METADATA_MAX} keys of metadata, and {NAME_RULE}"
            ));
        }

        let Author { name: author, end } = self.author(admin);
        let ttl = earlier(ttl, end.map(|end| end.saturating_sub(self.now()).max(1)));
        let token = Token::new(first_token(&keys)?.authority, random::secret(), random::secret());
        let record = TokenRecord {
            hash: token.hash(&keys.token_salt),
            uses,
            metadata,
            author,
            ..TokenRecord::default()
        };
        if self
            .put(format!("{TOKENS}/{}", token.id), json!(record).to_string(), ttl, Expect::Absent)
            .await?
        {
            Ok(token.text())
        } else {
            Err(Refusal::Transient("the id of the token is taken".to_owned()))
        }
    }

    pub(crate) async fn new_person(
        &self,
        admin: Option<&RoleHolder>,
        name: &str,
        person: NewPerson,
    ) -> Result<Certified, Refusal> {
        let keys = self.settled_keys().await?;
        if !is_name(name) || is_machine_id(name) || is_of_secret(name) {
            return refused(format!(
                "`{name}` cannot name a person: {NAME_RULE}; some are reserved"
            ));
        }
        if !person.role.is_of_person() {
            return refused("a person is `admin`, `deploy` or `read-only`");
        }

        let Author { name: author, end } = self.author(admin);
        let client = Client {
            keys: [(person.role, person.public_key)].into(),
            since: self.now(),
            expires: earlier(person.expires, end),
            author,
            ..Client::default()
        };
        let certified = certify(&keys, name, &client)?;
        let path = format!("{CLIENTS}/{name}");
        let old = self.stored(&path);
        let known = old.as_ref().and_then(Stored::parsed::<Client>);
        if old.is_some() && known.is_none() {
            return refused(format!("`{path}` is damaged, or of a later version"));
        }

        let has_access =
            |it: &Client| !it.has_expired(self.now()) && it.renewal != Some(Renewal::Missed);
        let known = known.filter(has_access).unwrap_or_default().keys;
        let expect = old.map_or(Expect::Absent, |old| at_index(old.index));
        if known == client.keys
            || (known.is_empty() && self.put(path, json!(client).to_string(), None, expect).await?)
        {
            Ok(certified)
        } else {
            refused(format!("`{name}` has access already; `corebox access revoke {name}` ends it"))
        }
    }

    /// Lets a machine join. With the same id and keys it may do so again.
    pub(crate) async fn join(
        &self,
        join: Join,
        from: Option<IpAddr>,
    ) -> Result<Certified, Refusal> {
        let Join { token, id, hostname, mut addresses, keys: public_keys } = join;
        let token: Token =
            token.parse().map_err(|error: BadToken| Refusal::Final(error.to_string()))?;
        if !is_machine_id(&id)
            || !public_keys.keys().eq(&[Role::Worker, Role::Balancer])
            || addresses.len() > ADDRESSES_MAX
        {
            return refused("the request is not that of a machine");
        }
        let keys = self.current_keys().await?;
        let record = self.token(&token, &keys, &id)?;
        let is_known = self.check_id(&id, &public_keys, from)?;
        let client = Client { keys: public_keys, ..Client::default() };
        let certified = certify(&keys, &id, &client)?;
        if record.uses.is_some() {
            self.count_use(&token, &keys, &id).await?;
        }
        if !is_known {
            addresses.retain(|address| {
                Some(*address) != from && is_routable(address) && !self.is_taken(*address, from)
            });
            addresses.extend(from);
            let client = Client {
                since: self.now(),
                hostname: Some(hostname).filter(|name| is_name(name)).unwrap_or_default(),
                addresses,
                token: token.id,
                metadata: record.metadata,
                author: record.author,
                ..client
            };
            if !self
                .put(format!("{CLIENTS}/{id}"), json!(client).to_string(), None, Expect::Absent)
                .await?
            {
                return Err(Refusal::Transient(
                    "another machine has just joined with this id".to_owned(),
                ));
            }
            tracing::info!(
                machine = id,
                hostname = client.hostname,
                token = client.token,
                "worker joined"
            );
        }
        self.restore_metadata(&id).await.map(|()| certified)
    }

    /// Tells a copy of a running worker that it is one. The registration of a machine with a new address soon expires.
    pub(crate) async fn welcome_back(
        &self,
        id: &str,
        from: Option<IpAddr>,
        addresses: Vec<IpAddr>,
    ) -> Result<(), Refusal> {
        if let Some(other) =
            self.registered_at(id).filter(|at| Some(*at) != from && !addresses.contains(at))
        {
            return refused(format!(
                "the machine at {other} has the id {id} too; if this is a copy of its disk, {REMEDY}"
            ));
        }
        self.restore_metadata(id).await
    }

    /// Returns the address that fleet has for a machine.
    fn registered_at(&self, id: &str) -> Option<IpAddr> {
        let machine = self.stored(&format!("{FLEET}/machines/{id}/object"))?.parsed::<Value>()?;
        machine["PublicIP"].as_str()?.parse().ok()
    }

    /// Gives a worker the metadata of its token, as an admin would. fleet forgets that of a machine that was
    /// off for long.
    async fn restore_metadata(&self, id: &str) -> Result<(), Refusal> {
        let client =
            self.stored(&format!("{CLIENTS}/{id}")).and_then(|record| record.parsed::<Client>());
        for (key, value) in
            client.unwrap_or_default().metadata.into_iter().filter(|(key, _)| is_name(key))
        {
            let path = format!("{FLEET}/machines/{id}/metadata/{key}");
            if self.stored(&path).is_none() {
                self.put(path, value, None, Expect::Absent).await?;
            }
        }
        Ok(())
    }

    /// Returns the keys, unless the former secret could use what they issue.
    async fn settled_keys(&self) -> Result<MemberKeys, Refusal> {
        let keys = self.current_keys().await?;
        if keys.is_rotating() { refused(ROTATING) } else { Ok(keys) }
    }

    /// Returns the record of a token that a machine may use.
    fn token(&self, token: &Token, keys: &MemberKeys, id: &str) -> Result<TokenRecord, Refusal> {
        // Only hashes are compared, so the time tells nothing about a token.
        let hash = token.hash(&keys.token_salt);
        let record = match self.stored(&format!("{TOKENS}/{}", token.id)) {
            Some(stored) => stored.parsed().unwrap_or_default(),
            None => TokenRecord {
                hash: first_token(keys)?.hash(&keys.token_salt),
                ..TokenRecord::default()
            },
        };
        if record.hash != hash {
            return refused(if keys.is_rotating() {
                ROTATING
            } else {
                "the token is unknown, has expired, or is revoked"
            });
        }
        if !record.has_uses_for(1) && !record.used_by.contains(id) {
            return refused("the token is spent: as many machines as it allows have joined");
        }
        Ok(record)
    }

    async fn count_use(&self, token: &Token, keys: &MemberKeys, id: &str) -> Result<(), Refusal> {
        let _counting = self.counting.lock().await;
        let path = format!("{TOKENS}/{}", token.id);
        for _ in 0..ATTEMPTS_MAX {
            // The index is read first, so it is not newer than the record.
            let stored = self.stored(&path);
            let mut record = self.token(token, keys, id)?;
            let Some(stored) = stored else { break };
            if !record.used_by.insert(id.to_owned())
                || self
                    .put(
                        path.clone(),
                        json!(record).to_string(),
                        stored.ttl,
                        at_index(stored.index),
                    )
                    .await?
            {
                return Ok(());
            }
            self.catch_up().await?;
        }
        Err(Refusal::Transient("too many machines use the token at once".to_owned()))
    }

    /// Refuses the id of another machine. Returns `true` if this one has joined before.
    fn check_id(
        &self,
        id: &str,
        keys: &BTreeMap<Role, String>,
        from: Option<IpAddr>,
    ) -> Result<bool, Refusal> {
        if let Some(record) = self.stored(&format!("{CLIENTS}/{id}")) {
            return match record.parsed::<Client>().unwrap_or_default().keys {
                known if known == *keys => Ok(true),
                known if known.is_empty() => {
                    refused(format!("the machine {id} is revoked; {REMEDY}"))
                }
                _ => refused(format!("another machine has joined with the id {id}; {REMEDY}")),
            };
        }
        // A machine that changes from the secret to a token keeps its id.
        let report =
            self.stored(&format!("{REPORTS}/{id}")).and_then(|stored| stored.parsed::<Report>());
        let mut known = report.as_ref().map(|report| report.addresses.clone());
        if self.stored(&format!("{FLEET}/machines/{id}/object")).is_some() {
            known.get_or_insert_default().extend(self.registered_at(id));
        }
        if known.is_some_and(|known| from.is_none_or(|from| !known.contains(&from))) {
            return refused(format!("a machine at another address has the id {id}; {REMEDY}"));
        }
        Ok(false)
    }

    /// Returns `true` if a machine has an address, and is not the one that was at `from` before a reinstallation.
    fn is_taken(&self, address: IpAddr, from: Option<IpAddr>) -> bool {
        let (now, quoted) = (self.member.clock().now(), format!("\"{address}\""));
        let records = |folder| {
            let found =
                self.member.read(|machine| machine.keys_v2.get(folder, Depth::Children, now).ok());
            let values =
                found.into_iter().flat_map(|found| found.node.nodes).filter_map(|node| node.value);
            values.filter(|value| value.contains(&quoted))
        };
        let workers =
            records(CLIENTS).filter_map(|text| serde_json::from_str::<Client>(&text).ok());
        let workers =
            workers.filter(|worker| !worker.keys.is_empty()).map(|worker| worker.addresses);
        let others = records(REPORTS).filter_map(|text| serde_json::from_str::<Report>(&text).ok());
        let mut all =
            workers.chain(others.filter(|report| report.has_secret).map(|report| report.addresses));
        all.any(|known| known.contains(&address) && from.is_none_or(|from| !known.contains(&from)))
    }

    pub(super) fn now(&self) -> u64 {
        self.member.clock().now().as_secs()
    }
}

pub(super) fn at_index(index: u64) -> Expect {
    Expect::Equal(Compare { value: String::new(), index })
}

pub(super) fn first_token(keys: &MemberKeys) -> Result<Token, Refusal> {
    keys.first_token.parse().map_err(|error: BadToken| Refusal::Transient(error.to_string()))
}

/// Returns `false` for an address that would lead a balancer to itself, or to a cloud's metadata service.
fn is_routable(address: &IpAddr) -> bool {
    let is_link_local = match address.to_canonical() {
        IpAddr::V4(address) => {
            address.is_link_local() || address.is_loopback() || address.is_unspecified()
        }
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

fn certify(keys: &MemberKeys, name: &str, client: &Client) -> Result<Certified, Refusal> {
    let authority = Authority::load(&keys.role_authority)
        .map_err(|error| Refusal::Transient(error.to_string()))?;
    let certified = Certified::issue(&authority, keys.authority.clone(), name, client);
    certified.map_err(|error| Refusal::Final(error.to_string()))
}
