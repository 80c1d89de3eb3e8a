//! Decides what a client with a role may do. Pure.
//!
//! Everything is refused that no rule allows. Users of either API are checked besides.

use std::sync::Arc;

use serde::de::DeserializeOwned;

use base::clock::Timestamp;
use base::net::tls::{Role, RoleHolder};
use rpc::balancers;
use rpc::wire::calls::{Deployer, ITSELF, Topic};
use rpc::wire::prefixes::{FLEET, KUBERNETES, OF_ACME, SERVICES, VULCAND};
use rpc::wire::settings::{PEOPLE, Person, SETTINGS, Settings};
use rpc::wire::trust::{
    self, CLIENTS, Client, GRANTS, Grant, IDENTITY, MEMBER_BALANCER, PREFIXES, Prefixes, REPORTS,
    ROTATION,
};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::request_op::Request as Op;
use store::auth::Access;
use store::keys_v3::Change;
use store::mvcc::{KeyRange, Snapshot};
use store::tree_v2::{Depth, TreeV2};
use store::{Command, Delete, Put};

/// Longest TTL of a balancer's list, in seconds.
const LIST_TTL_MAX: u64 = 60;

/// Methods of gRPC that need no right, or whose keys are checked. A name that ends in `/` is a whole service.
const METHODS: [&str; 15] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/DeleteRange",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Alarm",
    "/etcdserverpb.Auth/AuthStatus",
    "/etcdserverpb.Auth/Authenticate",
    "/v3electionpb.Election/",
    "/v3lockpb.Lock/",
    "/grpc.health.v1.Health/",
];
/// Pages that every role may read, with those below them.
const PAGES: [&str; 9] = [
    "/v2/members",
    "/v2/machines",
    "/v2/stats",
    "/v2/auth/enable",
    "/version",
    "/metrics",
    "/health",
    "/livez",
    "/readyz",
];

/// Reason for a refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Denied {
    #[error("its role does not allow this")]
    Role,
    #[error("fleet has not assigned this to the machine")]
    NotGranted,
    #[error("this context may not read logs; `corebox access add --logs` makes one that may")]
    NoLogs,
    #[error("the cluster has no record of the stacks that this context may deploy; make it again")]
    NoScope,
    #[error("this context only deploys, and has `deploy`, `ps`, `logs` and the like of `corebox`")]
    OnlyDeploys,
    /// The key is its own, but the value breaks this rule.
    #[error("{0}")]
    Value(&'static str),
    /// The write is for another state of the key, and fails like a comparison.
    #[error("the key has changed")]
    Conflict,
    /// The member cannot know.
    #[error("the member has no quorum")]
    NoQuorum,
}

pub(crate) type Verdict = Result<(), Denied>;

pub(super) const fn require(holds: bool, otherwise: Denied) -> Verdict {
    if holds { Ok(()) } else { Err(otherwise) }
}

/// Returns the rest of a clean path at or below a directory, without the `/` between them.
pub(super) fn below<'a>(path: &'a str, folder: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(folder)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_prefix('/') }
}

/// Returns `true` if a role may call a method of gRPC.
pub(crate) fn allows_method(role: Role, path: &str) -> bool {
    let is_named =
        |name: &&str| if name.ends_with('/') { path.starts_with(name) } else { path == *name };
    role != Role::Joining && METHODS.iter().any(is_named)
}

/// Returns `true` if a role may read a page.
pub(crate) fn allows_page(role: Role, path: &str) -> bool {
    role != Role::Joining && PAGES.iter().any(|page| below(path, page).is_some())
}

/// Value of a v2 key.
#[derive(Debug, Clone)]
pub(super) struct Stored {
    /// Empty for a directory.
    pub(super) value: Arc<str>,
    /// Index of its last change.
    pub(super) index: u64,
    /// Remaining seconds.
    pub(super) ttl: Option<u64>,
}

impl Stored {
    pub(super) fn read(tree: &TreeV2, path: &str, now: Timestamp) -> Option<Self> {
        let node = tree.get(path, Depth::Children, now).ok()?.node;
        let ttl = node.expires.map(|_| node.ttl.max(1).cast_unsigned());
        Some(Self { value: node.value.unwrap_or_default(), index: node.modified, ttl })
    }

    pub(super) fn parsed<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_str(&self.value).ok()
    }
}

/// Write of one v2 key.
#[derive(Debug, Clone, Copy)]
pub(super) enum KeyWrite<'a> {
    Put(&'a Put),
    Delete(&'a Delete),
}

/// Rights of one client, in one state of the store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rights<'a> {
    pub(crate) holder: &'a RoleHolder,
    pub(crate) tree: &'a TreeV2,
    pub(crate) now: Timestamp,
}

