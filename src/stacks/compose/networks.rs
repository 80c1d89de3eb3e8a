//! The keys `networks` and `network_mode`: the containers that a service reaches.

use std::collections::BTreeMap;

use crate::compose::draft::{Context, Draft, Network};
use crate::compose::tree::{Item, Value};
use crate::compose::{Note, Notes};
use fleet_api::wire::isolation::{self, DOCKER_NETWORK, Membership};

/// Key of `[Unit]` with a network that the unit's stack does not define itself.
pub const EXTERNAL_KEY: &str = "X-External-Network";

const DEFAULT: &str = "default";
/// Options of Docker's bridge that restrict its containers when they are off.
const RESTRICTIONS: [&str; 2] =
    ["com.docker.network.bridge.enable_icc", "com.docker.network.bridge.enable_ip_masquerade"];
/// Its option for the default address of published ports.
const BINDING: &str = "com.docker.network.bridge.host_binding_ipv4";

/// Network that deployed services have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Deployed {
    /// Stacks that define it, each with `true` if it is internal there.
    pub owners: BTreeMap<String, bool>,
    /// The same for the stacks in which it is `external`.
    pub users: BTreeMap<String, bool>,
}

impl Deployed {
    /// Returns `true` if the stacks that define it, other than `stack`, make it internal. Without any, it stays as it is.
    fn is_internal_for(&self, stack: &str, is_external: bool) -> bool {
        let owners = self.owners.iter().filter(|(name, _)| *name != stack).map(|(_, it)| *it).max();
        owners.unwrap_or_else(|| {
            is_external && self.owners.values().chain(self.users.values()).any(|it| *it)
        })
    }
}

/// Returns the keys of a service's networks, each with its place.
fn keys_of(service: &Item) -> Result<BTreeMap<String, Item>, Note> {
    let mut keys = service.get("networks").map(Item::pairs).transpose()?.unwrap_or_default();
    if keys.is_empty() {
        keys.insert(DEFAULT.to_owned(), service.clone());
    }
    Ok(keys)
}

fn definition<'a>(root: &'a Item, key: &str) -> Option<&'a Item> {
    root.get("networks")?.get(key)
}

/// Returns `true` if a service has only internal networks, which needs isolation.
pub(super) fn is_closed(root: &Item, service: &Item) -> bool {
    let is_internal =
        |key: &String| definition(root, key).is_some_and(|it| it.is_on("internal") == Ok(true));
    let has_bridge = !matches!(service.text_of("network_mode"), Ok(Some("host" | "none")));
    has_bridge && keys_of(service).is_ok_and(|all| all.keys().all(is_internal))
}

/// Gives a container with a bridge its networks.
pub(super) fn join(
    draft: &mut Draft,
    context: &Context<'_>,
    service: &Item,
    notes: &mut Notes,
) -> Result<(), Note> {
    let keys = keys_of(service)?;
    for network in keys.keys().filter_map(|key| definition(context.root, key)) {
        let is_encrypted =
            network.get("driver_opts").and_then(|all| all.get("encrypted")).is_some();
        if is_encrypted || matches!(network.text_of("driver")?, Some("macvlan" | "ipvlan")) {
            return Err(network.note("a network cannot be a LAN, or have an encryption of its own"));
        }
        if !context.is_isolated && is_closed(context.root, service) {
            return Err(network.note(
                "`internal` needs an isolated stack; deploy it with `corebox deploy --isolate`",
            ));
        }
    }
    if !context.is_isolated {
        notes.warnings.extend(keys.keys().filter_map(|key| unreached(context, key)));
        return Ok(());
    }

    draft.flags.extend(["--network".to_owned(), DOCKER_NETWORK.to_owned()]);
    if service.text_of("network_mode")?.is_some_and(|mode| mode == "bridge") {
        draft.membership.networks.insert(format!("{}_bridge", context.stack));
        return Ok(());
    }
    keys.iter().try_for_each(|(key, place)| add(draft, context, (key, place), notes))
}

/// Returns the warning for a stack that is not isolated, and names a network of those that are.
fn unreached(context: &Context<'_>, key: &str) -> Option<Note> {
    let network = definition(context.root, key)?;
    context.known.networks.as_ref()?.get(network.outer_name(key).ok()??)?;
    Some(network.note("its other containers are isolated, so this stack does not reach them"))
}

