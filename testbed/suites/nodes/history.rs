//! Incidents on three members and a worker, and what the commands and the dashboard tell of them afterwards.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::clock::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testbed::browser::Browser;
use testbed::hosting::{BOOT, Hosting};
use testbed::net::Net;
use testbed::operator::Operator;
use testbed::process::{Lifetime, RunningProgram};
use testbed::progress::{Steps, say};
use testbed::{registry, wait};

const SHOP: &str = include_str!("../../inputs/incidents/compose.yaml");
/// Text that would change a page or a terminal if it were taken for more.
const HOSTILE: &str = "<img src=x onerror=document.title='hacked'>";
const WORKER: u8 = 4;
/// Timeout for a problem that has to last for some minutes.
const LASTING: Duration = Duration::from_mins(6);

struct Owner(Hosting);

impl Owner {
    /// Starts three members and some workers, and deploys [`SHOP`].
    fn start(workers: u8) -> Self {
        let mut hosting = Hosting::empty().unwrap();
        hosting.found("corebox cluster new shop", 3, workers).unwrap();
        let owner = Self(hosting);

        owner.run("mkdir app");
        fs::write(owner.0.operator.home.join("app/compose.yaml"), SHOP).unwrap();
        owner.run("cd app; corebox deploy");
        owner
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        self.0.run(script).unwrap()
    }

    #[track_caller]
    fn until(&self, script: &str) -> String {
        self.0.until(script).unwrap()
    }

    #[track_caller]
    fn is_refused(&self, script: &str, words: &str) {
        let said = self.run(&format!("if ({script}); then exit 1; fi"));
        assert!(said.contains(words), "{said}");
    }

    fn start_script(&self, script: &str, log: &str) -> RunningProgram {
        let log = self.0.operator.home.join(log);
        self.0.operator.program(script).start(Lifetime::Owned, &log).unwrap()
    }

    /// Returns the points of a machine or a service.
    fn points(&self, name: &str) -> Vec<Value> {
        let text = self.0.operator.run(&format!("corebox stats {name} --output json")).unwrap();
        text.parse::<Value>().unwrap()[0]["points"].as_array().unwrap().clone()
    }

    /// Returns the MiB of a daemon on each member.
    fn memory(&self, unit: &str) -> [u64; 3] {
        let script = format!(
            "awk '/RssAnon/ {{ print $2 }}' /proc/$(systemctl show -P MainPID {unit})/status"
        );
        [1, 2, 3].map(|number| {
            self.0.root(number, &script).unwrap().trim().parse::<u64>().unwrap() >> 10
        })
    }
}

/// Returns the command for requests to the balancer of a machine.
fn curl(number: u8, path: &str) -> String {
    format!("curl -sS -H 'Host: lab' 'http://{}:8181/{path}' > /dev/null", Net::address(number))
}

#[test]
fn soak_history_tells_of_four_incidents() {
    let steps = Steps::default();
    let mut owner = steps.step("a stack starts", || Owner::start(1));
    let visits =
        format!("while sleep 0.1; do {} || true; {} || true; done", curl(1, ""), curl(WORKER, ""));
    let _visitors = owner.start_script(&visits, "visitors.log");

    steps.step("one service leaks, and one keeps crashing", || {
        owner.run("cd app; printf 'LEAK=200\\nLIFE=20\\n' > .env; corebox deploy");
    });
    steps.step("hostile requests and lines stay text", || hostile_texts(&owner));
    steps.step("each role sees only what it may", || rights(&owner));
    steps.step("a release that fails a fifth of its requests is given up", || {
        owner.is_refused(
            "cd app; FAILURES=1 corebox deploy web",
            "requests with 5xx, and the old ones 0 of",
        );
    });
    steps.step("with `AllowErrors` it stays, and breaks a promise", || {
        owner.run("cd app; FAILURES=1 ALLOW=true corebox deploy web");
        let broken = "corebox status | grep '^requests: .*web.shop has answered 5 % or more'";
        owner.0.operator.until(broken, LASTING).unwrap();
    });
    steps.step("a rollback to it is not judged", || {
        owner.run("cd app; corebox deploy --yes web; corebox rollback --yes");
    });
    steps.step("the figures tell of all three", || figures_tell(&owner));
    steps.step("a machine loses its power", || last_lines_stay(&mut owner));
    steps.step("the dashboard shows it all", || {
        let _dashboard = owner.start_script("exec corebox dashboard", "dashboard.log");
        let url = owner.until("grep ^http dashboard.log");
        let net = Net::existing(owner.0.cluster.lab().id());
        let operator = &owner.0.operator;
        let browse = || {
            Page::open(operator, url.trim()).shows_all();
            Ok(())
        };
        net.enter(browse).unwrap();
    });
}

