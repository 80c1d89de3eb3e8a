//! Flags, certificates and configuration of each program, in a directory with its name. Pure.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use serde_json::json;

use crate::API_PORT;
use crate::FOLDER;
use crate::GATEWAY_PORT;
use crate::Secrets;
use crate::pki::{Issuer, encryption_keys, kubeconfig};
use base::cli::local_store::TLS_FOLDER;
use base::net::tls::Issued;
use provision::wire::kubernetes::{Settings, flag_name};

pub(crate) const APISERVER: &str = "kube-apiserver";
pub(crate) const CONTROLLER_MANAGER: &str = "kube-controller-manager";
pub(crate) const SCHEDULER: &str = "kube-scheduler";
pub(crate) const CONTAINERD: &str = "kube-containerd";
pub(crate) const KUBELET: &str = "kubelet";
pub(crate) const PROXY: &str = "kube-proxy";
/// Directory for root and the group `sudo`.
pub(crate) const ADMIN: &str = "admin";
/// Directory of the identity that drains this node.
pub(crate) const LOCKSMITH: &str = "locksmith";

/// Group of kubelets, the beginning of their users' names, and the user of kube-proxy.
pub(crate) const NODES: &str = "system:nodes";
pub(crate) const NODE_USER: &str = "system:node:";
pub(crate) const PROXY_USER: &str = "system:kube-proxy";

const VOLUME_PLUGINS: &str = "/var/lib/kubelet/volumeplugins";

/// Audit log of at most 200 MiB: the current file and three older ones.
const AUDIT_LOG: &str = "--audit-log-path=/var/log/kubernetes/audit.log --audit-log-maxsize=50 --audit-log-maxbackup=3 \
                         --audit-log-maxage=30";
const AUDIT_POLICY: &str = include_str!("audit-policy.yaml");

/// All that the files depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) address: Ipv4Addr,
    pub(crate) is_member: bool,
    pub(crate) settings: Settings,
    pub(crate) proof: Proof,
}

/// Source of a node's certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Proof {
    /// It makes them itself.
    Secrets(Secrets),
    /// A member has certified its key.
    Certified { authority: String, kubelet: Issued, proxy: Issued },
}

/// Directory below [`FOLDER`].
#[derive(Debug)]
pub(crate) struct Folder {
    pub(crate) name: &'static str,
    pub(crate) files: BTreeMap<String, String>,
    flags: Vec<String>,
}

impl Folder {
    /// Begins a directory whose owner has this certificate.
    fn new(name: &'static str, authority: &str, own: &Issued) -> Self {
        let mut folder = Self { name, files: BTreeMap::new(), flags: Vec::new() };
        folder.add("ca.pem", authority);
        folder.add("cert.pem", &own.certificate);
        folder.add("key.pem", &own.key);
        folder
    }

    fn path(&self, file: &str) -> String {
        format!("{FOLDER}/{}/{file}", self.name)
    }

    /// Adds a file, and returns its path.
    fn add(&mut self, file: &str, text: &str) -> String {
        self.files.insert(file.to_owned(), text.to_owned());
        self.path(file)
    }

    /// Adds a file, and the flag that names it.
    fn pass(&mut self, flag: &str, file: &str, text: &str) {
        let path = self.add(file, text);
        self.flags.push(format!("--{flag}={path}"));
    }

    /// Adds flags that have no blanks in them.
    fn flags(&mut self, words: &str) {
        self.flags.extend(words.split_whitespace().map(str::to_owned));
    }

    fn client_of(mut self, port: u16) -> Self {
        let server = format!("https://127.0.0.1:{port}");
        let cluster = json!({"server": server, "certificate-authority": self.path("ca.pem")});
        let user = json!({"client-certificate": self.path("cert.pem"), "client-key": self.path("key.pem")});
        self.pass("kubeconfig", "kubeconfig", &kubeconfig(&cluster, &user));
        self
    }
}

