//! The entry of a new disk in the boot menu of a UEFI firmware (UEFI specification, 3.1.3 and 10.3).

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::Path;

use base::board::Board;
use base::image::Uuid;
use base::image::gpt::{Partition, in_table_order};

/// Directory with the variables of the firmware. A machine with a BIOS has none.
pub const VARIABLES: &str = "/sys/firmware/efi/efivars";
/// Vendor of the standard variables.
const GLOBAL: &str = "8be4df61-93ca-11d2-aa0d-00e098032b8c";
/// Attributes of a variable that lasts, and that firmware and system can read.
const LASTING: [u8; 4] = [7, 0, 0, 0];
/// Beginning of the node of a device path that names a network card.
const CARD_NODE: [u8; 4] = [3, 11, 37, 0];
const SECTOR_BYTES: u64 = 512;

/// Adds an entry for an EFI system partition, in the place of those for the `erased` partitions.
pub fn add_boot_entry(variables: &Path, esp: &Partition, erased: &[Uuid]) -> io::Result<()> {
    let path = |name: &str| variables.join(format!("{name}-{GLOBAL}"));
    let entry_path = |number: u16| path(&format!("Boot{number:04X}"));
    let value = |path: &Path| Some(std::fs::read(path).ok()?.get(LASTING.len()..)?.to_vec());

    let order = value(&path("BootOrder")).unwrap_or_default();
    let order: Vec<_> =
        order.as_chunks::<2>().0.iter().map(|it| u16::from_le_bytes([it[0], it[1]])).collect();
    let entries = order.iter().filter_map(|it| Some((*it, value(&entry_path(*it))?))).collect();
    let free = (0..u16::MAX).find(|it| !order.contains(it) && !entry_path(*it).exists());
    let own = free.ok_or(io::ErrorKind::StorageFull)?;
    let new = ordered(&order, &entries, erased, own);

    write(&entry_path(own), &entry(esp))?;
    write(&path("BootOrder"), &new.iter().flat_map(|it| it.to_le_bytes()).collect::<Vec<_>>())?;
    for old in order.into_iter().filter(|number| !new.contains(number)) {
        // Outside of the order, it only takes room.
        std::fs::remove_file(entry_path(old)).ok();
    }
    Ok(())
}

/// The kernel takes a variable in one write.
fn write(path: &Path, value: &[u8]) -> io::Result<()> {
    let mut file = std::fs::File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(&[&LASTING, value].concat())
}

/// Returns the boot order with a new entry. A network boot stays first, since rescue systems depend on it.
fn ordered(order: &[u16], entries: &BTreeMap<u16, Vec<u8>>, erased: &[Uuid], own: u16) -> Vec<u16> {
    let has = |number: &u16, part: &[u8]| {
        entries.get(number).is_some_and(|entry| entry.windows(part.len()).any(|at| at == part))
    };
    let is_erased = |number: &u16| erased.iter().any(|it| has(number, &in_table_order(*it)));
    let is_network = |number: &&u16| {
        let names = ["PXE", "Network"].map(|name| utf16(name).collect::<Vec<_>>());
        has(number, &CARD_NODE) || names.iter().any(|name| has(number, name))
    };

    let after_network = || order.iter().take_while(is_network).count();
    let at = order.iter().position(is_erased).unwrap_or_else(after_network);
    let mut new: Vec<_> = order.iter().copied().filter(|number| !is_erased(number)).collect();
    new.insert(at, own);
    new
}

fn entry(esp: &Partition) -> Vec<u8> {
    let text = |text: &str| utf16(text).chain([0, 0]).collect::<Vec<_>>();
    let length = |bytes: usize| u16::try_from(bytes).unwrap_or(u16::MAX).to_le_bytes();
    let loader = format!(r"\EFI\systemd\systemd-boot{}.efi", Board::OWN.uefi_name());
    let (place, file) = (esp.bytes(SECTOR_BYTES), text(&loader));

    let path = [
        &[4, 1, 42, 0][..], // a partition
        &esp.number.to_le_bytes(),
        &(place.start / SECTOR_BYTES).to_le_bytes(),
        &((place.end - place.start) / SECTOR_BYTES).to_le_bytes(),
        &in_table_order(esp.uuid),
        &[2, 2], // of a GPT, with a UUID
        &[4, 4], // a file
        &length(4 + file.len()),
        &file,
        &[0x7f, 0xff, 4, 0], // the end
    ]
    .concat();
    let active = [1, 0, 0, 0];
    [&active[..], &length(path.len()), &text("CoreBox"), &path].concat()
}

fn utf16(text: &str) -> impl Iterator<Item = u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::image::gpt::example;

    #[test]
    fn new_entry_takes_the_place_of_the_old_system() {
        let [old, other] = [1, 2].map(|byte| Uuid([byte; 16]));
        let disk = |uuid| entry(&example(uuid));
        let entries = [(0, CARD_NODE.to_vec()), (1, disk(other)), (2, disk(old)), (3, disk(old))];
        let with_own = |order: &[u16]| ordered(order, &entries.clone().into(), &[old], 9);

        assert_eq!(with_own(&[0, 1, 2, 3]), [0, 1, 9]);
        assert_eq!(with_own(&[2, 0, 1]), [9, 0, 1]);
        assert_eq!(with_own(&[0, 1]), [0, 9, 1]);
        assert_eq!(with_own(&[]), [9]);
    }
}
