//! The files in a cluster's directory.

/// Config of the members, with the cluster's secret.
pub const MEMBER: &str = "member.yml";
/// Config of the workers, with their token.
pub const WORKER: &str = "worker.yml";
/// The secrets before the last rotations. Backups of their time need them.
pub const FORMER_SECRETS: &str = "former-secrets";

/// Returns `true` if a file is one of these, with its secret. It is read only if it has the name of a config.
pub fn has_secret(name: &str, read: impl FnOnce() -> Option<String>) -> bool {
    let key = match name {
        MEMBER => "tls-secret:",
        WORKER => "token:",
        _ => return name == FORMER_SECRETS,
    };
    read().is_some_and(|text| text.starts_with("#cloud-config") && text.contains(key))
}
