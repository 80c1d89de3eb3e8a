//! Determines the identity of a member: from its data directory, or from the settings of a new
//! member.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::consensus::identity::{Cluster, ClusterError, member_id};
use crate::daemon::config::{Config, InitialMembers};
use crate::daemon::data_dir::{DataDir, DataDirError, Identity};
use crate::daemon::discovery::{DiscoveryError, Registration};
use crate::daemon::existing_cluster::{self, RunningCluster};
use crate::daemon::flag::parts;
use crate::daemon::srv_members::SrvMembers;
use base::exit::Hint;
use base::http::client::HttpClient;
use base::net::Net;

/// Delay before the members of a cluster to join are queried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Failure to find the cluster of a member.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The members were not found.
    #[error(transparent)]
    Discovery(#[from] DiscoveryError),
    #[error("cannot find the members of `--discovery-srv`")]
    Srv(#[source] io::Error),
    #[error("no SRV record leads to this member at {peer_urls}; they list {listed}")]
    NoRecord {
        /// Peer URLs of this member.
        peer_urls: String,
        /// Members in the records.
        listed: String,
    },
    #[error("the list of initial members is invalid")]
    Cluster { source: ClusterError },
    #[error("couldn't find local name `{name}` in the initial cluster configuration `{cluster}`")]
    NotListed {
        /// Name of this member.
        name: String,
        /// Initial members.
        cluster: String,
        /// Peer URLs of this member.
        url: String,
    },
    /// The initial members include this one with other peer URLs.
    #[error(
        "--initial-cluster must include {name}={advertised} given \
         --initial-advertise-peer-urls={advertised}; it has {listed}"
    )]
    OtherUrls {
        /// Name of this member.
        name: String,
        /// Peer URLs in the settings of this member.
        advertised: String,
        /// Peer URLs in the list of initial members.
        listed: String,
    },
    /// This member was in the cluster before, and its data are lost.
    #[error(
        "member {id:x} has already been bootstrapped: `{name}` was in this cluster before, and its \
         data directory is empty"
    )]
    DataLost {
        id: u64,
        /// Name of the member.
        name: String,
        /// Peer URLs of the member.
        peer_urls: String,
    },
    #[error("`--initial-cluster` names no other member of the cluster to join")]
    NoOthers {
        /// Name of this member.
        name: String,
        /// Peer URLs of this member.
        peer_urls: String,
    },
    /// This member was not added to the cluster to join.
    #[error("no member of the running cluster has the peer URLs {peer_urls}")]
    NotAdded {
        /// Name of this member.
        name: String,
        /// Peer URLs of this member.
        peer_urls: String,
    },
}

impl Hint for BootstrapError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::DataDir(error) => error.hint(),
            Self::Discovery(error) => error.hint(),
            Self::NotListed { name, url, .. } => {
                Some(format!("add `{name}={url}` to `etcd --initial-cluster`"))
            }
            Self::DataLost { id, name, peer_urls } => Some(format!(
                "replace it: on another member run `etcdctl member remove {id:x}` and `etcdctl \
                 member add {name} --peer-urls={peer_urls}`, then start this one with `etcd \
                 --initial-cluster-state existing`"
            )),
            Self::NotAdded { name, peer_urls } => Some(format!(
                "on a member of the cluster run `etcdctl member add {name} \
                 --peer-urls={peer_urls}`, then start this one again"
            )),
            Self::NoOthers { name, peer_urls } => Some(format!(
                "on a member of the cluster run `etcdctl member add {name} \
                 --peer-urls={peer_urls}`, and use the settings that it prints"
            )),
            Self::NoRecord { .. } => Some(
                "a record must have the scheme, the port and an address of `etcd \
                 --initial-advertise-peer-urls`"
                    .to_owned(),
            ),
            Self::Srv(_) | Self::Cluster { .. } | Self::OtherUrls { .. } => None,
        }
    }
}

