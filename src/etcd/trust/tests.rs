//! Each cell of the table of rights, and the ways around them.

use serde_json::{Value, json};

use crate::trust::rights::{Denied, Rights, Verdict, allows_method, allows_page};
use crate::trust::secrets::sealed_for_balancers;
use base::clock::Timestamp;
use base::net::tls::{Role, RoleHolder};
use rpc::balancers::SEAL_KEY;
use rpc::wire::calls::{ITSELF, Topic};
use rpc::wire::isolation::RANGE_KEY;
use rpc::wire::prefixes::{FLEET, NETWORK, REBOOT_LOCK};
use rpc::wire::settings::SETTINGS;
use rpc::wire::trust::{CLIENTS, MEMBER_BALANCER, PREFIXES};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::request_op::Request as Op;
use store::auth::Access;
use store::mvcc::KeyRange;
use store::tree_v2::TreeV2;
use store::{Command, Compare, Delete, Expect, Put};

const NOW: Timestamp = Timestamp::from_secs(1_000);

/// The worker `me` at 10.0.0.5, which has the unit `web@1.service` and the secret `db`.
struct Site {
    tree: TreeV2,
    holder: RoleHolder,
}

fn put(path: &str, value: &str, ttl: Option<u64>, expect: Expect) -> Command {
    Command::Put(Put {
        path: path.into(),
        value: value.into(),
        dir: false,
        ttl,
        expect,
        refresh: false,
    })
}

fn delete(path: &str, recursive: bool) -> Command {
    Command::Delete(Delete { path: path.into(), dir: true, recursive, compare: Compare::default() })
}

impl Site {
    fn new(role: Role) -> Self {
        let from = "10.0.0.5".parse().ok();
        let holder = RoleHolder {
            role,
            name: "me".to_owned(),
            public_key: String::new(),
            from,
            valid_until: NOW,
            issuer: Vec::new(),
        };
        let mut site = Self { tree: TreeV2::default(), holder };
        let listing = json!({"unit": "web@1.service", "port": 80, "route": "Host(`a`)"});
        let grant = json!({"units": ["web@1.service"], "secrets": ["db"], "listings": {"/services/web/1": listing}});
        site.set(&format!("{FLEET}/_grants/me"), &grant);
        site.set(&format!("{NETWORK}/config"), &json!({"Network": "10.42.0.0/16"}));
        site
    }

    /// Writes as an admin. Returns the condition for a write after this one.
    fn set(&mut self, path: &str, value: &Value) -> Expect {
        self.tree.apply(&put(path, &value.to_string(), None, Expect::Anything), NOW);
        Expect::Equal(Compare { value: String::new(), index: self.tree.index() })
    }

    const fn rights(&self) -> Rights<'_> {
        Rights { holder: &self.holder, tree: &self.tree, now: NOW }
    }

    fn write(&self, path: &str, value: &Value) -> Verdict {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        self.rights().write_v2(&put(path, &text, Some(30), Expect::Anything))
    }

    fn swap(&self, path: &str, value: &Value, expect: &Expect) -> Verdict {
        self.rights().write_v2(&put(path, &value.to_string(), None, expect.clone()))
    }
}

fn state(id: &str) -> Value {
    json!({"machineState": {"ID": id}})
}

#[test]
fn each_role_reads_only_its_keys() {
    // Worker, balancer.
    for (path, reads) in [
        ("/_coreos.com/fleet/job", [true, false]),
        ("/_coreos.com/fleet/_routes", [true, true]),
        ("/coreos.com/network", [true, false]),
        ("/services", [true, true]),
        ("/vulcand/hosts", [true, true]),
        ("/balancers", [true, true]),
        ("/_corebox/last-backup", [true, false]),
        ("/_corebox/trust/rotation", [true, false]),
        ("/_corebox/trust/clients/me", [true, false]),
        ("/_corebox/trust/reports/me", [true, false]),
        ("/_corebox/trust/reports/other", [false; 2]),
        ("/_corebox/trust/clients/other", [false; 2]),
        ("/_corebox/trust/tokens", [false; 2]),
        ("/_corebox/trust", [false; 2]),
        ("/_corebox/secrets/db", [false; 2]),
        ("/_corebox", [false; 2]),
        ("/services-of-mine", [false; 2]),
        ("/app", [false; 2]),
        ("/", [false; 2]),
    ] {
        let may = |role| Site::new(role).rights().read_v2(path).is_ok();
        assert_eq!([Role::Worker, Role::Balancer].map(may), reads, "{path}");
        assert!(may(Role::ReadOnly) && !may(Role::Joining), "{path}");
    }
}

