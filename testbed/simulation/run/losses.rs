//! Faults that cost a member more than unsynced data: an empty disk, an old copy of the disk, a
//! wrong clock, and removal from the cluster.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::http::client::{HttpClient, Request, Response};
use base::net::Net;
use base::url::Url;
use etcd::consensus::{Cluster, Member, Peer};
use http::{Method, StatusCode};
use parking_lot::Mutex;
use rpc::members_http::Member as Listed;
use serde::Deserialize;

use crate::net::TurmoilNet;
use crate::recorder::Recorder;
use crate::run::{CLIENT_PORT, PEER_PORT, Simulation, ip};

/// Host number of the first operator. Each replacement has its own operator.
pub(super) const OPERATORS: u64 = 30;
/// Timeout for a request of an operator.
const CALL: Duration = Duration::from_millis(1_200);
/// Number of one-way messages after which a member knows the committed index of the others.
const MESSAGES: u64 = 10;

/// Id and cluster of an added member, once the cluster has added it.
type Replacement = Arc<Mutex<Option<(u64, Cluster)>>>;

/// Member that has lost data and has not recovered it yet.
#[derive(Debug)]
pub(super) struct RecoveringMember {
    pub(super) member: u64,
    /// `true` if no other fault may happen until then.
    pub(super) blocks_faults: bool,
    /// Replacement that an operator adds; `None` if the member restarts as itself.
    replacement: Option<Replacement>,
}

#[derive(Deserialize)]
struct MemberList {
    members: Vec<Listed>,
}

impl Simulation {
    /// Replaces a member's disk by an empty one. The member restarts with its first options.
    pub(super) fn lose_disk(&mut self, number: u64, until: u64) {
        if !self.can_lose_data(number) {
            return;
        }
        self.crash(number, until);
        self.hosts[&number].disk.wipe();
        self.recovering =
            Some(RecoveringMember { member: number, blocks_faults: false, replacement: None });
        self.losses.disks_lost += 1;
    }

    /// Restores a member's disk from an older copy, if all members run and another one leads.
    pub(super) fn restore_copy(&mut self, number: u64, until: u64) {
        let links_are_fast = self.hosts[&number].election_ms() > self.latency_ms_max * MESSAGES;
        let copy = self.hosts[&number].copy.clone();
        let Some(copy) = copy.filter(|_| links_are_fast && self.can_lose_data(number)) else {
            return;
        };
        self.heal();
        self.pending_crash = None;
        if self.hosts.values().any(|host| host.down_until.is_some() || host.disk.has_refused()) {
            return;
        }
        if !self.hosts.iter().any(|(other, host)| *other != number && host.leads()) {
            return;
        }
        self.crash(number, until);
        self.hosts[&number].disk.restore(&copy);
        self.recovering =
            Some(RecoveringMember { member: number, blocks_faults: true, replacement: None });
        self.losses.disks_restored += 1;
    }

    /// Restarts a member with a clock that is some hours fast, or correct again.
    pub(super) fn set_clock(&mut self, number: u64, until: u64) {
        let hours = self.random.between(0, 10);
        self.hosts[&number].clock.set_offset(Duration::from_hours(hours));
        self.crash(number, until);
        self.losses.clocks_set += 1;
    }

    /// Removes a member that has lost its disk from the cluster, and adds a new one with the same
    /// URL.
    pub(super) fn replace(&mut self, number: u64) {
        if !self.can_lose_data(number) {
            return;
        }
        let id = self.hosts[&number].options().id;
        self.crash(number, u64::MAX);
        let host = self.hosts.get_mut(&number).expect("a member");
        host.disk.wipe();
        host.copy = None;
        let replacement = Replacement::default();
        let operator = Operator {
            http: HttpClient::new(Arc::new(TurmoilNet) as Arc<dyn Net>),
            members: (1..=self.members).filter(|other| *other != number).map(ip).collect(),
            cluster: self.hosts[&number].options().cluster.id,
            recorder: self.recorder.clone(),
            old: id,
            url: format!("http://{}:{PEER_PORT}", ip(number)),
        };
        let added = replacement.clone();
        self.sim.client(ip(OPERATORS + self.losses.replaced), async move {
            let new = operator.replace().await;
            *added.lock() = Some(new);
            Ok(())
        });
        self.recovering = Some(RecoveringMember {
            member: number,
            blocks_faults: false,
            replacement: Some(replacement),
        });
        self.losses.replaced += 1;
    }

