//! Members with the files of a cloud-config, their agents, workers, and the owner's computer.

use std::fs;
use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use base::host::{Host as _, MemoryHost};
use cluster::agent::Agent;
use provision::cloudinit::{Root, cluster_tls};
use provision::wire::trust::{AgentSettings, ROTATION_MARK, SETTINGS};
use testbed::etcd::{Member, TestEnv};
use testbed::etcd_v3;
use testbed::operator::{NAME, Operator};
use testbed::wait;
use tokio::sync::{oneshot, watch};

use crate::SOON;

pub(super) const SECRET: &str = "5d1f0c7a9be24368a7c1e0f4b6d28a93";
const UPDATES: &str = "http://updates.example/";

/// File system of a machine, and its agent while that runs.
pub(super) struct Machine {
    host: MemoryHost,
    folder: PathBuf,
    /// Address of the store on it.
    pub(super) store: SocketAddrV4,
    agent: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Machine {
    fn new(test_env: &TestEnv, name: &str, store: SocketAddrV4) -> Self {
        Self {
            host: MemoryHost::named(name),
            folder: test_env.dir.join(format!("root-{}", store.port())),
            store,
            agent: None,
        }
    }

    pub(super) fn id(&self) -> String {
        self.host.machine_id().unwrap()
    }

    pub(super) fn path(&self, path: &str) -> PathBuf {
        Root::new(&self.folder).at(path)
    }

    fn write(&self, path: &str, content: &[u8]) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), content).unwrap();
    }

    /// Boots with these settings.
    pub(super) fn boot(&mut self, settings: &AgentSettings) {
        self.stop();
        self.write(SETTINGS, &serde_json::to_vec(settings).unwrap());
        let agent = Agent {
            host: Arc::new(self.host.clone()),
            interfaces: Arc::new(base::interfaces::MemoryInterfaces::default()),
            root: Root::new(&self.folder),
            store: self.store.into(),
            observed: watch::Sender::default().subscribe(),
        };
        let (stop, stopped) = oneshot::channel();
        let run = async move {
            tokio::select! {
                biased;
                _ = stopped => {}
                ended = agent.run(|| ()) => ended.unwrap(),
            }
        };
        self.agent = Some((stop, std::thread::spawn(move || etcd_v3::run(run).unwrap())));
    }

    pub(super) fn stop(&mut self) {
        if let Some((stop, thread)) = self.agent.take() {
            drop(stop);
            assert!(thread.join().is_ok() || std::thread::panicking());
        }
    }

    /// Waits until the login message is one sentence with these words.
    pub(super) fn shows(&self, words: &str) {
        wait::until(words, SOON, || {
            let text = fs::read_to_string(self.path("/run/motd.d/44-trust")).unwrap_or_default();
            if text.contains(words) && text.trim().lines().count() == 1 {
                Ok(())
            } else {
                Err(text)
            }
        })
        .unwrap();
    }

    /// Returns a script that runs another one with this machine's certificate and store.
    pub(super) fn script(&self, script: &str) -> String {
        let (tls, store) = (self.path("/run/corebox/tls"), self.store);
        format!(
            "tls={}; export ETCDCTL_ENDPOINTS=https://{store} ETCDCTL_{{CACERT,CA_FILE}}=$tls/ca.pem \
             ETCDCTL_{{CERT,CERT_FILE}}=$tls/client.pem ETCDCTL_{{KEY,KEY_FILE}}=$tls/client-key.pem; {script}",
            tls.display()
        )
    }
}

pub(super) struct Site {
    pub(super) machines: Vec<Machine>,
    pub(super) members: Vec<Member>,
    pub(super) owner: Operator,
    pub(super) test_env: TestEnv,
}

impl Site {
    /// Starts members without TLS.
    pub(super) fn open(case: &str, names: &[&str]) -> Self {
        let mut site = Self::new(case, names, "http");
        crate::start_all(&mut site.members);
        site
    }

    /// Starts members with the secret, and adopts their cluster.
    pub(super) fn secured(case: &str, names: &[&str]) -> Self {
        let mut site = Self::new(case, names, "https");
        for at in 0..names.len() {
            site.boot(at, SECRET, None);
        }
        site.adopt();
        site.owner.until("etcdctl set /ready yes", SOON).unwrap();
        site
    }

    fn new(case: &str, names: &[&str], scheme: &str) -> Self {
        let test_env = crate::test_env(case);
        let members = test_env.cluster(names).unwrap();
        let listed: Vec<_> =
            members.iter().map(|member| member.listed().replace("http", scheme)).collect();
        let members: Vec<_> = members
            .into_iter()
            .map(|member| member.flag("initial-cluster", listed.join(",")))
            .collect();
        let machines = members
            .iter()
            .map(|member| Machine::new(&test_env, &member.name, member.client))
            .collect();
        Self {
            machines,
            members,
            owner: Operator::at(&test_env.dir.join("owner")).unwrap(),
            test_env,
        }
    }

