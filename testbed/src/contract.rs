//! Contract of all service managers, tested against the systemd of this machine.

use std::path::Path;

use base::systemd::{DbusSystemd, contract};
use base::tasks::Tasks;
use testbed::error::LabError;

/// Runs the contract with unit files in `folder`. Panics if systemd or the product's client
/// violates it.
pub(crate) fn systemd(folder: &Path) -> Result<(), LabError> {
    std::fs::create_dir_all(folder).map_err(LabError::file("make", folder))?;
    let failed =
        |source| LabError::Request { target: "the kernel for a runtime".to_owned(), source };
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    runtime.block_on(async {
        let tasks = Tasks::default();
        contract(&DbusSystemd::system(&tasks), folder).await;
    });
    Ok(())
}