fn figures_tell(owner: &Owner) {
    let of =
        |points: &[Value], name| Vec::from_iter(points.iter().map(|it| it[name].as_u64().unwrap()));
    let memory = of(&owner.points("search.shop"), "memory");
    assert!(memory[memory.len() - 1] > memory[1] + (10 << 20), "{memory:?}");
    assert!(of(&owner.points("mailer.shop"), "restarts").iter().sum::<u64>() >= 3);

    let web = owner.points("web.shop");
    let shares = of(&web, "status5xx").into_iter().zip(of(&web, "requests"));
    let percents: Vec<_> = shares.map(|(failed, all)| failed * 100 / all.max(1)).collect();
    assert!(percents.iter().any(|percent| (12..30).contains(percent)), "{percents:?}");

    let said = owner.0.show("corebox stats; corebox stats web.shop; corebox ps").unwrap();
    assert!(said.contains("version 2 (undone)"), "{said}");
    let lines = owner.run("corebox logs mailer.shop orders.shop --grep PANIC\\|panic --tail 2");
    assert_eq!(lines.matches("without a sender").count(), 2, "{lines}");
    let failed = owner.run("corebox logs --access --status 5xx --tail 3");
    assert_eq!(failed.matches("web.shop | 500 GET lab/").count(), 3, "{failed}");

    let _exporter = owner.start_script("exec corebox exporter", "exporter.log");
    let id = owner.0.root(WORKER, "cat /etc/machine-id").unwrap();
    let counts =
        r#"corebox_route_responses_total{service="web.shop",route="web.shop",class="5xx"} [1-9]"#;
    owner.until(&format!(
        "curl -sS 127.0.0.1:9379/metrics/machines/{} | grep '{counts}'",
        id.trim()
    ));
    owner.until(
        "curl -sS 127.0.0.1:9379/metrics | grep 'service_memory_bytes.service=.search.shop'",
    );
}

fn hostile_texts(owner: &Owner) {
    let agent = base::shell::quoted(&format!("{HOSTILE}\u{9b}2J\tx"));
    owner.run(&format!(
        "{} -u ann:sesame -b sesame=1 -A {agent}
        corebox exec -T mailer.shop sh -c 'cat > /proc/1/fd/1' <<< {agent}$'\\e]0;x\\a'",
        curl(1, "%1b[2J?key=sesame").replace("-sS", "-gsS")
    ));

    for words in ["--access", "mailer.shop"] {
        let line = owner.until(&format!("corebox logs {words} --grep onerror | grep ."));
        assert!(
            line.contains(HOSTILE) && !line.trim().replace('\t', "").contains(char::is_control),
            "{line:?}"
        );
    }
    owner.0.root(1, "if grep -r sesame /var/log/vulcand/; then exit 1; fi").unwrap();
}

