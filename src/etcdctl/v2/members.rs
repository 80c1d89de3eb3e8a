//! `member`: the members of the store, and changes of them.
//!
//! Scripts rely on the form of a refusal: its text without `Error:`, and exit code 1.

use std::fmt::Write as _;
use std::future::Future;

use crate::v2::session::{CommandResult, Session};
use crate::v2::{BAD_CONNECTION, EndpointSource, SERVER_ERROR, render};
use base::exit::Exit;
use rpc::members_http::{Change, ChangeError, Member, NoAnswer};
use rpc::wire::peer_urls;

/// A member was not changed.
const REFUSED: Exit = Exit::Code(1);

impl Session {
    pub(super) async fn member_list(&mut self) -> CommandResult<()> {
        let members = match self.members().await {
            Ok(members) => members,
            Err(failed) => {
                let exit = if failed.got_response { SERVER_ERROR } else { BAD_CONNECTION };
                return Err(self.unavailable(&failed.reasons, exit));
            }
        };
        let leader = self.members_client().leader(&self.settings.endpoints).await;
        let leader = leader.map_err(|failed| {
            self.output.complain(format_args!("Failed to get leader:  {failed}"));
            Exit::Code(1)
        })?;
        for member in &members {
            self.output.line(render::member(member, &leader.id));
        }
        Ok(())
    }

    pub(super) async fn member_add(&mut self, name: &str, peer_url: String) -> CommandResult<()> {
        let peer_urls = self.checked(vec![peer_url])?;
        self.find_members().await?;
        self.show_change(&Change::add(&peer_urls));
        let (client, endpoints) = (self.members_client(), self.settings.endpoints.clone());
        let added = self.changed(client.add(&endpoints, &peer_urls)).await?;
        self.output.line(format_args!("Added member named {name} with ID {} to cluster", added.id));
        let members = self.members().await.map_err(|failed| self.refuse_unreachable(&failed))?;
        self.output.text(format_args!("\n{}", settings_of(&added.id, name, &members)));
        Ok(())
    }

    pub(super) async fn member_remove(&mut self, id: &str) -> CommandResult<()> {
        self.find_members().await?;
        let members = self.members().await.map_err(|failed| self.refuse_unreachable(&failed))?;
        if !members.iter().any(|member| member.id == id) {
            for member in members.iter().filter(|member| member.name == id) {
                self.output.complain(format_args!(
                    "Found a member named {id}; if this is correct, please use its ID, eg:\n\
                     \tetcdctl member remove {}\n",
                    member.id,
                ));
            }
            let text = format_args!("Couldn't find a member in the cluster with an ID of {id}.");
            return Err(self.refuse(text));
        }

        // The member itself is asked last: etcd stops at its own removal, and may answer with an error.
        let leaving = members.iter().filter(|member| member.id == id);
        let urls: Vec<_> = leaving.flat_map(|member| member.client_urls.clone()).collect();
        let urls = base::cli::endpoints::parse(&urls.join(",")).unwrap_or_default();
        self.settings.endpoints.sort_by_key(|endpoint| urls.contains(endpoint));
        self.change(&Change::remove(id)).await?;
        self.output.line(format_args!("Removed member {id} from cluster"));
        Ok(())
    }

    pub(super) async fn member_update(
        &mut self,
        id: &str,
        peer_urls: &[String],
    ) -> CommandResult<()> {
        let peer_urls = self.checked(peer_urls.to_vec())?;
        self.find_members().await?;
        self.change(&Change::update(id, &peer_urls)).await?;
        self.output.line(format_args!("Updated member with ID {id} in cluster"));
        Ok(())
    }

    fn checked(&mut self, urls: Vec<String>) -> CommandResult<Vec<String>> {
        match peer_urls::check(&urls) {
            Ok(()) => Ok(urls),
            Err(why) => Err(self.refuse(why)),
        }
    }

    pub(super) async fn find_members(&mut self) -> CommandResult<()> {
        if self.settings.endpoint_source == EndpointSource::Published {
            self.sync().await
        } else {
            Ok(())
        }
    }

    async fn change(&mut self, change: &Change) -> CommandResult<()> {
        self.show_change(change);
        let (client, endpoints) = (self.members_client(), self.settings.endpoints.clone());
        self.changed(client.change(&endpoints, change)).await.map(drop)
    }

    /// Waits for the answer to a change within the total deadline.
    pub(super) async fn changed<T>(
        &mut self,
        change: impl Future<Output = Result<T, ChangeError>>,
    ) -> CommandResult<T> {
        let late = || NoAnswer {
            reasons: vec!["the total timeout has passed".to_owned()],
            ..NoAnswer::default()
        };
        let answer = tokio::time::timeout(self.settings.total, change).await;
        match answer.unwrap_or_else(|_| Err(late().into())) {
            Ok(done) => Ok(done),
            Err(ChangeError::Refused { message, .. }) => Err(self.refuse(message)),
            Err(ChangeError::NoAnswer(failed)) => Err(self.refuse_unreachable(&failed)),
        }
    }

    pub(super) fn refuse(&mut self, text: impl std::fmt::Display) -> Exit {
        self.output.complain(text);
        REFUSED
    }

    fn refuse_unreachable(&mut self, failed: &NoAnswer) -> Exit {
        self.unavailable(&failed.reasons, REFUSED)
    }

    fn show_change(&mut self, change: &Change) {
        if let Some(first) = self.settings.endpoints.first().cloned() {
            self.debug(|_| format!("cURL Command: {}", change.curl(&first)));
        }
    }
}

/// Writes the settings with which a new member starts.
fn settings_of(id: &str, name: &str, members: &[Member]) -> String {
    let name_of = |member: &Member| if member.id == id { name } else { &member.name }.to_owned();
    let cluster: Vec<String> = members
        .iter()
        .flat_map(|member| {
            member.peer_urls.iter().map(move |url| format!("{}={url}", name_of(member)))
        })
        .collect();
    let mut text = String::new();
    for (variable, value) in [
        ("ETCD_NAME", name),
        ("ETCD_INITIAL_CLUSTER", &cluster.join(",")),
        ("ETCD_INITIAL_CLUSTER_STATE", "existing"),
    ] {
        let _ = writeln!(text, "{variable}={value:?}");
    }
    text
}
