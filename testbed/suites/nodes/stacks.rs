//! A Compose file with data, under real Docker and flannel, in a cluster of `corebox cluster new`.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::random::Random;
use base::shell::quoted;
use testbed::cluster::{Cluster, Kind};
use testbed::net::Net;
use testbed::nodes::Node;
use testbed::operator::{Operator, with_agent};
use testbed::process::Lifetime;
use testbed::progress::{Steps, say};
use testbed::registry;

use super::{BOOT, manual, notifications};

const ALL: [u8; 2] = [1, 2];
const SOON: Duration = Duration::from_secs(45);
const RECORD: &str = "the record";

/// The operator, with the lab's ssh key in an agent.
struct Desk {
    operator: Operator,
}

impl Desk {
    fn run(&self, script: &str) -> String {
        self.operator.run(&with_agent(script)).unwrap()
    }

    /// Runs the blocks of a page that have this mark.
    fn page(&self, page: &str, mark: &str) {
        for block in manual::blocks(page, mark) {
            block.check(page, &self.run(&block.script)).unwrap();
        }
    }

    fn has_record(&self) {
        assert_eq!(self.operator.until(&read("record"), SOON).unwrap().trim(), RECORD);
    }
}

/// Returns the command that reads a file of the store, through vulcand and the web server.
fn read(file: &str) -> String {
    format!(
        "curl -sSf -m 20 -H 'Host: app.example' http://{}:8181/cgi-bin/ask?{file} | grep .",
        Net::address(1)
    )
}

fn boot(cluster: &mut Cluster) -> Desk {
    cluster.start_registry().unwrap();
    let operator = Operator::found(cluster, &ALL[..1]).unwrap();
    let docker = registry::write_files();
    for (number, kind) in ALL.into_iter().zip(["member", "worker"]) {
        let node = Node::create(cluster.lab(), number, &(operator.config(kind).unwrap() + &docker))
            .unwrap();
        cluster.add_machine(Box::new(node.with_docker().unwrap())).unwrap();
    }
    cluster.fleet_ready(1, &ALL, BOOT).unwrap();
    for ssh in ALL.map(|number| cluster.machine(number).ssh()) {
        ssh.start_docker(BOOT).unwrap();
    }
    Desk { operator }
}

