//! Members that are killed again and again while clients write.

use std::time::Duration;

use base::random::Random;
use tokio::time::sleep;

use crate::error::LabError;
use crate::etcd::{Member, TestEnv};
use crate::numbered_writes::NumberedWrites;

/// Number of acknowledged writes that follow each kill, at least.
const WRITES_PER_KILL: u32 = 4;

/// Result of a run.
#[derive(Debug, Clone, Copy)]
pub struct Killed {
    /// Number of killed processes.
    pub kills: u32,
    /// Number of acknowledged writes.
    pub writes: usize,
}

/// Kills members of a new cluster of three `times` times.
pub async fn run(test_env: &TestEnv, times: u32, seed: u64) -> Result<Killed, LabError> {
    let members = test_env.cluster(&["a", "b", "c"])?.into_iter();
    // Short elections leave more time for kills.
    let quick =
        |member: Member| member.flag("heartbeat-interval", "20").flag("election-timeout", "150");
    let mut members: Vec<_> = members.map(quick).collect();
    for member in &mut members {
        member.start()?;
    }
    members.iter_mut().try_for_each(Member::healthy)?;
    let random = Random::seeded(seed);
    let writes = NumberedWrites::start(&members, &random);
    let mut kills = 0;
    while kills < times {
        let killed = kill_some(&mut members, &random).await?;
        writes.progress(u64::from(killed * WRITES_PER_KILL)).await?;
        kills += killed;
    }
    Ok(Killed { kills, writes: writes.verify(&mut members).await? })
}

/// Kills one member, sometimes two or all, and starts them again. Returns their number.
async fn kill_some(members: &mut [Member], random: &Random) -> Result<u32, LabError> {
    let count = if random.one_in(10) { random.between(2, 3) } else { 1 };
    let first = random.below(3);
    let victims: Vec<_> = (first..first + count)
        .map(|number| usize::try_from(number % 3).unwrap_or_default())
        .collect();
    for victim in &victims {
        members[*victim].kill();
    }
    sleep(Duration::from_millis(random.below(30))).await;
    for victim in &victims {
        members[*victim].start()?;
    }
    Ok(u32::try_from(victims.len()).unwrap_or_default())
}
