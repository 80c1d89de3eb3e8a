//! `cargo xtask chaos`: one cluster lives through rounds of planned work and faults, while clients record.
//!
//! A seed determines what is drawn. The timing is real, so a failure need not return with its seed.

mod bluffs;
mod clients;
mod faults;
mod intruder;
mod membership;
mod transfers;
mod usage;
mod work;
mod world;

use std::time::{Duration, Instant};

use base::random::Random;

use self::bluffs::Bluff;
use self::clients::Clients;
use self::faults::Fault;
use self::transfers::{Kind, Transfer};
use self::usage::Usage;
use self::work::Work;
use self::world::World;
use crate::error::{LabError, chain};
use crate::progress::say;

/// Time after the last repair within which all must be well again.
const RECOVERY: Duration = Duration::from_mins(2);
/// Seconds for which a fault lasts. The longest outlast the leases of machines and fences.
const FAULT_SECONDS: (u64, u64) = (2, 70);

/// Rounds of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Draws {
    All,
    /// Only backups, moves, restores and lost disks.
    Data,
}

/// Begins rounds until the time is over. Fails at the first broken promise, and then keeps the logs of the machines.
pub fn run(length: Duration, seed: u64, draws: Draws) -> Result<(), LabError> {
    let mut world = World::new()?;
    let lived = world.start().and_then(|()| live(&mut world, length, &Random::seeded(seed), draws));
    lived.inspect_err(|_| say(&format!("seed {seed}, logs: {}", world.keep_logs().display())))
}

fn live(
    world: &mut World,
    length: Duration,
    random: &Random,
    draws: Draws,
) -> Result<(), LabError> {
    let (clients, mut usage) = (Clients::of(world), Usage::default());
    let lived = clients.record_during(|| {
        clients.all_succeed(RECOVERY)?;
        // The first quarter is the measure for the last one, so it must see the cluster at its largest.
        for work in Work::OPENING.into_iter().filter(|_| draws == Draws::All) {
            calm(world, &clients, work)?;
            check(world, &clients)?;
        }
        for kind in Kind::ALL {
            transfer(world, &clients, Transfer::draw(kind, random))?;
            check(world, &clients)?;
        }
        call(world, &clients, Bluff::Members)?;
        check(world, &clients)?;

        let begun = Instant::now();
        usage.measure(world, begun.elapsed())?;
        while begun.elapsed() < length {
            let minute = begun.elapsed().as_secs_f64() / 60.0;
            say(&format!("minute {minute:.1}"));
            if random.one_in(6) {
                call(world, &clients, Bluff::draw(random))?;
            } else if draws == Draws::Data || random.one_in(5) {
                transfer(world, &clients, Transfer::draw(pick(random, &Kind::ALL), random))?;
            } else if random.one_in(5) {
                calm(world, &clients, Work::mishap(random))?;
            } else if random.one_in(3) {
                calm(world, &clients, Work::any(random))?;
            } else {
                storm(world, &clients, random)?;
            }
            check(world, &clients)?;
            usage.measure(world, begun.elapsed())?;
        }
        Ok::<_, LabError>(())
    });
    say(&format!("{clients}\n{usage}"));
    lived.and_then(|()| usage.levels_off(length))
}

fn check(world: &World, clients: &Clients) -> Result<(), LabError> {
    bluffs::shake_hands(world)?;
    work::check_release(world)?;
    clients.check().and_then(|()| membership::check(world)).and_then(|()| intruder::check(world))
}

/// Does planned work alone. It must succeed, and so must each request.
fn calm(world: &mut World, clients: &Clients, work: Work) -> Result<(), LabError> {
    say(&format!("  {work:?}"));
    clients.take_failures();
    // The database waits for its machine, or for its files.
    let has_waited = matches!(work, Work::Drain(_) | Work::Mishap(..));
    clients.expect(|expected| expected.is_database_stopped = has_waited);
    work.run(world)?;
    settle(world, clients)?;
    clients.expect(|expected| expected.is_database_stopped = false);

    let mut failures = clients.take_failures();
    if work.is_disaster() {
        clients.forget_writes_to_the_store();
    }
    // These cut the power of a member, or restart it.
    if work.is_disaster() || matches!(work, Work::Reinstall(_)) {
        return Ok(());
    }
    failures.retain(|(client, _)| *client != clients::DATABASE || !has_waited);
    match failures.first() {
        None => Ok(()),
        Some((client, why)) => Err(LabError::Missing(format!(
            "{} requests have failed during planned work, first one to {client}: {why}",
            failures.len()
        ))),
    }
}

fn transfer(world: &mut World, clients: &Clients, transfer: Transfer) -> Result<(), LabError> {
    say(&format!("  {transfer:?}"));
    with_stopped_database(world, clients, |world| transfer.run(world, clients))
}

fn call(world: &mut World, clients: &Clients, bluff: Bluff) -> Result<(), LabError> {
    say(&format!("  lost: {bluff:?}"));
    with_stopped_database(world, clients, |world| bluff.call(world, clients))
}

fn with_stopped_database(
    world: &mut World,
    clients: &Clients,
    work: impl FnOnce(&mut World) -> Result<(), LabError>,
) -> Result<(), LabError> {
    clients.expect(|expected| expected.is_database_stopped = true);
    work(world)?;
    settle(world, clients)?;
    clients.expect(|expected| expected.is_database_stopped = false);
    Ok(())
}

/// Lets one or two faults overlap with a command, which may fail.
fn storm(world: &mut World, clients: &Clients, random: &Random) -> Result<(), LabError> {
    let (work, faults) = (Work::command(random), Fault::draw(random));
    let command = world.operator().program(&work.script(world));
    let pauses: Vec<_> =
        faults.iter().map(|_| random.between(FAULT_SECONDS.0, FAULT_SECONDS.1)).collect();
    say(&format!("  {work:?}, {faults:?}, repaired after {pauses:?} s"));
    std::thread::scope(|threads| {
        let command = threads.spawn(|| command.run(work::LIMIT));
        faults.iter().try_for_each(|fault| fault.begin(world))?;
        let begun = Instant::now();
        let lacks_member = faults.iter().any(|fault| fault.takes_a_member());
        clients.expect(|expected| expected.lacks_member_since = lacks_member.then_some(begun));

        let mut repairs: Vec<_> = pauses.into_iter().zip(&faults).collect();
        repairs.sort_by_key(|(pause, _)| *pause);
        for (pause, fault) in repairs {
            std::thread::sleep(Duration::from_secs(pause).saturating_sub(begun.elapsed()));
            if fault.takes_a_member() {
                clients.expect(|expected| expected.lacks_member_since = None);
            }
            fault.repair(world)?;
        }
        world.configure_outdated()?;
        settle(world, clients)?;
        match command.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
            Err(late @ LabError::Late { .. }) => return Err(late),
            Err(error) => say(&format!("  {}", chain(&error))),
            Ok(_) => {}
        }
        settle(world, clients)
    })?;
    world.refresh_configs()
}

/// Waits until `corebox status` is content, and each client is served.
fn settle(world: &World, clients: &Clients) -> Result<(), LabError> {
    let begun = Instant::now();
    world.is_well(RECOVERY)?;
    clients.all_succeed(RECOVERY.saturating_sub(begun.elapsed()))?;
    say(&format!("  all is well after {} s", begun.elapsed().as_secs()));
    Ok(())
}

fn pick<T: Copy>(random: &Random, choices: &[T]) -> T {
    choices[usize::try_from(random.below(choices.len() as u64)).unwrap_or(0)]
}
