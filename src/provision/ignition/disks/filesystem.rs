//! Decides whether a file system is kept, created or refused, and creates it.

use std::fs::{self, File};
use std::path::Path;

use super::disk::{Disk, Signatures, bytes_of, check_unused, signatures, wait_for};
use super::table::{ROOT, TableEdit};
use crate::ignition::error::{IgnitionError, refuse};
use crate::ignition::mounts::Mount;
use crate::ignition::staging::{STATE, Staging};
use crate::ignition::tree::{Folders, Tree};
use crate::ignition::{Target, valued};
use crate::wire::ignition::config::Filesystem;
use base::durable_file::{Attributes, replace};
use base::file_error::failed;
use base::random::Random;

/// File with the UUID of a file system that is being made. One that has it is not whole.
const UNFINISHED: &str = "formatting";

/// Largest file on which `mkfs` is tried, in bytes. It has no blocks.
const TRIAL_BYTES_MAX: u64 = 1 << 40;

/// Erasure of a device, and the new file system.
#[derive(Debug)]
pub(super) struct Formatting {
    pub(super) wanted: Filesystem,
    node: String,
    uuid: String,
    /// Type of the present content.
    erases: Option<String>,
}

impl std::fmt::Display for Formatting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let erases =
            self.erases.as_ref().map(|old| format!(", which erases its {old}")).unwrap_or_default();
        write!(f, "format {} as {}{erases}", self.node, self.wanted.format)
    }
}

/// Returns `true` if an entry asks for nothing, or for ROOT or OEM as they are. `system` is the label of its
/// partition, once that is known.
pub(super) fn is_done(it: &Filesystem, system: Option<&str>) -> Result<bool, IgnitionError> {
    let named = ["/dev/disk/by-label/", "/dev/disk/by-partlabel/"]
        .iter()
        .find_map(|folder| it.device.strip_prefix(folder));
    let is_root = |label: &str| label.eq_ignore_ascii_case(ROOT);
    match system.or(named) {
        _ if it.format.is_empty() => Ok(true),
        Some("OEM") => Ok(true),
        Some(label)
            if is_root(label)
                && it.format == "ext4"
                && it.uuid.is_empty()
                && (it.label.is_empty() || is_root(&it.label)) =>
        {
            Ok(true)
        }
        Some(label) if is_root(label) => {
            Err(IgnitionError::Unsupported("a ROOT other than the present ext4".to_owned()))
        }
        _ if is_root(&it.label) || it.path == "/" => {
            Err(IgnitionError::Unsupported("ROOT on another device".to_owned()))
        }
        _ if it.format == "btrfs" => Err(IgnitionError::Unsupported("btrfs".to_owned())),
        Some(_) | None => Ok(false),
    }
}

/// Returns `true` if the present content stays, and an error if it may neither stay nor go. Pure.
fn is_kept(it: &Filesystem, found: &Signatures, unfinished: &str) -> Result<bool, IgnitionError> {
    let own = |key| found.get(key).map_or("", String::as_str);
    let kind = if own("TYPE").is_empty() { own("PTTYPE") } else { own("TYPE") };
    let is_unfinished = !unfinished.is_empty() && digits(own("UUID")) == digits(unfinished);
    if it.wipe_filesystem || kind.is_empty() || is_unfinished {
        return Ok(false);
    }
    let difference = if kind != it.format {
        format!("it has `{kind}`")
    } else if !it.label.is_empty() && it.label != own("LABEL") {
        format!("its label is `{}`", own("LABEL"))
    } else if !it.uuid.is_empty() && digits(&it.uuid) != digits(own("UUID")) {
        format!("its UUID is {}", own("UUID"))
    } else {
        return Ok(true);
    };
    refuse(format!("{difference}, and `wipeFilesystem` is not set"))
}

fn digits(uuid: &str) -> String {
    uuid.replace('-', "").to_ascii_lowercase()
}

