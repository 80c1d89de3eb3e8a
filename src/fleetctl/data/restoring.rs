//! `fleetctl data restore`: finds the backup, names the losses, and asks for each consent that the members need.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::data::backups::now;
use crate::data::jobs::JobError;
use crate::session::{CommandResult, Session};
use crate::stack::safeguard::NO_BACKUP;
use base::cli::consent::Consent;
use base::cli::context::{Contexts, is_name};
use base::cli::environment;
use base::clock::Timestamp;
use base::exit::chain;
use fleet_api::wire::backups::{
    Action, JOBS, Job, JobResult, Point, Question, Restore, Source, age, size,
};
use fleet_api::wire::events::printable;
use rpc::document;

#[derive(Debug)]
pub(crate) struct RestoreRequest {
    pub(crate) until: Option<u64>,
    pub(crate) machine: Option<String>,
    /// Bucket and directory of another cluster.
    pub(crate) from: Option<(String, PathBuf)>,
    pub(crate) only: BTreeSet<String>,
    /// Other stack that gets the files.
    pub(crate) into: Option<String>,
    pub(crate) skips_backup: bool,
    pub(crate) consent: Consent,
}

fn describe(point: &Point) -> String {
    let (time, age) = (Timestamp::from_secs(point.time).rfc3339(), age(point.time, now()));
    format!("{time}, {age}, with {}", size(point.bytes()))
}

impl RestoreRequest {
    /// Returns the losses that follow from the command line.
    fn losses(&self, point: &Point) -> Vec<String> {
        let foreign = self.from.iter().map(|(address, directory)| {
            let context = Contexts::of_user().ok().and_then(|all| all.in_use());
            let own =
                context.map_or_else(|| "this one".to_owned(), |name| format!("the cluster {name}"));
            format!(
                "that backup is of the cluster in `{}`, from {address}, and goes into {own}",
                directory.display()
            )
        });
        let missing = point.missing.iter().filter(|_| self.only.is_empty());
        let missing = missing.map(|name| format!("that backup lacks {name}, which stays as it is"));
        let unsaved =
            self.skips_backup.then(|| "the present data is not backed up first".to_owned());
        foreign.chain(missing).chain(unsaved).collect()
    }
}

impl Session {
    pub(crate) async fn restore(&mut self, stack: &str, request: RestoreRequest) -> CommandResult {
        let Some((address, directory)) = &request.from else {
            return self.find_and_restore(stack, request).await;
        };
        let vault = self.vault.clone().ok_or_else(|| self.failed("Error", &JobError::NoStore))?;
        let source = Source::read(address, directory, environment::variable);
        let source =
            source.map_err(|error| self.refuse(format_args!("Error: {}", chain(&error))))?;

        let name = Source::secret_name(stack);
        let set =
            vault.trust.set_secret(&name, serde_json::json!(source).to_string().as_bytes()).await;
        set.map_err(|error| self.refuse(format_args!("Error storing the bucket's keys: {error}")))?;
        let result = self.find_and_restore(stack, request).await;

        // A job that goes on needs it, and removes it.
        let job = document::parsed::<Job>(&*vault.keys, &format!("{JOBS}/{stack}")).await;
        if job.is_ok_and(|job| job.is_none_or(|job| job.has_ended())) {
            vault.remove(&name).await.ok();
        }
        result
    }

    async fn find_and_restore(&mut self, stack: &str, request: RestoreRequest) -> CommandResult {
        let (machine, is_foreign) =
            (self.machine_if_given(request.machine.clone()).await?, request.from.is_some());
        let of = request.into.as_ref().map(|_| stack.to_owned());
        if request.into.as_deref().is_some_and(|other| other == stack || !is_name(other)) {
            return Err(self.refuse("`--into` takes the name of another stack"));
        }
        let stack = request.into.as_deref().unwrap_or(stack);
        let is_partial = of.is_some() || !request.only.is_empty();
        if is_partial {
            self.refuse_old_leader().await?;
        }

        let (until, only) = (request.until, request.only.clone());
        let find = Action::Find { until, is_foreign, only, of: of.clone() };
        let JobResult { point, mut losses, .. } = self.job(stack, find).await?;
        if !is_partial && self.has_old_leader().await? {
            losses.push(
                "a member of 0.3.0 leads the backups, and does not back up the present data first"
                    .to_owned(),
            );
        }

        let point = point.unwrap_or_default();

        // The members know the whole names.
        let only: BTreeSet<_> = point.sizes.keys().filter(|_| is_partial).cloned().collect();
        let subject = if only.is_empty() {
            stack.to_owned()
        } else {
            Vec::from_iter(only.clone()).join(", ")
        };
        self.output.line(match &of {
            Some(source) => {
                format!("{stack} gets the files in the backup of {source} of {}", describe(&point))
            }
            None => format!("{subject} returns to its backup of {}", describe(&point)),
        });
        let losses: Vec<_> =
            request.losses(&point).iter().chain(&losses).map(|it| printable(it)).collect();
        self.get_consent_to(request.consent, &losses, "Stop it, and put its present data aside?")
            .await?;

        let skips_backup = request.skips_backup;
        let restore = Restore {
            point: point.id,
            machine,
            is_foreign,
            only,
            in_place: false,
            skips_backup,
            of,
        };
        self.insist_on_restore(stack, restore, request.consent).await
    }

    /// Repeats a restore with each further consent that it needs.
    async fn insist_on_restore(
        &mut self,
        stack: &str,
        mut restore: Restore,
        consent: Consent,
    ) -> CommandResult {
        loop {
            let result = self.try_job(stack, restore.clone().into()).await?;
            let why = printable(&result.failure);
            match result.question {
                Some(Question::InPlace) if !restore.in_place => {
                    let loss = "the files are replaced in place once the whole backup is verified, and their units stop meanwhile";
                    self.get_consent_to(
                        consent,
                        &[why, loss.to_owned()],
                        "Replace the files in place?",
                    )
                    .await?;
                    restore.in_place = true;
                }
                Some(Question::SkipBackup) if !restore.skips_backup => {
                    self.get_consent_to(NO_BACKUP, &[why], "Restore without a way back?").await?;
                    restore.skips_backup = true;
                }
                Some(_) | None => return self.conclude_job(stack, "restore", result).map(drop),
            }
        }
    }
}
