//! The machines of a run, each on a loop disk, and their services.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::random::Random;
use parking_lot::Mutex;

use crate::acme::Site;
use crate::cluster::Kind;
use crate::error::{LabError, chain};
use crate::lab::{self, Lab};
use crate::machine::{self, Machine as _};
use crate::net::Net;
use crate::nodes::Node;
use crate::operator::{NAME, Operator, with_agent};
use crate::process::Program;
use crate::{hoster, name_servers, registry, wait};

/// Places of the members. They are listed by private addresses. The operator's context relies on those of the first.
pub(super) const MEMBERS: std::ops::Range<usize> = 0..3;
/// Places of the workers that stay.
pub(super) const WORKERS: std::ops::Range<usize> = 3..6;
/// Place of the worker that is added and retired.
pub(super) const GUEST: usize = 6;
/// Timeout for a boot or a shutdown.
pub(super) const BOOT: Duration = Duration::from_mins(3);
/// Lifetime of the site's certificate, so that a run has renewals.
const CERTIFICATE_SECONDS: u32 = 900;

/// Machine in one place of the cluster.
#[derive(Debug)]
pub(super) struct Host {
    pub node: Node,
    pub id: String,
    /// Mount point of its disk.
    pub disk: PathBuf,
}

impl Host {
    fn remove(&mut self) {
        self.node.kill();
        lab::unmount(&self.disk);
    }
}

#[derive(Debug)]
pub(super) struct World {
    /// Declared first, so that the machines stop before the lab is removed.
    pub hosts: Vec<Host>,
    /// Members beyond the usual three.
    further: Vec<Host>,
    /// Config with which each member was first installed. The first one lists only itself.
    first_configs: Vec<String>,
    pub rotations: u32,
    /// Places of the members that are reinstalled with an ended secret.
    outdated: Vec<usize>,
    /// Numbers of the members and of the workers that stay. Clients follow them, as they would by DNS.
    pub numbers: Arc<Mutex<Vec<u8>>>,
    site: Site,
}

impl World {
    pub(super) fn new() -> Result<Self, LabError> {
        let mut site = Site::at_a_hoster(Kind::Containers, CERTIFICATE_SECONDS)?;
        site.cluster.start_registry()?;
        registry::push_applications(site.cluster.lab())?;
        Ok(Self {
            hosts: Vec::new(),
            further: Vec::new(),
            first_configs: Vec::new(),
            rotations: 0,
            outdated: Vec::new(),
            numbers: Arc::new(Mutex::new((1..=6).collect())),
            site,
        })
    }

    /// Founds the cluster on one machine, adds the others, and deploys the services.
    pub(super) fn start(&mut self) -> Result<(), LabError> {
        let (first, public) = (Net::address(1), hoster::public(1));
        self.operator().run(&format!(
            "sed -i 's/members: .*/members: [\"{first}\"]/' {NAME}/*.yml; corebox context use {NAME} --members {public}"
        ))?;
        self.install(MEMBERS.start)?;
        self.is_well(BOOT)?;

        self.operator().run(&format!(
            "corebox cluster set --yes members=3 firewall='5432 from {}'",
            hoster::OPERATOR
        ))?;
        (MEMBERS.start + 1..WORKERS.end).try_for_each(|place| self.install(place))?;
        self.is_well(BOOT)?;
        self.operator().run(&name_servers::setting("shop.example"))?;
        self.refresh_configs()?;

        let (units, postgres) = (
            concat!(env!("CARGO_MANIFEST_DIR"), "/inputs/chaos"),
            registry::application_layer("postgres"),
        );
        self.operator().run(&format!(
            "cp '{units}'/* .; sed -i s/MARK/{}/ fenced@.service
            mkdir postgres; tar -C postgres -xf '{}'; touch postgres/dev/null
            for unit in db shop fenced; do fleetctl deploy $unit@.service; done
            for stack in private intruder trio; do fleetctl deploy $stack.yaml; done",
            std::process::id(),
            postgres.display()
        ))?;
        Ok(())
    }

    pub(super) fn operator(&self) -> &Operator {
        &self.site.operator
    }

    pub(super) fn lab(&self) -> &Lab {
        self.site.cluster.lab()
    }

