//! Refuses a name, a route or a port that another service has. Pure.

use std::collections::BTreeSet;

use crate::daemon::cluster::Cluster;
use crate::daemon::job::Unit;
use crate::daemon::services::Service;
use crate::daemon::services::refusal::Refusal;
use fleet_api::wire::{ServiceOptions, UnitName, redirects};
use rpc::balancers::Frontend;

/// Refuses a name by which another service is found.
pub(super) fn check_names(
    cluster: &Cluster,
    (unit, options): (&Unit, &ServiceOptions),
    replaced: &[String],
) -> Result<(), Refusal> {
    let prefix = unit.name.prefix();
    let taken = rivals(cluster, unit, replaced).find_map(|other| {
        let own = other.name.prefix();
        let is_wanted = |name: &&str| {
            name.eq_ignore_ascii_case(prefix) || options.names.contains(&name.to_lowercase())
        };
        let name = other.names().chain([own]).find(is_wanted)?;
        Some(Refusal::NameTaken(name.to_owned(), other.name.clone()))
    });
    taken.map_or(Ok(()), Err)
}

/// Refuses the route of another service, unless the running version has it already, and redirects that loop.
pub(super) fn check_route(
    cluster: &Cluster,
    (unit, own): (&Unit, Option<&Service>),
    replaced: &[String],
) -> Result<(), Refusal> {
    let Some(options) = unit.service.as_deref() else { return Ok(()) };
    let new = &options.frontend;
    let old = own.and_then(Service::stable).and_then(|stable| stable.service.as_deref());
    let others = || {
        rivals(cluster, unit, replaced)
            .flat_map(|other| versions(other).map(|it| (&other.name, it)))
    };

    for (name, other) in others().filter(|_| options.is_routed()) {
        let is_new = |rival: &Frontend| {
            old.is_none_or(|old| old.frontend.routes().all(|(_, own)| !own.is_rival_of(rival)))
        };
        let is_taken = |(_, rival): (_, &Frontend)| {
            new.routes().any(|(_, own)| own.is_rival_of(rival)) && is_new(rival)
        };
        if other.frontend.routes().any(is_taken) {
            return Err(Refusal::RouteTaken(name.clone()));
        }
    }
    let all = others().map(|(_, other)| &other.frontend).chain([new]);
    redirects::find_loop(new, all).map_or(Ok(()), |endless| Err(Refusal::Loop(endless)))
}

/// Refuses a port that the balancers have on every machine, and such a port that anything else has on one.
pub(super) fn check_cluster_ports(
    cluster: &Cluster,
    (unit, own): (&Unit, Option<&Service>),
    replaced: &[String],
) -> Result<(), Refusal> {
    let Some(new) = unit.service.as_deref() else { return Ok(()) };
    let everywhere: BTreeSet<_> = new.cluster_ports().collect();
    let local: BTreeSet<_> = new.machine_ports().collect();

    // The balancers keep those of the running version until this one is healthy.
    let mut of_balancers =
        own.into_iter().flat_map(versions).chain([new]).flat_map(ServiceOptions::cluster_ports);
    if let Some(port) = of_balancers.find(|port| local.contains(port)) {
        return Err(Refusal::PortTwice(port));
    }
    if everywhere.is_empty() && local.is_empty() {
        return Ok(());
    }

    let taken = rivals(cluster, unit, replaced).find_map(|other| {
        let port = versions(other).find_map(|theirs| {
            let of_balancers = theirs
                .cluster_ports()
                .find(|port| everywhere.contains(port) || local.contains(port));
            of_balancers.or_else(|| theirs.machine_ports().find(|port| everywhere.contains(port)))
        });
        Some(Refusal::PortTaken(port?, other.name.clone()))
    });
    taken.map_or(Ok(()), Err)
}

/// Returns the options of the running version of a service, and of the one that is being deployed.
fn versions(service: &Service) -> impl Iterator<Item = &ServiceOptions> {
    [service.stable(), service.next()]
        .into_iter()
        .flatten()
        .filter_map(|version| version.service.as_deref())
}

/// Returns the services whose names and routes a unit may not have.
fn rivals<'a>(
    cluster: &'a Cluster,
    unit: &Unit,
    replaced: &[String],
) -> impl Iterator<Item = &'a Service> {
    let is_replaced = |name: &UnitName| replaced.iter().any(|own| own == name.as_str());
    cluster
        .services()
        .all()
        .filter(move |other| other.name != unit.name && !is_replaced(&other.name))
}
