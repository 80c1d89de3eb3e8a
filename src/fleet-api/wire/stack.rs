//! Marks and names by which the units of a stack are known.

use crate::wire::UnitName;
use crate::wire::names::short_name;

pub use rpc::wire::masks::STACK_KEY;

/// Key of `[Unit]` for a service whose old instance stops before the new one starts. An older daemon would refuse it in
/// `[X-Service]`.
pub const STOP_FIRST_KEY: &str = "X-StopFirst";

/// Name of an instance's container, and of its directory below `/run`.
pub const CONTAINER: &str = "%p-%i";

/// Directory below `/run` that has one with the secrets of each unit.
pub const SECRETS_FOLDER: &str = "fleet/secrets";

/// Start of the name of a job that prepares a deploy. The service and the stack follow.
pub const HELPER_PREFIX: &str = "pull.";

/// Returns `true` for a job that prepares a deploy, and is then removed.
pub fn is_helper(service: &UnitName) -> bool {
    service.prefix().strip_prefix(HELPER_PREFIX).is_some_and(|rest| rest.contains('.'))
}

/// Returns the key that a service has in its Compose file: `web` for `web.shop@.service`.
pub fn service_key(unit: &str) -> &str {
    let name = short_name(unit);
    name.rsplit_once('.').map_or(name, |(key, _)| key)
}
