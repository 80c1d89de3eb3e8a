//! `corebox dashboard`, `events` and `exporter`, on the cluster of `up --local`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use local_nodes::Nodes;
use serde_json::{Value, json};
use testbed::browser::Browser;
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::progress::say;

const LIMIT: Duration = Duration::from_mins(1);
/// Text that would change the page if it were taken for HTML.
const HOSTILE: &str = "<script>document.title='hacked'</script><img src=x>";
const SECRET: &str = "open-sesame";
/// Concurrent writers of a large registry.
const WRITERS: usize = 20;

struct Site {
    nodes: Nodes,
    /// URL of the dashboard, with its token.
    url: String,
    dashboard: RunningProgram,
}

impl Site {
    fn start() -> Self {
        let nodes = Nodes::owned(3).unwrap();
        nodes.ready(LIMIT).unwrap();
        let log = nodes.layout().dir().join("dashboard.log");
        let (dashboard, url) = serve(corebox(&nodes, "dashboard"), &log);
        Self { nodes, url, dashboard }
    }

    fn set(&self, key: &str, value: &str) {
        corebox(&self.nodes, "etcdctl set").args([key, value]).run(LIMIT).unwrap();
    }

    /// Returns the command that deploys a version of a service with a secret in its file.
    fn deploy(&self, name: &str, version: u32, options: &str) -> Program {
        let path = self.nodes.layout().dir().join(format!("{name}@.service"));
        let unit = format!(
            "[Unit]\nDescription={HOSTILE}\n[Service]\nEnvironment=PASSWORD={SECRET}\nExecStart=/{name} {version}\n\
             [X-Service]\nHealthyAfter=1s\n{options}\n"
        );
        fs::write(&path, unit).unwrap();
        self.nodes.layout().fleetctl(1).env("USER", "release").arg("deploy").arg(path)
    }
}

fn corebox(nodes: &Nodes, words: &str) -> Program {
    let program = Program::new(testbed::binary()).args(words.split(' '));
    program.env("ETCDCTL_ENDPOINTS", nodes.layout().endpoints()).env("ETCDCTL_API", "2")
}

/// Starts a command that prints its URL, and returns that too.
fn serve(command: Program, log: &Path) -> (RunningProgram, String) {
    let program = command.start(Lifetime::Owned, log).unwrap();
    (program, crate::wait_for_file(log, "\n", LIMIT).trim().to_owned())
}

/// Returns the body of a response, with the status as its last word.
fn curl(url: &str, flags: &[&str]) -> String {
    let curl = Program::line("curl -sS --noproxy * -w").arg(" %{http_code}");
    curl.args(flags).arg(url).run(LIMIT).unwrap()
}

fn route(host: &str, instances: u32) -> String {
    format!("Instances={instances}\nPort=80%i\nRoute=Host(`{host}`)")
}

