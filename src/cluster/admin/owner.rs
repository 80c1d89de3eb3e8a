//! The owner of a cluster, who reaches its store by the secret in its directory.

use std::path::PathBuf;

use crate::admin::founding::{self, Folder, MemberFile};
use crate::error::{CommandError, Result};
use crate::store::Store;
use base::cli::context::{Access, Contexts, Members};
use base::cli::output::Output;
use base::net::tls::Secret;
use provision::wire::trust::Membership;
use rpc::wire::trust::{ROTATION, Rotation, Step, fingerprint};

/// The owner of a cluster, with its directory and its context.
#[derive(Debug)]
pub struct Owner<'a> {
    pub(crate) name: &'a str,
    pub(crate) folder: Folder,
    pub(crate) contexts: Contexts,
    pub(crate) output: &'a mut Output,
}

impl<'a> Owner<'a> {
    pub fn new(
        name: &'a str,
        directory: PathBuf,
        contexts: Contexts,
        output: &'a mut Output,
    ) -> Self {
        Self { name, folder: Folder(directory), contexts, output }
    }

    /// Connects with the first of the secrets that the store takes. Returns its rotation too.
    pub(super) async fn connect(
        &self,
        file: &MemberFile,
        secrets: &[&str],
    ) -> Result<(Store, Option<Rotation>)> {
        let mut failure = None;
        for first in 0..secrets.len() {
            let mut order = secrets.to_vec();
            order.rotate_left(first);
            let store = Store::with_access(&self.access(file, &order)?).await?;
            match store.read::<Option<Rotation>>(ROTATION).await {
                // Some members may refuse the old secret already.
                Ok((Some(Rotation { step: Step::Finished, ref to }), _))
                    if first + 1 < secrets.len()
                        && *to == fingerprint(&Secret::new(&file.secret))? => {}
                Ok((taken, _)) => return Ok((store, taken)),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        Err(failure.unwrap_or(CommandError::NoContext))
    }

    /// Returns the owner's access by the first secret, with the members and the key of the context if there is one.
    pub(super) fn access(&self, file: &MemberFile, secrets: &[&str]) -> Result<Access> {
        let known = self.contexts.open(self.name).and_then(|context| context.access()).ok();
        let members: Members = match (&known, &file.config.coreos.membership) {
            (Some(known), _) => known.members.clone(),
            (None, Membership::Member(members)) => members.clone(),
            (None, Membership::Absent | Membership::Worker(..)) => {
                return Err(CommandError::NoContext);
            }
        };
        founding::owner_access(secrets, members, known.as_ref().map(|known| &known.own))
    }

    pub(super) fn save_context(&self, file: &MemberFile, secrets: &[&str]) -> Result<()> {
        self.contexts.save(self.name, &self.access(file, secrets)?)?;
        Ok(())
    }
}
