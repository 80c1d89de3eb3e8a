//! A project goes from its Dockerfile to a cluster, from a computer that has only Docker and a context.

use std::time::Instant;

use base::shell::quoted;
use testbed::hosting::{BOOT, Hosting};
use testbed::net::Net;
use testbed::progress::{Steps, say};
use testbed::{bucket, registry, wait};

use super::MEMBERS;

const WORKER: u8 = 4;
const LAPTOP: u8 = 5;
/// The only member of a second cluster.
const HEIR: u8 = 6;
const CHUNKS: &str = "/var/lib/corebox/backups/*/images";

struct Site(Hosting);

impl Site {
    /// `new` is the command that makes the cluster.
    fn found(mut hosting: Hosting, new: &str) -> Self {
        hosting.found(new, 3, 1).unwrap();
        hosting.add_laptop(LAPTOP).unwrap();

        let site = Self(hosting);
        let project = site.run(concat!(
            "tar -cC '",
            env!("CARGO_MANIFEST_DIR"),
            "/inputs' from-source | base64"
        ));
        let prepare = format!(
            "echo {} | base64 -d | tar -x; head -c 24M /dev/urandom > from-source/bulk",
            quoted(&project)
        );
        site.0.cluster.machine(LAPTOP).ssh().run(&prepare).unwrap();
        site
    }

    fn run(&self, script: &str) -> String {
        self.0.run(script).unwrap()
    }

    fn until(&self, script: &str) -> String {
        self.0.until(script).unwrap()
    }

    fn root(&self, number: u8, script: &str) -> String {
        self.0.root(number, script).unwrap()
    }

    fn until_root(&self, number: u8, script: &str) {
        wait::until(script, BOOT, || {
            self.0.root(number, script).map_err(|error| error.to_string())
        })
        .unwrap();
    }

    /// Runs a script in the project. The laptop cannot log in to any machine.
    fn develop(&self, script: &str) -> String {
        let script =
            format!("bash -euc {}", quoted(&format!("exec 2>&1; cd from-source; {script}")));
        let (began, said) = (
            Instant::now(),
            self.0.cluster.machine(LAPTOP).ssh().run_within(&script, BOOT).unwrap(),
        );
        let telling = said.lines().filter(|line| {
            !line.starts_with([' ', 'S']) && !line.starts_with("DEPRECATED")
                || line.starts_with("Sent")
        });
        telling.filter(|line| !line.is_empty()).for_each(|line| say(&format!("  {line}")));
        say(&format!("  {:.1?}", began.elapsed()));
        said
    }

    fn refused(&self, script: &str, why: &str) -> String {
        let said = self.develop(&format!("if {script}; then false; fi"));
        assert!(said.contains(why), "{said}");
        said
    }

    fn deploy(&self, page: &str) -> String {
        self.develop(&format!("echo {page} > page; corebox deploy"))
    }

    fn serves(&self, through: u8, page: &str) {
        let url = format!("http://{}:8181/page", Net::address(through));
        self.until(&format!("curl -sSf -m 5 -H 'Host: app.example' {url} | grep -x {page}"));
    }

    /// Returns the digest of a service's image.
    fn image_of(&self, service: &str) -> String {
        self.run(&format!("fleetctl cat {service}.app | grep -o '@sha256:[0-9a-f]*' | cut -d: -f2"))
            .trim()
            .to_owned()
    }

    fn has(&self, member: u8, image: &str) -> bool {
        self.0.root(member, &format!("test -e {CHUNKS}/{image}")).is_ok()
    }

    /// Lets a container of `web` write to its log.
    fn log(&self, command: &str) {
        let script = quoted(&format!("{command} > /www/said"));
        self.run(&format!("corebox exec -T web.app sh -c {script} < /dev/null"));
    }
}

