//! `up --kubernetes`: one member with the control plane, further nodes, and a page behind a Service.

use std::time::Duration;

use testbed::cluster::{Cluster, Kind};
use testbed::error::{LabError, chain};
use testbed::kubernetes::{
    self, EXAMPLE, EXAMPLE_PORT, Extension, PATIENT, VERSION, are_ready, kubectl,
};
use testbed::process::Lifetime;
use testbed::progress::{Steps, print, say};
use testbed::{http, inputs, wait};

use crate::up::{self, LabRecord, Start};

/// Timeout for a step of emulated machines on a busy computer.
const STEP: Duration = Duration::from_mins(20);
/// Timeout for one request for the page.
const PAGE: Duration = Duration::from_secs(10);
/// Number of pods of the example. Each node also has one for DNS.
const EXAMPLE_PODS: usize = 2;

pub(crate) fn up(size: u8) -> Result<(), LabError> {
    up::refuse_second_lab()?;
    let steps = Steps::default();
    let mut cluster = Cluster::empty(Kind::Vms, Lifetime::Detached)?;
    let config = steps.step("network, discovery, registry, update server", || {
        let extension = Extension::built(VERSION)?;
        kubernetes::prepare(&mut cluster)?;
        extension.publish(&cluster)?;
        kubernetes::serve(&cluster)?;
        let config = extension.config(&cluster.discovery_url(1)?, PATIENT);
        Ok::<_, LabError>(inputs::with_long_timeouts(&config))
    })?;
    up::start(&mut Nodes { cluster, size, config }, &steps)
}

struct Nodes {
    cluster: Cluster,
    size: u8,
    config: String,
}

impl Start for Nodes {
    const HINT: &str = "`ssh node1 kubectl get pods`";
    const SUBMITTED: &str = "example submitted to Kubernetes";

    fn wait_until_ready(&mut self, steps: &Steps) -> Result<(), LabError> {
        steps.step("the first machine boots and becomes the member", || {
            kubernetes::add_machine(&mut self.cluster, 1, &self.config)?;
            self.cluster.store_ready(&[1], STEP)
        })?;
        steps.step("all nodes are ready", || {
            (2..=self.size).try_for_each(|number| {
                kubernetes::add_machine(&mut self.cluster, number, &self.config)
            })?;
            are_ready(self.cluster.machine(1).ssh(), "/api/v1/nodes", self.size.into(), STEP)
                .map(drop)
        })
    }

    fn detach(&mut self) -> Result<(), LabError> {
        let lab = self.cluster.lab();
        LabRecord { nodes: (1..=self.size).collect(), has_secret: true, ..LabRecord::default() }
            .write(lab.dir())?;
        lab.leave()
    }

    fn take_down(&mut self) {
        up::take_down(&mut self.cluster);
    }

    fn submit_examples(&mut self) -> Result<(), LabError> {
        let ssh = self.cluster.machine(1).ssh();
        ssh.put("example.yml", EXAMPLE.as_bytes())?;
        kubectl(ssh, "apply --validate=false -f example.yml").map(drop).map_err(LabError::Missing)
    }

    fn wait_for_examples(&mut self) -> Result<(), LabError> {
        let member = self.cluster.machine(1);
        // One pod is enough for the page. But while others start, an emulated member is too busy for kubectl.
        are_ready(member.ssh(), "/api/v1/pods", EXAMPLE_PODS + usize::from(self.size), STEP)?;
        let service = member.port(EXAMPLE_PORT);
        let page =
            || http::get(self.cluster.net(), service, "/", PAGE).map_err(|error| chain(&error));
        Ok(wait::until("the example page", STEP, page).map(drop)?)
    }

    fn show(&mut self) -> Result<(), LabError> {
        let machine = self.cluster.machine(1);
        let nodes = kubectl(machine.ssh(), "get nodes").map_err(LabError::Missing)?;
        print(&format!("$ kubectl get nodes\n{nodes}"))?;
        let (lab, service) = (self.cluster.lab().id(), machine.port(EXAMPLE_PORT));
        say(&format!("the page of the Service: ip netns exec {lab} curl http://{service}/"));
        Ok(())
    }
}
