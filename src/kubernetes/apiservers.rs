//! Follows the members of the store, and asks the apiserver of each if it is ready.

use std::time::Duration;

use futures_util::future::join_all;
use http::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::api::Api;
use crate::version::Version;
use base::http::client::{HttpClient, Request};
use base::url::Url;
use rpc::members_http::{Member, MembersClient};

/// Time between two probes. A thousand nodes ask each apiserver a hundred times a second.
const INTERVAL: Duration = Duration::from_secs(10);
/// The same while this machine waits for an apiserver.
const WAITING_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the store, and for an apiserver.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Path that only a proxy of the store answers.
const PROXY: &str = "/v2/config/local/proxy";

/// Apiserver of one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Apiserver {
    pub(crate) host: String,
    /// Client URL of its member.
    pub(crate) store: String,
    /// Its version while it is ready.
    pub(crate) version: Option<Version>,
    /// `true` if it was not ready at the last two probes.
    pub(crate) is_lost: bool,
}

/// The control plane as this machine sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct View {
    /// `true` if this machine is a member. Unknown until the store has answered.
    pub(crate) is_member: Option<bool>,
    /// `true` if its own apiserver is ready.
    pub(crate) is_serving: bool,
    pub(crate) apiservers: Vec<Apiserver>,
}

impl Apiserver {
    pub(crate) const fn is_ready(&self) -> bool {
        self.version.is_some()
    }
}

impl View {
    /// Returns the client URLs of the members.
    pub(crate) fn stores(&self) -> Vec<Url> {
        self.apiservers.iter().filter_map(|server| server.store.parse().ok()).collect()
    }

    pub(crate) fn versions(&self) -> impl Iterator<Item = Option<Version>> {
        self.apiservers.iter().map(|server| server.version)
    }

    pub(crate) fn has_api(&self) -> bool {
        self.apiservers.iter().any(Apiserver::is_ready)
    }
}

/// Keeps `view` current. While the store is unreachable, the last list of members counts. `local` is the store on
/// this machine, which leads to a member if it `has_token`.
pub(crate) async fn follow(
    store: HttpClient,
    (local, has_token): (Url, bool),
    api: Api,
    view: watch::Sender<View>,
) {
    let members = MembersClient::new(store.clone(), TIMEOUT);
    let probe = async |host: &str| timeout(TIMEOUT, api.probe(host)).await.ok().flatten();
    loop {
        let last = view.borrow().clone();
        let answer = store.call(&local.origin, Request::get(PROXY).within(TIMEOUT)).await;
        let is_member = match answer.map(|answer| answer.status) {
            _ if has_token => Some(false),
            Ok(StatusCode::OK) => Some(false),
            Ok(StatusCode::NOT_FOUND) => Some(true),
            Ok(_) | Err(_) => last.is_member,
        };
        let stores: Vec<Url> = match members.list(std::slice::from_ref(&local)).await {
            Ok(members) => members.iter().filter_map(client_url).collect(),
            Err(_) => last.stores(),
        };
        let each = stores.into_iter().map(async |store| {
            let host = store.origin.server_name().to_owned();
            let version = probe(&host).await;
            let before = last.apiservers.iter().find(|server| server.host == host);
            let before = before.and_then(|server| server.version);
            if before.is_some() != version.is_some() {
                info!(host, is_ready = version.is_some(), "apiserver");
            }
            let is_lost = before.or(version).is_none();
            Apiserver { host, store: store.to_string(), version, is_lost }
        });
        let own = async { is_member == Some(true) && probe("127.0.0.1").await.is_some() };
        let (apiservers, is_serving) = tokio::join!(biased; join_all(each), own);
        let now = View { is_member, is_serving, apiservers };
        let is_waiting = !now.has_api() || (is_member == Some(true) && !is_serving);
        view.send_if_modified(|view| std::mem::replace(view, now) != *view);
        sleep(if is_waiting { WAITING_INTERVAL } else { INTERVAL }).await;
    }
}

/// Returns the URL by which others reach a member. One that has not started has none.
fn client_url(member: &Member) -> Option<Url> {
    let urls = member.client_urls.iter().filter_map(|url| url.parse::<Url>().ok());
    urls.min_by_key(|url| url.origin.is_loopback())
}
