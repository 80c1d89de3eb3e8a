//! Labels for Traefik, as routes of vulcand. What has no counterpart is refused, since it may be a guard.
//!
//! ```text
//!   labels ─▶ version_1 ─▶ routers, services ─▶ middlewares ─▶ lines of [X-Service]
//! ```
//! **Not here:** the syntax of a route (`base::route`).

mod middlewares;
mod version_1;

use std::collections::{BTreeMap, BTreeSet};

use crate::compose::deployed::Edition;
use crate::compose::draft::{Context, Draft};
use crate::compose::tree::Item;
use crate::compose::{Note, Notes};
use base::route::Route;
use fleet_api::wire::routes::NAME_BYTES_MAX;

pub(super) const PREFIX: &str = "traefik.";

/// Settings by name, such as `rule`. Traefik reads names in any case.
type Settings = BTreeMap<String, Item>;

/// Objects of one kind, by name.
pub(super) type Objects = BTreeMap<String, Settings>;

/// Usual names of the entry point at port 443.
const SECURE_ENTRYPOINTS: [&str; 3] = ["https", "web-secure", "websecure"];

/// Lines of `[X-Service]`.
type Lines = BTreeSet<(&'static str, String)>;

/// Settings of a router.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Router {
    lines: Lines,
    /// Lines without which it works too. 0.3.0 has dropped them.
    extras: Lines,
    /// Values of `RedirectRegex=`, in their order. They are extras if they only concern `.well-known`.
    redirects: Vec<(String, bool)>,
}

/// Returns the labels of a service, with those below `deploy`.
pub(super) fn labels(service: &Item) -> Result<BTreeMap<String, Item>, Note> {
    let mut all = BTreeMap::new();
    for holder in [Some(service), service.get("deploy")].into_iter().flatten() {
        all.extend(holder.get("labels").map(Item::pairs).transpose()?.unwrap_or_default());
    }
    Ok(all)
}

/// Returns the routers, services or middlewares among labels.
pub(super) fn objects(labels: &BTreeMap<String, Item>, kind: &str) -> Objects {
    let mut all = Objects::new();
    for (label, item) in labels {
        let label = label.to_lowercase();
        let rest = label.strip_prefix(&format!("{PREFIX}http.{kind}."));
        if let Some((name, setting)) = rest.and_then(|rest| rest.split_once('.')) {
            all.entry(name.to_owned()).or_default().insert(setting.to_owned(), item.clone());
        }
    }
    all
}

/// Returns the middlewares of all services.
pub(super) fn middlewares(services: &BTreeMap<&str, &Item>, notes: &mut Notes) -> Objects {
    let texts = |settings: &Settings| -> Vec<_> {
        settings
            .iter()
            .map(|(name, item)| (name.clone(), item.text().ok().map(str::to_owned)))
            .collect()
    };
    let mut all = Objects::new();
    for (name, own) in services
        .values()
        .filter_map(|service| labels(service).ok())
        .flat_map(|own| objects(&own, "middlewares"))
    {
        if texts(all.entry(name.clone()).or_insert_with(|| own.clone())) != texts(&own) {
            let why = format!("another service defines the middleware `{name}` in another way");
            notes.refusals.extend(own.values().next().map(|item| item.note(why)));
        }
    }
    all
}

fn unsupported(item: &Item, setting: &str) -> Note {
    item.note(format!("vulcand has nothing like Traefik's `{setting}`"))
}

