//! Joins the connection of a person with that of a machine, for a [call](rpc::wire::calls). The bytes pass unread.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt as _, BufReader, copy_buf, split};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

use crate::trust::rights::Rights;
use crate::trust::{Refusal, Trust, check, refused};
use base::http::WRITE_BYTES;
use base::net::Io;
use base::net::tls::{Role, RoleHolder};
use rpc::wire::calls::{ANSWER_TIMEOUT, ITSELF, Rank, Ring, Topic};
use store::Expect;

/// Calls at once, of admins and of all others. Each has two connections and two buffers.
const CALLS_MAX: usize = 256;
/// The same for the copies of logs, of which each machine has one that lasts.
const COPIES_MAX: usize = 2_048;

type Pickup = oneshot::Sender<Box<dyn Io>>;

/// Calls of one member.
pub(super) struct Switchboard {
    /// Those that wait, by their ids, each with its machine.
    ringing: Mutex<BTreeMap<String, (String, Pickup)>>,
    of_admins: Arc<Semaphore>,
    of_readers: Arc<Semaphore>,
    of_copies: Arc<Semaphore>,
}

/// Call that a machine has answered.
pub(crate) struct Answered {
    machine: Box<dyn Io>,
    _place: OwnedSemaphorePermit,
}

impl Default for Switchboard {
    fn default() -> Self {
        let [of_admins, of_readers, of_copies] =
            [CALLS_MAX, CALLS_MAX, COPIES_MAX].map(|count| Arc::new(Semaphore::new(count)));
        Self { ringing: Mutex::default(), of_admins, of_readers, of_copies }
    }
}

impl std::fmt::Debug for Switchboard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Switchboard")
    }
}

impl Trust {
    /// Calls a machine. Returns `None` if that does not answer.
    pub(crate) async fn ring(
        &self,
        machine: &str,
        topic: Topic,
        caller: Option<&RoleHolder>,
    ) -> Result<Option<Answered>, Refusal> {
        self.current_keys().await?;
        let Switchboard { ringing, of_admins, of_readers, of_copies } = &self.switchboard;
        let (rank, places, count) = match caller {
            Some(_) => (Rank::Reader, of_readers, CALLS_MAX),
            None if topic == Topic::Copy => (Rank::Admin, of_copies, COPIES_MAX),
            None => (Rank::Admin, of_admins, CALLS_MAX),
        };
        let place = places.clone().try_acquire_owned();
        let place =
            place.map_err(|_| Refusal::Transient(format!("it has {count} calls already")))?;

        let machine = if machine == ITSELF { &self.provenance.machine } else { machine };
        let own = self.member.members_published().into_iter().find(|it| it.0 == self.member.id());
        let urls = own.map_or_default(|(_, _, published)| published.client_urls);
        let limits = |rights: &Rights<'_>| rights.deployer();
        let deployer = caller.and_then(|holder| check(&self.member, holder, limits));
        let ring = Ring { id: hex::encode(base::random::secret::<16>()), urls, rank, deployer };

        let (pickup, answer) = oneshot::channel();
        {
            let mut ringing = ringing.lock();
            ringing.retain(|_, (_, pickup)| !pickup.is_closed());
            ringing.insert(ring.id.clone(), (machine.to_owned(), pickup));
        }
        let (text, ttl) = (serde_json::json!(ring).to_string(), ANSWER_TIMEOUT.as_secs());
        self.put(topic.key(machine), text, Some(ttl), Expect::Anything).await?;

        let answer = timeout(ANSWER_TIMEOUT, answer).await.ok().and_then(Result::ok);
        Ok(answer.map(|machine| Answered { machine, _place: place }))
    }

    /// Returns the way to the caller. All machines can read the id of a call, so a worker gets only its own.
    pub(crate) fn pick_up(&self, id: &str, holder: Option<&RoleHolder>) -> Result<Pickup, Refusal> {
        let mut ringing = self.switchboard.ringing.lock();
        let is_own = |machine: &String| {
            holder.is_none_or(|holder| holder.role == Role::Worker && holder.name == *machine)
        };
        let is_waiting = ringing.get(id).is_some_and(|(machine, _)| is_own(machine));
        let taken = is_waiting.then(|| ringing.remove(id)).flatten();
        taken.map_or_else(
            || refused("permission denied: no such call waits for this machine"),
            |(_, pickup)| Ok(pickup),
        )
    }
}

impl Answered {
    /// Passes on bytes in both directions, until either side ends.
    pub(crate) async fn join(self, caller: Box<dyn Io>) {
        let ((from_caller, mut to_caller), (from_machine, mut to_machine)) =
            (split(caller), split(self.machine));
        let [mut from_caller, mut from_machine] =
            [from_caller, from_machine].map(|half| BufReader::with_capacity(WRITE_BYTES, half));

        tokio::select! {
            biased;
            _ = copy_buf(&mut from_caller, &mut to_machine) => {}
            _ = copy_buf(&mut from_machine, &mut to_caller) => {}
        }
        timeout(ANSWER_TIMEOUT, async {
            tokio::join!(to_caller.shutdown(), to_machine.shutdown())
        })
        .await
        .ok();
    }
}