    /// Boots a new machine with an empty disk, instead of any other in this place. A member gets the config that its
    /// place has always had, as in a cloud that cannot change user-data.
    pub(super) fn install(&mut self, place: usize) -> Result<(), LabError> {
        if let Some(old) = self.hosts.get_mut(place) {
            old.remove();
        }
        let is_member = MEMBERS.contains(&place);
        if is_member && place == self.first_configs.len() {
            self.first_configs.push(self.site.member_config()?);
        }
        self.outdated.extend((is_member && self.rotations > 0).then_some(place));

        let number = self.numbers.lock().get(place).copied().unwrap_or(7);
        let config = match self.first_configs.get(place) {
            Some(first) => first.clone(),
            // The database's clients do not know the guest, which is retired again.
            None => format!(
                "{}  fleet: {{metadata: 'docker=true,stays={}'}}\n",
                self.operator().config("worker")?,
                place != GUEST
            ),
        };
        let host = self.boot(number, &config, !is_member)?;
        match self.hosts.get_mut(place) {
            Some(old) => *old = host,
            None => self.hosts.push(host),
        }
        Ok(())
    }

    fn boot(&self, number: u8, config: &str, has_docker: bool) -> Result<Host, LabError> {
        let disk = self.lab().folder(&format!("node{number}"))?;
        let format = "truncate -s 4G $0.disk; mkfs.ext4 -q -E lazy_journal_init $0.disk
            mount -o loop,noinit_itable $0.disk $0; rm $0.disk";
        Program::line("sh -euc").arg(format).arg(&disk).run(BOOT)?;
        let id = Random::from_system().hex(16);
        let mut node = Node::create(self.lab(), number, config)?.with_id(&id);
        if has_docker {
            node.put_in_etc("docker/daemon.json", &registry::daemon_json())?;
            node = node.with_docker()?;
        }
        node.power_on()?;
        Ok(Host { node, id, disk })
    }

    /// Gives the present secret to the members that are reinstalled with an ended one.
    pub(super) fn configure_outdated(&mut self) -> Result<(), LabError> {
        for place in std::mem::take(&mut self.outdated) {
            let address = self.hosts[place].node.address();
            let script = format!("corebox machine configure {address} --role member --yes");
            self.operator().until(&with_agent(&script), BOOT)?;

            let node = &mut self.hosts[place].node;
            wait::until("its reboot", BOOT, || node.awaits_reboot().ok_or("it runs"))?;
            node.kill();
            node.power_on()?;
        }
        Ok(())
    }

    pub(super) fn add_member(&mut self, number: u8) -> Result<(), LabError> {
        let host = self.boot(number, &self.site.member_config()?, false)?;
        self.further.push(host);
        Ok(())
    }

    /// Turns the member that was added last off for good.
    pub(super) fn remove_member(&mut self) {
        self.further.pop().iter_mut().for_each(Host::remove);
    }

    /// Turns the guest off for good.
    pub(super) fn remove_guest(&mut self) {
        self.hosts.split_off(GUEST).iter_mut().for_each(Host::remove);
    }

    /// Gives a machine that is off the other of its two addresses.
    pub(super) fn readdress(&mut self, place: usize) {
        let number = &mut self.numbers.lock()[place];
        *number ^= 16;
        self.hosts[place].node.readdress(self.site.cluster.lab(), *number);
    }

    /// Writes the present members into the configs, as the manual asks after a change.
    pub(super) fn refresh_configs(&self) -> Result<(), LabError> {
        self.operator().run("corebox cluster config").map(drop)
    }

    /// Waits until fleet has exactly these machines, and `corebox status` finds nothing.
    pub(super) fn is_well(&self, limit: Duration) -> Result<(), LabError> {
        let mut ids: Vec<_> =
            self.hosts.iter().chain(&self.further).map(|host| host.id.as_str()).collect();
        ids.sort_unstable();
        let script = format!(
            "sleep 0.5; machines=$(fleetctl list-machines --no-legend --full --fields machine | sort | xargs)
            corebox status >&2; echo $machines >&2; [ \"$machines\" = '{}' ]",
            ids.join(" ")
        );
        let ask = || match self.operator().run(&script) {
            Err(LabError::Failed { output, .. }) => Err(output),
            answer => answer.map(drop).map_err(|error| chain(&error)),
        };
        Ok(wait::until("all to be well", limit, ask)?)
    }

    pub(super) fn keep_logs(&mut self) -> PathBuf {
        let failures = self.lab().failures();
        for host in self.hosts.iter_mut().chain(&mut self.further) {
            machine::collect(&mut host.node, &failures);
        }
        let state = "corebox status; fleetctl list-units; fleetctl list-machines; true";
        let state = self.operator().run(&format!("set +e; ({state}) 2>&1")).unwrap_or_default();
        fs::write(failures.join("status.txt"), state).ok();
        failures
    }
}
