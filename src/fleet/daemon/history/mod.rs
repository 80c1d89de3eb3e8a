//! Records the use of this machine, its services and its balancer, and answers the calls for that.
//!
//! ```text
//!   vitals, monitor, vulcand ─ each ten seconds ─▶ this file ─ each minute ─┬─▶ archive ─▶ server ─▶ a reader
//!                                                                           └─▶ forecast
//! ```
//! **Not here:** the copy on another machine (`logs`), and the sums over machines (`fleet_api::client::timeline`).

pub mod archive;
mod forecast;
pub mod server;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::daemon::history::archive::Archive;
use crate::daemon::history::forecast::Forecast;
use crate::daemon::logs::shelf::Shelf;
use crate::daemon::services::monitor::{Monitor, WatchedInstance};
use base::host::conditions::FillingDisk;
use base::http::client::{HttpClient, Request};
use base::tasks::blocking;
use base::url::Origin;
use fleet_api::wire::history::{MINUTE, Sample};
use fleet_api::wire::stack::is_helper;
use fleet_api::wire::vitals::Vitals;
use rpc::wire::requests::{API_PORT, COUNTS_PATH, Counts};

const BALANCER_TIMEOUT: Duration = Duration::from_secs(3);
/// Most routes in a sample: those with the most requests.
const ROUTES_MAX: usize = 1_000;

#[derive(Debug)]
pub struct History {
    pub archive: Archive,
    /// Copies of other machines.
    pub shelf: Arc<Shelf>,
    http: HttpClient,
    monitor: Mutex<Weak<Monitor>>,
    state: Mutex<State>,
    /// The last whole minute.
    minute: watch::Sender<Sample>,
}

/// Measurements that are not on the disk. Pure.
#[derive(Debug, Default)]
struct State {
    /// The last measurement, and the minute that it is a part of.
    now: Option<Sample>,
    minute: Option<Sample>,
    /// The last readings of the counters. `None` before the first one.
    totals: Option<BTreeMap<String, Counts>>,
    restarts: BTreeMap<String, u32>,
    forecast: Forecast,
}

impl State {
    fn add_services(&mut self, sample: &mut Sample, vitals: &Vitals, all: Vec<WatchedInstance>) {
        let before = std::mem::take(&mut self.restarts);
        for WatchedInstance { unit, container, restarts } in
            all.into_iter().filter(|it| !is_helper(&it.unit))
        {
            let load = vitals.containers.get(&container).copied().unwrap_or_default();
            let new = restarts.saturating_sub(before.get(unit.as_str()).copied().unwrap_or(0));

            let used = sample.services.entry(unit.prefix().to_lowercase()).or_default();
            used.cpu_millis += u64::from(load.cpu) * sample.millis / 1_000;
            used.memory_kib += u64::from(load.memory);
            used.restarts += u64::from(new);
            sample.machine.restarts += u64::from(new);
            self.restarts.insert(unit.to_string(), restarts);
        }
    }

    /// `totals` is `None` if the balancer does not answer. The next reading then has those requests.
    fn add_routes(&mut self, sample: &mut Sample, totals: Option<BTreeMap<String, Counts>>) {
        let Some(totals) = totals else {
            self.totals.get_or_insert_default();
            return;
        };

        if let Some(before) = &self.totals {
            let new = totals.iter().map(|(route, counts)| {
                (
                    route.clone(),
                    before.get(route).map_or_else(|| counts.clone(), |it| counts.since(it)),
                )
            });
            let mut new: Vec<_> = new.filter(|(_, counts)| counts.total() > 0).collect();
            new.sort_by_key(|(_, counts)| std::cmp::Reverse(counts.total()));
            sample.routes = new.into_iter().take(ROUTES_MAX).collect();
        }
        self.totals = Some(totals);
    }