#[test]
fn record_survives_deploys_a_failed_migration_a_move_and_destroy() {
    let steps = Steps::default();
    let mut cluster = Cluster::empty(Kind::Containers, Lifetime::Owned).unwrap();
    let desk = steps.step("a member and a worker boot, with Docker", || boot(&mut cluster));
    steps.step("stacks.md", || desk.page("stacks.md", "operator"));
    steps.step("the store takes a record, and its password is in no unit", || {
        desk.run(&format!("echo {RECORD} | fleetctl exec db.app -- sh -c 'cat > /data/record'"));
        desk.has_record();
        assert_eq!(desk.run("fleetctl exec db.app -- sh -c 'echo $PASSWORD'"), "open-sesame\n");
        assert!(!desk.run("fleetctl cat db.app@.service").contains("sesame"));
    });
    steps.step("a command waits while its container is paused", || {
        let file = "/sys/fs/cgroup/*/docker-$(sudo docker inspect -f {{.Id}} db.app-1).scope/cgroup.freeze";
        // The thaw waits for the command's own wait.
        let thaw = r#"until pgrep -f "seq 120[0]" || [ $SECONDS = 30 ]; do sleep 0.1; done; echo 0 > $0"#;
        desk.run(&format!(
            "fleetctl ssh db.app@1 {}; fleetctl exec db.app -- sh -c true",
            quoted(&format!(
                "file=$(echo {file}); echo 1 | sudo tee $file; sudo setsid -f bash -c '{thaw}' $file > /dev/null 2>&1"
            ))
        ));
    });
    steps.step("a deploy of the web server loses no request", || deploy_under_load(&desk));
    steps.step("a failed migration, a wrong tag and a taken port change nothing", || {
        for (change, why) in [
            ("s/echo migrated/exit 3;/; s/\\[TITLE\\]/[]/", "of app has failed: migrate.app@"),
            ("s|coreos/example|&:none|", "cannot be pulled"),
            ("s/environment: .PASSWORD./ports: [8181:80]/", "port 8181 of db is taken"),
        ] {
            let deploy = format!(
                "sed '{change}' app/compose.yaml > app/bad.yaml; fleetctl deploy app/bad.yaml"
            );
            let said = desk.operator.refused(&deploy).unwrap();
            assert!(said.contains(why), "{said}");
        }
        assert_eq!(desk.run(&read("log")), "migrated\n");
    });
    steps.step("another stack has its own store, and gets any value unchanged", || {
        other_stack(&desk);
    });
    steps.step("a build is pushed to a private registry, and both machines pull it", || {
        private_build(&cluster, &desk);
    });
    steps.step("a version is one image, and its VOLUME outlasts all but its removal", || {
        image_with_a_volume(&cluster, &desk);
    });
    steps.step("daily-work.md", || {
        desk.page("daily-work.md", "daily");
        desk.run("fleetctl data forget --yes notes_data; FLEETCTL_ENDPOINT=x:1 corebox --context shop ps app | grep db.app");
    });
    steps.step("releases.md", || desk.page("releases.md", "daily"));
    steps.step("history.md and images.md", || {
        desk.page("history.md", "history");
        desk.page("images.md", "history");
        desk.run("corebox destroy --yes blog");
    });
    steps.step("a webhook gets a test", || {
        notifications::set_up(&desk.operator, cluster.machine(1).ssh());
    });
    steps.step("data.md", || {
        desk.page("data.md", "operator");
        desk.has_record();
    });
    steps.step("a backup, a restore and a move of the manual", || {
        desk.run("fleetctl list-machines --no-legend --full --fields machine | xargs -n 1 fleetctl undrain");
        desk.page("data-backups.md", "data");
        desk.page("data.md", "data");
        desk.has_record();
        assert_eq!(desk.run(&read("log")), "migrated\n");
        // No setting has asked for this.
        desk.run("etcdctl get /_corebox/backups/catalogs/app | grep '\"every\":86400'");
    });
    steps.step("after a restore of the store to a time before a move, the owner chooses", || {
        restore_before_a_move(&cluster, &desk);
    });
    steps.step("a machine imports data for itself, into a mount point that must have room", || {
        let script = "set -e; mkdir seed; seq 200000 > seed/file; id=$(cat /etc/machine-id)
            sudo mkdir -p /srv/disk; sudo mount -t tmpfs -o size=2M none /srv/disk
            tar -C seed -cz . | fleetctl data import --yes /srv/disk --machine $id
            if tar -C seed -c . | fleetctl data import --yes /srv/disk; then exit 1; fi
            fleetctl data export /srv/disk | tar -xO ./file | cmp - seed/file";
        cluster.machine(1).ssh().run(script).unwrap();
    });
    steps.step("the stack is destroyed, and deployed again", || {
        desk.run("fleetctl destroy app/compose.yaml && ! fleetctl secret list | grep ^app && fleetctl deploy app/compose.yaml");
        desk.has_record();
    });
}

/// Both tags have Debian's PostgreSQL, so the upgrade is one of the steps, and none of the format.
#[test]
fn staging_gets_the_data_of_production_and_a_preview_ends() {
    let steps = Steps::default();
    let mut cluster = Cluster::empty(Kind::Containers, Lifetime::Owned).unwrap();
    let desk = steps.step("a member and a worker boot, with Docker", || boot(&mut cluster));
    for tag in ["16", "17"] {
        registry::push_postgres_as(cluster.lab(), ("library/postgres", tag)).unwrap();
    }

    // The worker has to read the backup of another stack.
    desk.run("corebox drain node1");
    steps.step("staging.md", || desk.page("staging.md", "operator"));
    steps.step("the preview ends with its data and its variables", || {
        desk.run("cd app; corebox deploy --name app-pr-7 --expires 1s");
        let left = "{ corebox ps --all; corebox data list --all; corebox secret list; } > left";
        let gone = format!(
            "{left} && grep app-staging left && ! grep 'app-pr-7\\|corebox-env.*-pr-' left"
        );
        desk.operator.until(&gone, BOOT).unwrap();

        let volumes = cluster.machine(2).ssh().run("docker volume ls").unwrap();
        assert!(volumes.contains("app-staging_") && !volumes.contains("app-pr-7"), "{volumes}");
    });
}

