//! Tells fleet of new instances that answer with 5xx, so that it can give up their deploy. Without those it writes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::proxy::{Proxy, Server};
use crate::table::Table;
use rpc::balancers::PREFIX;
use rpc::document;
use rpc::keys::{Keys, Write};
use rpc::wire::requests::{Answers, COMPLAINTS, Complaint};

/// Time for which an instance counts as new.
const NEW_TIME: Duration = Duration::from_mins(5);
/// Shortest time between two writes, and the TTL of the key.
const PAUSE: Duration = Duration::from_secs(2);
const TTL: Duration = Duration::from_secs(10);
/// Most instances in all complaints. A worker's value has at most 16 KiB.
const INSTANCES_MAX: usize = 100;

/// Keeps the key of the balancer `id` up to date. Never returns.
pub(crate) async fn publish(proxy: &Proxy, keys: &dyn Keys, id: &str) {
    let path = format!("{PREFIX}/{id}{COMPLAINTS}");
    let mut is_stored = false;
    loop {
        if !is_stored {
            proxy.failed.notified().await;
        }

        // After a failed write the next one follows, or the key expires.
        let all = complaints(&proxy.table.read(), Instant::now());
        if !all.is_empty() {
            keys.put(&path, Write::json(&all).with_ttl(TTL)).await.ok();
        } else if is_stored {
            document::remove(keys, &path).await.ok();
        }
        is_stored = !all.is_empty();
        sleep(if is_stored { PAUSE } else { PAUSE / 8 }).await;
    }
}

fn complaints(table: &Table, now: Instant) -> BTreeMap<String, Complaint> {
    let is_failing = |server: &Server| {
        now < server.added_at + NEW_TIME
            && server.health.lock().stats.recent(now).share.is_notable()
    };
    let answers = |server: &Server| {
        let stats = &server.health.lock().stats;
        let address = server.listed_address()?.to_owned();
        Some(Answers { address, lately: stats.lately(now), now: stats.recent(now).share })
    };

    let (mut all, mut room) = (BTreeMap::new(), INSTANCES_MAX);
    for (id, frontend) in &table.frontends {
        let Some(backend) = table.backends.get(&frontend.policy.backend) else { continue };
        if !backend.servers().iter().any(|server| is_failing(server)) {
            continue;
        }

        let mut servers = backend.servers().to_vec();
        servers.sort_by_key(|server| std::cmp::Reverse(server.added_at));
        let instances: Vec<_> = servers.iter().filter_map(|it| answers(it)).take(room).collect();
        room -= instances.len();
        if !instances.is_empty() {
            let lately = frontend.stats.lock().lately(now);
            all.insert(id.clone(), Complaint { lately, instances });
        }
    }
    all
}
