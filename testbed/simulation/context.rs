//! State that every simulated client has.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base::http::client::HttpClient;
use base::random::Random;
use rpc::keys_http::KeysClient;

use crate::net::TurmoilNet;
use crate::recorder::Recorder;

/// Identity of a client, its random numbers, and the members that it can call.
#[derive(Debug)]
pub struct ClientContext {
    /// Number of the client in the trace.
    pub number: u64,
    /// Client URL of each member.
    pub urls: BTreeMap<u64, String>,
    /// Trace and history of the run.
    pub recorder: Arc<Recorder>,
    /// Random numbers of this client only.
    pub random: Random,
}

impl ClientContext {
    /// Returns a random member.
    pub fn any_member(&self) -> u64 {
        self.random.between(1, self.urls.len() as u64)
    }

    /// Returns a v2 client of all members.
    ///
    /// # Panics
    ///
    /// If a member's URL is not valid.
    #[must_use]
    pub fn keys(&self, timeout: Duration) -> KeysClient {
        let urls = self.urls.values();
        let urls: Vec<_> =
            urls.map(|url| url.parse().expect("the simulation makes valid URLs")).collect();
        KeysClient::new(HttpClient::new(Arc::new(TurmoilNet)), urls).with_deadline(timeout)
    }

    /// Writes a line to the trace.
    pub fn note(&self, line: fmt::Arguments<'_>) {
        self.recorder.note(self.number, line);
    }

    /// Sleeps for a random number of milliseconds.
    pub async fn pause(&self, ms_min: u64, ms_max: u64) {
        let ms = self.random.between(ms_min, ms_max);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}
