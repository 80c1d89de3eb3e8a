//! Reads the keys of one service.

use std::collections::BTreeSet;

use crate::compose::draft::{Context, Draft, Kind, Network};
use crate::compose::mounts::Mounts;
use crate::compose::tree::{Item, Value};
use crate::compose::{
    Note, Notes, advice, build, checks, flags, networks, peers, placement, ports, routes, traefik,
    unused,
};
use base::docker::RESOLVER;
use fleet_api::wire::pace;
use fleet_api::wire::routes::DOWN_PAGE_KEY;
use fleet_api::wire::service::TIME_MAX;
use fleet_api::wire::service::is_dns_name;

/// Keys that other steps read.
const ELSEWHERE: [&str; 18] = [
    "build",
    "command",
    "configs",
    "container_name",
    "entrypoint",
    "env_file",
    "environment",
    "hostname",
    "image",
    "labels",
    "links",
    "network_mode",
    "networks",
    "profiles",
    "restart",
    "secrets",
    "volumes",
    "depends_on",
];
/// Keys that change nothing which an application needs.
const IGNORED: [&str; 7] = [
    "attach",
    "cpu_count",
    "develop",
    "logging",
    "mem_swappiness",
    "oom_kill_disable",
    "stdin_open",
];
/// Address of a container's further names, since its own is unknown before the start. A connection to it reaches the
/// container, and a server that binds to it is reached from outside, unlike with `127.0.0.1`.
const ITSELF: &str = "0.0.0.0";

/// Reads a service. Its mistakes go to `notes`.
pub(super) fn read(
    context: &Context<'_>,
    key: &str,
    service: &Item,
    middlewares: &traefik::Objects,
    notes: &mut Notes,
) -> Draft {
    let mut draft = Draft { key: key.to_owned(), ..Draft::default() };
    service.add_asked(&mut draft.variables);
    for kind in ["configs", "secrets"].into_iter().filter(|kind| service.get(kind).is_some()) {
        context.root.get(kind).iter().for_each(|all| all.add_asked(&mut draft.variables));
    }

    let results = [
        peers::read(&mut draft, service),
        network(&mut draft, context, service, notes),
        build::add_image(&mut draft, context, service, notes),
        flags::add_command(&mut draft, service, notes),
        flags::add_environment(&mut draft, context, service, notes),
        needs(&mut draft, service),
        labels(&mut draft, context, (service, middlewares), notes),
    ];
    notes.refusals.extend(results.into_iter().filter_map(Result::err));
    for (key, item) in notes.take(service.entries()).unwrap_or_default() {
        if !ELSEWHERE.contains(&key) && !matches!(item.value, Value::Null) {
            let result = read_key(&mut draft, context, (key, item), notes);
            notes.take(result);
        }
    }
    Mounts::add_all(&mut draft, context, service, notes);
    traefik::guess_port(&mut draft, service, notes);
    notes.take(own_options(&mut draft, context, service));
    checks::add_default(&mut draft, context, service, notes);
    unused::warn(service, notes);
    if context.is_isolated {
        networks::warn_of_escapes(&draft, service, notes);
    }
    advice::of_service(&draft, service, context.stack, notes);
    draft
}

fn read_key(
    draft: &mut Draft,
    context: &Context<'_>,
    (key, item): (&str, &Item),
    notes: &mut Notes,
) -> Result<(), Note> {
    match key {
        "deploy" => deploy(draft, item, notes)?,
        "expose" => ports::expose(draft, item)?,
        "healthcheck" => checks::add(draft, context, item, notes)?,
        "ports" => item.list().iter().try_for_each(|port| ports::publish(draft, port, notes))?,
        "pull_policy" => item.text()?.clone_into(&mut draft.pull_policy),
        "scale" => draft.set("Instances", item.text()?),
        "stop_grace_period" => draft.stop_seconds = Some(item.time()?.as_secs()),
        "ulimits" => flags::add_ulimits(draft, item)?,
        "dns" => notes.warn(item.note(
            "it has no effect: the machine answers for the names of services, and asks its own name servers for all others",
        )),
        _ if IGNORED.contains(&key) => notes.warn(item.note("it has no effect here")),
        _ => flags::add(draft, key, item)?,
    }
    Ok(())
}

