//! A directory that Ignition takes for its machine, and disks that are files.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use testbed::process::Program;

const LIMIT: Duration = Duration::from_mins(2);
pub(super) const SECTORS_PER_MIB: u64 = 2048;

pub(super) fn run(line: &str, file: &Path) -> Result<String, String> {
    Program::line(line).arg(file).run(LIMIT).map_err(|error| error.to_string())
}

pub(super) struct Machine(TempDir);

impl Machine {
    pub(super) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(super) fn command(&self, line: &str) -> Program {
        let shell = Program::line("unshare --mount --net --uts sh -c")
            .args([include_str!("machine.sh"), "sh"]);
        shell.arg(self.0.path()).arg(testbed::binary()).args(line.split(' '))
    }

    /// Applies a config as a boot does. The error is the output.
    pub(super) fn boot(&self, config: &Value) -> Result<(), String> {
        self.boot_with(config, "", 0)
    }

    /// The same with a fault of `machine.sh`.
    pub(super) fn boot_with(&self, config: &Value, fault: &str, at: usize) -> Result<(), String> {
        let mut config = config.clone();
        config["ignition"] = json!({"version": "3.4.0"});
        let ignition = self.command("corebox ignition -").input(config.to_string());
        let ended = ignition.env("FAULT", fault).env("AT", at.to_string()).finish(LIMIT).unwrap();
        if self.path("/etc/.ignition-result.json").exists() { Ok(()) } else { Err(ended.stderr) }
    }

    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path.trim_start_matches('/'))
    }

    /// Returns the text of a file. A missing one is empty.
    pub(super) fn text(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_default()
    }
}

/// Partition as `sfdisk` reads it. Positions are in sectors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Partition {
    pub(super) number: u64,
    pub(super) label: String,
    pub(super) start: u64,
    pub(super) size: u64,
}

pub(super) struct Disk {
    directory: TempDir,
    pub(super) file: PathBuf,
}

impl Disk {
    pub(super) fn new(mib: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let disk = Self { file: directory.path().join("disk"), directory };
        File::create(&disk.file).unwrap().set_len(mib << 20).unwrap();
        disk
    }

    pub(super) fn copy(&self) -> Self {
        let copy = Self::new(0);
        Program::line("cp --sparse=always").args([&self.file, &copy.file]).run(LIMIT).unwrap();
        copy
    }

    pub(super) fn equals(&self, other: &Self) -> bool {
        run(&format!("cmp {}", other.file.display()), &self.file).is_ok()
    }

    pub(super) fn sectors(&self) -> u64 {
        self.file.metadata().unwrap().len() / 512
    }

    pub(super) fn clear(&self, sectors: std::ops::Range<u64>) {
        let zeros = vec![0; usize::try_from((sectors.end - sectors.start) * 512).unwrap()];
        File::options()
            .write(true)
            .open(&self.file)
            .unwrap()
            .write_all_at(&zeros, sectors.start * 512)
            .unwrap();
    }

    pub(super) fn sgdisk(&self, words: &str) -> Result<String, String> {
        // It would sync all disks of the host.
        run(&format!("eatmydata sgdisk {words}"), &self.file)
    }

    pub(super) fn partitions(&self) -> Vec<Partition> {
        let table: Value =
            serde_json::from_str(&run("sfdisk --json", &self.file).unwrap_or_default())
                .unwrap_or_default();
        let partition = |entry: &Value| Partition {
            number: entry["node"].as_str().unwrap().rsplit("disk").next().unwrap().parse().unwrap(),
            label: entry["name"].as_str().unwrap_or_default().to_owned(),
            start: entry["start"].as_u64().unwrap(),
            size: entry["size"].as_u64().unwrap(),
        };
        table["partitiontable"]["partitions"]
            .as_array()
            .into_iter()
            .flatten()
            .map(partition)
            .collect()
    }

    /// Fills a partition with a file system, whose file `/data` has the label.
    pub(super) fn fill(&self, Partition { label, start, size, .. }: &Partition) {
        let files = self.directory.path().join("files");
        fs::create_dir_all(&files).unwrap();
        fs::write(files.join("data"), label).unwrap();
        let mkfs = format!(
            "mkfs.ext4 -qF -O ^has_journal -E offset={},nodiscard -d {}",
            start * 512,
            files.display()
        );
        Program::line(&mkfs).arg(&self.file).arg(format!("{}k", size / 2)).run(LIMIT).unwrap();
    }

    /// Returns a file of a partition. It is empty unless the file system is intact within the partition.
    pub(super) fn text(&self, Partition { start, size, .. }: &Partition, path: &str) -> String {
        let alone = self.directory.path().join("partition");
        let copy =
            format!("dd status=none bs=1M conv=sparse skip={}B count={}B", start * 512, size * 512);
        Program::line(&format!("{copy} if={} of={}", self.file.display(), alone.display()))
            .run(LIMIT)
            .unwrap();
        let read =
            || Program::line("debugfs -R").arg(format!("cat {path}")).arg(&alone).run(LIMIT).ok();
        run("e2fsck -fn", &alone).ok().and_then(|_| read()).unwrap_or_default()
    }

    /// Does the work with the name of a block device for the disk.
    pub(super) fn attached<T>(&self, work: impl FnOnce(&str) -> T) -> T {
        struct Attached(PathBuf);
        impl Drop for Attached {
            fn drop(&mut self) {
                run("losetup --detach", &self.0).ok();
            }
        }
        let device =
            Attached(run("losetup --find --show --partscan", &self.file).unwrap().trim().into());
        // Not every kernel reads a GPT by itself.
        run("partx --add", &device.0).ok();
        work(device.0.to_str().unwrap())
    }
}
