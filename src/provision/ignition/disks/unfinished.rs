//! Record of the tables, arrays, volumes and file systems that are being written.
//!
//! After a loss of power, one that is in the record is known to be ours and to hold no data yet. It is named by its
//! UUID, since the names of devices can change between boots.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::uuid::digits;
use crate::ignition::error::IgnitionError;
use crate::ignition::staging::STATE;
use base::durable_file::{Attributes, replace};
use base::file_error::failed;

#[derive(Debug)]
pub(super) struct Unfinished {
    path: PathBuf,
}

impl Unfinished {
    pub(super) fn of(root: &Path) -> Self {
        Self { path: root.join(STATE).join("formatting") }
    }

    pub(super) fn has(&self, uuid: &str) -> bool {
        self.all().contains(&digits(uuid))
    }

    /// Does the work, with `uuid` in the record until it has succeeded.
    pub(super) async fn during(
        &self,
        uuid: &str,
        work: impl Future<Output = Result<(), IgnitionError>>,
    ) -> Result<(), IgnitionError> {
        self.add(uuid)?;
        work.await?;
        self.remove(uuid)
    }

    pub(super) fn add(&self, uuid: &str) -> Result<(), IgnitionError> {
        self.store(&[self.all(), vec![digits(uuid)]].concat())
    }

    /// Removes an entry. That is necessary as soon as its device may get data.
    pub(super) fn remove(&self, uuid: &str) -> Result<(), IgnitionError> {
        let mut all = self.all();
        all.retain(|other| *other != digits(uuid));
        self.store(&all)
    }

    fn all(&self) -> Vec<String> {
        fs::read_to_string(&self.path).unwrap_or_default().split_whitespace().map(digits).collect()
    }

    fn store(&self, all: &[String]) -> Result<(), IgnitionError> {
        if !all.is_empty() {
            return Ok(replace(&self.path, all.join("\n").as_bytes(), Attributes::default())?);
        }
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => {
                let synced =
                    removed.and_then(|()| File::open(self.path.with_file_name(""))?.sync_all());
                Ok(synced.map_err(failed("remove", &self.path))?)
            }
        }
    }
}
