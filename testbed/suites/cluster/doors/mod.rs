//! No second door: each request of the table is sent to each port, by each kind of caller.

mod caller;
mod roles;
mod table;

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};

use caller::{Caller, Proof, path_of};
use etcd::server::v3::JSON_ROUTES;
use rpc::wire::v3::json;
use table::{CALLS, GRPC_PROXY, METRICS, Need, PEER, PROXY, ROUTES, Roles};
use testbed::error::chain;
use testbed::etcd::{ANSWER, Member, TestEnv};
use testbed::etcd_v3;
use testbed::http::{self, Request};
use testbed::process::RunningProgram;

const PROOFS: [Proof; 6] = [
    Proof::None,
    Proof::Password("anna"),
    Proof::Password("root"),
    Proof::Certificate("stranger"),
    Proof::Certificate("anna"),
    Proof::Certificate("root"),
];

/// Flags and files of a gRPC proxy, for TLS to the member and to its own clients.
const TO_MEMBER: [(&str, &str); 3] =
    [("cacert", "ca.pem"), ("cert", "root.pem"), ("key", "root-key.pem")];
const TO_CLIENTS: [(&str, &str); 3] =
    [("trusted-ca-file", "ca.pem"), ("cert-file", "server.pem"), ("key-file", "server-key.pem")];

/// APIs that have users.
#[derive(Debug, Clone, Copy)]
struct Users {
    v2: bool,
    v3: bool,
    /// `true` with `--auth-for-status`.
    for_status: bool,
}

const BOTH: Users = Users { v2: true, v3: true, for_status: false };

/// Way to the member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Direct,
    Gateway,
    /// `--proxy on`, with the certificate of root.
    Proxy,
    /// `grpc-proxy`, with the certificate of root.
    GrpcProxy,
}

/// Returns `true` if a caller may send a request. Pure.
fn is_allowed(need: Need, users: Users, way: Way, proof: Proof) -> bool {
    let user = match proof {
        Proof::Password(name) => Some(name),
        Proof::Certificate(name) if matches!(way, Way::Direct | Way::Gateway) => Some(name),
        Proof::Certificate(_) | Proof::None | Proof::Joining => None,
    };
    match need {
        _ if user == Some("root") => true,
        Need::Anybody => true,
        Need::Status => !users.for_status || user == Some("anna"),
        Need::UserV3 => !users.v3 || user == Some("anna"),
        Need::KeysV3 => !users.v3,
        Need::KeysV2 => !users.v2,
        Need::Root => false,
    }
}

fn is_refusal(answer: &str) -> bool {
    ["permission denied", "user name is empty", "401 Unauthorized"]
        .iter()
        .any(|text| answer.contains(text))
}

/// A member, whose client port serves with and without TLS.
struct Site {
    member: Member,
    metrics: SocketAddrV4,
    certificates: PathBuf,
    test_env: TestEnv,
}

impl Site {
    fn start(case: &str) -> Self {
        Self::start_with(case, false)
    }

    fn start_with(case: &str, for_status: bool) -> Self {
        let test_env = super::test_env(case);
        let certificates = test_env.dir.join("certs");
        let server = format!("server={}", test_env.host);
        super::certs(
            &certificates,
            &[&server, "--client=root", "--client=anna", "--client=stranger"],
        );
        let metrics = test_env.ports(1).unwrap()[0];
        let member = super::unstarted(&test_env, "one").flag("bcrypt-cost", "4");
        roles::write_files(&certificates);
        let mut member = with_tls(member, &certificates, metrics)
            .flag("auth-for-status", for_status.to_string());
        member.start_healthy().unwrap();
        Self { member, metrics, certificates, test_env }
    }

    fn file(&self, name: &str) -> String {
        self.certificates.join(name).to_string_lossy().into_owned()
    }

    /// Starts a proxy. Returns it with its address for metrics.
    fn proxy(&self) -> (Member, SocketAddrV4) {
        let metrics = self.test_env.ports(1).unwrap()[0];
        let proxy = Member::new(&self.test_env, "proxy").unwrap();
        let mut proxy = with_tls(proxy, &self.certificates, metrics)
            .flag("proxy", "on")
            .flag("initial-cluster", self.member.listed())
            .flag("peer-cert-file", self.file("root.pem"))
            .flag("peer-key-file", self.file("root-key.pem"))
            .flag("peer-trusted-ca-file", self.file("ca.pem"));
        proxy.start_healthy().unwrap();
        (proxy, metrics)
    }

    /// Starts `etcd gateway` or `etcd grpc-proxy`, with its flags before the verb.
    fn forwarder(&self, kind: &str, flags: &[(&str, &str)]) -> (RunningProgram, SocketAddrV4) {
        let endpoints = format!("--endpoints=https://{}", self.member.client);
        let flags: Vec<_> =
            flags.iter().map(|(flag, file)| format!("--{flag}={}", self.file(file))).collect();
        let mut words = vec![kind, endpoints.as_str()];
        words.extend(flags.iter().map(String::as_str).chain(["start"]));
        super::forwarder(&self.test_env, &words)
    }

