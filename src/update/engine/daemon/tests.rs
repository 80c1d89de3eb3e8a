//! The engine in memory: an update server, a disk with two slots, and what the server hears.

use std::collections::BTreeMap;
use std::ffi::OsString;

use axum::Router;
use axum::extract::{Request as HttpRequest, State};
use axum::response::Response as HttpResponse;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;

use super::*;
use crate::engine::devices::tests::put_attribute;
use crate::engine::install::tests::{keys, payload, systems};
use crate::engine::slots::tests::{System, bless, boot, installed};
use crate::wire::kernel_name::KernelName;
use crate::wire::omaha::APP_ID;
use crate::wire::omaha::digest::Digest;
use crate::wire::omaha::request::{Event, Request};
use crate::wire::omaha::response::{
    Action, App, Manifest, Package, Response, Status as AppStatus, UpdateCheck,
};
use base::clock::{ManualClock, Timestamp};
use base::disk::MemoryDisk;
use base::host::MemoryHost;
use base::http::listen;
use base::net::{Address, MemoryNet, Net as _};
use base::sha256::Sha256;
use base::tasks::Tasks;

/// Update server that offers one payload, or none.
#[derive(Debug, Clone, Default)]
pub(super) struct Server {
    version: String,
    pub(super) payload: Vec<u8>,
    /// Files beside the payload, by their paths.
    pub(super) files: BTreeMap<String, Vec<u8>>,
    heard: Arc<Mutex<Vec<String>>>,
    is_broken: bool,
}

impl Server {
    fn answer(&self, request: &Request) -> Response {
        let app = &request.apps[0];
        assert_eq!((app.id.as_str(), app.track.as_str()), (APP_ID, "beta"));
        let mut heard = self.heard.lock();
        heard.extend(app.update_check.then(|| format!("check {}", app.target_version)));
        heard.extend(app.events.iter().map(shown));
        let is_new = !self.version.is_empty() && self.version != app.version;
        let size_bytes = self.payload.len() as u64;
        let package = Package { name: "payload".to_owned(), size_bytes, ..Package::default() };
        let event = Action::POSTINSTALL.to_owned();
        let action = Action { event, sha256: Some(Digest([1; 32])), ..Action::default() };
        let (packages, actions) = (vec![package], vec![action]);
        let manifest = Manifest { version: self.version.clone(), packages, actions };
        let check = UpdateCheck {
            status: if is_new { AppStatus::OK } else { AppStatus::NO_UPDATE },
            codebases: vec!["http://127.0.0.1/".to_owned()],
            manifest: is_new.then_some(manifest),
            ..UpdateCheck::default()
        };
        let update_check = app.update_check.then_some(check);
        let app = App { id: app.id.clone(), status: AppStatus::OK, update_check, ..App::default() };
        Response { apps: vec![app], ..Response::default() }
    }
}

/// Returns an event as `TYPE/RESULT`, with its details.
fn shown(event: &Event) -> String {
    let mut text = format!("{}/{}", event.kind.number(), event.result.number());
    text.extend(event.previous_version.iter().map(|version| format!(" from {version:?}")));
    text.extend(event.error_code.iter().map(|code| format!(" code {}", code - (1 << 28))));
    text
}

async fn handle(State(server): State<Server>, request: HttpRequest) -> HttpResponse {
    let path = request.uri().path();
    if server.is_broken {
        return HttpResponse::builder().status(502).body("".into()).unwrap();
    }
    if let Some(moved) = path.strip_prefix("/moved") {
        let response = HttpResponse::builder().status(302).header("Location", moved);
        return response.body("".into()).unwrap();
    }
    let is_missing = path.contains(".update") && server.payload.is_empty();
    if path.contains(".raw") || path.contains(".json") || is_missing {
        let file = server.files.get(path).cloned();
        let status = if file.is_some() { 200 } else { 404 };
        let file = file.unwrap_or_default();
        let response = HttpResponse::builder().status(status).header("Content-Length", file.len());
        return response.header("Date", "Thu, 01 Jan 1970 00:16:40 GMT").body(file.into()).unwrap();
    }
    let range = request.headers().get(http::header::RANGE).cloned();
    let Some(range) = range else {
        let body = request.into_body().collect().await.unwrap().to_bytes();
        let answer = server.answer(&Request::parse(&body).unwrap());
        return HttpResponse::new(answer.to_xml().into());
    };
    let range = range.to_str().unwrap().trim_start_matches("bytes=").to_owned();
    let (from, to) = range.split_once('-').unwrap();
    let (from, to): (usize, usize) = (from.parse().unwrap(), to.parse().unwrap());
    let part = server.payload[from..=to].to_vec();
    let range = format!("bytes {range}/{}", server.payload.len());
    let response = HttpResponse::builder().status(206).header("Content-Range", range);
    response.body(part.into()).unwrap()
}

