//! Deploys, checks and failovers, beside Docker Swarm on the same three container nodes.
//!
//! Both get the same Compose file in turn. One observer asks each node's Docker which containers run.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use base::shell::quoted;
use clap::Args;
use serde_json::Value;
use testbed::error::{LabError, chain};
use testbed::hosting::{BOOT, Hosting};
use testbed::http::{self, Request};
use testbed::net::Net;
use testbed::progress::say;
use testbed::{registry, wait};

use crate::figures::Figures;
use crate::idle;

const ROWS: [&str; 7] =
    ["update-6", "update-30", "start-30", "start-12", "limit", "checks", "power-cut"];
const NODES: [u8; 3] = [1, 2, 3];
/// Timeout for a deploy. Swarm replaces one instance after the other.
const DEPLOY: Duration = Duration::from_mins(10);
/// Pause between two looks of the observer.
const LOOK_INTERVAL: Duration = Duration::from_millis(150);
/// Label with the version of a container.
const LABEL: &str = "bench.version";

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Only these rows
    #[arg(long, num_args = 1.., value_parser = ROWS)]
    rows: Vec<String>,
    /// Number of rounds; each figure is the median
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=99))]
    rounds: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contender {
    Ours,
    Swarm,
}

/// Content of a Compose file.
#[derive(Debug, Clone, Copy)]
struct Stack {
    services: u32,
    replicas: u32,
    check_seconds: u32,
    version: u32,
}

impl Stack {
    const fn of(services: u32, replicas: u32) -> Self {
        Self { services, replicas, check_seconds: 2, version: 1 }
    }

    const fn containers(self) -> usize {
        (self.services * self.replicas) as usize
    }

    /// Returns the file. Swarm's virtual IPs need a module that container nodes lack.
    fn text(self) -> String {
        let Self { replicas, check_seconds, version, .. } = self;
        let mut text = "services:\n".to_owned();
        for number in 1..=self.services {
            let host = if number == 1 { "lab".to_owned() } else { format!("lab{number}") };
            _ = write!(
                text,
                "  web{number}:
    image: {image}
    labels:
      {LABEL}: '{version}'
      traefik.http.routers.web{number}.rule: Host(`{host}`)
      traefik.http.services.web{number}.loadbalancer.server.port: '80'
    healthcheck: {{test: [CMD, wget, -qO, /dev/null, 'http://127.0.0.1/'], interval: {check_seconds}s}}
    deploy: {{replicas: {replicas}, endpoint_mode: dnsrr, update_config: {{order: start-first}}}}\n",
                image = image(),
            );
        }
        text
    }
}

/// Returns a name for which Swarm's client does not ask Docker Hub.
fn image() -> String {
    format!("{}/{}", registry::public(), registry::IMAGE)
}

struct Bench(Hosting);

pub(super) fn run(options: &Options) -> Result<(), LabError> {
    let mut bench = Bench::start()?;

    crate::measure_rows(&ROWS, &options.rows, |row, figures| {
        (0..options.rounds).try_for_each(|round| match row {
            "update-6" => bench.updates(6, 0.9, figures),
            "update-30" => bench.updates(30, 0.5, figures),
            "start-30" => bench.starts("30 instances", Stack::of(1, 30), figures),
            "start-12" => bench.starts("12 services", Stack::of(12, 1), figures),
            "limit" => bench.limit(figures),
            "checks" => bench.checks(figures),
            _ => bench.power_cuts(NODES[usize::from(round) % NODES.len()], figures),
        })
    })
}

/// Name, unit and bar of a figure.
type Row<'a> = (&'a str, &'static str, f64);

/// Measures both contenders, and adds their figures.
fn compare(
    figures: &mut Figures,
    row: Row<'_>,
    mut measure: impl FnMut(Contender) -> Result<f64, LabError>,
) -> Result<(), LabError> {
    add_pair(figures, row, measure(Contender::Ours)?, measure(Contender::Swarm)?);
    Ok(())
}

/// Adds the figures of both contenders, and their ratio.
fn add_pair(figures: &mut Figures, (name, unit, bar): Row<'_>, ours: f64, swarm: f64) {
    say(&format!("  {name}: {ours:.2} {unit}; Swarm {swarm:.2} {unit}"));

    figures.add(name, unit, None, ours);
    figures.add(&format!("{name}, Swarm"), unit, None, swarm);
    figures.add(&format!("{name}, ours ÷ Swarm"), "", Some(bar), ours / swarm);
}

