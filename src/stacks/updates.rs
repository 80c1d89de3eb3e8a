//! Gives services the newer images of their tags, in a release that needs no Compose file.

use std::collections::BTreeMap;

use crate::cluster::Cluster;
use crate::compose::{STAMP_KEY, Stack};
use crate::error::{Result, StackError};
use crate::gather::Facts;
use crate::images::{self, Images, STAMP_DIGITS};
use crate::members::Member;
use crate::preflight::Preflight;
use crate::secrets;
use fleet_api::client::holdings::stack_of;
use fleet_api::wire::boards::usable;
use fleet_api::wire::image::{self, Pin};
use fleet_api::wire::outdated::{AUTO_UPDATE_KEY, updates_itself};
use fleet_api::wire::service::SECTION;
use fleet_api::wire::{UnitFile, UnitOption, built};

/// Service whose image is a tag of a registry.
#[derive(Debug, Clone, Default)]
pub struct Tagged {
    pub unit: String,
    pub stack: String,
    pub tag: String,
    pub pin: Pin,
    /// `true` if it wants each new image, and is not stopped.
    pub updates_itself: bool,
}

/// Reason why the cluster does not deploy a new image by itself.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum UpdateObstacle {
    #[error("it does not run the last release that has succeeded")]
    OtherVersion,
    #[error("the new image has other volumes or another kind of health check")]
    OtherImage,
    #[error("the new image is not known to be for each CPU that the old one is for")]
    FewerBoards,
}

impl Cluster {
    /// Returns the services that run a known digest of a tag.
    pub async fn tagged(&self) -> Result<Vec<Tagged>> {
        let tagged = self.pinned().await?.into_iter().filter_map(|(member, pin)| {
            let Member { name, service, file } = member;
            let tag =
                image::named_in(&file).filter(|tag| !tag.contains('@') && !built::is_own(tag))?;
            image::digest_of(&pin.reference)?;

            let runs = !service.is_stopped && (service.wanted > 0 || service.is_job);
            Some(Tagged {
                stack: stack_of(&name, &file),
                tag: tag.to_owned(),
                pin,
                updates_itself: runs && updates_itself(&file),
                unit: service.name,
            })
        });
        Ok(tagged.collect())
    }

    /// Returns the facts of a release that gives some units the digests with these digits, and pulls those. The caller
    /// has the stack's lock.
    pub async fn facts_of_update(
        &self,
        name: &str,
        digests: &BTreeMap<String, String>,
    ) -> Result<Facts> {
        let history = self.history(name).await?;
        let contents = history.stable().ok_or_else(|| StackError::LostText(name.to_owned()))?;
        self.remove_preflights(name).await?;
        let state = self.state(name).await?;

        let (mut stack, mut pins) =
            (Stack { name: name.to_owned(), ..Stack::default() }, BTreeMap::new());
        for released in &contents.services {
            let mut service = self.released_service(name, contents, released).await?;
            stack.is_isolated |= service.file.values(SECTION, "Networks").next().is_some();
            let Some(digits) = digests.get(&released.unit) else { continue };

            let refusal = |why| StackError::NotUpdated(released.unit.clone(), why);
            let old = released.image.as_ref().filter(|_| !state.is_changed(&service));
            let parts = old
                .zip(image::with_digest(&released.tag, digits))
                .zip(stamped(&service.file, digits));
            let ((old, reference), file) =
                parts.ok_or_else(|| refusal(UpdateObstacle::OtherVersion))?;

            let recorded = state.pin(&service, &service.file).unwrap_or(old);
            let had = usable(&service.file, Some(&recorded.variants));
            let jobs =
                [Preflight::new(&service, state.place(&service), &["get", &reference, "missing"])
                    .only_on(&had)];
            let answer = self
                .run(&jobs)
                .await?
                .remove(0)
                .map_err(|why| images::not_pulled(&jobs[0], why))?;
            let new = images::pin_of(&answer, &reference, None).filter(|it| is_alike(recorded, it));
            let mut new = new.ok_or_else(|| refusal(UpdateObstacle::OtherImage))?;

            self.try_boards(vec![(&service, &mut new)], &state.machines).await?;
            keeps_boards(&service.file, recorded, &new)
                .ok_or_else(|| refusal(UpdateObstacle::FewerBoards))?;
            pins.insert(service.key.clone(), new);

            service.file = file;
            stack.services.push(service);
        }
        if let Some(unit) = digests.keys().find(|unit| contents.service(unit).is_none()) {
            return Err(StackError::NotUpdated(unit.clone(), UpdateObstacle::OtherVersion));
        }

        let secrets = secrets::existing(self, &stack).await?;
        let (prunes, has_files, origin, returns_to, successors) = Default::default();
        let images = Images::released(pins);
        Ok(Facts {
            stack,
            state,
            prunes,
            history,
            has_files,
            origin,
            returns_to,
            successors,
            images,
            secrets,
        })
    }
}

/// Compares what is a part of a unit, and what only its Compose file can give anew.
fn is_alike(old: &Pin, new: &Pin) -> bool {
    (&new.volumes, new.has_check) == (&old.volumes, old.has_check)
}

/// Returns `true` if a unit loses no CPU with a new image.
fn keeps_boards(file: &UnitFile, old: &Pin, new: &Pin) -> bool {
    let [had, has] = [old, new].map(|pin| usable(file, Some(&pin.variants)));
    had.is_subset(&has)
}

/// Returns a unit as its Compose file gives it for another digest. So the next deploy of that file changes nothing.
pub(crate) fn stamped(file: &UnitFile, digits: &str) -> Option<UnitFile> {
    let mut lines = file.without("Unit", STAMP_KEY).options().to_vec();
    let at = lines.iter().position(|line| line.name == AUTO_UPDATE_KEY)?;
    let (name, value) = (STAMP_KEY.to_owned(), format!("{digits:.STAMP_DIGITS$}"));
    lines.insert(at, UnitOption { name, value, ..lines[at].clone() });
    UnitFile::from_options(lines).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::board::Board;
    use fleet_api::wire::boards::Variants;

    #[test]
    fn new_image_must_be_for_each_cpu_that_the_unit_may_use() {
        let [anywhere, on_amd64] =
            ["", "X-Arch=amd64"].map(|line| UnitFile::parse(&format!("[Unit]\n{line}")).unwrap());
        let (plain, mut both) = (Pin::default(), Pin::default());
        both.variants.extend(&Variants::of(Board::Arm64, true));

        assert!(keeps_boards(&anywhere, &plain, &both));
        assert!(keeps_boards(&on_amd64, &both, &plain));
        assert!(!keeps_boards(&anywhere, &both, &plain));
    }
}
