//! Takes a machine out of the cluster for good, whether it runs or not.
//!
//! ```text
//!   check data and quorum ─▶ copy its backups ─▶ drain ─▶ bar it from returning ─▶ remove its member ─▶ remove all that it has left
//! ```
//! Each step may be repeated. Its report goes last, so an interrupted command still finds it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::{CommandError, Result, invalid};
use crate::itself;
use crate::machines::{self, Machine, Standing};
use crate::settings;
use crate::store::Store;
use base::cli::consent::Consent;
use base::cli::output::Output;
use base::exit::chain;
use base::url::Url;
use rpc::members_http::{Change, Member};
use rpc::wire::settings::RETIRED;
use rpc::wire::trust::Call;

/// Time in which the daemons of a machine that still runs would register again.
const QUIET_TIME: Duration = Duration::from_secs(3);
const QUIET_TIMEOUT: Duration = Duration::from_secs(20);

/// Treatment of the data on a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Data {
    Refuse,
    Move,
    Abandon,
}

/// Machine that leaves, with its member of the store.
#[derive(Debug)]
pub(crate) struct Retirement {
    pub(crate) machine: Machine,
    member: Option<Member>,
    data: Data,
}

impl Retirement {
    /// Finds a machine, and refuses a retirement that would lose data or the quorum.
    pub(crate) async fn plan(store: &Store, typed: &str, data: Data) -> Result<Self> {
        let (all, members) = (machines::list_with_retired(store).await?, store.members().await?);
        let machine = match machines::find(&all, typed) {
            // A member that has never reported.
            Err(unknown @ CommandError::Unknown { .. }) => {
                let machine = Machine { address: typed.to_owned(), ..Machine::default() };
                member_of(&machine, &all, &members).map(|_| machine).ok_or(unknown)?
            }
            found => found?,
        };

        let member = member_of(&machine, &all, &members).cloned();
        let retirement = Self { machine, member, data };
        if data != Data::Move || !retirement.machine.is_present {
            retirement.check_data(store).await?;
        }
        retirement.check_quorum(store).await?;
        Ok(retirement)
    }

    async fn check_data(&self, store: &Store) -> Result<Vec<String>> {
        let names = machines::data(store, &self.machine.id).await?;
        if names.is_empty() || self.data == Data::Abandon {
            return Ok(names);
        }
        Err(CommandError::HasData { machine: self.machine.label(), names })
    }

    async fn check_quorum(&self, store: &Store) -> Result<()> {
        let Some(own) = &self.member else { return Ok(()) };
        let mut others = store.each_member(Call::Sync).await?;
        others.retain(|(member, _)| member.id != own.id);
        if others.is_empty() {
            return invalid("it is the only member; let another machine join the store first");
        }

        let silent = others.iter().filter(|(_, status)| status.is_err());
        let silent: Vec<_> = silent.map(|(member, _)| member.name.clone()).collect();
        if 2 * silent.len() >= others.len() {
            return invalid(format!(
                "the store would have no quorum, since {} does not answer; retire that first",
                silent.join(", ")
            ));
        }
        Ok(())
    }

    /// Returns the store without the member that leaves.
    async fn remaining(&self, store: &Store) -> Result<Store> {
        let reached = store.members_client().list_as_reached(&store.api.endpoints).await?;
        let leaves = |it: &&Member| self.member.as_ref().is_some_and(|own| own.id == it.id);
        let own: Vec<Url> = reached.iter().filter(leaves).flat_map(Member::urls).collect();
        let is_own = |url: &&Url| own.iter().any(|own| own.origin == url.origin);
        let others: Vec<_> =
            store.api.endpoints.iter().filter(|url| !is_own(url)).cloned().collect();

        let is_here = base::host::Host::machine_id(&base::host::Linux::default());
        if others.is_empty() || is_here.is_ok_and(|id| id == self.machine.id) {
            return invalid(
                "this command reaches the store only through that machine; run `corebox context refresh`",
            );
        }
        Ok(store.at(others))
    }

    /// Names all that leaves with the machine.
    pub(crate) async fn losses(&self, store: &Store) -> Result<Vec<String>> {
        let (label, mut names) =
            (self.machine.label(), machines::data(store, &self.machine.id).await?);
        names.retain(|_| self.data == Data::Abandon);
        let data =
            names.iter().map(|name| format!("the data `{name}` stays behind, and its units wait"));
        Ok([format!("{label} leaves the cluster for good")].into_iter().chain(data).collect())
    }

    /// Lets the other destinations take the backups that a member holds. `consent` gives up those that none takes.
    pub(crate) async fn save_backups(&self, consent: Consent, output: &mut Output) -> Result<()> {
        let machine = &self.machine;
        if machine.standing != Standing::Secret || machine.id.is_empty() {
            return Ok(());
        }

        let what = format!("backups may be lost with {}", machine.label());
        let words = ["fleetctl", "data", "vacate", &machine.id].map(OsStr::new);
        match itself::run(&what, &words, &BTreeMap::new(), output).await {
            Ok(lines) => lines.lines().for_each(|line| output.line(line)),
            Err(error) => consent.get(&[chain(&error)], "Retire it all the same?", output).await?,
        }
        Ok(())
    }

