//! Units, states and machines as the API shows them. Pure.

use std::sync::Arc;

use crate::daemon::cluster::Cluster;
use crate::daemon::engine::schedule;
use crate::daemon::job::{Job, Unit};
use crate::daemon::reject_reason::RejectReason;
use crate::daemon::services::survey::Survey;
use fleet_api::wire::api::{self, MachineConditions, MachineVerdict, Placement};
use fleet_api::wire::registry::{MachineObject, StateObject};

/// Returns `true` if a unit has run once on a machine with fleet 1.0, which does not say so itself.
fn seems_done(cluster: &Cluster, name: &str, state: &StateObject) -> bool {
    let id = &state.machine_state.id;
    let is_oneshot = |unit: &Unit| unit.file.values("Service", "Type").last() == Some("oneshot");
    state.active_state == "inactive"
        && state.reason.is_empty()
        && cluster.machines().get(id).is_some_and(|machine| machine.room.is_none())
        && cluster.heartbeat(name) == Some(id)
        && cluster.job(name).and_then(|job| job.unit.as_deref()).is_some_and(is_oneshot)
}

pub(super) fn state(cluster: &Cluster, name: &str, state: &StateObject) -> api::UnitState {
    api::UnitState {
        name: name.to_owned(),
        hash: state.unit_hash.clone(),
        machine_id: state.machine_state.id.clone(),
        systemd_load_state: state.load_state.clone(),
        systemd_active_state: state.active_state.clone(),
        systemd_sub_state: state.sub_state.clone(),
        reason: state.reason.clone(),
        has_ended: state.has_ended || seems_done(cluster, name, state),
        health: state.health.as_deref().cloned(),
        output: state.output.clone(),
    }
}

/// Returns a unit without its options.
pub(super) fn bare_unit(cluster: &Cluster, name: &str, job: &Job) -> api::Unit {
    api::Unit {
        name: name.to_owned(),
        options: Vec::new(),
        desired_state: Some(job.target_state),
        current_state: cluster.current_state(name, job),
        machine_id: job.target.clone().filter(|_| !job.is_global()).unwrap_or_default(),
    }
}

/// Returns the machines that are in danger.
pub(super) fn conditions(cluster: &Cluster) -> Vec<MachineConditions> {
    let troubled = cluster.machines().values().filter(|machine| !machine.conditions.is_healthy());
    let entity = |machine: &MachineObject| MachineConditions {
        machine_id: machine.id.clone(),
        primary_ip: machine.public_ip.clone(),
        conditions: machine.conditions.clone(),
    };
    troubled.map(entity).collect()
}

pub(super) fn machine(cluster: &Cluster, machine: &MachineObject) -> api::Machine {
    let hostname = cluster.vitals(&machine.id).map(|vitals| vitals.hostname.clone());
    api::Machine {
        id: machine.id.clone(),
        primary_ip: machine.public_ip.clone(),
        metadata: machine.metadata.clone(),
        arch: machine.features.arch,
        is_worker: machine.features.worker,
        reports_data: cluster.catalog().report(&machine.id).is_some(),
        takes_calls: machine.features.calls,
        isolates_stacks: machine.features.isolates_stacks && !machine.features.worker,
        knows_sites: machine.features.sites,
        has_history: machine.features.history,
        keeps_copies: cluster.keeps_copies(machine),
        hostname: hostname.filter(|name| base::host::is_named(name)).unwrap_or_default(),
    }
}

pub(super) fn placement(cluster: &Cluster, unit: &Arc<Unit>, job: &Job) -> Placement {
    let verdicts = schedule::placement(cluster, unit);
    let machines = verdicts.into_iter().map(|(machine, verdict)| {
        let is_scheduled_here = job.target.as_deref() == Some(machine.id.as_str());
        let refusal = verdict.as_ref().err();
        let wants_other_machine =
            refusal.map(|why| matches!(why, RejectReason::OtherMachine { .. }));
        let (ok, reason) = match verdict {
            Ok(_) if is_scheduled_here => (true, "it is scheduled here".to_owned()),
            Ok(_) if job.is_global() => (true, "it belongs here".to_owned()),
            Ok(_) if cluster.running_on(unit.name.as_str()).any(|id| id == machine.id) => {
                (true, "it has to stop here before it starts anywhere".to_owned())
            }
            Ok(_) if let Some(disk) = machine.conditions.full_disks.first() => {
                (true, format!("{disk}, so it runs here only if no other machine fits"))
            }
            Ok(units) => (true, format!("it could run here, beside {units} units")),
            Err(reason) => (false, reason.to_string()),
        };
        let primary_ip = machine.public_ip.clone();
        MachineVerdict {
            machine_id: machine.id.clone(),
            primary_ip,
            ok,
            reason,
            wants_other_machine,
        }
    });
    let is_moving = cluster.transits().contains_key(unit.name.as_str())
        || cluster
            .services()
            .owner(&unit.name)
            .is_some_and(|service| Survey::of(cluster, service).is_busy());
    Placement { unit: unit.name.to_string(), machines: machines.collect(), is_moving }
}
