//! The guards that a deploy adds to a unit, and what an isolated container gains without its own. Pure.
//!
//! They are lines of the unit, so an update changes nothing for a service that runs, and a rollback takes them back.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::wire::isolation::{Membership, STRANGER_KEY, reachable_ports};
use crate::wire::service::{MachinePort, SECTION};
use crate::wire::{ServiceOptions, UnitFile, UnitOption};
use base::route::options::network;
use rpc::wire::firewall::{Opening, is_open_to_all};
use rpc::wire::isolation::DEFAULT_RANGE;

/// Key of `[X-Service]` that keeps a route off plain HTTP.
pub const HTTPS_KEY: &str = "HTTPS";

/// Facts beside the unit that decide about [`HTTPS_KEY`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Circumstances<'a> {
    /// `true` if the route asks for TLS in another way, as by a label.
    pub wants_tls: bool,
    /// `true` if a machine would refuse the key.
    pub has_old_machines: bool,
    /// The version that runs.
    pub deployed: Option<&'a UnitFile>,
}

/// Returns a unit with the guards that it does not mention.
pub fn guarded(file: UnitFile, options: &ServiceOptions, facts: Circumstances<'_>) -> UnitFile {
    let mut added = Vec::new();
    if options.membership.passes_for_machine() && file.values("Unit", STRANGER_KEY).next().is_none()
    {
        added.push(UnitOption::new("Unit", STRANGER_KEY, "true"));
    }

    for (name, route) in options.frontend.routes().filter(|(_, route)| !route.only_redirects) {
        let key =
            if name.is_empty() { HTTPS_KEY.to_owned() } else { format!("{HTTPS_KEY}.{name}") };
        let is_private = facts.wants_tls || !route.logins.is_empty();
        // The rollback of a machine must not open a route again.
        let had_it = facts.deployed.is_some_and(|old| old.values(SECTION, &key).next().is_some());
        if is_private && route.https.is_none() && (had_it || !facts.has_old_machines) {
            added.push(UnitOption::new(SECTION, &key, "auto"));
        }
    }

    if added.is_empty() {
        return file;
    }
    // Each line goes to the end of its section, where a reader of the text would have it.
    let mut lines = file.options().to_vec();
    for line in added {
        let last = lines.iter().rposition(|other| other.section == line.section);
        lines.insert(last.map_or(lines.len(), |at| at + 1), line);
    }
    UnitFile::from_options(lines).unwrap_or(file)
}

/// Service that lets the machines in where it keeps strangers out.
#[derive(Debug)]
struct Trusting {
    name: String,
    networks: BTreeSet<String>,
    ports: BTreeSet<MachinePort>,
    has_route: bool,
}

/// All that the machines of a cluster reach, and strangers do not.
#[derive(Debug)]
pub struct Privileges(Vec<Trusting>);

impl Privileges {
    /// `machines` are their addresses, and `open` the openings of their firewall, if they have one.
    pub fn new<'a>(
        services: impl IntoIterator<Item = (&'a str, &'a ServiceOptions, &'a UnitFile)>,
        machines: &[IpAddr],
        open: Option<&[Opening]>,
    ) -> Self {
        let trusting = |(name, options, file): (&str, &ServiceOptions, &UnitFile)| {
            let mut ports = reachable_ports(&options.published, file);
            ports.retain(|port| !is_open_to_all((*port).into(), open));

            let has_route = options.frontend.routes().any(|(_, route)| {
                let allowed: Vec<_> =
                    route.allow.iter().filter_map(|it| network(it).ok()).collect();
                allowed.iter().any(|it| machines.iter().any(|ip| it.contains(ip)))
                    && !allowed.iter().any(|it| it.contains(&IpNet::V4(DEFAULT_RANGE)))
            });

            let networks = options.membership.networks.clone();
            (has_route || !ports.is_empty()).then(|| Trusting {
                name: name.to_owned(),
                networks,
                ports,
                has_route,
            })
        };
        Self(services.into_iter().filter_map(trusting).collect())
    }

