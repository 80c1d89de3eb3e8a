//! `bench kubernetes`: the time that a real apiserver spends in the store, by its own metrics, beside etcd 3.5.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::http::client::{HttpClient, Request};
use base::net::TokioNet;
use base::net::tls::{Authorities, ClientTls, ClientTlsOptions, Secret, SecureNet};
use base::url::Origin;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use serde_json::{Value, json};
use testbed::error::{LabError, chain};
use testbed::etcd::TestEnv;
use testbed::kubernetes::VERSION;
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::{proc, wait};
use tokio::runtime::Runtime;

use crate::etcd::servers::{ETCD, Servers, System, systems};
use crate::figures::Figures;

const OBJECTS: usize = 20_000;
/// Objects after which the other system has its turn.
const BATCH: usize = 1000;
const CLIENTS: usize = 4;
/// Times that all objects are listed, in pages as kubectl asks for them.
const LISTS: usize = 5;
const PATH: &str = "/api/v1/namespaces/default/configmaps";
const LIMIT: Duration = Duration::from_mins(2);
/// Operations as the metric names them, with the bar of their ratio.
const OPERATIONS: [(&str, f64); 4] =
    [("create", 0.8), ("update", 0.8), ("get", 0.65), ("list", 0.65)];

/// Options.
#[derive(Debug, clap::Args)]
pub(super) struct Options {
    /// Program of etcd to compare with [default: Debian's newest]
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
}

/// Apiserver on a store of one member.
struct Apiserver {
    _running: RunningProgram,
    store: Servers,
    http: HttpClient,
    origin: Origin,
}

/// Runs the benchmark, and prints a table.
pub(super) fn run(options: &Options) -> Result<(), LabError> {
    let etcd = options.etcd.clone().unwrap_or(testbed::peers().join(ETCD));
    let (systems, runtime) = (systems(&[etcd])?, crate::runtime()?);
    let place = TestEnv::new(
        &testbed::lab::root().with_file_name("bench").to_string_lossy(),
        "apiservers",
    )?;
    let both = [
        Apiserver::start(&systems[0], &place, &runtime)?,
        Apiserver::start(&systems[1], &place, &runtime)?,
    ];
    let times = runtime.block_on(async {
        for method in [Method::POST, Method::PUT, Method::GET] {
            for first in (0..OBJECTS).step_by(BATCH) {
                for apiserver in &both {
                    let calls = stream::iter(first..first + BATCH)
                        .map(|number| apiserver.object(&method, number));
                    calls.buffer_unordered(CLIENTS).try_collect::<()>().await?;
                }
            }
        }
        for apiserver in both.iter().cycle().take(2 * LISTS) {
            apiserver.list().await?;
        }
        let metrics = |at: usize| both[at].call(Request::get("/metrics"));
        Ok::<_, LabError>([metrics(0).await?, metrics(1).await?])
    })?;
    let (mut figures, peer) = (Figures::default(), systems[1].name());
    for (operation, bar) in OPERATIONS {
        let [ours, theirs] = times.each_ref().map(|metrics| mean(metrics, operation));
        figures.add(&format!("{operation}, ours"), "ms", None, ours * 1e3);
        figures.add(&format!("{operation} ÷ {peer}"), "", Some(bar), ours / theirs);
    }
    let memory = |at: usize| proc::resident(both[at].store.members[0].id()?);
    figures.add("memory of the store, ours", "MiB", None, memory(0)?);
    figures.add(&format!("memory ÷ {peer}"), "", Some(0.55), memory(0)? / memory(1)?);
    figures.print()
}

/// Returns the mean seconds of an operation on the objects.
fn mean(metrics: &str, operation: &str) -> f64 {
    let value = |part: &str| {
        let (name, label) = (
            format!("etcd_request_duration_seconds_{part}{{"),
            format!("operation=\"{operation}\""),
        );
        let mut lines =
            metrics.lines().filter(|line| line.starts_with(&name) && line.contains("configmaps"));
        lines.find(|line| line.contains(&label))?.rsplit(' ').next()?.parse::<f64>().ok()
    };
    value("sum").zip(value("count")).map_or(f64::NAN, |(sum, count)| sum / count)
}

impl Apiserver {
    fn start(system: &System, place: &TestEnv, runtime: &Runtime) -> Result<Self, LabError> {
        let (store, port, dir) = (Servers::start(system, 1)?, place.ports(1)?[0], &place.dir);
        let (_, keys) =
            Secret::new("bench").authority().map_err(LabError::file("make keys in", dir))?;
        let files = [
            ("key", keys.key),
            ("cert", keys.certificate),
            ("tokens", "bench,bench,1,system:masters".into()),
        ];
        for (name, text) in files {
            std::fs::write(dir.join(name), text).map_err(LabError::file("write to", dir))?;
        }
        let (host, number, folder) = (port.ip(), port.port(), dir.display());
        // With its cache, the apiserver would ask the store for no list.
        let flags = format!(
            "--etcd-servers=http://{} --bind-address={host} --secure-port={number} --advertise-address=192.0.2.1 \
             --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/16 --watch-cache=false \
             --cert-dir={folder}/{number} --token-auth-file={folder}/tokens --service-account-issuer=https://bench \
             --service-account-key-file={folder}/cert --service-account-signing-key-file={folder}/key",
            store.address
        );
        let program =
            Program::new(testbed::peers().join(format!("kubernetes-{VERSION}/bin/kube-apiserver")));
        let running = program
            .args(flags.split_whitespace())
            .start(Lifetime::Owned, &dir.join(format!("{number}.log")))?;
        let tls = ClientTls::new(ClientTlsOptions {
            authorities: Authorities::Anybody,
            ..Default::default()
        });
        let http = HttpClient::new(Arc::new(SecureNet::new(Arc::new(TokioNet::default()), tls)))
            .with_token("bench");
        let origin = Origin::tcp(host.to_string(), number).with_tls();
        let apiserver = Self { _running: running, store, http, origin };
        let is_ready = || runtime.block_on(apiserver.call(Request::get("/readyz")));
        wait::until("the apiserver", LIMIT, is_ready)?;
        Ok(apiserver)
    }

    /// Creates, updates or reads an object of 1.5 kB.
    async fn object(&self, method: &Method, number: usize) -> Result<(), LabError> {
        let path =
            if method == Method::POST { PATH.to_owned() } else { format!("{PATH}/n{number}") };
        let object = json!({"metadata": {"name": format!("n{number}")}, "data": {method.as_str(): "x".repeat(1200)}});
        let request = Request::new(method.clone(), path);
        let request = if method == Method::GET {
            request
        } else {
            request.with_body("application/json", object.to_string())
        };
        self.call(request).await.map(drop)
    }

    async fn list(&self) -> Result<(), LabError> {
        let mut next = Some(String::new());
        while let Some(token) = next {
            let page =
                self.call(Request::get(format!("{PATH}?limit=500&continue={token}"))).await?;
            let page: Value = serde_json::from_str(&page).unwrap_or_default();
            next = page["metadata"]["continue"].as_str().map(str::to_owned);
        }
        Ok(())
    }

    async fn call(&self, request: Request) -> Result<String, LabError> {
        let response = self.http.call(&self.origin, request.within(LIMIT)).await;
        let response = response.map_err(|error| LabError::Missing(chain(&error)))?;
        let text = String::from_utf8_lossy(&response.body).into_owned();
        if response.status.is_success() { Ok(text) } else { Err(LabError::Missing(text)) }
    }
}