/// Machine with an engine.
pub(super) struct Machine {
    pub(super) disk: MemoryDisk,
    pub(super) host: MemoryHost,
    pub(super) folder: tempfile::TempDir,
    pub(super) server: Server,
    /// Unix time of its clock. That of the server shows 1000.
    pub(super) now: u64,
}

impl Machine {
    pub(super) fn new(running: &System) -> Self {
        let disk = installed(running);
        let host = MemoryHost::named("one");
        // The preferences are synced at each change.
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let machine = Self { disk, host, folder, server: Server::default(), now: 1000 };
        let put = |path: &str, text: &str| put_attribute(&machine.disk, &machine.host, path, text);
        put("sda/queue/logical_block_size", "512");
        put("dm-0/dm/name", "usr");
        put("dm-0/slaves/sda2", "");
        for (number, label) in (2..).zip(["USR-A", "USR-A-VERITY", "USR-B", "USR-B-VERITY"]) {
            put(&format!("sda/sda{number}/partition"), "1");
            put(&format!("sda/sda{number}/uevent"), &format!("PARTNAME={label}\n"));
        }
        machine.runs(running);
        let public_key = keys().0.public_pem();
        machine.host.write("/etc/coreos/update-payload-key.pub.pem", public_key.as_bytes());
        machine
    }

    pub(super) fn runs(&self, system: &System) {
        let cmdline = format!("usrhash={}", system.root);
        self.host.write("/proc/cmdline", cmdline.as_bytes());
        let config = format!(
            "GROUP=beta\nSERVER=http://127.0.0.1/v1/update\nCOREOS_RELEASE_VERSION={}\n",
            system.version
        );
        self.host.write("/etc/coreos/update.conf", config.as_bytes());
        // `/run` is empty after a boot.
        std::fs::remove_file(self.folder.path().join("completed")).ok();
    }

    pub(super) fn offer(&mut self, version: &str, payload: Vec<u8>) {
        (self.server.version, self.server.payload) = (version.to_owned(), payload);
    }

    pub(super) fn seams(&self, net: &MemoryNet, seed: u64) -> Seams {
        Seams {
            disk: Arc::new(self.disk.clone()),
            host: Arc::new(self.host.clone()),
            web: Arc::new(WebClient::new(Arc::new(net.clone()), "test")),
            clock: Arc::new(ManualClock::at(Timestamp::from_secs(self.now))),
            random: Arc::new(Random::seeded(seed)),
        }
    }

    pub(super) fn paths(&self) -> Paths {
        let at = |name: &str| self.folder.path().join(name);
        Paths {
            preferences: at("prefs"),
            completed: at("completed"),
            boot_failure: at("failure"),
            extensions: at("extensions"),
        }
    }

    /// Starts the engine for some requests. Returns the last status and what the server heard.
    pub(super) async fn session(
        &self,
        requests: impl AsyncFnOnce(&EngineHandle),
    ) -> (Status, Vec<String>) {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let address = Address::Tcp(([127, 0, 0, 1], 80).into());
        let router = Router::new().fallback(handle).with_state(self.server.clone());
        listen::serve(net.bind(&address).await.unwrap(), router, &tasks);
        let (engine, handle) = Engine::new(self.seams(&net, 1), self.paths());
        let mut status = handle.status();
        engine.judge_boot().unwrap();
        // The first request is queued before the start, since an engine with news begins a check of its own.
        let start = async { tasks.spawn("engine", |stop| engine.run(stop)) };
        tokio::join!(biased; requests(&handle), start);
        let ended = |status: &Status| {
            matches!(status.operation, Operation::Idle | Operation::UpdatedNeedReboot)
        };
        let status = status.wait_for(ended).await.unwrap().clone();
        tasks.drain(Duration::from_mins(1)).await.unwrap();
        let heard = std::mem::take(&mut *self.server.heard.lock());
        (status, heard)
    }

