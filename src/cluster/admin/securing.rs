//! Tells what keeps a cluster open that has got `tls-secret`, and closes it early.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::error::{CommandError, Result};
use crate::store::Store;
use base::wait;
use rpc::members_http::{Change, Member};
use rpc::wire::trust::Call;

/// Timeout for the members to close their ports.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

fn is_plain(member: &Member) -> bool {
    member.peer_urls.iter().any(|url| url.starts_with("http://"))
}

/// Members and clients that keep a cluster open.
#[derive(Debug, Default)]
pub struct Awaited {
    /// Names of the members that do not answer by TLS.
    members: Vec<String>,
    /// Addresses of clients without TLS.
    clients: BTreeSet<String>,
}

impl Awaited {
    /// Asks the members. Returns `None` if no member serves clients without TLS.
    pub async fn of(store: &Store) -> Result<Option<Self>> {
        let each = store.each_member(Call::Status).await?;
        if !each.iter().any(|(_, status)| status.as_ref().is_ok_and(|status| status.is_open)) {
            return Ok(None);
        }
        let mut awaited = Self::default();
        for (member, status) in each {
            match status {
                Ok(status) => {
                    awaited.clients.extend(status.plain_clients.iter().map(ToString::to_string));
                }
                Err(_) => awaited.members.push(member.name),
            }
        }
        Ok(Some(awaited))
    }

    /// Like [`Self::of`], but takes the word of the endpoints that answer in time. A context may name one that is gone.
    pub async fn if_open(store: &Store) -> Result<Option<Self>> {
        let statuses = store.statuses().await;
        let is_closed = !statuses.is_empty() && statuses.iter().all(|status| !status.is_open);
        if is_closed { Ok(None) } else { Self::of(store).await }
    }

    /// Returns the problem for the operator.
    pub fn problem(&self) -> String {
        CommandError::Open(self.to_string()).to_string()
    }
}

impl std::fmt::Display for Awaited {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let clients: Vec<_> = self.clients.iter().map(String::as_str).collect();
        match (&self.members[..], &clients[..]) {
            ([], []) => f.write_str("it closes five minutes after the last start of a member"),
            ([], clients) => write!(
                f,
                "clients without TLS came from {} in the last five minutes",
                clients.join(", ")
            ),
            (members, _) => {
                write!(f, "it waits for the members {} to answer by TLS", members.join(", "))
            }
        }
    }
}

/// Returns once the cluster is closed. Unless `is_now`, an open one is an error.
pub(crate) async fn secure(store: &Store, is_now: bool) -> Result<()> {
    let Some(awaited) = Awaited::of(store).await? else { return Ok(()) };
    if !is_now || !awaited.members.is_empty() {
        return Err(CommandError::Open(awaited.to_string()));
    }
    // The leader changes the other URLs once one is changed.
    let members = store.members().await?;
    if let Some(first) = members.first().filter(|_| members.iter().all(is_plain)) {
        let urls: Vec<_> =
            first.peer_urls.iter().map(|url| url.replacen("http://", "https://", 1)).collect();
        store.change_members(&Change::update(&first.id, &urls)).await?;
    }
    let awaited = wait::until(CLOSE_TIMEOUT, || Awaited::of(store), Option::is_none).await?;
    awaited.map_or(Ok(()), |awaited| Err(CommandError::Open(awaited.to_string())))
}