fn add(
    draft: &mut Draft,
    context: &Context<'_>,
    (key, place): (&str, &Item),
    notes: &mut Notes,
) -> Result<(), Note> {
    let all = context.root.get("networks").map(Item::pairs).transpose()?.unwrap_or_default();
    let empty = place.with(Value::Null);
    let network = match all.get(key) {
        Some(network) => network,
        None if key == DEFAULT => &empty,
        None => return Err(place.note(format!("the top-level `networks` lacks `{key}`"))),
    };
    check(network, notes)?;

    let name =
        network.outer_name(key)?.map_or_else(|| format!("{}_{key}", context.stack), str::to_owned);
    if !isolation::is_network(&name) {
        return Err(
            network.note("the name of a network has up to 128 letters, digits, `-`, `_` and `.`")
        );
    }
    if ["host", "none"].contains(&&*name) {
        return Err(network.note(format!("write `network_mode: {name}` in place of this network")));
    }
    let is_external = network.get("external").is_some_and(|it| it.flag() != Ok(false));
    let known = context.known.networks.as_ref().map(|all| all.get(&name));
    if is_external && known == Some(None) {
        return Err(network.note(format!(
            "no isolated stack has the network `{name}`; deploy that stack first, or write `name: {name}` in place of `external`"
        )));
    }

    let known = known.flatten();
    if network.is_on("internal")?
        || known.is_some_and(|it| it.is_internal_for(context.stack, is_external))
    {
        draft.membership.internal.insert(name.clone());
    }
    if is_external {
        let owners =
            known.into_iter().flat_map(|it| it.owners.keys()).filter(|own| *own != context.stack);
        draft.neighbours.extend(owners.cloned());
        draft.external_networks.insert(name.clone());
    }
    draft.membership.networks.insert(name);
    Ok(())
}

/// Refuses the settings of a network that would restrict it under Compose, and warns of the others.
fn check(network: &Item, notes: &mut Notes) -> Result<(), Note> {
    for (key, item) in network.entries()? {
        match key {
            "name" | "external" | "internal" | "attachable" | "labels" => {}
            "driver" if matches!(item.text(), Ok("bridge" | "default" | "overlay")) => {}
            "driver_opts" | "ipam" | "enable_ipv4" | "enable_ipv6" => {
                let is_off = |name: &&str| item.get(name).is_some_and(|it| it.flag() != Ok(true));
                if item.get(BINDING).is_some_and(|it| it.text() != Ok("0.0.0.0")) {
                    return Err(item.note(format!(
                        "`{BINDING}` is not supported; give each of the `ports` that address"
                    )));
                }
                if let Some(name) = RESTRICTIONS.into_iter().find(is_off) {
                    return Err(item.note(format!(
                        "`{name}` is not supported; use separate or `internal` networks"
                    )));
                }
                notes.warn(item.note(
                    "it has no effect: a container has one IPv4 address, which its machine chooses",
                ));
            }
            _ => return Err(item.unsupported()),
        }
    }
    Ok(())
}

/// Returns the lines of `[X-Service]` for some networks.
pub(super) fn options(own: &Membership) -> impl Iterator<Item = (&'static str, &String)> {
    let networks = own.networks.iter().map(|name| ("Networks", name));
    networks.chain(own.internal.iter().map(|name| ("Internal", name)))
}

/// Warns of the settings by which a container of an isolated stack gets past its networks.
pub(super) fn warn_of_escapes(draft: &Draft, service: &Item, notes: &mut Notes) {
    let has = |wanted: &str| draft.flags.iter().any(|word| word.contains(wanted));
    let mut escapes = [
        ("network_mode", draft.network == Network::Host, "it is on the machine's network"),
        ("privileged", service.is_on("privileged") == Ok(true), "it is privileged"),
        ("volumes", has("/docker.sock"), "it has Docker's socket"),
    ]
    .into_iter();

    if let Some((key, _, why)) = escapes.find(|escape| escape.1) {
        notes.warn(
            service
                .get(key)
                .unwrap_or(service)
                .note(format!("{why}, so it counts as the machine, and no network confines it")),
        );
    }
    if has("host-gateway") && draft.membership.is_isolated() && !draft.has("MachinePorts") {
        notes.warn(service.get("extra_hosts").unwrap_or(service).note(
            "it reaches only the published ports of its machine; `x-service: {MachinePorts: PORT}` opens others",
        ));
    }
}