#[test]
fn worker_claims_only_its_own_addresses_for_its_own_networks() {
    let (mut site, path) = (Site::new(Role::Worker), format!("{FLEET}/_isolation/me"));
    site.set(&format!("{FLEET}/_grants/me"), &json!({"networks": ["shop"]}));
    site.set(&format!("{NETWORK}/subnets/10.42.7.0-24"), &json!({"MachineID": "me"}));
    site.tree.apply(&put(RANGE_KEY, "198.19.0.0/16", None, Expect::Anything), NOW);
    let claims = |part, network: &str| json!({"part": part, "networks": {network: [1]}});
    let expect = site.set(&path, &claims("198.19.7.0", "stopping"));
    let may = |path: &str, value: Value| {
        site.rights().write_v2(&put(path, &value.to_string(), Some(30), expect.clone())).is_ok()
    };

    assert!(
        may(&path, claims("198.19.7.0", "shop")) && may(&path, claims("198.19.7.0", "stopping"))
    );
    assert!(!may(&path, claims("198.19.7.0", "blog")) && !may(&path, claims("198.19.8.0", "shop")));
    assert!(!may(&format!("{FLEET}/_isolation/other"), claims("198.19.7.0", "shop")));
    let hosts = ["198.19.7.1", "198.19.8.1"].map(|host| host.parse().unwrap());
    assert_eq!(hosts.map(|host| site.rights().has_container(host)), [true, false]);
}

#[test]
fn worker_writes_only_about_itself() {
    let site = Site::new(Role::Worker);
    let machine = |id, address, follows| json!({"ID": id, "PublicIP": address, "Capabilities": {"DISABLE_ENGINE": follows}});
    for (path, value, is_allowed) in [
        ("machines/me/object", machine("me", "10.0.0.5", true), true),
        ("machines/me/object", machine("me", "10.0.0.5", false), false),
        ("machines/me/object", machine("me", "10.0.0.6", true), false),
        ("machines/me/object", machine("other", "10.0.0.5", true), false),
        ("machines/other/object", machine("me", "10.0.0.5", true), false),
        ("machines/me/metadata/corebox.drain", json!("why"), true),
        ("machines/me/metadata/role", json!("db"), false),
        ("machines/other/metadata/corebox.drain", json!("why"), false),
        ("rooms/me", json!({}), true),
        ("rooms/me", json!("a".repeat(20_000)), false),
        ("rooms/me/below", json!({}), false),
        ("rooms/other", json!({}), false),
        ("states/web@1.service/me", state("me"), true),
        ("states/web@1.service/me", state("other"), false),
        ("states/web@1.service/other", state("me"), false),
        ("states/db.service/me", state("me"), false),
        ("states/db.service", state("me"), false),
        ("state/web@1.service", state("me"), true),
        ("state/db.service", state("me"), false),
        ("job/web@1.service/job-state", json!("me"), true),
        ("job/web@1.service/job-state", json!("other"), false),
        ("job/web@1.service/target", json!("me"), false),
        ("job/web@1.service/target-state", json!("launched"), false),
        ("job/new.service/object", json!({}), false),
        ("lease/engine-leader", json!("me"), false),
        ("_grants/me", json!({}), false),
        ("_feeds/other", json!({}), false),
    ] {
        let path = format!("{FLEET}/{path}");
        assert_eq!(site.write(&path, &value).is_ok(), is_allowed, "{path} {value:.80}");
        for role in [Role::ReadOnly, Role::Balancer, Role::Joining] {
            assert_eq!(Site::new(role).write(&path, &value), Err(Denied::Role), "{role} {path}");
        }
    }
    for (path, is_allowed) in [
        ("/balancers/me-1", true),
        ("/balancers/other-1", false),
        ("/balancers/me-1/below", false),
        ("/_corebox/trust/reports/me", true),
        ("/_corebox/trust/reports/other", false),
        ("/_corebox/trust/clients/me", false),
        ("/_corebox/secrets/db", false),
        ("/vulcand/frontends/f/frontend", false),
        ("/coreos.com/network/config", false),
    ] {
        assert_eq!(site.write(path, &json!({})).is_ok(), is_allowed, "{path}");
    }
}

