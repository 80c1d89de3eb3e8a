//! Kubernetes in a lab: its extension, a cloud-config for it, and waits for nodes and pods.

use std::path::PathBuf;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::error::{LabError, chain};
use crate::net::Net;
use crate::nodes::Node;
use crate::process::{Program, RunningProgram};
use crate::ssh::Ssh;
use crate::tls::Credentials;
use crate::vm::{Spec, Vm};
use crate::{inputs, registry, wait};

/// Version of the lab, and the one before it. `cargo xtask` builds their extensions.
pub const VERSION: &str = "1.34.3";
/// See [`VERSION`].
pub const EARLIER_VERSION: &str = "1.33.4";

/// Deployment with a disruption budget, and a Service at [`EXAMPLE_PORT`] of each node.
pub const EXAMPLE: &str = include_str!("../inputs/example-deployment.yml");
/// See [`EXAMPLE`].
pub const EXAMPLE_PORT: u16 = 30080;

/// Port of `omahad`.
const PORT: u16 = 8000;
/// Timeout for kubectl on an emulated machine.
const KUBECTL: Duration = Duration::from_mins(3);

/// Lines of the section for emulated machines, whose controllers would lose their leases all the time.
pub const PATIENT: &str = "    controller-manager-flags: [--leader-elect-lease-duration=100s, \
    --leader-elect-renew-deadline=80s, --leader-elect-retry-period=10s, --node-monitor-grace-period=3m]\n    \
    scheduler-flags: [--leader-elect-lease-duration=100s, --leader-elect-renew-deadline=80s, \
    --leader-elect-retry-period=10s]\n";