impl Node {
    pub(crate) fn folders(&self) -> io::Result<Vec<Folder>> {
        let (mut programs, people) = match &self.proof {
            Proof::Certified { authority, kubelet, proxy } => {
                (vec![self.kubelet(authority, kubelet), self.proxy(authority, proxy)], Vec::new())
            }
            Proof::Secrets(secrets) => self.with_secrets(secrets)?,
        };
        for folder in &mut programs {
            let own = self.settings.flags.get(folder.name).map_or(&[][..], Vec::as_slice);
            let stays = |flag: &&String| !own.iter().any(|own| replaces(own, flag));
            let flags = folder.flags.iter().filter(stays).chain(own);
            let lines: Vec<_> = flags.map(String::as_str).chain([""]).collect();
            folder.files.insert("flags".to_owned(), lines.join("\n"));
        }
        programs.extend(people);
        Ok(programs)
    }

    /// Returns the directories of the programs, and those of the other identities.
    fn with_secrets(&self, secrets: &Secrets) -> io::Result<(Vec<Folder>, Vec<Folder>)> {
        let authority = Issuer::cluster(secrets)?;
        let (ca, name) = (&authority.own.certificate, &self.name);
        let hosts = [name.clone(), self.address.to_string()];
        let kubelet = authority.issue(&format!("{NODE_USER}{name}"), Some(NODES), &hosts)?;
        let proxy = authority.issue(PROXY_USER, None, &[])?;
        let mut programs = vec![self.kubelet(ca, &kubelet), self.proxy(ca, &proxy)];
        if self.is_member {
            programs.extend(self.control_plane(&authority, secrets)?);
        }
        let admin = Folder::new(ADMIN, ca, &authority.admin()?).client_of(GATEWAY_PORT);
        Ok((
            programs,
            vec![admin, client(LOCKSMITH, "corebox:locksmith", &authority, GATEWAY_PORT)?],
        ))
    }

    /// The controllers use the apiserver of their machine, which is never older than they are.
    fn control_plane(&self, authority: &Issuer, secrets: &Secrets) -> io::Result<[Folder; 3]> {
        let tokens = Issuer::named(secrets, "service-accounts")?.own;
        let user = "system:kube-controller-manager";
        let mut controllers = client(CONTROLLER_MANAGER, user, authority, API_PORT)?;
        controllers.pass("service-account-private-key-file", "tokens-key.pem", &tokens.key);
        controllers.pass("cluster-signing-key-file", "ca-key.pem", &authority.own.key);
        let ca = controllers.path("ca.pem");
        controllers.flags(&format!(
            "--cluster-signing-cert-file={ca} --root-ca-file={ca} --use-service-account-credentials \
             --flex-volume-plugin-dir={VOLUME_PLUGINS}"
        ));
        if let Some(pods) =
            self.settings.pod_network.as_ref().filter(|_| !self.settings.has_flannel)
        {
            controllers.flags(&format!("--allocate-node-cidrs --cluster-cidr={pods}"));
        }
        let mut scheduler = client(SCHEDULER, "system:kube-scheduler", authority, API_PORT)?;
        for folder in [&mut controllers, &mut scheduler] {
            // With a port for metrics, they ask the apiserver who may read them.
            let own = folder.path("kubeconfig");
            folder.flags(&format!(
                "--secure-port=0 --profiling=false --authentication-kubeconfig={own} --authorization-kubeconfig={own}"
            ));
        }
        Ok([self.apiserver(authority, &tokens, secrets)?, controllers, scheduler])
    }

