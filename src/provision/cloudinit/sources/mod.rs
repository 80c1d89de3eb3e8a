//! Sources of user-data and metadata.
//!
//! ```text
//!   sources ─▶ select: probes all at once ─▶ the first available one ─▶ Reader ─▶ SourceData
//!              ├ local       files, a config drive, the folder of Azure's agent
//!              ├ service     metadata services over HTTP
//!              ├ vmware      guestinfo variables of the hypervisor
//!              └ cloudsigma  a serial port
//! ```
//! If one part of a source cannot be read, the other parts are still used.

use std::future::{Future, ready};
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::Machine;
use super::fetch::{self, FetchError};
use crate::wire::cloud_config::metadata::vmware::Settings;
use crate::wire::cloud_config::metadata::{BadMetadata, Metadata};
use crate::wire::network::{self, Network, NetworkError, NetworkKind};
use base::backoff::Backoff;
use base::exit::chain;
use base::limits::CLOUD_CONFIG_BYTES_MAX;

mod cloudsigma;
pub mod detect;
mod local;
mod service;
mod vmware;

pub use service::Cloud;

/// Time limit for a source to appear: half of the limit that the boot sets for all of provisioning.
pub const SELECT_DEADLINE: Duration = Duration::from_mins(5);

const FIRST_WAIT: Duration = Duration::from_millis(100);
const LONGEST_WAIT: Duration = Duration::from_secs(30);

/// Possible source of user-data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// File.
    File(PathBuf),
    /// URL.
    Url(String),
    /// Mounted OpenStack config drive.
    ConfigDrive(PathBuf),
    /// URL in `cloud-config-url=` on the kernel's command line.
    KernelCommandLine,
    /// Metadata service of a cloud, at this URL.
    Service(Cloud, String),
    /// Folder of Azure's agent.
    Waagent(PathBuf),
    /// Serial port of a CloudSigma server.
    CloudSigma,
    /// Guestinfo variables of VMware.
    Guestinfo,
    /// OVF environment file with the variables of VMware.
    OvfEnvironment(PathBuf),
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => write!(f, "file `{}`", path.display()),
            Self::Url(url) => write!(f, "url `{}`", fetch::redacted(url)),
            Self::ConfigDrive(path) => write!(f, "config drive `{}`", path.display()),
            Self::KernelCommandLine => f.write_str("the kernel's command line"),
            Self::Service(cloud, url) => {
                write!(f, "metadata of {cloud} `{}`", fetch::redacted(url))
            }
            Self::Waagent(path) => write!(f, "folder of Azure's agent `{}`", path.display()),
            Self::CloudSigma => f.write_str("the server context of CloudSigma"),
            Self::Guestinfo => f.write_str("the guestinfo of VMware"),
            Self::OvfEnvironment(path) => write!(f, "OVF environment `{}`", path.display()),
        }
    }
}

/// Reads everything that an available source has.
pub type Reader<'a> = Pin<Box<dyn Future<Output = SourceData> + Send + 'a>>;

/// Network data in the format of the cloud.
#[derive(Debug, Clone, PartialEq)]
pub enum NetworkData {
    /// Text in the format of `/etc/network/interfaces`.
    Debian(String),
    /// Member `network` of Packet's metadata.
    Packet(serde_json::Value),
    /// Variables of VMware.
    Vmware(Settings),
}

impl NetworkData {
    /// Parses the data, or returns `None` if it has another format.
    pub fn read(&self, format: NetworkKind) -> Option<Result<Network, NetworkError>> {
        match (self, format) {
            (Self::Debian(text), NetworkKind::Debian) => Some(network::debian(text)),
            (Self::Packet(json), NetworkKind::Packet) => Some(network::packet(json)),
            (Self::Vmware(settings), NetworkKind::Vmware) => Some(network::vmware(settings)),
            _ => None,
        }
    }
}

/// User-data before the download, if it needs one.
#[derive(Debug, PartialEq, Eq)]
pub enum RawUserData {
    /// Content; empty if there is no user-data.
    Inline(Vec<u8>),
    /// URL of the content. The download may need the network that the source describes.
    Url(String),
}

impl RawUserData {
    /// Returns the content.
    pub async fn fetch(self, machine: &Machine) -> Result<Vec<u8>, ReadError> {
        match self {
            Self::Inline(bytes) => Ok(bytes),
            Self::Url(url) => Ok(fetch::get(&*machine.fetch, &url).await?.unwrap_or_default()),
        }
    }
}

/// Data of a source.
#[derive(Debug)]
pub struct SourceData {
    /// User-data.
    pub user_data: Result<RawUserData, ReadError>,
    /// Metadata of the machine.
    pub metadata: Metadata,
    /// Network data.
    pub network: Option<NetworkData>,
    /// Errors of the parts that could not be read.
    pub problems: Vec<ReadError>,
}

impl SourceData {
    /// Returns data that has only user-data.
    fn of(user_data: Result<Vec<u8>, ReadError>) -> Self {
        let user_data = user_data.map(RawUserData::Inline);
        Self { user_data, metadata: Metadata::default(), network: None, problems: Vec::new() }
    }

    /// Returns the value, or adds the error to the problems and returns the default.
    fn or_default<T: Default>(&mut self, read: Result<T, ReadError>) -> T {
        read.unwrap_or_else(|problem| {
            self.problems.push(problem);
            T::default()
        })
    }
}

