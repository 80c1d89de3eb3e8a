//! The keys of `[X-Service]` for load balancers. `Login.admin=` is the `Login=` of the further route `admin`.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::wire::redirects;
use crate::wire::service::{BadOption, RUN_TIME_MAX, SECTION, bytes, flag, port, time};
use crate::wire::unit_file::UnitFile;
use base::route::{Route, Rule, options};
use rpc::balancers::{ClusterPort, Frontend, Https};

/// Key with a piece of the page for a site that is down, in Base64.
pub const DOWN_PAGE_KEY: &str = "DownPage";
pub const DOWN_PAGE_BYTES_MAX: usize = 64 << 10;

/// Higher ports of the system's daemons, which `docs/machines.md` lists.
pub const SYSTEM_PORTS: [u16; 16] = [
    2379, 2380, 2384, 2385, 4001, 6443, 7001, 8181, 8182, 8285, 8472, 9379, 10250, 10256, 51820,
    51821,
];
/// The lower ones: the probe of machines, SSH, DNS, DHCP, and the balancers' own.
const LOW_SYSTEM_PORTS: [u16; 8] = [9, 22, 53, 67, 68, 80, 443, 546];

/// Most routes, redirects and ports of a service. A worker lists them all in a key of 16 KiB.
const ROUTES_MAX: usize = 32;
pub const NAME_BYTES_MAX: usize = 32;
const LISTING_BYTES_MAX: usize = 14 << 10;

/// Returns `false` for a key that is not about load balancers.
pub(super) fn set(frontend: &mut Frontend, key: &str, value: &str) -> Result<bool, String> {
    if let Some((key, name)) = key.split_once('.') {
        let is_plain =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte);
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
            return Err(
                "the name of a route has up to 32 small letters, digits, `-` and `_`".to_owned()
            );
        }

        let route = frontend.further.entry(name.to_owned()).or_default();
        if key == "Port" {
            route.port = Some(port(value).ok_or("write a port from 1 to 65535")?);
        } else if !set_of_route(route, key, value)? {
            return Err(format!("`{key}` is no setting of a single route"));
        }
        return Ok(true);
    }

    match key {
        "Redirect" => {
            // No name of the owner has a dot.
            let count = frontend.further.values().filter(|route| route.only_redirects).count();
            frontend
                .further
                .insert(format!("redirect.{}", count + 1), redirects::of_addresses(value)?);
        }
        "ClusterPort" => frontend.cluster_ports.push(cluster_port(value)?),
        // A character may span two lines, so `finish` reads them.
        DOWN_PAGE_KEY => {}
        _ => return set_of_route(frontend, key, value),
    }
    Ok(true)
}

fn set_of_route(route: &mut Frontend, key: &str, value: &str) -> Result<bool, String> {
    let header = || {
        let (name, value) = value.split_once(':').ok_or("write `NAME: VALUE`")?;
        options::header(name, value).map(|(name, _)| (name.to_string(), value.trim().to_owned()))
    };
    let switch = || flag(value).ok_or("write `true` or `false`");

    match key {
        "Route" => route.route = Route::parse(value).map(|_| value.to_owned())?,
        "RoutePriority" => route.priority = value.parse().map_err(|_| "write a whole number")?,
        "Protocol" => {
            route.http2 = match value.to_ascii_lowercase().as_str() {
                "http" => false,
                "h2c" | "grpc" => true,
                _ => return Err("write `http`, `h2c` or `grpc`".to_owned()),
            };
        }
        "HTTPS" => {
            route.https = Some(match value.to_ascii_lowercase().as_str() {
                "auto" => Https::Auto,
                "required" => Https::Required,
                "optional" => Https::Optional,
                _ => return Err("write `auto`, `required` or `optional`".to_owned()),
            });
        }
        "Sticky" => route.sticky = switch()?,
        "Compress" => route.compresses = switch()?,
        "StripPrefix" => route.strip_prefix = Some(options::prefix(value)?),
        "RequestHeader" => route.request_headers.extend([header()?]),
        "ResponseHeader" => route.response_headers.extend([header()?]),
        "Allow" if value.trim_matches([' ', ',']).is_empty() => {
            return Err("it is empty".to_owned());
        }
        "Allow" => {
            for word in value.split([' ', ',']).filter(|word| !word.is_empty()) {
                route.allow.push(options::network(word)?.to_string());
            }
        }
        "Login" => route.logins.push(options::login(value).map(|_| value.to_owned())?),
        "ResponseTimeout" => {
            let millis = time(value)
                .filter(|time| *time <= RUN_TIME_MAX)
                .and_then(|it| it.as_millis().try_into().ok());
            route.timeout_ms = Some(
                millis
                    .filter(|millis| *millis > 0)
                    .ok_or("write a time up to `24h`, such as `5m`")?,
            );
        }
        "MaxBodySize" => {
            route.body_bytes_max =
                Some(bytes(value).filter(|bytes| *bytes > 0).ok_or("write a size such as `10M`")?);
        }
        "RedirectRegex" => route.redirects.push(redirects::of_regex(value)?),
        _ => return Ok(false),
    }
    Ok(true)
}

