//! `cargo xtask try`, by its own commands and the lines that it prints.

mod computer;

use std::net::TcpListener;
use std::time::Duration;

use base::shell::quoted;
use testbed::browser::Browser;
use testbed::process::Lifetime;
use testbed::progress::{Steps, say};

use computer::{Computer, USER, wait_for_text};

/// Timeout for a command on container nodes, and on emulated machines.
const NODES_TIMEOUT: Duration = Duration::from_mins(6);
const MACHINES_TIMEOUT: Duration = Duration::from_mins(30);

/// Entry of the guestbook. It must stay text in SQL and in HTML.
const RECORD: &str = "the-record'); <b>é & co</b>";
/// Variables of a user who also has a real cluster.
const OWN_VARIABLES: &str = "export COREBOX_CONTEXT=own ETCDCTL_ENDPOINTS=https://198.51.100.1:1 FLEETCTL_TUNNEL=198.51.100.1:1";
/// Words from the steps of the start.
const STEPS: [&str; 4] = ["powered on", "registry", "form a cluster", "corebox deploy"];
const CTRL_C: &str = "kill -INT -- -$(cat \"$SCRATCH\"/pid)";

#[test]
fn try_shows_the_product_and_leaves_nothing() {
    visit(&Computer::start(NODES_TIMEOUT), "");
}

#[test]
fn soak_try_shows_the_product_on_virtual_machines() {
    visit(&Computer::start(MACHINES_TIMEOUT), "--vms");
}

#[test]
fn soak_try_runs_a_release_that_is_signed_with_its_key() {
    let computer = Computer::start(NODES_TIMEOUT);
    let keys = "\"$COREBOX_BIN\" omahad key target/update-key.pem > \"$SCRATCH\"/own.pem
        \"$COREBOX_BIN\" omahad key \"$SCRATCH\"/private.pem > \"$SCRATCH\"/other.pem";
    computer.root(keys);

    let release = |key| format!("--release target/image/dist --key \"$SCRATCH\"/{key}.pem");
    computer
        .refuses(&format!("cargo xtask try {}", release("other")), "is not signed with the key");
    visit(&computer, &release("own"));
}

#[test]
fn try_that_cannot_start_leaves_nothing() {
    let computer = Computer::start(NODES_TIMEOUT);
    let before = computer.resources();

    let _taken = TcpListener::bind("127.0.0.1:8000").unwrap();
    computer.refuses("cargo xtask try --port 8000", "cannot listen on 127.0.0.1:8000");
    interrupt(&computer, STEPS[1], CTRL_C);

    // It stands for the file that a reboot leaves, which only root can write.
    computer.root("ln -s /nowhere/env target/lab/env");
    let said =
        computer.root("setpriv --bounding-set -sys_admin --inh-caps -all cargo xtask try 2>&1");
    assert!(
        said.contains("it needs network namespaces") && said.contains("units are simulated"),
        "{said}"
    );
    computer.root("cargo xtask status | grep example; cargo xtask down");
    computer.returns_to(&before);
}

#[test]
fn soak_try_returns_from_reboots_and_a_killed_gateway() {
    let computer = &Computer::start(NODES_TIMEOUT);
    let visitor = Visitor { computer, printed: computer.root("umask 077; cargo xtask try") };
    visitor.browse();

    let boot = "cat /proc/sys/kernel/random/boot_id";
    let first_boot = visitor.on_node("node1", boot);
    visitor
        .on_node("node1", "sudo systemd-run --on-active=1 --timer-property=AccuracySec=1 reboot");
    computer.root("cargo xtask down node2; cargo xtask down node3; kill $(pidof slirp4netns)");
    computer.refuses("cargo xtask status", "most nodes are off");

    computer.root("cargo xtask up node2; cargo xtask up node3");
    let node1 = "$(fleetctl list-machines --no-legend --full | awk '/10.99.0.11/ { print $1 }')";
    visitor.until(&format!("fleetctl ssh --machine {node1} 'nc -zw 5 registry.example 443 && {boot}' | grep -v {first_boot}"));
    assert!(visitor.page().contains("the-record"));
    computer.root("cargo xtask down");
}

#[test]
fn soak_try_is_interrupted_in_each_step() {
    let computer = Computer::start(NODES_TIMEOUT);
    for step in STEPS {
        interrupt(&computer, step, CTRL_C);
        interrupt(&computer, step, "cargo xtask down");
    }
}

/// Runs a script that ends `try` in a step of the start.
fn interrupt(computer: &Computer, step: &str, script: &str) {
    let before = computer.resources();
    let log = computer.scratch().join(format!("{step}.log"));
    let start = computer.program("echo $$ > \"$SCRATCH\"/pid; exec setsid cargo xtask try");
    let mut running = start.start(Lifetime::Owned, &log).unwrap();

    wait_for_text(&log, step, computer.timeout);
    computer.root(script);

    assert!(!running.wait(computer.timeout).unwrap().success(), "{step}");
    computer.returns_to(&before);
    std::fs::remove_file(log).unwrap();
}

