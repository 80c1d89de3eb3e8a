//! Changes of the registry that the engine decides on, besides the machines of units.

use std::sync::Arc;

use crate::daemon::job::Unit;
use crate::daemon::registry::{RegistryClient, WriteResult};
use fleet_api::wire::api::MetadataChange;
use fleet_api::wire::copies::Newest;
use fleet_api::wire::image::Pin;
use fleet_api::wire::registry::{DRAIN, MOVE_FAILED, Transit};
use fleet_api::wire::service_record::ServiceRecord;
use fleet_api::wire::stack_record::StackRecord;
use fleet_api::wire::{JobState, UnitHash};

/// Change of the registry. Orders are written one after the other, and may stop after any of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Order {
    /// Create a launched unit, on this machine or on none.
    Create(Arc<Unit>, Option<String>),
    /// Remove a unit.
    Destroy(String),
    /// Give a unit another file.
    SetFile(Arc<Unit>),
    /// Give an instance another version on its machine, which is empty if it has none. The agent stops the old one first.
    Replace(Arc<Unit>, String),
    /// Set the desired state of a unit.
    SetState(String, JobState),
    /// Replace the record of a service, unless it was written after this index.
    Save(String, Box<ServiceRecord>, Option<u64>),
    /// The same for the record of a stack.
    SaveStack(String, Box<StackRecord>, Option<u64>),
    /// Store the text of a service's version.
    AddVersion(Arc<Unit>),
    /// Remove it.
    RemoveVersion(String, UnitHash),
    /// Record or remove the image of the versions with this essence.
    SetImage(String, UnitHash, Option<Pin>),
    /// Give the data of a scheduled unit its machine again, after `forget`.
    Settle(Arc<Unit>, String),
    /// Replace the record of some data, unless it was written after this index.
    Record(String, Newest, Option<u64>),
    /// Begin or end the move of a unit.
    Transit(String, Option<Transit>),
    /// Remove the request to move a unit.
    EndMove(String),
    /// Give up the drain or rebalance of a machine, for this reason.
    Halt(String, String),
}

impl Order {
    pub async fn write(&self, registry: &RegistryClient) -> WriteResult {
        match self {
            Self::Create(unit, machine) => {
                tracing::info!(unit = %unit.name, machine, "instance created");
                registry.create(unit, machine.as_deref()).await
            }
            Self::Destroy(unit) => {
                tracing::info!(%unit, "instance removed");
                registry.destroy(unit).await.map(drop)
            }
            Self::SetFile(unit) => registry.save_unit(&unit.name, &unit.file).await,
            Self::Replace(unit, machine) => {
                tracing::info!(unit = %unit.name, machine, "instance replaced in place");
                if !machine.is_empty() {
                    registry.settle_data(unit, machine).await?;
                }
                registry.save_unit(&unit.name, &unit.file).await
            }
            Self::SetState(unit, state) => registry.set_target_state(unit, *state).await,
            Self::Save(unit, record, index) => registry.save_service(unit, record, *index).await,
            Self::SaveStack(stack, record, index) => {
                let stage = record.rollout.as_ref().map(|rollout| rollout.stage);
                tracing::debug!(%stack, ?stage, "release goes on");
                registry.save_stack(stack, record, *index).await
            }
            Self::AddVersion(unit) => registry.save_version(unit.name.as_str(), &unit.file).await,
            Self::RemoveVersion(unit, hash) => registry.remove_version(unit, *hash).await,
            Self::SetImage(unit, essence, pin) => {
                registry.set_image(unit, *essence, pin.as_ref()).await
            }
            Self::Settle(unit, machine) => registry.settle_data(unit, machine).await,
            Self::Record(name, record, index) => registry.save_newest(name, record, *index).await,
            Self::Transit(unit, transit) => registry.set_transit(unit, transit.as_ref()).await,
            Self::EndMove(unit) => registry.end_move(unit).await,
            Self::Halt(machine, why) => {
                tracing::warn!(%machine, %why, "no more units leave this machine");
                for (key, value) in [(MOVE_FAILED, Some(why.clone())), (DRAIN, None)] {
                    let change =
                        MetadataChange { machine: machine.clone(), key: key.to_owned(), value };
                    registry.set_metadata(&change).await?;
                }
                Ok(())
            }
        }
    }
}