/// Asks the Docker of a node.
fn docker(socket: &Path, method: &str, path: &str, body: &str) -> Result<Value, LabError> {
    let body = Some(("application/json", body));
    let answer = http::ask_socket(socket, &Request { method, path, body }, BOOT)?;
    if answer.status == 204 { Ok(Value::Null) } else { answer.json() }
}

impl Bench {
    fn start() -> Result<Self, LabError> {
        let mut hosting = Hosting::empty()?;
        hosting.found("corebox cluster new shop", 3, 0)?;

        let bench = Self(hosting);
        bench.form_swarm()?;
        bench.on_all(&format!("docker pull {}", image()))?;
        NODES.into_iter().try_for_each(|number| bench.connect(number))?;
        Ok(bench)
    }

    fn form_swarm(&self) -> Result<(), LabError> {
        let first = Net::address(1);
        let init = format!(
            "docker swarm init --advertise-addr {first} >&2; docker swarm join-token -q manager"
        );
        let join = format!("docker swarm join --token {} {first}", self.0.root(1, &init)?.trim());
        NODES[1..].iter().try_for_each(|number| self.0.root(*number, &join).map(drop))
    }

    fn socket(&self, number: u8) -> PathBuf {
        self.0.cluster.lab().sockets().join(format!("docker{number}"))
    }

    fn connect(&self, number: u8) -> Result<(), LabError> {
        let ssh = self.0.cluster.machine(number).ssh();
        ssh.forward_socket(base::docker::SOCKET, &self.socket(number))
    }

    /// Returns the versions of the containers that run on some nodes.
    fn versions(&self, nodes: &[u8]) -> Result<Vec<u32>, LabError> {
        let mut all = Vec::new();
        for &number in nodes {
            let listed = docker(&self.socket(number), "GET", "/containers/json", "")?;
            let labels = listed.as_array().into_iter().flatten().map(|it| &it["Labels"][LABEL]);
            all.extend(labels.filter_map(|label| label.as_str()?.parse::<u32>().ok()));
        }
        Ok(all)
    }

    /// Waits until some nodes run all containers of a stack, and no others.
    fn observe(&self, nodes: &[u8], stack: Stack) -> Result<(), LabError> {
        let look = || {
            let running = self.versions(nodes).map_err(|error| chain(&error))?;
            if running == vec![stack.version; stack.containers()] {
                return Ok(());
            }
            // The pause of `until` would grow with the time.
            thread::sleep(LOOK_INTERVAL);
            Err(format!("{running:?}"))
        };
        Ok(wait::until_exactly("the containers", DEPLOY, look)?)
    }

    /// Returns the seconds until the containers run. The command itself goes on until the deploy counts as done.
    fn deploy(&self, contender: Contender, stack: Stack) -> Result<f64, LabError> {
        let write = format!("echo {} > bench.yaml", quoted(&stack.text()));
        let (ssh, operator) = (self.0.cluster.machine(1).ssh(), &self.0.operator);
        // Swarm's client would wait five seconds for one service after the other.
        let command = || match contender {
            Contender::Ours => operator
                .program(&format!("{write}; corebox deploy --name bench bench.yaml"))
                .run(DEPLOY),
            Contender::Swarm => ssh.run_within(
                &format!(
                    "{write}; docker stack deploy -q --detach={} -c bench.yaml bench",
                    stack.services > 1
                ),
                DEPLOY,
            ),
        };

        let began = Instant::now();
        thread::scope(|threads| {
            let deploying = threads.spawn(command);
            let seconds = self.observe(&NODES, stack).map(|()| began.elapsed().as_secs_f64());
            deploying.join().expect("the command does not panic")?;
            say(&format!("  {contender:?}: the command ends after {:.1?}", began.elapsed()));
            seconds
        })
    }

    fn destroy(&self, contender: Contender) -> Result<(), LabError> {
        match contender {
            Contender::Ours => self.0.run("corebox destroy --yes bench")?,
            Contender::Swarm => self.0.root(1, "docker stack rm --detach=false bench")?,
        };
        self.observe(&NODES, Stack::of(0, 0))?;

        // Swarm's next deploy needs its network gone.
        self.on_all("while docker network inspect bench_default; do sleep 0.2; done")
    }

    fn on_all(&self, script: &str) -> Result<(), LabError> {
        NODES.into_iter().try_for_each(|number| self.0.root(number, script).map(drop))
    }

