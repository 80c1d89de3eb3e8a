//! One run of `etcdctl`: finds the members, runs the operation and prints the result.

use std::future::Future;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use crate::reader;
use crate::v2::render::{self, AnswerKind, Rendered};
use crate::v2::words::{Operation, WatchTarget};
use crate::v2::{BAD_CONNECTION, EndpointSource, SERVER_ERROR, Settings, exec};
use base::cli::endpoints;
use base::cli::local_store::LocalStore;
use base::cli::output::Output;
use base::disk::{Disk, Files};
use base::exit::{Exit, Hint as _, chain, with_hint};
use base::http::client::HttpClient;
use base::url::Url;
use etcd::daemon::backup::backup;
use rpc::keys::{KeysFailure, KeysResponse};
use rpc::keys_http::{KeysClient, KeysRequest};
use rpc::members_http::{Member, MembersClient, NoAnswer};

/// Message of Go's client if no endpoint answers.
const UNAVAILABLE: &str = "client: etcd cluster is unavailable or misconfigured";

/// Result of a step. An error ends the process with this code.
pub(super) type CommandResult<T> = Result<T, Exit>;

/// One run.
#[derive(Debug)]
pub(super) struct Session {
    /// Client with the user of the command.
    pub(super) http: HttpClient,
    /// Client without a user.
    pub(super) nobody: HttpClient,
    pub(super) settings: Settings,
    pub(super) output: Output,
}

impl Session {
    pub(super) fn new(http: HttpClient, settings: Settings, output: Output) -> Self {
        Self { nobody: http.clone(), http, settings, output }
    }

    /// Runs the operation and returns the exit code.
    pub(super) async fn run(&mut self, operation: Operation) -> Exit {
        let done = match operation {
            Operation::Keys(ask, show) => self.keys(&ask, show).await,
            Operation::Watch { what, forever } => self.watch(&what, forever).await,
            Operation::ExecWatch { what, program } => self.exec_watch(&what, &program).await,
            Operation::MemberList => self.member_list().await,
            Operation::MemberAdd { name, peer_url } => self.member_add(&name, peer_url).await,
            Operation::MemberRemove { id } => self.member_remove(&id).await,
            Operation::MemberUpdate { id, peer_urls } => self.member_update(&id, &peer_urls).await,
            Operation::Users(request) => self.users(&request).await,
            Operation::Backup { data_dir, backup_dir } => self.backup(&data_dir, &backup_dir),
            Operation::ClusterHealth { forever } => self.cluster_health(forever).await,
        };
        done.err().unwrap_or(Exit::Ok)
    }

    /// Copies the data of a member, without a request to the store.
    fn backup(&mut self, data_dir: &Path, backup_dir: &Path) -> CommandResult<()> {
        let disk: Arc<dyn Disk> = Arc::new(Files);
        backup(&disk, data_dir, backup_dir).map_err(|error| {
            let text = format!("Error:  {}", chain(&error));
            self.output.complain(with_hint(text, error.hint().as_deref()));
            Exit::Code(1)
        })
    }

    async fn keys(&mut self, ask: &KeysRequest, show: AnswerKind) -> CommandResult<()> {
        let client = self.client().await?;
        self.show_curl(ask, &client);
        let asked = client.send(ask);
        let answer = self.in_time(asked).await?;
        self.show(&answer, show)
    }

    fn show(&mut self, answer: &KeysResponse, show: AnswerKind) -> CommandResult<()> {
        match render::answer(answer, show, self.settings.format) {
            Rendered::Out(text) => {
                self.output.text(text);
                Ok(())
            }
            Rendered::IsDirectory(key) => {
                self.output.complain(format_args!("{key}: is a directory"));
                Err(Exit::Code(1))
            }
        }
    }

