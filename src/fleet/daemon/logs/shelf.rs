//! The copies of other machines' logs and histories on this member's disk. All calls block.
//!
//! ```text
//!   MACHINE/name, minutes/, quarters/      its name, and the spools of its history
//!   MACHINE/boot-ID/cursor, SERVICE/       the end of the copy, and a spool for each service
//! ```
//! A spool drops lines only as new ones come. So the last hour of a boot that has ended stays, until a sweep removes it.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use crate::daemon::history::archive::Archive;
use base::file_tree;
use base::free_space::{self, FreeSpace};
use base::spool::{self, Extent, Segment};
use fleet_api::wire::UnitName;
use fleet_api::wire::history::KEPT_SECONDS;
use fleet_api::wire::log_copies::{Piece, Wish};
use fleet_api::wire::logs::{Line, Origin};
use rpc::wire::trust::is_machine_id;

/// Lines of one service on one machine.
const EXTENT: Extent = Extent { bytes: 8 << 20, seconds: 3_600 };
/// Size of all copies, and their greatest part of the room that the disk has for them.
const BYTES_MAX: u64 = 512 << 20;
const ROOM_DIVISOR: u64 = 10;
/// Least size of a file on the disk.
const BLOCK_BYTES: u64 = 4_096;
/// Time between two sweeps, and the bytes after which one comes earlier.
const SWEEP_INTERVAL: Duration = Duration::from_mins(10);
const SWEEP_BYTES: u64 = BYTES_MAX / 16;
/// Most spools that one reader gets, and most histories.
const SPOOLS_MAX: usize = 64;

const BOOT: &str = "boot-";
const CURSOR: &str = "cursor";
const NAME: &str = "name";

#[derive(Debug)]
pub struct Shelf {
    directory: PathBuf,
    /// Bytes since the last sweep, and the time of that.
    written: AtomicU64,
    swept_at: Mutex<Option<Instant>>,
    /// Each writer shares it. A sweep has it alone.
    turn: RwLock<()>,
}

/// Copy of one boot of a machine.
#[derive(Debug)]
pub(super) struct Place {
    shelf: Arc<Shelf>,
    origin: Origin,
    boot: PathBuf,
    archive: Archive,
}

/// Returns the name of the spool with a unit's lines. It has a suffix such as `.service`, so it is no `..`.
pub(super) fn spool_name(unit: &str) -> Option<String> {
    let name = UnitName::parse(unit).ok()?;
    Some(name.template().unwrap_or(name).to_string())
}

