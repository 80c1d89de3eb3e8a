//! The same table for certificates with a role.

use std::path::Path;

use base::http::client::{HttpClient, Request};
use base::net::tls::{KeyPair, Role, Secret};
use base::url::Url;
use rpc::wire::trust::{API, Call, MemberKeys};
use testbed::etcd::Member;
use testbed::etcd_v3;

use super::caller::{Caller, Proof, net_of};
use super::table::{MACHINE_CALLS, TRUST};
use super::{Site, TO_CLIENTS, TO_MEMBER, Users, Way, check, is_refusal, prepare, requests};

const ROLES: [(Role, Proof); 6] = [
    (Role::Admin, Proof::Certificate("admin")),
    (Role::ReadOnly, Proof::Certificate("reader")),
    (Role::Deploy, Proof::Certificate("ci")),
    (Role::Worker, Proof::Certificate("worker")),
    (Role::Balancer, Proof::Certificate("balancer")),
    (Role::Joining, Proof::Joining),
];
const NO_USERS: Users = Users { v2: false, v3: false, for_status: false };

/// Writes the files of a member that checks roles, and a certificate for each role.
pub(super) fn write_files(folder: &Path) {
    let secret = Secret::new("doors");
    let keys = MemberKeys::of(&secret).unwrap();
    std::fs::write(folder.join("clients-ca.pem"), &keys.role_authority.certificate).unwrap();
    std::fs::write(folder.join("trust.json"), serde_json::to_string(&keys).unwrap()).unwrap();
    for (role, proof) in ROLES {
        let Proof::Certificate(name) = proof else { continue };
        let files = KeyPair {
            certificate: folder.join(format!("{name}.pem")),
            key: folder.join(format!("{name}-key.pem")),
        };
        secret.issue_role(name, role).unwrap().write(&files).unwrap();
    }
}

#[test]
fn each_role_passes_only_its_doors() {
    let site = Site::start("doors-of-roles");
    let (_gateway, forwarded) = site.forwarder("gateway", &[]);
    check(async {
        let root =
            Caller::new(site.member.client, &site.certificates, Proof::Certificate("root")).await;
        root.ask("PUT", "/v2/keys/k?value=1", "").await;
        let mut wrong = Vec::new();
        for (at, (role, proof)) in
            [site.member.client, forwarded].into_iter().flat_map(|at| ROLES.map(|role| (at, role)))
        {
            prepare(&root, NO_USERS).await;
            let caller = Caller::new(at, &site.certificates, proof).await;
            for (request, _, roles) in requests(Way::Direct) {
                let answer = request.send(&caller).await;
                if is_refusal(&answer) == roles.has(role) {
                    wrong.push(format!("{role} at {at} {request:?}: {answer:.120}"));
                }
                if !is_refusal(&answer) && request.undoes_preparation() {
                    prepare(&root, NO_USERS).await;
                }
            }
            for (route, roles) in MACHINE_CALLS {
                let answer = caller.ask("GET", &route.path(), "").await;
                if is_refusal(&answer) == roles.contains(&role) || answer.starts_with("404") {
                    wrong.push(format!("{role} at {at} {route:?}: {answer:.120}"));
                }
            }
            for (call, method, path) in Call::ALL {
                let (_, roles) = TRUST
                    .iter()
                    .find(|row| row.0 == call)
                    .expect("add the call to the access matrix");
                let name = if path.ends_with('/') { "a" } else { "" };
                let answer = caller.ask(method, &format!("{API}{path}{name}"), "").await;
                if is_refusal(&answer) == roles.contains(&role) || answer.starts_with("404") {
                    wrong.push(format!("{role} at {at} {call:?}: {answer:.120}"));
                }
            }
        }
        wrong
    });
}

/// These ports give each trusted certificate all rights, or lend their own.
#[test]
fn no_role_passes_a_proxy_or_the_peer_port() {
    let site = Site::start("roles-at-other-doors");
    let (proxy, _) = site.proxy();
    let (_grpc_proxy, grpc_proxy) = site.forwarder("grpc-proxy", &[TO_MEMBER, TO_CLIENTS].concat());
    let other = Member::new(&site.test_env, "other").unwrap();
    let (peer, metrics) = (other.peer, site.test_env.ports(1).unwrap()[0]);
    let mut other = super::with_tls(other, &site.certificates, metrics)
        .flag("listen-peer-urls", format!("https://{peer}"))
        .flag("initial-advertise-peer-urls", format!("https://{peer}"))
        .flag("peer-cert-file", site.file("server.pem"))
        .flag("peer-key-file", site.file("server-key.pem"))
        .flag("peer-trusted-ca-file", site.file("ca.pem"));
    other.start_healthy().unwrap();
    let is_served = |url: &str, proof| {
        let net = net_of(&site.certificates, proof);
        let url: Url = url.parse().unwrap();
        etcd_v3::run(async {
            HttpClient::new(net).call(&url.origin, Request::get(url.target)).await.is_ok()
        })
        .unwrap()
    };
    for url in [
        format!("https://{}/v2/keys", proxy.client),
        format!("https://{grpc_proxy}/health"),
        format!("https://{peer}/members"),
    ] {
        assert!(is_served(&url, Proof::Certificate("root")), "{url}");
        for (role, proof) in ROLES {
            assert!(!is_served(&url, proof), "{role} {url}");
        }
    }
}

#[test]
fn reader_gets_no_value_of_a_stack_by_a_read_or_a_watch() {
    let site = Site::start("masks-of-readers");
    check(async {
        let caller = async |name| {
            Caller::new(site.member.client, &site.certificates, Proof::Certificate(name)).await
        };
        let key = "/v2/keys/_coreos.com/fleet/unit/a";
        let unit = r"%7B%22Raw%22:%22[Unit]\nX-Stack=a\n[Service]\nExecStart=marker\n%22%7D"
            .replace('\\', "%5C");
        for _ in 0..2 {
            caller("root").await.ask("PUT", &format!("{key}?value={unit}"), "").await;
        }

        let mut wrong = Vec::new();
        for (name, sees) in [("reader", false), ("worker", true), ("admin", true)] {
            for query in ["", "?quorum=true", "?wait=true&waitIndex=1&coreboxBatch=true"] {
                let answer = caller(name).await.ask("GET", &format!("{key}{query}"), "").await;
                if answer.contains("marker") != sees || !answer.contains("X-Stack") {
                    wrong.push(format!("{name} {query}: {answer}"));
                }
            }
        }
        wrong
    });
}
