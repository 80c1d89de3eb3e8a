//! The cluster in one process that `cargo xtask up --local` starts.

use std::time::Duration;

use local_nodes::Nodes;
use testbed::{examples, fleet, inputs};

/// Timeout of each step, for a loaded machine.
const LIMIT: Duration = Duration::from_secs(20);

/// Starts three nodes and waits until store and fleet know all of them.
fn three() -> Nodes {
    // The test harness shows the log if the test fails.
    local_nodes::start_logging();
    let nodes = Nodes::owned(3).unwrap();
    nodes.ready(LIMIT).unwrap();
    nodes
}

/// Submits a unit file to fleet.
fn submit(nodes: &Nodes, (name, text): (&str, &str)) {
    let path = nodes.layout().dir().join(name);
    std::fs::write(&path, text).unwrap();
    nodes.layout().fleetctl(1).arg("submit").arg(path).run(LIMIT).unwrap();
}

/// Waits until a unit runs on exactly one machine other than `away`; returns that machine.
fn wait_until_moved(nodes: &Nodes, unit: &str, through: u8, away: Option<&str>) -> String {
    let look = |states: &[fleet::UnitState]| match fleet::runs_on(states, unit)[..] {
        [host] if Some(host) != away => Some(host.to_owned()),
        _ => None,
    };
    nodes.view().states_until(through, "the unit to run", LIMIT, look).unwrap()
}

#[test]
fn three_nodes_in_one_process_run_the_example_units() {
    let nodes = three();
    for file in examples::PLAIN.files {
        submit(&nodes, file);
    }
    let start = nodes.layout().fleetctl(2).arg("start").args(examples::PLAIN.names(3));
    let output = start.run(LIMIT).unwrap();
    assert!(output.contains("launched"), "{output}");
    examples::PLAIN.run_everywhere(nodes.view(), 3, 3, LIMIT).unwrap();
    let status = nodes.view().status(&[1, 2, 3]).unwrap();
    assert_eq!((status.members.len(), status.machines.len()), (3, 3));
    assert!(status.members.contains(&status.leader));
    let mut hosts: Vec<_> = examples::PLAIN
        .instances(3)
        .iter()
        .flat_map(|unit| fleet::runs_on(&status.states, unit))
        .map(str::to_owned)
        .collect();
    hosts.sort_unstable();
    hosts.dedup();
    assert_eq!(hosts.len(), 3, "instances that conflict share no machine: {hosts:?}");
}

#[test]
fn unit_moves_when_its_node_is_halted() {
    let mut nodes = three();
    submit(&nodes, inputs::PLAIN);
    let unit = "plain@1.service";
    nodes.layout().fleetctl(1).args(["start", unit]).run(LIMIT).unwrap();
    let machines = nodes.view().fleet_ready(1, &[1, 2, 3], LIMIT).unwrap();
    let host = wait_until_moved(&nodes, unit, 1, None);
    let gone = *machines.iter().find(|(_, id)| **id == host).unwrap().0;
    let rest: Vec<u8> = [1, 2, 3].into_iter().filter(|number| *number != gone).collect();
    nodes.halt(gone).unwrap();
    nodes.view().store(gone).healthy().expect_err("nothing of the node may run");
    assert_ne!(wait_until_moved(&nodes, unit, rest[0], Some(&host)), host);
    nodes.view().store_ready(&rest, LIMIT).unwrap();
    nodes.power_on(gone).unwrap();
    nodes.ready(LIMIT).unwrap();
}
