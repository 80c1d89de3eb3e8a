//! Marks and names by which the units of a stack are known.

use crate::wire::UnitName;
use crate::wire::names::short_name;

pub use rpc::wire::masks::STACK_KEY;

/// Key of `[Unit]` for a service whose old instance stops before the new one starts. An older daemon would refuse it in
/// `[X-Service]`.
pub const STOP_FIRST_KEY: &str = "X-StopFirst";

/// Name of an instance's container, and of its directory below `/run`.
pub const CONTAINER: &str = "%p-%i";

/// Command before and after each run of a container, which must not outlive its unit.
pub const REMOVAL: &str = "-/usr/bin/docker rm -f %p-%i";

/// Directory below `/run` that has one with the secrets of each unit.
pub const SECRETS_FOLDER: &str = "fleet/secrets";

/// Start of the name of a job that prepares a deploy. The service and the stack follow.
pub const HELPER_PREFIX: &str = "pull.";

/// Query parameter that limits a list of units or services to those [named after](is_named_after) a stack.
pub const STACK: &str = "stack";

/// Returns `true` for a job that prepares a deploy, and is then removed.
pub fn is_helper(service: &UnitName) -> bool {
    service.prefix().strip_prefix(HELPER_PREFIX).is_some_and(|rest| rest.contains('.'))
}

/// Returns the key that a service has in its Compose file: `web` for `web.shop@.service`.
pub fn service_key(unit: &str) -> &str {
    let name = short_name(unit);
    name.rsplit_once('.').map_or(name, |(key, _)| key)
}

/// Returns the stack to which a unit belongs by its name: `shop` for `web.shop@1.service`, and for `shop`.
pub fn stack_in_name(unit: &str) -> &str {
    let service = short_name(unit).split('@').next().unwrap_or_default();
    service.rsplit('.').next().unwrap_or_default()
}

/// Returns `true` if a unit has the name of one of a stack. Only its [`STACK_KEY`] proves that it is one.
pub fn is_named_after(unit: &str, stack: &str) -> bool {
    stack_in_name(unit).eq_ignore_ascii_case(stack)
}