    async fn watch(&mut self, what: &WatchTarget, forever: bool) -> CommandResult<()> {
        let client = self.client().await?;
        let mut from = what.from;
        self.show_curl(&KeysRequest::wait(&what.key, what.recursive, from), &client);
        let mut output_closed = pin!(reader::closed());
        loop {
            let waited = tokio::select! {
                biased;
                waited = client.wait(&what.key, what.recursive, from) => waited,
                () = &mut output_closed => return Ok(()),
            };
            let event = waited.map_err(|failure| self.failed(&failure))?;
            from = event.node.as_ref().map_or(from, |node| node.modified_index + 1);
            if let Some(text) = render::change(&event, what.recursive, self.settings.format) {
                self.output.text(text);
                if !forever {
                    return Ok(());
                }
            }
        }
    }

    async fn exec_watch(&mut self, what: &WatchTarget, program: &[String]) -> CommandResult<()> {
        let client = self.client().await?;
        let wait = |from| Box::pin(client.wait(&what.key, what.recursive, from));
        let mut waiting = wait(what.from);
        let mut children = exec::Children::default();
        loop {
            let waited = tokio::select! {
                biased;
                () = children.one_ended() => continue,
                waited = &mut waiting => waited,
            };
            let event = waited.map_err(|failure| self.failed(&failure))?;
            let Some(node) = event.node else { return Ok(()) };
            waiting = wait(node.modified_index + 1);
            if node.dir {
                self.output.complain(format_args!("Ignored dir {} change", node.key));
                continue;
            }
            let started = children.start(program, event.action, &node).await;
            started.map_err(|why| self.complain(why, Exit::Code(1)))?;
        }
    }

    /// Creates a client for the endpoints.
    async fn client(&mut self) -> CommandResult<KeysClient> {
        if self.settings.endpoint_source == EndpointSource::Published {
            self.sync().await?;
        }
        self.debug(|settings| format!("Cluster-Endpoints: {}", join(&settings.endpoints, ", ")));
        let endpoints = self.settings.endpoints.clone();
        Ok(KeysClient::new(self.http.clone(), endpoints).with_deadline(self.settings.deadline))
    }

    /// Replaces the given endpoints by those that the members publish.
    pub(super) async fn sync(&mut self) -> CommandResult<()> {
        let given = join(&self.settings.endpoints, ",");
        self.debug(|_| format!("start to sync cluster using endpoints({given})"));
        if let Some(first) = self.settings.endpoints.first().cloned() {
            let target = first.below("/v2/members");
            self.debug(|_| format!("cURL Command: curl -X GET {}{target}", first.origin));
        }
        let members = match self.members().await {
            Ok(members) => members,
            // An old proxy has no list of members, but serves keys.
            Err(failed) if failed.got_response => return Ok(()),
            Err(failed) => return Err(self.unavailable(&failed.reasons, BAD_CONNECTION)),
        };
        let published: Vec<String> =
            members.into_iter().flat_map(|member| member.client_urls).collect();
        if published.is_empty() {
            self.output.complain("etcd cluster has no published client endpoints.");
            self.output.complain(format_args!(
                "Try '--no-sync' if you want to access non-published client endpoints({given})."
            ));
            return Err(self.complain("client: no endpoints available", SERVER_ERROR));
        }
        let endpoints = endpoints::parse(&published.join(","));
        let endpoints = endpoints.map_err(|why| {
            self.complain(format!("a member publishes what cannot be asked: {why}"), SERVER_ERROR)
        })?;

        // A context has other addresses if this computer does not reach the published ones.
        let is_published = self.settings.endpoints.iter().all(|own| endpoints.contains(own));
        if is_published || !LocalStore::of_etcdctl().is_context() {
            self.settings.endpoints = endpoints;
        }
        self.debug(|settings| {
            format!("got endpoints({}) after sync", join(&settings.endpoints, ","))
        });
        Ok(())
    }

    /// Fetches the list of members, within the total timeout.
    pub(super) async fn members(&self) -> Result<Vec<Member>, NoAnswer> {
        let client = self.members_client();
        let listed = client.list(&self.settings.endpoints);
        tokio::time::timeout(self.settings.total, listed).await.unwrap_or_else(|_| {
            let reasons = vec!["the total timeout has passed".to_owned()];
            Err(NoAnswer { reasons, ..NoAnswer::default() })
        })
    }