#[test]
fn project_runs_from_its_dockerfile_and_its_logs_need_no_ssh() {
    let steps = Steps::default();
    let mut site = steps.step("three members, a worker and a laptop boot", || {
        Site::found(Hosting::empty().unwrap(), "corebox cluster new shop")
    });

    steps.step("only what the cluster lacks is sent", || {
        assert_eq!(site.deploy("one").matches("Sent 2").count(), 1);
        assert!(MEMBERS.iter().filter(|it| site.has(**it, &site.image_of("web"))).count() >= 2);
        assert!(!site.deploy("one").contains("Sent "));
        let said = site.deploy("two");
        assert!(said.contains("Sent 1.") && said.contains(" KiB for"), "{said}");
        site.serves(1, "two");
    });
    steps.step("a bug is in the logs, and is rolled back", || {
        site.refused("echo bug > page; corebox deploy web", "  | serving bug <script>\\u{1b}[2J");
        let said = site.develop("corebox logs web | grep -o 'serving [a-z]*' | uniq | xargs");
        assert!(said.starts_with("serving one serving two serving bug"), "{said}");
        assert_eq!(site.develop("corebox logs --tail 3 --output json").lines().count(), 3);

        site.develop("corebox rollback web 1");
        site.serves(1, "one");
    });
    steps.step("a bad build changes nothing", || {
        site.refused("printf 'FROM scratch\\nCOPY missing /' > Bad; sed 's/build: ./build: {dockerfile: Bad}/' compose.yaml > bad.yaml; corebox deploy bad.yaml", "`docker build` has failed");
        site.refused("printf 'FROM scratch\\nCOPY page /' > Bad; sed -i 's/  web:/&\\n    platform: linux\\/arm64/' bad.yaml; corebox deploy bad.yaml", "it is for arm64, which no machine has");
        site.develop("mkdir /tmp/other; echo '/usr/bin/docker \"$@\" | sed s,linux/amd64,linux/arm64,' | sed '1i #!/bin/sh' > /tmp/other/docker; chmod +x /tmp/other/docker");
        site.refused("PATH=/tmp/other:$PATH corebox deploy", "is for linux/arm64, and not for linux/amd64");
        site.refused("XDG_CONFIG_HOME=/tmp corebox cluster new own --members 192.0.2.1 --ssh-key ~/.ssh/authorized_keys; corebox deploy", "whose secret could get into the image");
        site.develop("rm -r own");
    });
    steps.step("Podman keeps the health check of a Dockerfile", || podman(&site));
    steps.step("a one-off command has the image, and is listed", || {
        site.run("corebox run --entrypoint /missing web.app < /dev/null || [ $? = 127 ]");
        site.run(
            "corebox run --entrypoint sh web.app -c 'echo begun; busybox sleep 600' < /dev/null |
                { read; corebox destroy $(corebox ps app | awk '/one-off command/ {print $1}' | grep .); }",
        );
    });
    steps.step("only those who may read logs do", || readers(&site));
    steps.step("a CI job builds and deploys with the role for that", || ci_job(&site));
    steps.step("among many units, a context asks a member", || crowd(&site));
    steps.step("a worker pulls only its own images", || doors(&site));
    steps.step("a machine is lost while the laptop is off", || {
        site.0.cluster.remove(LAPTOP);
        site.run("corebox scale web.app 1; corebox drain node3; corebox drain node4");
        for number in [3, WORKER] {
            site.root(number, "docker images -qa | xargs -r docker rmi -f");
        }
        site.run("corebox undrain node4; corebox drain node2");
        site.0.cluster.remove(1);
        site.until("corebox ps web.app | grep 'node4.*healthy'");
        site.serves(2, "one");
        site.until(
            "corebox logs app 2>&1 | grep 'node1 is lost; only a copy of its last hour is left'",
        );
        site.until("corebox ps --context ci web.app | grep 'node4.*healthy'");
    });
}

