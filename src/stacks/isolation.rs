//! Decides if a deploy isolates its stack, and finds the networks that it shares with others.

use std::collections::BTreeMap;

use crate::cluster::Cluster;
use crate::compose::{DeployedNetwork, EXTERNAL_KEY, Known, Request, Stack};
use crate::error::{Result, StackError, SwitchObstacle};
use crate::members::Member;
use crate::progress::{Report, Warning};
use crate::state::ClusterState;
use fleet_api::wire::UnitFile;
use fleet_api::wire::isolation::docker_network;
use fleet_api::wire::names::short_name;
use fleet_api::wire::service::SECTION;
use fleet_api::wire::service_api::Service;
use fleet_api::wire::stack::STACK_KEY;
use rpc::document;
use rpc::wire::settings::{ISOLATE_STACKS, SETTINGS, Settings};

/// Way in which a unit is on a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Joined {
    is_internal: bool,
    is_external: bool,
}

fn networks_in(file: &UnitFile) -> impl Iterator<Item = (&str, Joined)> {
    let names = |section, key| file.values(section, key).flat_map(str::split_whitespace);
    names(SECTION, "Networks").map(move |name| {
        let has = |section, key| names(section, key).any(|own| own == name);
        let (is_internal, is_external) = (has(SECTION, "Internal"), has("Unit", EXTERNAL_KEY));
        (name, Joined { is_internal, is_external })
    })
}

fn is_isolated(file: &UnitFile) -> bool {
    file.values(SECTION, "Networks").next().is_some()
}

impl ClusterState {
    /// Returns the deployed services that have a bridge, each with `true` if it is isolated.
    fn modes(&self) -> impl Iterator<Item = (&Member, bool)> {
        let has_bridge = |it: &&Member| !matches!(docker_network(&it.file), Some("host" | "none"));
        self.members.iter().filter(has_bridge).map(|member| (member, is_isolated(&member.file)))
    }

    /// Returns `true` if a deploy turns the isolation on or off. The versions before and after that cannot reach each
    /// other, so no instance can replace another one.
    pub fn switches(&self, stack: &Stack) -> bool {
        self.modes().any(|(_, is_isolated)| is_isolated != stack.is_isolated)
    }

    /// Returns the reason why a switch would not bring a service back as it is.
    fn obstacle(&self, service: &Service, stack: &Stack, prunes: bool) -> Option<SwitchObstacle> {
        let Service { name, wanted, is_stopped, is_job, .. } = service;
        let Some(new) = stack.services.iter().find(|it| it.unit.as_str() == name) else {
            let stays = !prunes || stack.inactive.contains(short_name(name));
            return stays.then(|| SwitchObstacle::LeftOut(name.clone()));
        };

        let is_scaled_down = *wanted == 0 && !is_stopped && !is_job && new.unit.is_template();
        (is_scaled_down && !self.is_off(new)).then(|| SwitchObstacle::ScaledDown(name.clone()))
    }

    /// Returns the services that `scale` has changed, with their numbers, unless the file changes those too.
    pub fn scales(&self, stack: &Stack) -> Vec<(&str, u32)> {
        let scale = |Member { service, .. }: &'_ Member| {
            let new = stack.services.iter().find(|it| it.unit.as_str() == service.name)?;
            let declared = new.file.values(SECTION, "Instances").last()?.parse().ok()?;
            let wanted =
                u32::try_from(service.wanted).ok().filter(|it| ![0, declared].contains(it));
            wanted.filter(|_| service.declared == Some(declared))
        };
        self.members.iter().filter_map(|it| Some((&*it.service.name, scale(it)?))).collect()
    }
}

/// Finds the isolation for a request without `--isolate`: a deployed stack stays as it is, and a new one follows the cluster.
pub(crate) async fn choose(
    cluster: &Cluster,
    (request, stack): (&Request, &Stack),
    state: &ClusterState,
    known: &mut Known,
) -> Result<()> {
    known.isolates = state.modes().map(|(_, mode)| mode).max();
    if request.isolates.or(known.isolates).is_none() && isolates_new_stacks(cluster, state).await? {
        known.isolates = Some(true);
    }

    if stack.has_named_networks {
        known.networks = Some(cluster.networks().await?);
    }
    Ok(())
}

async fn isolates_new_stacks(cluster: &Cluster, state: &ClusterState) -> Result<bool> {
    let settings = match &cluster.vault {
        Some(vault) => document::parsed::<Settings>(&*vault.keys, SETTINGS).await,
        None => Ok(None),
    };
    let settings =
        settings.map_err(StackError::store("Error reading the settings of the cluster"))?;

    let is_configured = state.machines.values().any(|machine| machine.isolates_stacks);
    Ok(settings.and_then(|all| all.get(&ISOLATE_STACKS)).unwrap_or(is_configured))
}

/// Refuses a switch that would end a command, start a service that is off, or stop one for good.
pub(crate) async fn check_switch(
    cluster: &Cluster,
    stack: &Stack,
    state: &ClusterState,
    prunes: bool,
) -> Result<()> {
    let services: Vec<_> = state.members.iter().map(|member| member.service.clone()).collect();
    let command = cluster.commands_of(&services).await?.pop();
    let command = command.map(|(unit, _)| SwitchObstacle::Command(unit.name));

    let obstacle = services.iter().find_map(|service| state.obstacle(service, stack, prunes));
    obstacle.or(command).map_or(Ok(()), |why| Err(StackError::Switch(why)))
}

impl Cluster {
    async fn networks(&self) -> Result<BTreeMap<String, DeployedNetwork>> {
        let mut all = BTreeMap::<_, DeployedNetwork>::new();
        let mut files = self.files().await?;
        for service in self.services().await? {
            let file =
                service.name.parse().ok().and_then(|name| files.remove(&name)).unwrap_or_default();
            let stack = file.values("Unit", STACK_KEY).last().unwrap_or(&service.name);
            for (name, Joined { is_internal, is_external }) in networks_in(&file) {
                let DeployedNetwork { owners, users } = all.entry(name.to_owned()).or_default();
                if is_external { users } else { owners }.insert(stack.to_owned(), is_internal);
            }
        }
        Ok(all)
    }

    /// Names the other stacks that depend on a network which a stack defines now, and which it drops or changes.
    /// `files` are its units before and after that.
    pub async fn warn_of_neighbours(
        &self,
        stack: &str,
        files: [&[&UnitFile]; 2],
        report: &mut impl Report,
    ) -> Result<()> {
        let [before, after] = files.map(|files| {
            files.iter().flat_map(|file| networks_in(file)).collect::<BTreeMap<_, _>>()
        });
        let changed =
            before.iter().filter(|(name, old)| !old.is_external && after.get(*name) != Some(old));
        let changed: Vec<_> = changed.map(|(name, _)| *name).collect();
        if changed.is_empty() {
            return Ok(());
        }

        let all = self.networks().await?;
        for network in changed {
            let Some(DeployedNetwork { owners, users }) = all.get(network) else { continue };
            for other in users.keys().chain(owners.keys()).filter(|other| *other != stack) {
                report.warn(if after.contains_key(network) {
                    Warning::NetworkChanged { other, network }
                } else {
                    Warning::NetworkDropped { other, network, stack }
                });
            }
        }
        Ok(())
    }
}
