//! Calls the machines whose logs and history this member copies, and puts what they send on its shelf.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::time::{sleep, timeout};

use crate::daemon::cluster::Cluster;
use crate::daemon::logs::shelf::{Place, Shelf};
use crate::daemon::view::ClusterView;
use base::backoff::Backoff;
use base::clock::{Clock as _, SystemClock};
use base::sha256::Sha256;
use base::tasks::{Tasks, blocking};
use fleet_api::wire::log_copies::SILENCE_TIMEOUT;
use fleet_api::wire::logs::{Origin, receive, send};
use rpc::calls::Caller;
use rpc::wire::calls::Topic;

/// Interval between two looks at the machines.
const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(30);
/// First and longest delay after a call has ended. Each call is a write to the store.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_mins(1));
/// Size of one write, and the pause after a smaller one. Later lines wait in the connection meanwhile.
const BATCH_BYTES: usize = 32 << 10;
const PAUSE: Duration = Duration::from_millis(100);

/// Returns the machines that a member copies, each with the id of its boot. All members reach the same result, and the
/// loss of one changes only its own share.
fn share_of(cluster: &Cluster, member: &str) -> BTreeMap<(String, String), Origin> {
    let keepers: Vec<_> =
        cluster.machines().values().filter(|it| cluster.keeps_copies(it)).collect();
    let keeper_of = |id: &str| {
        let others = keepers.iter().map(|it| &*it.id).filter(|keeper| *keeper != id);
        others.max_by_key(|keeper| Sha256::digest(format!("{keeper}{id}")))
    };

    let machines = cluster.machines().values().filter(|it| it.features.history);
    let own = machines.filter(|it| keeper_of(&it.id) == Some(member)).filter_map(|machine| {
        let vitals = cluster.vitals(&machine.id)?;
        let is_named = base::host::is_named(&vitals.hostname);
        let name = if is_named { &vitals.hostname } else { &machine.public_ip }.clone();
        Some((
            (machine.id.clone(), vitals.boot_id.clone()),
            Origin { id: machine.id.clone(), name },
        ))
    });
    own.collect()
}

/// Keeps a call to each machine of this member's share. Never returns.
pub async fn run(
    view: Arc<ClusterView>,
    (caller, shelf): (Caller, Arc<Shelf>),
    member: String,
    tasks: Tasks,
) {
    let mut calls = BTreeMap::new();
    loop {
        // Without the store, the calls that exist go on.
        if view.health().borrow().live() {
            let share = view.read(|cluster| share_of(cluster, &member));
            calls.retain(|key, _| share.contains_key(key));
            for (key, origin) in share {
                calls.entry(key).or_insert_with(|| {
                    let stop = tasks.stopping().child_token();
                    let copying = keep(caller.clone(), shelf.clone(), origin);
                    let copying = stop.clone().run_until_cancelled_owned(copying);
                    tasks.spawn_until_stopped("copy", async move { _ = copying.await });
                    stop.drop_guard()
                });
            }
        }

        if shelf.needs_sweep() {
            let shelf = shelf.clone();
            blocking(move || shelf.sweep(SystemClock.now().as_secs())).await;
        }
        sleep(INTERVAL).await;
    }
}

async fn keep(caller: Caller, shelf: Arc<Shelf>, origin: Origin) {
    let mut backoff = Backoff::new(RETRY_DELAYS.0, RETRY_DELAYS.1);
    loop {
        let Err(error) = copy(&caller, &shelf, &origin, &mut backoff).await;
        tracing::info!(machine = origin.name, %error, "logs are not copied");
        sleep(backoff.next_wait()).await;
    }
}

async fn copy(
    caller: &Caller,
    shelf: &Arc<Shelf>,
    origin: &Origin,
    backoff: &mut Backoff,
) -> io::Result<!> {
    let call = caller.call(&origin.id, Topic::Copy).await.map_err(io::Error::other)?;
    let mut connection = BufReader::with_capacity(BATCH_BYTES, call);
    let boot_id: String = receive(&mut connection, TIMEOUT).await?;
    let place =
        Place::new(shelf.clone(), origin.clone(), &boot_id).ok_or(io::ErrorKind::InvalidData)?;

    let (mut place, wish) = blocking(move || {
        let wish = place.wish();
        (place, wish)
    })
    .await;
    send(&mut connection, &wish, TIMEOUT).await?;
    timeout(TIMEOUT, connection.flush()).await??;

    loop {
        let mut pieces = vec![receive(&mut connection, SILENCE_TIMEOUT).await?];
        // A piece that has only begun may be the last act of its machine, and must not hold the others back.
        while connection.buffer().contains(&b'\n') {
            pieces.push(receive(&mut connection, TIMEOUT).await?);
        }
        let has_more = !connection.buffer().is_empty();

        let put = move || place.put(pieces, SystemClock.now().as_secs()).map(|()| place);
        place = blocking(put).await?;
        backoff.reset();
        if !has_more {
            sleep(PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use fleet_api::wire::Key;

    fn cluster(members: &[&str], workers: &[&str]) -> Cluster {
        let mut cluster = Cluster::default();
        for id in members.iter().chain(workers) {
            let room = json!({
                "Memory": 1, "MilliCPUs": 1, "History": true, "Worker": workers.contains(id), "Vitals": {},
            });
            cluster.assume_json(&Key::Machine((*id).into()), &json!({"ID": id, "PublicIP": id}));
            cluster.assume_json(&Key::Room((*id).into()), &room);
        }
        cluster
    }

    #[test]
    fn each_machine_has_one_keeper_which_is_another_member() {
        let all = ["a", "b", "c", "w", "x", "y"];
        let shares = |cluster: &Cluster| {
            all.map(|id| {
                Vec::from_iter(share_of(cluster, id).into_values().map(|origin| origin.id))
            })
        };

        let whole = shares(&cluster(&all[..3], &all[3..]));
        let mut kept = whole.concat();
        kept.sort();
        assert_eq!(kept, all);
        assert_eq!(whole[3..].concat(), [""; 0]);
        assert!(all.iter().zip(&whole).all(|(id, share)| !share.contains(&id.to_string())));

        let without_c = shares(&cluster(&all[..2], &all[3..]));
        assert!(whole[0].iter().filter(|id| *id != "c").all(|id| without_c[0].contains(id)));
    }
}