    fn apiserver(
        &self,
        authority: &Issuer,
        tokens: &Issued,
        secrets: &Secrets,
    ) -> io::Result<Folder> {
        let Self { address, settings: Settings { domain, service_network, .. }, .. } = self;
        let service = format!("kubernetes.default.svc.{domain}");
        let mut hosts = self.settings.names.clone();
        let names = ["kubernetes", "kubernetes.default", "kubernetes.default.svc"];
        hosts.extend(names.map(str::to_owned));
        let addresses = [Ipv4Addr::LOCALHOST, *address, self.settings.service_address(1)];
        hosts.extend(addresses.iter().map(Ipv4Addr::to_string));
        hosts.extend([self.name.clone(), service.clone()]);
        hosts.sort();
        hosts.dedup();
        let mut folder = Folder::new(
            APISERVER,
            &authority.own.certificate,
            &authority.issue(APISERVER, None, &hosts)?,
        );
        let [ca, certificate, key] =
            ["ca.pem", "cert.pem", "key.pem"].map(|file| folder.path(file));
        folder.flags(&format!(
            "--advertise-address={address} --secure-port={API_PORT} --service-cluster-ip-range={service_network} \
             --etcd-servers=https://127.0.0.1:2379 --etcd-cafile={TLS_FOLDER}/ca.pem \
             --etcd-certfile={TLS_FOLDER}/client.pem --etcd-keyfile={TLS_FOLDER}/client-key.pem \
             --tls-cert-file={certificate} --tls-private-key-file={key} --client-ca-file={ca} \
             --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction --allow-privileged \
             --profiling=false --kubelet-certificate-authority={ca} --kubelet-preferred-address-types=InternalIP \
             --service-account-issuer=https://{service} --shutdown-watch-termination-grace-period=3s \
             --requestheader-allowed-names=front-proxy-client --requestheader-username-headers=X-Remote-User \
             --requestheader-group-headers=X-Remote-Group --requestheader-extra-headers-prefix=X-Remote-Extra-"
        ));
        // The limits must not delete the user's own log, and a policy for a webhook may record secrets.
        let own = self.settings.flags.get(APISERVER).map_or(&[][..], Vec::as_slice);
        let destinations = ["--audit-log-path", "--audit-webhook-config-file"];
        if !own.iter().any(|flag| destinations.contains(&&*flag_name(flag))) {
            folder.flags(AUDIT_LOG);
            folder.pass("audit-policy-file", "audit-policy.yaml", AUDIT_POLICY);
        }
        // `roles.yaml` gives it its rights.
        let of_kubelets = authority.issue("kube-apiserver-kubelet-client", None, &[])?;
        folder.pass("kubelet-client-certificate", "kubelet-client.pem", &of_kubelets.certificate);
        folder.pass("kubelet-client-key", "kubelet-client-key.pem", &of_kubelets.key);
        folder.pass("service-account-key-file", "tokens.pem", &tokens.certificate);
        folder.pass("service-account-signing-key-file", "tokens-key.pem", &tokens.key);
        let front = Issuer::named(secrets, "front-proxy")?;
        let of_front = front.issue("front-proxy-client", None, &[])?;
        folder.pass("requestheader-client-ca-file", "front-proxy-ca.pem", &front.own.certificate);
        folder.pass("proxy-client-cert-file", "front-proxy.pem", &of_front.certificate);
        folder.pass("proxy-client-key-file", "front-proxy-key.pem", &of_front.key);
        let keys = encryption_keys(secrets);
        let encryption = json!({
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "EncryptionConfiguration",
            "resources": [{"resources": ["secrets"], "providers": [{"secretbox": {"keys": keys}}, {"identity": {}}]}],
        });
        folder.pass("encryption-provider-config", "encryption.json", &format!("{encryption:#}"));
        Ok(folder)
    }

    fn kubelet(&self, authority: &str, own: &Issued) -> Folder {
        let Self { name, address, settings, .. } = self;
        let mut folder = Folder::new(KUBELET, authority, own).client_of(GATEWAY_PORT);
        let config = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"x509": {"clientCAFile": folder.path("ca.pem")}},
            "tlsCertFile": folder.path("cert.pem"),
            "tlsPrivateKeyFile": folder.path("key.pem"),
            "cgroupDriver": "systemd",
            "clusterDNS": [settings.service_address(10)],
            "clusterDomain": settings.domain,
            "resolvConf": "/run/systemd/resolve/resolv.conf",
            "staticPodPath": "/etc/kubernetes/manifests",
            "volumePluginDir": VOLUME_PLUGINS,
            "registerWithTaints": settings.taints,
            "failSwapOn": false,
            "shutdownGracePeriod": "30s",
            "shutdownGracePeriodCriticalPods": "10s",
            // Pods must not take the memory of the store and the control plane.
            "systemReserved": {"memory": if self.is_member { "768Mi" } else { "256Mi" }, "pid": "2000"},
        });
        // In YAML, Kubernetes would read a taint's `yes` as a boolean.
        folder.pass("config", "config.json", &format!("{config:#}"));
        folder.flags(&format!("--hostname-override={name} --node-ip={address}"));
        folder
    }

    fn proxy(&self, authority: &str, own: &Issued) -> Folder {
        let mut folder = Folder::new(PROXY, authority, own).client_of(GATEWAY_PORT);
        let name = &self.name;
        folder.flags(&format!(
            "--hostname-override={name} --proxy-mode=nftables --nodeport-addresses=0.0.0.0/0"
        ));
        if self.settings.has_flannel {
            folder.flags("--detect-local-mode=BridgeInterface --pod-bridge-interface=cni0");
        } else if let Some(pods) = &self.settings.pod_network {
            folder.flags(&format!("--cluster-cidr={pods}"));
        }
        folder
    }
}

