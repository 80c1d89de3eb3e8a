//! fleetd with a missing store or a duplicate machine id: it names the problem, and units keep
//! running.
//!
//! [`Daemon`] runs fleetd in this process, with a service manager in memory. [`Fleetd`] is the real
//! program in directories of its own, without a service manager.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::net::{Address, Net as _, TokioNet};
use base::systemd::MemorySystemd;
use base::tasks::Tasks;
use fleet::daemon::config;
use fleet::daemon::context::{Context, connect_through};
use fleet::daemon::run;
use testbed::etcd::{Member, START, TestEnv};
use testbed::process::{Lifetime, Outcome, Program, RunningProgram};
use testbed::sandbox::Sandbox;
use testbed::wait;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

const ID: &str = "0123456789abcdef0123456789abcdef";
const OTHER_ID: &str = "fedcba9876543210fedcba9876543210";
const UNIT: &str = "steady.service";
const UNIT_TEXT: &str = "[Service]\nExecStart=/bin/sleep infinity\n";
/// Timeout for the end of a daemon after SIGTERM.
const END: Duration = wait::GENEROUS;
/// Timeout for a call of fleetctl.
const ANSWER: Duration = Duration::from_secs(20);

/// Returns fleetd's settings: its address, its store, its TTL.
fn settings(address: &str, store: &Member) -> [(&'static str, String); 3] {
    [
        ("FLEET_PUBLIC_IP", address.to_owned()),
        ("FLEET_ETCD_SERVERS", format!("http://{}", store.client)),
        ("FLEET_AGENT_TTL", "10s".to_owned()),
    ]
}

/// The part of a machine that outlives the daemon: its service manager and units.
struct Machine {
    systemd: MemorySystemd,
    units: PathBuf,
    api: SocketAddrV4,
}

impl Machine {
    fn new(test_env: &TestEnv) -> Self {
        let systemd = MemorySystemd::below(&Tasks::default(), &test_env.dir.join("machine"));
        Self { systemd, units: test_env.dir.join("units"), api: test_env.ports(1).unwrap()[0] }
    }

    fn fleetctl(&self, words: &str) -> Outcome {
        let program = Program::new(testbed::binary()).arg("fleetctl");
        let endpoint = format!("--endpoint=http://{}", self.api);
        program.arg(endpoint).args(words.split(' ')).finish(ANSWER).unwrap()
    }

    /// Starts the unit and waits until it runs.
    fn start_unit(&self, test_env: &TestEnv) {
        let path = test_env.dir.join(UNIT);
        std::fs::write(&path, UNIT_TEXT).unwrap();
        wait::until("the unit to run", START, || {
            let ended = self.fleetctl(&format!("start {}", path.display()));
            if ended.status.success() { Ok(()) } else { Err(ended.stderr) }
        })
        .unwrap();
        self.check_started_once();
    }

    /// Checks that the unit was started once, and that nothing else happened to it.
    fn check_started_once(&self) {
        let about = |call: &String| call.contains(UNIT) && !call.starts_with("link");
        let calls: Vec<_> = self.systemd.log().into_iter().filter(about).collect();
        assert_eq!(calls, [format!("reset-failed {UNIT}"), format!("start {UNIT}")]);
    }
}

/// fleetd in this process. Dropping it ends fleetd as a kill would.
struct Daemon {
    _runtime: Runtime,
}

impl Daemon {
    fn start(machine: &Machine, address: &str, store: &Member) -> Self {
        Self::start_with(machine, address, store, [])
    }

    /// Starts it with more settings.
    fn start_with(
        machine: &Machine,
        address: &str,
        store: &Member,
        more: impl IntoIterator<Item = (&'static str, String)>,
    ) -> Self {
        let mut environment: BTreeMap<String, String> = settings(address, store)
            .into_iter()
            .chain(more)
            .map(|(name, value)| (name.to_owned(), value))
            .collect();
        let units = machine.units.display().to_string();
        environment.insert("FLEET_UNITS_DIRECTORY".to_owned(), units);
        let (config, _) = config::read(None, &environment).unwrap();
        let keys = connect_through(Arc::new(TokioNet::default()));
        let context = Context::new(
            keys,
            Arc::new(machine.systemd.clone()),
            ID.to_owned(),
            address.to_owned(),
        );
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let api = Address::Tcp(machine.api.into());
        let incoming = runtime.block_on(TokioNet::default().bind(&api)).unwrap();
        let (sender, commands) = mpsc::channel(1);
        // fleetd stops when this sender is dropped.
        let work = async move {
            let _sender = sender;
            run::run(config, context, vec![incoming], commands, Tasks::default()).await;
        };
        runtime.block_on(async { Tasks::default().spawn("fleetd", |_stop| work) });
        Self { _runtime: runtime }
    }
}

/// The program fleetd, in directories of its own.
struct Fleetd {
    sandbox: Sandbox,
    log: PathBuf,
    running: Option<RunningProgram>,
}

impl Fleetd {
    fn new(test_env: &TestEnv, id: &str) -> Self {
        let sandbox = Sandbox::new(&test_env.dir.join("sandbox")).unwrap();
        sandbox.write("etc/machine-id", format!("{id}\n")).unwrap();
        Self { sandbox, log: test_env.dir.join("fleetd.log"), running: None }
    }

    fn start(&mut self, address: &str, store: &Member) {
        let program = settings(address, store)
            .into_iter()
            .fold(self.sandbox.applet("fleetd"), |program, (name, value)| program.env(name, value));
        self.running = Some(program.start(Lifetime::Owned, &self.log).unwrap());
    }

    fn running(&mut self) -> &mut RunningProgram {
        self.running.as_mut().unwrap()
    }

    /// Waits for a log line that contains all of `parts`.
    fn wait_for_log(&mut self, parts: &[&str]) {
        let log = self.log.clone();
        let running = self.running();
        wait::until("a sentence in fleetd's log", START, || {
            running.check().map_err(|error| error.to_string())?;
            let text = std::fs::read_to_string(&log).map_err(|error| error.to_string())?;
            let all = |line: &str| parts.iter().all(|part| line.contains(part));
            if text.lines().any(all) { Ok(()) } else { Err(text) }
        })
        .unwrap();
    }

    fn fleetctl(&mut self, words: &str) -> Outcome {
        let id = self.running().id();
        Sandbox::applet_beside(id, "fleetctl").args(words.split(' ')).finish(ANSWER).unwrap()
    }

    /// Waits until `fleetctl list-machines` lists exactly these addresses.
    fn wait_for_machines(&mut self, addresses: &[&str]) {
        wait::until("fleetctl to show the machines", START, || {
            let ended = self.fleetctl("list-machines --no-legend --fields=ip");
            let seen: Vec<_> = ended.stdout.lines().map(str::trim).collect();
            if ended.status.success() && seen == addresses {
                Ok(())
            } else {
                Err(format!("{seen:?} {}", ended.stderr))
            }
        })
        .unwrap();
    }

    /// Terminates it, and checks that it exits with 0 in time.
    fn check_end(&mut self) {
        let running = self.running();
        running.terminate().unwrap();
        assert_eq!(running.wait(END).unwrap().code(), Some(0));
    }
}

/// Returns the registry's entry of a machine.
fn registered(store: &Member, id: &str) -> Option<String> {
    let path = format!("/v2/keys/_coreos.com/fleet/machines/{id}/object");
    let answer = store.get(&path).unwrap();
    if answer.status == 404 {
        return None;
    }
    let node = answer.json().unwrap();
    Some(node["node"]["value"].as_str().unwrap().to_owned())
}

#[test]
fn duplicate_machine_id_is_refused_until_it_changes() {
    let test_env = super::test_env("same-id");
    let store = super::alone(&test_env);
    let machine = Machine::new(&test_env);
    let _first = Daemon::start(&machine, "10.0.0.1", &store);
    machine.start_unit(&test_env);
    let before = registered(&store, ID).unwrap();

    let mut second = Fleetd::new(&test_env, ID);
    second.start("10.0.0.2", &store);
    second.wait_for_log(&["a machine with the id", ID, "`10.0.0.1`", "its own /etc/machine-id"]);
    let refused = second.fleetctl("list-machines");
    assert_eq!(refused.status.code(), Some(1), "{}", refused.stdout);
    assert!(refused.stderr.contains("503"), "{}", refused.stderr);
    second.check_end();
    assert_eq!(registered(&store, ID).unwrap(), before);
    machine.check_started_once();

    second.sandbox.write("etc/machine-id", format!("{OTHER_ID}\n")).unwrap();
    second.start("10.0.0.2", &store);
    second.wait_for_machines(&["10.0.0.1", "10.0.0.2"]);
    second.check_end();
    assert_eq!(registered(&store, OTHER_ID), None, "it has left the cluster");
    machine.check_started_once();
}

#[test]
fn fleetd_names_its_missing_store_and_waits_for_it() {
    let test_env = super::test_env("no-store");
    let mut store = super::unstarted(&test_env, "one");
    let mut fleetd = Fleetd::new(&test_env, ID);
    fleetd.start("10.0.0.1", &store);
    let endpoint = format!("http://{}", store.client);
    fleetd.wait_for_log(&["no store answers at", &endpoint, "start one there", "`etcd_servers`"]);
    store.start_healthy().unwrap();
    fleetd.wait_for_machines(&["10.0.0.1"]);
    fleetd.check_end();
    assert_eq!(registered(&store, ID), None, "it has left the cluster");
}

#[test]
fn units_keep_running_while_the_store_is_away() {
    let test_env = super::test_env("store-returns");
    let mut store = super::alone(&test_env);
    let machine = Machine::new(&test_env);
    let daemon = Daemon::start(&machine, "10.0.0.1", &store);
    machine.start_unit(&test_env);
    drop(daemon);
    store.kill();
    let _daemon = Daemon::start(&machine, "10.0.0.1", &store);
    let refused = machine.fleetctl("list-units");
    assert_eq!(refused.status.code(), Some(1), "{}", refused.stdout);
    machine.check_started_once();

    store.start_healthy().unwrap();
    wait::until("the unit to be seen again", START, || {
        let ended = machine.fleetctl("list-units --no-legend --fields=unit,active");
        let seen = ended.stdout.split_whitespace().collect::<Vec<_>>();
        if seen == [UNIT, "active"] { Ok(()) } else { Err(format!("{seen:?} {}", ended.stderr)) }
    })
    .unwrap();
    machine.check_started_once();
    assert!(Path::new(&machine.units).join(UNIT).exists());
}

#[test]
fn api_over_tcp_asks_for_a_certificate_or_a_token() {
    const TOKEN: &str = "0123456789abcdef";
    let test_env = super::test_env("fleet-port");
    let store = super::alone(&test_env);
    let machine = Machine::new(&test_env);
    let file = |name: &str| test_env.dir.join(name).display().to_string();
    let host = format!("fleet={}", test_env.host);
    let certs = ["certs", "--dir", &file("certs"), &host, "--client", "ann", "--client", "bob"];
    Program::new(testbed::binary()).args(certs).run(ANSWER).unwrap();
    std::fs::write(file("clients"), format!("write name ann\nread token {TOKEN}\n")).unwrap();
    std::fs::write(file("token"), format!("{TOKEN}\n")).unwrap();
    let settings = [
        ("FLEET_LISTEN_CERTFILE", file("certs/fleet.pem")),
        ("FLEET_LISTEN_KEYFILE", file("certs/fleet-key.pem")),
        ("FLEET_LISTEN_CAFILE", file("certs/ca.pem")),
        ("FLEET_LISTEN_CLIENTS", file("clients")),
    ];
    let _daemon = Daemon::start_with(&machine, "10.0.0.1", &store, settings);
    let fleetctl = |words: &str| {
        let program = Program::new(testbed::binary()).arg("fleetctl");
        let program = program.arg(format!("--endpoint=https://{}", machine.api));
        program.args(["--ca-file", &file("certs/ca.pem")]).args(words.split(' ')).finish(ANSWER)
    };
    let certificate = |name: &str| {
        let [certificate, key] = ["", "-key"].map(|end| file(&format!("certs/{name}{end}.pem")));
        format!("--cert-file={certificate} --key-file={key}")
    };
    let token = format!("--token-file={}", file("token"));
    wait::until("the machine in fleet", START, || {
        let ended = fleetctl(&format!("{token} list-machines --no-legend")).unwrap();
        if ended.stdout.contains("10.0.0.1") { Ok(()) } else { Err(ended.stderr) }
    })
    .unwrap();
    std::fs::write(file(UNIT), UNIT_TEXT).unwrap();
    let submit = format!("submit {}", file(UNIT));
    for (who, answer) in [
        (String::new(), "show a certificate or a token that this port knows (401)"),
        (certificate("bob"), "show a certificate or a token that this port knows (401)"),
        (token, "this client may only read (403)"),
        (certificate("ann"), ""),
    ] {
        let ended = fleetctl(format!("{who} {submit}").trim()).unwrap();
        assert_eq!(ended.status.success(), answer.is_empty(), "{who}: {}", ended.stderr);
        assert!(ended.stderr.contains(answer), "{who}: {}", ended.stderr);
    }
}