    /// Returns the words for the first few that a container has only because it passes for its machine.
    pub fn of(&self, own: &Membership) -> Option<String> {
        const NAMED_MAX: usize = 3;
        let apart = self
            .0
            .iter()
            .filter(|it| own.passes_for_machine() && it.networks.is_disjoint(&own.networks));
        let gains = apart.flat_map(|Trusting { name, ports, has_route, .. }| {
            let ports = ports
                .difference(&own.machine_ports)
                .map(move |port| format!("port {port} of {name}"));
            has_route.then(|| format!("the route of {name}")).into_iter().chain(ports)
        });

        let gains: Vec<_> = gains.take(NAMED_MAX).collect();
        (!gains.is_empty()).then(|| gains.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::UnitName;

    const LOGIN: &str = "Login=ada:$2y$04$abcdefghijklmnopqrstuvwxyzabcdefghijklmnopqrstuvwxyz0";

    fn unit(lines: &str) -> (UnitFile, ServiceOptions) {
        let text = format!(
            "[Service]\nExecStart=docker run --network fl-${{FLEET_BRIDGE}} a\n[X-Service]\n{lines}"
        );
        let file = UnitFile::parse(&text).unwrap();
        let options = ServiceOptions::read(&UnitName::parse("a@.service").unwrap(), &file);
        (file, options.unwrap().unwrap())
    }

    #[test]
    fn login_gets_https_unless_it_chooses_or_a_machine_is_too_old() {
        let https = |lines: &str, facts| {
            let (file, options) = unit(&format!("Port=80\nRoute=Host(`a`)\n{lines}"));
            guarded(file, &options, facts).values(SECTION, HTTPS_KEY).collect::<String>()
        };
        let (usual, (deployed, _)) =
            (Circumstances::default(), unit("Port=1\nRoute=Host(`a`)\nHTTPS=auto"));
        let mixed = Circumstances { has_old_machines: true, ..usual };

        assert_eq!([https("", usual), https(LOGIN, usual)], ["", "auto"]);
        assert_eq!(https("", Circumstances { wants_tls: true, ..usual }), "auto");
        assert_eq!(https(&format!("{LOGIN}\nHTTPS=optional"), usual), "optional");
        assert_eq!(https(LOGIN, mixed), "");
        let (file, options) = unit(&format!(
            "Port=80\nRoute=Host(`a`)\nRoute.b=Host(`b`)\n{}",
            LOGIN.replacen('=', ".b=", 1)
        ));
        assert!(guarded(file, &options, usual).canonical().ends_with("z0\nHTTPS.b=auto\n"));
        assert_eq!(https(LOGIN, Circumstances { deployed: Some(&deployed), ..mixed }), "auto");
    }

    #[test]
    fn only_what_is_closed_to_strangers_is_a_privilege() {
        let gains = |target: &str, client: &str, open: Option<&[Opening]>| {
            let (file, options) = unit(&format!("Networks=a\nPort=80\nRoute=Host(`a`)\n{target}"));
            let privileges =
                Privileges::new([("db.a", &options, &file)], &[[10, 0, 0, 1].into()], open);
            privileges.of(&unit(client).1.membership).unwrap_or_default()
        };
        let (closed, other) = (Some(&[][..]), "Networks=b");

        assert_eq!(
            gains("Allow=10.0.0.0/8\nPublish=443 5432", other, closed),
            "the route of db.a, port 5432 of db.a"
        );
        for (target, client, open) in [
            ("Allow=192.0.2.0/24", other, closed),
            ("Allow=0.0.0.0/0", other, closed),
            ("Publish=5432", other, None),
            ("Publish=5432", other, Some(&[Opening::tcp(5432)][..])),
            ("Publish=5432", "Networks=a b", closed),
            ("Publish=5432", "Networks=b\nInternal=b", closed),
            ("Publish=5432", "Networks=b\nMachinePorts=5432", closed),
            ("Publish=5432", "Networks=b\n[Unit]\nX-Stranger=true", closed),
        ] {
            assert_eq!(gains(target, client, open), "", "{target} for {client}");
        }
    }
}