/// Adds the routes of a service. `middlewares` are those of the whole stack.
pub(super) fn add_routes(
    draft: &mut Draft,
    context: &Context<'_>,
    (labels, middlewares): (&BTreeMap<String, Item>, &Objects),
    notes: &mut Notes,
) -> Result<(), Note> {
    let enable = labels.get("traefik.enable");
    if enable.map(Item::flag).transpose()? == Some(false) {
        return Ok(());
    }

    let (labels, own) = version_1::convert(labels)?;
    let (labels, middlewares) = (&labels, if own.is_empty() { middlewares } else { &own });
    for (label, item) in labels {
        let label = label.to_lowercase();
        let Some(rest) = label.strip_prefix(PREFIX) else { continue };
        if rest.starts_with("tcp.") || rest.starts_with("udp.") {
            notes.warn(item.note("it has no effect: vulcand routes only HTTP, so use `ports`, or `ClusterPort` in `x-service`"));
        } else if !["enable", "http.", "docker.", "swarm.", "constraint-label"]
            .iter()
            .any(|start| rest.starts_with(start))
        {
            return Err(unsupported(item, rest));
        }
    }
    let services = objects(labels, "services");
    // By rule: the routers of two entry points often have the same one.
    let mut routers = Vec::<(&String, String, Router)>::new();
    let all = objects(labels, "routers");
    for (name, settings) in &all {
        draft.wants_tls |= wants_tls(settings, middlewares)?;
        let Some((rule, mut router)) = read_router(settings, &services, middlewares, notes)? else {
            continue;
        };
        if !router.extras.is_empty() || router.redirects.iter().any(|(_, is_extra)| *is_extra) {
            draft.lack_of_second =
                Some("Traefik's `compress`, `buffering` and `redirectregex` have no effect");
        }
        if context.edition != Edition::Present || context.known.has_old_machines {
            router.drop_extras(rule, notes);
        }

        let text = route(rule)?;
        match routers.iter_mut().find(|(_, other, _)| *other == text) {
            Some((.., other)) => other.join(router, rule)?,
            None => routers.push((name, text, router)),
        }
    }

    if routers.is_empty() {
        draft.wants_tls = false;
        notes.warnings.extend(
            enable.map(|item| {
                item.note("no router has a rule for this service, so it gets no route")
            }),
        );
    }
    add_lines(draft, routers);
    Ok(())
}

/// Makes one route of all routers with the same settings. Each further one is named after its first router.
fn add_lines(draft: &mut Draft, mut routers: Vec<(&String, String, Router)>) {
    let mut names = BTreeSet::new();
    while let Some((name, _, router)) = routers.first().cloned() {
        let rules: BTreeSet<_> = routers
            .extract_if(.., |(.., other)| *other == router)
            .map(|(_, rule, _)| rule)
            .collect();
        let mut name = name.replace(|it: char| !it.is_ascii_alphanumeric(), "-");
        name.truncate(NAME_BYTES_MAX - 3);
        if names.contains(&name) {
            name = format!("{name}-{}", names.len());
        }
        let end = if names.is_empty() { String::new() } else { format!(".{name}") };
        names.insert(name);

        draft.set(&format!("Route{end}"), Vec::from_iter(rules).join(" || "));
        let redirects = router.redirects.into_iter().map(|(value, _)| ("RedirectRegex", value));
        for (key, value) in router.lines.into_iter().chain(router.extras).chain(redirects) {
            draft.set(&format!("{key}{end}"), value);
        }
    }
}

impl Router {
    fn drop_extras(&mut self, rule: &Item, notes: &mut Notes) {
        let count = self.extras.len() + self.redirects.len();
        self.extras.clear();
        self.redirects.retain(|(_, is_extra)| !is_extra);
        if self.redirects.len() < count {
            notes.warn(
                rule.note("its `compress`, `buffering` or `redirectregex` has no effect here yet"),
            );
        }
    }

    /// Takes in a router with the same rule. vulcand serves a route at all of its listeners.
    fn join(&mut self, other: Self, rule: &Item) -> Result<(), Note> {
        let needed = |own: &Self| {
            own.redirects.iter().filter(|(_, is_extra)| !is_extra).cloned().collect::<Vec<_>>()
        };
        if self.lines != other.lines || needed(self) != needed(&other) {
            return Err(rule.note("routers with the same rule need the same middlewares and port"));
        }

        self.extras.extend(other.extras);
        let new: Vec<_> =
            other.redirects.into_iter().filter(|one| !self.redirects.contains(one)).collect();
        self.redirects.extend(new);
        Ok(())
    }
}

/// Gives a route of labels that name no port the one that Traefik would take, or else the usual one.
pub(super) fn guess_port(draft: &mut Draft, service: &Item, notes: &mut Notes) {
    let has_own = |key| service.get("x-service").is_some_and(|own| own.get(key).is_some());
    if !draft.has("Route")
        || draft.has("Port")
        || draft.ports.len() == 1
        || has_own("Route")
        || has_own("Port")
    {
        return;
    }

    let port = draft.ports.iter().filter_map(|port| port.parse::<u16>().ok()).min().unwrap_or(80);
    notes.warn(service.note(format!(
        "its route leads to port {port}; name another one by the label `loadbalancer.server.port`"
    )));
    draft.set("Port", port);
}

fn route(rule: &Item) -> Result<String, Note> {
    let text =
        line_of(rule)?.replace("Headers(", "Header(").replace("HeadersRegexp(", "HeaderRegexp(");
    let has_variable = text.split('{').skip(1).any(|rest| rest.starts_with(char::is_alphabetic));
    if has_variable {
        return Err(unsupported(rule, "{name:pattern}"));
    }
    Route::parse(&text).map_err(|why| rule.note(format!("vulcand cannot use the rule: {why}")))?;
    Ok(text)
}