    pub(super) fn members_client(&self) -> MembersClient {
        MembersClient::new(self.http.clone(), self.settings.deadline)
    }

    async fn in_time<T>(
        &mut self,
        work: impl Future<Output = Result<T, KeysFailure>>,
    ) -> CommandResult<T> {
        match tokio::time::timeout(self.settings.total, work).await {
            Ok(Ok(done)) => Ok(done),
            Ok(Err(failure)) => Err(self.failed(&failure)),
            Err(_) => {
                let reason = "the total timeout has passed".to_owned();
                Err(self.unavailable(&[reason], SERVER_ERROR))
            }
        }
    }

    fn failed(&mut self, failure: &KeysFailure) -> Exit {
        match failure {
            KeysFailure::Refused(error) => self.complain(error, SERVER_ERROR),
            KeysFailure::Unreachable { .. } | KeysFailure::Unknown { .. } => {
                self.unavailable(&[failure.to_string()], SERVER_ERROR)
            }
        }
    }

    /// Reports that no endpoint answers, with the failure of each.
    pub(super) fn unavailable(&mut self, reasons: &[String], exit: Exit) -> Exit {
        self.complain(UNAVAILABLE, exit);
        for (number, reason) in reasons.iter().enumerate() {
            self.output.complain(format_args!("error #{number}: {reason}"));
        }
        exit
    }

    pub(super) fn complain(&mut self, why: impl std::fmt::Display, exit: Exit) -> Exit {
        self.output.complain(format_args!("Error:  {why}"));
        exit
    }

    fn show_curl(&mut self, ask: &KeysRequest, client: &KeysClient) {
        if let Some(endpoint) = client.endpoints().first() {
            self.debug(|_| format!("cURL Command: {}", ask.curl(endpoint)));
        }
    }

    pub(super) fn debug(&mut self, text: impl FnOnce(&Settings) -> String) {
        if self.settings.debug {
            self.output.complain(text(&self.settings));
        }
    }
}

