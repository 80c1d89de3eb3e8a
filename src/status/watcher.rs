//! Keeps looking at what only this machine can see. Its trust agent reports that.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::https;
use crate::machine;
use crate::observer::TIMEOUT;
use crate::own_rows;
use crate::promises::{Problem, Promise, Row, Verdict};
use crate::shipper;
use base::clock::{Clock as _, SystemClock};
use base::http::client::Request;
use base::motd;
use base::systemd::{DbusSystemd, Systemd as _, UnitState};
use base::tasks::Tasks;
use base::url::Origin;
use cluster::agent::LOGIN_MESSAGE;
use flannel::wire::status::Path as Packets;
use fleet::daemon::config::UNITS_DIRECTORY;
use fleet_api::wire::vitals::DAEMONS;
use rpc::wire::backups::IMAGE_PROBLEM;
use rpc::wire::report::{Handshakes, LOOK_SECONDS, Look, Observed, OwnProblem, sentence};
use rpc::wire::requests::API_PORT;
use vulcand::report::{SERVING_PATH, Serving};

/// Time between two looks.
const INTERVAL: Duration = Duration::from_secs(4);
/// Time for which the last list of units counts. systemd does not answer during a reload.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(30);
/// Every so many looks include the updates and Kubernetes, which asks for all nodes. So does each while they are not
/// kept.
const LOOKS_PER_SLOW_ONE: usize = 8;

/// State of this machine's vulcand.
#[derive(Debug, Default)]
pub(crate) struct OwnBalancer {
    /// `true` if it runs, and has not said that it serves no TLS.
    pub(crate) is_for_tls: bool,
    pub(crate) handshakes: Option<Handshakes>,
    /// Problems that do not concern TLS.
    pub(crate) problems: Vec<Problem>,
    /// `None` if it has not answered.
    pub(crate) requests: Option<Row>,
}

/// Sends what this machine sees whenever that changes, and each [`LOOK_SECONDS`].
pub fn watch_machine(found: watch::Sender<Observed>) -> Pin<Box<dyn Future<Output = !>>> {
    Box::pin(async move {
        let tasks = Tasks::default();
        let _stops = tasks.stopping().drop_guard();
        let systemd = DbusSystemd::system(&tasks);
        let (mut looks, mut slow) = (0, Vec::<Row>::new());
        let (mut listed, mut listed_at) = (None, Instant::now());

        loop {
            if let Ok(Ok(units)) = timeout(TIMEOUT, systemd.list()).await {
                (listed, listed_at) = (Some(units), Instant::now());
            }
            let is_in = |unit: &str, states: &[&str]| {
                let state = listed.as_ref().and_then(|units| units.get(unit));
                state.is_some_and(|state| states.contains(&&*state.active))
            };
            // A reload makes it `reloading` for a moment.
            let has_engine = is_in("update-engine.service", &["active", "reloading"]);
            let update = update::engine::state::read().filter(|_| has_engine);
            let is_unsettled = slow.iter().any(|row| row.verdict() != Verdict::Kept);
            if looks % LOOKS_PER_SLOW_ONE == 0 || is_unsettled || update != found.borrow().update {
                slow = slow_rows(has_engine).await;
            }
            let (network, balancer) = tokio::join!(
                biased;
                network(is_in("flanneld.service", &["active"])),
                balancer(is_in("vulcand.service", &["active"])),
            );

            let mut units = units(listed.clone());
            units.problems.splice(..0, balancer.problems.iter().cloned());
            if listed_at.elapsed() > SYSTEMD_TIMEOUT {
                units.problem("systemd does not answer", "systemctl status");
            }
            let mut rows = vec![config(), units];
            rows.extend(balancer.requests.clone());
            rows.extend(is_in(shipper::UNIT, &["active"]).then(shipper::row));
            rows.extend(slow.clone());

            let seen = Observed { update, ..observed(&rows, network, balancer) };
            found.send_if_modified(|known| {
                let is_news = is_news(known, &seen);
                if is_news {
                    *known = seen;
                }
                is_news
            });
            looks += 1;
            sleep(INTERVAL).await;
        }
    })
}

/// Returns `false` if only the times differ, and by little. Each report is a write to the store.
fn is_news(known: &Observed, seen: &Observed) -> bool {
    let undated = |observed: &Observed| {
        let mut observed = observed.clone();
        observed.look.time = 0;
        observed.look.handshakes.iter_mut().for_each(|own| own.checked_at = 0);
        observed
    };
    seen.look.time.abs_diff(known.look.time) >= LOOK_SECONDS || undated(known) != undated(seen)
}