fn visit(computer: &Computer, options: &str) {
    let steps = Steps::default();
    let own_cluster = "ssh-keygen -qt ed25519 -N '' -f \"$SCRATCH\"/key
        cd \"$SCRATCH\"; XDG_CONFIG_HOME=$PWD/config \"$COREBOX_BIN\" cluster new own --members 198.51.100.1 --ssh-key key.pub";
    computer.root(own_cluster);
    let contexts = || computer.root("tar -C \"$SCRATCH\" -c config | cksum");
    let own_contexts = contexts();
    let network = computer.network();
    let resources = computer.resources();

    let _default_port = TcpListener::bind("127.0.0.1:8181").unwrap();
    let start =
        format!("{OWN_VARIABLES}; XDG_CONFIG_HOME=$SCRATCH/config cargo xtask try {options}");
    let visitor = Visitor { computer, printed: steps.step("try", || computer.root(&start)) };
    say(&visitor.printed);

    steps.step("a browser writes a record, and opens the dashboard", || visitor.browse());
    steps.step("a second try changes nothing", || computer.refuses(&start, "is running already"));
    steps.step("the printed commands work without root", || visitor.follow_suggestions());
    steps.step("an own Compose file gets its image from outside", || visitor.deploy_own_file());
    steps.step("nothing else leads in or out", || visitor.check_doors());
    steps.step("a node loses its power, returns, and is reinstalled", || visitor.cut_power());
    assert_eq!(computer.network(), network);

    let lab = computer.root("cd target/lab; printf %s cb*");
    computer.root("cargo xtask down");
    computer.returns_to(&resources);
    assert_eq!(
        computer.root(&format!("shopt -s nullglob; echo /tmp/*{lab} /sys/fs/cgroup/{{,*/}}*{lab}")),
        "\n"
    );
    computer.refuses("target/lab/bin/fleetctl list-units", "is not running");
    assert_eq!(contexts(), own_contexts);
}

/// A user with the output of `try`.
struct Visitor<'a> {
    computer: &'a Computer,
    printed: String,
}

