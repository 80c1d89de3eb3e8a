//! The page `/metrics`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::certificates::Certificates;
use crate::config::Config;
use crate::proxy::Proxy;
use crate::report;
use crate::stats::Stats;
use base::metrics::{Kind, Page, label};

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
        self.seconds.push((labels, Duration::from_micros(stats.totals.micros).as_secs_f64()));
    }

    fn write(self, page: &mut Page, of: &str) {
        let name = |end| format!("vulcand_{of}_{end}_total");
        page.family(Kind::Counter, &name("responses"), "Responses by status.", self.responses);
        let help = "Requests that no server answered.";
        page.family(Kind::Counter, &name("network_errors"), help, self.network_errors);
        let help = "Time until the heads of responses.";
        page.family(Kind::Counter, &name("wait_seconds"), help, self.seconds);
    }
}

/// Returns the page. `problems` is the number of lines of `vctl status`.
pub(crate) fn page(proxy: &Proxy, config: &Config, problems: usize) -> String {
    let mut frontends = Samples::default();
    let mut servers = Samples::default();
    let mut up = Vec::new();
    let table = proxy.table.read();
    for (id, frontend) in &table.frontends {
        frontends.add(label("frontend", id), &frontend.stats.lock());
    }
    for (id, backend) in &table.backends {
        for server in backend.servers() {
            let labels = format!("{},{}", label("backend", id), label("server", &server.id));
            let health = server.health.lock();
            up.push((labels.clone(), u8::from(health.pause.is_none())));
            servers.add(labels, &health.stats);
        }
    }
    let Certificates { of_hosts, ordered, .. } = &table.certificates;
    let ends = [("host", of_hosts), ("acme", ordered)].into_iter().flat_map(|(source, all)| {
        all.iter().map(move |(name, one)| {
            (format!("{},source=\"{source}\"", label("name", name)), one.until.as_secs())
        })
    });
    let ends: Vec<_> = ends.collect();
    drop(table);
    let mut page = Page::default();
    let help = "Lines of `vctl status`.";
    page.one(Kind::Gauge, "vulcand_problems", help, problems);
    let help = "Client connections.";
    page.one(Kind::Gauge, "vulcand_connections", help, proxy.connections.get());
    let help = "Requests without a frontend.";
    page.one(Kind::Counter, "vulcand_unrouted_total", help, proxy.unrouted.get());
    let help = "Lines not written.";
    page.one(Kind::Counter, "vulcand_access_log_lost_total", help, proxy.access_log.lost.get());
    frontends.write(&mut page, "frontend");
    servers.write(&mut page, "server");
    page.family(Kind::Gauge, "vulcand_server_up", "0 if its last attempt has failed.", up);
    page.family(
        Kind::Gauge,
        "vulcand_certificate_expiry_timestamp_seconds",
        "End of a certificate.",
        ends,
    );
    let failures = report::records(config).map(|record| {
        (
            label("name", &record.name),
            if record.failure.is_empty() {
                0
            } else {
                record.attempts.saturating_add(record.outages)
            },
        )
    });
    page.family(
        Kind::Gauge,
        "vulcand_certificate_failures",
        "Orders since the last success.",
        failures,
    );
    page.into_text()
}
