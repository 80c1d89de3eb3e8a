//! `up --local`: starts the nodes in a separate process, with the example units.

use std::fs;
use std::time::Duration;

use testbed::error::{LabError, chain};
use testbed::lab::{self, LabFolders};
use testbed::local::LocalLayout;
use testbed::process::{Lifetime, Program, RunningProgram as Process};
use testbed::progress::{Steps, say};
use testbed::view::ClusterView;
use testbed::{examples, wait};

use crate::show;
use crate::up::{self, LabRecord, Start};

/// Timeout for a step: usually one or two seconds, many times that on a busy computer.
const STEP: Duration = Duration::from_mins(5);
/// Timeout for one command.
const COMMAND: Duration = Duration::from_mins(1);

/// Starts a cluster in one process, starts the example units, shows it and leaves it running.
pub(crate) fn up(size: u8) -> Result<(), LabError> {
    up::refuse_second_lab()?;
    let layout = LocalLayout::find(&LabFolders::create()?, size)?;
    LabRecord {
        nodes: layout.numbers().collect(),
        local: Some(layout.clone()),
        ..LabRecord::default()
    }
    .write(layout.dir())?;
    let process = spawn_server(&layout)?;
    up::start(&mut Local { layout, process, size }, &Steps::default())
}

/// Nodes inside one process.
struct Local {
    layout: LocalLayout,
    process: Process,
    size: u8,
}

impl Start for Local {
    const HINT: &str = "`logs node1`, `down node1`, `up node1`";

    fn wait_until_ready(&mut self, steps: &Steps) -> Result<(), LabError> {
        let (view, process) = (ClusterView::Local(&self.layout), &mut self.process);
        let numbers: Vec<u8> = self.layout.numbers().collect();
        steps.step("nodes form a store", || {
            wait::until("the nodes to start", STEP, || {
                process.check().map_err(|error| chain(&error))?;
                let listening = self.layout.control_socket().exists();
                if listening { Ok(()) } else { Err("no socket to control them yet".to_owned()) }
            })?;
            view.store_ready(&numbers, STEP)
        })?;
        steps.step("nodes join fleet", || view.fleet_ready(1, &numbers, STEP)).map(drop)
    }

    /// Links the applets, and writes the environment for shells.
    fn detach(&mut self) -> Result<(), LabError> {
        Program::new(testbed::binary()).arg("--install").arg(self.layout.applets()).run(COMMAND)?;
        let own = self.layout.applets().join("corebox");
        std::os::unix::fs::symlink(testbed::binary(), &own)
            .map_err(LabError::file("link", &own))?;

        // After a reboot, root's file from `try` may still be there.
        let path = lab::environment();
        fs::remove_file(&path).ok();
        fs::write(&path, self.layout.environment()).map_err(LabError::file("write", &path))
    }

    fn take_down(&mut self) {
        self.process.kill();
        let kept = self.layout.dir().join("failures");
        let copied = fs::create_dir_all(&kept)
            .and_then(|()| fs::copy(self.layout.log(), kept.join("local.log")));
        match copied {
            Ok(_) => say(&format!("the nodes' log is in {}", kept.display())),
            Err(why) => say(&format!("the nodes' log could not be saved: {why}")),
        }
        lab::take_down(self.layout.id());
    }

    fn submit_examples(&mut self) -> Result<(), LabError> {
        let fleetctl = || self.layout.fleetctl(1);
        for (name, text) in examples::PLAIN.files {
            let path = self.layout.dir().join(name);
            fs::write(&path, text).map_err(LabError::file("write", &path))?;
            fleetctl().arg("submit").arg(&path).run(COMMAND)?;
        }
        fleetctl()
            .args(["start", "--no-block"])
            .args(examples::PLAIN.names(self.size))
            .run(COMMAND)
            .map(drop)
    }

    fn wait_for_examples(&mut self) -> Result<(), LabError> {
        examples::PLAIN.run_everywhere(ClusterView::Local(&self.layout), 1, self.size, STEP)
    }

    fn show(&mut self) -> Result<(), LabError> {
        show::status()
    }
}

fn spawn_server(layout: &LocalLayout) -> Result<Process, LabError> {
    let process = Program::new(testbed::binary().with_file_name("local-nodes"))
        .arg(serde_json::json!(layout).to_string());
    process.start(Lifetime::Detached, &layout.log())
}