fn network(
    draft: &mut Draft,
    context: &Context<'_>,
    service: &Item,
    notes: &mut Notes,
) -> Result<(), Note> {
    if let Some(mode) = service.get("network_mode") {
        draft.network = match mode.text()? {
            "" | "bridge" | "default" => Network::Bridge,
            "host" => Network::Host,
            "none" => Network::None,
            _ => return Err(mode.note("it must be `bridge`, `host` or `none`")),
        };
        if draft.network != Network::Bridge {
            draft.flag("--network", mode.text()?);
        }
    }
    if draft.network == Network::Bridge {
        networks::join(draft, context, service, notes)?;
    }
    if draft.network != Network::None {
        // Docker may have been given other name servers.
        draft.flag("--dns", RESOLVER);
        for stack in
            [context.stack].into_iter().chain(draft.neighbours.clone().iter().map(String::as_str))
        {
            draft.flag("--dns-search", &format!("{stack}.service.cluster"));
        }
        draft.flag("--dns-option", "ndots:1");
    }
    // Under its own name a container finds its own address, to which some programs bind.
    let own = (draft.network == Network::Bridge).then_some(draft.key.clone());
    if draft.has_peers {
        peers::add_hostname(draft, context, service)?;
    } else if let Some(name) = service.text_of("hostname")?.or(own.as_deref()) {
        draft.flag("--hostname", name);
    }
    let mut aliases: Vec<_> =
        ["container_name", "hostname"].iter().filter_map(|key| service.get(key)).collect();
    let networks = service.get("networks").map(Item::pairs).transpose()?.unwrap_or_default();
    for joined in networks.values() {
        if let Some(fixed) = joined.get("ipv4_address").or(joined.get("ipv6_address")) {
            return Err(
                fixed.note("a container gets an address of its machine's subnet; use its name")
            );
        }
        joined.only(&["aliases", "priority"])?;
        aliases.extend(joined.get("aliases").map_or_default(Item::list));
    }

    let aliases = aliases.into_iter().map(Item::text).collect::<Result<Vec<_>, _>>()?;
    draft.names.extend(aliases.iter().map(|alias| context.name_of(alias)));
    if draft.network == Network::Bridge {
        own_names(draft, context, service, &aliases)?;
    }
    Ok(())
}

/// Lets each name of a container lead to itself there. The steady address has only healthy instances.
fn own_names(
    draft: &mut Draft,
    context: &Context<'_>,
    service: &Item,
    aliases: &[&str],
) -> Result<(), Note> {
    let hostname = service.text_of("hostname")?.unwrap_or(&draft.key).to_lowercase();
    let hosts = service.get("extra_hosts").map(Item::pairs).transpose()?.unwrap_or_default();
    let known = hosts.keys().filter_map(|host| host.split(':').next());
    let known: Vec<_> = known
        .chain([&*hostname])
        .chain(hostname.split('.').next())
        .map(str::to_lowercase)
        .collect();

    let mut names: BTreeSet<_> =
        aliases.iter().chain([&&*draft.key]).map(|name| name.to_lowercase()).collect();
    names.retain(|name| is_dns_name(name) && !known.contains(name));
    if !names.is_empty()
        && draft.improves(context, "its container finds itself by each of its names")
    {
        for name in names {
            draft.flag("--add-host", &format!("{name}:{ITSELF}"));
        }
    }
    Ok(())
}

fn needs(draft: &mut Draft, service: &Item) -> Result<(), Note> {
    for link in service.get("links").map_or_default(Item::list) {
        draft.needs.insert(link.text()?.split(':').next().unwrap_or_default().to_owned(), false);
    }
    for (name, item) in service.get("depends_on").map(Item::pairs).transpose()?.unwrap_or_default()
    {
        item.only(&["condition", "restart", "required"])?;
        draft
            .needs
            .insert(name, item.text_of("condition")? == Some("service_completed_successfully"));
    }
    Ok(())
}

fn labels(
    draft: &mut Draft,
    context: &Context<'_>,
    (service, middlewares): (&Item, &traefik::Objects),
    notes: &mut Notes,
) -> Result<(), Note> {
    let labels = traefik::labels(service)?;
    for (name, item) in
        labels.iter().filter(|(name, _)| !name.to_lowercase().starts_with(traefik::PREFIX))
    {
        draft.flag_from("--label", (&format!("{name}="), item.text()?), item);
    }
    // A route of its own is the way around a label that is refused.
    let has = |key| {
        let values = service.get("x-service").and_then(|own| own.get(key)).map(Item::list);
        values.is_some_and(|all| !all.iter().all(Item::is_left_empty))
    };
    if has("Route") {
        let has_guard = has("Allow") || has("Login");
        let routers = traefik::objects(&labels, "routers");
        let dropped =
            routers.values().find_map(|router| router.get("middlewares")).filter(|_| !has_guard);
        let why = "`Route` replaces these middlewares; give `x-service` its own `Allow` or `Login`, or remove the label";
        return dropped.map_or(Ok(()), |item| Err(item.note(why)));
    }
    traefik::add_routes(draft, context, (&labels, middlewares), notes)
}

