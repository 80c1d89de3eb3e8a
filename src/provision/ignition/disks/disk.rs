//! A block device: waits for it, reads its signatures and its table, and changes the table.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, OpenOptionsExt as _};
use std::time::Duration;

use rustix::fs::OFlags;
use serde::Deserialize as _;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::block;
use super::table::{MIB, Partition, Table, TableEdit};
use crate::ignition::Target;
use crate::ignition::error::{IgnitionError, refuse};
use crate::wire::ignition::config::Disk as Wanted;
use base::file_error::failed;

/// Name that configs use for the disk that the system has booted from.
const BOOT_DISK: &str = "/dev/disk/by-id/coreos-boot-disk";

/// Link to a partition of that disk.
const USR: &str = "/run/corebox/usr";

/// Time limit for a device to appear, and the interval of the looks.
const DEVICE_DEADLINE: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Findings of `blkid`, such as `TYPE`. They are empty only if it has read the device and found nothing.
pub(super) type Signatures = BTreeMap<String, String>;

#[derive(Debug)]
pub(super) struct Disk {
    /// Name in the config.
    pub(super) name: String,
    /// Name without links.
    pub(super) node: String,
    /// Table after the edits.
    pub(super) table: Table,
    pub(super) edits: Vec<TableEdit>,
    pub(super) is_wiped: bool,
    has_table: bool,
}

impl Disk {
    /// Returns the boot disk as it is, if the system has one.
    pub(super) async fn of_boot(target: &Target) -> Result<Option<Self>, IgnitionError> {
        let Some(device) = boot_node(target) else { return Ok(None) };
        Self::plan(target, &Wanted { device, ..Wanted::default() }).await.map(Some)
    }

    pub(super) async fn plan(target: &Target, wanted: &Wanted) -> Result<Self, IgnitionError> {
        let boot = boot_node(target);
        let node = wait_for(
            boot.as_deref().filter(|_| wanted.device == BOOT_DISK).unwrap_or(&wanted.device),
        )
        .await?;
        let is_boot_disk = boot.as_ref() == Some(&node);
        if block(&node).join("partition").exists() {
            return refuse("it is a partition, and cannot have a table");
        }
        if is_boot_disk && wanted.wipe_table {
            return refuse("the system runs from it, so `wipeTable` cannot be set");
        }
        let sector_bytes = number(&node, "queue/logical_block_size")?;
        let mut table = Table {
            sector_bytes,
            sectors: bytes_of(&node)? / sector_bytes,
            is_boot_disk,
            partitions: Vec::new(),
        };
        let found = signatures(target, &node, None).await?;
        let has_table = found.get("PTTYPE").is_some_and(|kind| kind == "gpt") && !wanted.wipe_table;
        if has_table {
            table.partitions = partitions(&target.run(&["sfdisk", "--json", &node], "").await?)?;
        } else if wanted.wipe_table {
            check_unused(&node)?;
        } else if let Some(kind) =
            found.get("TYPE").or(found.get("PTTYPE")).filter(|_| !wanted.partitions.is_empty())
        {
            return refuse(format!("it has `{kind}` and no GPT, and `wipeTable` is not set"));
        }
        let edits = table.change(&wanted.partitions).or_else(refuse)?;
        let is_wiped = wanted.wipe_table && (found.contains_key("PTTYPE") || !edits.is_empty());
        let disk = Self { name: wanted.device.clone(), node, table, edits, is_wiped, has_table };
        for edit in &disk.edits {
            if let TableEdit::Delete(number) = edit {
                check_unused(&disk.node_of(*number))?;
            }
        }
        Ok(disk)
    }

    pub(super) fn node_of(&self, number: u32) -> String {
        let joint = if self.node.ends_with(|it: char| it.is_ascii_digit()) { "p" } else { "" };
        format!("{}{joint}{number}", self.node)
    }