/// Returns `true` if a flag of the user takes the place of a built-in one. A second flag with a list would add to the
/// first, which is right only for the admission plugins.
fn replaces(own: &str, built_in: &str) -> bool {
    match [&*flag_name(own), &*flag_name(built_in)] {
        ["--authorization-config", "--authorization-mode"] => true,
        [own, built_in] => own == built_in && own != "--enable-admission-plugins",
    }
}

fn client(folder: &'static str, user: &str, authority: &Issuer, port: u16) -> io::Result<Folder> {
    Ok(Folder::new(folder, &authority.own.certificate, &authority.issue(user, None, &[])?)
        .client_of(port))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use provision::wire::cloud_config::config::CloudConfig;
    use provision::wire::kubernetes::Kubernetes;

    /// Returns the settings of a section with the further lines `more`.
    fn settings(more: &str) -> Settings {
        let digits = "ab".repeat(32);
        let text = format!(
            "#cloud-config\ncoreos:\n  tls-secret: {digits}\n  kubernetes:\n    \
             extension: https://example.com/k.raw\n    sha256: {digits}\n    {more}\n"
        );
        let section = CloudConfig::parse(&text).unwrap().coreos.kubernetes;
        let Kubernetes::Given(section) = section else { panic!("{text}") };
        section.settings
    }

    pub(crate) fn node(is_member: bool, more: &str) -> Node {
        let address = Ipv4Addr::new(192, 0, 2, 7);
        let proof = Proof::Secrets(Secrets::of("secret", None));
        Node { name: "one".to_owned(), address, is_member, settings: settings(more), proof }
    }

    #[test]
    fn worker_gets_no_control_plane_and_flags_of_the_user_are_last() {
        let folders =
            node(false, "proxy-flags: ['--proxy-mode=iptables', '--a=b c']").folders().unwrap();
        let names: Vec<_> = folders.iter().map(|folder| folder.name).collect();
        assert_eq!(names, [KUBELET, PROXY, ADMIN, LOCKSMITH]);
        assert!(folders[1].files["flags"].ends_with("=cni0\n--proxy-mode=iptables\n--a=b c\n"));
        assert!(!folders[1].files["flags"].contains("nftables"));
    }

    #[test]
    fn control_plane_has_the_safe_defaults() {
        let flags = |more: &str, name: &str| {
            let folders = node(true, more).folders().unwrap();
            folders.into_iter().find(|folder| folder.name == name).unwrap().files["flags"].clone()
        };
        for (name, flag) in [
            (APISERVER, "--profiling=false"),
            (APISERVER, "--audit-log-maxsize="),
            (CONTROLLER_MANAGER, "--authorization-kubeconfig="),
            (SCHEDULER, "--authentication-kubeconfig="),
        ] {
            assert!(flags("", name).contains(flag), "{name} lacks {flag}");
        }
        assert_eq!(
            flags("apiserver-flags: [--audit_log_path=/a]", APISERVER).matches("--audit").count(),
            1
        );
    }

    #[test]
    fn second_run_makes_the_same_files() {
        let files = || {
            node(true, "")
                .folders()
                .unwrap()
                .into_iter()
                .map(|folder| folder.files)
                .collect::<Vec<_>>()
        };
        assert_eq!(files(), files());
    }
}