#[test]
fn worker_answers_only_its_own_orders_about_backups() {
    let mut site = Site::new(Role::Worker);
    let answer =
        |site: &Site, path: &str| site.write(&format!("/_corebox/backups/{path}"), &json!({}));
    assert_eq!(answer(&site, "answers/me/shop"), Err(Denied::NotGranted));

    for id in ["me", "other"] {
        site.set(&format!("/_corebox/backups/orders/{id}/shop"), &json!({}));
    }
    assert_eq!(answer(&site, "answers/me/shop"), Ok(()));
    for path in [
        "answers/other/shop",
        "orders/me/shop",
        "jobs/shop",
        "catalogs/shop",
        "policies/shop",
        "leader",
    ] {
        assert_eq!(answer(&site, path), Err(Denied::Role), "{path}");
    }
}

#[test]
fn worker_takes_only_the_lease_of_its_own_unit() {
    let mut site = Site::new(Role::Worker);
    let [web, db] = ["web@1", "db"].map(|unit| format!("{FLEET}/_fences/{unit}.service"));
    let take = |site: &Site, path, id, expect| site.rights().write_v2(&put(path, id, None, expect));
    assert_eq!(take(&site, &web, "me", Expect::Absent), Ok(()));
    assert_eq!(take(&site, &db, "me", Expect::Absent), Err(Denied::NotGranted));
    take(&site, &web, "other", Expect::Absent).unwrap_err();
    take(&site, &web, "me", Expect::Anything).unwrap_err();
    let after = site.set(&db, &json!("other"));
    take(&site, &db, "me", after).unwrap_err();
    site.rights().write_v2(&delete(&db, false)).unwrap_err();
    site.tree.apply(&put(&db, "me", None, Expect::Anything), NOW);
    let after = Expect::Equal(Compare { value: String::new(), index: site.tree.index() });
    assert_eq!(take(&site, &db, "me", after), Ok(()), "it may still be stopping");
    assert_eq!(site.rights().write_v2(&delete(&db, false)), Ok(()));
}

#[test]
fn worker_removes_only_its_own_keys() {
    let mut site = Site::new(Role::Worker);
    site.set(&format!("{FLEET}/state/mine.service"), &state("me"));
    site.set(&format!("{FLEET}/state/db.service"), &state("other"));
    for (path, recursive, is_allowed) in [
        ("state/mine.service", false, true),
        ("state/db.service", false, false),
        ("states/db.service/other", false, false),
        ("states/db.service", false, true),
        ("states/db.service", true, false),
        ("machines/me", true, false),
        ("job/web@1.service", true, false),
    ] {
        let verdict = site.rights().write_v2(&delete(&format!("{FLEET}/{path}"), recursive));
        assert_eq!(verdict.is_ok(), is_allowed, "{path}");
    }
    assert_eq!(
        site.write(&format!("{FLEET}/state/mine.service"), &state("me")),
        Ok(()),
        "it still stops"
    );
}

#[test]
fn listing_has_the_route_of_its_unit_and_the_own_address() {
    let mut site = Site::new(Role::Worker);
    for (subnet, machine) in [("10.42.7.0-24", "me"), ("10.42.8.0-24", "other")] {
        site.set(&format!("{NETWORK}/subnets/{subnet}"), &json!({"MachineID": machine}));
    }
    let entry = json!({"host": "10.0.0.5", "port": 80, "route": "Host(`a`)", "unit": "web@1.service", "machine": "me", "registry": FLEET});
    assert_eq!(site.write("/services/web/1", &entry), Ok(()));
    let mut in_container = entry.clone();
    in_container["host"] = json!("10.42.7.2");
    assert_eq!(site.write("/services/web/1", &in_container), Ok(()));
    let as_list = json!(["10.0.0.5", 80, "Host(`a`)", "web@1.service", "me", FLEET]);
    assert!(site.write("/services/web/1", &as_list).is_err());
    assert_eq!(site.write("/services/web/2", &entry), Err(Denied::NotGranted));
    for (field, value) in [
        ("host", json!("127.0.0.1")),
        ("host", json!("10.42.8.2")),
        ("port", json!(22)),
        ("route", json!("Host(`bank`)")),
        ("Route", json!("Host(`bank`)")),
        ("machine", json!("other")),
        ("registry", json!("/other")),
    ] {
        let mut changed = entry.clone();
        changed[field] = value;
        assert!(site.write("/services/web/1", &changed).is_err(), "{field}");
    }
}

