//! Refreshes the endpoints of a proxy from the member list, which members serve at their peer URLs.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::daemon::existing_cluster::{self, RunningCluster};
use crate::proxy::forward::Forwarder;
use crate::proxy::peer_urls_file::PeerUrlsFile;
use crate::trust::securing::{encrypted, is_plain};
use base::http::client::HttpClient;
use base::random::Random;
use base::url::{Origin, Url};

/// Interval between two queries while no endpoint is known.
const FAST_INTERVAL: Duration = Duration::from_secs(1);

/// Task that keeps the endpoints of a proxy up to date.
#[derive(Debug)]
pub struct Refresh {
    /// HTTP client for the peer URLs.
    pub http: HttpClient,
    /// Proxy whose endpoints are updated.
    pub forward: Arc<Forwarder>,
    /// Peer URLs to query, in this order. The first answer is used.
    pub peer_urls: Vec<String>,
    /// `true` if members that are listed with `http://` may have TLS by now.
    pub prefers_tls: bool,
    /// Client URLs of the members at the last query.
    pub client_urls: Vec<String>,
    /// File that stores the peer URLs for the next start.
    pub peer_urls_file: PeerUrlsFile,
    /// URLs that the proxy itself listens on.
    pub listen: Vec<Url>,
    /// Random numbers for the order of the endpoints.
    pub random: Arc<Random>,
}

impl Refresh {
    /// Queries the member list every `interval`, until `stop`. Calls `found` after each query while
    /// there are endpoints.
    pub async fn run(mut self, interval: Duration, found: impl Fn(), stop: CancellationToken) {
        let mut answered = true;
        loop {
            let Some(running) = stop.run_until_cancelled(self.query()).await else { return };
            match &running {
                Ok(running) => self.update(running),
                Err(why) if answered => {
                    tracing::warn!(peer_urls = self.peer_urls.join(","), why, "no member answers");
                }
                Err(_) => {}
            }
            answered = running.is_ok();
            self.forward.http.close_stale();
            let is_empty = self.forward.endpoints().is_empty();
            if !is_empty {
                found();
            }
            let pause =
                tokio::time::sleep(if is_empty { FAST_INTERVAL.min(interval) } else { interval });
            if stop.run_until_cancelled(pause).await.is_none() {
                return;
            }
        }
    }

    /// Queries the members. While their cluster is being secured, this proxy must not keep it open.
    async fn query(&self) -> Result<RunningCluster, String> {
        if self.prefers_tls
            && self.peer_urls.iter().any(|url| is_plain(url))
            && let Ok(mut running) =
                existing_cluster::query_first(&self.http, &encrypted(&self.peer_urls)).await
        {
            for member in &mut running.members {
                member.client_urls = encrypted(&member.client_urls);
            }
            return Ok(running);
        }
        existing_cluster::query_first(&self.http, &self.peer_urls).await
    }

    fn update(&mut self, running: &RunningCluster) {
        let urls = running.members.iter().flat_map(|member| member.client_urls.clone());
        let mut urls: Vec<String> = urls.collect();
        urls.sort();
        if urls != self.client_urls {
            self.client_urls = urls;
            let endpoints = usable(&self.client_urls, &self.listen);
            self.forward.endpoints().replace(endpoints, &self.random);
            let endpoints = self.forward.endpoints().available(tokio::time::Instant::now());
            let endpoints: Vec<_> = endpoints.iter().map(ToString::to_string).collect();
            tracing::info!(endpoints = endpoints.join(","), "members found");
        }
        let urls = running.members.iter().flat_map(|member| member.peer_urls.clone());
        let mut urls: Vec<String> = urls.collect();
        urls.sort();
        if urls.is_empty() {
            return;
        }
        let is_saved = self.peer_urls_file.read().is_ok_and(|saved| saved.as_ref() == Some(&urls));
        if !is_saved && let Err(error) = self.peer_urls_file.write(&urls) {
            let path = self.peer_urls_file.path();
            tracing::warn!(%error, path = %path.display(), "cannot save the peer URLs");
        }
        self.peer_urls = urls;
    }
}

/// Returns the valid client URLs, without those of this proxy. A member that advertises `localhost`
/// names the proxy itself.
fn usable(urls: &[String], listen: &[Url]) -> Vec<Url> {
    let mut usable = Vec::new();
    for text in urls {
        match text.parse::<Url>() {
            Err(error) => tracing::warn!(%error, "invalid client URL of a member"),
            Ok(url) if listen.iter().any(|own| is_same(&own.origin, &url.origin)) => {
                tracing::warn!(%url, "client URL of a member leads to this proxy");
            }
            Ok(url) => usable.push(url),
        }
    }
    usable
}

/// Returns `true` if a connect to `url` reaches the listener at `own` on the same machine.
fn is_same(own: &Origin, url: &Origin) -> bool {
    let (Origin::Tcp { host: own, port, .. }, Origin::Tcp { host, port: other, .. }) = (own, url)
    else {
        return own == url;
    };
    let plain =
        |host: &str| if host == "localhost" { "127.0.0.1".to_owned() } else { host.to_owned() };
    let (own, host) = (plain(own), plain(host));
    let is_loopback = host.starts_with("127.") || host == "::1";
    port == other && (own == host || is_loopback && ["0.0.0.0", "::"].contains(&own.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_is_not_its_own_endpoint() {
        let check = |own: &str, url: &str, expected: usize| {
            let listen = [own.parse().unwrap()];
            let urls = [url.to_owned()];
            assert_eq!(usable(&urls, &listen).len(), expected, "{own} {url}");
        };
        check("http://127.0.0.1:2379", "http://localhost:2379", 0);
        check("http://0.0.0.0:2379", "http://127.0.0.1:2379", 0);
        check("http://127.0.0.1:2379", "http://127.0.0.1:2380", 1);
        check("http://127.0.0.1:2379", "http://10.0.0.1:2379", 1);
        check("http://0.0.0.0:2379", "http://10.0.0.1:2379", 1);
        check("http://0.0.0.0:2379", "https://10.0.0.1:2379", 1);
        check("http://0.0.0.0:2379", "ftp://10.0.0.1:2379", 0);
    }
}
