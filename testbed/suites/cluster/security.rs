//! TLS, certificates of clients, and users with passwords, with stock clients.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::clock::{Clock as _, SystemClock};
use base::net::tls::{Authority, Issued, KeyPair, Subject, Validity};
use testbed::etcd::{ANSWER, Member, TestEnv};
use testbed::process::Program;
use testbed::wait;

use super::certs;
use super::stock_clients::{node, python, script};

/// Time for members to agree.
const SOON: Duration = Duration::from_secs(20);

/// Copies certificates and their keys.
fn copy(from: &Path, to: &Path, names: &[&str]) {
    for file in names.iter().flat_map(|name| [format!("{name}.pem"), format!("{name}-key.pem")]) {
        fs::copy(from.join(&file), to.join(&file)).unwrap();
    }
}

/// A member whose ports accept only the certificates in the directory.
fn secured(member: Member, folder: &Path) -> Member {
    let file = |name: &str| folder.join(name).to_string_lossy().into_owned();
    let name = member.name.clone();
    let mut member = super::with_https(member)
        .flag("client-crl-file", file("revoked.pem"))
        .flag("bcrypt-cost", "4");
    for port in ["", "peer-"] {
        member = member
            .flag(&format!("{port}cert-file"), file(&format!("{name}.pem")))
            .flag(&format!("{port}key-file"), file(&format!("{name}-key.pem")))
            .flag(&format!("{port}trusted-ca-file"), file("ca.pem"));
    }
    member
}

/// Three members with TLS, and the directory of their certificates.
struct Site {
    members: Vec<Member>,
    certificates: PathBuf,
    _test_env: TestEnv,
}

impl Site {
    fn start(case: &str) -> Self {
        let test_env = super::test_env(case);
        let certificates = test_env.dir.join("certs");
        let host = test_env.host;
        let names = ["a", "b", "c"];
        let servers = names.map(|name| format!("{name}={host}"));
        let servers: Vec<&str> = servers.iter().map(String::as_str).collect();
        certs(&certificates, &[&servers[..], &["--client", "root", "--client", "ann"]].concat());
        certs(&certificates, &["--client", "old"]);
        certs(&certificates, &["--revoke", "old"]);
        let members = test_env.cluster(&names).unwrap();
        let listed: Vec<_> =
            members.iter().map(|one| format!("{}=https://{}", one.name, one.peer)).collect();
        let secure =
            |member| secured(member, &certificates).flag("initial-cluster", listed.join(","));
        let mut members: Vec<_> = members.into_iter().map(secure).collect();
        for member in &mut members {
            member.start().unwrap();
        }
        let site = Self { members, certificates, _test_env: test_env };
        site.wait_until_healthy();
        site
    }

    fn wait_until_healthy(&self) {
        let health = || self.etcdctl(Some("root"), &["endpoint", "health"]).run(ANSWER);
        wait::until("the cluster to be healthy", SOON, health).unwrap();
    }

    /// Restarts a member, so that it makes new connections to the others, and they to it.
    fn restart(&mut self, member: usize) {
        self.members[member].stop().unwrap();
        self.members[member].start().unwrap();
        self.wait_until_healthy();
    }

    /// Returns the stock client with the certificate of a user, or without one.
    fn etcdctl(&self, user: Option<&str>, words: &[&str]) -> Program {
        let endpoints: Vec<_> =
            self.members.iter().map(|member| format!("https://{}", member.client)).collect();
        let file = |name: String| self.certificates.join(name);
        let mut program = crate::stock_etcdctl("3")
            .arg(format!("--endpoints={}", endpoints.join(",")))
            .arg("--cacert")
            .arg(file("ca.pem".to_owned()));
        if let Some(user) = user {
            program = program.arg("--cert").arg(file(format!("{user}.pem")));
            program = program.arg("--key").arg(file(format!("{user}-key.pem")));
        }
        program.args(words)
    }

    fn run(&self, user: &str, words: &[&str]) -> String {
        self.etcdctl(Some(user), words).run(ANSWER).unwrap()
    }

    /// Returns the error of a command that must fail.
    fn refused(&self, user: Option<&str>, words: &[&str]) -> String {
        let outcome = self.etcdctl(user, words).finish(ANSWER).unwrap();
        assert!(!outcome.status.success(), "{words:?}: {}", outcome.stdout);
        outcome.stderr
    }