/// Parses `25`, `53000/udp` or `2525:25 proxy-protocol`.
pub fn cluster_port(text: &str) -> Result<ClusterPort, String> {
    let parsed = || {
        let (ports, names_client) = match text.split_whitespace().collect::<Vec<_>>()[..] {
            [ports] => (ports, false),
            [ports, "proxy-protocol"] => (ports, true),
            _ => return None,
        };
        let (ports, protocol) = ports.split_once('/').unwrap_or((ports, "tcp"));
        let (number, target) = ports.split_once(':').unwrap_or((ports, ports));
        let is_udp = protocol.eq_ignore_ascii_case("udp") && !names_client;
        let own =
            ClusterPort { number: port(number)?, is_udp, target: port(target)?, names_client };
        (is_udp || protocol.eq_ignore_ascii_case("tcp")).then_some(own)
    };

    let own = parsed().ok_or(
        "write one port, as in `25`, `2525:25`, `3478/udp`, or for TCP `25 proxy-protocol`",
    )?;
    if SYSTEM_PORTS.contains(&own.number) || LOW_SYSTEM_PORTS.contains(&own.number) {
        return Err(format!("port {} is one of the system", own.number));
    }
    Ok(own)
}

/// Checks the routes of a unit whose lines are all read.
pub(super) fn finish(frontend: &mut Frontend, file: &UnitFile) -> Result<(), BadOption> {
    let bad = |key: &str, why: &str| Err(BadOption::Route(key.to_owned(), why.to_owned()));
    let page: String =
        file.values(SECTION, DOWN_PAGE_KEY).flat_map(str::split_whitespace).collect();
    if !page.is_empty() {
        let text = STANDARD.decode(page).ok().filter(|bytes| bytes.len() <= DOWN_PAGE_BYTES_MAX);
        let Some(text) = text.and_then(|bytes| String::from_utf8(bytes).ok()) else {
            return bad(DOWN_PAGE_KEY, "its lines are not the Base64 of up to 64 KiB of UTF-8");
        };
        frontend.down_page = Some(text);
    }

    let missing = "it is missing, and the settings of a route have no effect";
    let only_ports =
        Frontend { cluster_ports: frontend.cluster_ports.clone(), ..Frontend::default() };
    if frontend.route.is_empty() && *frontend != only_ports {
        return bad("Route", missing);
    }
    if let Some((name, _)) = frontend.further.iter().find(|(_, route)| route.route.is_empty()) {
        return bad(&key_of(name), missing);
    }

    let ports = &frontend.cluster_ports;
    let taken: BTreeSet<_> = ports.iter().map(ClusterPort::outer).collect();
    if taken.len() < ports.len() {
        return bad("ClusterPort", "it has a port twice");
    }
    let is_long = || serde_json::json!(frontend.listed().1).to_string().len() > LISTING_BYTES_MAX;
    if frontend.further.len() + ports.len() > ROUTES_MAX
        || (!frontend.further.is_empty() && is_long())
    {
        return bad(
            "Route",
            "a service has at most 32 further routes, redirects and ports, with 14 KiB of settings",
        );
    }

    let priority = frontend.priority;
    frontend
        .further
        .values_mut()
        .filter(|route| route.only_redirects)
        .for_each(|route| route.priority = priority);
    check_among_themselves(frontend)
}

fn key_of(name: &str) -> String {
    match name {
        "" => "Route".to_owned(),
        _ if name.contains('.') => "Redirect".to_owned(),
        _ => format!("Route.{name}"),
    }
}

