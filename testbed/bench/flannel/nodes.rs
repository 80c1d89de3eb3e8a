//! Two namespaces with a cable between them, and a daemon in each.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use base::env_file;
use testbed::error::LabError;
use testbed::lab::Lab;
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::wait;

const SOON: Duration = Duration::from_secs(20);
/// Networks by their names, with their configurations.
const NETWORKS: [(&str, &str); 5] = [
    ("partial", r#"{"Network":"10.50.0.0/16","Backend":{"Type":"udp"}}"#),
    (
        "complete",
        r#"{"Network":"10.51.0.0/16","Backend":{"Type":"udp","Port":8286,"PartialChecksums":false}}"#,
    ),
    ("sealed", r#"{"Network":"10.52.0.0/16","Backend":{"Type":"udp","Port":8287,"Encrypt":true}}"#),
    ("vxlan", r#"{"Network":"10.53.0.0/16","Backend":{"Type":"vxlan","VNI":5}}"#),
    ("routes", r#"{"Network":"10.54.0.0/16","Backend":{"Type":"host-gw"}}"#),
];

/// Both nodes.
pub(super) struct Nodes {
    pub(super) lab: Lab,
    /// The store and the daemons. They end with the nodes.
    programs: Vec<RunningProgram>,
}

impl Nodes {
    pub(super) fn start() -> Result<Self, LabError> {
        let lab = Lab::start(Lifetime::Owned)?;
        let names = [lab.net().plug(1)?, lab.net().plug(2)?];
        let [one, two] = &names;
        ip(&format!("-n {one} link add wire0 type veth peer name wire0 netns {two}"))?;
        for (number, name) in names.iter().enumerate() {
            let address = Self::address(number + 1);
            ip(&format!("-n {name} link set lo up"))?;
            ip(&format!("-n {name} addr add {address}/24 dev wire0"))?;
            ip(&format!("-n {name} link set wire0 up"))?;
        }
        let (client, peer) = (Self::store(), "http://127.0.0.1:2380");
        let store = Program::new(testbed::binary())
            .args(["etcd", "--enable-v2", "--data-dir"])
            .arg(lab.folder("store")?)
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer])
            .args(["--initial-cluster", &format!("default={peer}")])
            .inside(one)
            .start(lab.lifetime(), &lab.dir().join("store.log"))?;
        let mut nodes = Self { lab, programs: vec![store] };
        for (name, config) in NETWORKS {
            let key = format!("/coreos.com/network/{name}/config");
            wait::until("the store", SOON, || nodes.set(&key, config))
                .map_err(|error| LabError::Missing(error.to_string()))?;
        }
        let all = NETWORKS.map(|(name, _)| name).join(",");
        for number in [1, 2] {
            let folder = nodes.subnets(number);
            let daemon = nodes.pinned(number, "flanneld").args(["-networks", &all]);
            let daemon = daemon.args(["-iface", "wire0", "-etcd-endpoints", &Self::store()]);
            let log = nodes.lab.dir().join(format!("flanneld{number}.log"));
            let daemon = daemon.arg("-subnet-dir").arg(folder).start(nodes.lab.lifetime(), &log)?;
            nodes.programs.push(daemon);
        }
        nodes.connect_by_hand()?;
        Ok(nodes)
    }

    /// Address of a node on the cable.
    pub(super) fn address(number: usize) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, u8::try_from(number).unwrap_or_default())
    }

    pub(super) fn store() -> String {
        format!("http://{}:2379", Self::address(1))
    }

    pub(super) fn namespace(&self, number: u8) -> String {
        format!("{}-n{number}", self.lab.id())
    }

    /// Prepares an applet on the core of a node.
    pub(super) fn pinned(&self, number: u8, applet: &str) -> Program {
        let core = (number - 1).to_string();
        let program = Program::new("taskset").args(["-c", &core]).arg(testbed::binary());
        program.arg(applet).inside(&self.namespace(number))
    }

    pub(super) fn set(&self, key: &str, value: &str) -> Result<String, LabError> {
        let etcdctl =
            Program::new(testbed::binary()).args(["etcdctl", "--endpoint", &Self::store()]);
        let etcdctl = etcdctl.args(["set", key, value]).env("ETCDCTL_API", "2");
        etcdctl.inside(&self.namespace(1)).run(SOON)
    }

    fn subnets(&self, number: u8) -> PathBuf {
        self.lab.dir().join(format!("subnets{number}"))
    }

    /// Connects the nodes with the same kinds of devices and routes as the daemons.
    fn connect_by_hand(&self) -> Result<(), LabError> {
        for (number, other) in [(1, 2), (2, 1)] {
            let (node, own, peer) =
                (self.namespace(number), Self::address(number.into()), Self::address(other));
            ip(&format!(
                "-n {node} link add hand0 mtu 1450 type vxlan id 77 dstport 4790 local {own} remote {peer} dev wire0"
            ))?;
            ip(&format!("-n {node} addr add 10.60.0.{number}/24 dev hand0"))?;
            ip(&format!("-n {node} link set hand0 up"))?;
            ip(&format!("-n {node} addr add 10.61.0.{number}/32 dev lo"))?;
            ip(&format!("-n {node} route add 10.61.0.{other}/32 via {peer}"))?;
        }
        Ok(())
    }

    /// Returns an address of the second node on each path.
    pub(super) fn paths(&self) -> Result<Vec<(&'static str, Ipv4Addr)>, LabError> {
        let mut paths = vec![
            ("veth", Self::address(2)),
            ("vxlan by hand", Ipv4Addr::new(10, 60, 0, 2)),
            ("routes by hand", Ipv4Addr::new(10, 61, 0, 2)),
        ];
        for (name, _) in NETWORKS {
            let file = self.subnets(2).join(format!("{name}.env"));
            let subnet = wait::until(name, SOON, || {
                let text = std::fs::read(&file).map_err(|error| error.to_string())?;
                let subnet = env_file::parse(&text).remove("FLANNEL_SUBNET");
                subnet.ok_or_else(|| "no subnet".to_owned())
            });
            let subnet = subnet.map_err(|error| LabError::Missing(error.to_string()))?;
            let first = subnet.split('/').next().and_then(|ip| ip.parse::<Ipv4Addr>().ok());
            let first = first.ok_or_else(|| LabError::Missing(subnet.clone()))?;
            if name == "routes" {
                // There is no tunnel with an address.
                ip(&format!("-n {} addr add {first}/32 dev lo", self.namespace(2)))?;
                paths.push((name, first));
            } else {
                paths.push((name, Ipv4Addr::from_bits(first.to_bits() - 1)));
            }
        }
        for (name, address) in &paths {
            let ping = format!("ping -c 1 -W 1 {address}");
            wait::until(name, SOON, || {
                Program::line(&ping).inside(&self.namespace(1)).run(SOON).map(drop)
            })
            .map_err(|error| LabError::Missing(error.to_string()))?;
        }
        Ok(paths)
    }

    pub(super) fn iperf_server(&self) -> Result<RunningProgram, LabError> {
        let server = Program::line("taskset -c 1 iperf3 -s").inside(&self.namespace(2));
        let server = server.start(self.lab.lifetime(), &self.lab.dir().join("iperf3.log"))?;
        wait::until("iperf3", SOON, || {
            let port = "ss -ltnH sport = :5201";
            let found = Program::line(port).inside(&self.namespace(2)).run(SOON)?;
            if found.is_empty() { Err(LabError::Missing("port 5201".to_owned())) } else { Ok(()) }
        })
        .map_err(|error| LabError::Missing(error.to_string()))?;
        Ok(server)
    }

    /// Returns the speed of one TCP stream to an address, in Gbit/s.
    pub(super) fn iperf(&self, address: Ipv4Addr, seconds: u8) -> Result<f64, LabError> {
        let client = format!("taskset -c 0 iperf3 -J -t {seconds} -c {address}");
        let limit = SOON + Duration::from_secs(seconds.into());
        let result = Program::line(&client).inside(&self.namespace(1)).run(limit)?;
        let result: serde_json::Value = serde_json::from_str(&result).unwrap_or_default();
        let speed = result["end"]["sum_received"]["bits_per_second"].as_f64();
        speed
            .map(|speed| speed / 1e9)
            .ok_or_else(|| LabError::Missing("iperf3's result".to_owned()))
    }
}

pub(super) fn ip(line: &str) -> Result<String, LabError> {
    Program::line(&format!("ip {line}")).run(SOON)
}
