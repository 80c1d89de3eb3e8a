//! The disk controllers and network cards that the image drives. Its builder and the installers read these lists.

use base::board::Board;

/// Kernel modules of the controllers from which a machine can boot. The initrd has them.
const DISK_DRIVERS: &str = "virtio_blk virtio_scsi hv_storvsc vmw_pvscsi mptspi mptsas sym53c8xx xen_blkfront \
    ahci ata_piix nvme vmd aacraid hpsa megaraid_sas mpi3mr mpt3sas smartpqi sd_mod \
    mmc_block sdhci_pci sdhci_acpi usb_storage uas xhci_pci ehci_pci";

/// Those of them that the kernel for arm64 lacks.
const ONLY_AMD64: [&str; 2] = ["vmd", "vmw_pvscsi"];

/// Kernel modules of network cards.
pub const CARD_DRIVERS: &str = "virtio_net hv_netvsc mana vmxnet3 xen_netfront ena gve \
    e1000 e1000e i40e iavf ice igb igbvf igc ixgbe ixgbevf bnxt_en tg3 mlx4_core mlx4_en mlx5_core \
    r8169 8139cp 8139too atlantic r8152 cdc_ether cdc_ncm ax88179_178a";

/// Drivers between a disk and its controller.
const BETWEEN: [&str; 7] = ["sd", "sd_mod", "mmcblk", "mmc_block", "usb", "usbcore", "hub"];

/// Returns the kernel modules of the controllers from which a machine of a board can boot.
pub fn disk_drivers<'a>(board: Board) -> impl Iterator<Item = &'a str> {
    let all = DISK_DRIVERS.split_whitespace();
    all.filter(move |driver| board == Board::Amd64 || !ONLY_AMD64.contains(driver))
}

/// Returns the driver of a disk's controller if the initrd lacks it. `drivers` are those of the disk and of the devices
/// above it. A virtual disk has none.
pub fn missing_for_disk(drivers: &[String]) -> Option<&str> {
    let controller = drivers.iter().find(|driver| !BETWEEN.contains(&driver.as_str()))?;
    (!has(DISK_DRIVERS, controller)).then_some(controller)
}

/// Returns `true` if the image has this driver of a network card.
pub fn drives_card(driver: &str) -> bool {
    has(CARD_DRIVERS, driver)
}

/// A driver that is built into another kernel shows its own name, and not that of its module.
fn has(list: &str, driver: &str) -> bool {
    let module = match driver {
        "vbd" => "xen_blkfront".to_owned(),
        "vif" => "xen_netfront".to_owned(),
        other => other.replace('-', "_"),
    };
    list.split_whitespace().any(|known| known == module)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_controller_decides() {
        for (drivers, missing) in [
            ("", None),
            ("sd_mod ahci pcieport", None),
            ("sd usb-storage usb usb xhci_hcd", None),
            ("vbd", None),
            ("mmcblk sdhci-pci", None),
            ("sd_mod qla2xxx pcieport", Some("qla2xxx")),
        ] {
            let drivers: Vec<_> = drivers.split_whitespace().map(str::to_owned).collect();
            assert_eq!(missing_for_disk(&drivers), missing);
        }
    }
}
