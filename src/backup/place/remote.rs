//! Client of a member's port for backups, for all that restic does not do.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use http::{Method, StatusCode};
use serde::{Deserialize, Serialize};

use crate::error::{BackupError, Result, refused};
use crate::manifest::Manifest;
use crate::place::{DAMAGED, Inventory, Kind, POINTS};
use crate::store::Store;
use base::http::client::{HttpClient, Request, Response};
use base::url::Origin;
use rpc::wire::backups::PORT;

/// Timeout for a request. A place that takes longer is passed over.
const TIMEOUT: Duration = Duration::from_secs(20);
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(10);
/// A bucket lists a thousand packs in each answer. The member gives up before this.
const PACKS_TIMEOUT: Duration = Duration::from_mins(2);
const PURGE_TIMEOUT: Duration = Duration::from_hours(1);

/// Address of a stack's repository in one place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Repository {
    /// Address of the member that serves it.
    pub(crate) host: String,
    pub(crate) kind: Kind,
    pub(crate) stack: String,
}

impl Repository {
    pub(super) fn origin(&self) -> Origin {
        Origin::tcp(&self.host, PORT).with_tls()
    }

    pub(super) fn path(&self) -> String {
        format!("/{}/{}/", self.kind.word(), self.stack)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Remote {
    pub(crate) repository: Repository,
    origin: Origin,
    http: HttpClient,
}

#[derive(Deserialize)]
struct Listed {
    name: String,
    size: u64,
}

impl Remote {
    pub(crate) fn new(store: &Store, repository: Repository) -> Self {
        Self::at(repository.origin(), HttpClient::new(store.net.clone()), repository)
    }

    pub(super) const fn at(origin: Origin, http: HttpClient, repository: Repository) -> Self {
        Self { repository, origin, http }
    }

    pub(crate) fn url(&self) -> String {
        format!("{}{}", self.origin, self.repository.path())
    }

    fn request(&self, method: Method, file: &str) -> Request {
        Request::new(method, self.repository.path() + file).within(TIMEOUT)
    }

    /// Returns `None` if there is no such file.
    async fn try_call(&self, request: Request) -> Result<Option<Bytes>> {
        content(self.http.call(&self.origin, request).await?)
    }

    /// Makes a request that a member of 0.3.0 does not know. Returns `None` for such a member.
    async fn call_if_known(&self, request: Request) -> Result<Option<Bytes>> {
        let response = self.http.call(&self.origin, request).await?;
        if response.status == StatusCode::BAD_REQUEST { Ok(None) } else { content(response) }
    }

    async fn call(&self, request: Request) -> Result<Bytes> {
        let missing = format!("`{}` is missing", request.target);
        self.try_call(request).await?.ok_or(BackupError::Damaged(missing))
    }

    /// Returns all that the place holds, whatever the stack of this repository is; `None` for a member of 0.3.0.
    pub(crate) async fn inventory(&self) -> Result<Option<Inventory>> {
        let request = Request::get(format!("/{}/", self.repository.kind.word()));
        let text = self.call_if_known(request.within(INVENTORY_TIMEOUT)).await?;
        let parsed = text.map(|text| serde_json::from_slice(&text)).transpose();
        parsed.or_else(|error| refused(format!("its inventory cannot be read: {error}")))
    }

    /// Returns the reason why the member has failed a request of a run of restic, if it knows one.
    pub(crate) async fn failure(&self, run: &str) -> Result<Option<String>> {
        let text = self.call_if_known(self.request(Method::GET, &format!("failure?{run}"))).await?;
        let text = text.filter(|text| !text.is_empty());
        Ok(text.map(|text| String::from_utf8_lossy(&text).into_owned()))
    }

    /// Returns the password. This also makes the key of a new place, and seals it again after a rotation.
    pub(crate) async fn password(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.call(self.request(Method::GET, "password")).await?)
            .into_owned())
    }

    /// Fails if the place is full, or refuses a small write.
    pub(crate) async fn check_room(&self) -> Result<()> {
        self.call(self.request(Method::GET, "room")).await.map(drop)
    }

    pub(crate) async fn has_repository(&self) -> Result<bool> {
        Ok(self.try_call(self.request(Method::GET, "config")).await?.is_some())
    }

    /// Returns the ids of the backups.
    pub(crate) async fn points(&self) -> Result<BTreeSet<String>> {
        Ok(self.list(POINTS, TIMEOUT).await?.into_iter().map(|file| file.name).collect())
    }

    /// Returns the size of the packs, indexes and snapshots.
    pub(crate) async fn stored_bytes(&self) -> Result<u64> {
        let lists = ["data", "index", "snapshots"].map(|it| self.list(it, PACKS_TIMEOUT));
        let files = try_join_all(lists).await?.into_iter().flatten();
        Ok(files.fold(0, |sum, file| sum.saturating_add(file.size)))
    }

    /// Removes restic's locks. A stack has one job at a time, so before its first command they are of killed ones.
    pub(crate) async fn unlock(&self) -> Result<()> {
        for Listed { name, .. } in self.list("locks", TIMEOUT).await? {
            self.call(self.request(Method::DELETE, &format!("locks/{name}"))).await?;
        }
        Ok(())
    }

    async fn list(&self, directory: &str, timeout: Duration) -> Result<Vec<Listed>> {
        let request = self.request(Method::GET, &format!("{directory}/")).within(timeout);
        serde_json::from_slice(&self.call(request).await?)
            .or_else(|error| refused(format!("its list of {directory} cannot be read: {error}")))
    }

    pub(crate) async fn manifest(&self, id: &str) -> Result<Manifest> {
        let text = self.call(self.request(Method::GET, &format!("{POINTS}/{id}"))).await?;
        Manifest::parse(&text)
            .map_or_else(|| refused(format!("the backup {id} is of a later version")), Ok)
    }

    /// Lists a backup, whose snapshots must be in this place.
    pub(crate) async fn add(&self, manifest: &Manifest) -> Result<()> {
        let request = self.request(Method::POST, &format!("{POINTS}/{}", manifest.point.id));
        let text = serde_json::json!(manifest).to_string();
        self.call(request.with_body("application/json", text)).await.map(drop)
    }

    pub(crate) async fn remove(&self, id: &str) -> Result<()> {
        self.call(self.request(Method::DELETE, &format!("{POINTS}/{id}"))).await.map(drop)
    }

    /// Removes the whole repository, its manifests first.
    pub(crate) async fn purge(&self) -> Result<()> {
        self.call(self.request(Method::DELETE, "").within(PURGE_TIMEOUT)).await.map(drop)
    }
}

/// Returns `None` if there is no such file.
fn content(Response { status, body, .. }: Response) -> Result<Option<Bytes>> {
    let why = || String::from_utf8_lossy(&body).into_owned();
    match status {
        StatusCode::OK => Ok(Some(body)),
        StatusCode::NOT_FOUND => Ok(None),
        DAMAGED => Err(BackupError::Damaged(why())),
        // A member of 0.3.0 has no status for a damaged manifest.
        StatusCode::INTERNAL_SERVER_ERROR
            if body.starts_with(b"`stacks/") && body.ends_with(b"` is damaged") =>
        {
            Err(BackupError::Damaged(why()))
        }
        _ if body.is_empty() => refused(status.to_string()),
        _ => refused(why()),
    }
}
