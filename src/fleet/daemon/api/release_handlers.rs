//! Handlers of the routes for the releases of stacks.

use std::collections::BTreeSet;

use crate::daemon::api::handlers::{
    ApiHandler, ApiRequest, ApiResponse, HandlerResult, bad_request, conflict, with_retries,
};
use crate::daemon::api::service_handlers::{ATTEMPTS_MAX, CONFLICT_DELAY, decode};
use crate::daemon::engine::orders::Order;
use crate::daemon::stacks::archive::Archive;
use crate::daemon::stacks::commit::{self, CommitRefusal, Texts};
use crate::daemon::stacks::{history, promises};
use base::clock::{Clock as _, SystemClock};
use fleet_api::wire::events::printable;
use fleet_api::wire::stack_api::{Commit, CommittedService, HASH, History, Text, UNIT};
use fleet_api::wire::stack_record::{StackRecord, StackRelease};
use fleet_api::wire::{UnitName, data};

/// Longest record of a stack, in bytes. It grows a little in its rollout, and the store takes a value in three times
/// its length at worst.
const RECORD_BYTES_MAX: usize = 400 << 10;

impl ApiHandler {
    pub(super) fn stacks(&self) -> ApiResponse {
        ApiResponse::json(&self.view().read(promises::all))
    }

    pub(super) fn stack(&self, stack: &str) -> HandlerResult {
        let record = self.view().read(|cluster| cluster.stacks().get(stack).map(ApiResponse::json));
        record.ok_or_else(|| ApiResponse::error(404, "the stack has no releases"))
    }

    pub(super) async fn stack_history(&self, stack: &str) -> HandlerResult {
        Ok(ApiResponse::json(&self.history(self.archive(stack)?).await?.0))
    }

    pub(super) async fn released_unit(&self, stack: &str, request: &ApiRequest) -> HandlerResult {
        let archive = self.archive(stack)?;
        let name = UnitName::parse(request.parameter(UNIT).unwrap_or_default())?;
        let hash = request.parameter(HASH).and_then(|digits| digits.parse().ok());
        let hash = hash.ok_or_else(|| bad_request("the hash is not 40 hexadecimal digits"))?;

        let unit = with_retries(|| archive.unit(&name, hash)).await?;
        let unit = unit.ok_or_else(|| ApiResponse::error(404, "no release has this unit"))?;
        Ok(ApiResponse::json(&unit.file.options()))
    }

    pub(super) async fn store_text(&self, stack: &str, request: &ApiRequest) -> HandlerResult {
        let Text { unit, options } = decode(request)?;
        let archive = self.archive(stack)?;
        let unit = self.deployable(&UnitName::parse(&unit)?, options).await?;

        with_retries(|| archive.save_text(&unit.file)).await?;
        Ok(ApiResponse::empty(204))
    }

    /// Stores all that a release needs, and then its record.
    pub(super) async fn commit(&self, stack: &str, request: &ApiRequest) -> HandlerResult {
        let (asked, archive) = (commit_in(request)?, self.archive(stack)?);
        let texts = texts_of(archive, &asked).await?;
        let (before, index) = self.history(archive).await?;

        let (by, time) = (request.author(), SystemClock.now().as_secs());
        let release = StackRelease { by, time, ..StackRelease::default() };
        let after = self
            .view()
            .read(|cluster| commit::commit(cluster, (stack, before), (&asked, &texts), release))?;
        let record = &after.record;
        if self.view().read(|cluster| cluster.stacks().get(stack) == Some(record)) {
            return Ok(ApiResponse::json(record));
        }
        if serde_json::json!(record).to_string().len() > RECORD_BYTES_MAX {
            let why =
                format!("the release is too large: its record has over {RECORD_BYTES_MAX} bytes");
            return Err(ApiResponse::error(413, &why));
        }

        let hashes = complete(archive, &after).await?;
        let save = Order::SaveStack(stack.to_owned(), Box::new(record.clone()), index);
        if !self.write_all(&[save]).await? {
            return Err(CommitRefusal::Outdated.into());
        }
        if let Err(failure) = archive.sweep(&hashes, &after).await {
            tracing::debug!(why = %failure, "old releases not removed; the next commit tries again");
        }
        Ok(ApiResponse::json(record))
    }

