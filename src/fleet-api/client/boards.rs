//! Tells whether a cluster can have machines with different CPUs.

use crate::wire::RegistryPaths;
use crate::wire::registry::RoomObject;
use rpc::document;
use rpc::keys::{Keys, KeysFailure};
use rpc::wire::machines::SHORT_ID_CHARS;

/// Member that would put images for amd64 on any machine, if it became the leader.
#[derive(Debug, thiserror::Error)]
#[error(
    "the member {0:.SHORT_ID_CHARS$} is too old for machines with other CPUs; update all members first"
)]
pub struct OldMember(String);

/// Returns the reason why a machine that is not amd64 may not join.
pub async fn obstacle(
    keys: &dyn Keys,
    paths: &RegistryPaths,
) -> Result<Option<OldMember>, KeysFailure> {
    let rooms = document::all_parsed::<RoomObject>(keys, &paths.rooms()).await?;
    let old = rooms.into_iter().find(|(_, it)| !it.features.worker && !it.features.boards);
    Ok(old.map(|(id, _)| OldMember(id)))
}