    /// Returns the minute that has ended before the sample, if any.
    fn add(&mut self, sample: Sample) -> Option<Sample> {
        let time = sample.time - sample.time % MINUTE;
        let ended = self.minute.take_if(|minute| minute.time != time);
        if let Some(ended) = &ended {
            self.forecast.add(&ended.disks);
        }

        self.minute
            .get_or_insert_with(|| Sample { time, ..Sample::default() })
            .extend(sample.clone());
        self.now = Some(sample);
        ended
    }
}

impl History {
    /// Returns the history in a directory. `http` reaches this machine's balancer.
    pub fn new(directory: &Path, http: HttpClient) -> Arc<Self> {
        Arc::new(Self {
            archive: Archive::at(directory.join("history")),
            shelf: Shelf::new(directory.join("copies")),
            http,
            monitor: Mutex::default(),
            state: Mutex::default(),
            minute: watch::Sender::default(),
        })
    }

    /// Names the source of the instances. A reload makes another one.
    pub fn observe(&self, monitor: &Arc<Monitor>) {
        *self.monitor.lock() = Arc::downgrade(monitor);
    }

    /// Returns each further whole minute.
    pub fn minutes(&self) -> watch::Receiver<Sample> {
        self.minute.subscribe()
    }

    pub fn filling_disks(&self) -> Vec<FillingDisk> {
        self.state.lock().forecast.filling()
    }

    /// Records a measurement of the machine itself, with its services and its requests. `archive` is the caller's copy.
    pub async fn record(&self, mut sample: Sample, vitals: &Vitals, archive: &mut Archive) {
        let monitor = self.monitor.lock().upgrade();
        let instances = monitor.map_or_default(|monitor| monitor.instances());
        let has_balancer = vitals.daemons.contains_key("vulcand");
        let totals = if has_balancer { self.totals().await } else { None };

        let ended = {
            let mut state = self.state.lock();
            state.add_services(&mut sample, vitals, instances);
            state.add_routes(&mut sample, totals);
            state.add(sample)
        };
        let Some(minute) = ended else { return };

        self.minute.send_replace(minute.clone());
        let mut own = archive.clone();
        match blocking(move || own.append(&minute).map(|_| own)).await {
            Ok(written) => *archive = written,
            Err(error) => tracing::warn!(%error, "history not written"),
        }
    }

    async fn totals(&self) -> Option<BTreeMap<String, Counts>> {
        let request = Request::get(COUNTS_PATH).within(BALANCER_TIMEOUT);
        let answer = self.http.call(&Origin::tcp("127.0.0.1", API_PORT), request).await.ok()?;
        serde_json::from_slice(&answer.body).ok().filter(|_| answer.status.is_success())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fleet_api::wire::UnitName;
    use fleet_api::wire::vitals::Load;

    #[test]
    fn minute_has_what_the_counters_have_gained_in_it() {
        let mut state = State::default();
        let containers = [("web-1".to_owned(), Load { cpu: 500, memory: 7 })].into();
        let vitals = Vitals { containers, ..Vitals::default() };
        let mut measure = |time, restarts, requests: Option<u64>| {
            let unit = UnitName::parse("Web@1.service").unwrap();
            let counts = |count| Counts { classes: [0, count, 0, 0, 0], ..Counts::default() };

            let mut sample = Sample { time, millis: 10_000, ..Sample::default() };
            state.add_services(
                &mut sample,
                &vitals,
                vec![WatchedInstance { unit, container: "web-1".into(), restarts }],
            );
            state.add_routes(
                &mut sample,
                requests.map(|count| [("web".to_owned(), counts(count))].into()),
            );
            state.add(sample)
        };

        // The first reading is from before this daemon, and the balancer restarts before the last.
        for (time, restarts, requests) in
            [(0, 0, Some(900)), (10, 2, None), (20, 2, Some(905)), (30, 3, Some(2))]
        {
            assert_eq!(measure(time, restarts, requests), None);
        }
        let Sample { services, routes, machine, .. } = measure(60, 3, None).unwrap();
        assert_eq!(
            (services["web"], machine.restarts, routes["web"].total()),
            ([20_000, 7, 3].into(), 3, 7)
        );
    }
}
