//! Servers and machines in memory, with one store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use tokio_util::sync::CancellationToken;

use crate::cli::omahad::rules::tests::typed;
use crate::machine_tls;
use crate::omahad::Store;
use crate::omahad::documents::Documents;
use crate::omahad::serve::{self, Config, Context};
use crate::wire::omaha::APP_ID;
use crate::wire::omaha::request::{App, Event, EventResult, EventType, Request};
use crate::wire::omaha::response::Response;
use base::board::Board;
use base::clock::{Timestamp, TokioClock};
use base::disk::MemoryDisk;
use base::host::MemoryHost;
use base::http::guard::PortSettings;
use base::http::web::{WebClient, WebRequest};
use base::net::tls::{Secret, Subject, TlsFiles};
use base::net::{Address, MemoryNet};
use base::random::Random;
use base::tasks::Tasks;
use store::memory_keys::MemoryKeys;

const SOON: Duration = Duration::from_secs(30);

struct Servers {
    net: MemoryNet,
    keys: Arc<MemoryKeys>,
    clock: Arc<TokioClock>,
    folder: tempfile::TempDir,
    stop: CancellationToken,
    tasks: Tasks,
}

impl Servers {
    /// Starts servers at 10.0.0.1 and so on, which have published two versions.
    async fn start(count: u8) -> Self {
        let servers = Self::publish();
        servers.serve(count, &PortSettings::default()).await;
        servers.settle().await;
        servers
    }

    /// Publishes two versions.
    fn publish() -> Self {
        let clock = Arc::new(TokioClock::starting_at(Timestamp::from_secs(1_700_000_000)));
        let keys = Arc::new(MemoryKeys::new(clock.clone()));
        let folder = tempfile::tempdir().unwrap();
        let store = Store::new(folder.path());
        for (published, version) in (1..).zip(["1.0.0", "1.0.1", "1.0.10", "2.0.0"]) {
            store.add((version, Board::Amd64), published, |out| out.write_all(b"payload")).unwrap();
        }
        store.add(("1.0.1", Board::Arm64), 2, |out| out.write_all(b"other")).unwrap();
        store.offer("2.0.0").unwrap();
        let (net, stop, tasks) = (MemoryNet::default(), CancellationToken::new(), Tasks::default());
        Self { net, keys, clock, folder, stop, tasks }
    }

    async fn serve(&self, count: u8, port: &PortSettings) {
        for number in 1..=count {
            let context = Context {
                disk: Arc::new(MemoryDisk::new(Random::seeded(1), 0)),
                host: Arc::new(MemoryHost::default()),
                clock: self.clock.clone(),
                documents: Documents::Store(self.keys.clone()),
            };
            let listen = Address::Tcp(format!("10.0.0.{number}:8000").parse().unwrap());
            let config =
                Config { listen, port: port.clone(), public_url: None, poll_interval_seconds: 60 };
            let store = Store::new(self.folder.path());
            let (net, stop) = (self.net.clone(), self.stop.clone());
            let (ready, is_ready) = tokio::sync::oneshot::channel();
            self.tasks.spawn_short(async move {
                let serving = |_: &Address| ready.send(()).unwrap();
                serve::run(store, config, context, &net, serving, stop).await.unwrap();
            });
            is_ready.await.unwrap();
        }
    }

    /// Lets all servers read the rules and write the machines.
    async fn settle(&self) {
        tokio::time::sleep(Duration::from_secs(11)).await;
    }

    async fn typed(&self, line: &str) -> Result<String, String> {
        typed(
            line,
            &Documents::Store(self.keys.clone()),
            &Store::new(self.folder.path()),
            &*self.clock,
        )
        .await
    }

    /// Runs commands, and lets the servers read the rules.
    async fn rule(&self, lines: &[&str]) {
        self.settle().await;
        for line in lines {
            self.typed(line).await.unwrap();
        }
        self.settle().await;
    }

    async fn call(&self, server: u8, path: &str, body: Option<String>) -> (u16, String) {
        let web = WebClient::new(Arc::new(self.net.clone()), "test");
        let request = WebRequest {
            method: if body.is_some() { Method::POST } else { Method::GET },
            url: format!("http://10.0.0.{server}:8000{path}"),
            headers: Vec::new(),
            body: body.map(|body| ("text/xml", Bytes::from(body))),
        };
        let response = web.call(&request, SOON, 1 << 20).await.unwrap();
        (response.status.as_u16(), String::from_utf8(response.body.to_vec()).unwrap())
    }