    /// Sends all requests by one way. Returns a line for each wrong answer.
    async fn knock(
        &self,
        users: Users,
        way: Way,
        at: SocketAddrV4,
        proofs: &[Proof],
    ) -> Vec<String> {
        let root =
            Caller::new(self.member.client, &self.certificates, Proof::Certificate("root")).await;
        create_users(&root).await;
        let mut wrong = Vec::new();
        for &proof in proofs {
            prepare(&root, users).await;
            let mut caller = Caller::new(at, &self.certificates, proof).await;
            for (request, need, _) in requests(way) {
                let answer = request.send(&caller).await;
                let is_missing = ["404 page not found", "no service has", "invalid auth token"];
                if is_refusal(&answer) == is_allowed(need, users, way, proof)
                    || is_missing.iter().any(|text| answer.contains(text))
                {
                    wrong.push(format!("{users:?} {way:?} {proof:?} {request:?}: {answer:.120}"));
                }
                if !is_refusal(&answer) && request.undoes_preparation() {
                    prepare(&root, users).await;
                    caller.log_in().await;
                }
            }
        }
        wrong
    }
}

fn with_tls(member: Member, certificates: &Path, metrics: SocketAddrV4) -> Member {
    let file = |name: &str| certificates.join(name).to_string_lossy().into_owned();
    let at = member.client;
    member
        .flag("listen-client-urls", format!("http://{at},https://{at}"))
        .flag("advertise-client-urls", format!("https://{at}"))
        .flag("listen-metrics-urls", format!("http://{metrics}"))
        .flag("cert-file", file("server.pem"))
        .flag("key-file", file("server-key.pem"))
        .flag("trusted-ca-file", file("ca.pem"))
        .flag("role-ca-file", file("clients-ca.pem"))
        .flag("trust-file", file("trust.json"))
}

/// Request of the table.
#[derive(Debug)]
enum Knock {
    /// Method of gRPC, and its message.
    Call(&'static str, &'static str),
    /// Method, path and body.
    Http(&'static str, String, &'static str),
}

impl Knock {
    async fn send(&self, caller: &Caller) -> String {
        match self {
            Self::Call(call, body) => caller.call(call, body).await,
            Self::Http(method, path, body) => caller.ask(method, path, body).await,
        }
    }

    fn undoes_preparation(&self) -> bool {
        let name = format!("{self:?}").to_lowercase();
        ["enable", "disable", "leaserevoke", "lease/revoke"].iter().any(|word| name.contains(word))
    }
}

