//! Each operation in each state that can last works, or is refused with its cause.

use std::time::Duration;

use self::Cell::{Refused, Works};
use crate::leader::tests::cluster::MIB;
use crate::leader::tests::fleetd::AGENT_TTL;
use crate::leader::tests::owner::{DB, GENEROUS, NOTICE_TIME, STACK, restore_of};
use crate::leader::tests::shelves::Fault;
use crate::leader::tests::world::World;
use fleet_api::wire::backups::{Action, Cause, Point, S3};

#[derive(Debug, Clone, Copy)]
enum State {
    /// It has backups, and is the machine to which data is asked to move.
    MemberOff,
    MemberDrained,
    /// The data is on a worker, and there is no bucket.
    OneMember,
    BucketRefuses,
    BucketHangs,
}

#[derive(Debug, Clone, Copy)]
enum Operation {
    BackupOfADeploy,
    Backup,
    Restore,
    /// To any machine, and to the member of the state.
    Move,
    MoveThere,
    /// Of another member with backups, if there is one, and of the member of the state.
    Retire,
    RetireThat,
    Reinstall,
}

#[derive(Debug, Clone, Copy)]
enum Cell {
    Works,
    /// The command fails with these words.
    Refused(&'static str),
}

const STATES: [State; 5] = [
    State::MemberOff,
    State::MemberDrained,
    State::OneMember,
    State::BucketRefuses,
    State::BucketHangs,
];

const AWAY: Cell = Refused("the machine is not in the cluster");
const DRAINED: Cell = Refused("is drained");
const LAST_COPY: Cell = Refused("no other");

#[rustfmt::skip]
const TABLE: [(Operation, [Cell; 5]); 8] = [
    //                            off    drained  one member  refuses  hangs
    (Operation::BackupOfADeploy, [Works, Works,   Works,      Works,   Works]),
    (Operation::Backup,          [Works, Works,   Works,      Works,   Works]),
    (Operation::Restore,         [Works, Works,   Works,      Works,   Works]),
    (Operation::Move,            [Works, Works,   Works,      Works,   Works]),
    (Operation::MoveThere,       [AWAY,  DRAINED, Works,      Works,   Works]),
    (Operation::Retire,          [Works, Works,   LAST_COPY,  Works,   Works]),
    (Operation::RetireThat,      [Works, Works,   LAST_COPY,  Works,   Works]),
    (Operation::Reinstall,       [Works, Works,   Works,      Works,   Works]),
];

/// A cluster in a state.
struct Pair {
    world: World,
    /// Backup from before the state.
    point: Point,
    /// Member of the state, and another one with that backup.
    member: String,
    other: String,
}

impl Pair {
    async fn enter(state: State) -> Self {
        let world = match state {
            State::MemberOff | State::MemberDrained => World::new(3, 1),
            State::OneMember => World::new(1, 1),
            State::BucketRefuses | State::BucketHangs => World::new(3, 1).with_bucket(),
        };
        let worker = world.cluster().hosts.keys().next_back().unwrap().clone();
        world.deploy(DB, &worker, 10 * MIB);
        world.until_kept().await;

        let (holders, point) = (world.holders(), world.catalog(STACK).points.remove(0));
        let (member, other) = (holders[0].clone(), holders[holders.len() - 1].clone());
        match state {
            State::MemberOff => world.power_off(&member),
            State::MemberDrained => world.cluster().host(&member).is_drained = true,
            State::OneMember => {}
            State::BucketRefuses => world.set_fault(S3, Some(Fault::RefusesWrites)),
            State::BucketHangs => world.set_fault(S3, Some(Fault::Hangs)),
        }
        world.pass(AGENT_TTL + NOTICE_TIME).await;
        Self { world, point, member, other }
    }

    /// Returns the cause of a refusal. After a success, it has seen the effect.
    async fn attempt(&mut self, operation: Operation) -> Result<(), String> {
        let Self { world, point, member, other } = self;
        let backups = world.cluster().backups();
        let home = world.cluster().homes[DB].clone();
        let moving = |machine| Action::Move { name: DB.to_owned(), machine };
        let leaving = if matches!(operation, Operation::RetireThat) { &*member } else { &*other };

        let action = match operation {
            Operation::BackupOfADeploy => Action::Backup(Cause::Deploy),
            Operation::Backup => Action::Backup(Cause::Command),
            Operation::Restore => restore_of(point).into(),
            Operation::Move => moving(None),
            Operation::MoveThere => moving(Some(member.clone())),
            Operation::Retire | Operation::RetireThat => {
                Action::Vacate { machine: leaving.clone() }
            }
            Operation::Reinstall => {
                let count = world.holders().len();
                world.reinstall(other);
                world.until("new copy", GENEROUS, || world.holders().len() >= count).await;
                return Ok(());
            }
        };
        let failure = world.run(action).await.failure;
        world.until_running().await;
        if !failure.is_empty() {
            return Err(failure);
        }

        let has_effect = match operation {
            Operation::BackupOfADeploy | Operation::Backup => {
                world.cluster().backups().len() > backups.len()
            }
            Operation::Restore => world.take_returns() == backups[&point.id],
            Operation::Move | Operation::MoveThere => world.cluster().homes[DB] != home,
            Operation::Retire | Operation::RetireThat | Operation::Reinstall => {
                world.retire(leaving);
                world.cluster().backups().contains_key(&point.id)
            }
        };
        if has_effect { Ok(()) } else { Err("success without an effect".to_owned()) }
    }
}

#[tokio::test(start_paused = true)]
async fn each_operation_works_in_each_state_or_names_the_cause() {
    let mut wrong = Vec::new();
    for (operation, row) in TABLE {
        for (state, cell) in STATES.into_iter().zip(row) {
            let mut pair = Pair::enter(state).await;
            let result = Box::pin(pair.attempt(operation)).await;
            pair.world.pass(Duration::from_secs(1)).await;

            let is_right = match (cell, &result) {
                (Works, Ok(())) => true,
                (Refused(cause), Err(why)) => why.contains(cause),
                (Works, Err(_)) | (Refused(_), Ok(())) => false,
            };
            if !is_right || !pair.world.take_returns().is_empty() {
                wrong.push(format!("{operation:?} in {state:?}: {result:?}, not {cell:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
