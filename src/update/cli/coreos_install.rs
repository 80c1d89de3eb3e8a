//! `coreos-install`: installs the system on the disk of a machine.

use std::io::{self, BufRead as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgGroup, CommandFactory as _, FromArgMatches as _, Parser};
use tokio_util::sync::CancellationToken;

use crate::cli::update_engine;
use crate::engine::config::{NoKeys, trusted_keys};
use crate::engine::daemon::Seams;
use crate::engine::download::Download;
use crate::engine::feed::FeedClient;
use crate::engine::source::Source;
use crate::installer::release::directory_of;
use crate::installer::{
    ConfigError, Image, ImageError, OpenError, Proof, Target, TargetError, VARIABLES,
    add_boot_entry, add_cloud_config, add_ignition, add_kernel_options, add_oem_files,
    give_own_uuids, open_in_feed, partition_table, read_partitions, verify, write,
};
use crate::wire::boot_files::KernelOptions;
use crate::wire::feed::is_feed;
use crate::wire::payload::key::{BadKey, TrustedKeys};
use base::board::Board;
use base::cli::applet::Applet;
use base::cli::output::Output;
use base::cli::{BINARY, daemon};
use base::disk::DiskFile;
use base::exit::{Exit, Hint, report};
use base::host::{Host, Program};
use base::image::LIVE;
use base::image::gpt::{ESP_TYPE, Partition};
use base::tasks::blocking;

/// The entry in the table of applets.
pub const APPLET: Applet = Applet {
    name: NAME,
    about: "Install the operating system on a disk",
    command: Cli::command,
    run: |matches| Cli::from_arg_matches(matches).map(run),
    ..Applet::PLAIN
};

const NAME: &str = "coreos-install";

/// File name of the image below a base URL.
const IMAGE: &str = "corebox.img.zst";

/// Timeout for the check of a config.
const CHECK_TIMEOUT: Duration = Duration::from_mins(1);

/// Install the operating system on a disk
///
/// Erases the disk, after it has checked the whole image. An image from a URL must be signed; one from a file is verified if `FILE.sig` exists. A system
/// that runs from memory installs itself unless an image is named.
#[derive(Debug, Parser)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
#[command(name = NAME, disable_version_flag = true)]
#[command(group = ArgGroup::new("source").required(!Path::new(LIVE).exists()))]
struct Cli {
    /// Disk to install on, such as `/dev/sda`
    #[arg(short, value_name = "DEVICE")]
    device: PathBuf,

    /// Image, compressed or not
    #[arg(short = 'f', value_name = "IMAGE", group = "source")]
    file: Option<PathBuf>,

    /// URL of a feed, or of a directory with `corebox.img.zst` and `corebox.img.zst.sig`
    #[arg(short, value_name = "URL", group = "source")]
    base_url: Option<String>,

    /// Version of the feed, or directory below the URL
    #[arg(short = 'V', value_name = "VERSION", requires = "base_url")]
    version: Option<String>,

    /// Cloud-config that each boot applies
    #[arg(short, value_name = "CLOUD-CONFIG")]
    cloud_config: Option<PathBuf>,

    /// Ignition or Butane config that the first boot applies
    #[arg(short, value_name = "IGNITION")]
    ignition: Option<PathBuf>,

    /// Options that each boot adds to the kernel command line
    #[arg(long, value_name = "OPTIONS", value_parser = KernelOptions::parse)]
    kernel_options: Option<KernelOptions>,

    /// Directory whose files go to the OEM partition
    #[arg(long, value_name = "DIR")]
    oem_files: Option<PathBuf>,

    /// Further disk to erase, such as the other half of a mirror
    #[arg(long, value_name = "DEVICE")]
    wipe: Vec<PathBuf>,

    /// Put the disk into this machine's UEFI boot order, in the place of the erased system
    #[arg(long)]
    boot_entry: bool,