impl Visitor<'_> {
    /// Returns the printed line that begins with these words. The fallback prints none of them.
    fn line(&self, start: &str) -> &str {
        let found = self.printed.lines().map(str::trim).find(|line| line.starts_with(start));
        found.unwrap_or_else(|| panic!("no line with `{start}` in {}", self.printed))
    }

    fn last_word(&self, start: &str) -> &str {
        self.line(start).rsplit(' ').next().unwrap()
    }

    fn in_shell(&self, script: &str) -> String {
        format!("{OWN_VARIABLES} FLEETCTL_SSH_TIMEOUT=120\n{}\n{script}", self.line(". "))
    }

    fn run(&self, script: &str) -> String {
        self.computer.as_user(USER, &self.in_shell(script)).unwrap()
    }

    fn until(&self, script: &str) -> String {
        self.computer.until(&self.in_shell(script))
    }

    fn on_node(&self, node: &str, script: &str) -> String {
        self.computer.root(&format!("cargo xtask ssh {node} {}", quoted(script)))
    }

    fn page(&self) -> String {
        self.until(&format!("curl -sSf -m 60 {}", self.last_word("Site")))
    }

    fn browse(&self) {
        let browser = Browser::start(self.computer.scratch()).unwrap();
        browser.open(self.last_word("Site")).unwrap();
        browser
            .value(&format!(
                "document.querySelector('input').value = {}",
                serde_json::json!(RECORD)
            ))
            .unwrap();
        browser.value("document.querySelector('button').click()").unwrap();
        browser.sees("li", RECORD).unwrap();

        let save = |text| {
            format!("fetch(document.forms[0].action, {{method: 'POST', body: 'text={text}'}})")
        };
        let saves = ["+++", "twice", "twice"].map(save).join(", ");
        browser.value(&format!("Promise.all([{saves}]).then(() => 0)")).unwrap();
        browser.open(self.last_word("Site")).unwrap();
        let count = |text| {
            format!(
                "[...document.querySelectorAll('li')].filter((it) => it.textContent.trim() == '{text}').length"
            )
        };
        assert_eq!(["", "twice"].map(|text| browser.value(&count(text)).unwrap()), [0, 1]);

        browser.open(self.last_word("Dashboard")).unwrap();
        browser.sees(".service", "MiB").unwrap();
        let port = |url: &str| url.rsplit(':').next().unwrap().to_owned();
        let link = browser.value("document.querySelector('.sites a').href").unwrap();
        assert_eq!(port(link.as_str().unwrap()), port(self.last_word("Site")));
        browser.sees(".volume", "guestbook_db").unwrap();
        browser
            .value("document.querySelector('[aria-label=\"Logs of guestbook\"]').click()")
            .unwrap();
        browser.sees("#logs", "ready to accept connections").unwrap();
    }

    fn follow_suggestions(&self) {
        self.until("corebox status | grep '3 of 3 members'");
        assert_eq!(self.run("corebox dashboard").trim(), self.last_word("Dashboard"));
        assert!(self.run(self.line("corebox exec")).contains(RECORD));
        assert!(self.run(self.line("corebox logs")).contains("db.guestbook@1 | "));

        self.run(self.line("TITLE=Hello"));
        assert!(self.page().contains("<h1>Hello</h1>"));

        self.run("corebox cluster new real --members 198.51.100.1 2>&1 | grep 'use a new shell'");
        assert_eq!(self.run("ls -A"), ".checkout\n");
    }

    fn deploy_own_file(&self) {
        // No machine has pulled this image of the lab's registry.
        self.computer.root(
            r#"cp -al "$SCRATCH"/labs/cb*/registry/data "$SCRATCH"/images
            trusted=/etc/docker/certs.d/registry.example/ca.crt
            for node in 1 2 3; do cargo xtask ssh $node sudo install -D /dev/stdin $trusted < "$SCRATCH"/ca.crt; done"#,
        );
        let service = "{image: registry.example/coreos/example, ports: [8000:80, 8001:80, 127.0.0.1:8002:80], x-service: {HealthyAfter: 0}}";
        let _taken = TcpListener::bind("127.0.0.1:8001").unwrap();
        self.run(&format!(
            "echo 'services: {{page: {service}}}' > own.yaml; fleetctl deploy --name own own.yaml"
        ));

        self.until("curl -sSf -m 60 http://127.0.0.1:8000/");
        let status = self.computer.root("cargo xtask status");
        assert!(status.contains("is not published: cannot listen on 127.0.0.1:8001"), "{status}");
        assert!(status.contains("port 8002 only on its machine's loopback"), "{status}");

        // A container reaches the outside by name too. The registry refuses plain HTTP.
        let answer = self
            .run("fleetctl exec page.own -- wget -O- http://registry.example:443/ 2>&1 || true");
        assert!(answer.contains("400 Bad Request"), "{answer}");
    }

    fn check_doors(&self) {
        // The registry listens on all addresses. For the gateway, those of 10.99.1.0 mean loopback.
        let addresses = "198.51.100.1 169.254.7.7 10.99.1.2 10.99.1.3";
        let reach = format!(
            "for host in {addresses}; do if nc -zw 20 $host 443; then echo $host; fi; done"
        );
        assert_eq!(self.on_node("node1", &reach), "198.51.100.1\n");

        let open = self
            .computer
            .root("ss -Hltn | awk '$4 !~ /^127\\./ { sub(/.*:/, \"\", $4); print $4 }'");
        assert_eq!(open, "443\n");

        let (_, token) = self.last_word("Dashboard").split_once('#').unwrap();
        let search = format!(
            "cd \"$(dirname \"$(command -v fleetctl)\")\"/../cb*
            grep -rlsI -e {token} -e tls-secret: -e 'PRIVATE KEY' . ../bin || true
            find .. ../../os-tree -type f -perm /6000 2>/dev/null || true
            fleetctl list-units 2>/dev/null || echo refused"
        );
        assert_eq!(self.computer.as_user(USER + 1, &self.in_shell(&search)).unwrap(), "refused\n");

        self.run("fleetctl destroy --name own own.yaml");
        self.until("! ss -Hltn | grep ':8000 '");
    }

    fn cut_power(&self) {
        // The deploy may have moved the instances since `try` named a node.
        let units = self.run("fleetctl list-units --no-legend --fields unit,machine");
        let nodes = |service| {
            units
                .lines()
                .filter(move |line| line.starts_with(service))
                .map(|line| &line[line.len() - 1..])
        };
        let node = nodes("web.").find(|node| nodes("db.").all(|other| other != *node)).unwrap();
        let id = self.on_node(node, "touch mark; sync; cat /etc/machine-id");
        let on_flannel = "docker run --rm coreos/example cat /etc/hosts | grep ^10.244";

        self.computer.root(&format!("cargo xtask down {node}"));
        self.computer.refuses(&format!("cargo xtask down {node}"), "is off already");
        self.computer.refuses(&format!("cargo xtask ssh {node} true"), "is off;");
        assert!(self.page().contains("the-record"));
        self.until("fleetctl list-machines --no-legend | wc -l | grep -x 2; fleetctl list-services | grep 2/2");

        self.computer.root(&format!("cargo xtask up {node}"));
        self.until(&format!("fleetctl ssh --machine {} 'ls mark && {on_flannel}'", id.trim()));

        self.computer.root(&format!("cargo xtask up {node} --reinstall"));
        let new_id = self.on_node(node, "[ ! -e mark ] && cat /etc/machine-id");
        assert_ne!(new_id, id);
        self.until(&format!("fleetctl ssh --machine {} {on_flannel}", new_id.trim()));
        self.until("corebox status | grep '3 of 3 members'");
        assert!(self.page().contains("the-record"));
    }
}