    /// Sends a request of a machine, and returns the offered version.
    async fn ask(&self, server: u8, app: App) -> Option<String> {
        let request = Request { apps: vec![app], ..Request::default() };
        let (_, answer) = self.call(server, "/v1/update/", Some(request.to_xml())).await;
        let app = Response::parse(answer.as_bytes()).unwrap().apps.remove(0);
        Some(app.update_check?.manifest?.version)
    }

    async fn stop(self) {
        self.stop.cancel();
        self.tasks.drain(SOON).await.unwrap();
    }
}

fn machine(id: &str, version: &str, group: &str) -> App {
    App {
        id: APP_ID.to_owned(),
        machine_id: id.to_owned(),
        version: version.to_owned(),
        track: group.to_owned(),
        update_check: true,
        ..App::default()
    }
}

fn with_event(app: App, result: EventResult, previous: Option<&str>, reason: Option<&str>) -> App {
    let event = Event {
        kind: EventType::UpdateComplete,
        result,
        previous_version: previous.map(str::to_owned),
        error_code: reason.map(|_| 44),
        reason: reason.map(str::to_owned),
    };
    App { update_check: false, events: vec![event], ..app }
}

#[tokio::test(start_paused = true)]
async fn all_machines_receive_the_offer_without_rules() {
    let servers = Servers::start(1).await;
    for group in ["stable", "anything"] {
        let offered = servers.ask(1, machine("a", "1.0.0", group)).await;
        assert_eq!(offered.as_deref(), Some("2.0.0"));
    }
    assert_eq!(servers.ask(1, machine("a", "2.0.0", "stable")).await, None);
    for (named, found) in [("1.0.1", "1.0.1"), ("1.0", "1.0.10")] {
        let wanted = App { target_version: named.to_owned(), ..machine("a", "2.0.0", "stable") };
        assert_eq!(servers.ask(1, wanted).await.as_deref(), Some(found));
    }
    servers.rule(&["pause stable"]).await;
    assert_eq!(servers.ask(1, machine("a", "1.0.0", "stable")).await, None);
    servers.rule(&["resume stable"]).await;
    assert_eq!(servers.ask(1, machine("a", "1.0.0", "stable")).await.as_deref(), Some("2.0.0"));
    servers.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failure_on_one_server_stops_the_group_on_all() {
    let servers = Servers::start(2).await;
    servers.rule(&["promote beta 2.0.0", "group web --channel beta --safe-mode true"]).await;
    assert_eq!(servers.ask(1, machine("a", "1.0.0", "other")).await, None, "no such group");
    assert_eq!(servers.ask(1, machine("a", "1.0.0", "web")).await.as_deref(), Some("2.0.0"));
    assert_eq!(servers.ask(2, machine("b", "1.0.0", "web")).await, None, "`a` proves it first");
    let why = "2.0.0: health check <web> failed";
    let failed = with_event(machine("a", "1.0.0", "web"), EventResult::Error, None, Some(why));
    assert_eq!(servers.ask(1, failed).await, None);
    servers.settle().await;
    // After a new system that failed, the version before the update is the present one.
    let back = machine("a", "1.0.0", "web");
    let back = with_event(back, EventResult::SuccessReboot, Some("1.0.0"), None);
    assert_eq!(servers.ask(1, back).await, None);
    for (server, id) in [(1, "a"), (2, "b"), (2, "c")] {
        assert_eq!(servers.ask(server, machine(id, "1.0.0", "web")).await, None);
    }
    let (_, page) = servers.call(2, "/", None).await;
    let alarm = "No more updates after a failure on a: 2.0.0: health check &lt;web&gt; failed";
    assert!(page.contains(alarm), "{page}");
    assert!(page.contains("<p>0 of 3 machines run 2.0.0."), "{page}");
    assert!(page.contains("<progress max=\"3\" value=\"0\">"), "{page}");
    assert!(
        page.contains("<td>failed<td>just now<td>2.0.0: health check &lt;web&gt; failed"),
        "{page}"
    );
    let (_, metrics) = servers.call(2, "/metrics", None).await;
    for line in [
        "omahad_group_halted{group=\"web\"} 1",
        "omahad_machines{group=\"web\",version=\"1.0.0\",stage=\"failed\"} 1",
        "omahad_machines{group=\"web\",version=\"1.0.0\",stage=\"waiting\"} 2",
    ] {
        assert!(metrics.lines().any(|found| found == line), "{line} is not in {metrics}");
    }
    servers.stop().await;
}

#[tokio::test(start_paused = true)]
async fn proven_version_reaches_everybody() {
    let servers = Servers::start(2).await;
    servers.rule(&["promote web 2.0.0", "group web --safe-mode true"]).await;
    assert!(servers.ask(1, machine("a", "1.0.0", "web")).await.is_some());
    let runs = machine("a", "2.0.0", "web");
    let runs = with_event(runs, EventResult::SuccessReboot, Some("1.0.0"), None);
    assert_eq!(servers.ask(2, runs).await, None);
    servers.settle().await;
    for server in [1, 2] {
        let offered = servers.ask(server, machine("b", "1.0.0", "web")).await;
        assert_eq!(offered.as_deref(), Some("2.0.0"), "server {server}");
    }
    servers.rule(&["pause web"]).await;
    assert_eq!(servers.ask(1, machine("b", "1.0.0", "web")).await, None);
    servers.stop().await;
}

#[tokio::test(start_paused = true)]
async fn nobody_is_updated_before_the_rules_are_known() {
    let servers = Servers::publish();
    servers.keys.set_reachable(false);
    servers.serve(1, &PortSettings::default()).await;
    servers.settle().await;
    let ask = async || servers.ask(1, machine("a", "1.0.0", "stable")).await;
    assert_eq!(ask().await, None, "its group may be paused");
    servers.keys.set_reachable(true);
    servers.settle().await;
    assert_eq!(ask().await.as_deref(), Some("2.0.0"));
    servers.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_failures_of_the_version_stop_a_group() {
    let servers = Servers::start(1).await;
    servers.rule(&["promote web 2.0.0", "group web --safe-mode true"]).await;
    assert!(servers.ask(1, machine("gone", "1.0.0", "web")).await.is_some());
    assert_eq!(servers.ask(1, machine("a", "1.0.0", "web")).await, None);
    servers.rule(&["resume web"]).await;
    // No answer to a check, a broken download, a damaged payload.
    for (code, goes_on) in [(2, true), (9, true), (29, false)] {
        assert!(servers.ask(1, machine("a", "1.0.0", "web")).await.is_some());
        let mut failed =
            with_event(machine("a", "1.0.0", "web"), EventResult::Error, None, Some("why"));
        failed.events[0].error_code = Some(code);
        servers.ask(1, failed).await;
        assert_eq!(servers.ask(1, machine("a", "1.0.0", "web")).await.is_some(), goes_on, "{code}");
    }
    servers.stop().await;
}

#[tokio::test(start_paused = true)]
async fn commands_for_machines_show_the_progress() {
    let servers = Servers::start(1).await;
    servers.rule(&["promote web 1.0.0"]).await;
    let named = |version| App { machine_alias: "web-1".to_owned(), ..machine("a", version, "web") };
    // Asks as a machine does, and then runs the offered version.
    let follow = async |from, to| {
        servers.settle().await;
        assert_eq!(servers.ask(1, named(from)).await.as_deref(), Some(to));
        servers
            .ask(1, App { waits_for: "lock: semaphore is at 0".to_owned(), ..named(from) })
            .await;
        servers.settle().await;
        assert_eq!(servers.ask(1, named(to)).await, None);
    };
    servers.ask(1, named("1.0.0")).await;
    servers.settle().await;
    let (shown, ()) =
        tokio::join!(servers.typed("update web-1 --to 2.0.0"), follow("1.0.0", "2.0.0"));
    let steps = |version| {
        format!(
            "web-1: waits for its next check\nweb-1: installed, lock: semaphore is at 0\n\
             web-1: runs {version}\n1 of 1 machines are done\n"
        )
    };
    assert_eq!(shown.unwrap(), steps("2.0.0"));
    let list = servers.typed("machines").await.unwrap();
    assert!(list.lines().nth(1).unwrap().starts_with("web-1") && list.contains("2.0.0"), "{list}");
    servers.rule(&["promote web 2.0.0"]).await;
    let (shown, ()) = tokio::join!(servers.typed("revert web"), follow("2.0.0", "1.0.0"));
    assert_eq!(shown.unwrap(), format!("web is 1.0.0\n{}", steps("1.0.0")));
    servers.rule(&["promote web 2.0.0 --again"]).await;
    servers.ask(1, named("1.0.0")).await;
    servers.rule(&[]).await;
    let armed = servers.typed("update a --to 1.0.0 --timeout 1m").await.unwrap_err();
    assert_eq!(armed, "1 machines are not done with 1.0.0 yet");
    servers.rule(&["promote web 1.0.0"]).await;
    assert_eq!(servers.ask(1, named("2.0.0")).await, None, "the revert and the order are over");
    let late = servers.typed("update a --to 1.0.1 --timeout 1m").await.unwrap_err();
    assert_eq!(late, "1 machines are not done with 1.0.1 yet");
    servers.stop().await;
}

#[tokio::test(start_paused = true)]
async fn machine_with_a_certificate_speaks_only_for_itself() {
    let servers = Servers::publish();
    let write = |name: &str, text: &str| {
        let path = servers.folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        Some(path.display().to_string())
    };
    let secret = Secret::new("the secret of this test, which is long enough");
    let (authority, own) = secret.authority().unwrap();
    let anonymous = TlsFiles { authorities: write("ca", &own.certificate), ..TlsFiles::default() };
    let files = |name: &str| {
        let issued = secret
            .issue(
                &authority,
                &Subject { name: name.to_owned(), hosts: vec!["10.0.0.1".to_owned()] },
            )
            .unwrap();
        let (certificate, key) =
            (write(name, &issued.certificate), write(&format!("{name}.key"), &issued.key));
        TlsFiles { certificate, key, ..anonymous.clone() }
    };
    servers.serve(1, &machine_tls::port(files("server")).unwrap()).await;
    servers.settle().await;
    let [one, two] = ["1", "2"].map(|digit| digit.repeat(32));
    let body = Request { apps: vec![machine(&one, "1.0.0", "web")], ..Request::default() }.to_xml();
    let request = WebRequest {
        method: Method::POST,
        body: Some(("text/xml", body.into())),
        ..WebRequest::get("https://10.0.0.1:8000/v1/update/")
    };
    for (files, status) in
        [(anonymous.clone(), 401), (files(&two), 403), (files(&one), 200), (files("root"), 200)]
    {
        let web = Arc::new(WebClient::new(Arc::new(servers.net.clone()), "test"));
        let web = machine_tls::client(&web, &MemoryHost::default(), files).unwrap();
        assert_eq!(web.call(&request, SOON, 1 << 20).await.unwrap().status, status);
    }
    servers.stop().await;
}

#[tokio::test]
async fn rules_of_a_folder_move_to_the_store() {
    let servers = Servers::publish();
    let (folder, store) = (servers.folder.path(), Store::new(servers.folder.path()));
    typed("promote web 1.0.0", &Documents::Folder(folder.to_owned()), &store, &*servers.clock)
        .await
        .unwrap();
    Documents::Store(servers.keys.clone()).adopt(folder).await.unwrap();
    assert_eq!(servers.typed("rollback web").await.unwrap(), "web is empty\n");
}

#[tokio::test(start_paused = true)]
async fn machine_gets_only_a_payload_of_its_board() {
    let servers = Servers::start(1).await;
    let answer = async |board: &str, wanted: &str| {
        let (board, target_version) = (board.to_owned(), wanted.to_owned());
        let app = App { board, target_version, ..machine("a", "1.0.0", "stable") };
        let request = Request { apps: vec![app], ..Request::default() };
        servers.call(1, "/v1/update/", Some(request.to_xml())).await.1
    };

    assert!(answer("amd64-usr", "1.0").await.contains("corebox-1.0.10.update"));
    assert!(answer("arm64-usr", "1.0").await.contains("corebox-arm64-1.0.1.update"));
    for board in ["arm64-usr", "riscv-usr"] {
        let text = answer(board, "").await;
        assert!(text.contains("error-internal") && !text.contains(".update"), "{text}");
    }
    servers.stop().await;
}