fn directories(parent: &Path) -> Vec<PathBuf> {
    let mut all = base::directory::list(parent).unwrap_or_default();
    all.retain(|path| path.is_dir());
    all
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn origin_of(machine: &Path) -> Origin {
    let id = file_name(machine);
    let name = fs::read_to_string(machine.join(NAME)).ok().filter(|name| !name.is_empty());
    Origin { name: name.unwrap_or_else(|| id.clone()), id }
}

/// Removes the segments below a directory that are too old, and the directories without any. Returns the others.
fn unexpired(directory: &Path, now: u64) -> Vec<Segment> {
    spool::expire(directory, KEPT_SECONDS, now).ok();
    let mut all = spool::segments(directory);
    all.extend(directories(directory).iter().flat_map(|inner| unexpired(inner, now)));

    if all.is_empty() {
        file_tree::remove(directory).ok();
    }
    all
}

impl Shelf {
    pub fn new(directory: PathBuf) -> Arc<Self> {
        let (written, swept_at, turn) = Default::default();
        Arc::new(Self { directory, written, swept_at, turn })
    }

    /// Returns the newest spools of some units, but not those of the boots with these ids.
    pub(super) fn spools(
        &self,
        units: &[String],
        running: &BTreeSet<String>,
    ) -> Vec<(Origin, Vec<Segment>)> {
        let names: BTreeSet<_> = units.iter().filter_map(|unit| spool_name(unit)).collect();
        let has_ended = |boot: &PathBuf| {
            file_name(boot).strip_prefix(BOOT).is_some_and(|id| !running.contains(id))
        };

        let mut all = Vec::new();
        for machine in directories(&self.directory) {
            for boot in directories(&machine).into_iter().filter(has_ended) {
                let own =
                    directories(&boot).into_iter().filter(|it| names.contains(&file_name(it)));
                all.extend(own.map(|spool| (origin_of(&machine), spool::segments(&spool))));
            }
        }
        all.sort_by_key(|(_, segments)| std::cmp::Reverse(segments.last().map(|it| it.began)));
        all.truncate(SPOOLS_MAX);
        all
    }

    /// Returns the histories of the machines that do not have these ids.
    pub(crate) fn histories(&self, except: &BTreeSet<String>) -> Vec<(Origin, Archive)> {
        let others =
            directories(&self.directory).into_iter().filter(|it| !except.contains(&file_name(it)));
        others.take(SPOOLS_MAX).map(|machine| (origin_of(&machine), Archive::at(machine))).collect()
    }

    pub(super) fn needs_sweep(&self) -> bool {
        self.written.load(Relaxed) >= SWEEP_BYTES
            || self.swept_at.lock().is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL)
    }

    /// Removes what is too old at a Unix time, and what exceeds the room.
    pub(super) fn sweep(&self, now: u64) {
        let free = fs::File::open(&self.directory).and_then(FreeSpace::of);
        let free = free.map_or(u64::MAX, FreeSpace::usable_bytes);
        self.trim(now, |used| BYTES_MAX.min(free.saturating_add(used) / ROOM_DIVISOR));
    }

    /// The machine with the most bytes loses its oldest ones first, so a flood costs no other one.
    fn trim(&self, now: u64, room: impl Fn(u64) -> u64) {
        let _alone = self.turn.write();
        let size = |segment: &Segment| segment.bytes.max(BLOCK_BYTES);
        let machine = |directory: PathBuf| {
            let mut segments = unexpired(&directory, now);
            segments.sort_by_key(|segment| std::cmp::Reverse(segment.began));
            (segments.iter().map(size).sum::<u64>(), segments)
        };

        let mut machines: BinaryHeap<_> =
            directories(&self.directory).into_iter().map(machine).collect();
        let mut used: u64 = machines.iter().map(|(bytes, _)| bytes).sum();
        let room = room(used);
        while used > room
            && let Some((bytes, mut segments)) = machines.pop()
            && let Some(oldest) = segments.pop()
        {
            fs::remove_file(&oldest.path).ok();
            used -= size(&oldest);
            machines.push((bytes - size(&oldest), segments));
        }

        self.written.store(0, Relaxed);
        *self.swept_at.lock() = Some(Instant::now());
    }
}

impl Place {
    /// Returns `None` for ids that no machine and no boot has. A worker may name any boot.
    pub(super) fn new(shelf: Arc<Shelf>, origin: Origin, boot_id: &str) -> Option<Self> {
        let machine = shelf.directory.join(&origin.id);
        let is_valid = is_machine_id(&origin.id) && is_machine_id(&boot_id.replace('-', ""));
        let boot = machine.join(format!("{BOOT}{boot_id:.36}"));
        is_valid.then(|| Self { shelf, origin, boot, archive: Archive::at(machine) })
    }

    pub(super) fn wish(&self) -> Wish {
        let cursor = fs::read_to_string(self.boot.join(CURSOR)).unwrap_or_default();
        Wish { cursor, sampled_at: self.archive.last_minute() }
    }