fn observed(rows: &[Row], network: Option<Vec<OwnProblem>>, balancer: OwnBalancer) -> Observed {
    let mut checked: Vec<_> = rows.iter().map(|row| (row.promise, !row.is_in_doubt())).collect();
    checked.extend(network.is_some().then_some((Promise::Network, true)));
    checked.extend(balancer.is_for_tls.then_some((Promise::Https, balancer.handshakes.is_some())));
    let look = Look {
        time: SystemClock.now().as_secs(),
        checked: checked.into_iter().map(|(promise, has)| (promise.to_string(), has)).collect(),
        handshakes: balancer.handshakes,
    };

    let own = rows
        .iter()
        .flat_map(|row| row.problems.iter().map(|one| own_problem(row.promise, &one.text, "")));
    // A report has room for only some, and a large cluster can have many peers.
    let problems = own.chain(network.into_iter().flatten()).collect();
    Observed { problems, update: None, look }
}

fn own_problem(promise: Promise, text: &str, peer: &str) -> OwnProblem {
    OwnProblem { area: promise.to_string(), text: sentence(text), peer: peer.to_owned() }
}

fn units(listed: Option<BTreeMap<String, UnitState>>) -> Row {
    let Some(mut units) = listed else { return Row::new(Promise::Units, "") };
    // fleet reports its own units, and the daemons.
    units.retain(|name, _| {
        !DAEMONS.contains(&name.trim_end_matches(".service"))
            && !Path::new(UNITS_DIRECTORY).join(name).exists()
    });

    let mut row = own_rows::units(&units, SystemClock.now());
    if let Ok(problem) = std::fs::read_to_string(IMAGE_PROBLEM) {
        row.problems.insert(0, Problem::new(problem, "journalctl -u corebox-backup"));
    }
    row
}

fn config() -> Row {
    let mut errors = motd::config_errors(Path::new("/"));
    errors.retain(|path, _| !path.to_string_lossy().contains(LOGIN_MESSAGE));
    own_rows::config(&errors, SystemClock.now())
}

async fn slow_rows(has_engine: bool) -> Vec<Row> {
    let ([_, updates], kubernetes) = tokio::join!(
        biased;
        machine::system(has_engine),
        timeout(TIMEOUT, machine::kubernetes()),
    );
    let updates = (has_engine || !updates.problems.is_empty()).then_some(updates);
    let kubernetes = kubernetes.unwrap_or_else(|_| Some(Row::new(Promise::Kubernetes, "")));
    updates.into_iter().chain(kubernetes).collect()
}

/// Returns `None` without flanneld.
async fn network(is_on: bool) -> Option<Vec<OwnProblem>> {
    if !is_on {
        return None;
    }
    let problem = |text: &str, peer: &str| own_problem(Promise::Network, text, peer);
    let Ok(Ok(status)) = timeout(TIMEOUT, machine::flannel_status()).await else {
        return Some(vec![problem("flanneld does not answer", "")]);
    };

    let closed =
        status.peers.iter().filter(|peer| !matches!(peer.path, Packets::Open | Packets::Unknown));
    let cut_off = closed.map(|peer| problem(&own_rows::lost_packets(&peer.address), &peer.address));
    Some(status.warnings.iter().map(|text| problem(text, "")).chain(cut_off).collect())
}

/// Asks vulcand, which finds one that hangs long before its watchdog does. One with another port for its API refuses
/// at once.
pub(crate) async fn balancer(is_on: bool) -> OwnBalancer {
    if !is_on {
        return OwnBalancer::default();
    }
    let (http, origin) = (machine::http(), Origin::tcp("127.0.0.1", API_PORT));
    let unknown = OwnBalancer { is_for_tls: true, ..OwnBalancer::default() };
    let Ok(answer) = timeout(TIMEOUT, http.call(&origin, Request::get(SERVING_PATH))).await else {
        let problems = vec![Problem::new("vulcand does not answer", "systemctl status vulcand")];
        return OwnBalancer { problems, ..unknown };
    };

    let answer = answer.ok().filter(|answer| answer.status.is_success());
    let serving = answer.and_then(|answer| serde_json::from_slice(&answer.body).ok());
    let Some(Serving { handshakes, refusals, failing_routes }) = serving else { return unknown };
    let problems = refusals.into_iter().map(|text| Problem::new(text, https::COMMAND));
    let requests = Some(own_rows::requests(&failing_routes, SystemClock.now()));
    OwnBalancer {
        is_for_tls: handshakes.is_some(),
        handshakes,
        problems: problems.collect(),
        requests,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchanged_report_is_renewed_only_each_minute() {
        let at = |time, served| {
            let handshakes = Some(Handshakes { served, checked_at: time, ..Handshakes::default() });
            Observed { look: Look { time, handshakes, ..Look::default() }, ..Observed::default() }
        };
        let later = [at(159, 1), at(160, 1), at(101, 0)];
        assert_eq!(later.map(|seen| is_news(&at(100, 1), &seen)), [false, true, true]);
    }
}
