//! The trial of `cargo xtask release`: a machine of the last version follows a feed to the new one.

use std::path::PathBuf;
use std::time::Duration;

use base::board::Board;
use testbed::cluster::{Cluster, Kind};
use testbed::error::{LabError, chain};
use testbed::file_server::FileServer;
use testbed::process::Lifetime;
use testbed::progress::{Steps, say};
use testbed::vm::{Spec, Vm};
use testbed::wait;

/// Timeout for a step of an emulated machine.
const TIMEOUT: Duration = Duration::from_mins(15);
const KEY: &str = "/trial";

/// Prints the version once the boot is complete, and the engine serves.
const VERSION: &str = "systemctl is-active --quiet boot-complete.target && \
    update_engine_client -status | grep -q ' (running)' && . /usr/lib/os-release && echo $VERSION";

#[derive(Debug, clap::Args)]
pub(crate) struct Trial {
    /// Board of the machine
    board: Board,
    /// Version that the feed offers
    version: String,
    /// Disk image to begin with
    disk: PathBuf,
    /// Directory of the feed
    feed: PathBuf,
    /// Public key that has signed the feed
    key: PathBuf,
}

impl Trial {
    pub(crate) fn run(&self) -> Result<(), LabError> {
        let mut cluster = Cluster::empty(Kind::Vms, Lifetime::Owned)?;
        let _server = FileServer::start(cluster.lab(), &self.feed)?;
        let key = std::fs::read_to_string(&self.key).map_err(LabError::file("read", &self.key))?;
        let config = format!(
            "{}  update: {{server: '{}', reboot-strategy: etcd-lock}}\n\
             write_files: [{{path: /etc/coreos/update-payload-key.pub.pem, content: {}}}]\n",
            cluster.founding_config(1)?,
            FileServer::feed_url(),
            serde_json::json!(key),
        );
        let spec = Spec {
            board: self.board,
            disk: Some(self.disk.clone()),
            processors: 2,
            ..Spec::new(1, &config)
        };
        cluster.add_machine(Box::new(Vm::create(cluster.lab(), spec)?))?;

        let result = self.update(&cluster);
        if result.is_err() {
            say(&format!("the machine's logs are in {}", cluster.keep_logs().display()));
        }
        result
    }

    fn update(&self, cluster: &Cluster) -> Result<(), LabError> {
        let (steps, ssh) = (Steps::default(), cluster.machine(1).ssh());
        let until = |what: &str, script: &str, is_right: &dyn Fn(&str) -> bool| {
            wait::until(what, TIMEOUT, || {
                let found = ssh.run(script).inspect_err(|_| ssh.disconnect());
                let found = found.map_err(|error| chain(&error))?;
                if is_right(found.trim()) { Ok(()) } else { Err(found) }
            })
        };

        steps.step("a machine boots the last version, and stores a key", || {
            cluster.store_ready(&[1], TIMEOUT)?;
            until("the boot", VERSION, &|_| true)?;
            cluster.store(1).set(KEY, "kept").map(drop)
        })?;
        steps.step("it updates, and reboots by itself", || {
            // The reboot may end the connection.
            ssh.attempt("sudo update_engine_client -check_for_update", TIMEOUT).ok();
            until("the new version", VERSION, &|found| found == self.version)
        })?;
        steps.step("its store, fleet and Docker work, and it reads the feed again", || {
            cluster.fleet_ready(1, &[1], TIMEOUT)?;
            until("the key", &format!("etcdctl get {KEY}"), &|found| found == "kept")?;
            until("Docker", "docker ps --quiet", &str::is_empty)?;
            let check = "sudo update_engine_client -update 2>&1 | tail -n 1";
            until("the feed", check, &|found| found.ends_with("the server has no update"))?;
            until("the lock", "locksmithctl status", &|found| found.starts_with("Available: 1"))?;
            match ssh.run("systemctl --failed --no-legend")?.trim() {
                "" => Ok(()),
                units => Err(LabError::Missing(format!("units have failed:\n{units}"))),
            }
        })
    }
}