    pub(super) async fn cancel_release(&self, stack: &str, request: &ApiRequest) -> HandlerResult {
        request.check_type()?;
        let author = Some(request.author()).filter(|name| !name.is_empty());
        let why = format!("cancelled by {}", author.as_deref().unwrap_or("rollback"));

        for _ in 0..ATTEMPTS_MAX {
            let (mut record, index) = self.record(stack);
            let is_first = record.next().is_some_and(|next| next.failure.is_empty());
            if !record.give_up(&why) {
                return Err(conflict(
                    "no release is being deployed, or its services are healthy already",
                ));
            }

            record.rollout.iter_mut().for_each(|rollout| rollout.is_cancelled |= is_first);
            let save = Order::SaveStack(stack.to_owned(), Box::new(record.clone()), index);
            if !is_first || self.write_all(&[save]).await? {
                return Ok(ApiResponse::json(&record));
            }
            tokio::time::sleep(CONFLICT_DELAY).await;
        }
        Err(conflict("the stack changes all the time; try again"))
    }

    pub(super) async fn forget_stack(&self, stack: &str) -> HandlerResult {
        let archive = self.archive(stack)?;
        with_retries(|| self.registry().remove_stack(stack)).await?;
        with_retries(|| archive.remove()).await?;
        Ok(ApiResponse::empty(204))
    }

    fn archive<'a>(&'a self, stack: &'a str) -> Result<Archive<'a>, ApiResponse> {
        // A path such as `..` must not reach the store.
        let archive = data::is_volume(stack).then(|| Archive { registry: self.registry(), stack });
        archive.ok_or_else(|| bad_request("this is not the name of a stack"))
    }

    /// Returns the record of a stack, and the index of its last write.
    fn record(&self, stack: &str) -> (StackRecord, Option<u64>) {
        self.view().read(|cluster| {
            let stacks = cluster.stacks();
            (stacks.get(stack).cloned().unwrap_or_default(), stacks.index_of(stack))
        })
    }

    /// The same for its whole history.
    async fn history(&self, archive: Archive<'_>) -> Result<(History, Option<u64>), ApiResponse> {
        let contents = with_retries(|| archive.contents()).await?;
        Ok(self.view().read(|cluster| {
            let (stacks, stack) = (cluster.stacks(), archive.stack);
            let record = stacks.get(stack).cloned().unwrap_or_default();
            (
                history::completed(cluster, stack, History { record, contents }),
                stacks.index_of(stack),
            )
        }))
    }
}

/// Decodes a commit, whose origin is shown on terminals.
fn commit_in(request: &ApiRequest) -> Result<Commit, ApiResponse> {
    let mut commit: Commit = decode(request)?;
    if let Some(origin) = &mut commit.origin {
        (origin.place, origin.commit) = (printable(&origin.place), printable(&origin.commit));
    }
    Ok(commit)
}

async fn texts_of(archive: Archive<'_>, commit: &Commit) -> Result<Box<Texts>, ApiResponse> {
    let mut texts = Vec::new();
    for CommittedService { unit, hash, fallback, .. } in &commit.services {
        let name = &UnitName::parse(unit)?;
        let read = |hash| with_retries(move || archive.unit(name, hash));
        let missing = || CommitRefusal::MissingText(unit.clone());

        let fallback = match fallback {
            Some(hash) => Some(read(*hash).await?.ok_or_else(missing)?),
            None => None,
        };
        texts.push((read(*hash).await?.ok_or_else(missing)?, fallback));
    }
    Ok(texts.into())
}

/// Stores the contents and texts of a history that the archive lacks. Returns the hashes of all its texts.
async fn complete(
    archive: Archive<'_>,
    history: &History,
) -> Result<BTreeSet<String>, ApiResponse> {
    let stored = with_retries(|| archive.contents()).await?;
    let mut hashes = with_retries(|| archive.hashes()).await?;

    let all = history.record.releases.iter().filter(|it| !stored.contains_key(&it.contents));
    for contents in all.filter_map(|release| history.contents_of(release)) {
        for service in &contents.services {
            let name = UnitName::parse(&service.unit)?;
            if hashes.insert(service.hash.to_string())
                && let Some(unit) = with_retries(|| archive.unit(&name, service.hash)).await?
            {
                with_retries(|| archive.save_text(&unit.file)).await?;
            }
        }
        with_retries(|| archive.save_contents(contents)).await?;
    }
    Ok(hashes)
}

impl From<CommitRefusal> for ApiResponse {
    fn from(refusal: CommitRefusal) -> Self {
        conflict(&refusal.to_string())
    }
}