fn rights(owner: &Owner) {
    owner.run(
        "add() { corebox access add \"$@\" | XDG_CONFIG_HOME=$PWD/$1 corebox context import shop; }
        add reader --role read-only; add auditor --role read-only --logs
        add ci --role deploy --stack shop --host lab; add other --role deploy --stack other",
    );
    let by = |name: &str, words: &str| format!("XDG_CONFIG_HOME=$PWD/{name} corebox {words}");
    owner.run(&curl(1, "stray").replace("lab", "elsewhere"));
    owner.until(&by("auditor", "logs --access --grep stray | grep 404"));

    assert!(owner.run(&by("reader", "stats")).contains("web.shop"));
    owner.is_refused(&by("reader", "logs --access"), "--logs");
    owner.is_refused(&by("reader", "outdated"), "has not asked the registries yet");
    for name in ["ci", "reader"] {
        assert!(owner.run(&by(name, "outdated")).contains("No newer image"));
    }
    owner.is_refused("corebox logs shop --since 1m --until 5m", "later than `--until`");

    let seen = owner.run(&by("ci", "logs --access --tail all; corebox --version"));
    assert!(seen.contains("web.shop") && !seen.contains("stray"));
    let seen = owner.run(&by("ci", "stats"));
    assert!(seen.contains("web.shop") && !seen.contains("node1"), "{seen}");
    for words in [
        "logs --access",
        "logs --access web.shop",
        "logs other shop",
        "stats",
        "stats shop",
        "stats node1",
        "outdated",
    ] {
        let seen = owner.run(&by("other", &format!("{words} || true")));
        assert!(
            !["GET", "search", "saved", "MiB"].iter().any(|it| seen.contains(it)),
            "{words}: {seen}"
        );
    }
}

fn last_lines_stay(owner: &mut Owner) {
    let listed = owner.run("corebox ps orders.shop");
    let number = (2..=WORKER).find(|number| listed.contains(&format!("node{number}")));
    let number = number.unwrap_or(1);
    owner.0.cluster.machine_mut(number).kill();
    let cut = SystemClock.now();

    owner.until(&format!("corebox status | grep 'node{number} is lost'"));
    let last = owner.until(&format!(
        "corebox logs orders.shop --since 5m --tail all --output short-precise | grep 'node{number} .* is saved' | tail -n 1 | grep -o '^[^ ]*' | date -f - +%s%N"
    ));
    let gap = Duration::from_nanos(cut.as_nanos().saturating_sub(last.trim().parse().unwrap()));
    say(&format!("  the last {gap:.2?} of node{number} are lost"));
    assert!(gap < Duration::from_secs(5));
    assert!(owner.points(&format!("node{number}")).len() >= 3);
}

/// The dashboard in a browser. It leaves its screenshots in `target/dashboard`.
struct Page<'a> {
    operator: &'a Operator,
    browser: Browser,
    url: &'a str,
}

impl<'a> Page<'a> {
    fn open(operator: &'a Operator, url: &'a str) -> Self {
        let browser = Browser::start(&operator.home).unwrap();
        browser.open(url).unwrap();
        Self { operator, browser, url }
    }

    fn element(&self, selector: &str, rest: &str) -> Value {
        self.browser.value(&format!("document.querySelector({}).{rest}", json!(selector))).unwrap()
    }

    fn photograph(&self, name: &str, size: (u32, u32), scheme: &str) {
        let shots = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/dashboard"));
        fs::create_dir_all(&shots).unwrap();
        self.browser.set_screen(size, scheme).unwrap();
        self.browser.screenshot(&shots.join(Path::new(name).with_extension("png"))).unwrap();
        assert_eq!(self.element("html", "scrollWidth"), size.0, "{name}");
    }

    fn awaits_lines(&self, least: u64) {
        let count = || self.element("#logs ol", "children.length").as_u64().unwrap();
        wait::until("lines", BOOT, || (count() >= least).then_some(()).ok_or(count())).unwrap();
    }

    fn shows_all(&self) {
        let Self { operator, browser, url } = self;
        let took = browser.sees("#machines .charts", "RAM").unwrap();
        say(&format!("  the charts are there after {took:.2?}"));
        browser.sees("#services", "% 5xx").unwrap();
        browser.sees("#services details", " on node").unwrap();
        browser.sees("#store li", "node1").unwrap();
        browser.sees("#services .release", "runs").unwrap();
        assert_eq!(self.element(".sites a", "href"), "http://lab:8181/");
        for mark in [".mark.deploy", ".mark.bad"] {
            assert_eq!(self.element(&format!("#services {mark}"), "tagName"), "path");
        }
        self.photograph("incidents", (1280, 1700), "light");
        self.photograph("incidents-narrow", (390, 2600), "dark");

        self.has_logs();
        let deploy = "cd app; sed 's,coreos/example,&:none,' compose.yaml > bad.yaml; corebox deploy bad.yaml";
        assert!(operator.refused(deploy).unwrap().contains("cannot be pulled"));
        browser.sees("#events", "coreos/example:none").unwrap();
        let text = self.element("main", "textContent").to_string();
        assert!(!text.contains("pull.") && !text.contains("/bin/sh"), "{text}");
        assert_eq!(browser.console().unwrap(), json!([]));

        browser.open("about:blank").unwrap();
        browser.open(&format!("{url}0")).unwrap();
        browser.sees("#stale", "it changes at each start").unwrap();
    }

