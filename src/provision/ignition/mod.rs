//! Sets up a machine once from an Ignition or Butane config: all of it, or nothing.
//!
//! ```text
//!   children ─▶ merged config ─▶ disks, kernel: look and decide
//!                             ─▶ fetch ─▶ staging: all contents, verified
//!                             ─▶ accounts, nodes, keys, units ─▶ tree: the changes of files
//!   ────────────────────────── nothing has changed so far ──────────────────────────
//!   disks, kernel: act ─▶ files on data disks ─▶ journal: written, replayed, removed ─▶ result
//! ```
//! After a loss of power, the disks are decided anew and a journal is replayed. After a failure, [`rescue`] sets up the
//! users, and [`leftovers`] lets the next config take that back. [`boot`] starts the units or reboots the machine.
//!
//! **Not here:** the formats (`wire::ignition`, `wire::butane`), and the sources of user-data (`cloudinit`).

mod accounts;
pub(crate) mod boot;
mod children;
mod disks;
mod error;
mod fetch;
mod journal;
mod kernel;
mod keys;
mod leftovers;
mod mounts;
mod nodes;
mod preview;
mod rescue;
mod services;
mod staging;
#[cfg(test)]
mod tests;
mod tree;
mod units;
mod warnings;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sd_notify::NotifyState;
use serde_json::Value;
use tracing::{debug, info, warn};

use crate::cloudinit::preview::PreviewLine;
use crate::wire::butane::{self, from_cloud_config::CLOUD_CONFIG};
use crate::wire::cloud_config::content;
use crate::wire::ignition::config::{Config, Ignition, KernelArguments, Node};
use crate::wire::ignition::{CONFIG_BYTES_MAX, Reading, data_url};
use accounts::Accounts;
use base::host::{Host, Program, ProgramOutput};
use base::net::Net;
pub(crate) use children::{is_config, read};
use disks::{DiskPlan, Opened};
pub(crate) use error::IgnitionError;
use fetch::Fetcher;
use journal::Journal;
pub(crate) use journal::RESULT;
use leftovers::Leftovers;
use mounts::Mounts;
use nodes::Downloads;
use staging::Staging;
use tree::Tree;

/// Lower layer of `/etc`. Only the image has it.
pub(crate) const IMAGE_ETC: &str = "/usr/share/corebox/etc";

/// Timeout for a program. The slowest one formats a large disk.
const PROGRAM_TIMEOUT: Duration = Duration::from_mins(10);

/// Treatment of disks, file systems and kernel arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hardware {
    /// They are those of this machine.
    Own,
    /// The root is a directory, so a config that has them is refused.
    Refused,
    /// They are left out.
    Ignored,
}

/// File system that is set up, and the seams to the outside.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) root: PathBuf,
    pub(crate) hardware: Hardware,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) net: Arc<dyn Net>,
}

/// All that is known before the first change.
#[derive(Default)]
struct Prepared {
    disks: DiskPlan,
    downloads: Downloads,
    accounts: Accounts,
    leftovers: Leftovers,
}

impl Target {
    /// Applies a config, and returns the changes of files. `merged` gets the config as far as it could be read.
    async fn apply(&self, text: &str, merged: &mut Value) -> Result<Journal, IgnitionError> {
        let staging = Staging::within(&self.root)?;
        let mut opened = Opened::default();
        let applied = async {
            let mut fetcher = Fetcher::new(self.net.clone(), &staging);
            children::resolve(text, &self.root, &mut fetcher, merged).await?;
            let config = self.supported(config_of(text, merged))?;
            let mut journal = self.stage(&config, &fetcher, &mut opened, &staging).await?;
            journal.result = Some(journal::result(self));
            journal.commit(self, &staging).await.map(|()| journal)
        };
        let applied = applied.await;
        if applied.is_err() {
            opened.close(self).await;
        }
        staging.remove();
        applied
    }

    /// Applies a config to a directory, or ends a run that was cut off.
    pub(crate) async fn apply_to_folder(&self, text: &str) -> Result<(), IgnitionError> {
        let _lock = staging::lock(&self.root)?;
        if self.at(RESULT).exists() {
            warn!("a config has been applied to this directory before");
        }
        if !Journal::resume(self).await? {
            self.apply(text, &mut Value::Null).await?;
        }
        Ok(())
    }

    /// Returns the changes that a config would make. It fetches and verifies all, as a run does.
    pub(crate) async fn preview(&self, text: &str) -> Result<Vec<PreviewLine>, IgnitionError> {
        let staging = Staging::apart()?;
        let mut opened = Opened::default();
        let lines = async {
            let mut fetcher = Fetcher::new(self.net.clone(), &staging);
            let mut merged = Value::Null;
            children::resolve(text, &self.root, &mut fetcher, &mut merged).await?;
            let config = self.supported(config_of(text, &merged))?;
            let disks =
                DiskPlan::new(self, &config.storage, &fetcher, &mut opened, &staging).await?;
            let prepared = self.prepare(&config, disks, &fetcher, &staging).await?;
            let mounts = Mounts::look(self, &prepared.disks.mounts).await?;
            let tree = self.plan(&config, &prepared, &mounts, &staging);
            let lines = tree.map(|tree| preview::lines(&config, &prepared, &tree));
            mounts.close(self).await.and(lines)
        };
        let lines = lines.await;
        opened.close(self).await;
        staging.remove();
        lines
    }

