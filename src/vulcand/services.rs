//! The frontends, backends, servers, middlewares and ports that fleet's services stand for. Pure.
//!
//! The objects of a service's first route have its name as their id, and those of a further one `SERVICE@ROUTE`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::{Value, json};

use crate::relay::Relayed;
use crate::wire::middlewares::ALLOW;
use crate::wire::{Key, Kind};
use rpc::balancers::{self, ClusterPort, Frontend, UNHEALTHY};
use rpc::wire::services::Entry;

#[derive(Debug)]
struct Instance {
    text: String,
    host: String,
    port: Option<u16>,
    frontend: Frontend,
}

impl Instance {
    /// Returns `None` for one that gets nothing from balancers. One that is not healthy never says whether it does.
    fn parse(service: &str, text: &str) -> Option<Self> {
        let Entry { host, port, route, frontend, .. } = serde_json::from_str(text).ok()?;
        let frontend = frontend.map(|boxed| *boxed).or(route.map(Frontend::plain));
        let frontend = frontend.filter(|own| port.is_some() || own.route.is_empty());
        let frontend = if service.ends_with(UNHEALTHY) { Frontend::default() } else { frontend? };
        Some(Self { text: text.to_owned(), host, port, frontend })
    }
}

#[derive(Debug, Default)]
pub(crate) struct Services {
    /// Instances by service and instance.
    instances: BTreeMap<String, BTreeMap<String, Instance>>,
    /// Routes of the deployed services, each with its text.
    deployed: BTreeMap<String, (String, Frontend)>,
    /// Ids of the routes that have changed.
    changed: BTreeSet<String>,
    /// Services that have ports, or had some.
    with_ports: BTreeSet<String>,
    have_ports_changed: bool,
}

fn route_of<'a>(all: &'a Frontend, name: &str) -> Option<&'a Frontend> {
    all.routes().find(|(own, _)| *own == name).map(|(_, route)| route)
}

impl Services {
    pub(crate) fn set_instance(&mut self, path: &str, text: Option<&str>) {
        let Some((service, name)) = path.split_once('/') else { return };
        let read = text.and_then(|text| Instance::parse(service, text));
        if let Some(new) = &read {
            self.note(service, &new.frontend);
        }

        let instances = self.instances.entry(service.to_owned()).or_default();
        let before = match read {
            Some(read) => instances.insert(name.to_owned(), read),
            None => instances.remove(name),
        };
        if instances.is_empty() {
            self.instances.remove(service);
        }
        if let Some(old) = before {
            self.note(service, &old.frontend);
        }
    }

    pub(crate) fn set_route(&mut self, service: &str, text: Option<&str>) {
        let read: Option<(_, Frontend)> =
            text.and_then(|text| Some((text.to_owned(), serde_json::from_str(text).ok()?)));
        if let Some((_, new)) = &read {
            self.note(service, new);
        }

        let before = match read {
            Some(read) => self.deployed.insert(service.to_owned(), read),
            None => self.deployed.remove(service),
        };
        if let Some((_, old)) = before {
            self.note(service, &old);
        }
    }

    /// Marks the routes and the ports of a version as changed.
    fn note(&mut self, service: &str, version: &Frontend) {
        let id = |(name, _): (&str, _)| {
            if name.is_empty() { service.to_owned() } else { format!("{service}@{name}") }
        };
        self.changed.extend(version.routes().map(id));

        self.with_ports.extend((!version.cluster_ports.is_empty()).then(|| service.to_owned()));
        self.have_ports_changed |= self.with_ports.contains(service.trim_suffix(UNHEALTHY));
    }

    /// Returns the values of the instances by their paths.
    pub(crate) fn instance_values(&self) -> BTreeMap<String, String> {
        let all = self.instances.iter().flat_map(|(service, instances)| {
            instances.iter().map(move |(name, one)| (format!("{service}/{name}"), one.text.clone()))
        });
        all.collect()
    }

    pub(crate) fn route_values(&self) -> BTreeMap<String, String> {
        self.deployed.iter().map(|(service, (text, _))| (service.clone(), text.clone())).collect()
    }

