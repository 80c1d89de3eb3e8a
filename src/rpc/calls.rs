//! Both ends of a [call](crate::wire::calls): the person who makes it, and the daemon that answers.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use http::StatusCode;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::endpoints::Endpoints;
use crate::keys::Keys;
use crate::mirror::{self, Change};
use crate::wire::calls::{ANSWER_TIMEOUT, CallRoute, ITSELF, PROTOCOL, Ring, Topic};
use crate::wire::report::sentence;
use base::http::upgrade::{self, UpgradeError};
use base::net::tls::means_no_access;
use base::net::{self, Address, Incoming, Io, Net};
use base::tasks::Tasks;
use base::url::Url;

/// Timeout for a call at one member: the connection, the write of the key, and the answer.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(12);
/// Time after which the next member is called too.
const TURN_DELAY: Duration = Duration::from_millis(500);
/// Calls that a daemon answers at once, which includes those that it only refuses.
const ANSWERS_MAX: usize = 128;

/// A call has not come about.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// Each member would refuse it, with this sentence.
    #[error("{0}")]
    Refused(String),
    /// A member does not take the caller's certificate, as one that is revoked or has expired.
    #[error("{0}")]
    Untrusted(String),
    #[error("the machine does not answer")]
    Silent,
    /// It has the causes.
    #[error("{0}")]
    NoMember(String),
}

/// Way to the daemons of a cluster.
#[derive(Debug, Clone)]
pub struct Caller {
    net: Arc<dyn Net>,
    members: Endpoints,
}

impl Caller {
    /// `net` shows the person's certificate.
    pub fn new(net: Arc<dyn Net>, members: impl Into<Endpoints>) -> Self {
        Self { net, members: members.into() }
    }

    /// Connects to a daemon of a machine, through any member.
    pub async fn call(&self, machine: &str, topic: Topic) -> Result<Box<dyn Io>, CallError> {
        let (mut causes, mut distrust) = (Vec::new(), None);

        for (place, member) in self.members.in_turn() {
            match connect(&*self.net, member, CallRoute::Call { machine, topic }).await {
                Ok(io) => {
                    self.members.move_to(place);
                    return Ok(io);
                }
                Err(CallError::NoMember(why)) => causes.push(format!("{}: {why}", member.origin)),
                Err(CallError::Untrusted(why)) => {
                    distrust = Some(format!("{}: {why}", member.origin));
                }
                Err(error) => return Err(error),
            }
        }
        // A member that is down says nothing.
        Err(distrust.map_or_else(|| CallError::NoMember(causes.join("; ")), CallError::Refused))
    }

    /// Connects to a daemon on the machine of any member. It does not wait for a member that is down.
    pub async fn call_any_member(&self, topic: Topic) -> Result<Box<dyn Io>, CallError> {
        let route = CallRoute::Call { machine: ITSELF, topic };
        let attempt =
            |(place, member)| connect(&*self.net, member, route).map(move |call| (place, call));
        let (mut waiting, mut attempts) = (self.members.in_turn(), FuturesUnordered::new());

        let mut causes = Vec::new();
        while causes.len() < self.members.len() {
            attempts.extend(waiting.next().map(attempt));
            match tokio::time::timeout(TURN_DELAY, attempts.next()).await {
                Ok(Some((place, Ok(io)))) => {
                    self.members.move_to(place);
                    return Ok(io);
                }
                Ok(Some((_, Err(refusal @ CallError::Refused(_))))) => return Err(refusal),
                Ok(Some((place, Err(why)))) => {
                    causes.push(format!("{}: {why}", self.members[place].origin));
                }
                Ok(None) | Err(_) => {}
            }
        }
        Err(CallError::NoMember(causes.join("; ")))
    }

    /// Returns a network for each member, on which any address leads to a daemon of that member's machine.
    pub fn lines(&self, topic: Topic) -> impl Iterator<Item = (&Url, Arc<dyn Net>)> {
        self.members.in_turn().map(move |(_, member)| {
            let line = Line { caller: self.clone(), member: Some(member.clone()), topic };
            (member, Arc::new(line) as Arc<dyn Net>)
        })
    }

    /// Returns such a network for any member.
    pub fn line(&self, topic: Topic) -> Arc<dyn Net> {
        Arc::new(Line { caller: self.clone(), member: None, topic })
    }
}

