//! Contexts, workers, secrets and revocations, with the commands of the owner.

mod grants;
mod moving;
mod site;

use base::net::tls::Secret;
use provision::wire::trust::AgentSettings;
use rpc::wire::trust::Token;
use testbed::operator::{NAME, Operator};
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::wait;

use crate::SOON;
use site::Site;

/// Checks that a script fails with one sentence, and perhaps a hint. It may name losses first.
fn is_refused(operator: &Operator, script: &str, words: &str) {
    let text = operator.refused(script).unwrap();
    let lines = text.lines().skip_while(|line| line.starts_with("WARNING: "));
    assert!(text.contains(words) && lines.count() <= 2, "{script}: {text}");
}

/// Starts a watch of `/services` by curl, which never reconnects. Returns once it is served.
fn watch(site: &Site, start: impl Fn(&str) -> Program) -> RunningProgram {
    let log =
        site.test_env.dir.join(format!("watch-{}.log", site.test_env.ports(1).unwrap()[0].port()));
    let curl = "exec curl -sSN --cacert $ETCDCTL_CACERT --cert $ETCDCTL_CERT --key $ETCDCTL_KEY \
        \"$ETCDCTL_ENDPOINTS/v2/keys/services?wait=true&recursive=true&stream=true\"";
    let running = start(curl).start(Lifetime::Owned, &log).unwrap();
    site.owner
        .until(&format!("etcdctl set /services/a b; grep action {}", log.display()), SOON)
        .unwrap();
    running
}

#[test]
fn new_cluster_replaces_nothing() {
    let test_env = crate::test_env("cluster-new");
    let owner = Operator::at(&test_env.dir).unwrap();
    let new = "corebox cluster new shop --members 127.0.0.1,127.0.0.2,127.0.0.3";
    is_refused(&owner, new, "no ssh key");
    owner.run("mkdir .ssh; ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519").unwrap();
    for (flags, words) in [
        ("--members a,b,A", "listed twice"),
        ("--members 'a b'", "not an address"),
        ("--members a:1", "without a port"),
        ("--discovery nowhere", "not valid"),
        ("--members a --update-server nowhere", "not a URL"),
        ("--members a --ssh-key .ssh/id_ed25519", "not a public ssh key"),
    ] {
        is_refused(&owner, &format!("corebox cluster new shop {flags}"), words);
    }
    owner.run(&format!("[ ! -e shop ]; {new} --update-server http://a/")).unwrap();
    assert_eq!(owner.run("cat shop/* | grep -c '^    server: \"http://a/\"'").unwrap(), "2\n");
    let files = "cat shop/* .config/corebox/contexts/shop/*";
    let before = owner.run(files).unwrap();
    is_refused(&owner, new, "`shop` exists");
    is_refused(&owner, &format!("mkdir other; cd other; {new}"), "the context `shop` exists");
    assert_eq!(owner.run(files).unwrap(), before);
    assert_eq!(owner.run("find shop .config -type f -perm /077").unwrap(), "");
    assert_eq!(owner.run("git init -q; git ls-files -o --exclude-standard shop").unwrap(), "");
    owner.run("for file in shop/*; do coreos-cloudinit -validate -from-file $file; done").unwrap();
}

#[test]
fn clients_follow_the_context_and_its_role() {
    let site = Site::secured("contexts", &["one"]);
    let writes = [
        "etcdctl set /a b",
        "ETCDCTL_API=3 etcdctl put a b",
        "locksmithctl set-max 2",
        "vctl backend upsert -id b",
        "fleetctl submit a.service",
        "echo a | fleetctl secret set a",
        "corebox token new",
    ];
    let reads = "etcdctl get /a; ETCDCTL_API=3 etcdctl get a; locksmithctl status; vctl backend show -id b; \
        fleetctl cat a.service; fleetctl secret list; corebox machine list; corebox access list; corebox status | grep store";
    let [admin, reader] =
        [("ci", "admin"), ("guest", "read-only")].map(|(name, role)| site.colleague(name, role));
    for computer in [&admin, &reader] {
        computer.run("printf '[Service]\\nExecStart=/bin/true\\n' > a.service").unwrap();
    }
    for write in writes {
        reader.refused(write).unwrap();
        admin.run(write).unwrap();
    }
    reader.run(reads).unwrap();
    is_refused(&site.owner, "corebox access add ci --role admin", "has access already");
    is_refused(&site.owner, "corebox access revoke root", "has the cluster's secret");
    is_refused(&site.owner, "COREBOX_CONTEXT=none etcdctl ls", "there is no context `none`");
    is_refused(
        &reader,
        "corebox context export | head -c 900 | corebox context import cut",
        "not a whole context",
    );
    site.owner.run("corebox access revoke ci; corebox access add ci --role admin").unwrap();
    admin.refused("etcdctl get /a").unwrap();
    // With the secret, the owner always returns.
    is_refused(&site.owner, "corebox context rm shop", "private key of the context shop");
    site.owner.run("etcdctl set /_corebox/trust/clients/root {}; corebox context rm shop --yes; [ ! -e .config/corebox/contexts/shop ]").unwrap();
    site.adopt();
    site.owner.run(reads).unwrap();
}

