//! Takes a running cluster from `http://` to `https://`, after its members have got certificates one by one.
//!
//! ```text
//!  all peer URLs are plain ─▶ the ports serve both ─▶ the leader changes one URL after the other
//!                                                  ─▶ none is plain: the ports close, for good
//! ```
//! The membership is the only state, beside a mark in the data directory. A plain URL that somebody adds
//! later opens nothing.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::consensus::{Member, MemberChange, Peer};
use crate::daemon::existing_cluster;
use crate::trust::Trust;
use base::disk::{self, Disk};
use base::http::client::HttpClient;
use rpc::trust_http::TrustClient;
use rpc::wire::settings::SETTINGS;
use rpc::wire::trust::{
    CLIENTS, Call, IDENTITY, MemberStatus, PREFIXES, ROTATION, SECURED, TOKENS,
};
use store::machine::MemberAttributes;
use store::{Command, Compare, Delete};

/// Time without a plain client after which the ports close. A machine reboots within it.
pub(super) const QUIET_TIME: Duration = Duration::from_mins(5);
/// Time between two looks at the members.
const INTERVAL: Duration = Duration::from_millis(500);
/// Name of the mark.
const MARK: &str = "securing";

const PLAIN: &str = "http://";
const ENCRYPTED: &str = "https://";

pub(crate) fn is_plain(url: &str) -> bool {
    url.starts_with(PLAIN)
}

/// Returns URLs with `https://` in place of `http://`.
pub(crate) fn encrypted(urls: &[String]) -> Vec<String> {
    urls.iter().map(|url| url.replacen(PLAIN, ENCRYPTED, 1)).collect()
}

fn has_plain_url((_, peer): &(u64, Peer)) -> bool {
    peer.peer_urls.iter().any(|url| is_plain(url))
}

/// A member whose cluster may still be open.
#[derive(Debug)]
pub(crate) struct Securing {
    pub(crate) trust: Arc<Trust>,
    pub(crate) disk: Arc<dyn Disk>,
    /// Data directory of the member.
    pub(crate) folder: PathBuf,
    /// Client with the member's certificate.
    pub(crate) http: HttpClient,
    /// Name and client URLs, as they are configured.
    pub(crate) own: MemberAttributes,
}

impl Securing {
    /// Opens the ports if the other members need that. Returns the attributes to publish.
    pub(crate) fn begin(&self) -> io::Result<MemberAttributes> {
        let members = self.member().members();
        let mark = self.folder.join(MARK);
        if !disk::exists(&*self.disk, &mark)? {
            let is_plain = |(_, peer): &(u64, Peer)| peer.peer_urls.iter().all(|url| is_plain(url));
            if members.len() < 2 || !members.iter().all(is_plain) {
                return Ok(self.own.clone());
            }
            if self.trust.stored(SECURED).is_some() {
                tracing::error!(
                    "the data is from a secured cluster, so its peer URLs must begin with `https://`"
                );
                return Ok(self.own.clone());
            }
            self.disk.open(&mark)?.sync()?;
            self.disk.sync_folder(&self.folder)?;
        } else if !members.iter().any(has_plain_url) {
            return self.remove_mark().map(|()| self.own.clone());
        }
        tracing::warn!(
            "still open: clients without TLS are served until all machines have the secret"
        );
        self.trust.clients.serve_plain();
        self.trust.peers.iter().for_each(base::net::tls::ServerTls::serve_plain);
        let client_urls =
            self.own.client_urls.iter().map(|url| url.replacen(ENCRYPTED, PLAIN, 1)).collect();
        Ok(MemberAttributes { name: self.own.name.clone(), client_urls })
    }

    /// Runs until no peer URL is plain.
    pub(crate) async fn run(self) {
        let is_open = self.trust.clients.serves_plain();
        loop {
            let members = self.member().members();
            let plain = members.iter().find(|member| has_plain_url(member));
            let Some((id, peer)) = plain.filter(|_| is_open || members.len() == 1) else { break };
            // Each call also notes the plain clients that are still connected.
            let is_quiet = self.trust.status().is_ok_and(|own| own.is_quiet);
            let has_begun = !members.iter().all(has_plain_url);
            if self.member().status().is_leader
                && (!is_open || (is_quiet || has_begun) && self.all_are_ready(has_begun).await)
            {
                let change =
                    MemberChange::Update { id: *id, peer_urls: encrypted(&peer.peer_urls) };
                if let Err(error) = self.member().change_members(change, self.trust.timeout).await {
                    tracing::info!(%error, "peer URL not changed; retrying");
                }
            }
            tokio::time::sleep(INTERVAL).await;
        }
        if is_open {
            self.close().await;
        }
    }

    fn member(&self) -> &Member {
        &self.trust.member
    }

    /// Returns `true` if each member answers by TLS on both ports, and none has plain clients.
    async fn all_are_ready(&self, ignores_clients: bool) -> bool {
        for (_, peer, published) in self.member().members_published() {
            let endpoints: Vec<_> = encrypted(&published.client_urls)
                .iter()
                .filter_map(|url| url.parse().ok())
                .collect();
            let client = TrustClient { http: self.http.clone(), endpoints: endpoints.into() };
            let status = client.call::<MemberStatus>(Call::Status, "", &()).await;
            if !status.is_ok_and(|status| status.is_quiet || ignores_clients)
                || existing_cluster::query_first(&self.http, &encrypted(&peer.peer_urls))
                    .await
                    .is_err()
            {
                return false;
            }
        }
        true
    }

    async fn close(&self) {
        if self.member().status().is_leader {
            // Anybody could write them.
            let delete = |path: &str| {
                Command::Delete(Delete {
                    path: path.to_owned(),
                    dir: true,
                    recursive: true,
                    compare: Compare::default(),
                })
            };
            let all =
                [CLIENTS, TOKENS, PREFIXES, ROTATION, IDENTITY, SETTINGS].map(delete).to_vec();
            if let Err(error) = self.member().propose(all, self.trust.timeout).await {
                tracing::warn!(%error, "the records of the open cluster stay; check `corebox access list`");
            }
        }
        self.trust.clients.close_plain();
        self.trust.peers.iter().for_each(base::net::tls::ServerTls::close_plain);
        tracing::info!("secured: only clients with a certificate are served");
        if let Err(error) = self.remove_mark() {
            tracing::warn!(%error, "the mark of the open cluster stays until the next start");
        }
        let MemberAttributes { name, client_urls } = self.own.clone();
        let publish = Command::Publish { member: self.member().id(), name, client_urls };
        // Reads wait for the first publication, so one must have passed before it is replaced.
        while self.trust.catch_up().await.is_err()
            || self.member().propose(vec![publish.clone()], self.trust.timeout).await.is_err()
        {
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn remove_mark(&self) -> io::Result<()> {
        self.disk.remove(&self.folder.join(MARK))?;
        self.disk.sync_folder(&self.folder)
    }
}
