//! Keeps a new system out of a cluster that has skipped a release.
//!
//! A release works beside the one before it. While the system is on trial, etcd or a worker's agent looks at the members
//! first. If it ends here, no other daemon of the machine reaches the store, and the machine falls back.
//! After the trial it does not look: an old member that returns must not keep the others from starting.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use http::StatusCode;

use crate::wire::calls::CallRoute;
use base::http::client::{HttpClient, Request};
use base::url::{Origin, Url};
use base::wait;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for all members to answer. A daemon may start before the network is up. A silent member counts as new enough.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the member at {member} runs 0.2.0 or earlier; update all machines to 0.3.0 first")]
pub struct SkippedRelease {
    member: Origin,
}

/// Fails if a member runs a release before 0.3.0. `members` finds the client URLs of each; none until it can tell.
pub async fn refuse<F: Future<Output = Vec<Vec<Url>>>>(
    http: &HttpClient,
    members: impl Fn() -> F,
) -> Result<(), SkippedRelease> {
    let ask_all = || async {
        let verdicts = join_all(members().await.iter().map(|urls| ask(http, urls))).await;
        Ok::<_, !>(verdicts)
    };
    let is_decided = |all: &Vec<Option<Result<(), SkippedRelease>>>| {
        let all_answer = !all.is_empty() && all.iter().all(Option::is_some);
        all_answer || all.iter().flatten().any(Result::is_err)
    };

    let Ok(verdicts) = wait::until(ANSWER_TIMEOUT, ask_all, is_decided).await;
    verdicts.into_iter().flatten().collect()
}

/// Returns the verdict on one member; `None` if none of its URLs answers.
async fn ask(http: &HttpClient, urls: &[Url]) -> Option<Result<(), SkippedRelease>> {
    let answers: FuturesUnordered<_> =
        urls.iter().map(async |url| Some((url, is_too_old(http, url).await?))).collect();
    let (url, is_old) = answers.filter_map(std::future::ready).next().await?;
    Some(if is_old { Err(SkippedRelease { member: url.origin.clone() }) } else { Ok(()) })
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
    use tokio::time::Instant;

    use super::*;
    use base::http::listen;
    use base::net::{Address, MemoryNet, Net as _};
    use base::tasks::Tasks;

    const OURS: &str = "# TYPE etcd_server_version gauge\netcd_server_version 1\n";
    const STOCK: &str =
        "# TYPE etcd_server_version gauge\netcd_server_version 1\ngo_goroutines 9\n";

    /// Asks a member that gives these answers after some seconds, and another one with these ports. Port 1 has a new
    /// member, and port 3 is dead. Also returns `true` if it has waited to the end.
    async fn verdict(
        (call, metrics): (StatusCode, &'static str),
        other: &[u16],
    ) -> (Result<(), SkippedRelease>, bool) {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let serve = async |port: u16, call: StatusCode| {
            let router = Router::new()
                .route("/metrics", get(async move || metrics))
                .fallback(async move || call);
            let incoming = net.bind(&Address::Tcp(([127, 0, 0, 1], port).into())).await.unwrap();
            listen::serve(incoming, router, &tasks);
        };
        serve(1, StatusCode::FORBIDDEN).await;
        let slow = async {
            tokio::time::sleep(ANSWER_TIMEOUT / 2).await;
            serve(2, call).await;
        };

        let http = HttpClient::new(Arc::new(net.clone()));
        let url = |port: &u16| format!("http://127.0.0.1:{port}").parse().unwrap();
        let members = || async { vec![other.iter().map(url).collect(), vec![url(&2)]] };
        let started = Instant::now();
        (tokio::join!(slow, refuse(&http, members)).1, started.elapsed() >= ANSWER_TIMEOUT)
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_member_of_ours_without_calls_is_too_old() {
        let old =
            || Err(SkippedRelease { member: "http://127.0.0.1:2".parse::<Url>().unwrap().origin });
        for (other, is_silent) in [(&[3, 1][..], false), (&[3], true)] {
            assert_eq!(verdict((StatusCode::NOT_FOUND, OURS), other).await, (old(), false));
            for new in [
                (StatusCode::FORBIDDEN, OURS),
                (StatusCode::NOT_FOUND, STOCK),
                (StatusCode::NOT_FOUND, "404 page not found"),
            ] {
                assert_eq!(verdict(new, other).await, (Ok(()), is_silent));
            }
        }
    }
}