    fn has_logs(&self) {
        let browser = &self.browser;
        let button = "[aria-label=\"Logs of shop\"]";
        let filter = |text: &str| {
            self.element(
                "#logs input",
                &format!("value = '{text}', document.querySelector('#logs input').oninput()"),
            )
        };
        self.element(button, "click()");
        browser.sees("#logs .earlier", "Load earlier lines").unwrap();
        assert!(self.element("#logs .text", "offsetLeft").as_u64().unwrap() < 30);
        self.photograph("logs-narrow", (390, 800), "dark");

        self.element("#logs .expand", "click()");
        self.element("#logs .earlier", "click()");
        self.awaits_lines(1_000);
        self.photograph("logs", (1280, 800), "light");
        assert_eq!(self.element("#logs", "offsetHeight"), 800);

        filter("onerror");
        browser.sees("#logs ol", HOSTILE).unwrap();
        self.element("#logs .requests", "click()");
        browser.sees("#logs ol", "GET lab/%1b").unwrap();
        assert_eq!(browser.value("document.querySelectorAll('img').length").unwrap(), 0);

        self.element("#logs", "dispatchEvent(new KeyboardEvent('keydown', {key: 'Escape'}))");
        assert_eq!(self.element(button, "matches(':focus')"), true);
    }
}