/// The operator builds with Podman, which also has the name `docker`. Its files are in memory, and end with the namespace.
fn podman(site: &Site) {
    let registry = registry::public();
    let script = format!(
        r#"for path in /run /dev/shm /var/lib /var/tmp; do mount -t tmpfs tmpfs $path; done
        cd /run; PATH=/run:$PATH; ln -s /usr/bin/podman docker
        printf '%s\n' '[[registry]]' 'location = "{registry}"' 'insecure = true' > registries.conf
        export STORAGE_DRIVER=vfs CONTAINERS_REGISTRIES_CONF=/run/registries.conf

        mkdir checked; cd checked
        echo 'services: {{web: {{build: ., x-service: {{HealthyAfter: 0}}}}}}' > compose.yaml
        printf '%s\n' 'FROM {registry}/{}' 'HEALTHCHECK --interval=1s CMD ["sh", "-c", "exit 0"]' > Dockerfile
        corebox deploy"#,
        registry::IMAGE
    );
    site.run(&format!("unshare --mount bash -euc {}", quoted(&script)));

    let image =
        site.run("fleetctl cat web.checked | grep -o -m 1 '127.0.0.1:2385/[^ ]*@sha256:[0-9a-f]*'");
    let image = image.lines().next().unwrap();
    let check = format!("docker image inspect -f '{{{{.Config.Healthcheck.Test}}}}' {image}");
    let mut checks = (1..=WORKER).filter_map(|number| site.0.root(number, &check).ok());
    assert_eq!(checks.next().as_deref().map(str::trim), Some("[CMD sh -c exit 0]"));
    site.run("corebox destroy checked --yes");
}

fn readers(site: &Site) {
    site.run(
        "for flags in 'plain' 'reader --logs'; do
            corebox access add --context shop $flags --role read-only | corebox context import ${flags% *}
        done; corebox context use shop; corebox access list | grep 'reader.*with logs'",
    );
    site.run("{ corebox logs --context plain web.app || true; } 2>&1 | grep 'may not read logs'");

    site.run(
        "(timeout 300 corebox logs --context reader -f --tail 1 app || echo exit $?) > followed 2>&1 &",
    );
    site.until("grep . followed");
    site.log("echo new line");
    site.until("grep 'new line' followed");
    site.run("corebox restart notes.app");
    site.until("grep 'notes.app@.* | serving' followed");

    // A client of one's own may ask for any unit.
    let machine = site.root(WORKER, "cat /etc/machine-id");
    let call = |number, name: &str, path: &str| {
        let request = format!(
            "GET /corebox/v1/{path} HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: a\r\n\r\n{{\"units\": [\"fleet.service\"]}}\n"
        );
        let client = format!(
            "openssl s_client -quiet -cert {name}.pem -key {name}-key.pem -connect {}:2379",
            Net::address(1)
        );
        site.root(number, &format!("cd /run/corebox/tls; printf %s {} | timeout 60 {client} 2> /dev/null | grep -m 1 -e '^HTTP/1.1 [^1]' -e '^{{' || true", quoted(&request)))
    };
    let logs = format!("calls/{}/logs", machine.trim());
    assert!(call(1, "client", &logs).contains("the cluster has no such unit"));
    for (name, path) in [
        ("client", &*logs),
        ("balancer", &logs),
        ("client", "calls/self/images"),
        ("client", "answers/1"),
    ] {
        assert!(call(WORKER, name, path).contains("403"), "{name}: {path}");
    }

    site.run("corebox access revoke reader");
    site.until("grep 'is revoked' followed && grep -x 'exit 1' followed");
}

fn ci_job(site: &Site) {
    let add = "corebox access add ci --role deploy --stack app --host app.example";
    let context = site.run(&format!("{add} | tee ci.json"));
    site.run("corebox context import ci ci.json; corebox context use shop; corebox env set --name app KEY=hidden");
    site.develop(&format!("echo {} | corebox context import ci", quoted(&context)));

    assert_eq!(site.deploy("ci").matches("Building").count(), 1);
    site.serves(1, "ci");
    assert!(site.develop("corebox logs web").contains("serving ci"));
    assert!(site.develop("corebox rollback; corebox history").contains(" ci ("));
    assert!(site.run("corebox access list").contains("for app at app.example"));
    site.refused("corebox status", "only deploys");

    site.develop(
        "sed 's/HealthyAfter: 0, S/HealthyAfter: 3s, S/' compose.yaml > slow.yaml
        (corebox deploy slow.yaml || echo failed; echo ended) > ../watched 2>&1 < /dev/null &
        until grep -q 'Deploying release' ../watched; do sleep 0.1; done",
    );
    site.root(1, "systemctl restart corebox-deploy");
    let said = site.develop("until grep -qx ended ../watched; do sleep 0.1; done; cat ../watched");
    assert!(said.contains("another member") && !said.contains("failed"), "{said}");
    site.develop("corebox rollback");

    site.refused(
        "sed 's/build: ./build: {args: [KEY]}/' compose.yaml > bad.yaml; corebox deploy bad.yaml",
        "uses a variable of the cluster",
    );
    site.refused("corebox env list --show-secrets", "may not do this");
    site.refused("corebox secret list", "may not do this");

    let request = format!(
        "GET /corebox/v1/calls/self/images HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: a\r\n\r\n\
         GET /images/{0}/{0} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n",
        site.image_of("web")
    );
    let client = format!(
        "openssl s_client -quiet -cert cert.pem -key key.pem -connect {}:2379",
        Net::address(1)
    );
    let script = format!(
        "cd ~/.config/corebox/contexts/ci; printf %s {} | timeout 60 {client} || true",
        quoted(&request)
    );
    assert!(site.develop(&script).contains("this context only sends images"));
}

