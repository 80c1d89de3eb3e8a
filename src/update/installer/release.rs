//! The files of a release that an installation or the lab needs, each checked against its signed list or its feed.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use crate::engine::feed::{FeedClient, FeedError};
use crate::installer::{Image, OpenError};
use crate::wire::feed;
use crate::wire::payload::key::{BadKey, TrustedKeys};
use base::board::Board;
use base::cli::output::Output;
use base::clock::{Clock as _, SystemClock};
use base::disk::Files;
use base::file_error::{FileError, failed};
use base::http::proxy::Proxies;
use base::http::web::{WebClient, WebError, WebRequest, redacted};
use base::net::TokioNet;
use base::net::tls::read_key_file;
use base::sha256::Sha256;

const SUMS: &str = "SHA256SUMS";
const OPTIONS: &str = "cmdline";
pub const PROGRAM: &str = "corebox";
pub const KERNEL: &str = "vmlinuz";
pub const INITRD: &str = "corebox-pxe.initrd";
pub const IMAGE: &str = "corebox.img.zst";
/// Archive with the program `kexec`, for a kernel that cannot load the next one by itself.
pub const KEXEC: &str = "kexec.tar";
/// Limits for the download of one file.
const FILE_BYTES_MAX: usize = 1 << 30;
const DOWNLOAD_TIMEOUT: Duration = Duration::from_hours(1);

type Result<T> = std::result::Result<T, ReleaseError>;

