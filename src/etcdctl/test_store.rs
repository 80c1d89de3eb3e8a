//! A store of one member in this process, to replay recordings on.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use base::clock::{Timestamp, TokioClock};
use base::disk::MemoryDisk;
use base::http::client::HttpClient;
use base::limits::CONNECTIONS_MAX;
use base::net::MemoryNet;
use base::random::Random;
use base::tasks::Tasks;
use base::url::Url;
use etcd::consensus::Seams;
use etcd::consensus::log_writer::WriterKind;
use etcd::daemon::config::Config;
use etcd::daemon::run::{self, Context};
use rpc::members_http::MembersClient;

/// Client URL of the store.
pub(super) const ENDPOINT: &str = "http://10.0.0.1:2379";

/// A store of one member in this process.
pub(super) struct Store {
    pub(super) net: MemoryNet,
    pub(super) tasks: Tasks,
}

impl Store {
    pub(super) async fn start() -> Self {
        let store = Self { net: MemoryNet::default(), tasks: Tasks::default() };
        let context = Context {
            seams: store.seams(),
            notify: Arc::new(|_| {}),
            writer: WriterKind::Task,
            connections_max: CONNECTIONS_MAX,
        };
        let config = Config::read(flag).unwrap();
        store.tasks.spawn("etcd", |stop: CancellationToken| async move {
            run::run(config, context, stop).await.unwrap();
        });
        tokio::time::timeout(Duration::from_mins(1), store.is_published()).await.unwrap();
        store
    }

    fn seams(&self) -> Seams {
        Seams {
            net: Arc::new(self.net.clone()),
            disk: Arc::new(MemoryDisk::new(Random::seeded(1), 0)),
            clock: Arc::new(TokioClock::starting_at(Timestamp::from_secs(1_700_000_000))),
            random: Arc::new(Random::seeded(2)),
        }
    }

    async fn is_published(&self) {
        let members = MembersClient::new(self.http(), Duration::from_secs(1));
        let published = |listed: &[rpc::members_http::Member]| {
            listed.iter().any(|member| !member.client_urls.is_empty())
        };
        while !members.list(&[endpoint()]).await.is_ok_and(|listed| published(&listed)) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub(super) fn http(&self) -> HttpClient {
        HttpClient::new(Arc::new(self.net.clone()))
    }
}

pub(super) fn endpoint() -> Url {
    ENDPOINT.parse().unwrap()
}

fn flag(name: &str) -> Option<String> {
    let value = match name {
        "data-dir" => "/data",
        "bcrypt-cost" => "4",
        "listen-peer-urls" | "initial-advertise-peer-urls" => "http://10.0.0.1:2380",
        "listen-client-urls" | "advertise-client-urls" => ENDPOINT,
        "initial-cluster" => "default=http://10.0.0.1:2380",
        _ => return None,
    };
    Some(value.to_owned())
}

/// Compares line by line, so that a failure shows the first difference.
pub(super) fn similar(seen: &str, recorded: &str) {
    let mut last = "";
    for (seen, recorded) in seen.lines().zip(recorded.lines()) {
        if recorded.starts_with('$') {
            last = recorded;
        }
        assert_eq!(seen, recorded, "after `{last}`");
    }
    assert_eq!(seen.lines().count(), recorded.lines().count());
}
