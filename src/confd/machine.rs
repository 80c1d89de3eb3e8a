//! Answers the questions of templates about this machine: variables, files, time and names.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::net::NetError;
use hickory_resolver::proto::rr::RData;
use jiff::ZonedDateTime;
use jiff::tz::TimeZone;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::template::{SrvRecord, World, WorldError};
use base::clock::{Clock as _, SystemClock};
use base::host::{Linux, time_zone};
use base::net::{Net as _, TokioNet, within};

/// Timeout for one run of a template, with its queries of name servers.
const RENDER_TIMEOUT: Duration = Duration::from_mins(1);

/// This machine, for one run of a template. Its calls block, so they need a thread of their own.
#[derive(Debug)]
pub(crate) struct Machine {
    variables: Arc<BTreeMap<String, String>>,
    net: TokioNet,
    runtime: Handle,
    until: Instant,
    stop: CancellationToken,
}

impl Machine {
    /// Starts the time of a run. It must be called inside of a runtime.
    pub(crate) fn new(variables: Arc<BTreeMap<String, String>>, stop: CancellationToken) -> Self {
        let until = Instant::now() + RENDER_TIMEOUT;
        Self { variables, net: TokioNet::default(), runtime: Handle::current(), until, stop }
    }

    /// Waits for a name server. Its silence is an error: an empty list would remove all servers from a file.
    fn look_up<T>(
        &self,
        name: &str,
        query: impl Future<Output = io::Result<Vec<T>>>,
    ) -> Result<Vec<T>, WorldError> {
        let answer =
            self.runtime.block_on(self.stop.run_until_cancelled(within(Some(self.until), query)));
        match answer.ok_or(WorldError::Stopped)?.flatten() {
            Err(error) if is_unknown_name(&error) => Ok(Vec::new()),
            answer => answer.map_err(|source| WorldError::Lookup { name: name.to_owned(), source }),
        }
    }
}

fn is_unknown_name(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<NetError>());
    cause.is_some_and(NetError::is_no_records_found)
}

async fn services(name: &str) -> Result<Vec<SrvRecord>, NetError> {
    let found = TokioResolver::builder_tokio()?.build()?.srv_lookup(name).await?;
    let records = found.answers().iter().filter_map(|record| {
        let RData::SRV(service) = &record.data else { return None };
        let port = service.port;
        let priority = service.priority;
        let weight = service.weight;
        Some(SrvRecord { target: service.target.to_ascii(), port, priority, weight })
    });
    Ok(records.collect())
}

impl World for Machine {
    fn variable(&self, name: &str) -> Option<String> {
        self.variables.get(name).filter(|value| !value.is_empty()).cloned()
    }

    fn has_file(&self, path: &str) -> Result<bool, WorldError> {
        match std::fs::exists(path) {
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(false),
            found => found.map_err(|source| WorldError::File { path: path.to_owned(), source }),
        }
    }

    fn now(&self) -> ZonedDateTime {
        let name = self.variable("TZ").unwrap_or_default();
        // Go takes UTC for an unknown zone too.
        let zone = time_zone::read(&Linux::default(), name.trim_start_matches(':'))
            .unwrap_or(TimeZone::UTC);
        jiff::Timestamp::from_nanosecond(SystemClock.now().as_nanos().into())
            .unwrap_or_default()
            .to_zoned_datetime(zone)
    }

    fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, WorldError> {
        if host.is_empty() {
            return Ok(Vec::new());
        }
        self.look_up(host, self.net.resolve(host))
    }

    fn services(&self, name: &str) -> Result<Vec<SrvRecord>, WorldError> {
        self.look_up(name, async { services(name).await.map_err(io::Error::other) })
    }

    fn check_deadline(&self) -> Result<(), WorldError> {
        if self.stop.is_cancelled() {
            return Err(WorldError::Stopped);
        }
        if Instant::now() > self.until {
            return Err(WorldError::TimedOut(RENDER_TIMEOUT));
        }
        Ok(())
    }
}
