//! The page `/metrics`.

use std::collections::BTreeMap;

use crate::lock;
use crate::proxy::Proxy;
use crate::stats::Stats;
use base::metrics::{Kind, Page};

/// Samples of frontends or of servers, by their labels.
#[derive(Default)]
struct Samples {
    responses: Vec<(String, u64)>,
    network_errors: Vec<(String, u64)>,
    seconds: Vec<(String, f64)>,
}

impl Samples {
    fn add(&mut self, labels: String, stats: &Stats) {
        let statuses: BTreeMap<u16, u64> = stats.all.statuses.iter().copied().collect();
        self.responses.extend(
            statuses.into_iter().map(|(code, count)| (format!("{labels},code=\"{code}\""), count)),
        );
        self.network_errors.push((labels.clone(), stats.all.network_errors));
        self.seconds.push((labels, stats.waited.as_secs_f64()));
    }

    fn write(self, page: &mut Page, of: &str) {
        let name = |end| format!("vulcand_{of}_{end}_total");
        page.family(Kind::Counter, &name("responses"), "Responses by status.", self.responses);
        page.family(
            Kind::Counter,
            &name("network_errors"),
            "Requests that no server answered.",
            self.network_errors,
        );
        page.family(
            Kind::Counter,
            &name("wait_seconds"),
            "Time until the heads of responses.",
            self.seconds,
        );
    }
}

fn label(name: &str, value: &str) -> String {
    format!("{name}=\"{}\"", value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n"))
}

/// Returns the page. `problems` is the number of lines of `vctl status`.
pub(crate) fn page(proxy: &Proxy, problems: usize) -> String {
    let (mut frontends, mut servers, mut up) = (Samples::default(), Samples::default(), Vec::new());
    let table = proxy.table.read();
    for (id, frontend) in &table.frontends {
        frontends.add(label("frontend", id), &lock(&frontend.stats));
    }
    for (id, backend) in &table.backends {
        for server in backend.servers() {
            let labels = format!("{},{}", label("backend", id), label("server", &server.id));
            let health = lock(&server.health);
            up.push((labels.clone(), u8::from(health.pause.is_none())));
            servers.add(labels, &health.stats);
        }
    }
    drop(table);
    let mut page = Page::default();
    page.one(
        Kind::Gauge,
        "vulcand_problems",
        "Keys without effect, and a store that is away.",
        problems,
    );
    page.one(
        Kind::Gauge,
        "vulcand_connections",
        "Connections of clients.",
        proxy.connections.get(),
    );
    page.one(
        Kind::Counter,
        "vulcand_unrouted_total",
        "Requests without a frontend.",
        proxy.unrouted.get(),
    );
    if let Some(log) = &proxy.access_log {
        page.one(
            Kind::Counter,
            "vulcand_access_log_lost_total",
            "Lines not written.",
            log.lost.get(),
        );
    }
    frontends.write(&mut page, "frontend");
    servers.write(&mut page, "server");
    page.family(Kind::Gauge, "vulcand_server_up", "0 if its last attempt has failed.", up);
    page.into_text()
}