    pub(super) async fn update(&self, order: Order) -> (Status, Vec<String>) {
        self.session(async |engine| engine.update(order).unwrap()).await
    }

    /// Returns the name of the other slot's kernel image.
    pub(super) fn other(&self) -> Option<String> {
        slots(&self.seams(&MemoryNet::default(), 1))
            .unwrap()
            .other()
            .unwrap()
            .map(|name| name.to_string())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn server_hears_each_step_of_an_update() {
    let (old, new) = systems();
    let mut machine = Machine::new(&old);
    let (status, heard) = machine.update(Order::default()).await;
    assert_eq!((status.operation, &*status.failure), (Operation::Idle, "the server has no update"));
    assert_eq!(heard, ["check ", "3/2 from \"0.0.0.0\""]);
    machine.offer("2.0.0", payload(&new, &[&old]));
    let (status, heard) = machine.update(Order::default()).await;
    assert_eq!(status.failure, "");
    assert_eq!((status.operation, &*status.version), (Operation::UpdatedNeedReboot, "2.0.0"));
    assert_eq!(heard, ["check ", "3/2 from \"\"", "13/1", "14/1", "3/1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn update_ends_the_failure_of_an_earlier_check() {
    let (old, new) = systems();
    let mut machine = Machine::new(&old);
    machine.offer("2.0.0", payload(&new, &[&old]));

    // A scheduled check begins with the failure of the one before.
    let scheduled = async |engine: &EngineHandle| {
        engine.update(Order::default()).unwrap();
        engine.status.send_modify(|status| status.failure = "no answer".to_owned());
    };
    let (status, _) = machine.session(scheduled).await;

    assert_eq!((status.operation, &*status.failure), (Operation::UpdatedNeedReboot, ""));
}

#[tokio::test(flavor = "multi_thread")]
async fn extension_for_the_new_version_comes_first() {
    let (old, new) = systems();
    let mut machine = Machine::new(&old);
    let folder = machine.folder.path().join("extensions");
    std::fs::create_dir(&folder).unwrap();
    for version in ["1.0.0", "27.1.0", "compose"] {
        std::fs::write(folder.join(format!("docker-{version}.raw")), version).unwrap();
    }
    machine.offer("2.0.0", payload(&new, &[]));
    let failure = async |machine: &Machine| machine.update(Order::default()).await.0.failure;
    let expected = "the server has no extension `docker` for version 2.0.0";
    assert_eq!(failure(&machine).await, expected);
    let path = "/docker-2.0.0.raw";
    machine.server.files.insert(path.to_owned(), b"new".to_vec());
    let signature = |signed: &[u8]| {
        let signature = keys().0.sign(&Sha256::digest(signed));
        (format!("{path}.sig"), STANDARD.encode(signature).into_bytes())
    };
    machine.server.files.extend([signature(b"other")]);
    let expected = "the extension `docker` is not signed with a key that this machine trusts";
    assert_eq!(failure(&machine).await, expected);
    machine.server.files.extend([signature(b"new")]);
    assert_eq!(failure(&machine).await, "");
    let mut names: Vec<_> =
        std::fs::read_dir(&folder).unwrap().map(|file| file.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(
        names,
        ["1.0.0", "2.0.0", "27.1.0", "compose"]
            .map(|end| OsString::from(format!("docker-{end}.raw")))
    );
    machine.session(async |engine| engine.reset().await.unwrap()).await;
    assert!(!folder.join("docker-2.0.0.raw").exists());
    machine.disk.open("/dev/payload".as_ref()).unwrap().write_at(0, &payload(&new, &[])).unwrap();
    let (status, _) =
        machine.update(Order { file: Some("/dev/payload".into()), ..Order::default() }).await;
    assert_eq!(status.failure, "`/dev` has no extension `docker` for version 2.0.0");
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_system_is_reported_and_left() {
    let (old, new) = systems();
    let mut machine = Machine::new(&old);
    machine.offer("2.0.0", payload(&new, &[]));
    machine.update(Order::default()).await;
    // The new system failed its tries, so the old one runs again.
    machine.runs(&old);
    std::fs::write(machine.folder.path().join("failure"), "health check lab failed\n").unwrap();
    machine.server.is_broken = true;
    machine.update(Order::default()).await;
    machine.server.is_broken = false;
    let order = Order { version: Some("3.0.0".to_owned()), ..Order::default() };
    let (status, heard) = machine.update(order).await;
    assert_eq!(status.failure, "the server offers 2.0.0 instead of 3.0.0");
    assert_eq!(heard[0], "3/0 code 44");
    assert_eq!(heard.last().unwrap(), "3/0 code 35");
    assert!(!machine.folder.path().join("failure").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_have_their_codes() {
    let (old, new) = systems();
    let good = payload(&new, &[]);
    let mut machine = Machine::new(&old);
    let check = async |machine: &Machine, code: u32, reason: &str| {
        let (status, heard) = machine.update(Order::default()).await;
        assert_eq!((status.operation, &*status.failure), (Operation::Idle, reason));
        assert_eq!(heard.last().unwrap(), &format!("3/0 code {code}"));
    };
    machine.offer("0.9.0", good.clone());
    check(&machine, 35, "the server offers 0.9.0, which is older than 1.0.0").await;
    machine.offer("2.0.1", good.clone());
    check(&machine, 12, "the update has version 2.0.0, but the server announced 2.0.1").await;
    let mut changed = good.clone();
    changed[100] ^= 1;
    machine.offer("2.0.0", changed);
    check(&machine, 18, "the update is not signed with a key that this machine trusts").await;
    machine.host.write("/etc/coreos/update-payload-key.pub.pem", b"");
    machine.offer("2.0.0", good);
    let reason = "cannot use the keys for updates in `/etc/coreos/update-payload-key.pub.pem`: \
                  it has no `PUBLIC KEY`";
    check(&machine, 18, reason).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn installed_update_stays_only_while_it_is_offered() {
    let (old, new) = systems();
    let mut machine = Machine::new(&old);
    let confirm = async |machine: &Machine| {
        machine.session(async |engine| engine.confirm(String::new()).await.unwrap()).await;
        boot(&machine.disk.clone(), &[&old, &new])
    };
    machine.offer("2.0.0", payload(&new, &[]));
    machine.update(Order::default()).await;
    assert_eq!(confirm(&machine).await, "2.0.0");
    machine.offer("", Vec::new());
    machine.server.is_broken = true;
    assert_eq!(confirm(&machine).await, "2.0.0", "no answer is not a refusal");
    machine.server.is_broken = false;
    assert_eq!(confirm(&machine).await, "1.0.0");
    machine.offer("2.0.0", payload(&new, &[]));
    machine.update(Order { version: Some("2.0.0".to_owned()), ..Order::default() }).await;
    machine.offer("", Vec::new());
    assert_eq!(confirm(&machine).await, "2.0.0", "a person wants it");
}

#[tokio::test(flavor = "multi_thread")]
async fn old_system_survives_a_refusal_and_a_cancelled_rollback() {
    let (old, new) = systems();
    let mut machine = Machine::new(&old);
    machine.offer("2.0.0", payload(&new, &[]));
    machine.update(Order::default()).await;
    bless(&machine.disk, KernelName::parse(&machine.other().unwrap()).unwrap());
    machine.runs(&new);
    let mut foreign = payload(&System::of("3.0.0", vec![3; 8192], &[]), &[]);
    foreign[100] ^= 1;
    machine.offer("3.0.0", foreign);
    assert!(machine.update(Order::default()).await.0.failure.contains("not signed"));
    assert_eq!(machine.other().unwrap(), "corebox-1-1.0.0.efi");
    machine.session(async |engine| assert_eq!(engine.roll_back().await.unwrap(), "1.0.0")).await;
    machine.session(async |engine| engine.reset().await.unwrap()).await;
    assert_eq!(machine.other().unwrap(), "corebox-1-1.0.0.efi");
}