    /// Returns the partition that will have a name.
    pub(super) fn partition(&self, device: &str) -> Option<&Partition> {
        self.table.partitions.iter().find(|it| {
            let label = it.name.replace(' ', "\\x20");
            let by_uuid = format!("/dev/disk/by-partuuid/{}", it.uuid.to_ascii_lowercase());
            [
                format!("/dev/disk/by-partlabel/{label}"),
                by_uuid,
                format!("{}-part{}", self.name, it.number),
                self.node_of(it.number),
            ]
            .iter()
            .any(|name| name == device)
        })
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let (node, per_mib) = (&self.node, MIB / self.table.sector_bytes);
        let edits = self.edits.iter().map(|edit| match edit {
            TableEdit::Delete(number) => format!("delete partition {number} of {node}"),
            TableEdit::Grow(it) => {
                format!("grow partition {} of {node} to {} MiB", it.number, it.size / per_mib)
            }
            TableEdit::Create(Partition { number, name, start, size, .. }) => {
                format!(
                    "create partition {number} `{name}` of {node}: {} MiB from {} MiB",
                    size / per_mib,
                    start / per_mib
                )
            }
        });
        self.is_wiped
            .then(|| format!("give {node} a new, empty partition table"))
            .into_iter()
            .chain(edits)
            .collect()
    }

    pub(super) async fn execute(&self, target: &Target) -> Result<(), IgnitionError> {
        let node = &*self.node;
        if self.is_wiped {
            target.run(&["wipefs", "--all", "--force", node], "").await?;
            target.call(&["partx", "--delete", node], "").await?;
        }
        if self.edits.is_empty() {
            return Ok(());
        }
        // Data at the place of a new partition stays: it may be a file system that is to be kept.
        let sfdisk = [
            "sfdisk",
            "--quiet",
            "--lock",
            "--no-reread",
            "--no-tell-kernel",
            "--wipe=never",
            "--wipe-partitions=never",
        ];
        if !self.has_table {
            target.run(&[&sfdisk[..], &[node]].concat(), "label: gpt\n").await?;
        }
        for edit in &self.edits {
            match edit {
                TableEdit::Delete(number) => {
                    target
                        .run(&[&sfdisk[..], &["--delete", node, &number.to_string()]].concat(), "")
                        .await
                }
                TableEdit::Grow(it) | TableEdit::Create(it) => {
                    target
                        .run(
                            &[&sfdisk[..], &["-N", &it.number.to_string(), node]].concat(),
                            &script(it),
                        )
                        .await
                }
            }?;
        }
        target.run(&["partx", "--update", node], "").await?;
        // udev reads the table once more, and the partitions vanish meanwhile. Without udev there is no such program.
        target.call(&["udevadm", "settle", "--timeout=30"], "").await.ok();
        Ok(())
    }
}

/// Returns the line of `sfdisk` for a partition.
fn script(it: &Partition) -> String {
    let escaped = |byte: u8| {
        if byte.is_ascii_alphanumeric() {
            char::from(byte).to_string()
        } else {
            format!("\\x{byte:02x}")
        }
    };
    let name: String = it.name.bytes().map(escaped).collect();
    let given = [("name", name), ("uuid", it.uuid.clone()), ("type", it.kind.clone())];
    let given: Vec<_> = given
        .iter()
        .filter(|it| !it.1.is_empty())
        .map(|(key, value)| format!(", {key}=\"{value}\""))
        .collect();
    format!("start={}, size={}{}\n", it.start, it.size, given.concat())
}

fn partitions(json: &str) -> Result<Vec<Partition>, IgnitionError> {
    // A remark about the table may come first.
    let json = &json[json.find('{').unwrap_or_default()..];
    let list = serde_json::from_str::<Value>(json)
        .and_then(|it| Option::<Vec<Partition>>::deserialize(&it["partitiontable"]["partitions"]));
    let mut list = list
        .or_else(|error| refuse(format!("`sfdisk` gives no table: {error}")))?
        .unwrap_or_default();
    for it in &mut list {
        it.number = it
            .node
            .rsplit(|it: char| !it.is_ascii_digit())
            .next()
            .and_then(|it| it.parse().ok())
            .unwrap_or_default();
    }
    Ok(list)
}