/// The member is also the developer's computer, since it has Docker.
fn private_build(cluster: &Cluster, desk: &Desk) {
    let _registry = registry::start_private(cluster.lab()).unwrap();
    let (ssh, host) = (cluster.machine(1).ssh(), registry::private());
    let files = format!(
        "mkdir own; printf 'FROM {}\\nCOPY index.html /www/\\n' > own/Dockerfile; echo built here > own/index.html
        echo 'services: {{site: {{build: ., deploy: {{mode: global}}, x-service: {{HealthyAfter: 0}}}}}}' > own/compose.yaml",
        registry::IMAGE
    );
    ssh.run(&files).unwrap();
    let deploy = format!("fleetctl deploy --registry {host}/team own/compose.yaml");
    for (hint, login) in [
        (
            "needs a login of docker",
            format!("echo pw | docker login -u ann --password-stdin {host}"),
        ),
        ("cannot be pulled", format!("echo pw | fleetctl login -u ann {host}")),
    ] {
        let said = ssh.attempt(&deploy, BOOT).unwrap();
        assert!(!said.status.success() && said.stderr.contains(hint), "{said:?}");
        ssh.run(&login).unwrap();
    }
    ssh.run_within(&deploy, BOOT).unwrap();
    assert!(desk.run("fleetctl cat site.own.service").contains("@sha256:"));
    let page = "docker exec $(docker ps -qf name=site.own) cat /www/index.html";
    assert_eq!(cluster.machine(2).ssh().run(page).unwrap(), "built here\n");
    ssh.run_within("fleetctl destroy own/compose.yaml", BOOT).unwrap();
}

/// The member builds the images, and pushes them to the lab's registry under one tag.
fn image_with_a_volume(cluster: &Cluster, desk: &Desk) {
    let image = format!("{}:5000/keeps", Net::host());
    let push = |word: &str| {
        let recipe = format!("FROM {}\\nVOLUME /state\\nENV WORD={word}\\n", registry::IMAGE);
        let script =
            format!("printf '{recipe}' | docker build -qt {image} - && docker push {image}");
        cluster.machine(1).ssh().run_within(&script, BOOT).unwrap();
    };
    let has = |word: &str| {
        let ask = with_agent("fleetctl exec db.keeps -- sh -c 'echo $WORD $(cat /state/record)'");
        assert_eq!(desk.operator.until(&ask, SOON).unwrap(), format!("{word} {RECORD}\n"));
    };

    push("one");
    desk.run(&format!(
        "echo 'name: keeps\nservices: {{db: {{image: \"{image}\", x-service: {{HealthyAfter: 0}}}}}}' > keeps.yaml
        fleetctl deploy keeps.yaml; echo {RECORD} | fleetctl exec db.keeps -- sh -c 'cat > /state/record'"
    ));
    push("two");
    desk.run("fleetctl data export $(fleetctl data list | grep -o '^keeps[^ ]*') > keeps.tar");
    has("one");
    desk.run("fleetctl deploy --pull keeps.yaml");
    has("two");
    desk.run("fleetctl rollback db.keeps");
    has("one");

    // systemd restarts the unit, and Docker would create the volume anew.
    let remove = "sudo docker rm -f db.keeps-1 && sudo docker volume rm $(sudo docker volume ls -qf name=keeps)";
    desk.run(&format!("fleetctl ssh db.keeps@1 '{remove}'"));
    let waits = "fleetctl journal db.keeps@1 | grep 'Waiting: the data .* is missing' \
                 && { corebox status || true; } | grep 'is missing; .*`corebox data restore'";
    desk.operator.until(&with_agent(waits), SOON).unwrap();
    desk.run(
        "fleetctl data import --yes $(fleetctl data list | grep -o '^keeps[^ ]*') < keeps.tar",
    );
    has("one");
    desk.run("fleetctl destroy keeps.yaml");
}

/// The old copy is on the member that recovers, whose fleetd hardly notices an outage.
fn restore_before_a_move(cluster: &Cluster, desk: &Desk) {
    let [member, worker] = ALL.map(|number| cluster.machine(number).ssh());
    let [old, new] = [&member, &worker].map(|ssh| ssh.run("head -c 8 /etc/machine-id").unwrap());
    desk.run(&format!("fleetctl undrain {old}; fleetctl undrain {new}"));
    let import = |id: &str| {
        desk.run(&format!("fleetctl data import --yes app_data --machine {id} < app_data.tar"));
        desk.has_record();
    };

    import(&old);
    member.run("ETCDCTL_API=3 etcdctl snapshot save /var/tmp/before.db").unwrap();
    import(&new);
    member.run("sudo corebox cluster recover --yes --from /var/tmp/before.db").unwrap();

    let choice = format!("corebox data use app_data --machine {new}");
    let waits = format!(
        "fleetctl list-units | grep '^db.app@1.*{old}.*inactive' && fleetctl why --lines 0 db.app@1 | grep '{choice}'"
    );
    desk.operator.until(&with_agent(&waits), SOON).unwrap();
    desk.run(&format!("{choice} --yes"));
    desk.has_record();
}

