//! Members that find each other through `corebox discovery`.

use std::net::SocketAddrV4;

use testbed::etcd::{ANSWER, Member, START, TestEnv};
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::sandbox::Sandbox;
use testbed::wait;

/// Starts the discovery service, which lives as long as the returned process.
fn service(test_env: &TestEnv, flags: &[&str]) -> (RunningProgram, SocketAddrV4) {
    let address = test_env.ports(1).unwrap()[0];
    let running = Program::new(testbed::binary())
        .args(["discovery", "--addr", &address.to_string()])
        .args(flags)
        .args(["--public-url", &format!("http://{address}"), "--data-dir"])
        .arg(test_env.dir.join("registry"))
        .start(Lifetime::Owned, &test_env.dir.join("discovery.log"))
        .unwrap();
    (running, address)
}

/// Requests a discovery URL for a cluster of three.
fn url_for_three(address: SocketAddrV4) -> String {
    let url = wait::until("a discovery URL", START, || {
        let answer = super::get_at(address, "/new?size=3").map_err(|e| e.to_string())?;
        if answer.status == 200 { Ok(answer.body) } else { Err(answer.body) }
    });
    url.unwrap().trim().to_owned()
}

#[test]
fn discovery_forms_a_cluster_and_a_fourth_is_a_proxy() {
    let test_env = super::test_env("discovery");
    let (running, address) = service(&test_env, &[]);
    let url = url_for_three(address);
    let member = |name: &str| Member::new(&test_env, name).unwrap().flag("discovery", &url);
    let mut members: Vec<_> = ["a", "b", "c"].into_iter().map(member).collect();
    super::start_all(&mut members);
    members[0].set("/found", "each other").unwrap();
    assert_eq!(members[2].value("/found").unwrap(), "each other");

    let (code, output) = member("d").flag("discovery-fallback", "exit").refused().unwrap();
    assert_eq!(code, Some(1), "{output}");
    assert!(output.contains("cluster is full") && output.contains(&url), "{output}");
    let mut fourth = member("e");
    fourth.start_healthy().unwrap();
    assert_eq!(fourth.value("/found").unwrap(), "each other", "it is a proxy of them");
    assert!(!fourth.data.join("member").exists() && fourth.data.join("proxy").exists());

    drop(running);
    members[1].kill();
    members[1].start_healthy().unwrap();
    assert_eq!(members[1].value("/found").unwrap(), "each other", "it needs no service again");
    fourth.kill();
    fourth.start_healthy().unwrap();
    assert_eq!(fourth.value("/found").unwrap(), "each other", "nor does the proxy");
}

#[test]
fn only_known_clients_get_a_url_and_members_need_nothing_else() {
    const TOKEN: &str = "0123456789abcdef";
    let test_env = super::test_env("discovery-clients");
    let list = test_env.dir.join("clients").display().to_string();
    std::fs::write(&list, format!("write token {TOKEN}\n")).unwrap();
    let (_running, address) = service(&test_env, &["--clients", &list]);
    let curl = |words: &[&str], path: &str| {
        let program = Program::new("curl").args(["-sS", "-w", " %{http_code}"]).args(words);
        program.arg(format!("http://{address}{path}")).run(ANSWER)
    };
    let refused = wait::until("the service", START, || curl(&[], "/new?size=1"));
    assert_eq!(refused.unwrap(), "show a certificate or a token that this port knows\n 401");
    let bearer = format!("Authorization: Bearer {TOKEN}");
    let made = curl(&["-H", &bearer], "/new?size=1").unwrap();
    let url = made.strip_suffix(" 200").unwrap();
    let mut member = Member::new(&test_env, "a").unwrap().flag("discovery", url);
    member.start_healthy().unwrap();
}

#[test]
fn named_address_is_served_with_a_warning_unless_closed() {
    let test_env = super::test_env("discovery-open");
    let sandbox = Sandbox::new(&test_env.dir).unwrap().without_network();
    let discovery = || {
        let program = sandbox.applet("discovery");
        program.args(["--addr", "0.0.0.0:8087", "--data-dir", "/var/lib/registry"])
    };
    let log = test_env.dir.join("discovery.log");
    let mut running = discovery().start(Lifetime::Owned, &log).unwrap();
    let message = test_env.dir.join("run/motd.d/60-discovery-0.0.0.0:8087");
    let warning = wait::until("the login message", START, || std::fs::read_to_string(&message));
    assert!(warning.unwrap().contains("discovery serves anybody at 0.0.0.0:8087"));
    let ask = "ip link set lo up && curl -sSf --noproxy '*' http://127.0.0.1:8087/new";
    let inside = Program::line("nsenter --user --net --preserve-credentials -t");
    let url = inside.args([&running.id().to_string(), "sh", "-c", ask]).run(START).unwrap();
    assert!(url.starts_with("http://0.0.0.0:8087/"), "{url}");
    running.terminate().unwrap();
    running.wait(START).unwrap();
    assert!(std::fs::read_to_string(&log).unwrap().contains("serving anybody"));
    assert!(!message.exists());

    let is_refused = |program: Program| {
        let ended = program.finish(START).unwrap();
        ended.status.code() == Some(1) && ended.stderr.contains("anybody who reaches 0.0.0.0:8087")
    };
    assert!(is_refused(discovery().arg("--listen-to-anybody=false")));
    std::fs::create_dir(test_env.dir.join("etc/corebox")).unwrap();
    sandbox.write("etc/corebox/has-tls-secret", "").unwrap();
    assert!(is_refused(discovery()));
}