#[test]
fn worker_changes_only_its_own_slot_of_the_reboot_lock() {
    let (mut site, path) = (Site::new(Role::Worker), format!("{REBOOT_LOCK}/groups/web/semaphore"));
    let lock = |free: i64, max: i64, holders: &[&str]| json!({"semaphore": free, "max": max, "holders": holders});
    assert_eq!(site.swap(&path, &lock(1, 1, &[]), &Expect::Absent), Ok(()));
    assert!(site.swap(&path, &lock(9, 9, &[]), &Expect::Absent).is_err());
    let old = site.set(&path, &lock(0, 1, &["other"]));
    assert!(site.swap(&path, &lock(-1, 1, &["me", "other"]), &old).is_err());
    let current = site.set(&path, &lock(1, 2, &["other"]));
    let taken = lock(0, 2, &["me", "other"]);
    assert_eq!(site.swap(&path, &taken, &current), Ok(()));
    assert_eq!(site.swap(&path, &taken, &old), Err(Denied::Conflict));
    assert!(site.swap(&path, &taken, &Expect::Anything).is_err());
    for wrong in
        [lock(2, 2, &[]), lock(1, 2, &["me"]), lock(1, 2, &["me", "other"]), lock(2, 3, &["other"])]
    {
        assert!(site.swap(&path, &wrong, &current).is_err(), "{wrong}");
    }
    let held = site.set(&path, &taken);
    assert_eq!(site.swap(&path, &lock(1, 2, &["other"]), &held), Ok(()));
}

#[test]
fn worker_takes_only_a_free_subnet_of_the_network() {
    let mut site = Site::new(Role::Worker);
    let path = |name: &str| format!("{NETWORK}/subnets/{name}");
    let lease = |id, address| json!({"PublicIP": address, "BackendType": "vxlan", "MachineID": id});
    let own = lease("me", "10.0.0.5");
    let taken = site.set(&path("10.42.2.0-23"), &lease("other", "10.0.0.6"));
    assert_eq!(site.swap(&path("10.42.1.0-24"), &own, &Expect::Absent), Ok(()));
    assert!(site.swap(&path("10.42.2.0-23"), &own, &taken).is_err());
    let odd = site.set(&path("10.42.4.0-24"), &json!({"PublicIP": "10.0.0.5", "machineid": "b"}));
    assert_eq!(site.swap(&path("10.42.4.0-24"), &own, &odd), Err(Denied::Role));
    for name in [
        "10.42.3.0-24",
        "10.42.0.0-16",
        "10.42.1.0-25",
        "10.42.1.7-24",
        "10.0.0.0-24",
        "a",
        "10.42.5.0-24&10.42.6.0-24",
    ] {
        assert!(site.swap(&path(name), &own, &Expect::Absent).is_err(), "{name}");
    }
    for wrong in [lease("other", "10.0.0.5"), lease("me", "10.0.0.6")] {
        assert!(site.swap(&path("10.42.1.0-24"), &wrong, &Expect::Absent).is_err(), "{wrong}");
    }
    let with = |mut lease: Value, data| {
        lease["BackendData"] = data;
        lease
    };
    site.set(
        &path("10.42.7.0-24"),
        &with(lease("third", "10.0.0.7"), json!({"PublicKey": "k", "VtepMAC": "02:0a"})),
    );
    let first = site.set(&path("10.42.8.0-24"), &own);
    for (data, is_allowed) in [
        (json!({"PublicKey": "k"}), false),
        (json!({"vtepmac": "2:0A"}), false),
        (json!(["k"]), false),
        (json!({"PublicKey": "K"}), true),
    ] {
        assert_eq!(
            site.swap(&path("10.42.8.0-24"), &with(own.clone(), data), &first).is_ok(),
            is_allowed
        );
    }
    let renewal = site.set(&path("10.42.9.0-24"), &own);
    assert_eq!(site.swap(&path("10.42.9.0-24"), &own, &renewal), Ok(()));
    assert!(site.swap(&path("10.42.1.0-24"), &own, &Expect::Absent).is_err());
}

