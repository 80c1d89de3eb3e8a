//! Installations from payloads: complete, interrupted, and from damaged payloads.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

use std::assert_matches;

use super::*;
use crate::engine::slots::SlotError;
use crate::engine::slots::tests::{System, boot, installed, slots};
use crate::engine::source::{FileSource, TransferError};
use crate::wire::hash_tree::{BLOCK, HashTree, SALT, TreeBuilder};
use crate::wire::payload::key::SigningKey;
use crate::wire::payload::pack::{self, Content, Packer};
use base::disk::{Disk as _, MemoryDisk};
use base::random::Random;

pub(super) fn random(seed: u64, blocks: usize) -> Vec<u8> {
    let random = Random::seeded(seed);
    std::iter::repeat_with(|| random.next_u64().to_le_bytes())
        .flatten()
        .take(blocks * BLOCK)
        .collect()
}

/// Returns the systems 1.0.0 and 2.0.0. The second one has a changed block, and a moved program with a
/// few changed bytes.
pub(in crate::engine) fn systems() -> (System, System) {
    let (files, program) = (random(1, 700), random(2, 100));
    let old = System::of("1.0.0", [&files[..], &program].concat(), &random(3, 30)[..99_999]);
    let mut files = files;
    files[5000] ^= 1;
    let mut program = program;
    (0..program.len()).step_by(3000).for_each(|at| program[at] ^= 1);
    let usr = [&random(4, 1)[..], &files, b"new code", &program, &[0; BLOCK - 8]].concat();
    (old, System::of("2.0.0", usr, &random(3, 30)[..99_990]))
}

fn contents(system: &System) -> pack::System<'_> {
    let mut tree = TreeBuilder::new(SALT);
    tree.add(&system.kernel);
    pack::System {
        usr: Content {
            data: &system.usr,
            tree: HashTree::verify(&system.tree, &system.root).unwrap(),
        },
        kernel: Content { data: &system.kernel, tree: tree.finish() },
    }
}

pub(in crate::engine) fn keys() -> (SigningKey, TrustedKeys) {
    crate::wire::payload::key::tests::pair(1)
}

pub(in crate::engine) fn payload(new: &System, older: &[&System]) -> Vec<u8> {
    payload_for(Board::Amd64, new, older)
}

pub(in crate::engine) fn payload_for(board: Board, new: &System, older: &[&System]) -> Vec<u8> {
    let content = contents(new);
    let mut packer = Packer::new((new.version, board), &content, 3).unwrap();
    for old in older {
        packer.add_patch(&contents(old)).unwrap();
    }
    let mut payload = Vec::new();
    packer.finish(&keys().0, &mut payload).unwrap();
    payload
}

fn source(payload: &[u8]) -> FileSource {
    let disk = MemoryDisk::new(Random::seeded(1), 0);
    disk.create_folder("/d".as_ref()).unwrap();
    let file = disk.open("/d/payload".as_ref()).unwrap();
    file.write_at(0, payload).unwrap();
    FileSource::new(file)
}

/// Installs a payload, and lets the next boot try it. Returns the number of bytes that were read.
pub(super) fn update(disk: &MemoryDisk, old: &System, payload: &[u8]) -> Result<u64, InstallError> {
    let mut source = source(payload);
    update_from(disk, old, &mut source)?;
    Ok(source.read_bytes())
}

fn update_from(
    disk: &MemoryDisk,
    old: &System,
    source: &mut dyn Source,
) -> Result<(), InstallError> {
    let slots = slots(disk, old);
    let (running, slot) = (slots.running()?, slots.clear()?);
    let mut last = 0.0;
    let mut progress = |part: f64| {
        assert!(part > last && part <= 1.0, "{part} after {last}");
        last = part;
    };
    let written = install(source, &keys().1, None, &running, &slot, &mut progress)?;
    assert!(last > 0.999, "{last}");
    slot.verify(&written.root_hash, &written.kernel_sha256)?.arm(&written.version.unwrap())?;
    Ok(())
}

#[test]
fn new_system_boots_after_the_update() {
    let (old, new) = systems();
    let full = payload(&new, &[]);
    for older in [&[][..], &[&old]] {
        let disk = installed(&old);
        let payload = payload(&new, older);
        let read_bytes = update(&disk, &old, &payload).unwrap();
        assert_eq!(boot(&disk, &[&old, &new]), "2.0.0");
        // A patch has only the changed bytes. Without it, most chunks have changed blocks.
        let limit = if older.is_empty() { full.len() + (16 << 10) } else { full.len() / 50 };
        assert!(read_bytes <= limit as u64, "{read_bytes} of {}", full.len());
    }
}

#[test]
fn unchanged_chunks_are_not_read() {
    let old = System::of("1.0.0", random(1, 2000), &[]);
    let mut usr = old.usr.clone();
    usr[300 * BLOCK] ^= 1;
    let new = System::of("2.0.0", usr, &[]);
    let (disk, payload) = (installed(&old), payload(&new, &[]));
    let read_bytes = update(&disk, &old, &payload).unwrap();
    assert_eq!(boot(&disk, &[&old, &new]), "2.0.0");
    assert!(read_bytes < payload.len() as u64 / 3, "{read_bytes} of {}", payload.len());
}