    /// Makes `root` and `ann`, who may use the keys that begin with `a`.
    fn with_users(self) -> Self {
        for words in [
            &["user", "add", "root:secret"][..],
            &["user", "grant-role", "root", "root"],
            &["user", "add", "ann:pw"],
            &["role", "add", "a"],
            &["role", "grant-permission", "a", "readwrite", "a", "--prefix=true"],
            &["user", "grant-role", "ann", "a"],
            &["auth", "enable"],
        ] {
            self.run("root", words);
        }
        self
    }
}

#[test]
fn only_clients_with_a_valid_certificate_are_served() {
    let site = Site::start("tls");
    assert_eq!(site.run("ann", &["put", "k", "1"]), "OK\n");
    assert_eq!(site.run("ann", &["get", "k"]), "k\n1\n");
    site.refused(None, &["put", "k", "2"]);
    site.refused(Some("old"), &["put", "k", "2"]);
    let other = site.certificates.with_file_name("other");
    certs(&other, &["--client", "ann"]);
    let foreign = ["--cert", "--key"].map(|flag| {
        let end = if flag == "--key" { "-key.pem" } else { ".pem" };
        format!("{flag}={}", other.join(format!("ann{end}")).display())
    });
    site.refused(None, &[&foreign[0], &foreign[1], "put", "k", "2"]);
    assert_eq!(site.run("ann", &["get", "k"]), "k\n1\n");
    // A renewed certificate needs no restart, and a revocation neither.
    let earlier = site.certificates.with_file_name("earlier");
    fs::create_dir(&earlier).unwrap();
    copy(&site.certificates, &earlier, &["ann"]);
    certs(&site.certificates, &["--force"]);
    site.refused(Some("old"), &["get", "k"]);
    assert_eq!(site.run("../earlier/ann", &["get", "k"]), "k\n1\n");
    assert_eq!(site.run("ann", &["get", "k"]), "k\n1\n");
    certs(&site.certificates, &["--revoke", "ann"]);
    site.refused(Some("ann"), &["get", "k"]);
    site.refused(Some("../earlier/ann"), &["get", "k"]);
}

#[test]
fn authority_is_renewed_and_replaced_without_a_stop() {
    let mut site = Site::start("tls-authority");
    let (folder, next) = (site.certificates.clone(), site.certificates.with_file_name("next"));
    let read = |folder: &Path| fs::read_to_string(folder.join("ca.pem")).unwrap();
    let first = read(&folder);
    certs(&folder, &["--renew-authority"]);
    assert_ne!(read(&folder), first);
    site.restart(0);
    site.refused(Some("old"), &["get", "k"]);

    let servers = site.members.iter().map(|one| format!("{}={}", one.name, one.peer.ip()));
    let servers: Vec<_> = servers.collect();
    certs(&next, &[&servers[0], &servers[1], &servers[2], "--client", "root"]);
    fs::write(folder.join("ca.pem"), read(&folder) + &read(&next)).unwrap();
    copy(&next, &folder, &["b", "root"]);
    site.restart(1);
    assert_eq!(site.run("ann", &["put", "k", "1"]), "OK\n");
    copy(&next, &folder, &["a", "c"]);
    fs::write(folder.join("ca.pem"), read(&next)).unwrap();
    site.restart(2);
    assert_eq!(site.run("root", &["get", "k"]), "k\n1\n");
    site.refused(Some("ann"), &["get", "k"]);
}