/// Returns the identity of this member. `report_status` receives the reason of each wait.
///
/// `http` calls the other members, and `net` leads to the service at which they find each other.
pub async fn identify(
    config: &Config,
    data: &DataDir,
    http: &HttpClient,
    net: &Arc<dyn Net>,
    report_status: impl Fn(&str),
) -> Result<Identity, BootstrapError> {
    let token = config.initial_members.token();
    if let Some(identity) = data.read_identity()? {
        if identity.token != token || config.joins {
            tracing::info!("the member has data: flags for a new member have no effect");
        }
        return Ok(identity);
    }
    let mut as_listed = None;
    let members = match &config.initial_members {
        InitialMembers::Srv { domain, .. } => {
            let found = SrvMembers::find(&**net, domain).await.map_err(BootstrapError::Srv)?;
            as_listed = found.as_listed(&**net, config).await;
            if as_listed.is_none() {
                let peer_urls = config.advertise_peer.join(",");
                return Err(BootstrapError::NoRecord { peer_urls, listed: found.listed() });
            }
            found.listed()
        }
        InitialMembers::Static { cluster, .. } => cluster.clone(),
        InitialMembers::Discovery(discovery) => {
            discovery.find(net.clone(), Some(&registration(config)), &report_status).await?
        }
    };
    let identity = if config.joins {
        join(config, &members, token, http, report_status).await?
    } else {
        let mut identity = new_cluster(as_listed.as_ref().unwrap_or(config), &members, token)?;
        let running = existing_cluster::query_all(http, &others(&identity)).await;
        // The id of a restored cluster depends on its snapshot. Its members give this one the data.
        if let Some(restored) = running.iter().find(|running| has_members_of(running, &identity)) {
            identity.cluster = restored.cluster;
        }
        running.iter().try_for_each(|running| check_not_started(&identity, running))?;
        identity
    };
    data.write_identity(&identity)?;
    Ok(identity)
}

/// Returns the entry of this member for a discovery service.
pub(super) fn registration(config: &Config) -> Registration {
    let own: Vec<_> =
        config.advertise_peer.iter().map(|url| format!("{}={url}", config.name)).collect();
    let id = member_id(&config.advertise_peer, config.initial_members.token());
    Registration { id: format!("{id:x}"), value: own.join(",") }
}

/// Returns the peer URLs of all members but this one.
fn others(identity: &Identity) -> Vec<String> {
    let others = identity.members.iter().filter(|(id, _)| *id != identity.member);
    others.flat_map(|(_, peer)| peer.peer_urls.clone()).collect()
}

/// Returns `true` if a running cluster has the same members, and so the same token.
fn has_members_of(running: &RunningCluster, identity: &Identity) -> bool {
    running.peers().map(|(id, _)| id).collect::<BTreeSet<_>>()
        == identity.members.iter().map(|(id, _)| *id).collect()
}

/// Returns an error if this member has started before. Its data are lost, with entries that it had
/// acknowledged.
fn check_not_started(identity: &Identity, running: &RunningCluster) -> Result<(), BootstrapError> {
    let id = format!("{:x}", identity.member);
    let known = running.members.iter().find(|known| known.id == id && !known.name.is_empty());
    match known.filter(|_| running.cluster == identity.cluster) {
        None => Ok(()),
        Some(known) => Err(BootstrapError::DataLost {
            id: identity.member,
            name: known.name.clone(),
            peer_urls: known.peer_urls.join(","),
        }),
    }
}

/// Returns the identity of this member in a running cluster. Waits until one of its members
/// answers.
async fn join(
    config: &Config,
    members: &str,
    token: &str,
    http: &HttpClient,
    report_status: impl Fn(&str),
) -> Result<Identity, BootstrapError> {
    // A list that is made from `member list` has no name for a member that has not started.
    let named = parts(members).enumerate().map(|(at, part)| {
        if part.starts_with('=') { format!("unstarted-{at}{part}") } else { part.to_owned() }
    });
    let listed = Cluster::parse(&named.collect::<Vec<_>>().join(","), token);
    let listed = listed.map_err(|source| BootstrapError::Cluster { source })?;
    let urls = listed.members.into_values().flat_map(|peer| peer.peer_urls);
    let others: Vec<_> = urls.filter(|url| !config.advertise_peer.contains(url)).collect();
    if others.is_empty() {
        let peer_urls = config.advertise_peer.join(",");
        return Err(BootstrapError::NoOthers { name: config.name.clone(), peer_urls });
    }
    let running = loop {
        if let Some(running) = existing_cluster::query_all(http, &others).await.pop() {
            break running;
        }
        report_status("waiting for a member of the cluster to answer");
        tokio::time::sleep(RETRY_DELAY).await;
    };
    added_identity(config, token, &running)
}