/// Source that fails after a number of reads.
#[derive(Debug)]
struct Interrupted(FileSource, usize);

impl Source for Interrupted {
    fn read(&mut self, at: u64, bytes: usize) -> Result<Vec<u8>, TransferError> {
        self.1 = self.1.checked_sub(1).ok_or(TransferError::Stopped)?;
        self.0.read(at, bytes)
    }

    fn size_bytes(&self) -> Result<u64, TransferError> {
        self.0.size_bytes()
    }

    fn read_bytes(&self) -> u64 {
        self.0.read_bytes()
    }
}

#[test]
fn interrupted_update_continues() {
    let old = System::of("1.0.0", random(1, 10), &[]);
    let new = System::of("2.0.0", random(2, 3000), &[]);
    let payload = payload(&new, &[]);
    let disk = installed(&old);
    disk.open("/dev/sda4".as_ref()).unwrap().set_len(new.usr.len() as u64).unwrap();
    let mut read_bytes = 0;
    for reads in 1.. {
        let mut source = Interrupted(source(&payload), reads);
        let result = update_from(&disk, &old, &mut source);
        read_bytes += source.read_bytes();
        match result {
            Ok(()) => break,
            Err(error) => assert_eq!(error.code(), 9, "{error}"),
        }
        assert_eq!(boot(&disk, &[&old, &new]), "1.0.0");
    }
    assert_eq!(boot(&disk, &[&old, &new]), "2.0.0");
    assert!(read_bytes < 2 * payload.len() as u64, "{read_bytes} of {}", payload.len());
}

#[test]
fn damaged_payload_is_refused_wherever_it_is_read() {
    let old = System::of("1.0.0", random(1, 300), b"old");
    let new = System::of("2.0.0", random(2, 300), &random(5, 20));
    let payload = payload(&new, &[]);
    let mut codes = std::collections::BTreeSet::new();
    for at in (0..payload.len()).step_by(payload.len() / 40).chain([0, 11, 20, 100]) {
        let disk = installed(&old);
        let mut damaged = payload.clone();
        damaged[at] ^= 0x10;
        // A byte that no installation needs, such as the UUID of a hash tree, changes nothing.
        if let Err(error) = update(&disk, &old, &damaged) {
            codes.insert(error.code());
            assert_eq!(boot(&disk, &[&old, &new]), "1.0.0", "{error}");
        } else {
            assert_eq!(boot(&disk, &[&old, &new]), "2.0.0");
        }
    }
    assert_eq!(codes.into_iter().collect::<Vec<_>>(), [18, 21, 23, 29]);
    for bytes in [0, 10, 100, 5000, payload.len() / 2, payload.len() - 1] {
        let error = update(&installed(&old), &old, &payload[..bytes]).unwrap_err();
        assert!([11, 21].contains(&error.code()), "{bytes}: {error}");
    }
}

#[test]
fn damaged_running_system_is_not_copied() {
    let (old, new) = systems();
    let disk = installed(&old);
    let running = disk.open("/dev/sda2".as_ref()).unwrap();
    for block in [3, 200, 750] {
        running.write_at(block * BLOCK as u64, b"damage").unwrap();
    }
    update(&disk, &old, &payload(&new, &[&old])).unwrap();
    assert_eq!(boot(&disk, &[&old, &new]), "2.0.0");
}

#[test]
fn unsuitable_update_is_refused() {
    let (old, new) = systems();
    let refused = |new: &System| {
        let disk = installed(&old);
        update(&disk, &old, &payload(new, &[])).unwrap_err()
    };
    let large = System::of("3.0.0", random(1, 900), &[]);
    assert_eq!(
        refused(&large).to_string(),
        "the new /usr has 3686400 bytes, but its partition has 3342336"
    );
    assert_matches!(refused(&old), InstallError::Slot(SlotError::SameSystem));
    let disk = installed(&old);
    let slots = slots(&disk, &old);
    let (running, slot) = (slots.running().unwrap(), slots.clear().unwrap());
    let offer = Offer {
        version: "1.9.0".to_owned(),
        codebases: Vec::new(),
        package: String::new(),
        size_bytes: 1.try_into().unwrap(),
        sha256: crate::wire::omaha::digest::Digest([0; 32]),
        disable_payload_backoff: true,
        failures_per_url_max: 0,
    };
    let mut source = source(&payload(&new, &[]));
    let (trusted, other) = (keys().1, TrustedKeys::default());
    let mut install = |keys| {
        let installed = install(&mut source, keys, Some(&offer), &running, &slot, &mut |_| {});
        installed.unwrap_err()
    };
    assert_eq!(
        install(&trusted).to_string(),
        "the update has version 2.0.0, but the server announced 1.9.0"
    );
    assert_eq!(install(&other).code(), 18);
}
