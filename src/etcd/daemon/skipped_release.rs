//! Keeps a new system out of a cluster that has skipped a release.
//!
//! A release works beside the one before it. While the system is on trial, etcd looks at the members before it opens
//! its data. If it ends here, no other daemon of the machine reaches the store, and the machine falls back.
//! After the trial it does not look: an old member that returns must not keep the others from starting.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use http::StatusCode;

use crate::daemon::config::Config;
use crate::daemon::data_dir::Identity;
use crate::daemon::existing_cluster::query_all;
use crate::proxy::peer_urls_file::PeerUrlsFile;
use base::disk::Disk;
use base::http::client::{HttpClient, Request};
use base::url::Url;
use base::wait;
use rpc::wire::calls::CallRoute;

/// Timeout for one request. A member that does not answer counts as new enough.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for any member to answer. etcd may start before the network is up.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the member {member} runs 0.2.0 or earlier; update all machines to 0.3.0 first")]
pub struct SkippedRelease {
    member: String,
}

/// Returns the peer URLs of the others in the data directory of a member or a proxy. It writes nothing.
pub(super) fn known_peers(disk: &Arc<dyn Disk>, config: &Config) -> Vec<String> {
    // Files that cannot be read are reported by the start that follows.
    let identity = Identity::read(&**disk, &config.data_dir).ok().flatten();
    let first = identity.into_iter().flat_map(|Identity { member, members, .. }| {
        members.into_iter().filter(move |(id, _)| *id != member)
    });

    let files = [PeerUrlsFile::new, PeerUrlsFile::of_healing];
    let saved = files.map(|file| file(disk.clone(), &config.data_dir).read().ok().flatten());

    let urls =
        first.flat_map(|(_, peer)| peer.peer_urls).chain(saved.into_iter().flatten().flatten());
    urls.filter(|url| !config.advertise_peer.contains(url))
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

/// Fails if the cluster at these peer URLs has a member before 0.3.0.
pub(super) async fn refuse(http: &HttpClient, peer_urls: &[String]) -> Result<(), SkippedRelease> {
    let ask = || async { Ok::<_, !>(query_all(http, peer_urls).await) };
    let Ok(answers) =
        wait::until(ANSWER_TIMEOUT, ask, |all| !all.is_empty() || peer_urls.is_empty()).await;

    let members = answers.into_iter().flat_map(|cluster| cluster.members);
    let ports: BTreeSet<_> = members
        .flat_map(|member| {
            member.client_urls.into_iter().map(move |url| (member.name.clone(), url))
        })
        .collect();

    let verdicts = join_all(ports.iter().map(|(_, url)| is_too_old(http, url))).await;
    let old = ports.into_iter().zip(verdicts).find(|(_, verdict)| *verdict == Some(true));
    old.map_or(Ok(()), |((member, _), _)| Err(SkippedRelease { member }))
}

/// Asks a client port; `None` without an answer.
///
/// Members do not tell their release, but since 0.3.0 they know the paths of calls. Stock etcd does not either, and a
/// proxy may serve it: it has the metrics of Go.
async fn is_too_old(http: &HttpClient, client_url: &str) -> Option<bool> {
    let url: Url = client_url.parse().ok()?;
    let get = async |path: &str| {
        http.call(&url.origin, Request::get(url.below(path)).within(REQUEST_TIMEOUT)).await.ok()
    };
    if get(&CallRoute::Answer { id: "none" }.path()).await?.status != StatusCode::NOT_FOUND {
        return Some(false);
    }

    let metrics = get("/metrics").await?.body;
    let metrics = String::from_utf8_lossy(&metrics);
    Some(metrics.contains("\netcd_server_version") && !metrics.contains("\ngo_goroutines"))
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;

    use super::*;
    use base::http::listen;
    use base::net::{Address, MemoryNet, Net as _};
    use base::tasks::Tasks;

    const OURS: &str = "# TYPE etcd_server_version gauge\netcd_server_version 1\n";
    const STOCK: &str =
        "# TYPE etcd_server_version gauge\netcd_server_version 1\ngo_goroutines 9\n";

    /// Asks a cluster of a member that is down, and of one that gives these answers after some seconds.
    async fn verdict(call: StatusCode, metrics: &'static str) -> Result<(), SkippedRelease> {
        let members = r#"[
            {"id": "1", "name": "down", "peerURLs": [], "clientURLs": ["http://127.0.0.1:1"]},
            {"id": "2", "name": "up", "peerURLs": [], "clientURLs": ["http://127.0.0.1:2"]}]"#;
        let router = Router::new()
            .route("/members", get(async move || ([("x-etcd-cluster-id", "7")], members)))
            .route("/metrics", get(async move || metrics))
            .fallback(async move || call);

        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let member = async {
            tokio::time::sleep(ANSWER_TIMEOUT / 2).await;
            let incoming = net.bind(&Address::Tcp(([127, 0, 0, 1], 2).into())).await.unwrap();
            listen::serve(incoming, router, &tasks);
        };

        let http = HttpClient::new(Arc::new(net.clone()));
        let peers = ["http://127.0.0.1:1", "http://127.0.0.1:2"].map(str::to_owned);
        tokio::join!(member, refuse(&http, &peers)).1
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_member_of_ours_without_calls_is_too_old() {
        let old = SkippedRelease { member: "up".to_owned() };
        assert_eq!(verdict(StatusCode::NOT_FOUND, OURS).await, Err(old));
        assert_eq!(verdict(StatusCode::FORBIDDEN, OURS).await, Ok(()));
        assert_eq!(verdict(StatusCode::NOT_FOUND, STOCK).await, Ok(()));
        assert_eq!(verdict(StatusCode::NOT_FOUND, "404 page not found").await, Ok(()));
    }
}