#[test]
fn prefix_gives_workers_its_keys_and_none_of_the_system() {
    let mut site = Site::new(Role::Worker);
    site.set(
        PREFIXES,
        &json!({"/app/": true, "/shown": false, "/": true, "/reg": true, "services": true}),
    );
    let range = |key: &str, end: &str, access| {
        site.rights().range(&KeyRange::from_wire(key.as_bytes(), end.as_bytes()), access).is_ok()
    };
    assert!(range("/app/a", "", Access::Write) && range("/app/", "/app0", Access::Write));
    assert!(range("/shown/a", "", Access::Read) && !range("/shown/a", "", Access::Write));
    for (key, end) in
        [("/app/", "/app1"), ("/app/", "\0"), ("/apq", ""), ("/registry/secrets/a", "")]
    {
        assert!(!range(key, end, Access::Read), "{key} {end}");
    }
    assert_eq!(site.rights().write_v2(&delete("/app", true)), Ok(()));
    for path in ["/apple", "/shown/a", "/services/a/b", "/other"] {
        assert!(site.write(path, &json!("a")).is_err(), "{path}");
    }
    let hidden =
        Op::RequestRange(pb::RangeRequest { key: b"/registry/a".to_vec(), ..Default::default() });
    let around = |op| pb::TxnRequest {
        failure: vec![pb::RequestOp { request: Some(op) }],
        ..Default::default()
    };
    assert_eq!(site.rights().txn(&around(Op::RequestTxn(around(hidden)))), Err(Denied::Role));
}

#[test]
fn read_only_role_reads_nothing_of_kubernetes() {
    let site = Site::new(Role::ReadOnly);
    let reads = |key: &str, end: &str| {
        site.rights()
            .range(&KeyRange::from_wire(key.as_bytes(), end.as_bytes()), Access::Read)
            .is_ok()
    };
    assert!(reads("/a", "/b") && reads("/s", "\0"));
    assert!(!reads("/registry/secrets/a", "") && !reads("/", "0") && !reads("\0", "\0"));
}

#[test]
fn secret_goes_only_to_the_machine_with_its_unit() {
    assert_eq!(Site::new(Role::Worker).rights().read_secret("db"), Ok(()));
    assert_eq!(Site::new(Role::Worker).rights().read_secret("other"), Err(Denied::NotGranted));
    for role in [Role::Balancer, Role::ReadOnly, Role::Joining] {
        assert_eq!(Site::new(role).rights().read_secret("db"), Err(Denied::Role));
    }
}

#[test]
fn worker_reads_the_secret_of_only_the_receiver_of_logs() {
    let mut site = Site::new(Role::Worker);
    let entry = |secret| json!({"serial": 1, "value": {"host": "a", "secret": secret}});
    site.set(SETTINGS, &json!({"ship-logs": entry("receiver"), "notify": entry("webhook")}));

    let results = ["receiver", "webhook"].map(|name| site.rights().read_secret(name));
    assert_eq!(results, [Ok(()), Err(Denied::NotGranted)]);
}

