//! Renews the leases of all clients without a user over one stream.
//!
//! ```text
//!  clients ─ renew ─▶ one task ─┬─▶ stream to a member
//!                     ▲         └─ the stream breaks: another member, with all open requests
//!                     └─ response: to all clients that wait for this lease
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::grpc_proxy::identity::Identity;
use crate::server::v3::errors;
use base::backoff::Backoff;
use base::tasks::Tasks;
use rpc::v3::{Client, ClientError, Stream};
use rpc::wire::v3::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};

/// Number of clients whose requests wait for the task. More wait in their calls.
const REQUESTS_MAX: usize = 1_024;
/// Timeout for a renewal, as for other requests to a member.
const TIMEOUT: Duration = Duration::from_secs(7);
/// First and longest wait before a reconnect.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// Sender of requests to the task. Clones have the same task.
#[derive(Debug, Clone)]
pub(super) struct Renewals(mpsc::Sender<Renewal>);

/// Sender for the response to a client.
type Waiting = oneshot::Sender<Result<LeaseKeepAliveResponse, Status>>;

/// Request of a client, with the sender for its response.
type Renewal = (i64, Waiting);

impl Renewals {
    pub(super) fn start(client: Client, tasks: &Tasks) -> Self {
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        let work = Work { client, open: BTreeMap::new(), unsent: VecDeque::new() };
        tasks.spawn("lease-renewals", |stop| work.run(requests, stop));
        Self(sender)
    }

    /// Renews a lease once.
    pub(super) async fn renew(&self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        let (sender, response) = oneshot::channel();
        let renewed = async {
            self.0.send((id, sender)).await.map_err(|_| errors::stopped())?;
            response.await.map_err(|_| errors::stopped())?
        };
        tokio::time::timeout(TIMEOUT, renewed).await.unwrap_or_else(|_| Err(errors::timed_out()))
    }
}

/// State of the task.
struct Work {
    client: Client,
    /// Clients that wait, by lease.
    open: BTreeMap<i64, Vec<Waiting>>,
    /// Leases in `open` whose request is not sent yet.
    unsent: VecDeque<i64>,
}

type KeepAliveStream = Stream<LeaseKeepAliveRequest, LeaseKeepAliveResponse>;

impl Work {
    async fn run(mut self, mut requests: mpsc::Receiver<Renewal>, stop: CancellationToken) {
        let mut retry = Backoff::new(RETRY.0, RETRY.1);
        loop {
            let Some(Some(first)) = stop.run_until_cancelled(self.next_lease(&mut requests)).await
            else {
                return;
            };
            let opened = self
                .client
                .keep_alive_with(Identity::nobody().request(LeaseKeepAliveRequest { id: first }));
            let ended = match stop.run_until_cancelled(opened).await {
                None => return,
                Some(Ok(stream)) => {
                    let served = self.serve(stream, &mut requests, &mut retry);
                    match stop.run_until_cancelled(served).await {
                        None => return,
                        Some(ended) => ended,
                    }
                }
                Some(Err(ClientError::Refused { status })) => status,
                Some(Err(error)) => Status::unavailable(error.to_string()),
            };
            if errors::is_about_user(&ended) {
                // Every member would say so, and for every lease.
                for client in std::mem::take(&mut self.open).into_values().flatten() {
                    client.send(Err(ended.clone())).ok();
                }
                continue;
            }
            tracing::debug!(status = %ended, "renewals continue at the next member");
            self.client.switch_endpoint();
            self.unsent = self.open.keys().copied().collect();
            tokio::time::sleep(retry.next_wait()).await;
        }
    }

    /// Returns a lease for which a client waits. Returns `None` after the last client.
    async fn next_lease(&mut self, requests: &mut mpsc::Receiver<Renewal>) -> Option<i64> {
        self.forget_late();
        loop {
            if let Some(id) = self.unsent.pop_front() {
                return Some(id);
            }
            let renewal = requests.recv().await?;
            self.add(renewal);
        }
    }

    /// Drops the clients that no longer wait.
    fn forget_late(&mut self) {
        self.open.retain(|_, clients| {
            clients.retain(|client| !client.is_closed());
            !clients.is_empty()
        });
        self.unsent.retain(|id| self.open.contains_key(id));
    }

    fn add(&mut self, (id, client): Renewal) {
        let clients = self.open.entry(id).or_default();
        if clients.is_empty() {
            self.unsent.push_back(id);
        }
        clients.push(client);
    }

    /// Sends requests and receives responses until the stream ends. Returns the reason.
    async fn serve(
        &mut self,
        (sender, mut responses): KeepAliveStream,
        requests: &mut mpsc::Receiver<Renewal>,
        retry: &mut Backoff,
    ) -> Status {
        loop {
            tokio::select! {
                biased;
                response = responses.message() => match response {
                    Ok(Some(response)) => {
                        retry.reset();
                        for client in self.open.remove(&response.id).unwrap_or_default() {
                            // The client may have left.
                            client.send(Ok(response)).ok();
                        }
                    }
                    Ok(None) => return Status::unavailable("the stream has ended"),
                    Err(status) => return status,
                },
                permit = sender.reserve(), if !self.unsent.is_empty() => {
                    let Ok(permit) = permit else { return Status::unavailable("the stream has ended") };
                    if let Some(id) = self.unsent.pop_front() {
                        permit.send(LeaseKeepAliveRequest { id });
                    }
                }
                Some(renewal) = requests.recv() => self.add(renewal),
            }
        }
    }
}