    /// Returns the ids of the routes that have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed)
    }

    /// Returns `true` if [`Self::cluster_ports`] may have changed since the last call.
    pub(crate) fn take_ports_changed(&mut self) -> bool {
        let Self { instances, deployed, with_ports, have_ports_changed, .. } = self;
        if *have_ports_changed {
            with_ports.retain(|service| {
                instances.contains_key(service) || deployed.contains_key(service)
            });
        }
        std::mem::take(have_ports_changed)
    }

    /// Returns `true` if fleet has deployed a route as it is here.
    pub(crate) fn is_deployed(&self, id: &str) -> bool {
        let (service, name) = self.split(id);
        let mut listed =
            self.instances_of(service).filter_map(|(_, one)| route_of(&one.frontend, name));
        self.stable(service)
            .and_then(|all| route_of(all, name))
            .is_some_and(|own| listed.all(|one| one.route == own.route))
    }

    /// Returns the service of an id, and the name of its route. Another writer may have an `@` in a service's name.
    fn split<'a>(&self, id: &'a str) -> (&'a str, &'a str) {
        id.rsplit_once('@').filter(|_| !self.instances.contains_key(id)).unwrap_or((id, ""))
    }

    fn stable(&self, service: &str) -> Option<&Frontend> {
        self.deployed.get(service).map(|(_, frontend)| frontend)
    }

    fn instances_of(&self, service: &str) -> impl Iterator<Item = (&String, &Instance)> + use<'_> {
        self.instances.get(service).into_iter().flatten()
    }

    /// Returns the ports of all services, those of the deployed ones first.
    pub(crate) fn cluster_ports(&self) -> Vec<Relayed> {
        let mut all = Vec::new();
        for service in &self.with_ports {
            let hosts = |list: &str| {
                self.instances_of(list)
                    .filter_map(|(_, one)| Some((one.host.parse::<IpAddr>().ok()?, one)))
            };
            let mut ports = BTreeMap::<_, (ClusterPort, BTreeSet<_>)>::new();
            for port in self.stable(service).iter().flat_map(|own| &own.cluster_ports) {
                ports.insert(port.outer(), (*port, BTreeSet::new()));
            }
            for (host, instance) in hosts(service) {
                for port in &instance.frontend.cluster_ports {
                    ports
                        .entry(port.outer())
                        .or_insert((*port, BTreeSet::new()))
                        .1
                        .insert((host, *port));
                }
            }

            for (port, mut instances) in ports.into_values() {
                // A slow database is better than none.
                if instances.is_empty() {
                    instances.extend(
                        hosts(&format!("{service}{UNHEALTHY}")).map(|(host, _)| (host, port)),
                    );
                }
                all.push(Relayed { service: service.clone(), port, instances });
            }
        }
        all.sort_by_key(|one| !self.deployed.contains_key(&one.service));
        all
    }

    /// Returns the objects of a route, as the values of keys.
    pub(crate) fn objects(&self, id: &str) -> BTreeMap<Key, String> {
        let (service, name) = self.split(id);
        let stable = self.stable(service).and_then(|all| route_of(all, name));
        let listed = || {
            self.instances_of(service)
                .filter_map(|(own, one)| Some((own, one, route_of(&one.frontend, name)?)))
        };

        // During a deploy the versions differ. The last one has the new settings, and no guard of any is left out.
        let stable = stable.map(alone);
        let newer =
            listed().map(|(.., route)| alone(route)).filter(|one| Some(one) != stable.as_ref());
        let versions: Vec<_> = stable.clone().into_iter().chain(newer).collect();
        let Some(chosen) = versions.last() else { return BTreeMap::new() };
        let last_with =
            |has: fn(&Frontend) -> bool| versions.iter().rfind(|one| has(one)).unwrap_or(chosen);
        let routes: BTreeSet<&str> = versions.iter().map(|one| &*one.route).collect();

        let frontend = json!({
            "Type": "http",
            "BackendId": id,
            "Route": Vec::from_iter(routes).join(" || "),
            "Priority": (chosen.priority != 0).then_some(chosen.priority),
            "Settings": {
                "StickyCookie": chosen.sticky.then(|| format!("vulcand-{}", id.replace([':', '@'], "-"))),
                "HTTPS": last_with(|one| one.https.is_some()).https,
                "Limits": {"MaxBodyBytes": chosen.body_bytes_max},
                "Compress": chosen.compresses,
                "DownPage": self.stable(service).and_then(|all| all.down_page.as_ref()),
            },
        });
        let timeouts = json!({"Read": chosen.timeout_ms.map(|millis| format!("{millis}ms"))});
        let backend = json!({"Type": "http", "Settings": {"Timeouts": timeouts}});
        let own = [(Kind::Frontend, frontend), (Kind::Backend, backend)]
            .map(|(kind, value)| (Key::new(kind, id), value));

        let servers = listed().filter(|(.., route)| !route.only_redirects).filter_map(
            |(instance, one, route)| {
                let scheme = if route.http2 { "h2c" } else { "http" };
                let address = balancers::address(&one.host, route.port.or(one.port)?);
                Some((
                    Key::below(Kind::Server, id, instance),
                    json!({"URL": format!("{scheme}://{address}")}),
                ))
            },
        );
        let guarded = Frontend {
            allow: last_with(|one| !one.allow.is_empty()).allow.clone(),
            logins: last_with(|one| !one.logins.is_empty()).logins.clone(),
            ..chosen.clone()
        };
        servers
            .chain(middlewares(id, &guarded))
            .chain(own)
            .map(|(key, value)| (key, value.to_string()))
            .collect()
    }
}

/// Returns a route without the fields that concern its whole service.
fn alone(route: &Frontend) -> Frontend {
    Frontend {
        further: BTreeMap::new(),
        down_page: None,
        cluster_ports: Vec::new(),
        ..route.clone()
    }
}

fn middlewares(id: &str, route: &Frontend) -> Vec<(Key, Value)> {
    let Frontend {
        allow, logins, strip_prefix, request_headers, response_headers, redirects, ..
    } = route;
    let has_headers = !request_headers.is_empty() || !response_headers.is_empty();
    let middleware = |name: String, kind, priority, settings| {
        (
            Key::below(Kind::Middleware, id, &name),
            json!({"Type": kind, "Priority": priority, "Middleware": settings}),
        )
    };

    let single = [
        (!allow.is_empty(), ALLOW, 0, json!({"Addresses": allow})),
        (!logins.is_empty(), "auth", 10, json!({"Users": logins})),
        (strip_prefix.is_some(), "stripprefix", 20, json!({"Prefix": strip_prefix})),
        (
            has_headers,
            "headers",
            30,
            json!({"Request": request_headers, "Response": response_headers}),
        ),
    ];
    let single = single.into_iter().filter(|row| row.0);
    let single = single.map(|(_, kind, priority, settings)| {
        middleware(format!("service-{kind}"), kind, priority, settings)
    });

    let redirects = redirects.iter().enumerate().map(|(at, own)| {
        let status = if own.is_permanent { 308 } else { 307 };
        let settings = json!({"Regexp": own.pattern, "Replacement": own.replacement, "Redirect": true, "StatusCode": status});
        middleware(format!("service-redirect-{at:02}"), "rewrite", 5, settings)
    });
    single.chain(redirects).collect()
}
