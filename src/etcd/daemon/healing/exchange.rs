//! Calls between healing machines: JSON on the peer port.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use axum::routing::post;
use futures_util::future::join_all;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::consensus::Member;
use crate::consensus::healing::{Claim, Verdict};
use crate::consensus::identity::MEMBERS_MAX;
use crate::daemon::healing::standing::{Standing, newest, superseded_by};
use crate::proxy::peer_urls_file::PeerUrlsFile;
use crate::server::response::{empty, json_response};
use base::http::body;
use base::http::client::{HttpClient, Request};
use base::url::Url;

/// Takes the [`Standing`] of the caller, and returns that of the machine.
const STANDING: &str = "/members/standing";
/// Takes a [`ClaimFor`], and returns the leader's [`Verdict`].
const CLAIM: &str = "/members/claim";
/// Most URLs that callers can add to a round.
const CALLERS_MAX: usize = 4 * MEMBERS_MAX;

/// Claim, with the id of the cluster for which it is meant.
#[derive(Serialize, serde::Deserialize)]
struct ClaimFor {
    cluster: u64,
    #[serde(flatten)]
    claim: Claim,
}

/// Connections of one machine to the others, and its memory of them.
#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) http: HttpClient,
    /// Timeout for a [`Standing`].
    pub(super) timeout: Duration,
    /// Timeout of the leader for a claim.
    pub(super) change_timeout: Duration,
    /// Peer URLs of the members at the last look. The listed ones may all be gone.
    pub(super) file: PeerUrlsFile,
    /// Peer URLs of members that have called since the last round, or have answered a machine without data in it.
    pub(super) callers: Mutex<BTreeSet<String>>,
    /// Reason to leave, as soon as a recovered member calls. Each write until the next round would be lost.
    pub(super) superseded: watch::Sender<String>,
}

impl Exchange {
    /// Asks the listed machines, the known members and the callers. Remembers the members of the newest cluster, if
    /// that has a leader.
    pub(super) async fn round(&self, own: &Standing) -> Vec<Standing> {
        let mut urls = std::mem::take(&mut *self.callers.lock());
        let listed = own.listed.iter().flat_map(|peer| &peer.peer_urls);
        urls.extend(listed.chain(own.leads_to()).cloned().chain(self.saved()));
        urls.retain(|url| !own.peer_urls.contains(url));
        let answers =
            urls.iter().map(|url| self.call::<Standing>(url, STANDING, own, self.timeout));
        let answers = join_all(answers).await.into_iter().flatten();
        self.http.close_stale();
        let mut all: Vec<_> = answers.filter(|other| other.token == own.token).collect();
        if own.cluster.is_none() {
            // An unlisted survivor calls only once a second. Between two calls, empty machines would found a cluster.
            for other in &all {
                self.ask_next_round(other);
            }
        }
        all.push(own.clone());
        if let Some((best, _)) = newest(&all).filter(|(_, cluster)| cluster.leader.is_some()) {
            let urls = Vec::from_iter(best.leads_to().cloned().collect::<BTreeSet<_>>());
            if urls != self.saved()
                && let Err(error) = self.file.write(&urls)
            {
                tracing::debug!(%error, "peer URLs not saved");
            }
        }
        all.pop();
        all
    }

    /// Adds a machine to the next round, if it has data.
    fn ask_next_round(&self, machine: &Standing) {
        let mut callers = self.callers.lock();
        if machine.cluster.is_some() && callers.len() < CALLERS_MAX {
            callers.extend(machine.peer_urls.first().cloned());
        }
    }

    /// Returns the peer URLs of the members at the last round.
    pub(super) fn saved(&self) -> Vec<String> {
        self.file.read().ok().flatten().unwrap_or_default()
    }

    /// Sends a claim to the leader of a cluster. Returns `None` without an answer.
    pub(super) async fn claim(
        &self,
        leader: &Standing,
        cluster: u64,
        claim: Claim,
    ) -> Option<Verdict> {
        let timeout = self.timeout + self.change_timeout;
        self.call(leader.peer_urls.first()?, CLAIM, &ClaimFor { cluster, claim }, timeout).await
    }

    async fn call<T: DeserializeOwned>(
        &self,
        url: &str,
        path: &str,
        body: &impl Serialize,
        timeout: Duration,
    ) -> Option<T> {
        let url: Url = url.parse().ok()?;
        let request = Request::new(Method::POST, url.below(path)).within(timeout);
        let request = request.with_body("application/json", serde_json::to_vec(body).ok()?);
        let response = self.http.call(&url.origin, request).await;
        let response =
            response.inspect_err(|error| tracing::debug!(%url, %error, "no answer")).ok()?;
        serde_json::from_slice(&response.body).ok()
    }

    /// Returns the endpoint that describes this machine.
    pub(super) fn describing(
        self: &Arc<Self>,
        own: impl Fn() -> Standing + Clone + Send + Sync + 'static,
    ) -> Router {
        let exchange = self.clone();
        let describe = async move |request: http::Request<Body>| {
            let Some(caller) = read::<Standing>(request).await else {
                return empty(StatusCode::BAD_REQUEST);
            };
            let own = own();
            if caller.token == own.token {
                if let Some(why) = own.cluster.as_ref().and_then(|own| superseded_by(own, &caller))
                {
                    exchange.superseded.send_replace(why);
                }
                exchange.ask_next_round(&caller);
            }
            answer(&own)
        };
        Router::new().route(STANDING, post(describe))
    }

    /// Returns the endpoint at which a member decides claims.
    pub(super) fn deciding(&self, member: Member) -> Router {
        let timeout = self.change_timeout;
        let decide = async move |request: http::Request<Body>| {
            let Some(ClaimFor { cluster, claim }) = read(request).await else {
                return empty(StatusCode::BAD_REQUEST);
            };
            let is_valid = claim.id != 0
                && !claim.peer_urls.is_empty()
                && claim.peer_urls.iter().all(|url| url.parse::<Url>().is_ok());
            if cluster != member.cluster() || !is_valid {
                return empty(StatusCode::BAD_REQUEST);
            }
            // A leader decides about its own move without a call, so this is a copy of it.
            if claim.id == member.id() {
                return answer(&Verdict::Wait("a member with this data still leads".to_owned()));
            }

            let verdict = member.heal(claim, timeout).await;
            verdict
                .map_or_else(|| empty(StatusCode::SERVICE_UNAVAILABLE), |verdict| answer(&verdict))
        };
        Router::new().route(CLAIM, post(decide))
    }
}

async fn read<T: DeserializeOwned>(request: http::Request<Body>) -> Option<T> {
    serde_json::from_slice(&body::read(request.into_body()).await.ok()?).ok()
}

fn answer(value: &impl Serialize) -> Response {
    json_response(StatusCode::OK, serde_json::json!(value).to_string())
}
