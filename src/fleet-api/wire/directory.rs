//! Names of the files in a cluster's directory.

/// Config of the members, with the cluster's secret.
pub const MEMBER: &str = "member.yml";
/// Config of the workers, with their token.
pub const WORKER: &str = "worker.yml";
/// The secrets before the last rotations. Backups of their time need them.
pub const FORMER_SECRETS: &str = "former-secrets";