    /// Accept another board, and a disk behind a controller from which the system cannot boot
    #[arg(long, conflicts_with = "boot_entry")]
    for_another_machine: bool,

    /// Public key that has signed the image [default: those of this machine]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,

    /// Erase the disk without a question
    #[arg(short, long)]
    yes: bool,

    /// Has no effect: the image has one channel
    #[arg(short = 'C', value_name = "CHANNEL")]
    channel: Option<String>,

    /// Board of the image: `amd64-usr` or `arm64-usr` [default: that of this machine]
    #[arg(short = 'B', value_name = "BOARD")]
    board: Option<Board>,

    /// Has no effect: the image finds out its platform
    #[arg(short, value_name = "OEM")]
    oem: Option<String>,

    /// Has no effect: no temporary file is needed
    #[arg(short, value_name = "DIR")]
    tmpdir: Option<PathBuf>,

    /// Has no effect
    #[arg(short)]
    verbose: bool,
}

/// Reason for a failed installation.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Keys(#[from] NoKeys),
    #[error("cannot use the key in `{}`", path.display())]
    Key { path: PathBuf, source: BadKey },
    #[error("cannot read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("no machine could apply `{}`:\n{why}", path.display())]
    Ignition { path: PathBuf, why: String },
    #[error("`{}` is named twice", .0.display())]
    Twice(PathBuf),
    #[error("`--key` cannot verify the image, which has no `.sig` beside it")]
    Unsigned,
    #[error("this machine is {own}, and could not boot an image for {0}", own = Board::OWN)]
    OtherBoard(Board),
    #[error("the disk is not erased")]
    Declined,
}

impl Hint for Failure {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Target(TargetError::InUse { .. }) => "unmount it, or choose another disk",
            Self::Target(TargetError::NoDisk(_)) => "`lsblk` lists the disks",
            Self::Target(TargetError::Sectors(_)) => {
                "choose another disk, or give this one sectors of 512 bytes"
            }
            Self::Target(TargetError::Controller { .. }) => {
                "choose another disk, or give `coreos-install --for-another-machine`"
            }
            Self::OtherBoard(_) => "`coreos-install --for-another-machine` writes it anyway",
            Self::Keys(_) => "name the public key with `coreos-install --key`",
            Self::Unsigned => "fetch the signature, or leave the key out to install without one",
            Self::Declined => "answer `yes`, or use `coreos-install --yes`",
            Self::Target(_)
            | Self::Image(_)
            | Self::Config(_)
            | Self::Ignition { .. }
            | Self::Key { .. }
            | Self::Read { .. }
            | Self::Twice(_)
            | Self::Open(_) => return None,
        };
        Some(hint.to_owned())
    }
}

impl Cli {
    fn board(&self) -> Board {
        self.board.unwrap_or(Board::OWN)
    }
}

fn run(cli: Cli) -> Exit {
    daemon::run(|stop| async move {
        let mut output = Output::of_process();
        match install(cli, &update_engine::seams(), &mut output, stop).await {
            Ok(()) => Exit::Ok,
            Err(failure) => {
                output.complain(report(NAME, &failure));
                Exit::Failure
            }
        }
    })
}

fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    std::fs::read(path).map_err(|source| Failure::Read { path: path.to_owned(), source })
}

