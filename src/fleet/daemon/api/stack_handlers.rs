//! Handlers of the routes that the deploy of a stack needs: locks, images, and the check of all its services.

use std::collections::BTreeSet;

use crate::daemon::api::handlers::{
    ApiHandler, ApiRequest, ApiResponse, HandlerResult, bad_request, conflict, with_retries,
};
use crate::daemon::api::service_handlers::decode;
use crate::daemon::cluster::Cluster;
use crate::daemon::isolation::range;
use crate::daemon::services::{runs, trial};
use crate::daemon::stacks::commit;
use fleet_api::wire::events::printable;
use fleet_api::wire::image::{self, PinRequest};
use fleet_api::wire::lock::{self, Lock};
use fleet_api::wire::service_api::Trial;
use fleet_api::wire::{UnitName, data, one_off};

/// Longest body of a lock or an image, in bytes.
const BODY_BYTES_MAX: usize = 8 << 10;

impl ApiHandler {
    pub(super) async fn lock(&self, key: &str, request: &ApiRequest) -> HandlerResult {
        let own = lock_in(key, request)?;
        if let Some(name) = lock::data_of(key) {
            self.view().read(|cluster| {
                let mut all = runs::one_offs(cluster).map(|member| member.unit);
                let user = all.find(|unit| unit.data().any(|own| data::overlaps(own, &name)));
                user.map_or(Ok(()), |unit| Err(conflict(&one_off::obstacle(unit.name.as_str()))))
            })?;
        }

        let take = || async {
            match self.registry().lock(key, &own).await {
                // Another command was faster, and the next look shows it.
                Err(failure) if failure.is_conflict() => self.registry().lock(key, &own).await,
                taken => taken,
            }
        };

        let Some(other) = with_retries(take).await? else { return Ok(ApiResponse::empty(204)) };
        let what = match lock::data_of(key) {
            Some(name) => format!("transfer of `{name}`"),
            None => "deploy of this stack".to_owned(),
        };
        let author = Some(printable(&other.by)).filter(|name| !name.is_empty());
        let author = author.map_or_default(|name| format!(", by {name}"));
        Err(conflict(&format!("another {what} runs{author}")))
    }

    pub(super) async fn unlock(&self, key: &str, request: &ApiRequest) -> HandlerResult {
        let own = lock_in(key, request)?;
        with_retries(|| self.registry().unlock(key, &own)).await?;
        Ok(ApiResponse::empty(204))
    }

    pub(super) async fn pin_image(&self, name: &str, request: &ApiRequest) -> HandlerResult {
        let name = UnitName::parse(name)?;
        let PinRequest { essence, mut pin } = decode_small(request)?;
        if !pin.reference.is_empty() && image::digest_of(&pin.reference).is_none() {
            return Err(bad_request("the reference is not `REPOSITORY@sha256:DIGITS`"));
        }

        // A rollback, a restore and an older client know less of the same image.
        self.view().read(|cluster| pin.learn_boards(cluster.services().image(&name, essence)));
        with_retries(|| self.registry().set_image(name.as_str(), essence, Some(&pin))).await?;
        Ok(ApiResponse::empty(204))
    }

    pub(super) async fn check(&self, request: &ApiRequest) -> HandlerResult {
        let mut asked: Trial = decode(request)?;
        let mut units = Vec::new();
        for (name, options) in std::mem::take(&mut asked.deployed) {
            units.push(self.checked_unit(&UnitName::parse(&name)?, options)?);
        }

        if let Some(stack) = &asked.stack {
            let ready = self.view().read(|cluster| commit::check_ready(cluster, stack));
            ready.map_err(|why| conflict(&format!("{stack}: {why}")))?;
        }
        if let Some(unit) = units.iter().find(|unit| unit.is_isolated()) {
            // One machine that was rolled back must not hold up the fix of a stack that is isolated already.
            let is_known = self.view().read(|cluster| {
                let deployed = cluster.services().all().filter_map(|service| service.latest());
                let known: BTreeSet<_> = deployed.flat_map(|it| it.networks()).collect();
                units.iter().flat_map(|it| it.networks()).any(|name| known.contains(name))
            });
            if !is_known {
                self.check_machines("isolated networks", |it| it.networks)?;
            }

            let keys = self.registry().keys();
            if let Some(why) = with_retries(|| range::obstacle(&*keys)).await? {
                return Err(conflict(&format!("{}: {why}", unit.name)));
            }
        }

        let tried = trial::run(self.view().read(Cluster::clone), &asked, &units);
        tried.map_err(|why| conflict(&why))?;
        Ok(ApiResponse::empty(204))
    }
}

fn lock_in(key: &str, request: &ApiRequest) -> Result<Lock, ApiResponse> {
    if !lock::is_key(key) {
        return Err(bad_request("this is no lock of data or of a stack"));
    }
    decode_small(request)
}

fn decode_small<T: serde::de::DeserializeOwned>(request: &ApiRequest) -> Result<T, ApiResponse> {
    if request.body.len() > BODY_BYTES_MAX {
        return Err(ApiResponse::error(413, &format!("the body is over {BODY_BYTES_MAX} bytes")));
    }
    decode(request)
}
