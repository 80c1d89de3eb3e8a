//! The clients of one cluster's store, with one certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;
use tokio::time::timeout;

use crate::admin::founding::Folder;
use crate::error::{CommandError, Result, invalid};
use base::cli::context::{Access, Context, Contexts, Members};
use base::cli::environment;
use base::cli::local_store::LocalStore;
use base::http::client::HttpClient;
use base::net::TokioNet;
use base::net::tls::{TlsFiles, Trust};
use base::url::Url;
use rpc::document::{self, ABSENT};
use rpc::endpoints::Endpoints;
use rpc::keys::Keys;
use rpc::keys_http::KeysClient;
use rpc::members_http::{Change, Member, MembersClient};
use rpc::trust_http::{TrustClient, TrustError};
use rpc::wire::settings::{Notice, SETTINGS, Settings};
use rpc::wire::trust::{Call, ClusterIdentity, IDENTITY, MemberStatus, fingerprints, is_of_secret};

/// Timeout for a request to one member. It covers an election.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for an answer that a member has at once.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a client without a certificate, for the discovery service.
pub(crate) fn plain_client() -> HttpClient {
    HttpClient::new(Arc::new(TokioNet::default()))
}

#[derive(Debug)]
pub struct Store {
    pub(crate) keys: KeysClient,
    pub(crate) api: TrustClient,
    /// Files of a certificate that no context has.
    files: Option<Arc<TempDir>>,
    /// Fingerprints of the CAs that it trusts.
    pub(crate) authorities: BTreeSet<String>,
    /// Name in its certificate, unless that is one of the secret.
    person: Option<String>,
}

impl Store {
    /// Returns the clients of these endpoints.
    pub fn of(http: HttpClient, endpoints: Vec<Url>) -> Self {
        let endpoints = Endpoints::from(endpoints);
        let keys = KeysClient::new(http.clone(), endpoints.clone()).with_deadline(TIMEOUT);
        Self {
            keys,
            api: TrustClient { http, endpoints },
            files: None,
            authorities: BTreeSet::new(),
            person: None,
        }
    }

    pub(crate) fn new(tls: TlsFiles, endpoints: Vec<Url>) -> std::io::Result<Self> {
        let authorities = tls.authorities.iter().filter_map(|it| std::fs::read_to_string(it).ok());
        let authorities = fingerprints(&authorities.collect::<String>());
        let person = tls.holder().map(|own| own.subject.name).filter(|name| !is_of_secret(name));

        let net = tls.secure(Arc::new(TokioNet::default()), Trust::Known)?;
        Ok(Self { authorities, person, ..Self::of(HttpClient::new(net), endpoints) })
    }

