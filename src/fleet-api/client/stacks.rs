//! Calls about data, images and locks.

use http::Method;

use crate::client::{FleetClient, FleetError, encoded};
use crate::wire::data::{self, ALL, Data, Home};
use crate::wire::image::PinRequest;
use crate::wire::lock::{HOLDER, Lock};
use crate::wire::service_api::Trial;
use base::http::client::Request;

impl FleetClient {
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
