//! Says who reaches the published ports of a service, by the firewalls of its machines.

use std::collections::BTreeSet;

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
        for port in ports {
            if is_on_loopback(port, &text) {
                self.output.line(format_args!("  only its own machine reaches {port}"));
                continue;
            }
            for line in
                firewalls.iter().map(|open| reach(port, open.as_deref())).collect::<BTreeSet<_>>()
            {
                self.output.line(line);
            }
        }
    }
}

/// Describes a port behind a firewall with these openings, or without one.
fn reach(port: Opening, open: Option<&[Opening]>) -> String {
    let Some(open) = open else {
        return format!("  everybody reaches {port}; `corebox cluster set firewall=on` closes it");
    };
    let fitting = WEB_PORTS.iter().chain(open).filter(|it| it.covers(&port));
    let Some(sources) =
        fitting.map(|it| Some(format!(", {}", it.from?))).collect::<Option<String>>()
    else {
        return format!("  everybody reaches {port}");
    };

    // The command refuses sources for a port that it opens to everybody.
    let others = open.iter().copied().filter(|it| !port.covers(it));
    let wider = listed(&others.chain([port]).collect::<Vec<_>>());
    format!(
        "  only the cluster{sources} and its private network reach {port}; \
         `corebox cluster set firewall='{wider}'` opens it to everybody"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_that_opens_a_port_keeps_the_others() {
        let open = ["25", "5432 from 192.0.2.0/24"].map(|text| text.parse().unwrap());
        let of = |port| reach(Opening::tcp(port), Some(&open));

        assert_eq!([of(25), of(443)], ["  everybody reaches 25", "  everybody reaches 443"]);
        assert!(of(5432).starts_with("  only the cluster, 192.0.2.0/24 and"), "{}", of(5432));
        assert!(of(5432).contains("firewall='25,5432'"), "{}", of(5432));
        assert!(of(6379).contains("firewall='25,5432 from 192.0.2.0/24,6379'"), "{}", of(6379));
    }
}
