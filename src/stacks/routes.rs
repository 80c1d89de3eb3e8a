//! Compares the routes of two versions of a service: the lines of a plan, and the guards that are lost. Pure.

use std::collections::BTreeSet;

use crate::changes::{change, list};
use rpc::balancers::Frontend;

fn named<'a>(all: &'a Frontend, name: &str) -> Option<&'a Frontend> {
    serving(all).find(|(own, _)| *own == name).map(|(_, route)| route)
}

fn serving(all: &Frontend) -> impl Iterator<Item = (&str, &Frontend)> {
    all.routes().filter(|(_, route)| !route.only_redirects)
}

pub(crate) fn changes(old: &Frontend, new: &Frontend) -> Vec<String> {
    let none = Frontend::default();
    let mut lines = Vec::new();
    let names: BTreeSet<_> = serving(old).chain(serving(new)).map(|(name, _)| name).collect();
    for name in names {
        let [old, new] = [old, new].map(|all| named(all, name).unwrap_or(&none));
        let what = |subject| {
            if name.is_empty() { String::from(subject) } else { format!("{subject} ({name})") }
        };
        let users = |route: &Frontend| {
            list(route.logins.iter().filter_map(|login| login.split(':').next()))
        };
        let password = || {
            (old.logins != new.logins).then(|| format!("{}: a password changes", what("logins")))
        };

        lines.extend([
            change(&what("route"), &old.route, &new.route),
            change(&what("logins"), &users(old), &users(new)).or_else(password),
            change(&what("allowed addresses"), &list(&old.allow), &list(&new.allow)),
        ]);
    }

    let redirected = |all: &Frontend| {
        list(all.routes().filter(|(_, it)| it.only_redirects).map(|(_, it)| &it.route))
    };
    let ports = |all: &Frontend| list(all.cluster_ports.iter().map(|it| it.outer().to_string()));
    lines.extend([
        change("redirects of", &redirected(old), &redirected(new)),
        change("ports on every machine", &ports(old), &ports(new)),
    ]);
    lines.into_iter().flatten().collect()
}

/// Returns a sentence for each kind of guard that some clients no longer meet: a guarded route loses it, goes while
/// others stay, or gets a neighbour without it that takes a part of its requests.
pub(crate) fn lost_guards(key: &str, old: &Frontend, new: &Frontend) -> Vec<String> {
    let is_lost = |has: fn(&Frontend) -> bool| {
        let open: Vec<_> = serving(new).filter(|(_, route)| !has(route)).collect();
        serving(old).filter(|(_, before)| has(before) && !open.is_empty()).any(|(name, before)| {
            let successor =
                serving(new).map(|(_, route)| route).find(|route| route.route == before.route);
            let is_new =
                |route: &Frontend| serving(old).all(|(_, known)| known.route != route.route);
            let is_within = |route: &Frontend| {
                route.rules().iter().any(|rule| before.rules().iter().any(|wide| wide.covers(rule)))
            };
            !successor.or_else(|| named(new, name)).is_some_and(has)
                || open.iter().any(|(_, it)| is_new(it) && is_within(it))
        })
    };

    let losses = [
        is_lost(|route| !route.logins.is_empty())
            .then(|| format!("{key} loses its `Login`, and is served without a password")),
        is_lost(|route| !route.allow.is_empty())
            .then(|| format!("{key} loses its `Allow`, and is served to all addresses")),
    ];
    losses.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::options_of;
    use fleet_api::wire::UnitFile;

    #[test]
    fn guard_is_lost_however_its_requests_reach_an_open_route() {
        let routes = |lines: &str| {
            let lines = lines.replace("ADMIN", "Host(`a`) && Path(`/admin`)").replace("; ", "\n");
            let all = options_of(
                "a@.service",
                &UnitFile::parse(&format!("[X-Service]\nPort=1\n{lines}")).unwrap(),
            )
            .frontend;
            assert!(lines.is_empty() || !all.route.is_empty(), "{lines}");
            all
        };
        let (whole, part) =
            ("Route=Host(`a`); Allow=::1", "Route=Host(`a`); Route.b=ADMIN; Allow.b=::1");

        for (old, new, is_lost) in [
            (whole, "Route=Host(`b`)", true),
            (whole, "Route=Host(`a`); Allow=::1; Route.b=ADMIN", true),
            (part, "Route=Host(`a`)", true),
            (part, "Route=Host(`a`); Route.b=ADMIN", true),
            (whole, "", false),
            (whole, "Route=Host(`a`); Allow=::1; Route.b=Host(`b`); Redirect=a/x a/y", false),
            (part, "Route=ADMIN; Allow=::1; Route.c=Host(`a`)", false),
        ] {
            assert_eq!(
                !lost_guards("web", &routes(old), &routes(new)).is_empty(),
                is_lost,
                "{old} to {new}"
            );
        }
    }
}
