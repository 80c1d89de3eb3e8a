//! Sources of mounts: where they are on the machine, and what they get from the user's files.

use super::*;

#[test]
fn data_that_must_exist_is_external() {
    let bind = |source: &str, creates| {
        format!(
            "{{type: bind, source: {source}, target: /{source}, bind: {{create_host_path: {creates}}}}}"
        )
    };
    let binds = [
        bind("/srv/a", false),
        bind("/srv/b", true),
        bind("./none", false),
        bind("./here", false),
        bind("/dev/x", false),
    ];
    let text = format!(
        "services: {{a: {{image: a, volumes: [x:/x, y:/y, z:/z, {}]}}}}\n\
         volumes: {{x: {{external: true}}, y: {{external: {{name: old}}}}, z: {{external: false}}}}",
        binds.join(", ")
    );
    let stack = stack_of(Request::default(), &[("c.yaml", &text), ("here/file", "")]);

    has_all(&texts(&stack)[0], &["test -e /srv/a\n", "test -e /dev/x\n"]);
    assert!(stack.services[0].external.iter().eq([
        "/srv/a",
        "/var/lib/fleet/data/shop/none",
        "old",
        "x"
    ]));
}

#[test]
fn only_writer_of_a_share_is_fenced() {
    let is_fenced = |kind: &str, keys: &str| {
        let text = format!(
            "services: {{a: {{image: a, {keys}}}}}\nvolumes: {{v: {{driver_opts: {{type: {kind}}}}}}}"
        );
        texts(&stack_of(Request::default(), &[("c.yaml", &text)]))[0].contains("\nFence=true\n")
    };
    assert!(["nfs", "nfs4", "cifs"].iter().all(|kind| is_fenced(kind, "volumes: [v:/v]")));
    assert!(!is_fenced("tmpfs", "volumes: [v:/v]"));
    for keys in [
        "volumes: ['v:/v:ro']",
        "volumes: [v:/v], scale: 2",
        "volumes: [v:/v, /srv/a:/a]",
        "volumes: [v:/v], x-service: {Job: true}",
    ] {
        assert!(!is_fenced("nfs", keys), "{keys}");
    }
}

fn data_of(stack: &Stack) -> Vec<String> {
    assert_eq!(stack.notes.refusals, BTreeSet::new());
    let all = stack.services.iter().flat_map(|service| service.file.values("X-Service", "Data"));
    all.map(|name| name.replace("/var/lib/fleet/data/", "")).collect()
}

/// Translates a file in `/team/app/shop` with a service for each directory.
fn with_directories(known: &Known, sources: &[&str]) -> Stack {
    let service = |(at, source)| format!("s{at}: {{image: a, volumes: ['{source}:/db']}}");
    let services: Vec<_> = sources.iter().enumerate().map(service).collect();
    let path = "/team/app/shop/c.yaml".to_owned();
    let files = BTreeMap::from([(
        path.clone(),
        format!("services: {{{}}}", services.join(", ")).into_bytes(),
    )]);
    translate(&Request { paths: vec![path], ..Request::default() }, known, &files)
}

#[test]
fn different_directories_stay_different() {
    let of = |sources: &[&str]| data_of(&with_directories(&Known::default(), sources));
    assert_eq!(of(&["./db", "../db", "../../db"]), ["shop/db", "shop.up/db", "shop.up.up/db"]);
    assert_eq!(of(&["./db/a", "../db"]), ["shop/db/a", "shop.up/db"]);
    assert_eq!(of(&["./a", "../db", "../db"]), ["shop/a", "shop/db", "shop/db"]);
}

#[test]
fn deployed_directory_stays_where_it_is() {
    let apart = with_directories(&Known::default(), &["../db", "./db"]);
    assert_eq!(data_of(&with_directories(&after(&apart), &["../db"])), ["shop.up/db"]);

    let alone = with_directories(&Known::default(), &["../db"]);
    let refusals = with_directories(&after(&alone), &["../db", "./db"]).notes.refusals;
    assert!(refusals.iter().any(|note| note.text.contains("would share")));

    // 0.2.0 gave both the units of `./db`.
    let mixed = with_directories(&Known::default(), &["./db", "./db"]);
    let again = with_directories(&after(&mixed), &["../db", "./db"]);
    assert_eq!(texts(&again), texts(&mixed));
    has_all(&said(&again), &["share `/var/lib/fleet/data/shop/db` on the machine"]);
}

#[test]
fn relative_device_and_profile_count_from_the_file() {
    let text = "services: {a: {image: a, volumes: [v:/v], security_opt: ['seccomp:filter.json', seccomp=unconfined]}}\n\
                volumes: {v: {driver_opts: {type: none, o: bind, device: ./db}}}";
    let stack = stack_of(Request::default(), &[("c.yaml", text), ("filter.json", "{}")]);
    has_all(
        &texts(&stack)[0],
        &[
            "device=/var/lib/fleet/data/shop/db ",
            "mkdir -p /var/lib/fleet/data/shop/db\n",
            "seccomp=%t/%p-%i/1 ",
            "seccomp=unconfined",
        ],
    );
    assert_eq!(data_of(&stack), ["shop/db"]);
}

#[test]
fn path_that_a_machine_lacks_or_that_is_personal_gets_a_warning() {
    let of = |mounts: &str| {
        let variables = [("HOME", "/home/ada"), ("USER", "ada"), ("PWD", "/shop")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        said(&one(Request { variables, ..Request::default() }, &format!("volumes: [{mounts}]")))
    };
    for (mounts, part) in [
        ("'${HOME}/db:/db'", "depends on who deploys"),
        ("'/srv/${USER}:/db'", "depends on who deploys"),
        ("'${PWD}/../db:/db'", "depends on the place of the Compose file"),
        ("/shop/db:/db", "`./db` brings your files there"),
        ("/srv/app.conf:/app.conf", "a relative path brings"),
        ("'/srv/site:/site:ro'", "a relative path brings"),
        ("'/etc/app:/app:ro'", "a relative path brings"),
        ("./none.conf:/app.conf", "gets an empty directory"),
    ] {
        has_all(&of(mounts), &[part]);
    }
    for mounts in [
        "/home/ada/db:/db",
        "~/db:/db",
        "'${PWD}/db:/db'",
        "'/etc/localtime:/t:ro'",
        "/srv/a:/a, '/srv/a/b:/b:ro'",
    ] {
        assert_eq!(of(mounts), "", "{mounts}");
    }
}