/// No source is available.
#[derive(Debug, thiserror::Error)]
pub enum SelectError {
    /// All sources are ruled out.
    #[error("no source has user-data: {0}")]
    None(String),
    /// Some sources might appear later.
    #[error("no source was there within {}s: {sources}", SELECT_DEADLINE.as_secs())]
    Timeout {
        /// Names of all sources.
        sources: String,
    },
}

/// Source cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// File cannot be read.
    #[error("cannot read `{}`", path.display())]
    File {
        /// File.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// File exceeds the limit for user-data.
    #[error("`{}` is longer than {CLOUD_CONFIG_BYTES_MAX} bytes; make it shorter", path.display())]
    TooLong {
        /// File.
        path: PathBuf,
    },
    /// Metadata is invalid.
    #[error("cannot use `{place}`")]
    Metadata {
        /// File or URL.
        place: String,
        /// Cause.
        source: BadMetadata,
    },
    /// Download failed.
    #[error(transparent)]
    Download(#[from] FetchError),
    /// Download exceeded its time limit.
    #[error("`{url}` has not answered within {}s", limit.as_secs())]
    Timeout {
        /// URL.
        url: String,
        /// Time limit.
        limit: Duration,
    },
    /// Hypervisor or device cannot be read.
    #[error("cannot read {what}")]
    Device {
        /// Name of the device.
        what: &'static str,
        /// Cause.
        source: io::Error,
    },
}

/// Availability of a source.
enum Probe<'a> {
    Ready(Reader<'a>),
    NotYet(String),
    Never(String),
}

/// Probes all sources until one is available. If several are, the first in the list wins.
pub async fn select<'a>(
    sources: &'a [Source],
    machine: &'a Machine,
) -> Result<(&'a Source, Reader<'a>), SelectError> {
    let probes = sources.iter().map(|source| Box::pin(until_available(source, machine)));
    match timeout(SELECT_DEADLINE, select_ok(probes)).await {
        Ok(Ok((found, _others))) => Ok(found),
        Ok(Err(why)) => Err(SelectError::None(why)),
        Err(_) => {
            let names: Vec<_> = sources.iter().map(Source::to_string).collect();
            Err(SelectError::Timeout { sources: names.join(", ") })
        }
    }
}

async fn until_available<'a>(
    source: &'a Source,
    machine: &'a Machine,
) -> Result<(&'a Source, Reader<'a>), String> {
    let mut backoff = Backoff::new(FIRST_WAIT, LONGEST_WAIT);
    loop {
        match probe(source, machine).await {
            Probe::Ready(reader) => {
                info!(%source, "source is available");
                return Ok((source, reader));
            }
            Probe::Never(why) => {
                info!(%source, why, "source is ruled out");
                return Err(why);
            }
            Probe::NotYet(why) => info!(%source, why, "source is not available yet"),
        }
        sleep(backoff.next_wait()).await;
    }
}

async fn probe<'a>(source: &'a Source, machine: &'a Machine) -> Probe<'a> {
    match source {
        Source::File(path) if path.is_dir() => {
            let path = path.display();
            Probe::Never(format!("`{path}` is a folder; name the file in it"))
        }
        // The path may be a pipe, such as `<(…)` in a shell.
        Source::File(path) => available_if(path.exists(), path, async move {
            SourceData::of(local::file(path).map(Option::unwrap_or_default))
        }),
        Source::ConfigDrive(path) => {
            available_if(path.is_dir(), path, async move { local::config_drive(path) })
        }
        Source::Url(url) => download(url, machine).await,
        Source::Service(cloud, address) => service::probe(*cloud, address, &*machine.fetch).await,
        Source::Waagent(path) => {
            // The agent writes this file last.
            let is_complete = path.join("provisioned").exists();
            available_if(is_complete, path, async move { local::waagent(path) })
        }
        Source::CloudSigma => cloudsigma::probe(machine),
        Source::Guestinfo => vmware::probe(machine).await,
        Source::OvfEnvironment(path) => {
            available_if(path.exists(), path, async move { vmware::ovf_environment(path) })
        }
        Source::KernelCommandLine => match machine.host.kernel_command_line() {
            Err(error) => Probe::Never(format!("cannot read the kernel's command line: {error}")),
            Ok(line) => match config_url(&line) {
                Some(url) => download(url, machine).await,
                None => {
                    Probe::Never("the kernel's command line has no `cloud-config-url=`".to_owned())
                }
            },
        },
    }
}

fn available_if<'a>(
    is_available: bool,
    path: &Path,
    read: impl Future<Output = SourceData> + Send + 'a,
) -> Probe<'a> {
    if is_available {
        Probe::Ready(Box::pin(read))
    } else {
        Probe::NotYet(format!("`{}` is not there", path.display()))
    }
}

async fn download<'a>(url: &str, machine: &Machine) -> Probe<'a> {
    match fetch::get(&*machine.fetch, url).await {
        Ok(Some(body)) => Probe::Ready(Box::pin(ready(SourceData::of(Ok(body))))),
        Ok(None) => Probe::NotYet(format!("`{}` has no such file", fetch::redacted(url))),
        Err(error) => refused(&error),
    }
}

fn refused<'a>(error: &FetchError) -> Probe<'a> {
    let why = chain(error);
    if error.is_transient() { Probe::NotYet(why) } else { Probe::Never(why) }
}

/// Returns the last non-empty `cloud-config-url=` of a kernel command line.
pub fn config_url(line: &str) -> Option<&str> {
    line.split_whitespace().rev().find_map(|word| {
        let (key, value) = word.split_once('=')?;
        let known = key == "cloud-config-url" || key == "cloud_config_url";
        (known && !value.is_empty()).then_some(value)
    })
}
