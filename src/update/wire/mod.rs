//! Formats of updates that other programs or later versions read. Pure: bytes in, values out.

pub mod age;
pub mod boot_files;
pub mod crau;
pub mod feed;
pub mod fleet_lock;
pub mod hash_tree;
pub mod kernel_name;
pub mod locksmith;
pub mod omaha;
pub mod payload;
pub mod reboot_windows;
pub mod rollout;
pub mod update_bus;