#[test]
fn status_knows_the_store_although_an_endpoint_is_gone() {
    let site = Site::secured("stale-endpoint", &["one"]);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let members = format!("{},{}", site.hosts()[0], silent.local_addr().unwrap());
    site.owner.run(&format!("corebox context use {NAME} --members {members}")).unwrap();

    site.owner.until("{ corebox status || true; } | grep '^store .*kept'", SOON).unwrap();
}

#[test]
fn only_a_valid_token_lets_a_machine_join() {
    let site = Site::secured("tokens", &["one"]);
    let new = |flags: &str| site.owner.run(&format!("corebox token new {flags}")).unwrap();
    let (first, once, revoked, short) =
        (site.first_token(), new("--uses 1 --metadata role=db"), new(""), new("--ttl 1s"));
    let mut worker = site.worker("w1", &once);
    site.is_served(&worker);
    let metadata = format!("etcdctl get /_coreos.com/fleet/machines/{}/metadata/role", worker.id());
    assert_eq!(site.owner.run(&metadata).unwrap(), "db\n");
    site.owner.run(&format!("corebox token revoke {revoked}")).unwrap();
    site.owner.until("[ $(corebox token list | grep -c .) = 3 ]", SOON).unwrap();
    let wrong = format!("{}{}", &first[..first.len() - 9], "0".repeat(8));
    let foreign = Token::first(&Secret::new("other")).unwrap().text();
    for (token, words) in [
        (&once, "is spent"),
        (&revoked, "is unknown"),
        (&short, "has expired"),
        (&wrong, "is unknown"),
        (&foreign, "another cluster"),
    ] {
        site.worker("w2", token).shows(words);
    }
    // A disk that was copied before its machine had joined.
    site.worker("w1", &first).shows("another machine has joined with the id");
    // It cannot claim the address of another machine.
    site.owner.run(r#"etcdctl set /_corebox/trust/reports/a '{"has_secret": true, "addresses": ["192.0.2.1"]}'"#).unwrap();
    let hosts = vec!["192.0.2.1".to_owned(), "192.0.2.2".to_owned()];
    let second = site.worker_with("w2", &AgentSettings { hosts, ..site.settings(&first) });
    site.is_served(&second);
    let record =
        site.owner.run(&format!("etcdctl get /_corebox/trust/clients/{}", second.id())).unwrap();
    assert!(record.contains("192.0.2.2") && !record.contains("192.0.2.1"), "{record}");
    // A disk that was copied afterwards.
    let registration = format!("/_coreos.com/fleet/machines/{}/object", worker.id());
    site.owner
        .run(&format!(r#"etcdctl set {registration} '{{"PublicIP": "192.0.2.9"}}'"#))
        .unwrap();
    worker.boot(&site.settings(&once));
    worker.shows("if this is a copy of its disk");
    site.owner.run(&format!("etcdctl rm {registration}")).unwrap();
    // Later boots need no token.
    site.owner.run(&format!("corebox token revoke {first}corebox token revoke {once}")).unwrap();
    worker.boot(&site.settings(&once));
    site.is_served(&worker);
    site.worker("w3", &first).shows("is revoked");
}

#[test]
fn worker_gets_only_what_it_is_given_until_it_is_revoked() {
    let mut site = Site::secured("revocation", &["a", "b", "c"]);
    let worker = site.worker("w1", &site.first_token());
    site.is_served(&worker);
    let (owner, id) = (site.owner.clone(), worker.id());
    owner
        .run("for name in mine other; do printf value-of-$name | fleetctl secret set $name; done")
        .unwrap();
    owner
        .run(&format!(r#"etcdctl set /_coreos.com/fleet/_grants/{id} '{{"secrets": ["mine"]}}'"#))
        .unwrap();
    let curl = "curl -sS --fail-with-body --cacert $ETCDCTL_CACERT --cert $ETCDCTL_CERT --key $ETCDCTL_KEY $ETCDCTL_ENDPOINTS";
    let secret = |name| {
        worker.script(&format!(
            "{curl}/corebox/v1/secrets/{name} | tr -d '\"' | base64 -d | grep value-of"
        ))
    };
    assert_eq!(owner.run(&secret("mine")).unwrap(), "value-of-mine\n");
    owner.refused(&secret("other")).unwrap();
    owner.run("ETCDCTL_API=3 etcdctl put /registry/secrets/a b; printf '[Service]\\nExecStart=/bin/true\\n' > a.service").unwrap();
    for script in [
        "fleetctl --driver=etcd --endpoint=$ETCDCTL_ENDPOINTS --ca-file=$ETCDCTL_CACERT --cert-file=$ETCDCTL_CERT --key-file=$ETCDCTL_KEY submit a.service",
        "etcdctl --no-sync set /vulcand/frontends/f/frontend {}",
        "etcdctl --no-sync rm --recursive /_coreos.com/fleet",
        "etcdctl --no-sync ls --recursive /",
        &format!("{curl}/v2/keys/services/%2e%2e/_corebox/secrets/other"),
        &format!("{curl}/v2/keys/services/../_corebox/trust --path-as-is"),
        &format!(
            "{curl}/v2/keys/a -X PUT -d value=1 -H 'X-Forwarded-For: 127.0.0.1' -H 'Grpc-Gateway-Accept: a'"
        ),
        "ETCDCTL_API=3 etcdctl get /registry/secrets/a",
        "ETCDCTL_API=3 etcdctl snapshot save stolen",
        "ETCDCTL_API=3 etcdctl put /app/a b",
    ] {
        let text = owner.refused(&worker.script(&format!("{{ {script}; }} >&2"))).unwrap();
        assert!(
            ["refused to the worker", "permission denied"].iter().any(|words| text.contains(words)),
            "{script}: {text}"
        );
    }
    is_refused(&owner, "corebox access allow workers /reg", "keys of the system");
    owner.run("corebox access allow workers /app/ --write").unwrap();
    owner
        .until(
            &worker.script(
                "ETCDCTL_API=3 etcdctl lock /app/lock true; etcdctl --no-sync set /app/a b",
            ),
            SOON,
        )
        .unwrap();
    let saved = "ETCDCTL_API=3 etcdctl snapshot save all.db";
    owner.run(&format!("{saved}; grep -q _corebox/secrets/mine -r ../a; if grep -r value-of all.db ../[abc]*; then exit 1; fi")).unwrap();
    // The worker leaves any member that stops.
    for at in 0..2 {
        site.turn_off(at);
        site.is_served(&worker);
        site.reboot(at);
    }
    owner.until("corebox machine list | grep ' a .*secret'", SOON).unwrap();
    is_refused(&owner, "corebox machine revoke a", "has the cluster's secret");
    let mut watch = watch(&site, |script| owner.program(&worker.script(script)));
    let home = r#"id=$(corebox machine list | awk '$2 == "w1" {print $1}')
        etcdctl set /_coreos.com/fleet/data/:srv:db "{\"machineID\":\"$id\"}""#;
    owner.run(home).unwrap();
    is_refused(&owner, "corebox machine revoke w1", "`--yes` agrees");
    let said = owner.run("corebox machine revoke w1 --yes 2>&1").unwrap();
    assert!(said.starts_with("WARNING: w1") && said.contains("has the data /srv/db"), "{said}");
    owner.run("etcdctl set /services/a after-the-revocation").unwrap();
    wait::until("its watch to end", SOON, || watch.ended().ok_or("it goes on")).unwrap();
    let events = owner.run("cat ../watch-*.log").unwrap();
    assert!(events.contains("action") && !events.contains("after-the-revocation"), "{events}");
    assert!(said.contains("before: mine") && said.contains("token revoke"), "{said}");
    owner.refused(&secret("mine")).unwrap();
    worker.shows("revoked");
}