fn requests(way: Way) -> Vec<(Knock, Need, Roles)> {
    let mut all = Vec::new();
    for &(call, need, roles, body) in CALLS {
        all.push((Knock::Call(call, body), need, roles));
        let routes = JSON_ROUTES.iter().filter(|(_, method)| *method == path_of(call));
        all.extend(
            routes
                .map(|(route, _)| (Knock::Http("POST", format!("/v3/{route}"), body), need, roles)),
        );
    }
    all.push((
        Knock::Http("POST", "/v3beta/kv/range".to_owned(), r#"{"key":"aw=="}"#),
        Need::KeysV3,
        Roles::Readers,
    ));
    all.extend(ROUTES.iter().map(|&(method, path, need, roles)| {
        (Knock::Http(method, path.to_owned(), ""), need, roles)
    }));
    all.retain(|(request, ..)| way != Way::GrpcProxy || matches!(request, Knock::Call(..)));
    all
}

/// Creates `root` and `anna` in both APIs, unless they exist.
async fn create_users(root: &Caller) {
    root.ask("PUT", "/v2/keys/k?value=1", "").await;
    for name in ["root", "anna"] {
        root.call("Auth/UserAdd", &format!(r#"{{"name":"{name}","password":"pw"}}"#)).await;
        let user = format!(r#"{{"user":"{name}","password":"pw"}}"#);
        root.ask("PUT", &format!("/v2/auth/users/{name}"), &user).await;
    }
    root.call("Auth/RoleAdd", r#"{"name":"root"}"#).await;
    root.call("Auth/UserGrantRole", r#"{"user":"root","role":"root"}"#).await;
}

/// Turns the users on and off, and creates what the table expects.
async fn prepare(root: &Caller, users: Users) {
    root.call(if users.v3 { "Auth/AuthEnable" } else { "Auth/AuthDisable" }, "{}").await;
    root.ask(if users.v2 { "PUT" } else { "DELETE" }, "/v2/auth/enable", "").await;
    let no_guests = r#"{"role":"guest","revoke":{"kv":{"read":["/*"],"write":["/*"]}}}"#;
    root.ask("PUT", "/v2/auth/roles/guest", no_guests).await;
    root.call("Lease/LeaseGrant", r#"{"TTL":600,"ID":7}"#).await;
    root.call("KV/Put", r#"{"key":"aw==","lease":7}"#).await;
    root.call("Election/Campaign", r#"{"name":"ZQ==","lease":7}"#).await;
}

fn check(wrong: impl Future<Output = Vec<String>>) {
    let wrong = etcd_v3::run(wrong).unwrap();
    assert!(wrong.is_empty(), "{} wrong answers:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn member_lets_in_only_those_of_the_table() {
    let site = Site::start_with("doors", true);
    for (v2, v3) in [(false, true), (true, true), (true, false)] {
        let users = Users { v2, v3, for_status: true };
        check(site.knock(users, Way::Direct, site.member.client, &PROOFS));
    }
}

#[test]
fn certificate_without_a_v2_user_is_a_guest() {
    let site = Site::start("guest");
    let answer = etcd_v3::run(async {
        let stranger = Proof::Certificate("stranger");
        let stranger = Caller::new(site.member.client, &site.certificates, stranger).await;
        create_users(&stranger).await;
        stranger.ask("PUT", "/v2/auth/enable", "").await;
        [
            stranger.ask("GET", "/v2/keys/k", "").await,
            stranger.ask("GET", "/v2/auth/users", "").await,
        ]
    });
    assert_eq!(answer.unwrap().map(|answer| is_refusal(&answer)), [false, true]);
}

#[test]
fn proxies_give_no_client_more_rights() {
    let site = Site::start("doors-of-proxies");
    let (_gateway, at) = site.forwarder("gateway", &[]);
    check(site.knock(BOTH, Way::Gateway, at, &PROOFS));
    let (proxy, _) = site.proxy();
    check(site.knock(BOTH, Way::Proxy, proxy.client, &PROOFS));
    let (plain, encrypted) = PROOFS.split_at(3);
    for (flags, proofs) in
        [(TO_MEMBER.to_vec(), plain), ([TO_MEMBER, TO_CLIENTS].concat(), encrypted)]
    {
        let (_proxy, at) = site.forwarder("grpc-proxy", &flags);
        check(site.knock(BOTH, Way::GrpcProxy, at, proofs));
    }
}

#[test]
fn ports_without_users_serve_only_their_paths() {
    let site = Site::start("other-doors");
    let (_proxy, proxy_metrics) = site.proxy();
    let (_grpc_proxy, grpc_proxy) = site.forwarder("grpc-proxy", &TO_MEMBER);
    let mut asked: Vec<_> = ROUTES.iter().map(|(method, path, ..)| (*method, *path)).collect();
    asked.extend([PEER, GRPC_PROXY, PROXY].concat().into_iter().map(|path| ("GET", path)));
    asked.push(("POST", "/v3/kv/range"));
    for (at, served) in [
        (site.metrics, METRICS),
        (proxy_metrics, METRICS),
        (site.member.peer, PEER),
        (grpc_proxy, GRPC_PROXY),
    ] {
        for &(method, path) in &asked {
            let answer = http::ask_local(at, &Request { method, path, body: None }, ANSWER);
            let status = answer.map_err(|error| chain(&error)).unwrap().status;
            assert_eq!(status != 404, served.contains(&path), "{method} {at}{path}: {status}");
        }
    }
}

#[test]
fn table_has_every_call_and_route() {
    let listed: BTreeSet<_> = CALLS.iter().map(|(call, ..)| path_of(call)).collect();
    for method in json::methods() {
        assert!(listed.contains(method.path), "add `{}` to the access matrix", method.path);
    }
    let mut paths: Vec<_> = [METRICS, PEER, GRPC_PROXY, PROXY, &["/v3/", "/v3beta/"]].concat();
    paths.extend(ROUTES.iter().map(|(_, path, ..)| *path).chain(listed.iter().map(String::as_str)));
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../src/etcd");
    let found =
        ["server", "proxy", "grpc_proxy"].map(|folder| paths_in(&sources.join(folder))).concat();
    assert!(found.len() > ROUTES.len());
    for path in found {
        assert!(
            paths.iter().any(|listed| listed.contains(&path)),
            "add `{path}` to the access matrix"
        );
    }
}

/// Returns the strings that look like a path, in the code below a directory. Tests are left out.
fn paths_in(place: &Path) -> Vec<String> {
    if place.file_stem().is_some_and(|name| name == "tests") {
        return Vec::new();
    }
    if place.is_dir() {
        return place
            .read_dir()
            .unwrap()
            .flat_map(|entry| paths_in(&entry.unwrap().path()))
            .collect();
    }
    let text = std::fs::read_to_string(place).unwrap();
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap().lines();
    let strings = code.filter(|line| !line.trim_start().starts_with("//"));
    let strings = strings.flat_map(|line| line.split('"').skip(1).step_by(2));
    strings.filter(|text| text.starts_with('/')).map(str::to_owned).collect()
}
