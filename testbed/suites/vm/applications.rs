//! A code host and a blog with their databases, from Compose files and by HTTPS. A record that is written through each
//! survives what an operator does to it.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use testbed::acme::Site;
use testbed::cluster::Kind;
use testbed::error::chain;
use testbed::net::Net;
use testbed::nodes::Node;
use testbed::operator::with_agent;
use testbed::process::Program;
use testbed::progress::{Steps, say};
use testbed::vm::{Spec, Vm};
use testbed::{inputs, registry, wait};

use super::rolling::runs;
use super::updates::{Server, UPDATE, server_url, version};
use super::{BOOT, THREE, docker, manual, ready};

/// Timeout for a command of the operator. A first deploy pulls all images.
const COMMAND: Duration = Duration::from_mins(30);
const RECORD: &str = "the-record";

/// Stack in `testbed/inputs/applications`. Its scripts have the function `ask PATH ARGUMENTS…`.
struct Application {
    name: &'static str,
    /// Script that writes `$RECORD`.
    write: &'static str,
    /// Path of a page that shows it.
    page: &'static str,
    /// `false` if its only web server has files, and so stops before its next version starts.
    has_spare: bool,
}

const APPLICATIONS: [Application; 2] = [
    Application {
        name: "gitea",
        write: r#"fleetctl exec web.gitea -- gitea admin user create --username ann --email ann@gitea.example --access-token \
            --password open-sesame --must-change-password=false > created
        ask /api/v1/user/repos -H "Authorization: token $(grep -o '[0-9a-f]\{40\}' created)" -d name=$RECORD"#,
        page: "/api/v1/users/ann/repos",
        has_spare: false,
    },
    Application {
        name: "wordpress",
        write: r#"ask '/wp-admin/install.php?step=2' -d 'weblog_title=Blog&user_name=ann&admin_email=ann@wordpress.example' \
            -d 'admin_password=open-sesame&admin_password2=open-sesame' | grep Success
        post="<struct><member><name>post_title</name><value>$RECORD</value></member>
            <member><name>post_status</name><value>publish</value></member></struct>"
        ask /xmlrpc.php -d "<methodCall><methodName>wp.newPost</methodName><params>
            $(printf '<param><value>%s</value></param>' 1 ann open-sesame "$post")</params></methodCall>""#,
        page: "/?rest_route=/wp/v2/posts",
        has_spare: true,
    },
];

/// The guide leads Gitea through an update of its machines.
#[test]
fn soak_applications_wordpress_keeps_its_record_on_machines() {
    let steps = Steps::default();
    let (mut site, config) = begin(Kind::Vms);
    let server = steps.step("two versions are published", || Server::start(&site.cluster));
    // The config ends in the section `update`.
    let more = format!("    group: lab\n    server: '{}'\n  etcd2:\n  fleet:\n", server_url());
    let config = inputs::with_long_timeouts(&(config + &more));
    steps.step("three machines boot", || {
        for number in THREE {
            let vm = Vm::create(site.cluster.lab(), Spec::large(number, &config)).unwrap();
            site.cluster.add_machine(Box::new(vm)).unwrap();
        }
        ready(&site.cluster, &THREE);
        docker::on_each(&site.cluster, |ssh| {
            ssh.run_within("systemctl is-system-running --wait; docker ps", BOOT).unwrap();
        });
    });
    Stack { site: &site, application: &APPLICATIONS[1] }.lives(&steps, Some(&server));
}

/// Both without the update, in a tenth of the time.
#[test]
fn soak_applications_keep_their_records_on_nodes() {
    let steps = Steps::default();
    let (mut site, config) = begin(Kind::Containers);
    steps.step("three nodes boot", || {
        for number in THREE {
            let node = Node::create(site.cluster.lab(), number, &config).unwrap();
            site.cluster.add_machine(Box::new(node.with_docker().unwrap())).unwrap();
        }
        ready(&site.cluster, &THREE);
        docker::on_each(&site.cluster, |ssh| ssh.start_docker(BOOT).unwrap());
    });
    for application in &APPLICATIONS {
        Stack { site: &site, application }.lives(&steps, None);
    }
}

/// Starts a CA and a registry. Returns the config of the machines too.
fn begin(kind: Kind) -> (Site, String) {
    let (mut site, config) = Site::without_machines(kind, 86_400).unwrap();
    site.cluster.start_registry().unwrap();
    registry::push_applications(site.cluster.lab()).unwrap();
    let stacks = concat!(env!("CARGO_MANIFEST_DIR"), "/inputs/applications");
    site.operator.run(&format!("cp -r '{stacks}'/* .")).unwrap();
    let docker = registry::daemon_json();
    let docker = format!("  - {{path: /etc/docker/daemon.json, content: '{docker}'}}\ncoreos:\n");
    (site, config.replacen("coreos:\n", &docker, 1))
}

struct Stack<'a> {
    site: &'a Site,
    application: &'a Application,
}

