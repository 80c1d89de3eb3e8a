//! The backups' part in a deploy: the backup before a stack's data is touched.

use crate::data::jobs::JobError;
use crate::session::{CommandResult, Session};
use base::cli::consent::Consent;
use fleet_api::wire::backups::{
    Action, CATALOGS, Catalog, Cause, Policy, ROLL_CALL, RollCall, S3, promise,
};
use rpc::document;
use rpc::wire::settings::{DATA_BACKUPS, LOCAL_BACKUPS, SETTINGS, Settings};
use stacks::compose::Stack;
use stacks::gather::Facts;

impl Session {
    /// Backs up a stack whose data the deploy may change, or warns if its backups are weak.
    pub(super) async fn safeguard(&mut self, facts: &Facts, backs_up: bool) -> CommandResult {
        let stack = &facts.stack;
        if self.vault.is_none() && stack.backup.is_some() {
            let why = JobError::NoStore;
            self.output.complain(format_args!("WARNING: `x-backup` has no effect: {why}"));
        }

        // The backup follows the settings of the version that it saves.
        if backs_up && facts.endangers_data() && self.has_schedule(stack).await? {
            self.back_up_before_deploy(&stack.name).await
        } else if facts.brings_data() {
            self.warn_of_local_backups(&stack.name).await
        } else {
            Ok(())
        }
    }

    /// Returns `true` if a stack has scheduled backups, before its deploy or after it.
    async fn has_schedule(&mut self, stack: &Stack) -> CommandResult<bool> {
        let Some(keys) = self.vault.as_ref().map(|vault| vault.keys.clone()) else {
            return Ok(false);
        };
        let settings: Settings = self.read_key(SETTINGS).await?.unwrap_or_default();
        // Without the setting the members' configs decide, and only the catalog shows how. One that cannot be read may have any.
        let catalog = document::read(&*keys, &format!("{CATALOGS}/{}", stack.name)).await;
        let has_one = |(text, _): (String, _)| {
            !serde_json::from_str(&text).is_ok_and(|it: Catalog| it.every == 0)
        };
        let is_on = settings.get(&DATA_BACKUPS) == Some(true);
        Ok(self.of_store(catalog)?.is_some_and(has_one)
            || stack.backup.as_ref().unwrap_or(&Policy::default()).period(is_on) > 0)
    }

    /// Warns if a stack with data has nowhere to be backed up but its own machine.
    async fn warn_of_local_backups(&mut self, stack: &str) -> CommandResult {
        if self.vault.is_none() {
            return Ok(());
        }
        let roll_call: Option<RollCall> = self.read_key(ROLL_CALL).await?;
        let settings: Settings = self.read_key(SETTINGS).await?.unwrap_or_default();

        let is_accepted = settings.get(&LOCAL_BACKUPS) == Some(true)
            || settings.get(&DATA_BACKUPS) == Some(false);
        let has_no_bucket = roll_call.is_some_and(|it| !it.replies.contains_key(S3));
        if !is_accepted && has_no_bucket && self.machines().await?.len() == 1 {
            self.output.complain(format_args!("WARNING: {}", promise::local_backups(stack)));
        }
        Ok(())
    }

    /// Backs up a stack that is about to change. Without a complete backup, only the owner lets the deploy go on.
    async fn back_up_before_deploy(&mut self, stack: &str) -> CommandResult {
        if self.job(stack, Action::Backup(Cause::Deploy)).await.is_ok() {
            return Ok(());
        }
        let loss = format!("the deploy may change data of {stack} that no backup has");
        self.get_consent_to(NO_BACKUP, &[loss], "Deploy without a backup?").await
    }
}

/// With the flag, no backup is tried. So it is never given when one has failed.
pub(crate) const NO_BACKUP: Consent = Consent { flag: "--no-backup", is_given: false };