/// Returns a value as a line of `[X-Service]`, in which some `%` would be replaced.
fn line_of(item: &Item) -> Result<String, Note> {
    let text = item.text()?.replace('\n', " ");
    if ["%n", "%N", "%p", "%i"].iter().any(|specifier| text.contains(specifier)) {
        return Err(item.note("a route cannot have `%n`, `%N`, `%p` or `%i` as text"));
    }
    Ok(text.trim().to_owned())
}

fn list(item: &Item) -> Result<Vec<String>, Note> {
    Ok(line_of(item)?
        .split(',')
        .map(str::trim)
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect())
}

fn has_tls(router: &Settings) -> bool {
    // A label without a value turns it on.
    let is_off =
        |item: &Item| item.flag() == Ok(false) && item.text().is_ok_and(|it| !it.is_empty());
    router.iter().any(|(setting, item)| setting.starts_with("tls") && !is_off(item))
}

/// Returns `true` if Traefik would keep the clients of a router off plain text. Its entry point may have the TLS.
fn wants_tls(router: &Settings, middlewares: &Objects) -> Result<bool, Note> {
    let entrypoints = router.get("entrypoints").map(list).transpose()?.unwrap_or_default();
    let is_secure = |name: &String| SECURE_ENTRYPOINTS.contains(&&*name.to_lowercase());
    let redirects =
        router.get("middlewares").map(|it| middlewares::leads_to_https(it, middlewares));

    Ok(has_tls(router)
        || (!entrypoints.is_empty() && entrypoints.iter().all(is_secure))
        || redirects.transpose()? == Some(true))
}

/// Returns the rule and the settings of a router, unless it never leads to the container.
fn read_router<'a>(
    router: &'a Settings,
    services: &Objects,
    middlewares: &Objects,
    notes: &mut Notes,
) -> Result<Option<(&'a Item, Router)>, Note> {
    let Some(rule) = router.get("rule") else { return Ok(None) };
    let named = router.get("service").map(Item::text).transpose()?.map(str::to_lowercase);
    if named.as_ref().is_some_and(|name| name.ends_with("@internal") && name != "noop@internal") {
        notes.warn(rule.note("it leads to Traefik itself, and has no effect"));
        return Ok(None);
    }
    let mut own = Router::default();
    let entrypoints = router.get("entrypoints");
    for (setting, item) in router {
        match &**setting {
            "rule" | "service" | "tls" | "tls.certresolver" => {}
            "tls.options" if item.text()? == "default" => {}
            "priority" => own.lines.extend([("RoutePriority", line_of(item)?)]),
            "middlewares" => {
                let is_plain = !has_tls(router) && entrypoints.is_some();
                if is_plain && middlewares::leads_to_https(item, middlewares)? {
                    notes.warn(
                        item.note(
                            "vulcand itself redirects to HTTPS, once a host has a certificate",
                        ),
                    );
                    return Ok(None);
                }
                middlewares::add_all(item, middlewares, &mut own, notes)?;
            }
            "entrypoints" => {
                notes.warn(item.note("vulcand serves the route at all of its listeners"));
            }
            _ if setting.starts_with("tls.domains") => {}
            _ => return Err(unsupported(item, setting)),
        }
    }
    // It keeps clients away from what a wider router serves.
    if named.as_deref() == Some("noop@internal") {
        return Err(unsupported(rule, "noop@internal"));
    }
    let service =
        match named.as_ref().and_then(|name| services.get(name.trim_end_matches("@docker"))) {
            None if services.len() > 1 => {
                return Err(rule.note("its router must name one of the services"));
            }
            found => found.or(services.values().next()),
        };
    let lines = &mut own.lines;
    for (setting, item) in service.into_iter().flatten() {
        match (setting.trim_start_matches("loadbalancer."), item.text()?) {
            ("server.port", _) => lines.extend([("Port", line_of(item)?)]),
            ("server.scheme", "h2c") => lines.extend([("Protocol", "h2c".to_owned())]),
            ("responseforwarding.flushinterval", _)
            | ("server.scheme", "http")
            | ("passhostheader", "true")
            | ("sticky.cookie", "false") => {}
            (name, _) if name.starts_with("sticky") => {
                lines.extend([("Sticky", "true".to_owned())]);
            }
            (name, _) if name.starts_with("healthcheck.") => {
                notes.warn(item.note("`healthcheck` of the service counts instead"));
            }
            _ => return Err(unsupported(item, setting)),
        }
    }
    Ok(Some((rule, own)))
}
