//! Client for the member list of a running cluster, which members serve on their peer ports.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::consensus::Peer;
use base::exit::chain;
use base::http::client::{HttpClient, Request};
use base::url::Url;
use rpc::members_http::Member;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Cluster ID and members, as returned by one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningCluster {
    pub cluster: u64,
    pub members: Vec<Member>,
}

impl RunningCluster {
    /// Returns the member that has exactly these peer URLs.
    pub fn member_at(&self, peer_urls: &[String]) -> Option<&Member> {
        let sorted = |urls: &[String]| {
            let mut urls = urls.to_vec();
            urls.sort();
            urls
        };
        self.members.iter().find(|member| sorted(&member.peer_urls) == sorted(peer_urls))
    }

    /// Returns the members by their IDs, in the form that the log uses.
    pub fn peers(&self) -> impl Iterator<Item = (u64, Peer)> {
        self.members.iter().filter_map(|member| {
            let id = u64::from_str_radix(&member.id, 16).ok()?;
            Some((id, Peer { name: member.name.clone(), peer_urls: member.peer_urls.clone() }))
        })
    }
}

/// Queries all of `peer_urls` at the same time, and returns the successful answers.
pub async fn query_all(http: &HttpClient, peer_urls: &[String]) -> Vec<RunningCluster> {
    let queries: FuturesUnordered<_> = peer_urls.iter().map(|url| query(http, url)).collect();
    queries.filter_map(|answer| std::future::ready(answer.ok())).collect().await
}

/// Queries `peer_urls` in order, and returns the first successful answer, or the last failure.
pub async fn query_first(
    http: &HttpClient,
    peer_urls: &[String],
) -> Result<RunningCluster, String> {
    let mut failure = "no peer URL is known".to_owned();
    for url in peer_urls {
        match query(http, url).await {
            Ok(running) => return Ok(running),
            Err(why) => failure = why,
        }
    }
    Err(failure)
}

async fn query(http: &HttpClient, peer_url: &str) -> Result<RunningCluster, String> {
    let url: Url = peer_url.parse().map_err(|error| chain(&error))?;
    let request = Request::get(url.below("/members")).within(REQUEST_TIMEOUT);
    let response = http.call(&url.origin, request).await.map_err(|error| chain(&error))?;
    let read = || {
        let cluster = response.headers.get("x-etcd-cluster-id")?.to_str().ok()?;
        let cluster = u64::from_str_radix(cluster, 16).ok()?;
        Some(RunningCluster { cluster, members: serde_json::from_slice(&response.body).ok()? })
    };
    read().ok_or_else(|| format!("{peer_url} answers with no list of members"))
}