/// The later steps run among these units too.
fn crowd(site: &Site) {
    site.run(
        r"mkdir crowd; cd crowd
        for number in $(seq 100); do
            printf '[Unit]\nX-Stack=idle\n[Service]\nExecStart=/bin/echo marker\n' > idle-$number.service
        done; fleetctl submit *",
    );
    site.until("corebox ps app && etcdctl ls /_corebox/calls | grep -e -fleet");

    let shown = |context: &str| site.run(&format!("COREBOX_CONTEXT={context} fleetctl cat idle-1"));
    assert!(shown("shop").contains("marker"));
    assert!(shown("plain").contains("ExecStart=") && !shown("plain").contains("marker"));
    site.run("{ corebox scale --context plain web.app 3 || true; } 2>&1 | grep 'only read'");
}

fn doors(site: &Site) {
    site.run("corebox ps notes.app | grep node2 || corebox data move app_notes --machine node2; corebox scale web.app 4");
    site.until("corebox ps web.app | grep 'node4.*healthy'");
    let [own, other] = ["web", "notes"].map(|service| site.image_of(service));
    assert_ne!(own, other);

    let status = |name: &str, method: &str, path: &str| {
        let url = format!("https://{}:2384/images/{path}", Net::address(2));
        let shown = format!("--cacert ca.pem --cert {name}.pem --key {name}-key.pem");
        site.root(WORKER, &format!("cd /run/corebox/tls; curl -so /dev/null -w '%{{http_code}}' {shown} -X {method} {url}"))
    };
    assert_eq!(status("client", "GET", &format!("{own}/{own}")), "200");
    for (name, method, path) in [
        ("balancer", "GET", format!("{own}/{own}")),
        ("client", "GET", format!("{other}/{other}")),
        ("client", "GET", format!("{own}/{other}")),
        ("client", "PUT", own.clone()),
        ("client", "POST", format!("{own}/keep")),
    ] {
        assert_eq!(status(name, method, &path), "403", "{name}: {method} {path}");
    }

    let pull = format!("curl -sSf http://127.0.0.1:2385/v2/a/manifests/sha256:{own}");
    site.root(WORKER, &format!("{pull} && ! runuser -u core -- {pull}"));
}

