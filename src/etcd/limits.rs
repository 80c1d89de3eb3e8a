//! Limits of the store, each with its unit and reason.

/// Largest value of `--max-request-bytes`. A write is one entry of the log, and holds up all others.
pub const REQUEST_BYTES_SET_MAX: usize = 32 << 20;

/// Longest message between members, in bytes. The largest is the manifest of a checkpoint, which
/// contains all v2 keys.
pub const PEER_FRAME_BYTES_MAX: usize = 512 << 20;

/// Size in bytes at which a batch of commands is complete, so that one sync and one message stay short.
/// The last command may exceed it.
pub const BATCH_BYTES_MAX: usize = 1 << 20;

/// Length of the queues for proposals and for linearizable reads: about one second at full speed. A
/// further proposal is refused, a further read waits.
pub const PROPOSALS_MAX: usize = 16_384;

/// Default quota of the v3 keys, in bytes: that of etcd.
pub const QUOTA_BYTES: u64 = 2 << 30;

/// Largest quota of the v3 keys without a warning, in bytes: that of etcd. The index of the keys is in
/// memory, and a new member receives all of them.
pub const QUOTA_BYTES_SUGGESTED_MAX: u64 = 8 << 30;

/// Largest number of leases that one batch revokes: as many as etcd revokes in a second.
pub const LEASES_REVOKED_MAX: usize = 1_000;

/// Largest number of operations in each list of a v3 transaction, and of its comparisons: the default
/// of etcd's `--max-txn-ops`.
pub const TXN_OPS_MAX: usize = 128;

/// Bytes of keys in one message of a streamed range. Only one message is in memory at a time.
pub const RANGE_PART_BYTES: u64 = 512 << 10;

/// Total size of the responses that are buffered for slow readers, in bytes. A single response may be
/// longer.
pub const SLOW_RESPONSES_BYTES_MAX: usize = 128 << 20;

/// Largest number of watches on one stream. Each takes a few hundred bytes.
pub const WATCHES_MAX: usize = 65_536;

/// Bytes of events in one response of a watch before the next watch has its turn.
pub const WATCH_BYTES_MAX: u64 = 1 << 20;

/// Number of events that are scanned for one watch before the next watch has its turn.
pub const WATCH_EVENTS_MAX: usize = 10_000;

/// Number of events that one step of a compaction examines. A step takes a fraction of a millisecond.
pub const COMPACT_EVENTS_MAX: usize = 500;

/// Number of versions that one step frees after a checkpoint. A step takes well below a millisecond.
pub const SETTLE_VERSIONS_MAX: usize = 100;

/// Default time without an answer after which a spare takes the place of a voter. A reboot is shorter.
pub const REPLACE_MEMBER_AFTER: std::time::Duration = std::time::Duration::from_mins(10);