    pub(super) fn hosts(&self) -> Vec<String> {
        self.members.iter().map(|member| member.client.to_string()).collect()
    }

    pub(super) fn adopt(&self) {
        let config = format!(
            "printf '#cloud-config\\ncoreos:\\n  tls-secret: {SECRET}\\n  update: {{server: \"{UPDATES}\"}}\\n' > node.yml"
        );
        let adopt = format!(
            "corebox cluster adopt {NAME} --secret-from node.yml --server {}",
            self.hosts().join(",")
        );
        self.owner.until(&format!("{config}; {adopt}"), SOON).unwrap();
        self.owner.run(&format!("grep {UPDATES} {NAME}/worker.yml")).unwrap();
    }

    /// Boots a member with the files and settings that a cloud-config with these secrets gives it.
    pub(super) fn boot(&mut self, at: usize, secret: &str, former: Option<&str>) {
        self.turn_off(at);
        let machine = &mut self.machines[at];
        let settings = AgentSettings {
            secrets: former.map(|former| (secret.to_owned(), former.to_owned())),
            hosts: vec![self.test_env.host.to_string()],
            ..AgentSettings::default()
        };
        let taken = fs::read(machine.path(ROTATION_MARK))
            .ok()
            .map(|text| serde_json::from_slice(&text).unwrap());
        for file in cluster_tls::files(secret, &settings, taken.as_ref()).unwrap() {
            machine.write(&file.path, &file.content);
        }
        let mut member = crate::with_https(self.members.remove(at).flag("secure-in-steps", "true"));
        let file = |name: &str| machine.path("/run/corebox/tls").join(name).display().to_string();
        for (flag, name) in [
            ("cert-file", "member.pem"),
            ("key-file", "member-key.pem"),
            ("trusted-ca-file", "ca.pem"),
        ] {
            member = member.flag(flag, file(name)).flag(&format!("peer-{flag}"), file(name));
        }
        member = member
            .flag("role-ca-file", file("clients-ca.pem"))
            .flag("trust-file", file("trust.json"));
        member = member
            .flag("client-cert-auth", "true")
            .flag("peer-skip-client-san-verification", "true");
        member.start().unwrap();
        self.members.insert(at, member);
        machine.boot(&settings);
    }

    /// Boots a member with the present `member.yml`, and waits until it has a quorum.
    pub(super) fn reboot(&mut self, at: usize) {
        let [secret, former] =
            ["tls-secret", "former-tls-secret"].map(|key| self.owner.secret(key).unwrap());
        self.boot(at, &secret, Some(&*former).filter(|former| !former.is_empty()));
        self.is_served(&self.machines[at]);
    }

    pub(super) fn turn_off(&mut self, at: usize) {
        self.machines[at].stop();
        self.members[at].stop().ok();
    }

    /// Returns the token in `worker.yml`.
    pub(super) fn first_token(&self) -> String {
        self.owner.run(&format!("sed -n 's/^ *token: //p' {NAME}/worker.yml")).unwrap()
    }

    pub(super) fn settings(&self, token: &str) -> AgentSettings {
        let mut settings =
            AgentSettings { token: Some(token.trim().to_owned()), ..AgentSettings::default() };
        settings.members.hosts = self.hosts();
        settings
    }

    /// Boots a new worker. Its id follows from its name.
    pub(super) fn worker(&self, name: &str, token: &str) -> Machine {
        self.worker_with(name, &self.settings(token))
    }

    pub(super) fn worker_with(&self, name: &str, settings: &AgentSettings) -> Machine {
        let mut machine = Machine::new(&self.test_env, name, self.test_env.ports(1).unwrap()[0]);
        machine.boot(settings);
        machine
    }

    /// Waits until a machine reads with a quorum.
    pub(super) fn is_served(&self, machine: &Machine) {
        let read = "etcdctl --no-sync get --quorum /services/none 2>&1 | grep 'Key not found'";
        self.owner.until(&machine.script(read), SOON).unwrap();
    }

    /// Returns another computer with a context that the owner has given out.
    pub(super) fn colleague(&self, name: &str, role: &str) -> Operator {
        let context = self.owner.run(&format!("corebox access add {name} --role {role}")).unwrap();
        let other = Operator::at(&self.test_env.dir.join(format!("home-{name}"))).unwrap();
        other.program("corebox context import theirs").input(context).run(SOON).unwrap();
        other
    }
}