#[test]
fn member_must_connect_from_an_address_in_its_certificate() {
    let test_env = super::test_env("tls-origin");
    let folder = test_env.dir.join("certs");
    certs(&folder, &[&format!("one={}", test_env.host), "--client", "old"]);
    certs(&folder, &["--revoke", "old"]);
    let read = |name| fs::read_to_string(folder.join(name)).unwrap();
    let authority =
        Authority::load(&Issued { certificate: read("ca.pem"), key: read("ca-key.pem") });
    let subject = Subject { name: "far".to_owned(), hosts: vec!["192.0.2.1".to_owned()] };
    let far = authority.unwrap().issue(&subject, Validity { from: SystemClock.now(), days: 1 });
    let files = KeyPair { certificate: folder.join("far.pem"), key: folder.join("far-key.pem") };
    far.unwrap().write(&files).unwrap();
    // The port for members serves the list of members too.
    let is_served = |member: &Member, name: &str| {
        let curl = Program::new("curl").args(["--silent", "--fail", "--noproxy", "*"]);
        let curl = curl.arg("--cacert").arg(folder.join("ca.pem"));
        let curl = curl.arg("--cert").arg(folder.join(format!("{name}.pem")));
        let curl = curl.arg("--key").arg(folder.join(format!("{name}-key.pem")));
        let outcome = curl.arg(format!("https://{}/members", member.peer)).finish(ANSWER).unwrap();
        if outcome.status.success() { Ok(()) } else { Err(outcome.status.to_string()) }
    };
    let member = secured(Member::new(&test_env, "one").unwrap(), &folder);
    let listed = format!("one=https://{}", member.peer);
    let mut member = member.flag("initial-cluster", listed);
    member.start().unwrap();
    wait::until("the member to serve its peers", SOON, || is_served(&member, "one")).unwrap();
    is_served(&member, "far").unwrap_err();
    let cause = "it is for 192.0.2.1, but the member connects from 127.";
    super::wait_for_log(&member, cause, SOON);
    member.stop().unwrap();
    let mut member = member.flag("experimental-peer-skip-client-san-verification", "true");
    member.start().unwrap();
    wait::until("the member to serve any address", SOON, || is_served(&member, "far")).unwrap();
}

#[test]
fn etcdctl_names_the_likely_cause_of_a_failed_connection() {
    let site = Site::start("tls-mistakes");
    let (secure, plain) = (site.members[0].client, super::one_member("tls-plain"));
    let other = site.certificates.with_file_name("other");
    certs(&other, &["--client", "ann"]);
    for (endpoint, cause) in [
        (format!("http://{secure}"), "serves only `https://`"),
        (format!("https://{}", plain.client), "serves only `http://`"),
        (format!("https://{secure}"), "the file with the server's CA"),
    ] {
        let etcdctl = crate::own_etcdctl("3");
        let etcdctl = etcdctl.args(["--endpoints", &endpoint, "get", "k", "--cacert"]);
        let said = etcdctl.arg(other.join("ca.pem")).finish(ANSWER).unwrap().stderr;
        assert!(said.contains(cause), "{endpoint}: {said}");
    }
    let mut etcdctl = crate::own_etcdctl("3");
    for (flag, file) in [("--cacert", "ca.pem"), ("--cert", "old.pem"), ("--key", "old-key.pem")] {
        etcdctl = etcdctl.arg(flag).arg(site.certificates.join(file));
    }
    let etcdctl = etcdctl.args(["--endpoints", &format!("https://{secure}"), "get", "k"]);
    let said = etcdctl.finish(ANSWER).unwrap().stderr;
    assert!(said.contains("refuses the client's certificate: it is revoked"), "{said}");
}

#[test]
fn users_have_only_the_permissions_of_their_roles() {
    let site = Site::start("users").with_users();
    // The name in the certificate is that of a user.
    assert_eq!(site.run("ann", &["put", "a1", "1"]), "OK\n");
    let denied = "etcdserver: permission denied";
    assert!(site.refused(Some("ann"), &["put", "b", "1"]).contains(denied));
    assert!(site.refused(Some("ann"), &["get", "", "--prefix"]).contains(denied));
    assert!(site.refused(Some("ann"), &["user", "list"]).contains(denied));
    assert!(site.refused(Some("ann"), &["member", "remove", "1"]).contains(denied));
    assert_eq!(site.run("ann", &["--user=root:secret", "put", "b", "1"]), "OK\n");
    let wrong = site.refused(Some("ann"), &["--user=root:wrong", "put", "b", "1"]);
    assert!(wrong.contains("authentication failed, invalid user ID or password"), "{wrong}");
    site.run("root", &["role", "revoke-permission", "a", "a", "--prefix=true"]);
    assert!(site.refused(Some("ann"), &["get", "a1"]).contains(denied));
    assert_eq!(site.run("root", &["get", "a1"]), "a1\n1\n");
}

#[test]
fn libraries_connect_with_certificates_and_passwords() {
    let site = Site::start("secure-clients").with_users();
    for (program, name) in [(python(), "secure_pypi.py"), (node(), "secure_npm.cjs")] {
        script(program.env("CERTIFICATES", &site.certificates), name, &site.members[0]);
    }
}