async fn connect(
    net: &dyn Net,
    member: &Url,
    route: CallRoute<'_>,
) -> Result<Box<dyn Io>, CallError> {
    let (target, until) = (member.below(&route.path()), Instant::now() + CALL_TIMEOUT);
    let (status, body) = match upgrade::request(net, (&member.origin, &target), PROTOCOL, until)
        .await
    {
        Ok(io) => return Ok(io),
        Err(UpgradeError::Connection(error)) if means_no_access(&error) => {
            return Err(CallError::Untrusted(error.to_string()));
        }
        Err(UpgradeError::Connection(error)) => return Err(CallError::NoMember(error.to_string())),
        Err(UpgradeError::Refused { status, body }) => (status, body),
    };

    let body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let why = body["message"].as_str().map_or_else(|| status.to_string(), sentence);
    Err(match status {
        StatusCode::FORBIDDEN => CallError::Refused(why),
        StatusCode::GATEWAY_TIMEOUT => CallError::Silent,
        _ => CallError::NoMember(why),
    })
}

/// Network whose connections are calls.
#[derive(Debug)]
struct Line {
    caller: Caller,
    /// `None` for any.
    member: Option<Url>,
    topic: Topic,
}

impl Net for Line {
    fn bind<'a>(&'a self, _: &'a Address) -> net::Call<'a, Box<dyn Incoming>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    fn connect<'a>(&'a self, _: &'a Address) -> net::Call<'a, Box<dyn Io>> {
        let Self { caller, member, topic } = self;
        Box::pin(async move {
            let route = CallRoute::Call { machine: ITSELF, topic: *topic };
            let call = match member {
                Some(member) => connect(&*caller.net, member, route).await,
                None => caller.call_any_member(*topic).await,
            };
            call.map_err(io::Error::other)
        })
    }

    fn resolve<'a>(&'a self, _: &'a str) -> net::Call<'a, Vec<IpAddr>> {
        Box::pin(async { Ok(vec![Ipv4Addr::LOCALHOST.into()]) })
    }

    fn inherited(&self) -> io::Result<Vec<Box<dyn Incoming>>> {
        Ok(Vec::new())
    }
}

/// Daemon that takes the calls of one topic. The member has checked the caller's rights.
#[derive(Debug)]
pub struct Callee {
    pub keys: Arc<dyn Keys>,
    /// Network that shows the machine's certificate.
    pub net: Arc<dyn Net>,
    pub machine: String,
    pub topic: Topic,
}

impl Callee {
    /// Runs `serve` on the connection of each call, until the tasks stop.
    pub fn answer<F>(
        self,
        tasks: &Tasks,
        serve: impl Fn(Box<dyn Io>, Ring) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut changes = mirror::follow(self.keys, &self.topic.key(&self.machine), tasks);
        let (serve, places) = (Arc::new(serve), Arc::new(Semaphore::new(ANSWERS_MAX)));
        let (net, owner) = (self.net, tasks.clone());

        tasks.spawn_until_stopped("calls", async move {
            while let Some(change) = changes.recv().await {
                let Some(ring) = ring_in(change) else { continue };
                let Ok(place) = places.clone().try_acquire_owned() else { continue };

                let (net, serve) = (net.clone(), serve.clone());
                owner.spawn_until_stopped("call", async move {
                    if let Some(io) = pick_up(&*net, &ring).await {
                        serve(io, ring).await;
                    }
                    drop(place);
                });
            }
        });
    }
}

fn ring_in(change: Change) -> Option<Ring> {
    let text = match change {
        Change::Changed { value, .. } => value?,
        Change::Listed(mut all) => all.entries.pop_first()?.1.value,
        Change::Lost { .. } => return None,
    };
    serde_json::from_str(&text).ok()
}

async fn pick_up(net: &dyn Net, Ring { id, urls, .. }: &Ring) -> Option<Box<dyn Io>> {
    let members = urls.iter().filter_map(|url| url.parse::<Url>().ok());
    // Without TLS, anybody on the way could be the caller.
    for member in members.filter(|member| member.origin.is_encrypted()) {
        match tokio::time::timeout(ANSWER_TIMEOUT, connect(net, &member, CallRoute::Answer { id }))
            .await
        {
            Ok(Ok(io)) => return Some(io),
            Ok(Err(why)) => tracing::warn!(member = %member.origin, %why, "call not answered"),
            Err(_) => tracing::warn!(member = %member.origin, "call not answered in time"),
        }
    }
    None
}