/// Returns the device of an entry, its formatting and its mount, or `None` if there is nothing to do.
pub(super) async fn decide(
    target: &Target,
    it: &Filesystem,
    disks: &[Disk],
    staging: &Staging,
) -> Result<Option<(String, Option<Formatting>, Option<Mount>)>, IgnitionError> {
    let planned = |name: &str| disks.iter().find_map(|disk| Some((disk, disk.partition(name)?)));
    let node = match planned(&it.device) {
        Some((disk, partition)) => disk.node_of(partition.number),
        None => wait_for(&it.device).await?,
    };
    let (mut found, bytes, is_there) = if let Some((disk, partition)) = planned(&node) {
        if disk.table.is_system(partition) {
            return if is_done(it, Some(&partition.name))? {
                Ok(None)
            } else {
                refuse(format!("it is `{}` of the system", partition.name))
            };
        }
        let (start, bytes) =
            (partition.start * disk.table.sector_bytes, partition.size * disk.table.sector_bytes);
        let is_new = disk
            .edits
            .iter()
            .any(|edit| matches!(edit, TableEdit::Create(new) if new.number == partition.number));
        (signatures(target, &disk.node, Some((start, bytes))).await?, bytes, !is_new)
    } else if disks.iter().any(|disk| disk.node == node && !disk.table.partitions.is_empty()) {
        return refuse("it has partitions; name one of them");
    } else if disks.iter().any(|disk| {
        node.strip_prefix(disk.node_of(0).trim_end_matches('0'))
            .is_some_and(|it| it.parse::<u32>().is_ok())
    }) {
        return refuse("the config deletes this partition");
    } else {
        (signatures(target, &node, None).await?, bytes_of(&node)?, true)
    };
    if disks.iter().any(|disk| disk.node == node && disk.is_wiped) {
        found.clear();
    }
    let unfinished =
        fs::read_to_string(target.root.join(STATE).join(UNFINISHED)).unwrap_or_default();
    let is_kept = is_kept(it, &found, &unfinished)?;
    let uuid = if is_kept { found.remove("UUID").unwrap_or_default() } else { new_uuid(it) };
    let erases = found.remove("TYPE").or(found.remove("PTTYPE"));
    let formatting = (!is_kept).then(|| Formatting {
        wanted: it.clone(),
        node: node.clone(),
        uuid: uuid.clone(),
        erases,
    });
    if let Some(formatting) = &formatting {
        check_unused(&node)?;
        formatting.try_out(target, bytes, staging).await?;
    }
    let mut mount = None;
    if !it.path.is_empty() && !["swap", "none"].contains(&&*it.format) {
        let path = Tree::new(&target.root, &Folders::new(), staging).follow(&it.path)?;
        if ["/etc", "/usr"].iter().any(|top| path == Path::new(top)) {
            return refuse(format!("`{}` belongs to the system", it.path));
        }
        // A mount of the running system cannot be opened a second time for reading only.
        let is_there = is_kept && is_there && check_unused(&node).is_ok();
        let (device, format, options) = (node.clone(), it.format.clone(), it.mount_options.clone());
        mount =
            Some(Mount { path, device, uuid, format, options, is_there, is_of_this_boot: true });
    }
    Ok(Some((node, formatting, mount)))
}

/// Returns the UUID of a new file system, as `blkid` writes it.
fn new_uuid(it: &Filesystem) -> String {
    let digits = if it.uuid.is_empty() { Random::from_system().hex(32) } else { digits(&it.uuid) };
    let lengths: &[usize] = if it.format == "vfat" { &[4, 4] } else { &[8, 4, 4, 4, 12] };
    let mut rest = digits.chars();
    let uuid = lengths
        .iter()
        .map(|length| rest.by_ref().take(*length).collect::<String>())
        .collect::<Vec<_>>()
        .join("-");
    if it.format == "vfat" { uuid.to_ascii_uppercase() } else { uuid }
}

