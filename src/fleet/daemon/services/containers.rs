//! Docker's answers about the running containers. They are kept until its events tell of a change.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use base::docker::{Docker, DockerError};
use base::exit::chain;
use base::http::client::Request;

/// Longest time for which an answer is kept. Docker drops the events of a reader that falls behind.
const ANSWER_TIME: Duration = Duration::from_secs(30);
/// Time after an event for which they are followed although nobody asks. A reader holds up Docker's stop.
const LINGER_TIME: Duration = Duration::from_millis(1_500);
/// Least time between two requests for the events.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Container that runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Container {
    pub address: IpAddr,
    /// `false` if its image has a check, and that does not pass.
    pub passes: bool,
}

impl Container {
    /// Reads Docker's answer.
    fn of(answer: &Value) -> Option<Self> {
        let networks = answer["NetworkSettings"]["Networks"].as_object()?;
        let mut networks = networks.get("bridge").into_iter().chain(networks.values());
        let address = networks.find_map(|network| network["IPAddress"].as_str()?.parse().ok())?;
        let passes =
            answer["State"]["Health"]["Status"].as_str().is_none_or(|word| word == "healthy");
        (answer["State"]["Running"] == true).then_some(Self { address, passes })
    }
}

#[derive(Debug, Default)]
struct Answers {
    /// `None` for one that does not run.
    by_name: BTreeMap<String, (Option<Container>, Instant)>,
    /// `true` while the events arrive.
    is_following: bool,
    /// Number of changes so far. An answer that one has overtaken is not kept.
    changes: u64,
}

#[derive(Debug)]
pub struct Containers {
    docker: Docker,
    answers: Mutex<Answers>,
    /// Signals that Docker runs, and that its events would save questions. A request for them would start it.
    wanted: Notify,
}

impl Containers {
    pub fn new(docker: Docker) -> Self {
        Self { docker, answers: Mutex::default(), wanted: Notify::new() }
    }

    /// Returns a running container. The error is a sentence for its operator.
    pub async fn find(&self, name: &str) -> Result<Container, String> {
        let found = self.look_up(name).await.map_err(|error| chain(&error))?;
        found.ok_or_else(|| format!("no container `{name}` runs with an address"))
    }

    async fn look_up(&self, name: &str) -> Result<Option<Container>, DockerError> {
        let changes = {
            let answers = self.answers.lock();
            match answers.by_name.get(name) {
                Some((known, at)) if at.elapsed() < ANSWER_TIME => return Ok(known.clone()),
                Some(_) | None => answers.changes,
            }
        };

        let answer = self.docker.find(&format!("/containers/{name}/json")).await?;
        let found = answer.as_ref().and_then(Container::of);

        let mut answers = self.answers.lock();
        if !answers.is_following {
            self.wanted.notify_waiters();
        } else if answers.changes == changes {
            answers.by_name.insert(name.to_owned(), (found.clone(), Instant::now()));
        }
        Ok(found)
    }

    /// Follows Docker's events from the first container on. Never returns.
    pub async fn follow(&self) {
        loop {
            self.wanted.notified().await;
            if let Err(error) = self.read_events().await {
                tracing::debug!(why = %chain(&error), "no events from Docker");
            }

            self.forget(false);
            sleep(RETRY_DELAY).await;
        }
    }

    async fn read_events(&self) -> Result<(), DockerError> {
        let filters = json!({
            "type": ["container", "network"],
            "event": ["start", "die", "rename", "health_status", "connect", "disconnect"],
        });
        let filters: String =
            form_urlencoded::byte_serialize(filters.to_string().as_bytes()).collect();
        let request = Request::get(format!("/events?filters={filters}"));

        let mut events = self.docker.open(request).await?;
        self.forget(true);

        let mut next = events.chunk().await?;
        while next.is_some() {
            self.forget(true);
            next = match timeout(LINGER_TIME, events.chunk()).await {
                Ok(chunk) => chunk?,
                Err(_) if self.answers.lock().by_name.is_empty() => None,
                Err(_) => events.chunk().await?,
            };
        }
        Ok(())
    }

    fn forget(&self, is_following: bool) {
        let mut answers = self.answers.lock();
        *answers = Answers { by_name: BTreeMap::new(), is_following, changes: answers.changes + 1 };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU8, Ordering};

    use axum::Router;
    use axum::body::Body;
    use axum::routing::get;
    use futures_util::stream;

    use super::*;
    use base::http::listen;
    use base::net::{Address, MemoryNet, Net as _};
    use base::tasks::Tasks;

    #[tokio::test(start_paused = true)]
    async fn answer_is_kept_until_an_event_or_for_its_time() {
        let (net, tasks) = (Arc::new(MemoryNet::default()), Tasks::default());
        let (asked, event) = (Arc::new(AtomicU8::new(1)), Arc::new(Notify::new()));
        let inspect = async move || {
            let address = format!("10.0.0.{}", asked.fetch_add(1, Ordering::Relaxed));
            json!({"State": {"Running": true}, "NetworkSettings": {"Networks": {"a": {"IPAddress": address}}}})
                .to_string()
        };
        let source = event.clone();
        let events = async move || {
            Body::from_stream(stream::unfold(source, async |source| {
                source.notified().await;
                Some((Ok::<_, std::io::Error>("{}"), source))
            }))
        };
        let routes = Router::new().route("/containers/a/json", get(inspect));
        let socket = net.bind(&Address::Unix(base::docker::SOCKET.into())).await.unwrap();
        listen::serve(socket, routes.route("/events", get(events)), &tasks);

        let containers = Containers::new(Docker::new(net, ANSWER_TIME));
        let look = async |after| {
            sleep(after).await;
            containers.find("a").await.unwrap().address.to_string()
        };
        let steps = async {
            for expected in ["10.0.0.1", "10.0.0.2", "10.0.0.2"] {
                assert_eq!(look(RETRY_DELAY).await, expected);
            }
            event.notify_one();
            assert_eq!(look(RETRY_DELAY).await, "10.0.0.3");
            assert_eq!(look(ANSWER_TIME).await, "10.0.0.4");

            event.notify_one();
            sleep(LINGER_TIME * 2).await;
            assert!(!containers.answers.lock().is_following);
        };
        tokio::select! {
            biased;
            () = containers.follow() => unreachable!(),
            () = steps => {}
        }
    }
}