    /// Checks everything, changes the disks, and returns the changes of files.
    async fn stage(
        &self,
        config: &Config,
        fetcher: &Fetcher<'_>,
        opened: &mut Opened,
        staging: &Staging,
    ) -> Result<Journal, IgnitionError> {
        let disks = DiskPlan::new(self, &config.storage, fetcher, opened, staging).await?;
        if !disks.changes_boot_disk() {
            self.grow_root().await;
        }
        let mut prepared = self.prepare(config, disks, fetcher, staging).await?;
        let mounts = Mounts::look(self, &prepared.disks.mounts).await?;
        let mut journal = self.journal(config, &prepared, mounts, staging).await?;
        let reversible = async {
            if prepared.disks.changes_tables() {
                prepared.disks.partition(self, opened, staging).await?;
                // Only now can the files on a partition be seen that the old table did not have.
                let mounts = Mounts::look(self, &prepared.disks.mounts).await?;
                journal = self.journal(config, &prepared, mounts, staging).await?;
            }
            kernel::apply(self, &config.kernel_arguments).await
        };
        if let Err(error) = reversible.await {
            prepared.disks.restore(self, opened).await;
            return Err(error);
        }
        prepared.disks.format(self, opened).await?;
        if !prepared.disks.mounts.is_empty() {
            let mounts = Mounts::open(self, &prepared.disks.mounts).await?;
            journal = self.journal(config, &prepared, mounts, staging).await?;
        }
        self.grow_root().await;
        Ok(journal)
    }

    async fn prepare(
        &self,
        config: &Config,
        disks: DiskPlan,
        fetcher: &Fetcher<'_>,
        staging: &Staging,
    ) -> Result<Prepared, IgnitionError> {
        kernel::check(self, &config.kernel_arguments, staging).await?;
        let leftovers = Leftovers::read(&self.root);
        let accounts = Accounts::prepare(self, &config.passwd, &leftovers, staging).await?;
        let downloads = nodes::download(&config.storage, fetcher).await?;
        Ok(Prepared { disks, downloads, accounts, leftovers })
    }

    /// Plans the changes of files, and closes the mounts.
    async fn journal(
        &self,
        config: &Config,
        prepared: &Prepared,
        mounts: Mounts,
        staging: &Staging,
    ) -> Result<Journal, IgnitionError> {
        let tree = self.plan(config, prepared, &mounts, staging);
        let journal = tree.and_then(|tree| Journal::of(tree, &mounts));
        mounts.close(self).await.and(journal)
    }

    fn plan<'a>(
        &self,
        config: &Config,
        prepared: &Prepared,
        mounts: &Mounts,
        staging: &'a Staging,
    ) -> Result<Tree<'a>, IgnitionError> {
        let mut tree = Tree::new(&self.root, &mounts.folders, staging);
        tree.hidden_edits = keys::plan_old_homes(&config.passwd, prepared, &mut tree)?;
        prepared.accounts.plan(&config.passwd, &prepared.leftovers, &mut tree)?;
        keys::make_folders(&config.passwd, &prepared.accounts, &mut tree)?;
        nodes::plan(config, prepared, &mut tree)?;
        keys::plan(&config.passwd, prepared, &mut tree)?;
        prepared.disks.plan_files(&mut tree)?;
        units::plan(&config.systemd.units, &mut tree)?;
        services::check(&config.systemd.units, &tree)?;
        Ok(tree)
    }

    /// Refuses by name all that cannot be applied.
    fn supported(&self, mut config: Config) -> Result<Config, IgnitionError> {
        warnings::log(&config);
        let storage = &mut config.storage;
        let arguments = &mut config.kernel_arguments;
        let devices = storage.disks.len()
            + storage.raid.len()
            + storage.luks.len()
            + storage.filesystems.len();
        let has_hardware = devices > 0 || *arguments != KernelArguments::default();
        match self.hardware {
            Hardware::Refused if has_hardware => {
                let why = "a directory has no disks, file systems or kernel arguments; \
                    `--ignore-unsupported` leaves them out";
                return error::refuse(why);
            }
            Hardware::Ignored if has_hardware => {
                warn!("disks, file systems and kernel arguments are left out");
                (storage.disks, storage.raid, storage.luks, storage.filesystems, *arguments) =
                    Default::default();
            }
            Hardware::Own | Hardware::Refused | Hardware::Ignored => {}
        }
        check_support(&config)?;
        Ok(config)
    }

    async fn grow_root(&self) {
        if self.hardware == Hardware::Own {
            boot::grow_root(&*self.host, &self.root).await;
        }
    }

    fn at(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// Runs a program, whatever its exit code is.
    async fn call(
        &self,
        words: &[impl AsRef<str>],
        input: &str,
    ) -> Result<ProgramOutput, IgnitionError> {
        let name = words[0].as_ref();
        let arguments = words[1..].iter().map(AsRef::as_ref);
        let program = Program::new(name, PROGRAM_TIMEOUT).args(arguments).input(input);
        // The arguments may contain a password hash.
        debug!(program = name, "running program");
        ask_for_time();
        let output = self.host.run(&program).await;
        output.map_err(|source| IgnitionError::Run { name: name.to_owned(), source })
    }

    /// Runs a program that must succeed, and returns its output.
    async fn run(&self, words: &[impl AsRef<str>], input: &str) -> Result<String, IgnitionError> {
        let output = self.call(words, input).await?;
        if output.code == Some(0) {
            return Ok(String::from_utf8_lossy_owned(output.output));
        }
        let errors = String::from_utf8_lossy(&output.errors);
        info!(program = words[0].as_ref(), %errors, "program failed");
        let why =
            errors.lines().find(|line| !line.trim().is_empty()).unwrap_or("it gives no reason");
        Err(IgnitionError::Program { name: words[0].as_ref().to_owned(), why: why.to_owned() })
    }
}