    /// Returns `true` if the member may lose data. Two losses at a time could destroy a committed
    /// entry.
    fn can_lose_data(&self, number: u64) -> bool {
        let runs = self.hosts[&number].down_until.is_none();
        self.members > 2 && self.recovering.is_none() && runs
    }

    /// Starts a replacement once it is added, and ends the recovery once the member has its data.
    pub(super) fn advance_recovery(&mut self) {
        let Some(recovering) = &mut self.recovering else { return };
        let number = recovering.member;
        if let Some(replacement) = &recovering.replacement {
            let added = replacement.lock().take();
            let Some((id, cluster)) = added else { return };
            recovering.replacement = None;
            let host = self.hosts.get_mut(&number).expect("a member");
            {
                let mut options = host.options();
                (options.id, options.cluster, options.joins) = (id, cluster, true);
            }
            host.down_until = Some(self.now_ms);
            self.recorder.note(number, format_args!("has another place"));
            return;
        }
        // Until the member votes, the cluster has one complete voter less.
        let is_complete = |member: &Member| member.has_recovered() && member.is_voter();
        let recovered = self.hosts[&number].member().as_ref().is_some_and(is_complete);
        if recovered {
            self.recorder.note(number, format_args!("has recovered"));
            self.recovering = None;
        }
    }
}

/// Operator that replaces a member through the v2 API.
struct Operator {
    http: HttpClient,
    members: Vec<IpAddr>,
    cluster: u64,
    recorder: Arc<Recorder>,
    old: u64,
    url: String,
}

impl Operator {
    async fn replace(&self) -> (u64, Cluster) {
        let old = format!("{:x}", self.old);
        self.until(Method::DELETE, &format!("/v2/members/{old}"), None, |answer| {
            let gone = [StatusCode::NO_CONTENT, StatusCode::NOT_FOUND, StatusCode::GONE];
            gone.contains(&answer.status)
        })
        .await;
        let wanted = format!(r#"{{"peerURLs":["{}"]}}"#, self.url);
        self.until(Method::POST, "/v2/members", Some(wanted), |answer| {
            // The URL conflicts if an earlier attempt was applied after all.
            [StatusCode::CREATED, StatusCode::CONFLICT].contains(&answer.status)
        })
        .await;
        loop {
            let listed = self
                .until(Method::GET, "/v2/members", None, |answer| answer.status == StatusCode::OK);
            let listed: MemberList = serde_json::from_slice(&listed.await.body).expect("a list");
            let peer = |member: &Listed| {
                let id = u64::from_str_radix(&member.id, 16).expect("a number");
                (id, Peer { name: String::new(), peer_urls: member.peer_urls.clone() })
            };
            let members: std::collections::BTreeMap<_, _> =
                listed.members.iter().map(peer).collect();
            let new = members.iter().find(|(_, peer)| peer.peer_urls[0] == self.url);
            if let Some(id) = new.map(|(id, _)| *id).filter(|id| *id != self.old) {
                return (id, Cluster { id: self.cluster, members });
            }
        }
    }

    /// Sends the request to one member after the other until `wanted` accepts the response.
    async fn until(
        &self,
        method: Method,
        path: &str,
        body: Option<String>,
        wanted: impl Fn(&Response) -> bool,
    ) -> Response {
        for member in self.members.iter().cycle() {
            let url: Url = format!("http://{member}:{CLIENT_PORT}").parse().expect("a URL");
            let mut request = Request::new(method.clone(), path).within(CALL);
            if let Some(body) = &body {
                request = request.with_body("application/json", body.clone());
            }
            if let Ok(answer) = self.http.call(&url.origin, request).await {
                let (status, text) = (answer.status, String::from_utf8_lossy(&answer.body));
                let event = format_args!("{method} at {member}: {status} {}", text.trim());
                self.recorder.note(OPERATORS, event);
                if wanted(&answer) {
                    return answer;
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        unreachable!("there are members")
    }
}