/// Units of a container node. A kubelet would change the kernel of this computer, and no extension can be mounted.
const IN_CONTAINER: &str = "  units:
    - {name: kubelet.service, mask: true}
    - {name: kube-proxy.service, mask: true}
    - {name: kube-containerd.service, mask: true}
    - name: corebox-extensions.service
      drop-ins: [{name: lab.conf, content: \"[Service]\\nExecStart=\\nExecStart=true\\n\"}]
";

/// Extension that `cargo xtask extension kubernetes` has built.
#[derive(Debug, Clone)]
pub struct Extension {
    pub path: PathBuf,
    pub sha256: String,
}

impl Extension {
    /// Finds the extension of a version.
    pub fn built(version: &str) -> Result<Self, LabError> {
        let path =
            crate::lab::root().with_file_name(format!("extensions/kubernetes-{version}.raw"));
        let sums = path.with_extension("raw.sha256");
        let line = std::fs::read_to_string(&sums).map_err(LabError::file("read", &sums))?;
        Ok(Self { path, sha256: line.split(' ').next().unwrap_or_default().to_owned() })
    }

    /// Puts it among the packages of the lab's `omahad`.
    pub fn publish(&self, cluster: &Cluster) -> Result<(), LabError> {
        let place = cluster
            .lab()
            .folder("omahad/packages")?
            .join(self.path.file_name().unwrap_or_default());
        std::fs::hard_link(&self.path, &place).map_err(LabError::file("link", &place))
    }

    /// Powers on a container node that has these programs, but runs no pods.
    pub fn add_container(
        &self,
        cluster: &mut Cluster,
        number: u8,
        config: &str,
    ) -> Result<(), LabError> {
        let node =
            Node::create(cluster.lab(), number, &config.replacen("  units:\n", IN_CONTAINER, 1))?;
        cluster.add_machine(Box::new(node.with_docker()?.with_extension(&self.path)?))
    }

    /// Returns the cloud-config of all machines. `more` has further lines of the section. It ends in `write_files`.
    #[must_use]
    pub fn config(&self, discovery: &str, more: &str) -> String {
        let (name, sha256) = (self.path.file_name().unwrap_or_default().display(), &self.sha256);
        let section = format!(
            "coreos:\n  tls-secret: {}\n  kubernetes:\n    extension: http://{}:{PORT}/packages/{name}\n    \
             sha256: {sha256}\n{more}",
            inputs::TLS_SECRET,
            Net::host()
        );
        format!(
            "{}write_files:\n  - {{path: /etc/containerd/certs.d/_default/hosts.toml, content: '[host.\"{}\"]'}}\n",
            inputs::cluster(discovery).replacen("coreos:\n", &section, 1),
            registry::url()
        )
    }
}

/// Starts an `omahad` that only serves the published extensions.
pub fn serve(cluster: &Cluster) -> Result<RunningProgram, LabError> {
    let lab = cluster.lab();
    let omahad =
        Program::new(crate::binary()).args(["omahad", "--data-dir"]).arg(lab.folder("omahad")?);
    let omahad = omahad.args(["--addr", &format!("0.0.0.0:{PORT}")]).inside(lab.id());
    omahad.start(lab.lifetime(), &lab.dir().join("omahad.log"))
}

/// Returns the lab's certificate for machines with its `tls-secret`.
pub fn credentials() -> Result<Credentials, LabError> {
    Credentials::of_secret(inputs::TLS_SECRET).map_err(|error| LabError::Missing(error.to_string()))
}

/// Starts the registry with the images that each node needs, and lets the lab reach the encrypted store.
pub fn prepare(cluster: &mut Cluster) -> Result<(), LabError> {
    cluster.credentials = Some(credentials()?);
    cluster.start_registry()?;
    registry::push_kubernetes(
        cluster.lab(),
        &crate::peers().join(format!("kubernetes-{VERSION}/bin/coredns")),
    )
}

/// Powers on a virtual machine that is large enough for a member.
pub fn add_machine(cluster: &mut Cluster, number: u8, config: &str) -> Result<(), LabError> {
    let spec = Spec { memory: 2560, processors: 2, ..Spec::new(number, config) };
    cluster.add_machine(Box::new(Vm::create(cluster.lab(), spec)?))
}

/// Runs kubectl as the user `core`. The error is for a wait.
pub fn kubectl(ssh: &Ssh, words: &str) -> Result<String, String> {
    ssh.run_within(&format!("kubectl {words}"), KUBECTL).map_err(|error| chain(&error))
}

/// Asks the API as an administrator. That costs an emulated machine far less than kubectl.
pub fn get(ssh: &Ssh, path: &str) -> Result<serde_json::Value, String> {
    let files = "cd /run/corebox/kubernetes/admin && curl -sSf --cacert ca.pem --cert cert.pem --key key.pem";
    let text = ssh.run_within(&format!("{files} 'https://127.0.0.1:7445{path}'"), KUBECTL);
    serde_json::from_str(&text.map_err(|error| chain(&error))?).map_err(|error| error.to_string())
}

/// Waits until a list of the API has exactly `count` nodes or pods, which are ready. Returns them.
pub fn are_ready(
    ssh: &Ssh,
    path: &str,
    count: usize,
    limit: Duration,
) -> Result<Vec<serde_json::Value>, LabError> {
    Ok(wait::until(&format!("{count} of {path} to be ready"), limit, || {
        let list = get(ssh, path)?;
        let items = list["items"].as_array().cloned().unwrap_or_default();
        let is_ready = |item: &&serde_json::Value| {
            let mut conditions = item["status"]["conditions"].as_array().into_iter().flatten();
            conditions.any(|it| it["type"] == "Ready" && it["status"] == "True")
        };
        let ready = items.iter().filter(is_ready).count();
        if ready == count && items.len() == count {
            Ok(items)
        } else {
            Err(format!("{ready} of {} are", items.len()))
        }
    })?)
}

/// Waits until `corebox status` has these words.
pub fn has_status(ssh: &Ssh, words: &str, limit: Duration) -> Result<(), LabError> {
    Ok(wait::until(words, limit, || {
        let status = ssh.attempt("corebox status", limit).map_err(|error| chain(&error))?.stdout;
        if status.contains(words) { Ok(()) } else { Err(status) }
    })?)
}