/// Refuses a route that would get no requests, since its guards would then apply to none, and redirects that loop.
fn check_among_themselves(frontend: &Frontend) -> Result<(), BadOption> {
    let routes: Vec<_> = frontend.routes().collect();
    if routes.len() > 1 {
        let parsed: Vec<_> =
            routes.iter().map(|(name, route)| (*name, route.priority, route.rules())).collect();
        for (name, priority, rules) in parsed.iter().rev() {
            let hides = |(other, rank, wider): &&(&str, i64, Vec<Rule>)| {
                let wins = |rule: &Rule, wide: &Rule| {
                    wide.covers(rule)
                        && (rank > priority || (rank == priority && rule.covers(wide)))
                };
                other != name && rules.iter().any(|rule| wider.iter().any(|wide| wins(rule, wide)))
            };
            if let Some((other, ..)) = parsed.iter().find(hides) {
                let why = format!(
                    "`{}` takes the same requests; change one of them, or its `RoutePriority`",
                    key_of(other)
                );
                return Err(BadOption::Route(key_of(name), why));
            }
        }
    }

    let has_own_route = frontend.further.values().any(|route| route.only_redirects);
    let key = if has_own_route { "Redirect" } else { "RedirectRegex" };
    let endless = redirects::find_loop(frontend, [frontend]);
    endless.map_or(Ok(()), |endless| Err(BadOption::Route(key.to_owned(), endless.to_string())))
}

#[cfg(test)]
mod tests {
    use crate::wire::{ServiceOptions, UnitFile};

    fn read(lines: &str) -> Result<ServiceOptions, String> {
        let file = UnitFile::parse(&format!("[X-Service]\nPort=80\n{lines}")).unwrap();
        let read = ServiceOptions::read(&"a@.service".parse().unwrap(), &file);
        read.map(Option::unwrap).map_err(|error| error.to_string())
    }

    #[test]
    fn further_route_has_its_own_port_and_settings() {
        let options = read(
            "Route=Host(`a.example`)\nResponseTimeout=5m\nRedirect=www.a.example a.example\nClusterPort=3478:78/udp\n\
             Route.admin=Host(`admin.a.example`)\nPort.admin=81\nMaxBodySize.admin=1M\nDownPage=w6\nDownPage=k=",
        );
        let options = options.unwrap();
        let main = &options.frontend;
        let admin = &options.frontend.further["admin"];

        assert_eq!([main.timeout_ms, main.body_bytes_max], [Some(300_000), None]);
        assert_eq!([admin.timeout_ms, admin.body_bytes_max], [None, Some(1 << 20)]);
        assert!(main.names().iter().eq(["a.example", "admin.a.example", "www.a.example"]));
        assert!(
            options.balanced_ports().iter().map(ToString::to_string).eq(["78/udp", "80", "81"])
        );
        assert_eq!(main.down_page.as_deref(), Some("é"));
        assert_eq!(main.listed().1.unwrap().down_page, None);
    }

    #[test]
    fn mistakes_are_named() {
        for (lines, cause) in [
            ("Compress=true", "`Route` in [X-Service] is not valid: it is missing"),
            (
                "Route=Host(`a`)\nAllow.b=10.0.0.1",
                "`Route.b` in [X-Service] is not valid: it is missing",
            ),
            ("Route=Host(`a`)\nMemory.b=1G", "no setting of a single route"),
            ("Route=Host(`a`)\nRoute.B=Host(`b`)", "small letters"),
            ("Route=Host(`a`, `www.a`)\nRedirect=www.a a", "`Route` takes the same requests"),
            ("Route=Host(`a`)\nRoutePriority=1\nRoute.b=Host(`a`) && Path(`/b`)", "`Route.b` in"),
            ("Route=Host(`a`)\nResponseTimeout=0", "such as `5m`"),
            ("Route=Host(`a`)\nDownPage=<html>", "Base64"),
            ("ClusterPort=22", "one of the system"),
            ("ClusterPort=25 587", "write one port"),
            ("ClusterPort=25/udp proxy-protocol", "write one port"),
            ("ClusterPort=25\nClusterPort=25:26", "twice"),
            ("ClusterPort=25\nJob=true", "a job cannot have `ClusterPort`"),
        ] {
            let why = read(lines).unwrap_err();
            assert!(why.contains(cause), "{lines}: {why}");
        }
    }
}
