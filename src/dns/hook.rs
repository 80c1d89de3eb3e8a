//! Tells a webhook of the balancers at each change, and at least once.

use std::fmt;
use std::time::Duration;

use http::{Method, StatusCode};
use serde_json::json;
use tokio::time::timeout;

use crate::goal::Goal;
use crate::keeper::{Reached, Term};
use crate::saved::Saved;
use base::backoff::Backoff;
use base::exit::chain;
use base::http::client::{HttpClient, HttpError, Request};
use base::sha256::Sha256;
use base::url::Url;
use rpc::keys::KeysFailure;
use rpc::wire::dns::{HOOK, HookState};

/// Timeout for a call. The receiver may move an address before it answers.
const TIMEOUT: Duration = Duration::from_secs(30);
/// First and longest delay after a failure.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

#[derive(Clone)]
pub struct Hook {
    /// It has the login of the URL.
    pub http: HttpClient,
    /// Its path is a secret.
    pub url: Url,
    /// Name by which the owner knows the cluster.
    pub cluster: String,
    /// Serial of the setting. A new one gets the present balancers.
    pub serial: u64,
}

/// Failure of a call. None has more of the URL than its host.
#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error(transparent)]
    Unreachable(HttpError),
    #[error("it answers {0}")]
    Refused(StatusCode),
}

impl fmt::Debug for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hook").field("origin", &self.url.origin).finish_non_exhaustive()
    }
}

impl Hook {
    /// Returns only if the store fails.
    pub(crate) async fn run(&self, term: &Term<'_>, reached: &Reached) -> Result<!, KeysFailure> {
        let mut saved = Saved::<HookState>::read(&*term.keeper.keys, HOOK).await?;
        let mut goals = term.goals();
        let mut backoff = Backoff::new(RETRY_DELAYS.0, RETRY_DELAYS.1);
        loop {
            let goal = goals.current().await;
            let message = self.message(&goal);
            let digest = hex::encode(&Sha256::digest(format!("{} {message}", self.serial))[..8]);

            if saved.value.told != digest {
                // A call without an answer may have had its effect.
                reached.send_replace(None);
                saved.set(HookState { told: String::new(), ..saved.value.clone() }).await?;

                let failure = self.call(message).await.err().map(|error| chain(&error));
                saved
                    .set(HookState {
                        told: if failure.is_none() { digest } else { String::new() },
                        failure,
                    })
                    .await?;
            }

            if let Some(why) = &saved.value.failure {
                tracing::warn!(why, "call of the balancer hook has failed");
                timeout(backoff.next_wait(), goals.changed()).await.ok();
            } else {
                reached.send_replace(Some(goal.addresses()));
                backoff.reset();
                goals.changed().await;
            }
        }
    }

    fn message(&self, Goal { balancers, names, .. }: &Goal) -> String {
        let balancers = balancers.iter().map(
            |(id, one)| json!({"id": id, "hostname": one.hostname, "addresses": one.addresses}),
        );
        json!({"cluster": self.cluster, "balancers": Vec::from_iter(balancers), "hosts": names})
            .to_string()
    }

    async fn call(&self, message: String) -> Result<(), CallError> {
        let request = Request::new(Method::POST, self.url.target.clone())
            .with_body("application/json", message);
        let response = self.http.open(&self.url.origin, request.within(TIMEOUT)).await;
        let status = response.map_err(CallError::Unreachable)?.status;
        if status.is_success() { Ok(()) } else { Err(CallError::Refused(status)) }
    }
}
