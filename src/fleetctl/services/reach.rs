//! Says who reaches the published ports of a service, by the firewalls of its machines.

use std::collections::{BTreeMap, BTreeSet};

use crate::session::Session;
use fleet_api::wire::UnitFile;
use fleet_api::wire::isolation::is_on_loopback;
use fleet_api::wire::service::SECTION;
use rpc::wire::firewall::{Opening, WEB_PORTS, listed};
use stacks::state::options_of;

impl Session {
    /// Prints a line for each published port. Only a secured cluster has reports of its machines.
    pub(crate) async fn show_reach(&mut self, unit: &str, file: &UnitFile) {
        let published = file.values(SECTION, "Publish").filter_map(|it| it.parse().ok());
        let ports: Vec<Opening> =
            published.chain(options_of(unit, file).cluster_ports().map(Opening::from)).collect();
        let Some(vault) = self.vault.as_ref().filter(|_| !ports.is_empty()) else { return };
        let Ok(Some(service)) = self.client.service(unit).await else { return };

        let machines: BTreeSet<_> =
            service.instances.iter().map(|it| &it.machine_id).filter(|id| !id.is_empty()).collect();
        let mut firewalls = BTreeSet::new();
        for machine in machines {
            firewalls.extend(vault.open_ports(machine).await.ok());
        }

        let text = file.canonical();
        let (inner, outer): (Vec<_>, Vec<_>) =
            ports.into_iter().partition(|port| is_on_loopback(*port, &text));
        for port in inner {
            self.output.line(format_args!("  only its own machine reaches {port}"));
        }
        for line in firewalls
            .iter()
            .flat_map(|open| reach(&outer, open.as_deref()))
            .collect::<BTreeSet<_>>()
        {
            self.output.line(line);
        }
    }
}

/// Describes ports behind a firewall with these openings, or without one. Those that the same sources reach share a
/// command, since each list replaces the last one.
fn reach(ports: &[Opening], open: Option<&[Opening]>) -> Vec<String> {
    let Some(open) = open else {
        let line = |port| {
            format!("  everybody reaches {port}; `corebox cluster set firewall=on` closes it")
        };
        return ports.iter().map(line).collect();
    };

    let mut lines = Vec::new();
    let mut closed = BTreeMap::<String, Vec<_>>::new();
    for port in ports {
        let fitting = WEB_PORTS.iter().chain(open).filter(|it| it.covers(port));
        match fitting.map(|it| Some(format!(", {}", it.from?))).collect() {
            Some(sources) => closed.entry(sources).or_default().push(*port),
            None => lines.push(format!("  everybody reaches {port}")),
        }
    }

    for (sources, ports) in closed {
        // The command refuses sources for a port that it opens to everybody.
        let others = open.iter().filter(|it| !ports.iter().any(|port| port.covers(it)));
        let wider = listed(&others.chain(&ports).copied().collect::<Vec<_>>());
        lines.push(format!(
            "  only the cluster{sources} and its private network reach {}; \
             `corebox cluster set firewall='{wider}'` opens {} to everybody",
            listed(&ports),
            if ports.len() == 1 { "it" } else { "them" }
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_that_opens_a_port_keeps_the_others() {
        let open = ["25", "5432 from 192.0.2.0/24"].map(|text| text.parse().unwrap());
        let of = |port| reach(&[Opening::tcp(port)], Some(&open)).concat();

        assert_eq!([of(25), of(443)], ["  everybody reaches 25", "  everybody reaches 443"]);
        assert!(of(5432).starts_with("  only the cluster, 192.0.2.0/24 and"), "{}", of(5432));
        assert!(of(5432).contains("firewall='25,5432'"), "{}", of(5432));
        assert!(of(6379).contains("firewall='25,5432 from 192.0.2.0/24,6379'"), "{}", of(6379));

        let both = reach(&[587, 993].map(Opening::tcp), Some(&[])).concat();
        assert!(both.contains("firewall='587,993'` opens them"), "{both}");
    }
}
