//! Finds the facts that decide about the [guards](fleet_api::wire::guards) of a deploy.

use std::net::IpAddr;

use crate::cluster::Cluster;
use crate::compose::{Known, Stack};
use crate::error::Result;
use crate::progress::{Report, Warning};
use crate::state::{ClusterState, options_of};
use fleet_api::wire::guards::Privileges;
use fleet_api::wire::names::short_name;

/// Adds these facts, and names what the containers of a stack lose by the guards.
pub(crate) async fn choose(
    cluster: &Cluster,
    (stack, state): (&Stack, &ClusterState),
    known: &mut Known,
    report: &mut impl Report,
) -> Result<()> {
    known.has_old_machines = state.machines.values().any(|machine| !machine.knows_sites);

    let deployed =
        stack.services.iter().filter_map(|new| Some((new.unit.as_str(), state.file(new)?)));
    let mut own: Vec<_> =
        deployed.map(|(unit, file)| (unit, options_of(unit, file).membership)).collect();
    own.retain(|(_, membership)| membership.passes_for_machine());
    if own.is_empty() {
        return Ok(());
    }

    let privileges = privileges(cluster, state).await?;
    for (unit, gains) in own.iter().filter_map(|(unit, own)| Some((*unit, privileges.of(own)?))) {
        known.privileged.insert(unit.to_owned());
        report.warn(Warning::Stranger { service: short_name(unit), gains });
    }
    Ok(())
}

async fn privileges(cluster: &Cluster, state: &ClusterState) -> Result<Privileges> {
    let (mut units, services) = (cluster.units().await?, cluster.services().await?);
    units.retain(|unit| services.iter().any(|service| service.name == unit.name));

    let files = units.iter().map(|unit| (&*unit.name, unit.file()));
    let all: Vec<_> = files.map(|(unit, file)| (unit, options_of(unit, &file), file)).collect();
    let addresses: Vec<IpAddr> =
        state.machines.values().filter_map(|machine| machine.primary_ip.parse().ok()).collect();
    let open = cluster.openings().await?;

    let all = all.iter().map(|(unit, options, file)| (short_name(unit), options, file));
    Ok(Privileges::new(all, &addresses, open.as_deref()))
}
