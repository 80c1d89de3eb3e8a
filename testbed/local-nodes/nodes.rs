//! All nodes of a local cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::node::Node;
use testbed::error::LabError;
use testbed::lab::{self, LabFolders};
use testbed::local::control::PowerCommand;
use testbed::local::layout::{self, LocalLayout};
use testbed::view::ClusterView;

/// Nodes that run in this process.
#[derive(Debug)]
pub struct Nodes {
    layout: LocalLayout,
    running: BTreeMap<u8, Node>,
    /// `true` if dropping this value removes files and sockets too.
    owned: bool,
}

impl Nodes {
    /// Powers on all nodes of a cluster. The caller removes its files.
    pub fn start(layout: LocalLayout) -> Result<Self, LabError> {
        let mut nodes = Self { layout, running: BTreeMap::new(), owned: false };
        for number in nodes.layout.numbers() {
            nodes.running.insert(number, Node::start(&nodes.layout, number)?);
        }
        Ok(nodes)
    }

    /// Powers on a cluster of `size` nodes. Dropping it removes everything.
    pub fn owned(size: u8) -> Result<Self, LabError> {
        let mut nodes = Self::start(LocalLayout::find(&LabFolders::create()?, size)?)?;
        nodes.owned = true;
        Ok(nodes)
    }

    /// Addresses and paths of the nodes.
    #[must_use]
    pub fn layout(&self) -> &LocalLayout {
        &self.layout
    }

    /// View of the cluster's state.
    #[must_use]
    pub fn view(&self) -> ClusterView<'_> {
        ClusterView::Local(&self.layout)
    }

    pub fn execute(&mut self, command: PowerCommand) -> Result<(), LabError> {
        match command {
            PowerCommand::Halt(number) => self.halt(number),
            PowerCommand::Start(number) => self.power_on(number),
            PowerCommand::Reinstall(_) => Err(LabError::Missing(
                "`--reinstall` needs the machines of `cargo xtask try`".to_owned(),
            )),
        }
    }

    /// Cuts the power of a node. Nothing of it runs when this returns.
    pub fn halt(&mut self, number: u8) -> Result<(), LabError> {
        match self.running.remove(&self.check_number(number)?) {
            Some(_) => Ok(()),
            None => Err(LabError::Missing(format!("node{number} is off already"))),
        }
    }

    pub fn power_on(&mut self, number: u8) -> Result<(), LabError> {
        if self.running.get(&self.check_number(number)?).is_some_and(Node::runs) {
            return Err(LabError::Missing(format!("node{number} is on already")));
        }
        self.running.insert(number, Node::start(&self.layout, number)?);
        Ok(())
    }

    /// Waits until all nodes serve the store and are registered in fleet.
    pub fn ready(&self, limit: Duration) -> Result<(), LabError> {
        let numbers: Vec<u8> = self.layout.numbers().collect();
        self.view().store_ready(&numbers, limit)?;
        self.view().fleet_ready(1, &numbers, limit).map(drop)
    }

    fn check_number(&self, number: u8) -> Result<u8, LabError> {
        let exists = self.layout.numbers().any(|node| node == number);
        let names: Vec<_> = self.layout.numbers().map(layout::name).collect();
        let missing =
            || LabError::Missing(format!("no node{number}; there are {}", names.join(", ")));
        exists.then_some(number).ok_or_else(missing)
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.running.clear();
        if self.owned {
            lab::take_down(self.layout.id());
        }
    }
}