fn deploy_under_load(desk: &Desk) {
    let is_over = AtomicBool::new(false);
    let batch = format!("for _ in {{1..10}}; do {}; done", read("record"));
    std::thread::scope(|threads| {
        let load = threads.spawn(|| {
            let batches = std::iter::repeat_with(|| desk.operator.run(&batch).unwrap());
            batches.take_while(|_| !is_over.load(Ordering::Relaxed)).count()
        });
        let said =
            desk.operator.run("sed -i s/one/two/ app/.env && fleetctl deploy app/compose.yaml");
        is_over.store(true, Ordering::Relaxed);
        assert!(said.unwrap().contains("web.app@.service runs version 2"));
        say(&format!("  {} requests", load.join().unwrap() * 10));
    });
}

/// Seeded values go through systemd and Docker: as arguments and variables, in the unit and from secrets, and into a check.
fn other_stack(desk: &Desk) {
    let parts = [
        "$", "%", "%i", "${A}", "\"", "'", "\\", "\n", "\t", " ", ";", "#", "é", "\u{2028}", "a",
        "`", "-",
    ];
    let random = Random::seeded(1);
    let part = || parts[usize::try_from(random.below(parts.len() as u64)).unwrap()];
    let values: Vec<String> =
        (0..40).map(|_| (0..random.between(1, 5)).map(|_| part()).collect()).collect();
    let escaped = |value: &String| value.replace('$', "$$");
    let (mut environment, mut shell, mut names) =
        (serde_json::Map::new(), String::new(), String::new());
    for (number, value) in values.iter().enumerate() {
        environment.extend([
            (format!("U{number}"), escaped(value).into()),
            (format!("S{number}"), None::<bool>.into()),
        ]);
        _ = writeln!(shell, "export S{number}={}", quoted(value));
        _ = write!(names, r#" "$$U{number}" "$$S{number}""#);
    }
    let print = format!(r#"printf '%s\0' "$$@" {names} > /data/got; exec httpd -f -h /data"#);
    let command: Vec<_> = ["sh".into(), "-c".into(), print, "sh".into()]
        .into_iter()
        .chain(values.iter().map(escaped))
        .chain((0..values.len()).map(|number| format!("${{S{number}}}")))
        .collect();
    let check = format!(
        "[ \"$$U0\" = {} ] && [ \"$$U1\" = {} ] && grep ${{WORD}} /data/first\n",
        escaped(&quoted(&values[0])),
        escaped(&quoted(&values[1]))
    );
    let file = serde_json::json!({"name": "other", "services": {
        "db": {"image": registry::IMAGE, "command": command, "environment": environment, "volumes": ["./seed:/data"], "ports": ["8080:80"],
               "healthcheck": {"test": check}, "x-service": {"HealthyAfter": "0"}},
        "ask": {"image": registry::IMAGE, "secrets": ["key"], "user": "7", "x-service": {"HealthyAfter": "0", "StopAfter": "0"}},
    }, "secrets": {"key": {"file": "seed/first"}}});
    std::fs::write(desk.operator.home.join("other.yaml"), file.to_string()).unwrap();
    desk.run(&format!("{shell}mkdir seed; echo seeded > seed/first; chmod 600 seed/first; seq 40000 > seed/large
        WORD=seeded fleetctl deploy other.yaml
        fleetctl cat db.other@.service > unit; ! {{ cat unit; sed -n 's/^StandardInputData=//p' unit | base64 -d | gzip -dcf; }} | grep -a seeded"));
    let ask =
        "fleetctl exec ask.other -- sh -c 'cat /run/secrets/key && wget -qO- db/first db/got'";
    let got = desk.operator.until(&with_agent(ask), SOON).unwrap();
    let variables = values.iter().flat_map(|value| [value, value]);
    let expected: Vec<_> =
        values.iter().chain(&values).chain(variables).map(String::as_str).chain([""]).collect();
    assert_eq!(got, format!("seeded\nseeded\n{}", expected.join("\0")));
    desk.run("fleetctl destroy other.yaml");
}