fn boot_node(target: &Target) -> Option<String> {
    let partition = block(fs::canonicalize(target.at(USR)).ok()?.to_str()?).canonicalize().ok()?;
    Some(format!("/dev/{}", partition.parent()?.file_name()?.to_str()?))
}

fn number(node: &str, name: &str) -> Result<u64, IgnitionError> {
    let path = block(node).join(name);
    let text = fs::read_to_string(&path).map_err(failed("read", &path))?;
    text.trim().parse().ok().filter(|it| *it > 0).map_or_else(|| refuse("it has no medium"), Ok)
}

pub(super) fn bytes_of(node: &str) -> Result<u64, IgnitionError> {
    // The kernel counts in 512 bytes for all devices.
    Ok(number(node, "size")? * 512)
}

/// Waits for a block device, and returns its name without links.
pub(super) async fn wait_for(device: &str) -> Result<String, IgnitionError> {
    let until = Instant::now() + DEVICE_DEADLINE;
    loop {
        match fs::canonicalize(device) {
            Ok(node) if node.metadata().is_ok_and(|it| it.file_type().is_block_device()) => {
                return Ok(node.to_string_lossy().into());
            }
            Ok(_) => return refuse("it is not a block device"),
            Err(_) if Instant::now() >= until => {
                return refuse(format!(
                    "it has not appeared within {}s",
                    DEVICE_DEADLINE.as_secs()
                ));
            }
            Err(_) => sleep(LOOK_EVERY).await,
        }
    }
}

/// Refuses a device that is mounted, or that has a mounted partition.
pub(super) fn check_unused(node: &str) -> Result<(), IgnitionError> {
    match OpenOptions::new().read(true).custom_flags(OFlags::EXCL.bits().cast_signed()).open(node) {
        Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => {
            refuse(format!("`{node}` is in use"))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Looks at a device, or at a part of it that is given by its start and length in bytes.
pub(super) async fn signatures(
    target: &Target,
    node: &str,
    part: Option<(u64, u64)>,
) -> Result<Signatures, IgnitionError> {
    // `blkid` has one exit code for a device without signatures and for one that it cannot read.
    let readable = File::open(node)
        .and_then(|it| it.read_exact_at(&mut [0; 4096], part.unwrap_or_default().0));
    readable.map_err(failed("read", node.as_ref()))?;
    let mut words = ["blkid", "--probe", "--output=udev", node].map(str::to_owned).to_vec();
    words.extend(
        part.into_iter()
            .flat_map(|(start, bytes)| [format!("--offset={start}"), format!("--size={bytes}")]),
    );
    let ended = target.call(&words, "").await?;
    let text = String::from_utf8_lossy(&ended.output);
    let named = |(key, value): (&str, &str)| match key {
        "ID_FS_TYPE" | "ID_FS_AMBIVALENT" => Some(("TYPE".to_owned(), value.to_owned())),
        "ID_FS_LABEL_ENC" => Some(("LABEL".to_owned(), unescaped(value))),
        "ID_FS_UUID" => Some(("UUID".to_owned(), value.to_owned())),
        "ID_PART_TABLE_TYPE" => Some(("PTTYPE".to_owned(), value.to_owned())),
        _ => None,
    };
    let mut found: Signatures =
        text.lines().filter_map(|line| named(line.split_once('=')?)).collect();
    match ended.code {
        Some(0 | 2) if ended.errors.is_empty() => {}
        Some(8) => drop(found.insert("TYPE".to_owned(), "several file systems".to_owned())),
        Some(_) | None => {
            return refuse(format!(
                "`blkid` cannot read `{node}`: {}",
                String::from_utf8_lossy(&ended.errors).trim()
            ));
        }
    }
    Ok(found)
}

/// Reads the `\x20` of udev.
fn unescaped(text: &str) -> String {
    percent_encoding::percent_decode_str(&text.replace('%', "%25").replace("\\x", "%"))
        .decode_utf8_lossy()
        .into()
}
