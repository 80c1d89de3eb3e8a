//! Example units on a cluster: their files, their names, and a wait until they run.

use std::time::Duration;

use crate::error::LabError;
use crate::view::ClusterView;
use crate::{fleet, inputs};

/// Number of instances of the template, at most.
const INSTANCES: u8 = 3;

/// A template that serves a page on port 80, and a global unit.
#[derive(Debug, Clone, Copy)]
pub struct Examples {
    /// Names and texts of the unit files.
    pub files: [(&'static str, &'static str); 2],
}

/// Examples for nodes that cannot run containers.
pub const PLAIN: Examples = Examples { files: [inputs::EXAMPLE, inputs::EXAMPLE_GLOBAL] };
/// Examples whose page comes from a container.
pub const DOCKER: Examples = Examples { files: [inputs::EXAMPLE_DOCKER, inputs::EXAMPLE_GLOBAL] };

impl Examples {
    /// Instances to start on a cluster of `size` nodes. No two may share a machine.
    #[must_use]
    pub fn instances(self, size: u8) -> Vec<String> {
        let instance = |number| self.files[0].0.replace('@', &format!("@{number}"));
        (1..=size.min(INSTANCES)).map(instance).collect()
    }

    /// Names of all units to start.
    #[must_use]
    pub fn names(self, size: u8) -> Vec<String> {
        self.instances(size).into_iter().chain([self.files[1].0.to_owned()]).collect()
    }

    /// Waits until each instance runs on one machine, and the global unit on all `size` machines.
    pub fn run_everywhere(
        self,
        view: ClusterView<'_>,
        through: u8,
        size: u8,
        limit: Duration,
    ) -> Result<(), LabError> {
        view.states_until(through, "the example units to run", limit, |states| {
            let once = |unit: &String| fleet::runs_on(states, unit).len() == 1;
            let global = fleet::runs_on(states, self.files[1].0).len() == usize::from(size);
            (global && self.instances(size).iter().all(once)).then_some(())
        })
    }
}