#[test]
fn readers_show_a_deploy_and_no_secret() {
    let site = Site::start();
    let followed = site.nodes.layout().dir().join("followed");
    let _follows =
        corebox(&site.nodes, "events -f --output json").start(Lifetime::Owned, &followed).unwrap();
    let record = json!({"Name": "shop.example", "NotAfter": 4_000_000_000_u64, "KeyPair": SECRET});
    site.set("/vulcand/certificates/shop.example", &record.to_string());
    site.deploy("shop", 1, &route("shop.example", 1)).run(LIMIT).unwrap();
    for part in ["runs version 1", "is issued", "has joined the store"] {
        crate::wait_for_file(&followed, part, LIMIT);
    }
    let events = corebox(&site.nodes, "events --since 1h").run(LIMIT).unwrap();
    assert!(events.contains("service     shop deploys version 1, asked by release@"), "{events}");
    assert_eq!(corebox(&site.nodes, "events --since 2999-01-01").run(LIMIT).unwrap(), "");

    let (root, token) = site.url.split_once('#').unwrap();
    let (url, bearer) = (format!("{root}overview"), format!("Authorization: Bearer {token}"));
    let served = r#""target":"shop","healthy":1"#;
    let overview = crate::wait_for_text(served, LIMIT, || curl(&url, &["-H", &bearer]));
    assert!(overview.contains("4000000000") && !overview.contains(SECRET), "{overview}");
    for (flags, status) in [
        (&[][..], " 401"),
        (&["-H", "Authorization: Bearer 0"], " 401"),
        (&["-H", &bearer, "-H", "Host: rebound.example"], " 421"),
        (&["-H", &bearer, "-X", "POST"], " 405"),
    ] {
        let answer = curl(&url, flags);
        assert!(answer.ends_with(status) && !answer.contains("shop"), "{flags:?}: {answer}");
    }

    let log = site.nodes.layout().dir().join("exporter.log");
    let (_exporter, url) = serve(corebox(&site.nodes, "exporter --listen 127.0.0.1:0"), &log);
    let targets: Vec<Value> =
        serde_json::from_str(curl(&url, &[]).strip_suffix(" 200").unwrap()).unwrap();
    let jobs: Vec<_> = targets.iter().map(|target| &target["labels"]["job"]).collect();
    assert_eq!(jobs, ["etcd", "etcd", "etcd", "machine", "machine", "machine"]);
    let scrape = |target: &Value| {
        let path = target["labels"]["__metrics_path__"].as_str().unwrap_or("/metrics");
        curl(&format!("http://{}{path}", target["targets"][0].as_str().unwrap()), &[])
    };
    let metrics = curl(&url.replace("targets", "metrics"), &[])
        + &targets.iter().map(scrape).collect::<String>();
    assert!(
        metrics.contains("corebox_service_instances_healthy{service=\"shop\"} 1\n"),
        "{metrics}"
    );
    // No balancer reports that it serves the stored certificate.
    for (name, verdict) in [("store", "kept"), ("services", "kept"), ("https", "unknown")] {
        let line = format!("corebox_promise{{area=\"{name}\",verdict=\"{verdict}\"}} 1\n");
        assert!(metrics.contains(&line), "{line}{metrics}");
    }
    let rules = corebox(&site.nodes, "exporter --print rules").run(LIMIT).unwrap();
    let words = rules.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    for name in words.filter(|word| word.starts_with("corebox_") || word.starts_with("etcd_")) {
        let family = format!("# TYPE {} ", name.trim_end_matches("_bucket"));
        assert!(metrics.contains(&family), "an alert uses {name}, which no target has");
    }
}

/// Leaves its screenshots in `target/dashboard`.
#[test]
fn soak_browser_sees_a_deploy_a_lost_machine_and_a_lost_quorum() {
    let mut site = Site::start();
    let shots = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/dashboard"));
    fs::create_dir_all(&shots).unwrap();
    let browser = Browser::start(site.nodes.layout().dir()).unwrap();
    let photograph = |name: &str| {
        for (size, scheme) in [((360, 2000), "dark"), ((1280, 940), "dark"), ((1280, 940), "light")]
        {
            browser.set_screen(size, scheme).unwrap();
            assert_eq!(browser.value("document.documentElement.scrollWidth").unwrap(), size.0);
            browser.screenshot(&shots.join(format!("{name}-{}-{scheme}.png", size.0))).unwrap();
        }
    };
    browser.open(site.url.split_once('#').unwrap().0).unwrap();
    browser.sees("#stale", "with its token").unwrap();
    assert_eq!(browser.value("document.body.textContent.includes('node1')").unwrap(), false);
    assert!(browser.console().unwrap().to_string().contains("401"));
    browser.open(&site.url).unwrap();
    browser.sees("#problems", "All is well").unwrap();

    site.deploy("db", 1, "").run(LIMIT).unwrap();
    site.deploy("shop", 1, &route("shop.example", 4)).run(LIMIT).unwrap();
    site.set(
        "/vulcand/certificates/shop.example",
        r#"{"Name":"shop.example","NotAfter":2000000000}"#,
    );
    let took = browser.sees("#routes", "valid until").unwrap();
    say(&format!("a change is on the page after {took:.2?}"));
    site.deploy("shop", 2, &route("shop.example", 4)).arg("--canary=1").run(LIMIT).unwrap();
    browser.sees("#services", "1 of 4 have version 2, asked by release@").unwrap();
    browser.sees("#services", "corebox promote shop").unwrap();
    photograph("deploy");

    // The keyboard opens the commands of a service. They keep the focus while it changes.
    browser.value("document.querySelector('[aria-label=\"Logs of shop\"]').focus()").unwrap();
    let keys = ['\u{e004}', '\u{e007}']
        .map(|key| ["keyDown", "keyUp"].map(|kind| json!({"type": kind, "value": key})));
    browser
        .call(
            "actions",
            &json!({"actions": [{"type": "key", "id": "keys", "actions": keys.concat()}]}),
        )
        .unwrap();
    site.nodes.layout().fleetctl(1).args(["promote", "shop"]).run(LIMIT).unwrap();
    browser.sees("#events", "runs version 2").unwrap();
    browser.sees("details[open]:has(:focus)", "corebox rollback shop").unwrap();

    let id = testbed::local::layout::machine_id(1);
    site.set(&format!("/_coreos.com/fleet/machines/{id}/metadata/note"), HOSTILE);
    site.set(
        "/vulcand/certificates/a.example",
        &json!({"Name": "a.example", "Failure": HOSTILE}).to_string(),
    );
    for place in ["#machines", "#routes", "#problems", "#events"] {
        browser.sees(place, HOSTILE).unwrap();
    }
    assert_eq!(browser.value("document.querySelectorAll('body script, img').length").unwrap(), 0);

    site.nodes.halt(3).unwrap();
    let took = browser.sees("#store", "2 of 3 members").unwrap();
    say(&format!("a lost member after {took:.2?}"));
    browser.sees("#problems", "node3 is lost").unwrap();
    browser.sees("#events", "moves from node3").unwrap();
    photograph("lost");
    site.nodes.halt(2).unwrap();
    let took = browser.sees("#stale", "no quorum").unwrap();
    say(&format!("a lost quorum after {took:.2?}"));
    photograph("outage");
    site.nodes.power_on(2).unwrap();
    browser.sees("#pulse", "✓ live").unwrap();
    assert_eq!(browser.console().unwrap(), json!([]));
    site.dashboard.kill();
    browser.sees("#stale", "corebox dashboard does not answer").unwrap();
}