fn deploy(draft: &mut Draft, deploy: &Item, notes: &mut Notes) -> Result<(), Note> {
    for (key, item) in deploy.entries()? {
        match (key, item.text().unwrap_or_default()) {
            ("labels" | "restart_policy", _) | ("mode", "replicated") => {}
            ("mode", "global") => draft.kind = Kind::Global,
            ("mode", "replicated-job") => draft.kind = Kind::Job,
            ("replicas", _) => draft.set("Instances", item.text()?),
            ("update_config", _) => update_config(draft, item, notes)?,
            ("endpoint_mode" | "rollback_config", _) => {
                notes.warn(item.note("it has no effect here"));
            }
            ("resources", _) => resources(draft, item)?,
            ("placement", _) => placement::add(draft, item, notes)?,
            _ => return Err(item.unsupported()),
        }
    }
    Ok(())
}

fn update_config(draft: &mut Draft, config: &Item, notes: &mut Notes) -> Result<(), Note> {
    let time = |item: &Item| match item.time()? {
        time if time > TIME_MAX => Err(item.note("it must be at most `1h`")),
        time => Ok(format!("{}ms", time.as_millis())),
    };

    for (key, item) in config.entries()? {
        match (key, item.text()?) {
            ("order", "stop-first") => draft.stops_first = true,
            // These are the rule. A service with data or ports stops first all the same.
            ("order", "start-first")
            | ("failure_action", "rollback")
            | ("order" | "parallelism" | "delay" | "monitor", "") => {}
            ("order", _) => notes.warn(
                item.note("this is not `stop-first` or `start-first`, and counts as the second"),
            ),
            ("parallelism", text) => {
                let count = text.parse::<u64>().map_err(|_| item.note("it must be a number"))?;
                draft.pace.push((pace::PARALLELISM_KEY, count.to_string()));
            }
            ("delay", _) => draft.pace.push((pace::DELAY_KEY, time(item)?)),
            ("monitor", _) => draft.pace.push((pace::MONITOR_KEY, time(item)?)),
            _ => notes.warn(item.note("it has no effect here")),
        }
    }
    Ok(())
}

fn resources(draft: &mut Draft, all: &Item) -> Result<(), Note> {
    for (kind, group) in all.entries()? {
        for (key, item) in group.entries()? {
            match (kind, key) {
                ("limits", "cpus" | "memory") => draft.flag(&format!("--{key}"), item.text()?),
                ("limits", "pids") => draft.flag("--pids-limit", item.text()?),
                ("reservations", "cpus") => draft.set("CPUs", item.text()?),
                ("reservations", "memory") => draft.set("Memory", item.text()?),
                _ => return Err(item.unsupported()),
            }
        }
    }
    Ok(())
}

/// Applies `x-service`, and gives a route its port.
fn own_options(draft: &mut Draft, context: &Context<'_>, service: &Item) -> Result<(), Note> {
    for (key, item) in service.get("x-service").map(Item::entries).transpose()?.unwrap_or_default()
    {
        if item.list().is_empty() {
            return Err(item.note("it has no value"));
        }
        if key == "Routes" {
            routes::add_further(draft, item)?;
            continue;
        }
        if item.list().iter().all(Item::is_left_empty) {
            continue;
        }
        draft.options.retain(|(own, _)| own != key || key == "Publish");
        for value in item.list().iter().filter(|value| !value.is_left_empty()) {
            match key {
                "Job" if value.flag()? => draft.kind = Kind::Job,
                "Schedule" => {
                    draft.kind = Kind::Job;
                    draft.set(key, value.text()?.trim());
                }
                "AutoUpdate" => draft.updates_itself = value.flag()?,
                "AllowErrors" => {
                    draft.pace.extend(value.flag()?.then(|| (pace::ERRORS_KEY, "true".to_owned())));
                }
                "Route" => routes::add_rule(draft, key, value)?,
                DOWN_PAGE_KEY => routes::add_down_page(draft, context, value)?,
                "ClusterPort" => routes::add_cluster_port(draft, value)?,
                "Networks" | "Internal" => return Err(item.note("the key `networks` sets this")),
                // Without isolation, it reaches all ports.
                "MachinePorts" if !draft.membership.is_isolated() => {}
                "Peers" if !draft.has_peers => {}
                "Data" => draft.data.extend(value.text()?.split_whitespace().map(str::to_owned)),
                _ => draft.set(key, value.text()?.trim()),
            }
        }
    }
    if draft.has("Route") && !draft.has("Port") {
        let only = draft.ports.first().filter(|_| draft.ports.len() == 1).cloned();
        draft.set(
            "Port",
            only.ok_or_else(|| service.note("its route needs one port; name it in `expose`"))?,
        );
    }
    Ok(())
}
