//! Translations of whole files.

mod editions;
mod files;
mod guards;
mod image_volumes;
mod keys;
mod networks;
mod owners;
mod paths;
mod traefik;

use super::*;
use fleet_api::wire::ServiceOptions;

impl Files for BTreeMap<String, Vec<u8>> {
    fn look(&self, path: &str) -> io::Result<Found> {
        let below = self
            .keys()
            .filter_map(|other| other.strip_prefix(path)?.strip_prefix('/')?.split('/').next());
        let names: BTreeSet<_> = below.map(str::to_owned).collect();
        Ok(match self.get(path) {
            Some(bytes) => {
                Found::File { bytes: bytes.clone(), is_executable: bytes.starts_with(b"#!") }
            }
            None if names.is_empty() => Found::Missing,
            None => Found::Directory(names),
        })
    }
}

/// Input of a translation. Most tests choose only one half.
struct Input(Request, Known);

impl From<Request> for Input {
    fn from(request: Request) -> Self {
        Self(request, Known::default())
    }
}

impl From<Known> for Input {
    fn from(known: Known) -> Self {
        Self(Request::default(), known)
    }
}

/// Translates the files that end with `.yaml` in the directory `shop`.
fn stack_of(input: impl Into<Input>, files: &[(&str, &str)]) -> Stack {
    let Input(request, known) = input.into();
    let paths = files.iter().map(|(name, _)| format!("/shop/{name}"));
    let request =
        Request { paths: paths.clone().filter(|path| path.contains(".yaml")).collect(), ..request };
    let files: BTreeMap<_, _> =
        paths.zip(files.iter().map(|(_, text)| text.as_bytes().to_vec())).collect();
    translate(&request, &known, &files)
}

/// Returns the units, with each command on one line.
fn texts(stack: &Stack) -> Vec<String> {
    assert_eq!(stack.notes.refusals, BTreeSet::new());
    stack.services.iter().map(|service| service.file.canonical().replace(" \\\n ", "")).collect()
}

fn units(text: &str) -> Vec<String> {
    texts(&stack_of(Request::default(), &[("c.yaml", text)]))
}

fn has_all(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in\n{text}");
    }
}

/// Translates a file with the one service `a`.
fn one(input: impl Into<Input>, keys: &str) -> Stack {
    let text = format!("services: {{a: {{image: a, {keys}}}}}\nvolumes: {{v: }}");
    stack_of(input, &[("c.yaml", &text)])
}

/// Returns the facts of a cluster that runs a stack.
fn after(stack: &Stack) -> Known {
    let units = stack.services.iter().map(|it| (it.unit.to_string(), it.file.clone()));
    Known { deployed: units.collect(), ..Known::default() }
}

/// Returns the warnings, one on each line.
fn said(stack: &Stack) -> String {
    stack.notes.warnings.iter().map(Note::to_string).collect::<Vec<_>>().join("\n")
}

const SHOP: &str = r#"
x-app: &app
  image: shop:${TAG:-1}
  environment: [DB=db]
services:
  web:
    <<: *app
    command: serve --title "100% $$HOME"
    expose: [80]
    deploy: {replicas: 2}
    x-service: {Route: "Host(`shop.example`)"}
    depends_on:
      migrate: {condition: service_completed_successfully}
  migrate:
    <<: *app
    depends_on: [db]
  db:
    image: postgres:17
    container_name: Store
    ports: ["127.0.0.1:5432:5432"]
    volumes: [data:/var/lib/postgresql/data]
    healthcheck: {test: pg_isready -U %p, interval: 5s}
  debug: {image: "${UNSET:?}", profiles: [debug], runtime: other}
volumes:
  data:
"#;

#[test]
fn services_come_in_order_with_their_data_jobs_and_routes() {
    let [db, migrate, web] = &units(SHOP)[..] else { panic!("three services are active") };
    has_all(
        db,
        &[
            "--dns-search shop.service.cluster --dns-option ndots:1 --hostname db",
            "-p 127.0.0.1:5432:5432 -v shop_data:/var/lib/postgresql/data postgres:17\n",
            "Names=db.shop\nNames=store.shop\n",
            "Data=shop_data\n",
            "Publish=5432\n",
            "HealthCheck=exec:/usr/bin/docker exec %p-%i /bin/sh -c 'pg_isready -U %''p'\nHealthInterval=5s\n",
        ],
    );
    has_all(migrate, &["Type=oneshot\n", "Job=true\n", "Needs=db.shop\n", "-e DB=db shop:1\n"]);
    has_all(
        web,
        &[
            "shop:1 serve --title \"100%% $$HOME\"\n",
            "Needs=db.shop\nNeeds=migrate.shop\nInstances=2\nRoute=Host(`shop.example`)\nPort=80\nHealthCheck=tcp:80\n",
        ],
    );
}