    /// Returns the same store at other endpoints.
    pub(crate) fn at(&self, endpoints: Vec<Url>) -> Self {
        let (files, authorities) = (self.files.clone(), self.authorities.clone());
        Self {
            files,
            authorities,
            person: self.person.clone(),
            ..Self::of(self.api.http.clone(), endpoints)
        }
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
            files: Some(Arc::new(files)),
            ..Self::new(tls, access.members.find(&plain_client()).await?)?
        })
    }

    pub(crate) fn members_client(&self) -> MembersClient {
        MembersClient::new(self.api.http.clone(), TIMEOUT)
    }

    pub(crate) async fn members(&self) -> Result<Vec<Member>> {
        Ok(self.members_client().list(&self.api.endpoints).await?)
    }

    pub(crate) async fn change_members(&self, change: &Change) -> Result<()> {
        self.members_client().change(&self.api.endpoints, change).await?;
        Ok(())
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

    /// Returns the present members at addresses that a context reaches: those that they advertise, or else their public
    /// ones.
    pub(crate) async fn reachable(&self, access: &Access) -> Result<Option<Members>> {
        let members = self.members().await?;
        let reported = self.members_client().public_addresses(&self.api.endpoints).await;
        let public = |member: &Member| reported.get(&member.id).map(ToString::to_string);
        let public =
            Members { hosts: members.iter().filter_map(public).collect(), discovery: None };
        let is_whole = public.hosts.len() == members.len();

        for members in [self.advertised().await?].into_iter().chain(is_whole.then_some(public)) {
            let trial = Access { members: members.clone(), ..access.clone() };
            if !Self::with_access(&trial).await?.statuses().await.is_empty() {
                return Ok(Some(members));
            }
        }
        Ok(None)
    }

    /// Asks each member for its status, by TLS. A member's advertised address may be out of this computer's reach,
    /// so the endpoints are asked too.
    pub(crate) async fn each_member(
        &self,
        call: Call,
    ) -> Result<Vec<(Member, std::result::Result<MemberStatus, TrustError>)>> {
        let members = self.members_client().list_as_reached(&self.api.endpoints).await?;
        let advertised = members.iter().flat_map(|member| &member.client_urls);
        let advertised = advertised.filter_map(|url| url.parse::<Url>().ok());
        let mut urls: Vec<_> =
            advertised.map(|url| Url { origin: url.origin.with_tls(), ..url }).collect();
        let mut others = self.api.endpoints.to_vec();
        others.retain(|url| !urls.contains(url));
        urls.extend(others);
        let ask = async |url: &Url| {
            let client =
                TrustClient { http: self.api.http.clone(), endpoints: vec![url.clone()].into() };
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

    /// Returns the status of each endpoint that gives one in time.
    pub async fn statuses(&self) -> Vec<MemberStatus> {
        let ask = async |url: &Url| {
            let client =
                TrustClient { http: self.api.http.clone(), endpoints: vec![url.clone()].into() };
            timeout(STATUS_TIMEOUT, client.call(Call::Status, "", &())).await.ok()?.ok()
        };
        join_all(self.api.endpoints.iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Returns the number of members that the cluster should have; 0 if no member knows it.
    pub(crate) async fn wanted(&self) -> usize {
        self.statuses().await.iter().map(|status| status.wanted).max().unwrap_or(0)
    }

    /// Refuses a store that anybody can write to.
    pub(crate) async fn require_secured(&self) -> Result<()> {
        let mut statuses = self.statuses().await;
        if statuses.is_empty() {
            // Its refusal names the reason.
            statuses.push(self.api.call(Call::Status, "", &()).await?);
        }
        if statuses.iter().any(|status| status.is_open) {
            return Err(CommandError::Open("settings need a secured cluster".to_owned()));
        }
        Ok(())
    }

    /// Refuses a store that was founded later than the one that a context knows. The context learns an earlier one.
    pub(crate) async fn check_context(&self, context: Option<&Context>) -> Result<()> {
        let identity = self.read::<Option<ClusterIdentity>>(IDENTITY).await?.0;
        let Some((context, identity)) = context.zip(identity) else { return Ok(()) };

        let known = context.cluster::<ClusterIdentity>();
        if known.as_ref().is_some_and(|known| known.founded < identity.founded) {
            return Err(CommandError::FoundedAgain);
        }
        if known.as_ref() != Some(&identity) {
            // A context may be on a read-only disk.
            context.save_cluster(&identity).ok();
        }
        Ok(())
    }

    /// Refuses the directory of another cluster.
    pub(crate) fn check_folder(&self, folder: &Folder) -> Result<()> {
        if folder.authorities()?.is_disjoint(&self.authorities) {
            return invalid(format!(
                "`{}` is not the directory of this cluster",
                folder.0.display()
            ));
        }
        Ok(())
    }

    /// Leaves an event with the name of the certificate, or else of the user. What it tells has happened, so a failure is not the command's.
    pub(crate) async fn notify(&self, kind: &str, subject: &str, text: &str) {
        let by = self.person.clone().or_else(|| environment::variable("USER"));
        let by = by.map(|user| format!(", by {user}"));
        let notice = Notice::new(kind, subject, format!("{text}{}", by.unwrap_or_default()));
        document::post(&self.keys, &notice).await.ok();
    }

    /// Reads a document, with the index of its last change. One that is absent is the default.
    pub(crate) async fn read<T: DeserializeOwned + Default>(&self, path: &str) -> Result<(T, u64)> {
        read(&self.keys, path).await
    }

    pub(crate) async fn settings(&self) -> Result<Settings> {
        Ok(self.read(SETTINGS).await?.0)
    }

    /// Reads the documents of a directory, by name.
    pub(crate) async fn list<T: DeserializeOwned>(
        &self,
        folder: &str,
    ) -> Result<BTreeMap<String, T>> {
        let nodes = document::list(&self.keys, folder).await?.into_iter();
        nodes.map(|(name, node)| Ok((name, document::of_node(&node)?))).collect()
    }

    /// Changes a document as it is at that moment. Nothing is written if `edit` leaves it as it is.
    pub(crate) async fn change<T>(&self, path: &str, edit: impl Fn(&mut T)) -> Result<()>
    where
        T: Serialize + DeserializeOwned + Default + Clone + PartialEq + Sync,
    {
        document::update(&self.keys, path, edit).await
    }
}

pub(crate) async fn read<T: DeserializeOwned + Default>(
    keys: &dyn Keys,
    path: &str,
) -> Result<(T, u64)> {
    document::get(keys, path).await.map(|found| found.unwrap_or((T::default(), ABSENT)))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use ::store::memory_keys::MemoryKeys;
    use base::clock::SystemClock;
    use rpc::keys::Write;
    use rpc::wire::trust::{PREFIXES, Prefixes};

    #[tokio::test]
    async fn unreadable_document_is_named_and_stays() {
        let keys = MemoryKeys::new(Arc::new(SystemClock));
        let allow = |all: &mut Prefixes| {
            all.insert("/app".to_owned(), true);
        };
        let change = || document::update::<_, CommandError>(&keys, PREFIXES, allow);
        change().await.unwrap();

        let later = r#"{"/other": "append"}"#;
        keys.put(PREFIXES, Write::set(later)).await.unwrap();
        let error = change().await.unwrap_err();

        assert_matches!(&error, CommandError::Unreadable(key) if key.path == PREFIXES);
        assert_eq!(document::read(&keys, PREFIXES).await.unwrap().unwrap().0, later);
    }
}
