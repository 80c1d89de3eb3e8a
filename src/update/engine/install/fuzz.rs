//! Installation of arbitrary payloads, for `cargo xtask fuzz payload`.

use std::sync::LazyLock;

use super::tests::{keys, payload, random, update};
use crate::engine::slots::tests::{System, boot, installed};
use crate::wire::payload::manifest::{HEAD_BYTES, Head};
use base::disk::{DiskSnapshot, MemoryDisk};
use base::random::Random;

struct Machine {
    old: System,
    new: System,
    disk: DiskSnapshot,
}

impl Machine {
    /// Returns a disk with the old system.
    fn start(&self) -> MemoryDisk {
        let disk = MemoryDisk::new(Random::seeded(1), 0);
        disk.restore(&self.disk);
        disk
    }
}

/// Small, so that a second has many installations.
static MACHINE: LazyLock<Machine> = LazyLock::new(|| {
    let usr = random(1, 6);
    let old = System::of("1.0.0", usr.clone(), b"old");
    let new = System::of("2.0.0", [&usr[..9000], b"new", &usr[9000..12285]].concat(), b"new");
    let disk = installed(&old).snapshot();
    Machine { old, new, disk }
});

/// Returns valid payloads: one with a patch and one without.
pub fn seeds() -> [Vec<u8>; 2] {
    let Machine { old, new, .. } = &*MACHINE;
    [payload(new, &[old]), payload(new, &[])]
}

/// Installs a payload. Its manifest is signed first, so that the parsers behind the signature are reached.
///
/// # Panics
///
/// If the machine then boots anything but one of the two systems.
pub fn check(mut input: Vec<u8>) {
    sign(&mut input);
    let Machine { old, new, .. } = &*MACHINE;
    let disk = MACHINE.start();
    let expected = if update(&disk, old, &input).is_ok() { new } else { old };
    assert_eq!(boot(&disk, &[old, new]), expected.version);
}

fn sign(payload: &mut [u8]) {
    let Some((head, rest)) = payload.split_first_chunk_mut::<HEAD_BYTES>() else { return };
    let Ok(parsed) = Head::parse(head) else { return };
    let Some(manifest) = rest.get(..parsed.manifest_bytes) else { return };
    let signature = keys().0.sign(manifest);
    head[HEAD_BYTES - signature.len()..].copy_from_slice(&signature);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_payload_leaves_a_system_that_boots() {
        let random = Random::seeded(16);
        for seed in seeds() {
            assert!(update(&MACHINE.start(), &MACHINE.old, &seed).is_ok());
            for _ in 0..300 {
                let mut input = seed.clone();
                for _ in 0..=random.below(3) {
                    let at = usize::try_from(random.below(input.len() as u64)).unwrap();
                    input[at] = random.next_u64().to_le_bytes()[0];
                }
                check(input);
            }
        }
    }
}