/// Reason why a release is not used.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseError {
    #[error("a release from a URL needs `--key`, the public key that has signed it")]
    NoKey,
    #[error("cannot use the key in `{}`", .0.display())]
    Key(PathBuf, #[source] BadKey),
    #[error("the release is not signed with the key in `{}`", .0.display())]
    NotSigned(PathBuf),
    #[error("`{}` is not a release, as `cargo xtask dist` builds it: {SUMS}", .0.display())]
    NoRelease(PathBuf, #[source] io::Error),
    #[error("`{0}` of the release does not have its sum in {SUMS} or the feed")]
    WrongSum(&'static str),
    #[error(
        "the release is for {found}, and one for {wanted} is needed; `cargo xtask dist --boards {wanted}` builds it"
    )]
    Board { found: Board, wanted: Board },
    #[error("the feed offers no version")]
    NoVersion,
    #[error("the feed has no `{name}` of version {version}")]
    NotInFeed { name: &'static str, version: String },
    #[error("`{url}` answered with status {status}")]
    Status { url: String, status: http::StatusCode },
    #[error(transparent)]
    Feed(#[from] FeedError),
    #[error(transparent)]
    Web(#[from] WebError),
    #[error(transparent)]
    Signature(#[from] OpenError),
    #[error(transparent)]
    File(#[from] FileError),
}

/// File of a release.
#[derive(Debug, Clone)]
pub struct Part {
    pub path: PathBuf,
    pub bytes: u64,
    /// Its SHA-256, in hex.
    pub sum: String,
}

#[derive(Debug)]
pub struct Release {
    /// Files by their names.
    pub parts: BTreeMap<&'static str, Part>,
    /// Options of its kernel.
    pub options: String,
    _downloads: TempDir,
}

impl Release {
    /// Takes the files of a board with these `names` from a directory, a URL or a feed. `key` is the public key that has signed them.
    pub async fn open(
        (release, key): (&str, Option<&Path>),
        (board, names): (Board, &[&'static str]),
        output: &mut Output,
    ) -> Result<Self> {
        let all: Vec<_> = names.iter().copied().chain([OPTIONS]).collect();
        let downloads = tempfile::tempdir().map_err(failed("write to", &std::env::temp_dir()))?;
        let is_url = release.contains("://");
        let own = &directory_of(release, board);
        // A copy of a board's directory may have any name.
        let local = Some(Path::new(own)).filter(|it| it.exists()).unwrap_or(release.as_ref());
        let folder = if is_url { downloads.path() } else { local };

        let signer = key.map(Signer::read).transpose()?;
        let sums = match &signer {
            _ if !is_url => read_sums(folder, signer.as_ref(), output)?,
            None => return Err(ReleaseError::NoKey),
            Some(signer) if feed::is_feed(release) => {
                fetch_from_feed((release, board), &signer.keys, &all, folder, output).await?
            }
            Some(signer) => {
                // A wrong key shows before the large files are fetched.
                download_all(own, &[SUMS, "SHA256SUMS.sig"], folder, output).await?;
                let sums = read_sums(folder, Some(signer), output)?;
                download_all(own, &all, folder, output).await?;
                sums
            }
        };

        check_board(&folder.join(PROGRAM), board)?;
        let parts = names
            .iter()
            .map(|name| Ok((*name, checked(folder, name, &sums)?)))
            .collect::<Result<_>>()?;
        let options = checked(folder, OPTIONS, &sums)?.path;
        let options = std::fs::read_to_string(&options).map_err(failed("read", &options))?;
        Ok(Self { parts, options: options.trim().to_owned(), _downloads: downloads })
    }
}

/// Returns the directory or the URL with the files of a board, unless `release` is that already.
pub(crate) fn directory_of(release: &str, board: Board) -> String {
    let release = release.trim_end_matches('/');
    let own = format!("{}/{}", release.trim_suffix(&format!("/{board}")), board.directory());
    if board.is_default() { release.to_owned() } else { own }
}

/// Refuses a release whose program is for another board.
fn check_board(program: &Path, wanted: Board) -> Result<()> {
    let mut head = Vec::new();
    let read = File::open(program).and_then(|file| file.take(1 << 10).read_to_end(&mut head));
    read.map_err(failed("read", program))?;

    match Board::of_program(&head) {
        Some(found) if found != wanted => Err(ReleaseError::Board { found, wanted }),
        Some(_) | None => Ok(()),
    }
}

fn web() -> WebClient {
    WebClient::new(Arc::new(TokioNet::default()), PROGRAM).with_proxies(Proxies::of_process())
}

/// Downloads files of a feed's latest version. Returns their sums, as [`SUMS`] would list them.
async fn fetch_from_feed(
    (url, board): (&str, Board),
    keys: &TrustedKeys,
    names: &[&'static str],
    folder: &Path,
    output: &mut Output,
) -> Result<String> {
    let feed = FeedClient { web: &web(), url, keys, now: SystemClock.now() }.read(board).await?;
    let entry = feed.offered().next().ok_or(ReleaseError::NoVersion)?;
    output.complain(format_args!("The feed offers version {}.", entry.version));

    let mut sums = String::new();
    for name in names {
        let Some(file) = entry.files.get(*name) else {
            return Err(ReleaseError::NotInFeed { name, version: entry.version.clone() });
        };
        download(&format!("{}{}", feed::base_of(url), file.url), &folder.join(name), output)
            .await?;
        _ = writeln!(sums, "{}  {name}", file.sha256);
    }
    Ok(sums)
}

async fn download_all(url: &str, names: &[&str], folder: &Path, output: &mut Output) -> Result<()> {
    for name in names {
        download(&format!("{}/{name}", url.trim_end_matches('/')), &folder.join(name), output)
            .await?;
    }
    Ok(())
}

async fn download(url: &str, path: &Path, output: &mut Output) -> Result<()> {
    output.complain(format_args!("fetching {}", path.file_name().unwrap_or_default().display()));
    let answer = web().fetch(&WebRequest::get(url), DOWNLOAD_TIMEOUT, FILE_BYTES_MAX).await?;
    if !answer.status.is_success() {
        return Err(ReleaseError::Status { url: redacted(url), status: answer.status });
    }
    Ok(std::fs::write(path, answer.body).map_err(failed("write", path))?)
}

/// Returns the list of a directory's sums. With a key, it must be signed.
fn read_sums(folder: &Path, signer: Option<&Signer<'_>>, output: &mut Output) -> Result<String> {
    let sums = std::fs::read_to_string(folder.join(SUMS))
        .map_err(|why| ReleaseError::NoRelease(folder.to_owned(), why))?;
    match signer {
        Some(signer) => signer.verify(&sums, &folder.join(SUMS))?,
        None => output.complain(
            "The release is checked by its sums alone; `--key` checks its signature too.",
        ),
    }
    Ok(sums)
}

/// Public keys that may sign a release, with their file.
struct Signer<'a> {
    path: &'a Path,
    keys: TrustedKeys,
}

impl<'a> Signer<'a> {
    fn read(path: &'a Path) -> Result<Self> {
        let pem = read_key_file(path).map_err(failed("read", path))?;
        let keys =
            TrustedKeys::from_pem(&pem).map_err(|why| ReleaseError::Key(path.into(), why))?;
        Ok(Self { path, keys })
    }

    /// Checks the signature beside the list at `path`, whose text is `sums`.
    fn verify(&self, sums: &str, path: &Path) -> Result<()> {
        let signature = Image::in_file(&Files, path)?.signature;
        let is_signed = signature.is_some_and(|own| self.keys.verify(&Sha256::digest(sums), &own));
        if is_signed { Ok(()) } else { Err(ReleaseError::NotSigned(self.path.into())) }
    }
}

fn checked(folder: &Path, name: &'static str, sums: &str) -> Result<Part> {
    let path = folder.join(name);
    let part = Part::of(path.clone()).map_err(failed("read", &path))?;
    if sums.lines().any(|line| line.split_once("  ") == Some((&part.sum, name))) {
        return Ok(part);
    }
    Err(ReleaseError::WrongSum(name))
}

impl Part {
    pub fn of(path: PathBuf) -> io::Result<Self> {
        let (mut file, mut sum, mut bytes) = (File::open(&path)?, Sha256::default(), 0);
        let mut piece = vec![0; 1 << 20];
        while let read @ 1.. = file.read(&mut piece)? {
            sum.update(&piece[..read]);
            bytes += read as u64;
        }
        Ok(Self { path, bytes, sum: hex::encode(sum.finalize()) })
    }
}