    /// Returns the store of the other members.
    pub(crate) async fn run(&self, store: &Store, output: &mut Output) -> Result<Store> {
        let (machine, store) = (&self.machine, self.remaining(store).await?);
        if machine.is_present {
            output.line(format_args!("Moving the units of {}", machine.label()));
            let mut words = vec!["fleetctl".as_ref(), "drain".as_ref(), machine.id.as_ref()];
            words.extend((self.data == Data::Move).then_some(OsStr::new("--move-data")));
            let drained =
                itself::run("nothing is removed", &words, &BTreeMap::new(), output).await?;
            drained.lines().filter(|_| self.data == Data::Move).for_each(|line| output.line(line));
        }
        let data = self.check_data(&store).await?;

        let secrets = machines::grant(&store, &machine.id).await?.secrets;
        if machine.standing != Standing::Secret {
            for warning in machines::revoke_client(&store, &machine.id).await? {
                output.complain(format_args!("warning: {warning}"));
            }
        } else if !machine.id.is_empty() {
            settings::change(&store, |all, now| all.set_item(&RETIRED, &machine.id, &true, now))
                .await?;
        }
        if let Some(member) = &self.member {
            store.change_members(&Change::remove(&member.id)).await?;
        }
        self.forget(&store).await?;
        store.notify("machine", &machine.name(), "is retired").await;

        output.line(format_args!("{} is retired. Turn it off.", machine.label()));
        if !data.is_empty() {
            output.line(format_args!(
                "The units of {} wait for `corebox data restore`, `corebox data import` or `corebox data forget`.",
                data.join(", ")
            ));
        }
        if machine.standing == Standing::Secret {
            output.line("Its disk and its user-data have the secret. Erase them, or run `corebox cluster rotate`.");
        } else if !secrets.is_empty() {
            let names = Vec::from_iter(secrets).join(", ");
            output.line(format_args!("It has had these secrets: {names}"));
        }
        Ok(store)
    }

    /// Removes what the machine has left. One with the secret writes until its own store has stopped.
    async fn forget(&self, store: &Store) -> Result<()> {
        let (machine, until) = (&self.machine, Instant::now() + QUIET_TIMEOUT);
        if machine.id.is_empty() {
            return Ok(());
        }

        loop {
            // The other members may have to elect a leader first.
            let forgotten = machines::forget(store, &machine.id).await;
            if forgotten.is_ok() && (machine.standing != Standing::Secret || !machine.is_present) {
                return Ok(());
            }
            sleep(QUIET_TIME).await;

            let all = machines::list_with_retired(store).await?;
            if forgotten.is_ok() && all.iter().all(|other| other.id != machine.id) {
                return machines::forget(store, &machine.id).await;
            }
            if Instant::now() > until {
                return forgotten.and_then(|()| {
                    invalid(format!(
                        "{} registers again; turn it off, and repeat the command",
                        machine.label()
                    ))
                });
            }
        }
    }
}

/// Returns the member of a machine. A later machine at the same address has a member of its own.
fn member_of<'a>(machine: &Machine, all: &[Machine], members: &'a [Member]) -> Option<&'a Member> {
    if !machine.member.is_empty() || machine.standing != Standing::Secret {
        let own = (machine.standing == Standing::Secret).then_some(&machine.member);
        return members.iter().find(|member| Some(&member.id) == own);
    }

    let is_at = |url: &String| {
        let Ok(Url { origin, .. }) = url.parse() else { return false };
        let host = origin.server_name();
        host == machine.address || host.split('.').next() == Some(&machine.hostname)
    };
    let is_free = |member: &&Member| {
        let mut others =
            all.iter().filter(|it| it.id != machine.id && it.standing == Standing::Secret);
        others.all(|other| {
            other.member != member.id && !(other.is_present && other.address == machine.address)
        })
    };
    members.iter().filter(is_free).find(|member| member.peer_urls.iter().any(is_at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_never_takes_the_member_of_another_with_it() {
        let members = [Member {
            id: "a1".into(),
            peer_urls: vec!["https://10.0.0.1:2380".into()],
            ..Member::default()
        }];
        let old = Machine { id: "old".into(), address: "10.0.0.1".into(), ..Machine::default() };
        let new = Machine { id: "new".into(), member: "a1".into(), ..old.clone() };
        let worker = Machine { standing: Standing::Worker, ..new.clone() };
        let found = |machine, all: &[Machine]| member_of(machine, all, &members).is_some();

        assert!(found(&old, &[]) && found(&new, std::slice::from_ref(&old)));
        assert!(!found(&old, std::slice::from_ref(&new)) && !found(&worker, &[]));
    }
}
