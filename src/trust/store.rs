//! The clients of one cluster's store, with one certificate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use crate::error::{CommandError, Result};
use base::cli::context::{Access, Contexts, Members};
use base::cli::local_store::LocalStore;
use base::http::client::HttpClient;
use base::net::TokioNet;
use base::net::tls::{TlsFiles, Trust};
use base::url::Url;
use rpc::document::{self, ABSENT};
use rpc::keys_http::KeysClient;
use rpc::members_http::{Member, MembersClient};
use rpc::trust_http::{TrustClient, TrustError};
use rpc::wire::trust::{Call, MemberStatus};

/// Timeout for a request to one member. It covers an election.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a client without a certificate, for the discovery service.
pub(crate) fn plain_client() -> HttpClient {
    HttpClient::new(Arc::new(TokioNet::default()))
}

#[derive(Debug)]
pub struct Store {
    pub(crate) keys: KeysClient,
    pub(crate) api: TrustClient,
    /// Files of a certificate that no context has.
    _files: Option<TempDir>,
}

impl Store {
    /// Returns the clients of these endpoints.
    pub fn of(http: HttpClient, endpoints: Vec<Url>) -> Self {
        let keys = KeysClient::new(http.clone(), endpoints.clone()).with_deadline(TIMEOUT);
        Self { keys, api: TrustClient { http, endpoints }, _files: None }
    }

    pub(crate) fn new(tls: TlsFiles, endpoints: Vec<Url>) -> std::io::Result<Self> {
        Ok(Self::of(
            HttpClient::new(tls.secure(Arc::new(TokioNet::default()), Trust::Known)?),
            endpoints,
        ))
    }

    /// Returns the store of the context or of this machine. Call it outside of a runtime.
    pub(crate) fn of_user() -> Result<Self> {
        let (endpoints, tls) =
            LocalStore::of_etcdctl().default_store()?.ok_or(CommandError::NoContext)?;
        Ok(Self::new(tls, endpoints)?)
    }

    /// Returns a store for trying a certificate, which changes no context.
    pub(crate) async fn with_access(access: &Access) -> Result<Self> {
        let files = tempfile::tempdir()?;
        let tls = Contexts::at(files.path()).save("trial", access)?.tls();
        Ok(Self {
            _files: Some(files),
            ..Self::new(tls, access.members.find(&plain_client()).await?)?
        })
    }

    pub(crate) fn members_client(&self) -> MembersClient {
        MembersClient::new(self.api.http.clone(), TIMEOUT)
    }

    pub(crate) async fn members(&self) -> Result<Vec<Member>> {
        Ok(self.members_client().list(&self.api.endpoints).await?)
    }

    /// Returns the addresses that the members advertise.
    pub(crate) async fn advertised(&self) -> Result<Members> {
        let urls: Vec<_> = self
            .members()
            .await?
            .into_iter()
            .filter_map(|member| member.client_urls.into_iter().next())
            .collect();
        Ok(Members::at(&urls))
    }

    /// Asks each member for its status, by TLS. A member's advertised address may be out of this computer's reach,
    /// so the endpoints are asked too.
    pub(crate) async fn each_member(
        &self,
        call: Call,
    ) -> Result<Vec<(Member, std::result::Result<MemberStatus, TrustError>)>> {
        let members = self.members().await?;
        let advertised = members.iter().flat_map(|member| &member.client_urls);
        let advertised = advertised.filter_map(|url| url.parse::<Url>().ok());
        let mut urls: Vec<_> =
            advertised.map(|url| Url { origin: url.origin.with_tls(), ..url }).collect();
        urls.extend(
            self.api
                .endpoints
                .iter()
                .filter(|url| !urls.contains(url))
                .cloned()
                .collect::<Vec<_>>(),
        );
        let ask = async |url: &Url| {
            let client = TrustClient { http: self.api.http.clone(), endpoints: vec![url.clone()] };
            client.call::<MemberStatus>(call, "", &()).await
        };
        let answers = join_all(urls.iter().map(ask)).await;
        let of_member = |member: Member| {
            let own = answers.iter().flatten().find(|status| status.member == member.id).cloned();
            let is_own = |url: &Url| {
                member.client_urls.iter().any(|own| own.ends_with(&url.origin.host_header()))
            };
            let failure = urls
                .iter()
                .zip(&answers)
                .find_map(|(url, answer)| answer.clone().err().filter(|_| is_own(url)));
            let answer = own.ok_or_else(|| {
                failure.unwrap_or(TrustError::NoAnswer("it has not started".to_owned()))
            });
            (member, answer)
        };
        Ok(members.into_iter().map(of_member).collect())
    }

    /// Reads a document, with the index of its last change. One that cannot be parsed is the default.
    pub(crate) async fn read<T: DeserializeOwned + Default>(&self, path: &str) -> Result<(T, u64)> {
        let (text, index) =
            document::read(&self.keys, path).await?.unwrap_or((String::new(), ABSENT));
        Ok((serde_json::from_str(&text).unwrap_or_default(), index))
    }

    /// Reads the documents of a directory, by name.
    pub(crate) async fn list<T: DeserializeOwned + Default>(
        &self,
        folder: &str,
    ) -> Result<BTreeMap<String, T>> {
        let nodes = document::list(&self.keys, folder).await?.into_iter();
        Ok(nodes
            .map(|(name, node)| {
                (name, serde_json::from_str(&node.value.unwrap_or_default()).unwrap_or_default())
            })
            .collect())
    }

    /// Changes a document as it is at that moment. Nothing is written if `change` leaves it as it is.
    pub(crate) async fn change<T>(&self, path: &str, change: impl Fn(&mut T)) -> Result<()>
    where
        T: Serialize + DeserializeOwned + Default + Clone + PartialEq + Sync,
    {
        /// Attempts while others change it too.
        const ATTEMPTS_MAX: u32 = 20;
        let mut attempts = 0;
        loop {
            let (before, index) = self.read::<T>(path).await?;
            let mut after = before.clone();
            change(&mut after);
            if after == before {
                return Ok(());
            }
            attempts += 1;
            match document::swap(&self.keys, path, &after, index).await {
                Err(failure) if failure.is_conflict() && attempts < ATTEMPTS_MAX => {}
                swapped => return Ok(swapped.map(drop)?),
            }
        }
    }
}