/// Asks systemd for more time for the unit of this process, since the work goes on.
fn ask_for_time() {
    let micros = u32::try_from(PROGRAM_TIMEOUT.as_micros()).unwrap_or(u32::MAX);
    sd_notify::notify(&[NotifyState::ExtendTimeoutUsec(micros)]).ok();
}

/// Returns the config that `text` has resulted in.
fn config_of(text: &str, merged: &Value) -> Config {
    let mut config = Config::of(merged);
    // The base config of Fedora CoreOS has the groups of `core`, so those of a config are added to them.
    let users = config.passwd.users.iter_mut();
    let core = users.filter(|user| user.name == "core" && !user.groups.is_empty());
    core.for_each(|user| user.keeps_groups = butane::is_for_fedora(text));
    config
}

/// Makes the checks that need neither the machine nor a download, and logs the warnings.
pub(crate) fn check(text: &str) -> Result<(), IgnitionError> {
    let Reading { config, report } = read(text);
    children::log_warnings(&report);
    if !report.is_valid() {
        return Err(IgnitionError::Invalid(report.errors()));
    }
    let config = Config::of(&config);
    warnings::log(&config);
    check_support(&config)?;
    check_includes(&config.ignition)?;
    if let Some(text) = inline_cloud_config(&config) {
        services::cloud_config(&text, &config.systemd.units)
            .map_err(error::at("file", CLOUD_CONFIG))?;
    }
    let storage = &config.storage;
    let nodes = storage.files.iter().chain(&storage.directories).chain(&storage.links);
    // Links of the image to writable directories.
    let is_linked = |path: &str| {
        ["/usr/share/oem", "/usr/local/bin/", "/usr/local/sbin/"]
            .iter()
            .any(|link| path.starts_with(link))
    };
    let in_usr =
        nodes.map(|node| &node.path).find(|path| path.starts_with("/usr/") && !is_linked(path));
    in_usr.map_or(Ok(()), |path| {
        Err(IgnitionError::Unsupported(format!("a file in the read-only /usr (`{path}`)")))
    })
}

/// Returns the cloud-config inside a config, unless it must be downloaded.
pub(crate) fn inline_cloud_config(config: &Config) -> Option<String> {
    inline_text(config.storage.files.iter().find(|file| file.path == CLOUD_CONFIG)?.contents.url())
}

/// Returns the text of a `data:` URL, which may be compressed.
fn inline_text(url: &str) -> Option<String> {
    let bytes = data_url::decode(url).ok()?;
    String::from_utf8(content::gunzip(&bytes, CONFIG_BYTES_MAX as u64).unwrap_or(bytes)).ok()
}

/// Refuses included configs and CA certificates that a boot could not fetch.
fn check_includes(Ignition { config, security, .. }: &Ignition) -> Result<(), IgnitionError> {
    let merged = config.merge.iter().filter(|_| config.replace.source.is_none());
    let mut resources =
        merged.chain([&config.replace]).chain(&security.tls.certificate_authorities);
    resources.try_for_each(fetch::check_scheme)
}

fn check_support(Config { storage, .. }: &Config) -> Result<(), IgnitionError> {
    disks::check_support(storage)?;
    let keys = storage.luks.iter().map(|volume| &volume.key_file);
    let mut resources = storage.files.iter().flat_map(Node::resources).chain(keys);
    resources.try_for_each(fetch::check_scheme)
}

/// Returns the options whose values are not empty, each followed by its value.
fn valued<'a>(options: &[(&'a str, &'a str)]) -> Vec<&'a str> {
    let given = options.iter().filter(|(_, value)| !value.is_empty());
    given.flat_map(|(option, value)| [*option, *value]).collect()
}