async fn install(
    cli: Cli,
    seams: &Seams,
    output: &mut Output,
    stop: CancellationToken,
) -> Result<(), Failure> {
    let (disk, host, board) = (&*seams.disk, &*seams.host, cli.board());
    let targets = targets(&cli, seams)?;
    let device_path = targets[0].device.clone();
    if let Some(path) = cli.oem_files.clone() {
        std::fs::read_dir(&path).map_err(|source| Failure::Read { path, source })?;
    }
    let config = cli.cloud_config.as_deref().map(read).transpose()?;
    let ignition = cli.ignition.as_deref().map(read).transpose()?;
    if let Some(config) = &config
        && let Some(why) =
            findings(host, &["coreos-cloudinit", "-validate", "-from-file=/dev/stdin"], config)
                .await
    {
        // A machine applies the valid parts.
        output.complain(format_args!("warning: the cloud-config has findings:\n{why}"));
    }
    if let Some((config, path)) = ignition.as_ref().zip(cli.ignition.clone())
        && let Some(why) = findings(host, &["ignition", "--check", "-"], config).await
    {
        return Err(Failure::Ignition { path, why });
    }
    let (image, proof) = open(&cli, seams, output, stop).await?;

    let claims = targets.iter().map(Target::claim).collect::<Result<Vec<_>, _>>()?;
    for target in &targets {
        show(target, output);
    }
    if !cli.yes && !is_confirmed(output) {
        return Err(Failure::Declined);
    }

    // udev reads the table of a disk again after a write, which removes its partitions for a moment. A lock defers that.
    let locked = std::fs::File::options().write(true).open(&device_path);
    let _lock = locked
        .and_then(|file| file.lock().map(|()| file))
        .map_err(|why| TargetError::Open(device_path.clone(), why))?;

    let open = |target: &Target| {
        let file = disk
            .open(&target.device)
            .map_err(|why| TargetError::Open(target.device.clone(), why))?;
        Ok((target.clone(), file))
    };
    let opened = targets.iter().map(open).collect::<Result<Vec<_>, Failure>>()?;
    let old: Vec<_> =
        opened.iter().flat_map(|(_, file)| partition_table(&**file)).map(|it| it.uuid).collect();
    let esp = blocking(move || replace(image, proof.as_ref(), board, &opened)).await?;
    drop(claims);

    for target in &targets {
        read_partitions(host, &target.device).await?;
    }
    let partitions = || Target::examine(disk, host, &device_path).map(|target| target.partitions);
    if let Some(files) = &cli.oem_files {
        add_oem_files(host, &partitions()?, files).await?;
    }
    if let Some(config) = config {
        add_cloud_config(host, &partitions()?, &config).await?;
    }
    if let Some(config) = ignition {
        add_ignition(host, &partitions()?, &config).await?;
    }
    if let Some(options) = &cli.kernel_options {
        add_kernel_options(host, &partitions()?, options, board).await?;
    }
    if let Some(esp) = esp.filter(|_| cli.boot_entry && Path::new(VARIABLES).exists())
        && let Err(why) = add_boot_entry(VARIABLES.as_ref(), &esp, &old)
    {
        output.complain(format_args!(
            "warning: the firmware takes no entry, and must find the disk by itself: {why}"
        ));
    }
    output.line(format_args!("{} boots CoreBox now", cli.device.display()));
    Ok(())
}

/// Returns the disk to install on, and then the others to erase.
fn targets(cli: &Cli, seams: &Seams) -> Result<Vec<Target>, Failure> {
    let mut targets: Vec<Target> = Vec::new();
    for typed in [&cli.device].into_iter().chain(&cli.wipe) {
        // `/dev/disk/by-id` has links to the devices.
        let device = std::fs::canonicalize(typed).unwrap_or_else(|_| typed.clone());
        if targets.iter().any(|earlier| earlier.device == device) {
            return Err(Failure::Twice(device));
        }
        targets.push(Target::examine(&*seams.disk, &*seams.host, &device)?);
    }

    if !cli.for_another_machine {
        targets[0].check_controller()?;
        (cli.board() == Board::OWN).ok_or(Failure::OtherBoard(cli.board()))?;
    }
    Ok(targets)
}

