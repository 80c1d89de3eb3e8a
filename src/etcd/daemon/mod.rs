//! Daemon of a member: its settings, its data directory, and its way into a cluster.
//!
//! ```text
//!  config ─▶ data_dir ─▶ bootstrap (static, discovery, or joining) ─▶ run: Member, peer port, client port
//!                      └▶ healing: waits for a place, and runs the member again after each loss of it
//! ```

pub mod backup;
pub mod bootstrap;
pub mod config;
pub mod config_error;
pub mod config_file;
pub mod corruption;
pub mod data_dir;
pub mod discovery;
pub mod discovery_v3;
pub mod existing_cluster;
pub mod flag;
pub mod full_disk;
pub mod healing;
pub mod log_folder;
mod new_data_dir;
pub mod old_addresses;
mod own_entry;
pub mod restore;
pub mod run;
pub mod run_error;
pub mod security;
pub mod spare_inodes;
pub mod srv_members;
pub mod stock_data;
mod supported_flags;
mod trial;
pub mod unsupported_flags;
pub mod users;
