//! Finds the reasons for which a deploy would fail halfway. Nothing that runs is changed.

use std::collections::BTreeSet;

use crate::boards;
use crate::cluster::Cluster;
use crate::error::{MissingData, Result, StackError};
use crate::gather::Facts;
use crate::images::{self, is_local};
use crate::preflight::{Failure, Preflight};
use crate::progress::{Report, Warning};
use crate::secrets;
use crate::state::options_of;
use fleet_api::client::FleetError;
use fleet_api::wire::data;
use fleet_api::wire::service::{MachinePort, SECTION, machine_ports};
use fleet_api::wire::service_api::Trial;

impl Facts {
    /// Refuses what the cluster would refuse for any service.
    pub async fn check(&self, cluster: &Cluster, report: &mut impl Report) -> Result<()> {
        let Self { stack, state, .. } = self;
        if let Some(known) = &self.secrets {
            secrets::check(stack, known)?;
        }

        for (name, _) in state.unsettled(stack).into_iter().filter(|(_, holder)| holder.is_none()) {
            let kind =
                if data::is_volume(name) { MissingData::Volume } else { MissingData::Directory };
            let missing = kind(name.to_owned());
            if state.machines.values().all(|machine| machine.reports_data) {
                return Err(StackError::NoData(missing));
            }
            report.warn(Warning::NoData(missing));
        }

        let (goes_back, variants) = (self.returns_to.is_some(), self.images.variants(stack));
        let trial = Trial { goes_back, variants, ..state.trial(stack, self.prunes) };
        match cluster.fleet.check(&trial).await {
            Err(FleetError::Refused { code: 409, message }) => Err(StackError::Trial(message)),
            checked => checked.map_err(StackError::fleet("Error deploying")),
        }?;

        for service in self.changed() {
            if let Some(board) = boards::only_machine(&self.images.boards(service), &state.machines)
            {
                report.warn(Warning::OneMachine { key: &service.key, board });
            }
        }

        let before: Vec<_> = state.members.iter().map(|member| &member.file).collect();
        let after = state.files_after(stack, self.prunes);
        cluster.warn_of_neighbours(&stack.name, [&before, &after], report).await
    }

    /// Pulls the new images, and lets Docker open the new ports. Programs outside of fleet reserve none.
    pub async fn try_out(&self, cluster: &Cluster, report: &mut impl Report) -> Result<()> {
        let Self { state, images, .. } = self;
        images::pull(cluster, self, report).await?;

        let published = state.members.iter().flat_map(|old| old.file.values(SECTION, "Publish"));
        let mut held: BTreeSet<_> = published.flat_map(ports_in).collect();
        for old in state.members.iter().chain(&state.taken) {
            held.extend(options_of(old.name.as_str(), &old.file).cluster_ports());
        }
        for service in self.changed().filter(|service| !is_local(service)) {
            for (ports, mapping) in &service.mappings {
                if ports_in(ports).any(|port| held.contains(&port)) {
                    continue;
                }
                let words = ["port", images.name(service), mapping];
                let job = Preflight::new(service, state.place(service), &words)
                    .only_on(&images.boards(service));

                let mut outcomes =
                    cluster.run(&[Preflight { publishes: Some(ports), ..job }]).await?;
                if let Some(Err(why @ Failure::Failed(_))) = outcomes.pop() {
                    let (ports, key) = (ports.clone(), service.key.clone());
                    return Err(StackError::PortTaken { ports, key, why });
                }
            }
        }
        Ok(())
    }
}

/// Returns the ports in a value of `Publish=`.
fn ports_in(value: &str) -> impl Iterator<Item = MachinePort> {
    value.split_whitespace().filter_map(machine_ports).flatten()
}