fn join(endpoints: &[Url], separator: &str) -> String {
    let shown: Vec<String> = endpoints.iter().map(ToString::to_string).collect();
    shown.join(separator)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::v2::words;
    use base::cli::output::Kept;
    use base::http::scripted::{Reply, ScriptedServer, origin};
    use base::net::MemoryNet;
    use base::tasks::Tasks;

    const MEMBERS: &str = concat!(
        r#"{"members":[{"id":"a1","name":"core-1","peerURLs":["http://10.0.0.1:2380"],"#,
        r#""clientURLs":["http://10.0.0.1:2379"]}]}"#,
    );
    const VALUE: &str =
        r#"{"action":"get","node":{"key":"/a","value":"1","modifiedIndex":7,"createdIndex":7}}"#;
    const MISSING: &str = r#"{"errorCode":100,"message":"Key not found","cause":"/a","index":5}"#;

    /// Runs a line on a store with these replies.
    async fn typed(line: &str, replies: Vec<Reply>) -> (u8, Kept, Vec<String>) {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let server = ScriptedServer::start(&net, &origin(), &tasks, replies).await;
        let (exit, kept) = run_on(net, line).await;
        (exit, kept, server.requests())
    }

    async fn run_on(net: MemoryNet, line: &str) -> (u8, Kept) {
        let matches = words::command().try_get_matches_from(line.split(' ')).unwrap();
        let operation = words::operation(&matches, || Ok(String::new())).unwrap();
        let settings = Settings::read(&matches, Some("http://10.0.0.1:2379")).unwrap();
        let (output, kept) = Output::kept();
        let mut session = Session::new(HttpClient::new(Arc::new(net)), settings, output);
        let exit = session.run(operation).await;
        (exit.code(), kept)
    }

    #[tokio::test(start_paused = true)]
    async fn requests_go_to_the_published_urls() {
        let replies = vec![Reply::ok(MEMBERS), Reply::ok(VALUE)];
        let (exit, kept, requests) = typed("etcdctl get /a", replies).await;
        assert_eq!((exit, kept.out().as_str()), (0, "1\n"));
        assert!(requests[0].starts_with("GET /v2/members "), "{requests:?}");
        assert!(requests[1].starts_with("GET /v2/keys/a "), "{requests:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn no_sync_sends_no_request_for_members() {
        let (exit, kept, requests) =
            typed("etcdctl --no-sync get /a", vec![Reply::ok(VALUE)]).await;
        assert_eq!((exit, kept.out().as_str(), requests.len()), (0, "1\n", 1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_is_written_as_the_original_wrote_it() {
        for format in ["simple", "json"] {
            let line = format!("etcdctl --no-sync -o {format} get /a");
            let (exit, kept, _) = typed(&line, vec![Reply::status(404, "", MISSING)]).await;
            assert_eq!((exit, kept.err().as_str()), (4, "Error:  100: Key not found (/a) [5]\n"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_endpoints_are_named() {
        let (exit, kept) = run_on(MemoryNet::default(), "etcdctl get /a").await;
        assert_eq!(exit, 2);
        assert_eq!(
            kept.err(),
            "Error:  client: etcd cluster is unavailable or misconfigured\n\
             error #0: cannot connect to http://10.0.0.1:2379: connection refused\n",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn members_without_client_urls_are_an_error() {
        let members = r#"{"members":[{"id":"a1","name":"","peerURLs":[],"clientURLs":[]}]}"#;
        let (exit, kept, _) = typed("etcdctl get /a", vec![Reply::ok(members)]).await;
        assert_eq!(exit, 4);
        assert!(kept.err().starts_with("etcd cluster has no published client endpoints.\n"));
    }

    #[tokio::test(start_paused = true)]
    async fn debug_prints_curl_commands() {
        let (_, kept, _) = typed("etcdctl --no-sync --debug get /a", vec![Reply::ok(VALUE)]).await;
        assert_eq!(
            kept.err(),
            "Cluster-Endpoints: http://10.0.0.1:2379\n\
             cURL Command: curl -X GET http://10.0.0.1:2379/v2/keys/a\n",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn endless_watch_continues_after_each_event() {
        let replies = vec![Reply::ok(VALUE), Reply::status(400, "", MISSING)];
        let line = "etcdctl --no-sync watch --forever --after-index 3 /a";
        let (exit, kept, requests) = typed(line, replies).await;
        assert_eq!((exit, kept.out().as_str()), (4, "1\n"));
        assert!(requests[0].contains("waitIndex=4 "), "{requests:?}");
        assert!(requests[1].contains("waitIndex=8 "), "{requests:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn members_are_listed_with_their_leader() {
        let leader = r#"{"id":"a1","name":"core-1","peerURLs":[],"clientURLs":[]}"#;
        let replies = vec![Reply::ok(MEMBERS), Reply::ok(leader)];
        let (exit, kept, _) = typed("etcdctl member list", replies).await;
        assert_eq!(exit, 0);
        assert_eq!(
            kept.out(),
            "a1: name=core-1 peerURLs=http://10.0.0.1:2380 clientURLs=http://10.0.0.1:2379 isLeader=true\n",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_cluster_is_as_healthy_as_its_members_say() {
        let health = |said: &str| Reply::ok(&format!(r#"{{"health":"{said}"}}"#));
        let well = vec![Reply::ok(MEMBERS), health("true")];
        let (exit, kept, _) = typed("etcdctl cluster-health", well).await;
        assert_eq!(exit, 0);
        assert_eq!(
            kept.out(),
            "member a1 is healthy: got healthy result from http://10.0.0.1:2379\n\
             cluster is healthy\n",
        );
        let ill = vec![Reply::ok(MEMBERS), health("false")];
        let (exit, kept, _) = typed("etcdctl cluster-health", ill).await;
        assert_eq!(exit, 5);
        assert!(kept.out().ends_with("cluster is unavailable\n"), "{}", kept.out());
    }
}
