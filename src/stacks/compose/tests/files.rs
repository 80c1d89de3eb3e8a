//! Stacks of several files. Those that end with `.yml` are not named on the command line.

use std::fmt::Write as _;

use super::*;

fn refusal(files: &[(&str, &str)]) -> String {
    let all = stack_of(Request::default(), files).notes.refusals;
    assert_eq!(all.len(), 1, "{all:?}");
    all.iter().map(Note::to_string).collect()
}

#[test]
fn extended_service_has_the_paths_of_its_own_file() {
    let main = "services:\n  a: {extends: {file: lib/base.yml, service: middle}, environment: [B=2], volumes: [./own:/own]}\n  \
                b: {extends: a, command: [last]}";
    let base = "services:\n  first: {image: a, env_file: e, environment: {A: 1, B: 1}, command: [first], volumes: [./db:/db, ./x:/own]}\n  \
                middle: {extends: {service: first}, user: '${U:-u}'}\n  unused: {image: '${UNSET:?}'}";
    let files = [("c.yaml", main), ("lib/base.yml", base), ("lib/e", "E=1"), ("e", "E=wrong")];
    let all = texts(&stack_of(Request::default(), &files));

    let mounts = "-v /var/lib/fleet/data/shop/lib/db:/db -v /var/lib/fleet/data/shop/own:/own";
    assert_eq!(all.len(), 2);
    has_all(&all[0], &[&format!("-e A=1 -e B=2 -e E=1 --user u {mounts} a first\n")]);
    has_all(&all[1], &["--hostname b", &format!("{mounts} a last\n")]);
}

#[test]
fn mistake_in_an_extended_service_has_its_own_line() {
    let main = "services: {a: {extends: {file: b.yml, service: b}}}";
    assert_eq!(
        refusal(&[("c.yaml", main), ("b.yml", "services:\n  b:\n    user: ${U:?}\n    image: a")]),
        "/shop/b.yml:3: services.a.user: the variable `U` is required"
    );
}

#[test]
fn included_file_has_its_own_directory_and_variables() {
    let main = "include: [db/c.yml, {path: [db/more.yml, db/over.yml], project_directory: other, env_file: db/e}]\n\
                services: {web: {image: 'web:${TAG:-none}', depends_on: [db], volumes: [v:/v]}}";
    let files = [
        ("c.yaml", main),
        (".env", "SHARED=outer"),
        ("db/.env", "TAG=inner\nSHARED=inner"),
        ("db/e", "TAG=given"),
        (
            "db/c.yml",
            "include: [v.yml]\nservices: {db: {image: 'db:$TAG', environment: [TAG, SHARED], volumes: [./files:/f]}}",
        ),
        ("db/v.yml", "volumes: {v: }"),
        ("db/more.yml", "services: {more: {image: x, volumes: [./files:/f]}}\nvolumes: {v: {}}"),
        ("db/over.yml", "services: {more: {image: 'more:$TAG'}}"),
        ("later.yaml", "services: {db: {user: later}}"),
    ];
    let [db, more, web] = &texts(&stack_of(Request::default(), &files))[..] else { panic!() };
    has_all(db, &["-e SHARED=outer -e TAG=inner --user later", "shop/db/files:/f db:inner\n"]);
    has_all(more, &["shop/other/files:/f more:given\n"]);
    has_all(web, &["-v shop_v:/v web:none\n", "Needs=db.shop\n"]);
}

#[test]
fn config_of_a_cluster_is_copied_only_by_its_own_name() {
    let config = ("ops/member.yml", "\u{feff}#cloud-config\ncoreos: {tls-secret: a}");
    let mounting = |mount| format!("services: {{a: {{image: a, volumes: ['{mount}']}}}}");

    for (mount, file) in
        [(".:/www:ro", config), ("./ops:/data", config), (".:/www:ro", ("former-secrets", "a"))]
    {
        let said = refusal(&[("c.yaml", &mounting(mount)), file]);
        assert!(said.contains(&format!("would get `/shop/{}`", file.0)), "{said}");
    }
    for (mount, file) in
        [("./ops/member.yml:/m:ro", config), (".:/www:ro", (config.0, "name: Ada"))]
    {
        let stack = stack_of(Request::default(), &[("c.yaml", &mounting(mount)), file]);
        assert_eq!(stack.notes.refusals, BTreeSet::new(), "{mount}");
    }
}

#[test]
fn cycle_or_conflict_gets_one_sentence() {
    assert_eq!(
        refusal(&[("c.yaml", "include: [a.yml]"), ("a.yml", "\ninclude: [c.yaml]")]),
        "/shop/a.yml:2: include: the files include each other in a cycle: /shop/c.yaml, /shop/a.yml, /shop/c.yaml"
    );
    assert_eq!(
        refusal(&[
            ("c.yaml", "services: {a: {extends: {file: b.yml, service: b}}}"),
            ("b.yml", "services: {b: {extends: {file: c.yaml, service: a}}}")
        ]),
        "/shop/b.yml:1: services.b.extends: the services extend each other in a cycle: a, b, a"
    );
    assert_eq!(
        refusal(&[
            ("c.yaml", "include: [a.yml]\nservices: {a: {image: a}}"),
            ("a.yml", "services: {a: {image: b}}")
        ]),
        "/shop/c.yaml:2: services.a: the included file `/shop/a.yml` defines it too"
    );
}