/// Checks the image, erases the disks, and writes it to the first one. Returns the new EFI system partition.
fn replace(
    mut source: Box<dyn Source>,
    proof: Option<&Proof>,
    board: Board,
    disks: &[(Target, Arc<dyn DiskFile>)],
) -> Result<Option<Partition>, ImageError> {
    let ((target, disk), mut output) = (&disks[0], Output::of_process());

    let mut show = |percent| output.progress(format_args!("checking the image: {percent} %"));
    let verified = verify(&mut *source, proof, (board, target.bytes), &mut show);
    output.progress("");
    verified?;

    output.complain("writing the image");
    for (target, disk) in disks {
        target.erase_signatures(&**disk).map_err(ImageError::Write)?;
    }
    let written = write(&mut *source, proof, &**disk, &mut |percent| match percent {
        100 => output.progress("reading it back"),
        _ => output.progress(format_args!("{percent} %")),
    });
    output.progress("");
    written?;

    give_own_uuids(&**disk).map_err(ImageError::Write)?;
    Ok(partition_table(&**disk).into_iter().find(|partition| partition.kind == ESP_TYPE))
}

/// Gives a config to the applet that checks it. Returns its messages unless it succeeds.
async fn findings(host: &dyn Host, words: &[&str], config: &[u8]) -> Option<String> {
    let program =
        Program::new(std::env::current_exe().unwrap_or_else(|_| BINARY.into()), CHECK_TIMEOUT)
            .args(words)
            .input(config);
    match host.run(&program).await {
        Ok(ended) if ended.code == Some(0) => None,
        Ok(ended) => {
            Some(String::from_utf8_lossy(&[ended.output, ended.errors].concat()).trim().to_owned())
        }
        Err(error) => Some(format!("it cannot be checked: {error}")),
    }
}

fn keys(cli: &Cli, host: &dyn Host) -> Result<TrustedKeys, Failure> {
    let Some(path) = &cli.key else { return Ok(trusted_keys(host)?) };
    TrustedKeys::from_pem(&read(path)?)
        .map_err(|source| Failure::Key { path: path.clone(), source })
}

/// Returns the image, with its proof if it has one.
async fn open(
    cli: &Cli,
    seams: &Seams,
    output: &mut Output,
    stop: CancellationToken,
) -> Result<(Box<dyn Source>, Option<Proof>), Failure> {
    let Image { source, signature } =
        match cli.base_url.as_deref().map(|url| url.trim_end_matches('/')) {
            Some(url) if is_feed(url) => {
                let (keys, now) = (&keys(cli, &*seams.host)?, seams.clock.now());
                let client = FeedClient { web: &seams.web, url, keys, now };
                // CoreOS has this name for the latest version.
                let wanted = cli.version.as_deref().filter(|version| *version != "current");
                let (source, proof, version) =
                    open_in_feed(&seams.web, &client, (wanted, cli.board(), IMAGE), stop).await?;
                output.complain(format_args!("the image has version {version}"));
                return Ok((source, Some(proof)));
            }
            Some(base) => {
                let version = cli.version.as_ref().map_or_default(|it| format!("/{it}"));
                let url =
                    format!("{}/{IMAGE}", directory_of(&format!("{base}{version}"), cli.board()));
                Image::at_url(&seams.web, url, &Download::default(), stop).await?
            }
            None => {
                let own = Path::new(LIVE).join("corebox.img");
                Image::in_file(&*seams.disk, cli.file.as_ref().unwrap_or(&own))?
            }
        };

    let Some(signature) = signature else {
        return if cli.key.is_some() { Err(Failure::Unsigned) } else { Ok((source, None)) };
    };
    Ok((source, Some(Proof::Signature(keys(cli, &*seams.host)?, signature))))
}

fn show(target: &Target, output: &mut Output) {
    let Target { device, bytes, model, partitions, .. } = target;
    let (device, gibibytes) = (device.display(), bytes >> 30);
    output.complain(format_args!("{device} has {gibibytes} GiB {model}"));
    for (node, label) in partitions {
        output.complain(format_args!("  {} {label}", node.display()));
    }
}

fn is_confirmed(output: &mut Output) -> bool {
    output.complain("Type `yes` to erase all of it:");
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer).is_ok() && answer.trim() == "yes"
}
