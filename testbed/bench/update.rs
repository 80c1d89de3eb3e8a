//! `bench update`: size and speed of updates, compared with `zstd -19` and `dd`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::disk::{Disk as _, Files};
use base::image::RootHash;
use clap::Args;
use testbed::error::LabError;
use testbed::lab::LabFolders;
use testbed::process::Program;
use testbed::progress::Steps;
use testbed::vm::{image_folder, update_key};
use update::engine::install::{InstallError, install};
use update::engine::slots::{RunningSystem, SlotDevices, SlotPartitions, Slots};
use update::engine::source::{FileSource, Source as _};
use update::wire::payload::key::{SigningKey, TrustedKeys};

use crate::figures::Figures;

/// Timeout for a program. `zstd -19` takes some minutes.
const SLOW: Duration = Duration::from_mins(20);
/// Size of a slot in bytes.
const SLOT_BYTES: u64 = 512 << 20;

/// Images to compare.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Directory of the running image [default: the image of the lab]
    #[arg(long)]
    from: Option<PathBuf>,
    /// Directory of the new image [default: the lab's image with another version]
    #[arg(long)]
    to: Option<PathBuf>,
}

/// Runs the benchmark, and prints a table.
pub(super) fn run(options: &Options) -> Result<(), LabError> {
    let image = image_folder()?;
    let from = options.from.clone().unwrap_or_else(|| image.clone());
    let to = options.to.clone().unwrap_or_else(|| image.with_file_name("next"));
    let dir = LabFolders::create()?.dir;
    let key = update_key();
    let steps = Steps::default();
    let mut figures = Figures::default();

    let payload = steps.step("both images are published", || {
        let publish = |folder: &Path| {
            let data = dir.join("omahad");
            let publish = Program::new(testbed::binary()).args(["omahad", "--data-dir"]).arg(&data);
            let published = publish.arg("publish").arg(folder).arg("--key").arg(&key).run(SLOW)?;
            let version = published.split(' ').next().unwrap_or_default();
            Ok::<_, LabError>(data.join(format!("packages/corebox-{version}.update")))
        };
        publish(&from).and_then(|_| publish(&to))
    })?;
    let pem = fs::read(&key).map_err(LabError::file("read", &key))?;
    let failed = |what: &str| LabError::Missing(what.to_owned());
    let key = SigningKey::from_pem(&pem).map_err(|_| failed("the key is malformed"))?;
    let keys = TrustedKeys::from_pem(key.public_pem().as_bytes());
    let keys = keys.map_err(|_| failed("the key is malformed"))?;

    let empty = dir.join("empty");
    File::create(&empty).map_err(LabError::file("make", &empty))?;
    let nothing = [&empty, &empty, &empty];
    let running = ["usr.erofs", "usr.verity", "corebox.efi"].map(|name| from.join(name));
    let running = running.each_ref();
    let full = steps.step("the payload is installed without an old system", || {
        apply(&dir, &from, nothing, &payload, &keys)
    })?;
    let update = steps.step("the payload is installed beside the running system", || {
        apply(&dir, &from, running, &payload, &keys)
    })?;
    let new = ["usr.erofs", "usr.verity", "corebox.efi"].map(|name| to.join(name));
    let all = new.each_ref().map(|path| path.display().to_string()).join(" ");
    let zstd = steps.step("`zstd -19` compresses the same images", || {
        Program::line("sh -c").arg(format!("cat {all} | zstd -19 -T0 | wc -c")).run(SLOW)
    })?;
    let zstd: f64 = zstd.trim().parse().map_err(|_| failed("wc printed no number"))?;
    let copy = dir.join("copy");
    let dd = steps.step("`dd` writes the same bytes", || {
        let begun = Instant::now();
        let line = format!("cat {all} | dd of={} bs=1M conv=fsync status=none", copy.display());
        Program::line("sh -c").arg(line).run(SLOW)?;
        Ok::<_, LabError>(begun.elapsed())
    })?;
    let percent = |part: f64, whole: f64| 100.0 * part / whole;
    figures.add(
        "fetched, of a full payload",
        "%",
        None,
        percent(update.read_bytes, full.read_bytes),
    );
    figures.add("full payload, of `zstd -19`", "%", Some(110.0), percent(full.read_bytes, zstd));
    let speed = percent(dd.as_secs_f64(), full.time.as_secs_f64());
    figures.add("speed of a full installation, of `dd`", "%", None, speed);
    let speed = percent(dd.as_secs_f64(), update.time.as_secs_f64());
    figures.add("speed of the update, of `dd`", "%", None, speed);
    figures.add("peak memory", "MiB", Some(64.0), peak_memory()?);
    fs::remove_dir_all(&dir).map_err(LabError::file("remove", &dir))?;
    figures.print()
}