#[test]
fn chains_and_fans_have_limits() {
    let mut chain = "services:\n".to_owned();
    for at in 0..40 {
        _ = writeln!(chain, "  s{at}: {{extends: s{}}}", at + 1);
    }
    has_all(&refusal(&[("c.yaml", &chain)]), &["deeper than 32 levels"]);

    let fan = |name: &str| format!("include: [{}]", [name; 40].join(", "));
    let files = [("c.yaml", &*fan("a.yml")), ("a.yml", &fan("b.yml")), ("b.yml", "")];
    has_all(&refusal(&files), &["at most 1000 files"]);

    let mut heirs = format!("services:\n  a: {{image: {}}}\n", "a".repeat(500_000));
    for at in 0..300 {
        _ = writeln!(heirs, "  s{at}: {{extends: a}}");
    }
    has_all(&refusal(&[("c.yaml", &heirs)]), &["at most 128 MiB"]);
}

#[test]
fn tags_remove_and_replace_earlier_values() {
    let first = "services:\n  a: {image: a, ports: [1:1], cap_add: [A], tmpfs: /t, user: u, environment: [A=1, B=1]}\n  b: {image: b}";
    let later = "x-none: &none !reset []\nservices:\n  b: !reset\n  a:\n    ports: !override\n      - 2:2\n    \"cap_add\": *none\n    \
                 user: !reset\n    tmpfs: # é\n      !reset null\n    environment: {A: !reset null, C: a !reset}\n  \
                 c: {extends: d, ports: !override [4:4], user: !reset x}\n  d: {image: d, ports: [3:3], user: u}";
    let all = texts(&stack_of(Request::default(), &[("a.yaml", first), ("b.yaml", later)]));
    assert_eq!(all.len(), 3);
    has_all(&all[0], &["--hostname a -e B=1 -e \"C=a !reset\" -p 2:2 a\n"]);
    has_all(&all[1], &["--hostname c -p 4:4 d\n"]);
}

#[test]
fn env_files_replace_the_default_one() {
    let with = |names: &[&str]| {
        let env_files = names.iter().map(|name| format!("/shop/{name}")).collect();
        let files = [
            ("c.yaml", "services: {a: {image: 'a:$A-$B-${C:-none}'}}"),
            (".env", "C=1"),
            ("1", "A=1\nB=1"),
            ("2", "B=${A}2"),
        ];
        stack_of(Request { env_files, ..Request::default() }, &files)
    };
    has_all(&texts(&with(&["1", "2"]))[0], &[" a:1-12-none\n"]);
    assert!(
        with(&["3"]).notes.refusals.iter().any(|note| note.text == "there is no file `/shop/3`")
    );
}

#[test]
fn file_that_only_compose_reads_is_named() {
    let main = ("compose.yaml", "services: {a: {image: a}}");
    let of = |other| said(&stack_of(Request::default(), &[main, other]));
    has_all(
        &of(("compose.override.yml", "")),
        &["`corebox deploy compose.yaml compose.override.yml`"],
    );
    has_all(
        &of((".env", "COMPOSE_FILE=compose.yaml:live.yml")),
        &["`corebox deploy compose.yaml live.yml`"],
    );
    assert_eq!(
        of(("compose.override.yaml", "")) + &of((".env", "COMPOSE_FILE=./compose.yaml")),
        ""
    );
}

#[test]
fn variables_of_the_cluster_fill_the_gaps_and_stand_for_a_missing_env() {
    let stored = [("A", "stored"), ("B", "stored"), ("UNUSED", "stored")];
    let request = || Request {
        stored: stored.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        ..Request::default()
    };
    let text = "services: {a: {image: a, environment: [A, 'C=${B:?}']}}";
    let stack = stack_of(request(), &[("c.yaml", text), (".env", "A=local\nUNUSED=local")]);
    has_all(&texts(&stack)[0], &["-e A=local -e C=stored"]);
    assert_eq!(Vec::from_iter(&stack.overridden), ["A"]);

    has_all(&texts(&one(request(), "env_file: .env"))[0], &["-e A=stored -e B=stored"]);
    assert_ne!(one(request(), "env_file: other.env").notes.refusals, BTreeSet::new());
}

#[test]
fn refusal_for_the_role_that_deploys_names_a_variable_of_the_cluster() {
    let stored = [("KEY".to_owned(), "s3cr3t marker".to_owned())].into();
    let request = Request { stored, is_confined: true, ..Request::default() };
    let notes = format!("{:?}", one(request, "env_file: './${KEY}'").notes);

    assert!(notes.contains("/${KEY}") && !notes.contains("marker"), "{notes}");
}