impl Stack<'_> {
    fn lives(&self, steps: &Steps, server: Option<&Server>) {
        let Application { name, write, .. } = self.application;
        let step = |what: &str, work: &dyn Fn()| {
            steps.step(&format!("{name}: {what}"), || {
                work();
                self.until(&self.read());
            });
        };
        step("it is deployed, and takes a record by HTTPS", &|| {
            self.run("echo 'PASSWORD=open sesame' > .env; fleetctl deploy compose.yaml");
            self.until("ask / --head --no-fail");
            self.run(write);
        });
        let failures = OnceLock::new();
        step("a deploy under load", &|| drop(failures.set(self.deploy_under_load())));
        step("a migration fails, and the next version does not start", &|| {
            let said = self
                .run("! MIGRATION=--nonsense\\ here RELEASE=3 fleetctl deploy compose.yaml 2>&1");
            assert!(said.contains(&format!("has failed: migrate.{name}@")), "{said}");
            assert_eq!(
                self.run(&format!("fleetctl exec web.{name} -- sh -c 'echo $RELEASE'")),
                "2\n"
            );
        });
        if let Some(server) = server {
            step("the database's machine updates", &|| self.update(server));
        }
        if *name == "gitea" {
            step("data-backups.md: a timer dumps the database", &|| self.dump());
        }
        step("the database moves", &|| self.move_database());
        step("it is destroyed, and deployed again", &|| {
            self.run("fleetctl destroy compose.yaml && fleetctl deploy compose.yaml");
        });
        self.run("fleetctl destroy compose.yaml");
        // Judged last, since a run takes most of an hour.
        assert_eq!(failures.get(), Some(&Vec::new()));
    }

    /// Returns the failures of requests that should have been served.
    fn deploy_under_load(&self) -> Vec<String> {
        let (is_over, read) = (AtomicBool::new(false), self.program(&self.read()));
        let answers: Vec<_> = std::thread::scope(|threads| {
            let load = threads.spawn(|| {
                let answers = std::iter::repeat_with(|| read.clone().run(COMMAND));
                answers.take_while(|_| !is_over.load(Ordering::Relaxed)).collect()
            });
            let deploy =
                self.program("echo RELEASE=2 >> .env; fleetctl deploy compose.yaml").run(COMMAND);
            is_over.store(true, Ordering::Relaxed);
            assert!(deploy.unwrap().contains("runs version 2"));
            load.join().unwrap()
        });
        let failures: Vec<_> = answers.iter().filter_map(|answer| answer.as_ref().err()).collect();
        say(&format!("  {} of {} requests have failed", failures.len(), answers.len()));
        assert!(failures.len() < answers.len());
        let failures = failures.into_iter().map(|failure| chain(failure));
        failures.filter(|why| self.application.has_spare || !why.contains("error: 503")).collect()
    }

    /// Gives the database's machine the other version. locksmithd restarts it.
    fn update(&self, Server { versions, .. }: &Server) {
        let home = self.home();
        let ssh = self.site.cluster.machine(home).ssh();
        let running = version(ssh);
        let other = versions.iter().find(|version| **version != running).unwrap();
        ssh.run_within(&format!("sudo update_engine_client update --to {other}"), UPDATE).unwrap();
        runs(&self.site.cluster, home, other);
        ready(&self.site.cluster, &THREE);
        assert_eq!(self.home(), home);
    }

    fn dump(&self) {
        let changes = [
            ("shop_data", "gitea_db"),
            ("shop", "gitea"),
            ("-U postgres", "-U gitea"),
            ("OnCalendar=03:00", "OnActiveSec=1\nAccuracySec=1"),
        ];
        let script = manual::blocks("data-backups.md", "postgres").remove(0).script;
        self.run(&changes.iter().fold(script, |script, (old, new)| script.replace(old, new)));
        let ssh = self.site.cluster.machine(self.home()).ssh();
        wait::until("the dump", BOOT, || {
            ssh.root(&format!("grep -q {RECORD} /var/backups/gitea-*.sql"))
        })
        .unwrap();
    }

    fn move_database(&self) {
        let (data, old) = (format!("{}_db", self.application.name), self.home());
        let new = old % 3 + 1;
        let id = &ready(&self.site.cluster, &THREE)[&new];
        self.run(&format!("fleetctl data export {data} > db.tar && fleetctl data import --yes {data} --machine {id} < db.tar"));
        // Only the copy is left. The import may have stopped the unit while Docker was creating its container.
        let never_run = format!("docker ps -aq -f volume={data} -f status=created");
        let remove = format!("{never_run} | xargs -r docker rm && docker volume rm {data}");
        self.site.cluster.machine(old).ssh().run_within(&remove, BOOT).unwrap();
        assert_eq!(self.home(), new);
    }

    /// Returns the number of the database's machine.
    fn home(&self) -> u8 {
        let line =
            self.until(&format!("fleetctl data list | grep '^{}_db.*/10'", self.application.name));
        THREE.into_iter().find(|number| line.contains(&Net::address(*number).to_string())).unwrap()
    }

    fn read(&self) -> String {
        format!("ask '{}' | grep -o $RECORD", self.application.page)
    }

    /// Returns a script that runs in the directory of the stack.
    fn program(&self, script: &str) -> Program {
        let (name, address) = (self.application.name, Net::address(THREE[0]));
        self.site.operator.program(&with_agent(&format!(
            "cd {name}; RECORD={RECORD}; export FLEETCTL_REQUEST_TIMEOUT=60 FLEETCTL_SSH_TIMEOUT=60
            ask() {{ curl -sSf -m 600 --cacert ~/root.pem --resolve {name}.example:443:{address} \"https://{name}.example$@\"; }}
            {script}"
        )))
    }

    fn run(&self, script: &str) -> String {
        self.program(script).run(COMMAND).unwrap()
    }

    fn until(&self, script: &str) -> String {
        wait::until(script, BOOT, || self.program(script).run(BOOT).map_err(|error| chain(&error)))
            .unwrap()
    }
}