#[test]
fn role_that_deploys_calls_its_member_while_its_setting_has_a_scope() {
    let mut site = Site::new(Role::Deploy);
    let person = |key: &str, is_revoked| {
        let scope = json!({"stacks": ["shop"]});
        let value = json!({"name": "me", "role": "deploy", "key": key, "since": 1, "is_revoked": is_revoked, "scope": scope});
        json!({"person/a": {"serial": 1, "value": value}})
    };
    for setting in [json!({}), person("another key", false), person("", true)] {
        site.set(SETTINGS, &setting);
        assert_eq!(site.rights().call(ITSELF, Topic::Stacks), Err(Denied::NoScope));
    }

    site.set(SETTINGS, &person("", false));
    let rights = site.rights();
    assert!(rights.deployer().unwrap().scope.has_stack("shop"));
    assert_eq!([Topic::Stacks, Topic::Images].map(|it| rights.call(ITSELF, it)), [Ok(()); 2]);
    assert_eq!(rights.call(ITSELF, Topic::Logs), Err(Denied::Role));
    assert_eq!(rights.call(&"0".repeat(32), Topic::Images), Err(Denied::Role));

    assert_eq!(rights.read_v2(&format!("{CLIENTS}/me")), Ok(()));
    for path in ["/", FLEET, SETTINGS, CLIENTS, &format!("{CLIENTS}/mel"), "/_corebox/calls"] {
        assert_eq!(rights.read_v2(path), Err(Denied::OnlyDeploys), "{path}");
    }
    assert_eq!(site.write(&format!("{CLIENTS}/me"), &json!({})), Err(Denied::OnlyDeploys));
}

#[test]
fn only_chosen_balancers_get_the_seal_key_and_only_members_order() {
    let mut site = Site::new(Role::Balancer);
    let rights = |site: &Site| {
        let writes = ["/vulcand/certificates/shop.example", "/vulcand/frontends/f/frontend"];
        let [orders, routes] = writes.map(|path| site.write(path, &json!({})).is_ok());
        let [seals, other] = [SEAL_KEY, "db"].map(|name| site.rights().read_secret(name).is_ok());
        assert!(!routes && !other);
        (seals, orders)
    };
    assert_eq!(rights(&site), (false, false));
    site.set(&format!("{CLIENTS}/me"), &json!({"metadata": {"balancer": "true"}}));
    assert_eq!(rights(&site), (true, false));
    MEMBER_BALANCER.clone_into(&mut site.holder.name);
    assert_eq!(rights(&site), (true, true));
}

#[test]
fn machine_that_joins_reaches_no_method_and_no_page() {
    assert!(
        allows_method(Role::Worker, "/etcdserverpb.KV/Range")
            && allows_page(Role::Worker, "/metrics")
    );
    assert!(
        !allows_method(Role::Joining, "/etcdserverpb.KV/Range")
            && !allows_page(Role::Joining, "/metrics")
    );
}

#[test]
fn worker_asks_only_for_its_own_key_and_address_as_a_node() {
    let site = Site::new(Role::Worker);
    let request = |address, key| json!({"name": "a", "address": address, "public_key": key});
    for (path, value, is_allowed) in [
        ("requests/me", request("10.0.0.5", ""), true),
        ("requests/me", request("10.0.0.6", ""), false),
        ("requests/me", request("10.0.0.5", "04ab"), false),
        ("requests/me", json!({}), false),
        ("requests/other", request("10.0.0.5", ""), false),
        ("issued/me", request("10.0.0.5", ""), false),
        ("workers/a", json!("me"), false),
    ] {
        let verdict = site.write(&format!("/_corebox/kubernetes/{path}"), &value);
        assert_eq!(verdict.is_ok(), is_allowed, "{path} {value}");
    }
}

#[test]
fn only_sealed_values_forbid_a_new_seal_key() {
    for (path, value, is_sealed) in [
        ("/vulcand/issuers/default", json!({"Email": "on"}), false),
        ("/vulcand/certificates/a", json!({"Failure": "no answer", "KeyPair": null}), false),
        ("/vulcand/hosts/a/host", json!({"Settings": {"AutoCert": {}}}), false),
        ("/vulcand/certificates/a", json!({"KeyPair": "c2VhbGVk"}), true),
        ("/vulcand/hosts/a/host", json!({"Settings": {"KeyPair": "c2VhbGVk"}}), true),
        ("/vulcand/acme/accounts/1", json!({}), true),
    ] {
        let mut site = Site::new(Role::Balancer);
        site.set(path, &value);
        assert_eq!(sealed_for_balancers(&site.tree, NOW).as_deref(), is_sealed.then_some(path));
    }
}
