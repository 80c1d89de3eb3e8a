//! The three machines: their config, their disks and their power.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use base::random::Random;
use tokio::sync::watch;

use super::forward::Powered;
use super::{HOST_TIMEOUT, NODES, STEP_TIMEOUT};
use crate::cluster::Kind;
use crate::error::{LabError, chain};
use crate::lab::Lab;
use crate::local::PowerCommand;
use crate::machine::{self, Machine};
use crate::net::Net;
use crate::nodes::{self, Node};
use crate::operator::Operator;
use crate::process::Program;
use crate::view::ClusterView;
use crate::vm::{self, Spec, Vm};
use crate::{inputs, registry, wait};

#[derive(Debug)]
pub(super) struct Machines<'a> {
    lab: &'a Lab,
    /// The operator's `member.yml`.
    config: PathBuf,
    system: System,
    installed: BTreeMap<u8, Box<dyn Machine>>,
    powered: watch::Sender<BTreeSet<u8>>,
}

/// System that the cluster has started with. A later build of the image does not change it.
#[derive(Debug)]
enum System {
    /// Unpacked `/usr`, for container nodes.
    Usr(PathBuf),
    /// Disk image, for virtual machines.
    Disk(PathBuf),
}

impl<'a> Machines<'a> {
    /// Runs `corebox cluster new`, and powers on its members.
    pub(super) fn found(lab: &'a Lab, operator: &Operator, kind: Kind) -> Result<Self, LabError> {
        operator.new_cluster(&NODES)?;
        let config = operator.config_path("member");
        let (system, member) = match kind {
            Kind::Containers => (System::Usr(nodes::usr::unpacked()?), operator.config("member")?),
            Kind::Vms => {
                let disk = lab.dir().join("corebox.img");
                Program::line("cp --reflink=auto")
                    .args([&vm::image()?, &disk])
                    .run(HOST_TIMEOUT)?;
                let member =
                    fs::read_to_string(&config).map_err(LabError::file("read", &config))?;
                (System::Disk(disk), inputs::with_long_timeouts(&(member + "  etcd2:\n  fleet:\n")))
            }
        };
        // The gateway on this computer forwards to each published port.
        let member = member.replace("open: []", &format!("open: [1-65535 from {}]", Net::host()));
        let member = member + &registry::write_files();
        fs::write(&config, member).map_err(LabError::file("write", &config))?;

        let powered = watch::Sender::default();
        let mut machines = Self { lab, config, system, installed: BTreeMap::new(), powered };
        NODES.into_iter().try_for_each(|number| machines.install(number))?;
        Ok(machines)
    }

    pub(super) fn powered(&self) -> Powered {
        self.powered.subscribe()
    }

    /// Waits until all machines are in fleet and can run containers.
    pub(super) fn ready(&mut self, view: ClusterView<'_>) -> Result<(), LabError> {
        for machine in self.installed.values_mut() {
            wait::until(&format!("ssh on {}", machine.name()), STEP_TIMEOUT, || {
                if !machine.is_on() {
                    return Ok(Err(failed_boot(&**machine)));
                }
                machine.ssh().run("true").map(Ok).map_err(|_| "it is booting")
            })??;
        }
        view.fleet_ready(NODES[0], &NODES, STEP_TIMEOUT)?;

        // Docker starts on demand, but a failure has a clearer message here than in a deploy.
        for command in ["start flanneld", "start --no-block docker", "start docker"] {
            for machine in self.installed.values() {
                let started =
                    machine.ssh().run_within(&format!("sudo systemctl {command}"), STEP_TIMEOUT);
                started.map_err(|error| {
                    LabError::Missing(format!("{}: {}", machine.name(), chain(&error)))
                })?;
            }
        }
        Ok(())
    }

