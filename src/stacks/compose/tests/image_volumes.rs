//! `VOLUME`s of images, and volumes without a name.

use super::*;

/// Gives the image of the service `a` some `VOLUME`s.
fn with(paths: &[&str], known: Known) -> Known {
    let image = Image {
        volumes: paths.iter().map(|path| (*path).to_owned()).collect(),
        ..Image::default()
    };
    Known { images: [("a".to_owned(), image)].into(), ..known }
}

fn first_deploy(paths: &[&str], keys: &str) -> Stack {
    one(with(paths, Known::default()), keys)
}

#[test]
fn volume_becomes_data_with_a_name_of_its_own() {
    let stack =
        first_deploy(&["/var/lib/db/", "/a/b", "/a-b", "/named"], "volumes: [/files, v:/named]");
    let text = &texts(&stack)[0];
    has_all(
        text,
        &[
            "--mount type=volume,src=shop.a.var-lib-db,dst=/var/lib/db",
            "--mount type=volume,src=shop.a.files,dst=/files",
            "Data=shop.a.files\nData=shop.a.var-lib-db\n",
            "StopAfter=0\n",
        ],
    );
    assert!(!text.contains("-v /files"), "{text}");

    let Service { kept, rescued, .. } = &stack.services[0];
    assert!(kept.keys().eq(["/a-b", "/a/b", "/files", "/var/lib/db"]) && rescued.is_empty());
    assert_ne!(kept["/a-b"], kept["/a/b"]);
}

#[test]
fn volume_below_data_is_a_part_of_it() {
    let of = |source: &str| {
        first_deploy(&["/var/log/db/data"], &format!("volumes: ['{source}:/var/log/db']"))
    };
    for (source, data, part) in [
        ("v", "shop_v", "src=shop_v,dst=/var/log/db/data,volume-subpath=data"),
        ("/srv/db", "/srv/db", "--opt device=/srv/db/data"),
    ] {
        let stack = of(source);
        has_all(&texts(&stack)[0], &[part]);
        assert!(stack.services[0].file.values("X-Service", "Data").eq([data]));
        assert_eq!(stack.services[0].kept["/var/log/db/data"], data);
    }
}

#[test]
fn volume_that_is_not_kept_is_named_and_changes_no_byte() {
    for (path, keys) in [
        ("/tmp", ""),
        ("/var/cache/nginx", ""),
        ("/data/configdb", ""),
        ("/www/cache", "volumes: [v:/www]"),
        ("/data", "scale: 2"),
        ("/db/data", "scale: 2, volumes: [v:/db]"),
        ("/data", "x-service: {Job: true}"),
        ("/memory/data", "tmpfs: /memory"),
        ("/a,dst=/b", ""),
    ] {
        let stack = first_deploy(&[path], keys);
        assert_eq!(texts(&stack), texts(&one(Request::default(), keys)), "{path} {keys}");
        has_all(&said(&stack), &[&format!("the volume `{path}` is empty at each start")]);
    }

    let stack = first_deploy(&["/data/db"], "x-scratch: [/data]");
    assert_eq!((texts(&stack), said(&stack)), (texts(&one(Request::default(), "")), String::new()));
}

#[test]
fn global_service_has_a_volume_on_each_machine() {
    let text = &texts(&first_deploy(&["/data"], "deploy: {mode: global}"))[0];
    assert!(text.contains("src=shop.a.data,") && !text.contains("Data="), "{text}");
}

#[test]
fn only_the_service_at_risk_restarts() {
    let files = [(
        "c.yaml",
        "services: {a: {image: a, volumes: [v:/v]}, b: {image: a, volumes: [v:/v]}}\nvolumes: {v: }",
    )];
    let before = stack_of(Request::default(), &files);
    let stack = stack_of(with(&["/data"], after(&before)), &files);

    assert_ne!(texts(&stack)[0], texts(&before)[0]);
    assert_eq!(texts(&stack)[1], texts(&before)[1]);
    assert!(stack.services[0].rescued.keys().eq(["/data"]));
    has_all(&said(&stack), &["the service restarts once, with its present files"]);

    let scaled = Known { scaled: ["a.shop@.service".to_owned()].into(), ..after(&before) };
    let stack = stack_of(with(&["/data"], scaled), &files);
    assert_eq!(texts(&stack), texts(&before));
    has_all(&said(&stack), &["each of several instances needs its own"]);
}

#[test]
fn new_mount_saves_the_files_that_it_hides() {
    for (keys, volumes) in [("", &["/db"][..]), ("volumes: [/db], x-scratch: /db", &[])] {
        let before = one(Request::default(), keys);

        for (source, heir) in [("v", "shop_v"), ("/srv/db", "")] {
            let keys = format!("volumes: ['{source}:/db']");
            let stack = one(with(volumes, after(&before)), &keys);
            assert!(stack.services[0].rescued.keys().eq(["/db"]), "{keys}");
            assert_eq!(stack.services[0].kept["/db"], heir);
            assert!(one(with(volumes, after(&stack)), &keys).services[0].rescued.is_empty());
        }
    }
}

#[test]
fn job_does_not_run_again_for_a_volume() {
    let keys = "volumes: [v:/db], x-service: {Job: true}";
    let before = one(Request::default(), keys);
    assert_eq!(texts(&one(with(&["/db/data"], after(&before)), keys)), texts(&before));
    has_all(&texts(&first_deploy(&["/db/data"], keys))[0], &["volume-subpath=data"]);
}

#[test]
fn deployed_volume_stays_until_the_file_gives_it_up() {
    for keys in ["", "volumes: [v:/db]", "volumes: [./db:/db]"] {
        let before = first_deploy(&["/db/data"], keys);
        for known in
            [after(&before), with(&[], after(&before)), with(&["/db/data"], after(&before))]
        {
            let stack = one(known, keys);
            assert_eq!((texts(&stack), said(&stack)), (texts(&before), String::new()));
        }
    }

    let before = first_deploy(&["/data"], "");
    let refusals = one(after(&before), "scale: 2").notes.refusals;
    assert!(refusals.iter().any(|note| note.text.contains("the deployed version keeps `/data`")));
    assert!(!texts(&one(after(&before), "scale: 2, x-scratch: /data"))[0].contains("Data="));
}

#[test]
fn database_without_a_volume_gets_a_warning() {
    let warns = |request, keys: &str| {
        let text = format!("services: {{a: {{image: 'r.example:5000/postgres:17', {keys}}}}}");
        said(&stack_of(request, &[("c.yaml", &text)]))
            .contains("no volume has `/var/lib/postgresql`")
    };
    assert!(warns(Known::default(), "volumes: [/srv/a:/backup]"));
    assert!(warns(with(&[], Known::default()), ""));
    assert!(!warns(with(&["/var/lib/postgresql/data"], Known::default()), ""));
    assert!(!warns(Known::default(), "volumes: [/srv/a:/var/lib/postgresql/data]"));
    assert!(!warns(Known::default(), "volumes: [/srv/a:/pg], environment: [PGDATA=/pg/data]"));
}
