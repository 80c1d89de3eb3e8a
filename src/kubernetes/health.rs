//! The control plane and the nodes, for `corebox status`.

use crate::SETTINGS;
use crate::api::{Api, ApiError};
use crate::apiservers::Apiserver;
use crate::files::{ADMIN, CONTROLLER_MANAGER, SCHEDULER};
use crate::objects::Lease;
use crate::state::State;
use base::clock::Timestamp;
use base::exit::chain;
use base::http::client::Request;
use provision::cloudinit::Root;

/// Seconds without a renewal after which a controller has no leader.
const LEASE_SECS_MAX: u64 = 120;
const JOURNAL: &str = "journalctl -u corebox-kubernetes";

#[derive(Debug, Default)]
pub struct Health {
    /// One line.
    pub summary: String,
    /// Sentences, each with a command that tells more.
    pub problems: Vec<(String, String)>,
}

impl Health {
    /// Asks the agent and the API. A machine without the section has no such health.
    pub async fn look(now: Timestamp) -> Option<Self> {
        let root = Root::new("/");
        root.at(SETTINGS).exists().then_some(())?;
        let mut health =
            Self { summary: "not running on this machine".to_owned(), ..Self::default() };
        let Some(state) = State::read(&root) else {
            health.problem("its agent does not run", "systemctl status corebox-kubernetes");
            return Some(health);
        };
        for problem in &state.problems {
            health.problem(problem, JOURNAL);
        }
        let Some(version) = state.version else {
            if let Some(what) = &state.waits_for {
                health.problem(what, JOURNAL);
            }
            return Some(health);
        };
        let is_named = |unit: &str| state.problems.iter().any(|text| text.starts_with(unit));
        for unit in state.failing.iter().filter(|unit| !is_named(unit)) {
            health.problem(&format!("{unit} does not work"), &format!("journalctl -u {unit}"));
        }
        let (ready, others): (Vec<_>, Vec<_>) =
            state.view.apiservers.iter().partition(|server| server.is_ready());
        health.summary =
            format!("{version}; {} of {} apiservers", ready.len(), state.view.apiservers.len());
        for Apiserver { host, .. } in others {
            let command = format!("ssh core@{host} corebox status");
            health.problem(&format!("the apiserver at {host} is not ready"), &command);
        }
        // A worker has no certificate for people.
        if !ready.is_empty()
            && root.at(crate::FOLDER).join(ADMIN).exists()
            && let Err(error) = health.ask(&Api::new(&root, ADMIN), now).await
        {
            health.problem(&chain(&error), "kubectl get nodes");
        }
        health.summary.push_str(" are ready");
        health.summary.extend(state.waits_for.map(|what| format!("; {what}")));
        Some(health)
    }

    async fn ask(&mut self, api: &Api, now: Timestamp) -> Result<(), ApiError> {
        let nodes = api.nodes("").await?;
        let sick: Vec<_> =
            nodes.iter().filter(|node| !node.status().starts_with("Ready")).collect();
        self.summary =
            format!("{} and {} of {} nodes", self.summary, nodes.len() - sick.len(), nodes.len());
        for node in sick {
            let command = format!("kubectl describe node {}", node.name());
            self.problem(&format!("the node {} is {}", node.name(), node.status()), &command);
        }
        let oldest = Timestamp::from_secs(now.as_secs().saturating_sub(LEASE_SECS_MAX)).rfc3339();
        for name in [CONTROLLER_MANAGER, SCHEDULER] {
            let path = format!("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}");
            let lease: Lease = api.read(Request::get(path)).await.unwrap_or_default();
            if lease.spec.renew_time.is_none_or(|renewed| renewed < oldest) {
                self.problem(&format!("no {name} leads"), &format!("journalctl -u {name}"));
            }
        }
        Ok(())
    }

    fn problem(&mut self, text: &str, command: &str) {
        self.problems.push((text.to_owned(), command.to_owned()));
    }
}