#[test]
fn soak_history_is_shipped_and_outlasts_floods() {
    let steps = Steps::default();
    let owner = steps.step("a stack starts", || Owner::start(1));
    let config = format!(
        "module(load=\"imtcp\") input(type=\"imtcp\" address=\"{}\" port=\"5514\")
        template(name=\"line\" type=\"string\" string=\"%hostname% %app-name% %msgid% %msg%\\n\")
        *.* {}/shipped;line",
        Net::host(),
        owner.0.operator.home.display()
    );
    fs::write(owner.0.operator.home.join("rsyslog.conf"), config).unwrap();
    let rsyslog = "exec /usr/sbin/rsyslogd -n -f $PWD/rsyslog.conf -i $PWD/rsyslog.pid";

    let _receiver = steps.step("a receiver that is down is named, and misses nothing", || {
        owner.run(&format!("corebox cluster set ship-logs=syslog://{}:5514", Net::host()));
        owner.until("corebox status | grep '^logs: node1, node2, node3, node4: logs do not reach'");
        owner.run(&curl(WORKER, "early"));

        let receiver = owner.start_script(rsyslog, "rsyslog.log");
        owner.until("grep '^node4 web.shop access 404 GET lab/early' shipped; grep 'orders.shop - order' shipped");
        owner.until("corebox status");
        receiver
    });

    let daemons = ["fleet", "vulcand", "corebox-log-shipper"];
    let before = daemons.map(|unit| owner.memory(unit));
    steps.step("it hangs, while a service logs all that it can, and each request has a new path", || {
        owner.run("kill -STOP $(cat rsyslog.pid)");
        let loud = "services: {loud: {image: coreos/example, entrypoint: [sh, -c, 'line=$$(head -c 750 /dev/urandom | base64 -w 0); while :; do yes $$line | head -n 1700; sleep 1; done'], x-service: {HealthyAfter: 0}}}";
        fs::write(owner.0.operator.home.join("loud.yaml"), loud).unwrap();
        owner.run("corebox deploy --name loud loud.yaml");

        let paths = format!("{}[1-100000]", "x".repeat(500));
        owner.run(&format!("{} -Z --parallel-max 4", curl(1, &paths).replace("lab", "none")));
        owner.until("corebox status | grep '^logs: .*it takes no more'");
        owner.until("corebox logs loud --grep Suppressed | grep .");
    });
    steps.step("memory and disk are within their limits", || {
        let after = daemons.map(|unit| owner.memory(unit));
        say(&format!("  MiB of {daemons:?}: {before:?}, then {after:?}"));
        assert!(
            before.concat().iter().zip(after.concat()).all(|(before, after)| after < before + 50)
        );

        let sizes = [1, 2, 3].map(|number| {
            owner.0.root(number, "du -sm /var/lib/corebox/fleet | cut -f 1").unwrap()
        });
        say(&format!("  MiB of history and copies: {sizes:?}"));
        assert!(sizes.iter().all(|size| size.trim().parse::<u32>().unwrap() < 20));
        owner.0.root(WORKER, "[ ! -e /var/lib/corebox/fleet/copies ]").unwrap();
    });
    steps.step("it catches up", || {
        owner.run("corebox destroy --yes loud; kill -CONT $(cat rsyslog.pid)");
        owner.run(&curl(1, "late"));
        owner.until("grep 'GET lab/late' shipped");
    });
    steps.step("the settings end both logs", || {
        owner.is_refused("corebox cluster set access-log=off", "delete their access logs");
        owner.run("corebox cluster set --yes access-log=off ship-logs=off");
        owner.until("corebox status > status; ! grep ^logs status");

        let is_empty = || owner.0.root(1, "[ -z \"$(ls /var/log/vulcand/access)\" ]");
        wait::until("an empty log", BOOT, is_empty).unwrap();
        owner.is_refused("corebox logs --access", "keeps no access log");
    });
}

#[test]
fn soak_history_has_the_updates_of_images() {
    let steps = Steps::default();
    let owner = steps.step("a stack starts", || Owner::start(0));
    let push = |command: &str| {
        registry::push_busybox(owner.0.cluster.lab(), "library/app", command).unwrap();
    };
    let runs = |service: &str, word: &str| {
        owner.until(&format!(
            "corebox exec -T {service}.app cat /word < /dev/null | grep -x {word}"
        ));
    };
    let app = "name: app
services:
  auto: {image: app, volumes: [data:/data], x-service: {AutoUpdate: true, HealthyAfter: 3s}}
  manual: {image: app, x-service: {HealthyAfter: 0}}
volumes: {data: }";

    steps.step("outside of the window, a new image is only named", || {
        push("echo one > /word; exec sleep 9999");
        fs::write(owner.0.operator.home.join("app.yaml"), app).unwrap();
        owner.run("corebox cluster set \"reboot-window=$(date -ud '+12 hours' +%H:00)/1h\"; corebox deploy app.yaml");
        assert!(owner.run("corebox outdated").contains("No newer image"));

        push("echo two > /word; exec sleep 9999");
        let said = owner.0.show("corebox outdated --check").unwrap();
        assert!(said.contains("automatic") && said.contains("deploy --pull"), "{said}");
        runs("auto", "one");
    });
    steps.step("within it, the service that wants it gets it, after a backup", || {
        owner.run("corebox cluster set reboot-window=off");
        runs("auto", "two");
        runs("manual", "one");
        owner.until("corebox history app | grep 'auto-update.*runs'; corebox outdated | grep -c app | grep -x 1");
        owner.0.show("corebox data backups app | grep deploy").unwrap();

        let said = owner.run("corebox deploy app.yaml; corebox history app | wc -l");
        assert!(said.ends_with("\n3\n"), "{said}");
    });
    steps.step("a broken one is undone, and only the next one is tried", || {
        push("exit 1");
        owner.run("corebox outdated --check");
        owner.until("corebox outdated | grep 'auto.app.*has failed'");
        runs("auto", "two");
        owner
            .0
            .show("corebox outdated --check; corebox events | grep 'has not got its new image'")
            .unwrap();

        push("echo four > /word; exec sleep 9999");
        owner.run("corebox outdated --check");
        runs("auto", "four");
        assert_eq!(owner.run("corebox history app | grep -c auto-update"), "3\n");

        owner.until("corebox history app | tail -n 1 | grep runs");
        owner.run("corebox rollback --yes app; corebox outdated | grep 'auto.app.*rolled back'");
    });
}