/// Returns the identity that `member add` has created for this member in a running cluster. Pure.
fn added_identity(
    config: &Config,
    token: &str,
    running: &RunningCluster,
) -> Result<Identity, BootstrapError> {
    let peer_urls = config.advertise_peer.join(",");
    let own = running.member_at(&config.advertise_peer);
    let own = own.and_then(|own| Some((u64::from_str_radix(&own.id, 16).ok()?, own)));
    let Some((id, own)) = own else {
        return Err(BootstrapError::NotAdded { name: config.name.clone(), peer_urls });
    };
    if !own.name.is_empty() {
        return Err(BootstrapError::DataLost { id, name: own.name.clone(), peer_urls });
    }
    let cluster = Cluster { id: running.cluster, members: running.peers().collect() };
    Ok(Identity::new(&cluster, id, token).joining())
}

/// Returns the identity of this member in a new cluster. Pure.
pub(super) fn new_cluster(
    config: &Config,
    members: &str,
    token: &str,
) -> Result<Identity, BootstrapError> {
    let cluster = Cluster::parse(members, token);
    let cluster = cluster.map_err(|source| BootstrapError::Cluster { source })?;
    let advertised = || config.advertise_peer.join(",");
    let id = cluster.named(&config.name).ok_or_else(|| BootstrapError::NotListed {
        name: config.name.clone(),
        cluster: members.to_owned(),
        url: advertised(),
    })?;
    if id != member_id(&config.advertise_peer, token) {
        return Err(BootstrapError::OtherUrls {
            name: config.name.clone(),
            advertised: advertised(),
            listed: cluster.members[&id].peer_urls.join(","),
        });
    }
    Ok(Identity::new(&cluster, id, token))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use rpc::members_http::Member;

    fn config(name: &str, url: &str) -> Config {
        Config::read(|flag| match flag {
            "name" => Some(name.to_owned()),
            "initial-advertise-peer-urls" => Some(url.to_owned()),
            _ => None,
        })
        .unwrap()
    }

    #[test]
    fn unlisted_member_gets_a_hint() {
        let refused =
            new_cluster(&config("c", "http://3:1"), "a=http://1:1,b=http://2:1", "t").unwrap_err();
        assert!(refused.hint().unwrap().contains("add `c=http://3:1` to"), "{refused}");
        let refused = new_cluster(&config("a", "http://3:1"), "a=http://1:1", "t").unwrap_err();
        assert_matches!(refused, BootstrapError::OtherUrls { .. }, "{refused}");
        assert!(new_cluster(&config("a", "http://1:1"), "a=http://1:1", "t").is_ok());
    }

    fn running(name: &str) -> RunningCluster {
        let identity =
            new_cluster(&config("a", "http://1:1"), "a=http://1:1,b=http://2:1", "t").unwrap();
        let member = |(id, peer): &(u64, crate::consensus::Peer)| Member {
            id: format!("{id:x}"),
            name: name.to_owned(),
            peer_urls: peer.peer_urls.clone(),
            client_urls: Vec::new(),
        };
        RunningCluster {
            cluster: identity.cluster,
            members: identity.members.iter().map(member).collect(),
        }
    }

    #[test]
    fn known_member_does_not_start_without_its_data() {
        let identity =
            new_cluster(&config("a", "http://1:1"), "a=http://1:1,b=http://2:1", "t").unwrap();
        let refused = check_not_started(&identity, &running("a")).unwrap_err();
        let hint = refused.hint().unwrap();
        assert!(hint.contains("member remove") && hint.contains("member add a"), "{hint}");
        check_not_started(&identity, &running("")).unwrap();
        check_not_started(&identity, &RunningCluster { cluster: 1, ..running("a") }).unwrap();
    }

    #[test]
    fn added_member_gets_its_prepared_identity() {
        let identity = added_identity(&config("b", "http://2:1"), "t", &running("")).unwrap();
        assert!(identity.joins);
        assert_eq!(identity.initial_cluster().members[&identity.member].peer_urls, ["http://2:1"]);
        let refused = added_identity(&config("c", "http://3:1"), "t", &running("")).unwrap_err();
        assert!(refused.hint().unwrap().contains("member add c --peer-urls=http://3:1"));
        let refused = added_identity(&config("b", "http://2:1"), "t", &running("b")).unwrap_err();
        assert_matches!(refused, BootstrapError::DataLost { .. });
    }
}
