//! `corebox outdated`: the services whose tags have newer images.
//!
//! ```text
//!   this file ─ asks, and reads ─▶ the record in the store ◀─ checker, on fleet's leader ─▶ Docker ─▶ the registries
//!                                                               └─▶ a release, for services that update themselves
//! ```

pub(crate) mod checker;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::data::backups::now;
use crate::session::{CommandResult, Session};
use base::cli::output::{Format, Listing};
use base::exit::{Exit, chain};
use base::wait;
use fleet_api::wire::backups::age;
use fleet_api::wire::events::printable;
use fleet_api::wire::names::short_name;
use fleet_api::wire::outdated::{ImageUpdate, OUTDATED, Outdated};
use fleet_api::wire::service_api::Service;
use rpc::document::{self, Unreadable};
use rpc::keys::{Keys, KeysFailure};
use stacks::error::StackError;

/// Timeout for a check. The leader may first have to finish an update.
const CHECK_TIMEOUT: Duration = Duration::from_mins(5);
const HEADERS: [&str; 6] = ["SERVICE", "IMAGE", "RUNS", "LATEST", "FOUND", "UPDATE"];
/// Digits of a digest in the table.
const DIGITS: usize = 12;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct OutdatedOptions {
    /// `true` if the registries are asked now.
    pub(crate) checks: bool,
    pub(crate) format: Format,
}

#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error(transparent)]
    Store(#[from] KeysFailure),
    #[error(transparent)]
    Record(#[from] Unreadable),
    #[error(transparent)]
    Fleet(#[from] StackError),
    #[error("fleet's leader has not made the check; see `systemctl status corebox-deploy` there")]
    Unanswered,
    #[error("the cluster has not asked the registries yet, and this context cannot make it")]
    NotAsked(#[source] Box<Self>),
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row<'a> {
    service: &'a str,
    #[serde(flatten)]
    update: &'a ImageUpdate,
    /// `true` if the cluster is going to deploy it, and if it has begun to.
    is_planned: bool,
    is_tried: bool,
}

fn cells(Row { service, update, is_planned, is_tried }: &Row<'_>) -> Vec<String> {
    let state = match (&*update.failure, is_planned) {
        ("", true) => "automatic".to_owned(),
        ("", false) if *is_tried => "under way or rolled back; see `corebox history`".to_owned(),
        ("", false) => "by `corebox deploy --pull`".to_owned(),
        (why, _) => format!("has failed: {why}"),
    };
    let [running, latest] = [&update.running, &update.latest].map(|it| format!("{it:.DIGITS$}"));
    [service, &*update.tag, &running, &latest, &age(update.since, now()), &state]
        .map(printable)
        .into()
}

async fn read(keys: &dyn Keys) -> Result<Outdated, CheckError> {
    Ok(document::get::<_, CheckError>(keys, OUTDATED).await?.map_or_default(|(record, _)| record))
}

async fn edit(keys: &dyn Keys, how: impl Fn(&mut Outdated)) -> Result<(), CheckError> {
    document::update(keys, OUTDATED, how).await
}

/// Returns the last result, or a new one if `checks` or if there is none.
async fn result(keys: &dyn Keys, checks: bool) -> Result<Outdated, CheckError> {
    let last = read(keys).await?;
    if !checks && last.checked_at > 0 {
        return Ok(last);
    }

    let asked = edit(keys, |record| record.is_asked = true).await;
    asked.map_err(|why| if checks { why } else { CheckError::NotAsked(why.into()) })?;
    let new = wait::until(CHECK_TIMEOUT, || read(keys), |record| !record.is_asked).await?;
    if new.is_asked { Err(CheckError::Unanswered) } else { Ok(new) }
}

impl Session {
    pub(crate) async fn outdated(
        &mut self,
        services: &[Service],
        options: OutdatedOptions,
    ) -> CommandResult {
        let machines = self.machines().await?;
        self.caller_for("`outdated`", &machines)?;
        let Some(vault) = self.vault.clone() else { return Err(Exit::Failure) };
        let record = result(&*vault.keys, options.checks).await;
        let record = record.map_err(|why| {
            self.refuse(format_args!("Error checking the images: {}", chain(&why)))
        })?;

        let mut tagged = self.told(self.cluster().tagged().await)?;
        tagged.retain(|it| services.iter().any(|service| service.name == it.unit));
        let rows = tagged.iter().filter_map(|it| {
            let update = record.of(&it.unit, Some(&it.pin))?;
            let is_tried = record.has_tried(&it.unit, &update.latest);
            let is_planned = it.updates_itself && !is_tried;
            Some(Row { service: short_name(&it.unit), update, is_planned, is_tried })
        });
        let rows: Vec<_> = rows.collect();
        let unknown =
            record.failures.iter().filter(|(tag, _)| tagged.iter().any(|it| it.tag == **tag));
        let unknown: Vec<_> = unknown.collect();

        if options.format != Format::Table || !rows.is_empty() {
            self.output.listing(options.format, &Listing { headers: &HEADERS, rows: &rows, cells });
        }
        if options.format == Format::Table {
            let none = if rows.is_empty() && unknown.is_empty() {
                "No newer image is known. "
            } else {
                ""
            };
            let when = age(record.checked_at, now());
            self.output.line(format_args!(
                "{none}The registries were asked {when}; `--check` asks them now."
            ));
        }
        for (tag, why) in &unknown {
            self.output.complain(format_args!(
                "WARNING: {} is not checked: {}",
                printable(tag),
                printable(why)
            ));
        }
        if unknown.is_empty() {
            return Ok(());
        }
        Err(self.refuse("hint: `corebox login` stores the login of a registry"))
    }
}