/// Result of an installation.
struct Applied {
    read_bytes: f64,
    time: Duration,
}

/// Writes a payload into an empty slot that consists of files.
fn apply(
    dir: &Path,
    from: &Path,
    running: [&PathBuf; 3],
    payload: &Path,
    keys: &TrustedKeys,
) -> Result<Applied, LabError> {
    let failed = |error: &dyn std::error::Error| LabError::Missing(testbed::error::chain(error));
    let kernels = dir.join("kernels");
    fs::remove_dir_all(&kernels).ok();
    fs::create_dir_all(&kernels).map_err(LabError::file("make", &kernels))?;
    let kernel = kernels.join("corebox-1-1.0.0.efi");
    fs::copy(from.join("corebox.efi"), &kernel).map_err(LabError::file("write", &kernel))?;
    let (usr, verity) = (dir.join("b-usr"), dir.join("b-verity"));
    for (path, bytes) in [(&usr, SLOT_BYTES), (&verity, 8 << 20)] {
        let file = File::create(path).and_then(|file| file.set_len(bytes));
        file.map_err(LabError::file("make", path))?;
    }
    let devices = SlotDevices {
        disk: from.join("corebox.img"),
        sector_bytes: 512,
        a: SlotPartitions { usr: running[0].clone(), verity: running[1].clone() },
        b: SlotPartitions { usr, verity },
        esp: kernels.clone(),
        kernels,
    };
    let cmdline = fs::read_to_string(from.join("cmdline"));
    let cmdline = cmdline.map_err(LabError::file("read", &from.join("cmdline")))?;
    let root_hash = RootHash::from_cmdline(&cmdline).map_err(|error| failed(&error))?;
    let slot = Slots::new(Arc::new(Files), devices, root_hash).clear();
    let slot = slot.map_err(|error| failed(&error))?;
    let view = |path: &PathBuf| Files.view(path).map_err(LabError::file("read", path));
    let old = RunningSystem {
        usr: view(running[0])?,
        verity: view(running[1])?,
        kernel: view(running[2])?,
    };
    let mut source = FileSource::new(view(&payload.to_owned())?);
    let begun = Instant::now();
    let written = install(&mut source, keys, None, &old, &slot, &mut |_| {});
    let synced = |_| slot.usr().map_err(InstallError::from);
    let usr = written.and_then(synced).map_err(|error| failed(&error))?;
    usr.sync().map_err(LabError::file("sync", dir))?;
    let time = begun.elapsed();
    #[expect(clippy::cast_precision_loss, reason = "a share needs no precision")]
    let read_bytes = source.read_bytes() as f64;
    Ok(Applied { read_bytes, time })
}

/// Returns the peak memory of this process in MiB.
fn peak_memory() -> Result<f64, LabError> {
    let path = Path::new("/proc/self/status");
    let status = fs::read_to_string(path).map_err(LabError::file("read", path))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kibibytes = line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<f64>().ok());
    kibibytes
        .map(|kibibytes| kibibytes / 1024.0)
        .ok_or_else(|| LabError::Missing("VmHWM".to_owned()))
}