    /// Writes some pieces at a Unix time. After a failure the machine sends them again.
    pub(super) fn put(&mut self, pieces: Vec<Piece>, now: u64) -> io::Result<()> {
        let _shared = self.shelf.turn.read();
        if free_space::is_full(&self.shelf.directory) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let (mut spools, mut end) = (BTreeMap::<_, Vec<u8>>::new(), None);
        for piece in pieces {
            match piece {
                Piece::Sample(sample) => {
                    self.shelf.written.fetch_add(self.archive.append(&sample)?, Relaxed);
                }
                Piece::Line { line, cursor } => {
                    let Some(name) = spool_name(&line.unit) else { continue };
                    let text = spools.entry(name).or_default();
                    serde_json::to_writer(
                        &mut *text,
                        &Line { origin: None, request: None, ..line },
                    )?;
                    text.push(b'\n');
                    end = Some(cursor);
                }
            }
        }

        for (name, text) in spools {
            spool::append(&self.boot.join(name), EXTENT, &text, now)?;
            self.shelf.written.fetch_add(BLOCK_BYTES.max(text.len() as u64), Relaxed);
        }
        end.map(|cursor| fs::write(self.boot.join(CURSOR), format!("{cursor:.256}")))
            .transpose()?;

        let machine = self.shelf.directory.join(&self.origin.id);
        if machine.exists() && origin_of(&machine) != self.origin {
            fs::write(machine.join(NAME), &self.origin.name)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: &str = "web@.service";
    const HOUR: u64 = 3_600;

    fn place(shelf: &Arc<Shelf>, machine: &str, boot: &str) -> Place {
        let origin = Origin { id: machine.repeat(32), name: machine.to_owned() };
        Place::new(shelf.clone(), origin, &boot.repeat(32)).unwrap()
    }

    fn log(place: &mut Place, unit: &str, text: &str, now: u64) {
        let line = Line { unit: unit.into(), text: text.into(), ..Line::default() };
        place.put(vec![Piece::Line { line, cursor: format!("at {now}") }], now).unwrap();
    }

    /// Returns the first letter of each line of `web`, by machine.
    fn kept(shelf: &Shelf, running: &[String]) -> Vec<String> {
        let spools = shelf.spools(&[WEB.into()], &running.iter().cloned().collect()).into_iter();
        let texts = spools.map(|(origin, segments)| {
            let text: Vec<_> = segments.iter().flat_map(Segment::read).collect();
            let lines = spool::lines(&text).map(|it| serde_json::from_slice::<Line>(it).unwrap());
            origin.name + ":" + &lines.map(|line| line.text[..1].to_owned()).collect::<String>()
        });
        texts.collect()
    }

    #[test]
    fn end_of_a_boot_stays_for_a_week_whatever_follows() {
        let directory = tempfile::tempdir().unwrap();
        let shelf = Shelf::new(directory.path().to_owned());
        log(&mut place(&shelf, "a", "1"), "web@1.service", "panic", HOUR);
        assert_eq!(place(&shelf, "a", "1").wish().cursor, "at 3600");

        let mut later = place(&shelf, "a", "2");
        for time in (2 * HOUR..9 * HOUR).step_by(120) {
            log(&mut later, "web@2.service", "x", time);
        }
        shelf.sweep(7 * 24 * HOUR + HOUR);
        assert_eq!(kept(&shelf, &[]), [format!("a:{}", "x".repeat(33)), "a:p".to_owned()]);
        assert_eq!(kept(&shelf, &["2".repeat(32)]), ["a:p"]);

        shelf.sweep(KEPT_SECONDS + 9 * HOUR);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn worker_fills_only_its_own_share_and_writes_nowhere_else() {
        let directory = tempfile::tempdir().unwrap();
        let shelf = Shelf::new(directory.path().join("shelf"));
        log(&mut place(&shelf, "a", "1"), "web@1.service", "old", 1);

        let mut hostile = place(&shelf, "b", "2");
        for number in 0..200 {
            log(&mut hostile, &format!("s{number}.service"), "x", 2 + number);
        }
        for unit in ["..", "../x.service", "/x.service", "..@1.service"] {
            log(&mut hostile, unit, "x", 300);
        }
        assert!(Place::new(shelf.clone(), hostile.origin, "../..").is_none());

        shelf.trim(400, |_| 10 * BLOCK_BYTES);
        assert_eq!(unexpired(directory.path(), 400).len(), 10);
        assert_eq!(
            (kept(&shelf, &[]), directories(directory.path()).len()),
            (vec!["a:o".to_owned()], 1)
        );
    }
}