    pub(super) fn execute(&mut self, command: PowerCommand) -> Result<(), LabError> {
        self.follow_shutdowns()?;
        let powered = self.powered.borrow().clone();
        match command {
            PowerCommand::Halt(number) if !powered.contains(&number) => {
                Err(LabError::Missing(format!("node{number} is off already")))
            }
            PowerCommand::Start(number) if powered.contains(&number) => {
                Err(LabError::Missing(format!("node{number} is on already")))
            }
            PowerCommand::Reinstall(number) if powered.contains(&number) => {
                self.cut_power(number).and_then(|()| self.install(number))
            }
            PowerCommand::Halt(number) => self.cut_power(number),
            PowerCommand::Start(number) => self.power_on(number),
            PowerCommand::Reinstall(number) => self.install(number),
        }
    }

    /// Completes a `poweroff` or a `reboot` that a machine has begun by itself.
    pub(super) fn follow_shutdowns(&mut self) -> Result<(), LabError> {
        let powered = self.powered.borrow().clone();
        for number in powered {
            let machine = self.machine(number)?;
            if machine.is_on() {
                continue;
            }

            let reboots = machine.awaits_reboot();
            self.cut_power(number)?;
            if reboots {
                self.power_on(number)?;
            }
        }
        Ok(())
    }

    pub(super) fn keep_logs(&mut self) {
        for machine in self.installed.values_mut() {
            machine::collect(&mut **machine, &self.lab.failures());
        }
    }

    /// Powers on a new machine with an empty disk, in place of any that had this number.
    fn install(&mut self, number: u8) -> Result<(), LabError> {
        let config =
            fs::read_to_string(&self.config).map_err(LabError::file("read", &self.config))?;

        let dir = self.lab.dir().join(format!("node{number}"));
        self.installed.remove(&number);
        base::file_tree::remove(&dir).map_err(LabError::file("remove", &dir))?;
        // The disk has the cluster's secret.
        fs::DirBuilder::new().mode(0o700).create(&dir).map_err(LabError::file("make", &dir))?;

        let machine: Box<dyn Machine> = match &self.system {
            System::Usr(usr) => {
                let node = Node::create_on(usr.clone(), self.lab, number, &config)?;
                Box::new(node.with_id(&Random::from_system().hex(16)).with_docker()?)
            }
            System::Disk(disk) => {
                let spec = Spec { disk: Some(disk.clone()), ..Spec::large(number, &config) };
                Box::new(Vm::create(self.lab, spec)?)
            }
        };
        self.installed.insert(number, machine);
        self.power_on(number)
    }

    fn power_on(&mut self, number: u8) -> Result<(), LabError> {
        self.machine(number)?.power_on()?;
        self.powered.send_if_modified(|numbers| numbers.insert(number));
        fs::remove_file(off_marker(self.lab, number)).ok();
        Ok(())
    }

    fn cut_power(&mut self, number: u8) -> Result<(), LabError> {
        self.powered.send_if_modified(|numbers| numbers.remove(&number));
        // The kernel would close the connections of a killed container node, which no power cut does.
        self.lab.net().silence(number);
        self.machine(number)?.kill();

        let marker = off_marker(self.lab, number);
        fs::write(&marker, "").map_err(LabError::file("write", &marker))
    }

    fn machine(&mut self, number: u8) -> Result<&mut Box<dyn Machine>, LabError> {
        self.installed.get_mut(&number).ok_or_else(|| {
            LabError::Missing(format!("node{number} has no disk\nhint: add `--reinstall`"))
        })
    }
}

/// Returns the file that exists while a machine is off.
pub(super) fn off_marker(lab: &Lab, number: u8) -> PathBuf {
    lab.dir().join(format!("node{number}.off"))
}

/// Returns the error for a machine that has stopped during its boot, with its last output.
fn failed_boot(machine: &dyn Machine) -> LabError {
    let logs = [machine.console(), machine.console().with_file_name("qemu.log")];
    let output = logs.map(|log| fs::read(log).unwrap_or_default()).concat();
    let output = crate::process::tail(&String::from_utf8_lossy(&output));
    LabError::Missing(format!("{} does not boot:\n{output}", machine.name()))
}