#[test]
fn line_ends_and_a_byte_order_mark_change_nothing() {
    let of = |change: fn(&str) -> String| {
        let text = format!("{SHOP}x-text: &text |\n  a\n  b\n")
            .replace("services:\n", "services:\n  e: {image: e, env_file: e}\n");
        let files = [text, "TAG=2\n".into(), "A=\"1\n2\"\nB=3\n".into()].map(|text| change(&text));
        texts(&stack_of(
            Request::default(),
            &[("c.yaml", &files[0]), (".env", &files[1]), ("e", &files[2])],
        ))
    };
    assert_eq!(of(|text| format!("\u{feff}{}", text.replace('\n', "\r\n"))), of(str::to_owned));
    has_all(&of(str::to_owned).concat(), &["shop:2", r#"-e "A=1\n2" -e B=3 e"#]);
}

#[test]
fn later_file_replaces_commands_adds_ports_and_matches_volumes() {
    let first = "services: {a: {image: a, tmpfs: /a, command: [x, y], ports: [1:1], volumes: [/p:/t, /q:/u], environment: [A=1, B=1]}}";
    let later = "services: {a: {tmpfs: /b, command: [z], ports: [2:2], volumes: [/r:/t], environment: {B: 1.10, C: no, D: 0755}}}";
    let stack = stack_of(Request::default(), &[("a.yaml", first), ("b.yaml", later)]);
    has_all(
        &texts(&stack)[0],
        &[
            "-e A=1 -e B=1.1 -e C=no -e D=493 -p 1:1 -p 2:2 --tmpfs /a --tmpfs /b -v /q:/u -v /r:/t a z\n",
        ],
    );
}

#[test]
fn services_that_share_data_have_all_of_it() {
    let all = units(
        "services:\n  a: {image: a, volumes: [x:/x, /etc/hosts:/h]}\n  b: {image: a, volumes: [./up/b:/b, x:/x]}\n  \
         c: {image: a, volumes: [./up:/c]}\n  d: {image: a, volumes: [/srv/d:/d]}\nvolumes: {x: {}}",
    );
    let data = |text: &String| {
        text.lines().filter_map(|line| line.strip_prefix("Data=")).collect::<Vec<_>>().join(" ")
    };
    let shared = "/var/lib/fleet/data/shop/up /var/lib/fleet/data/shop/up/b shop_x";
    assert_eq!(all.iter().map(data).collect::<Vec<_>>(), [shared, shared, shared, "/srv/d"]);
}

#[test]
fn reader_of_a_written_directory_shares_it() {
    let text = "services:\n  a: {image: a, volumes: [./up:/u, ./é:/e, ./è:/f]}\n  b: {image: a, volumes: ['./up:/u:ro', './conf:/c:ro']}";
    let all =
        texts(&stack_of(Request::default(), &[("c.yaml", text), ("up/.keep", ""), ("conf/a", "")]));
    has_all(&all[0], &["shop/_-C3_-A9:/e", "shop/_-C3_-A8:/f"]);
    has_all(
        &all[1],
        &[
            "-v /var/lib/fleet/data/shop/up:/u:ro -v %t/%p-%i/2:/c:ro",
            "Data=/var/lib/fleet/data/shop/up\n",
        ],
    );
}

#[test]
fn values_from_outside_are_secrets_whose_names_change_with_them() {
    let text = "services:\n  a: {image: r.example/a, env_file: e, environment: {P: 'u:${P}', OPEN: 1}, secrets: [s]}\n\
                secrets: {s: {file: s}}";
    let of = |password: &str| {
        let secrets = ["registry.r.example", "registry.other"].map(String::from).into();
        stack_of(
            Known { salt: Some(vec![1]), secrets, ..Known::default() },
            &[("c.yaml", text), (".env", password), ("e", "KEY='hid\nden'"), ("s", "hidden")],
        )
    };
    let stack = of("P=hidden");
    let text = &texts(&stack)[0];
    has_all(
        text,
        &[
            "-e KEY -e OPEN=1 --env-file %d/shop.a.",
            ":/run/secrets/s:ro",
            "Secret=registry.r.example\n",
        ],
    );
    assert!(!text.contains("hid") && !text.contains("other"), "{text}");
    let secrets = &stack.services[0].secrets;
    let values: BTreeSet<_> =
        secrets.values().map(|value| String::from_utf8_lossy(&value.0)).collect();
    assert_eq!(Vec::from_iter(values), ["P=u:hidden\n", "export KEY='hid\nden'\n", "hidden"]);
    assert!(secrets.keys().all(|name| is_secret_of("shop", name) && !is_secret_of("sho", name)));
    assert_eq!(texts(&of("P=hidden")), texts(&stack));
    assert_ne!(texts(&of("P=changed")), texts(&stack));
}

#[test]
fn built_image_is_named_by_its_digest_wherever_it_is_used() {
    let text = "services:\n  a: {image: own, build: {context: app, args: [V=1]}, volumes: [./app:/app]}\n  b: {image: own}";
    let images = [("a".to_owned(), "r/p/shop-a@sha256:1".to_owned())].into();
    let request = Request { registry: Some("r/p".to_owned()), ..Request::default() };
    let stack = stack_of(
        Input(request, Known { built: images, ..Known::default() }),
        &[("c.yaml", text), ("app/Dockerfile", "")],
    );
    assert!(
        texts(&stack)
            .iter()
            .all(|text| text.contains(" r/p/shop-a@sha256:1\n") && !text.contains("-v"))
    );
    let build = stack.services[0].build.as_ref().unwrap();
    assert_eq!(build.arguments.join(" "), "--build-arg V=1 /shop/app");
}

#[test]
fn build_needs_no_registry_and_is_not_dropped_by_a_slip() {
    let text = "services:\n  a_: {image: own, build: {secrets: [pip]}}\nsecrets: {pip: {environment: PIP}}";
    let files = [("c.yaml", text), (".env", "PIP=hidden")];
    let of = |request: Request| stack_of(request, &files);
    assert!(of(Request::default()).services[0].unbuilt.is_some());

    let stack = of(Request { builds_all: true, ..Request::default() });
    let (service, build) = (&stack.services[0], stack.services[0].build.as_ref().unwrap());
    assert_eq!(
        (&*service.image, &*build.variables["PIP"].0),
        ("127.0.0.1:2385/shop-a", &b"hidden"[..])
    );
    assert_eq!(build.arguments.join(" "), "--secret id=pip,env=PIP /shop");

    let deployed = [(service.unit.to_string(), service.file.clone())].into();
    let refusals = stack_of(Known { deployed, ..Known::default() }, &files).notes.refusals;
    assert!(refusals.first().unwrap().text.contains("give `--build` again"), "{refusals:?}");
}

#[test]
fn labels_of_traefik_become_a_route_with_its_guards() {
    let hash = format!("$$2y$$05$${}", "a".repeat(53));
    let labels = [
        "routers.plain.rule=Host(`a.example`)",
        "routers.plain.entrypoints=web",
        "routers.plain.middlewares=secure",
        "routers.a.rule=Host(`a.example`) && PathPrefix(`/x`)",
        "routers.a.middlewares=office@docker,login",
        "middlewares.secure.redirectscheme.scheme=https",
        "middlewares.office.ipAllowList.sourceRange=10.0.0.0/8",
        &format!("middlewares.login.basicauth.users=ada:{hash}"),
        "services.a.loadbalancer.server.port=3000",
    ];
    let labels = labels.map(|label| format!("    - traefik.http.{label}\n")).concat();
    let stack = stack_of(
        Request::default(),
        &[("c.yaml", &format!("services:\n  a:\n    image: a\n    labels:\n{labels}"))],
    );
    has_all(&texts(&stack)[0], &["Route=Host(`a.example`) && PathPrefix(`/x`)\n"]);
    let Service { unit, file, .. } = &stack.services[0];
    let options = ServiceOptions::read(unit, file).unwrap().unwrap();
    assert_eq!(
        (options.port, options.frontend.allow.len(), options.frontend.logins.len()),
        (Some(3000), 1, 1)
    );
}

#[test]
fn refusal_names_its_line_and_key() {
    let router =
        "labels: {traefik.http.routers.a.rule: Host(`a`), traefik.http.routers.a.middlewares: m";
    for (keys, expected) in [
        ("extends: b", "services.a.extends: `/shop/c.yaml` has no service `b`"),
        ("user: ${U:?name one}", "services.a.user: the variable `U` is required: name one"),
        ("depends_on: [a]", "services.a.depends_on: the services wait in a cycle: a, a"),
        ("depends_on: [x]", "services.a.depends_on: the service `x` does not exist"),
        ("deploy: {update_config: {parallelism: [1]}}", "parallelism: it must be a text"),
        ("deploy: {update_config: {delay: 2h}}", "delay: it must be at most `1h`"),
        ("x-service: {Allow: []}", "services.a.x-service.Allow: it has no value"),
        ("volumes: ['/srv/a b:/a']", "the path of data is absolute"),
        (
            &format!("{router}}}\n    x-service: {{Route: Host(`a`), Port: 1}}"),
            "`Route` replaces these middlewares",
        ),
        (
            "labels: [traefik.http.routers.a.rule=Path(`/a`), traefik.http.routers.a.service=noop@internal]",
            "noop@internal",
        ),
        (
            "labels: [traefik.http.middlewares.m.compress=1]\n  '0': {image: a, labels: [traefik.http.middlewares.m.retry=1]}",
            "in another way",
        ),
        ("ports: [http]", "services.a.ports: a port is written like"),
        ("volumes: [v:/v]", "services.a.volumes: `volumes` at the top has no `v`"),
        ("env_file: .env.local", "services.a.env_file: there is no file `.env.local`"),
        ("command: echo 'a", "services.a.command: a quote is not closed"),
        ("ports: !vault []", "the tag `!vault` is not supported"),
        ("ports: [!reset 80]", "the tag `!reset` must follow a key"),
        ("network_mode: service:b", "services.a.network_mode: it must be"),
        (&format!("{router}}}"), "no label of this stack defines the middleware `m`"),
        (
            &format!("{router}, traefik.http.middlewares.m.forwardauth.address: x}}"),
            "nothing like Traefik's `forwardauth.address`",
        ),
    ] {
        let stack = stack_of(
            Request::default(),
            &[("c.yaml", &format!("services:\n  a:\n    image: a\n    {keys}\n"))],
        );
        let all: Vec<_> = stack.notes.refusals.iter().map(Note::to_string).collect();
        assert!(
            all.len() == 1 && all[0].starts_with("/shop/c.yaml:4: ") && all[0].contains(expected),
            "{keys}: {all:?}"
        );
        assert!(stack.services.is_empty());
    }
    let included = stack_of(Request::default(), &[("c.yaml", "include: [a.yaml]")]).notes.refusals;
    assert!(included.iter().map(|note| (note.line, &*note.key)).eq([(1, "include")]));
}

#[test]
fn what_is_named_twice_counts_once_and_a_cut_password_is_told() {
    let text = "services:\n  a: {build: ., env_file: e, ports: [80:80, 80:80], volumes: [/srv/a:/x, /srv/b:/x]}\n  b: {image: shop-a}";
    let request = Request { registry: Some("r".to_owned()), ..Request::default() };
    let stack = stack_of(request, &[("c.yaml", text), ("e", "\nA='$x'\n\nexport\tB=ab$hidden\n")]);
    has_all(&texts(&stack)[0], &["-e B=ab -p 80:80 -v /srv/b:/x r/shop-a\n"]);
    has_all(&texts(&stack)[1], &[" r/shop-a\n"]);
    let said: Vec<_> = stack.notes.warnings.iter().map(Note::to_string).collect();
    assert!(
        said.len() == 3
            && said[2].starts_with("/shop/e:4: a variable")
            && !said[2].contains("hidden"),
        "{said:?}"
    );
}

#[test]
fn large_files_are_compressed_up_to_a_limit() {
    let of = |content: &str| {
        let text = "services: {a: {image: a, volumes: ['./f:/f:ro']}}";
        stack_of(Request::default(), &[("c.yaml", text), ("f", content)])
    };
    has_all(&texts(&of("small"))[0], &["tar -xC"]);
    has_all(&texts(&of(&"large".repeat(200_000)))[0], &["tar -xzC"]);
    let random = base::random::Random::seeded(1);
    let noise: Vec<_> = (0..30_000).map(|_| random.below(u64::MAX).to_string()).collect();
    for content in [noise.concat(), "x".repeat(FILE_BYTES_MAX)] {
        assert!(of(&content).notes.refusals.iter().any(|note| note.text.contains("at most 1 MiB")));
    }
}
