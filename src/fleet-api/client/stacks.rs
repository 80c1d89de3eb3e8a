//! Calls about stacks, and their data, images and locks.

use http::Method;

use crate::client::{FleetClient, FleetError, encoded, found};
use crate::wire::data::{self, ALL, Data, Home};
use crate::wire::image::PinRequest;
use crate::wire::lock::{HOLDER, Lock};
use crate::wire::service_api::Trial;
use crate::wire::stack_api::{Commit, HASH, History, StackStatus, Text, UNIT};
use crate::wire::stack_record::StackRecord;
use crate::wire::{UnitHash, UnitOption};
use base::http::client::Request;

impl FleetClient {
    /// Lists the stacks that have releases or problems. `None` if the daemon has no such route.
    pub async fn stacks(&self) -> Result<Option<Vec<StackStatus>>, FleetError> {
        self.one("/stacks").await
    }

    pub async fn stack(&self, name: &str) -> Result<Option<StackRecord>, FleetError> {
        self.one(&format!("/stacks/{}", encoded(name))).await
    }

    /// Returns the releases of a stack; none for an unknown one. `None` if the daemon has no such route.
    pub async fn stack_history(&self, name: &str) -> Result<Option<History>, FleetError> {
        self.one(&format!("/stacks/{}/history", encoded(name))).await
    }

    /// Returns the lines of a unit in a release.
    pub async fn released_unit(
        &self,
        stack: &str,
        (unit, hash): (&str, UnitHash),
    ) -> Result<Option<Vec<UnitOption>>, FleetError> {
        let (stack, unit) = (encoded(stack), encoded(unit));
        self.one(&format!("/stacks/{stack}/texts?{UNIT}={unit}&{HASH}={hash}")).await
    }

    /// Stores a unit for the next release.
    pub async fn store_text(&self, stack: &str, text: &Text) -> Result<(), FleetError> {
        self.send(Method::POST, &format!("/stacks/{}/texts", encoded(stack)), text).await.map(drop)
    }

    /// Begins a release, unless it would change nothing.
    pub async fn commit(&self, stack: &str, commit: &Commit) -> Result<StackRecord, FleetError> {
        self.parse(&self.send(Method::PUT, &self.signed("stacks", stack), commit).await?)
    }

    /// Cancels the release that is under way.
    pub async fn cancel_release(&self, stack: &str) -> Result<StackRecord, FleetError> {
        self.parse(&self.send(Method::POST, &self.signed("stacks", stack), &()).await?)
    }

    /// Removes the releases of a stack, and so ends the one that is under way.
    pub async fn forget_stack(&self, stack: &str) -> Result<(), FleetError> {
        let path = format!("/stacks/{}", encoded(stack));
        found(self.call(&path, Request::new(Method::DELETE, self.target(&path))).await).map(drop)
    }

    /// Lists all data: that which keeps units on their machines, and that which only a machine reports.
    /// `None` if the daemon has no such route.
    pub async fn data(&self) -> Result<Option<Vec<Data>>, FleetError> {
        self.one(&format!("/data?{ALL}=true")).await
    }

    /// Says which machine has data now, or that none has. `lock` is that of its transfer.
    pub async fn move_data(
        &self,
        name: &str,
        machine: Option<&str>,
        lock: Option<&Lock>,
    ) -> Result<(), FleetError> {
        let holder = lock.map(|lock| format!("?{HOLDER}={}", encoded(&lock.holder)));
        let path = format!("/data/{}{}", encoded(&data::key_of(name)), holder.unwrap_or_default());
        let answer = match machine {
            Some(id) => self.send(Method::PUT, &path, &Home { machine: id.to_owned() }).await,
            None => self.call(&path, Request::new(Method::DELETE, self.target(&path))).await,
        };
        answer.map(drop)
    }

    /// Returns a lock that no other command has.
    pub fn new_lock(&self) -> Lock {
        Lock { holder: hex::encode(base::random::secret::<8>()), by: self.author.clone() }
    }

    /// Takes or renews a lock.
    pub async fn lock(&self, key: &str, lock: &Lock) -> Result<(), FleetError> {
        self.send(Method::PUT, &format!("/locks/{}", encoded(key)), lock).await.map(drop)
    }

    pub async fn unlock(&self, key: &str, lock: &Lock) -> Result<(), FleetError> {
        self.send(Method::DELETE, &format!("/locks/{}", encoded(key)), lock).await.map(drop)
    }

    /// Records the image of a service's version.
    pub async fn pin_image(&self, unit: &str, request: &PinRequest) -> Result<(), FleetError> {
        self.send(Method::PUT, &format!("/images/{}", encoded(unit)), request).await.map(drop)
    }

    /// Fails if one of some deploys would be refused.
    pub async fn check(&self, trial: &Trial) -> Result<(), FleetError> {
        self.send(Method::POST, "/check", trial).await.map(drop)
    }
}