    /// The bridge of an isolated container stays for the next one. So ours starts twice: without any, and with them.
    fn starts(&self, what: &str, stack: Stack, figures: &mut Figures) -> Result<(), LabError> {
        let start = |contender| {
            let seconds = self.deploy(contender, stack)?;
            self.destroy(contender).map(|()| seconds)
        };
        let name = format!("a first start of {what}");

        self.on_all("docker network ls -qf name=^fl- | xargs -r docker network rm")?;
        let without_bridges = start(Contender::Ours)?;
        let (ours, swarm) = (start(Contender::Ours)?, start(Contender::Swarm)?);

        add_pair(figures, (&name, "s", 1.1), ours, swarm);
        let unused = format!("{name} on unused machines ÷ Swarm");
        figures.add(&unused, "", Some(1.1), without_bridges / swarm);
        Ok(())
    }

    /// Starts 30 containers by Docker's API alone, all at once, on the default bridge.
    fn limit(&self, figures: &mut Figures) -> Result<(), LabError> {
        let body = serde_json::json!({"Image": image(), "Labels": {LABEL: "1"}}).to_string();
        let start = |socket: PathBuf| {
            let created = docker(&socket, "POST", "/containers/create", &body)?;
            let id = created["Id"].as_str().unwrap_or_default();
            docker(&socket, "POST", &format!("/containers/{id}/start"), "")
        };

        let began = Instant::now();
        thread::scope(|threads| {
            for socket in NODES.iter().cycle().take(30).map(|&number| self.socket(number)) {
                threads.spawn(|| start(socket));
            }
        });
        self.observe(&NODES, Stack::of(1, 30))?;
        figures.add("30 containers by Docker's API", "s", None, began.elapsed().as_secs_f64());

        self.on_all(&format!("docker ps -qf label={LABEL} | xargs docker rm -f"))
    }

    fn updates(&self, replicas: u32, bar: f64, figures: &mut Figures) -> Result<(), LabError> {
        let (old, mut failures) = (Stack::of(1, replicas), Vec::new());
        let name = format!("a rolling update of {replicas} instances");
        compare(figures, (&name, "s", bar), |contender| {
            self.deploy(contender, old)?;

            let update = || self.deploy(contender, Stack { version: 2, ..old });
            let balancers: &[_] = if contender == Contender::Ours { &NODES } else { &[] };
            let (seconds, failed) = self.0.visited(balancers, update);
            failures.extend(failed);

            let seconds = seconds?;
            self.destroy(contender).map(|()| seconds)
        })?;

        if let Some(first) = failures.first() {
            say(first);
        }
        figures.add(
            "failed requests in an update",
            "",
            Some(0.0),
            u32::try_from(failures.len()).map_or(f64::MAX, f64::from),
        );
        Ok(())
    }

    fn checks(&self, figures: &mut Figures) -> Result<(), LabError> {
        let idle = idle::cores(&self.0, &NODES)?;
        let name = "CPU beyond idle, with 30 containers and a check each 10 s";

        compare(figures, (name, "% of a core", 1.0), |contender| {
            self.deploy(contender, Stack { check_seconds: 10, ..Stack::of(1, 30) })?;
            let busy = idle::cores(&self.0, &NODES)?;
            self.destroy(contender).map(|()| (busy - idle) * 100.0)
        })
    }

    fn power_cuts(&mut self, victim: u8, figures: &mut Figures) -> Result<(), LabError> {
        let stack = Stack::of(1, 3);
        let others: Vec<_> = NODES.into_iter().filter(|&number| number != victim).collect();

        compare(figures, ("a power cut, until 3 instances run again", "s", 0.5), |contender| {
            // A manager's Docker starts no container of ours until Swarm has elected a leader.
            match contender {
                Contender::Ours => self.on_all("docker swarm leave --force")?,
                Contender::Swarm => self.form_swarm()?,
            }
            self.deploy(contender, stack)?;
            if self.versions(&[victim])?.is_empty() {
                return Err(LabError::Missing(format!("node {victim} has no instance")));
            }

            let began = Instant::now();
            self.0.cluster.machine_mut(victim).kill();
            self.observe(&others, stack)?;
            let seconds = began.elapsed().as_secs_f64();

            self.revive(victim, contender)?;
            self.destroy(contender).map(|()| seconds)
        })
    }

    /// Boots a node, and waits until it belongs to the cluster again.
    fn revive(&mut self, number: u8, contender: Contender) -> Result<(), LabError> {
        self.0.cluster.machine_mut(number).power_on()?;
        self.0.cluster.fleet_ready(number, &NODES, BOOT)?;
        self.0.start_docker(number)?;

        let is_ready = "[ $(docker node ls | grep -c 'Ready.*\\(Leader\\|Reachable\\)') = 3 ]";
        if contender == Contender::Swarm {
            wait::until("Swarm's nodes", BOOT, || self.0.root(number, is_ready))?;
        }
        self.connect(number)
    }
}