#[test]
fn soak_images_outlive_a_cut_upload_a_flood_and_the_whole_cluster() {
    let (steps, hosting) = (Steps::default(), Hosting::empty().unwrap());
    let _bucket = bucket::start(&hosting.operator).unwrap();
    let keys = format!("export {}", bucket::variables());
    let mut site = steps.step("three members, a worker and a laptop boot", || {
        Site::found(
            hosting,
            &format!("{keys}; corebox cluster new shop --backup s3://backups/shop"),
        )
    });

    steps.step("an upload that is cut off goes on at the next deploy", || {
        site.develop("echo one > page; head -c 400M /dev/urandom > bulk; corebox deploy > said 2>&1 & echo $! > pid");
        site.until_root(1, &format!("[ $(ls {CHUNKS} | wc -l) -gt 30 ]"));
        site.develop("kill $(cat pid)");
        site.run("if corebox ps app; then false; fi");

        let said = site.deploy("one");
        assert!(said.contains("Sent ") && !said.contains("Sent 40"), "{said}");
    });
    steps.step("a service logs 100 MB a minute", || flood(&site));

    let first = site.image_of("web");
    site.run("corebox exec -T notes.app sh -c 'echo kept > /notes/a' < /dev/null");
    assert!(!site.run("corebox data backup app").contains("WARNING"));
    steps.step("a check mends a damaged image, and `status` names a lost one", || damage(&site));
    steps.step("only the images of versions and backups stay", || {
        site.develop("echo small > bulk");
        site.deploy("two");
        let second = site.image_of("web");
        site.run("corebox destroy app");

        let places: Vec<_> = MEMBERS
            .into_iter()
            .filter(|it| {
                site.0.root(*it, "ls /var/lib/corebox/backups/*/stacks/app/points/*").is_ok()
            })
            .collect();
        for member in MEMBERS {
            let age = "sed -i 's/:[0-9]*/:1/g' /var/lib/corebox/backups/*/unneeded-chunks";
            site.root(member, "systemctl restart corebox-backup");
            site.until_root(
                member,
                &format!("grep -q {second} /var/lib/corebox/backups/*/unneeded-chunks"),
            );
            site.root(member, &format!("{age}; systemctl restart corebox-backup"));
            site.until_root(member, &format!("! test -e {CHUNKS}/{second}"));
            assert_eq!(site.has(member, &first), places.contains(&member));
        }
    });
    steps.step("a new cluster restores the stack from the bucket alone", || {
        for number in 1..=LAPTOP {
            site.0.cluster.remove(number);
        }
        site.run(&format!(
            "corebox cluster new heir --members {}; corebox context use heir",
            Net::address(HEIR)
        ));
        site.0.install(HEIR, "heir/member.yml").unwrap();
        site.0.start_docker(HEIR).unwrap();
        site.until("corebox status");

        let said = site.0.show(&format!(
            "{keys}; corebox data restore app --yes --from s3://backups/shop --directory shop"
        ));
        assert!(!said.unwrap().contains("lost"));
        site.serves(HEIR, "one");
        site.run("corebox exec -T notes.app cat /notes/a < /dev/null | grep kept");
    });
}

/// Only the bucket keeps a sound copy. Then a member cannot write.
fn damage(site: &Site) {
    let image = site.image_of("web");
    let chunk = site.root(1, &format!("cd {CHUNKS}; ls -S | tail -n 1"));
    let chunk = format!("{CHUNKS}/{}", chunk.trim());
    for member in MEMBERS {
        site.root(member, &format!("echo junk > $(echo {chunk})"));
    }
    site.run("corebox data check app");
    assert!(MEMBERS.iter().any(|it| site.0.root(*it, &format!("! grep -q junk {chunk}")).is_ok()));

    site.root(
        1,
        &format!(
            "rm {CHUNKS}/{image}; cd {CHUNKS}/..; mkdir upload; systemctl restart corebox-backup"
        ),
    );
    site.until("{ corebox status || true; } | grep 'node1: it lacks a part of the built image'");
    site.root(1, &format!("rmdir {CHUNKS}/../upload; systemctl restart corebox-backup"));
    site.until("corebox status");
    assert!(site.has(1, &image));
}

/// One reader takes all lines, and one takes none.
fn flood(site: &Site) {
    const SECONDS: u64 = 30;
    let memory = || {
        let of = "for name in fleet etcd2; do awk '/RssAnon/ {print $2}' /proc/$(systemctl show -P MainPID $name)/status; done";
        MEMBERS
            .iter()
            .flat_map(|it| {
                site.root(*it, of)
                    .lines()
                    .map(|kib| kib.parse::<u64>().unwrap())
                    .collect::<Vec<_>>()
            })
            .sum::<u64>()
    };
    let before = memory();

    site.run(&format!(
        "timeout {0} corebox logs -f --tail 0 app 2> said | wc -c > bytes &
        timeout {0} corebox logs -f --tail 0 app 2> said | sleep {0} &",
        SECONDS + 20
    ));
    site.log(&format!("for second in $(busybox seq {SECONDS}); do busybox yes $(busybox seq -s . 500) | busybox head -c 1700000; busybox sleep 1; done"));
    let after = memory();
    site.serves(1, "one");

    let bytes: u64 = site.until("grep . bytes").trim().parse().unwrap();
    say(&format!(
        "  {bytes} bytes read; the daemons of the members have {before} and then {after} KiB"
    ));
    assert!(bytes > 10_000_000 && after < before + 30_000);
}
