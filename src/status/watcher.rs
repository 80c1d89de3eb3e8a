//! Keeps finding the problems that only this machine can see. Its trust agent reports them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::areas::{self, Area};
use crate::machine;
use crate::observer::TIMEOUT;
use base::http::client::Request;
use base::motd;
use base::systemd::{DbusSystemd, Systemd as _};
use base::tasks::Tasks;
use base::url::Origin;
use flannel::wire::status::Path as Packets;
use fleet::daemon::config::UNITS_DIRECTORY;
use fleet::wire::vitals::DAEMONS;
use rpc::wire::backups::IMAGE_PROBLEM;
use rpc::wire::report::{Observed, OwnProblem, sentence};
use trust::agent::LOGIN_MESSAGE;
use vulcand::cli::vulcand::API_PORT;

/// Time between two looks.
const INTERVAL: Duration = Duration::from_secs(4);
/// Time for which the last list of units counts. systemd does not answer during a reload.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(30);
/// Every so many looks include the updates and Kubernetes, which asks for all nodes. So does each while they have a
/// problem.
const LOOKS_PER_SLOW_ONE: usize = 8;

/// Sends the problems and the update of this machine whenever they change.
pub fn watch_machine(found: watch::Sender<Observed>) -> Pin<Box<dyn Future<Output = Infallible>>> {
    Box::pin(async move {
        let tasks = Tasks::default();
        let _stops = tasks.stopping().drop_guard();
        let systemd = DbusSystemd::system(&tasks);
        let (mut looks, mut slow) = (0, Vec::new());
        let (mut listed, mut listed_at) = (BTreeMap::new(), Instant::now());

        loop {
            if let Ok(Ok(units)) = timeout(TIMEOUT, systemd.list()).await {
                (listed, listed_at) = (units, Instant::now());
            }
            let mut units = listed.clone();
            let is_active = |unit: &str| units.get(unit).is_some_and(|it| it.active == "active");
            // A reload makes it `reloading` for a moment.
            let has_engine = units
                .get("update-engine.service")
                .is_some_and(|it| ["active", "reloading"].contains(&&*it.active));
            let update = update::engine::state::read().filter(|_| has_engine);
            let has_changed = update != found.borrow().update;
            if looks % LOOKS_PER_SLOW_ONE == 0 || !slow.is_empty() || has_changed {
                slow = slow_problems(has_engine).await;
            }
            let (network, balancer) = tokio::join!(
                biased;
                network(is_active("flanneld.service")),
                balancer(is_active("vulcand.service")),
            );

            // fleet reports its own units, and the daemons.
            units.retain(|name, _| {
                !DAEMONS.contains(&name.trim_end_matches(".service"))
                    && !Path::new(UNITS_DIRECTORY).join(name).exists()
            });
            let mut errors = motd::config_errors(Path::new("/"));
            errors.retain(|path, _| !path.to_string_lossy().contains(LOGIN_MESSAGE));
            let mut units = areas::units(&units);
            if listed_at.elapsed() > SYSTEMD_TIMEOUT {
                units.problem("systemd does not answer", "systemctl status");
            }
            let mut images = Area::new("units", "");
            if let Ok(problem) = std::fs::read_to_string(IMAGE_PROBLEM) {
                images.problem(problem, "journalctl -u corebox-backup");
            }
            let own = [balancer, images, areas::config(&errors), units];

            // A report has room for only some, and a large cluster can have many peers.
            let all = own.into_iter().flat_map(own_problems).chain(slow.clone()).chain(network);
            let all = Observed { problems: all.collect(), update };
            found.send_if_modified(|known| std::mem::replace(known, all.clone()) != all);
            looks += 1;
            sleep(INTERVAL).await;
        }
    })
}

fn own_problems(area: Area) -> impl Iterator<Item = OwnProblem> {
    area.problems.into_iter().map(move |problem| OwnProblem {
        area: area.name.to_owned(),
        text: sentence(&problem.text),
        peer: String::new(),
    })
}

async fn slow_problems(has_engine: bool) -> Vec<OwnProblem> {
    let ([_, updates], kubernetes) = tokio::join!(
        biased;
        machine::system(has_engine, None),
        timeout(TIMEOUT, machine::kubernetes()),
    );
    [updates].into_iter().chain(kubernetes.ok().flatten()).flat_map(own_problems).collect()
}

async fn network(is_on: bool) -> Vec<OwnProblem> {
    if !is_on {
        return Vec::new();
    }
    let problem = |text: &str, peer: &str| OwnProblem {
        area: "network".to_owned(),
        text: sentence(text),
        peer: peer.to_owned(),
    };
    let Ok(Ok(status)) = timeout(TIMEOUT, machine::flannel_status()).await else {
        return vec![problem("flanneld does not answer", "")];
    };

    let closed =
        status.peers.iter().filter(|it| !matches!(it.path, Packets::Open | Packets::Unknown));
    let cut_off = closed.map(|peer| problem(&areas::lost_packets(&peer.address), &peer.address));
    status.warnings.iter().map(|text| problem(text, "")).chain(cut_off).collect()
}

/// Finds a vulcand that hangs, long before its watchdog does. One with another port for its API refuses at once.
pub(crate) async fn balancer(is_on: bool) -> Area {
    let mut area = Area::new("units", "");
    let (http, origin) = (machine::http(), Origin::tcp("127.0.0.1", API_PORT));
    if is_on && timeout(TIMEOUT, http.call(&origin, Request::get("/"))).await.is_err() {
        area.problem("vulcand does not answer", "systemctl status vulcand");
    }
    area
}
