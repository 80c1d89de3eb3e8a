//! The keys and the port by which machines back up and move data. `docs/formats/backups.md` describes them.

/// Port on which each machine with the secret serves its backups.
pub const PORT: u16 = 2384;

/// Directory of the orders, by machine id and stack.
pub const ORDERS: &str = "/_corebox/backups/orders";
/// Directory of their answers. A worker may write those to its own orders.
pub const ANSWERS: &str = "/_corebox/backups/answers";

/// File in which a member says which built image it cannot complete, for its report.
pub const IMAGE_PROBLEM: &str = "/run/corebox-backup/image-problem";