impl Rights<'_> {
    /// Checks a read or a watch of a v2 key, with all keys below it.
    pub(crate) fn read_v2(&self, path: &str) -> Verdict {
        let is_in = |folders: &[&str]| folders.iter().any(|folder| below(path, folder).is_some());
        let of_balancers = is_in(&[VULCAND, SERVICES, balancers::PREFIX])
            || below(path, FLEET).and_then(|rest| below(rest, balancers::ROUTES)).is_some();
        let allows = match self.holder.role {
            Role::Admin | Role::ReadOnly => true,
            Role::Deploy => {
                // `context refresh` reads these.
                let is_own = below(path, CLIENTS) == Some(&self.holder.name);
                return require(is_own || is_in(&[ROTATION, IDENTITY]), Denied::OnlyDeploys);
            }
            Role::Balancer => of_balancers,
            Role::Worker => {
                let of_corebox = below(path, "/_corebox").and_then(|rest| rest.split('/').next());
                of_balancers
                    || is_in(&[FLEET, "/coreos.com", ROTATION])
                    || of_corebox.is_some_and(|first| !["", "trust", "secrets"].contains(&first))
                    || [CLIENTS, REPORTS]
                        .iter()
                        .any(|own| below(path, own) == Some(&self.holder.name))
                    || self.has_v2_prefix(path, Access::Read)
            }
            Role::Joining => false,
        };
        require(allows, Denied::Role)
    }

    /// Checks a write of the v2 API.
    pub(crate) fn write_v2(&self, command: &Command) -> Verdict {
        let (path, write) = if let Command::Put(put) = command {
            (&put.path, (!put.dir).then_some(KeyWrite::Put(put)))
        } else if let Command::Delete(delete) = command {
            (&delete.path, (!delete.recursive).then_some(KeyWrite::Delete(delete)))
        } else if let Command::CreateInOrder { path, .. } = command {
            (path, None)
        } else {
            return Err(Denied::Role);
        };
        match (self.holder.role, write) {
            (Role::Admin, _) => Ok(()),
            (Role::Deploy, _) => Err(Denied::OnlyDeploys),
            (Role::Worker, _) if self.has_v2_prefix(path, Access::Write) => Ok(()),
            (Role::Worker | Role::Balancer, Some(write)) if path.starts_with(balancers::PREFIX) => {
                self.write_list(path, write)
            }
            (Role::Balancer, Some(_)) if self.holder.name == MEMBER_BALANCER => {
                let is_inside = |folder| below(path, folder).is_some_and(|rest| !rest.is_empty());
                require(OF_ACME.into_iter().any(is_inside), Denied::Role)
            }
            (Role::Worker, Some(write)) => self.write_as_worker(path, write),
            (Role::Worker | Role::Balancer | Role::ReadOnly | Role::Joining, _) => {
                Err(Denied::Role)
            }
        }
    }

    /// Checks a write of the addresses that a balancer uses.
    fn write_list(&self, path: &str, write: KeyWrite<'_>) -> Verdict {
        let name = below(path, balancers::PREFIX).and_then(|name| name.split_once('-'));
        require(
            name.is_some_and(|(id, rest)| id == self.holder.name && !rest.contains('/')),
            Denied::Role,
        )?;
        let KeyWrite::Put(put) = write else { return Ok(()) };
        require(
            put.ttl.is_some_and(|ttl| ttl <= LIST_TTL_MAX),
            Denied::Value("the key needs a short TTL"),
        )
    }

    /// Checks that the client may have the value of a secret.
    pub(crate) fn read_secret(&self, name: &str) -> Verdict {
        match self.holder.role {
            Role::Admin => Ok(()),
            Role::Worker => require(
                self.grant().secrets.contains(name)
                    || self.document::<Settings>(SETTINGS).shares_secret(name),
                Denied::NotGranted,
            ),
            Role::Balancer => {
                require(name == balancers::SEAL_KEY && self.serves_tls(), Denied::Role)
            }
            Role::ReadOnly | Role::Deploy | Role::Joining => Err(Denied::Role),
        }
    }

    /// Checks that the client may call a machine.
    pub(crate) fn call(&self, machine: &str, topic: Topic) -> Verdict {
        match (self.holder.role, topic) {
            (Role::Admin, _) | (Role::ReadOnly, Topic::History) => Ok(()),
            // A worker could answer anything.
            (Role::ReadOnly, Topic::Fleet) if machine == ITSELF => Ok(()),
            (Role::ReadOnly, Topic::Logs) => {
                require(self.person().is_some_and(|it| it.may_read_logs()), Denied::NoLogs)
            }
            // The daemon of another machine may be too old to know the role.
            (Role::Deploy, Topic::Stacks | Topic::Images) if machine == ITSELF => {
                require(self.deployer().is_some(), Denied::NoScope)
            }
            (Role::ReadOnly | Role::Deploy | Role::Worker | Role::Balancer | Role::Joining, _) => {
                Err(Denied::Role)
            }
        }
    }

    /// Returns the client with its limits, if it has the role `deploy`.
    pub(super) fn deployer(&self) -> Option<Deployer> {
        let person = self.person().filter(|it| it.role == Role::Deploy && !it.is_revoked)?;
        Some(Deployer { name: self.holder.name.clone(), scope: person.scope? })
    }

    fn person(&self) -> Option<Person> {
        let settings: Settings = self.document(SETTINGS);
        let mut people = settings.items(&PEOPLE).into_iter().map(|(_, person)| person);
        people.find(|person| person.key == self.holder.public_key)
    }

    /// Returns `true` for the balancer of a member, and of a worker whose token has `balancer=true`.
    fn serves_tls(&self) -> bool {
        let client: Client = self.document(&format!("{CLIENTS}/{}", self.holder.name));
        self.holder.name == MEMBER_BALANCER || client.is_balancer()
    }

    /// Checks an access to v3 keys.
    pub(crate) fn range(&self, range: &KeyRange<&[u8]>, access: Access) -> Verdict {
        let reads = access == Access::Read;
        let allows = match self.holder.role {
            Role::Admin => true,
            Role::ReadOnly => reads && !touches(range, KUBERNETES),
            Role::Balancer => reads && is_within(range, VULCAND),
            Role::Worker => self.prefixes(access).any(|prefix| is_within(range, &prefix)),
            Role::Deploy | Role::Joining => false,
        };
        require(allows, Denied::Role)
    }

    /// Checks an operation, with all branches of a transaction.
    fn op(&self, op: &pb::RequestOp) -> Verdict {
        let range = |key, end, access| self.range(&KeyRange::from_wire(key, end), access);
        match &op.request {
            None => Ok(()),
            Some(Op::RequestRange(read)) => range(&read.key, &read.range_end, Access::Read),
            Some(Op::RequestPut(put)) => range(&put.key, b"", Access::Write),
            Some(Op::RequestDeleteRange(delete)) => {
                range(&delete.key, &delete.range_end, Access::Write)
            }
            Some(Op::RequestTxn(txn)) => self.txn(txn),
        }
    }

    pub(crate) fn txn(&self, txn: &pb::TxnRequest) -> Verdict {
        for compare in &txn.compare {
            self.range(&KeyRange::from_wire(&compare.key, &compare.range_end), Access::Read)?;
        }
        txn.success.iter().chain(&txn.failure).try_for_each(|op| self.op(op))
    }

    /// Checks an access to a lease, which is one to all of its keys.
    pub(crate) fn lease(&self, id: i64, keys: &Snapshot, access: Access) -> Verdict {
        let writes_any =
            self.holder.role == Role::Worker && self.prefixes(Access::Write).next().is_some();
        require(access == Access::Read || writes_any, Denied::Role)?;
        keys.lease_keys(id).try_for_each(|key| self.range(&KeyRange::One(key), access))
    }

    /// Checks a change of the v3 API.
    pub(crate) fn change(&self, change: &Change, keys: &Snapshot) -> Verdict {
        match change {
            Change::Op(op) => self.op(op),
            Change::LeaseGrant { id, .. } | Change::LeaseRevoke { id } => {
                self.lease(*id, keys, Access::Write)
            }
            Change::Compact { .. }
            | Change::RaiseAlarm(_)
            | Change::ClearAlarm(_)
            | Change::LeaseCheckpoint(_) => Err(Denied::Role),
        }
    }

    pub(super) fn stored(&self, path: &str) -> Option<Stored> {
        Stored::read(self.tree, path, self.now)
    }

    pub(super) fn document<T: DeserializeOwned + Default>(&self, path: &str) -> T {
        self.stored(path).and_then(|stored| stored.parsed()).unwrap_or_default()
    }

    pub(super) fn grant(&self) -> Grant {
        self.document(&format!("{FLEET}/{GRANTS}/{}", self.holder.name))
    }

    /// Returns the prefixes that an admin has given to workers.
    fn prefixes(&self, access: Access) -> impl Iterator<Item = String> + use<> {
        let all = self.document::<Prefixes>(PREFIXES).into_iter();
        let given = all.filter(move |(_, writes)| *writes || access == Access::Read);
        given.map(|(prefix, _)| prefix).filter(|prefix| !trust::is_reserved(prefix))
    }

    fn has_v2_prefix(&self, path: &str, access: Access) -> bool {
        let covers = |prefix: &str| {
            prefix.starts_with('/') && below(path, prefix.trim_end_matches('/')).is_some()
        };
        !trust::is_reserved(path) && self.prefixes(access).any(|prefix| covers(&prefix))
    }
}

/// Returns the first key after all keys with a prefix. A text has no byte 255.
fn end_of(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

fn is_within(range: &KeyRange<&[u8]>, prefix: &str) -> bool {
    range.start().starts_with(prefix.as_bytes())
        && match range {
            KeyRange::One(_) => true,
            KeyRange::Span { to, .. } => **to <= *end_of(prefix),
            KeyRange::From(_) => false,
        }
}

fn touches(range: &KeyRange<&[u8]>, prefix: &str) -> bool {
    range.start().starts_with(prefix.as_bytes()) || range.contains(prefix.as_bytes())
}
