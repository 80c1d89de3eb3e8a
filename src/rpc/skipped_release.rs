//! Keeps a new system out of a cluster that has skipped a release.
//!
//! A release works beside the one before it. While the system is on trial, etcd or a worker's agent looks at the members
//! first. If it ends here, no other daemon of the machine reaches the store, and the machine falls back.
//! After the trial it does not look: an old member that returns must not keep the others from starting.

use std::time::Duration;

use futures_util::future::join_all;
use http::StatusCode;

use crate::wire::calls::CallRoute;
use base::http::client::{HttpClient, Request};
use base::url::{Origin, Url};
use base::wait;

/// Timeout for one request. A member that does not answer counts as new enough.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for any member to answer. A daemon may start before the network is up.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the member at {member} runs 0.2.0 or earlier; update all machines to 0.3.0 first")]
pub struct SkippedRelease {
    member: Origin,
}

/// Fails if a member runs a release before 0.3.0. `client_urls` finds the members.
pub async fn refuse<F: Future<Output = Vec<Url>>>(
    http: &HttpClient,
    client_urls: impl Fn() -> F,
) -> Result<(), SkippedRelease> {
    let ask = || async {
        let urls = client_urls().await;
        let verdicts = join_all(urls.iter().map(|url| is_too_old(http, url))).await;
        Ok::<_, !>(
            urls.into_iter()
                .zip(verdicts)
                .filter_map(|(url, is_old)| Some((url, is_old?)))
                .collect::<Vec<_>>(),
        )
    };
    let Ok(answers) = wait::until(ANSWER_TIMEOUT, ask, |all| !all.is_empty()).await;

    let old = answers.into_iter().find(|(_, is_old)| *is_old);
    old.map_or(Ok(()), |(url, _)| Err(SkippedRelease { member: url.origin }))
}

/// Asks a client port; `None` without an answer.
///
/// Members do not tell their release, but since 0.3.0 they know the paths of calls. Stock etcd does not either, and a
/// proxy may serve it: it has the metrics of Go.
async fn is_too_old(http: &HttpClient, url: &Url) -> Option<bool> {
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
    use std::sync::Arc;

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
        let router = Router::new()
            .route("/metrics", get(async move || metrics))
            .fallback(async move || call);

        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let member = async {
            tokio::time::sleep(ANSWER_TIMEOUT / 2).await;
            let incoming = net.bind(&Address::Tcp(([127, 0, 0, 1], 2).into())).await.unwrap();
            listen::serve(incoming, router, &tasks);
        };

        let http = HttpClient::new(Arc::new(net.clone()));
        let urls = || async {
            [1, 2].map(|port| format!("http://127.0.0.1:{port}").parse().unwrap()).into()
        };
        tokio::join!(member, refuse(&http, urls)).1
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_member_of_ours_without_calls_is_too_old() {
        let old = verdict(StatusCode::NOT_FOUND, OURS).await.unwrap_err();
        assert_eq!(old.member.to_string(), "http://127.0.0.1:2");
        assert_eq!(verdict(StatusCode::FORBIDDEN, OURS).await, Ok(()));
        assert_eq!(verdict(StatusCode::NOT_FOUND, STOCK).await, Ok(()));
        assert_eq!(verdict(StatusCode::NOT_FOUND, "404 page not found").await, Ok(()));
    }
}