impl Formatting {
    /// Returns the command without its device. It is empty for the format `none`.
    fn command(&self) -> Vec<String> {
        let (uuid, label) = (&*self.uuid, &*self.wanted.label);
        let (of_xfs, of_fat) = (format!("uuid={uuid}"), digits(uuid));
        let (program, options) = match &*self.wanted.format {
            "ext4" => (["mkfs.ext4", "-Fq"], [("-U", uuid), ("-L", label)]),
            "xfs" => (["mkfs.xfs", "-fq"], [("-m", &*of_xfs), ("-L", label)]),
            "vfat" => (["mkfs.fat", "-I"], [("-i", &*of_fat), ("-n", label)]),
            "swap" => (["mkswap", "-f"], [("-U", uuid), ("-L", label)]),
            _ => return Vec::new(),
        };
        program
            .into_iter()
            .chain(valued(&options))
            .map(str::to_owned)
            .chain(self.wanted.options.clone())
            .collect()
    }

    /// Lets `mkfs` judge the options and the size, on a file.
    async fn try_out(
        &self,
        target: &Target,
        bytes: u64,
        staging: &Staging,
    ) -> Result<(), IgnitionError> {
        let (mut words, path) = (self.command(), staging.name_for(Path::new("/")));
        if words.is_empty() {
            return Ok(());
        }
        // FAT has no dry run, and would write its tables.
        let bytes = bytes.min(if self.wanted.format == "vfat" { 1 << 30 } else { TRIAL_BYTES_MAX });
        File::create(&path).and_then(|it| it.set_len(bytes)).map_err(failed("create", &path))?;
        words.extend(
            [("ext4", "-n"), ("xfs", "-N")]
                .iter()
                .filter(|it| it.0 == self.wanted.format)
                .map(|it| it.1.to_owned()),
        );
        words.push(path.to_string_lossy().into());
        let tried = target.run(&words, "").await;
        fs::remove_file(&path).ok();
        tried.map(drop)
    }

    pub(super) async fn execute(
        &self,
        target: &Target,
        staging: &Staging,
    ) -> Result<(), IgnitionError> {
        let (node, mark) = (wait_for(&self.node).await?, staging.state.join(UNFINISHED));
        target.run(&["wipefs", "--all", "--force", &node], "").await?;
        let mut words = self.command();
        if words.is_empty() {
            return Ok(());
        }
        replace(&mark, self.uuid.as_bytes(), Attributes::default())?;
        words.push(node.clone());
        target.run(&words, "").await?;
        File::open(&node).and_then(|it| it.sync_all()).map_err(failed("sync", node.as_ref()))?;
        let removed = fs::remove_file(&mark).and_then(|()| File::open(&staging.state)?.sync_all());
        Ok(removed.map_err(failed("remove", &mark))?)
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::json;

    use super::*;

    #[test]
    fn content_is_erased_only_if_asked_for_or_unfinished() {
        let found = [("TYPE", "ext4"), ("LABEL", "a"), ("UUID", "ab-cd")]
            .map(|(key, value)| (key.to_owned(), value.to_owned()));
        let of = |wanted, found: &[(String, String)], unfinished| {
            let found = found.iter().cloned().collect();
            is_kept(&Filesystem::deserialize(wanted).unwrap(), &found, unfinished)
                .map_err(|error| error.to_string())
        };
        assert_eq!(
            of(json!({"format": "ext4", "label": "a", "uuid": "ABCD"}), &found, "other"),
            Ok(true)
        );
        assert_eq!(of(json!({"format": "ext4"}), &found, "ab-cd"), Ok(false));
        assert_eq!(of(json!({"format": "ext4"}), &[], ""), Ok(false));
        assert_eq!(of(json!({"format": "xfs", "wipeFilesystem": true}), &found, ""), Ok(false));
        for (wanted, why) in [
            (json!({"format": "xfs"}), "it has `ext4`"),
            (json!({"format": "none"}), "it has `ext4`"),
            (json!({"format": "ext4", "label": "b"}), "its label is `a`"),
            (json!({"format": "ext4", "uuid": "ef"}), "its UUID is ab-cd"),
        ] {
            assert_eq!(
                of(wanted, &found, ""),
                Err(format!("{why}, and `wipeFilesystem` is not set"))
            );
        }
        assert!(
            of(json!({"format": "ext4"}), &[("PTTYPE".to_owned(), "dos".to_owned())], "").is_err()
        );
    }
}