#[test]
fn soak_browser_shows_a_thousand_machines() {
    let test_env = crate::test_env("thousand-machines");
    let mut member = crate::unstarted(&test_env, "store");
    member.start_healthy().unwrap();
    let endpoint = format!("http://{}", member.client);
    let writes = large_registry(&endpoint);
    // Concurrent writes share their syncs.
    std::thread::scope(|writers| {
        for part in writes.chunks(writes.len() / WRITERS) {
            let curl = Program::line("curl -sSf --fail-early --noproxy * --config -");
            writers.spawn(|| curl.input(part.join("next\n")).run(LIMIT * 10).unwrap());
        }
    });
    let browser = Browser::start(&test_env.dir).unwrap();
    let dashboard = Program::new(testbed::binary()).arg("dashboard");
    let dashboard = dashboard.env("ETCDCTL_ENDPOINTS", &endpoint);
    let start = Instant::now();
    let (_dashboard, url) = serve(dashboard, &test_env.dir.join("dashboard.log"));
    browser.open(&url).unwrap();
    browser.sees("#machines", "1000 in fleet").unwrap();
    say(&format!("from the command to the first view: {:.2?}", start.elapsed()));
    browser.sees("#machines li", "web@1000").unwrap();
}

/// Returns requests in curl's config format that write the registry as a thousand daemons with ten units each would.
fn large_registry(endpoint: &str) -> Vec<String> {
    let mut requests = Vec::new();
    let file = ::fleet_api::wire::UnitFile::parse("[Service]\nExecStart=/web\n").unwrap();
    let mut set = |key: String, value: String| {
        let url = format!("{endpoint}/v2/keys/_coreos.com/fleet/{key}");
        let value = json!(format!("value={value}"));
        requests
            .push(format!("url={url}\nrequest=PUT\noutput=/dev/null\ndata-urlencode={value}\n"));
    };
    set(format!("unit/{}", file.hash()), json!({"Raw": file.canonical()}).to_string());
    let id = |number: u32| format!("{:032x}", 100 + number % 1_000);
    for number in 0..1_000 {
        let vitals = json!({"hostname": format!("host{number}"), "usage": {"cpu": number % 100}});
        set(
            format!("rooms/{}", id(number)),
            json!({"Memory": 1, "MilliCPUs": 1, "Vitals": vitals}).to_string(),
        );
        set(format!("machines/{}/object", id(number)), json!({"ID": id(number)}).to_string());
    }
    for number in 0..10_000 {
        let (unit, id) = (format!("web@{number}.service"), id(number));
        let state = json!({"loadState": "loaded", "activeState": "active", "subState": "running",
            "unitHash": file.hash().to_string(), "machineState": {"ID": id}});
        set(format!("state/{unit}"), state.to_string());
        set(format!("states/{unit}/{id}"), state.to_string());
        set(format!("job/{unit}/target-state"), "launched".into());
        set(format!("job/{unit}/job-state"), id.clone());
        set(format!("job/{unit}/target"), id);
        set(
            format!("job/{unit}/object"),
            json!({"Name": unit, "UnitHash": file.hash()}).to_string(),
        );
    }
    requests
}
