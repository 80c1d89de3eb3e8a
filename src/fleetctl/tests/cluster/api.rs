//! Responses of the API, and the keys that it writes.

use super::*;

#[tokio::test(start_paused = true)]
async fn put_returns_the_documented_status() {
    let (_cluster, node) = cluster_of_one().await;
    let text = Some("[Service]\nExecStart=/a\n");
    let never = Some("[X-Fleet]\nMachineID=1\nGlobal=true\n");
    for (name, text, desired, status) in [
        ("a.service", None, Some(JobState::Launched), 409),
        ("a.service", None, None, 409),
        ("_hidden.service", text, None, 400),
        ("bad", text, None, 400),
        ("a.service", never, None, 400),
        ("a@.service", text, Some(JobState::Launched), 400),
        ("a.service", text, None, 201),
        ("a.service", text, None, 409),
        ("a.service", text, Some(JobState::Inactive), 204),
        ("a.service", Some("[Service]\nExecStart=/b\n"), None, 201),
        ("a.service", never, Some(JobState::Inactive), 400),
        ("a@.service", text, Some(JobState::Inactive), 201),
        ("a@.service", None, Some(JobState::Loaded), 400),
    ] {
        assert_eq!(node.put(name, text, desired).await, status, "{name} {text:?} {desired:?}");
    }
    let url = "/fleet/v1/units/a.service";
    let empty =
        r#"{"options":[{"section":"Service","name":"ExecStart"}],"desiredState":"launched"}"#;
    assert_eq!(node.ask("PUT", url, empty).await.status, 201, "CoreOS's fleet omits empty members");
    assert_eq!(node.put("a.service", text, None).await, 201);
    let unit: Unit = node.get(url).await;
    assert_eq!(
        unit.desired_state,
        Some(JobState::Inactive),
        "CoreOS's `fleetctl --replace` waits for it"
    );
    assert_eq!(node.ask("PUT", url, r#"{"name":"b.service"}"#).await.status, 400);
    assert_eq!(node.ask("PUT", url, r#"{"desiredState":"flying"}"#).await.status, 400);
    assert_eq!(node.ask("PUT", url, "{").await.status, 400);
    for types in [&[][..], &["text/plain"], &["application/json"; 2]] {
        let request = types
            .iter()
            .fold(http::Request::put(url), |request, one| request.header("Content-Type", *one));
        assert_eq!(node.send(request.body("".into()).unwrap()).await.status, 415);
    }
}

#[tokio::test(start_paused = true)]
async fn paths_and_methods_have_the_documented_status() {
    let (_cluster, nodes) = cluster_of(1).await;
    for (method, path, status) in [
        ("GET", "/", 405),
        ("GET", "/fleet/v1", 405),
        ("GET", "/fleet/v1/", 404),
        ("GET", "//fleet/v1/units", 200),
        ("GET", "/fleet/v1/%75nits", 200),
        ("POST", "/fleet/v1/units/a%2Fb.service", 404),
        ("DELETE", "/fleet/v1/units/%ff.service", 404),
        ("HEAD", "/fleet/v1/units", 405),
        ("POST", "/fleet/v1/discovery", 400),
        ("GET", "/v1-alpha/units", 200),
        ("POST", "/fleet/v1/units", 405),
        ("POST", "/fleet/v1/units/a.service", 405),
        ("GET", "/fleet/v1/units/a/b", 404),
        ("DELETE", "/fleet/v1/units/..", 404),
        ("DELETE", "/fleet/v1/units/", 404),
        ("DELETE", "/fleet/v1/state", 405),
        ("GET", "/fleet/v1/state/a.service", 404),
        ("PUT", "/fleet/v1/machines", 405),
        ("GET", "/fleet/v1/machines/m1", 404),
        ("GET", "/fleet/v2/units", 404),
        ("GET", "/fleet/v1/units?nextPageToken=x", 400),
        ("GET", "/fleet/v1/units?nextPageToken=ZAABAA==&nextPageToken=ZAABAA==", 400),
        ("GET", "/fleet/v1/placement/a.service", 404),
    ] {
        assert_eq!(nodes[0].ask(method, path, "").await.status, status, "{method} {path}");
    }
}

#[tokio::test(start_paused = true)]
async fn last_page_has_no_token() {
    let cluster = Cluster::new();
    let node = cluster.node_with("m1", &[("FLEET_TOKEN_LIMIT", "4")]);
    cluster.wait("live", || node.live()).await;
    for at in 0..8 {
        assert_eq!(node.put(&format!("u{at}.service"), Some("[A]\nb=c\n"), None).await, 201);
    }
    let first: UnitPage = node.get("/fleet/v1/units").await;
    let token = first.next_page_token.unwrap();
    assert_eq!(token, "BAACAA==", "pages count from 1, as in CoreOS's fleet");
    let second: UnitPage = node.get(&format!("/fleet/v1/units?nextPageToken={token}")).await;
    assert_eq!((first.units.len(), second.units.len()), (4, 4));
    assert_eq!(second.units[3].name, "u7.service");
    assert_eq!(second.next_page_token, None, "no token that leads to an empty page");
}

#[tokio::test(start_paused = true)]
async fn page_follows_the_last_item_of_a_changed_list() {
    let cluster = Cluster::new();
    let nodes = ["m1", "m2", "m3"].map(|id| cluster.node_with(id, &[("FLEET_TOKEN_LIMIT", "2")]));
    cluster.wait("live", || nodes.iter().all(Node::live)).await;
    let node = &nodes[0];
    // The first pages had units and machines that are gone now.
    for name in ["b.service", "c.service"] {
        node.start(name, &format!("{PLAIN}[X-Fleet]\nGlobal=true\n")).await;
    }
    let count = || node.daemon.api().view().read(|seen| seen.states().starting_at("").count());
    cluster.wait("the states", || count() == 6).await;
    let second =
        |list: &str, after: &str| format!("/fleet/v1/{list}?nextPageToken=AgACAA==&after={after}");

    let page: UnitPage = node.get(&second("units", "b.service")).await;
    assert_eq!(page.units.iter().map(|unit| &unit.name).collect::<Vec<_>>(), ["c.service"]);
    let page: MachinePage = node.get(&second("machines", "m1")).await;
    assert_eq!(page.machines.iter().map(|machine| &machine.id).collect::<Vec<_>>(), ["m2", "m3"]);
    let page: StatePage = node.get(&second("state", "b.service/m1")).await;
    let states: Vec<_> =
        page.states.iter().map(|state| (&*state.name, &*state.machine_id)).collect();
    assert_eq!(states, [("b.service", "m2"), ("b.service", "m3")]);
    assert_eq!(page.next_page_token.as_deref(), Some("AgADAA=="));
}

#[tokio::test(start_paused = true)]
async fn registry_has_the_format_of_fleet() {
    let (cluster, nodes) = cluster_of(1).await;
    let text = "[Service]\nExecStart=/bin/sleep 100\n";
    nodes[0].start("web.service", text).await;
    cluster.wait("web", || nodes[0].running() == ["web.service"]).await;
    let launched = |nodes: &[Node]| {
        nodes[0].daemon.api().view().read(|seen| {
            let state = seen.state("web.service", "m1");
            let job = seen.job("web.service").unwrap();
            job.heartbeat.is_some() && state.is_some_and(|state| state.sub_state == "running")
        })
    };
    cluster.wait("it is published", || launched(&nodes)).await;
    let registry = cluster.registry().await;
    let hash = "1c6fb6f3684bafb0c173d8b8b957ceff031180c1";
    assert_eq!(
        registry[&format!("unit/{hash}")],
        r#"{"Raw":"[Service]\nExecStart=/bin/sleep 100\n"}"#
    );
    assert!(
        registry["job/web.service/object"]
            .starts_with(r#"{"Name":"web.service","UnitHash":[28,111,"#)
    );
    assert_eq!(registry["job/web.service/target"], "m1");
    assert_eq!(registry["job/web.service/target-state"], "launched");
    assert_eq!(registry["job/web.service/job-state"], "m1");
    assert_eq!(registry["lease/engine-leader"], r#"{"MachineID":"m1","Version":1}"#);
    assert_eq!(registry["engine/version"], "1");
    assert_eq!(registry["states/web.service/m1"], registry["state/web.service"]);
    assert!(registry["states/web.service/m1"].contains(hash));
    assert!(
        registry["machines/m1/object"]
            .contains(r#""PublicIP":"10.0.0.1","Metadata":{"role":"store"}"#)
    );
}

#[tokio::test(start_paused = true)]
async fn server_returns_503_without_a_store() {
    let cluster = Cluster::new();
    let node = cluster.node("m1");
    cluster.wait("live", || node.live()).await;
    let net: Arc<dyn Net> = Arc::new(MemoryNet::default());
    let address = Address::Tcp(([127, 0, 0, 1], 0).into());
    let incoming = net.bind(&address).await.unwrap();
    let slot = watch::Sender::new(Some(node.daemon.api().clone()));
    let router = server::router(slot.subscribe(), Guard::Open);
    let url: Url = format!("http://{}", incoming.local()).parse().unwrap();
    listen::serve(incoming, router, &node.tasks);
    let client = HttpClient::new(net);
    let ask =
        || async { client.call(&url.origin, Request::get("/fleet/v1/machines")).await.unwrap() };
    let answer = ask().await;
    assert_eq!(answer.status.as_u16(), 200);
    assert_eq!(answer.headers["server"], "fleetd/1.0.0");
    assert_eq!(answer.headers["content-type"], "application/json");
    let page: MachinePage = serde_json::from_slice(&answer.body).unwrap();
    assert_eq!(page.machines[0].primary_ip, "10.0.0.1");
    cluster.keys.set_reachable(false);
    cluster.wait("it is noticed", || !node.live()).await;
    let answer = ask().await;
    assert_eq!(answer.status.as_u16(), 503);
    let said = String::from_utf8(answer.body.to_vec()).unwrap();
    assert!(said.contains("fleet server unable to communicate with etcd"), "{said}");
}
