//! Commands of checks in containers. One whose check has given up is killed, as Docker does with its own checks.
//! Otherwise a command that hangs would add a process at each interval.

use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::sync::mpsc;
use tokio::time::timeout;

use base::docker::{Docker, DockerError, Ended};

/// Time in which Docker must name the process of a command.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of commands that wait to be killed.
const ABANDONED_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct Execs {
    docker: Docker,
    /// Ids of the commands for which nobody waits any more.
    abandoned: mpsc::Sender<String>,
    to_kill: Mutex<Option<mpsc::Receiver<String>>>,
}

/// Command under way. It counts as abandoned if this is dropped with an id.
struct Running<'a> {
    execs: &'a Execs,
    id: Option<String>,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id.take() {
            self.execs.abandoned.try_send(id).ok();
        }
    }
}

impl Execs {
    pub(super) fn new(docker: Docker) -> Self {
        let (abandoned, to_kill) = mpsc::channel(ABANDONED_MAX);
        Self { docker, abandoned, to_kill: Mutex::new(Some(to_kill)) }
    }

    /// Runs a command, and waits for its end. The caller sets the timeout.
    pub(super) async fn run(
        &self,
        container: &str,
        words: &[String],
    ) -> Result<Ended, DockerError> {
        let id = self.docker.create_exec(container, words).await?;

        let mut running = Running { execs: self, id: Some(id.clone()) };
        let ended = self.docker.run_exec(&id).await?;
        running.id = None;
        Ok(ended)
    }

    /// Kills the abandoned commands. Never returns.
    pub(super) async fn kill_abandoned(&self) {
        let mut to_kill = self.to_kill.lock().take().expect("one task calls this");
        while let Some(id) = to_kill.recv().await {
            self.kill(&id).await;
        }
    }

    /// Docker's API cannot do that. runc gives each command a session of its own, so its group has its children too.
    async fn kill(&self, id: &str) {
        // A command that Docker does not know has ended with its container.
        let Ok(Ok(process)) = timeout(ANSWER_TIMEOUT, self.docker.process_of_exec(id)).await else {
            return;
        };
        if let Some(group) = process.and_then(Pid::from_raw)
            && let Err(error) = kill_process_group(group, Signal::KILL)
        {
            tracing::debug!(%error, "the command of a check was not killed");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::os::unix::process::ExitStatusExt as _;
    use std::sync::Arc;

    use axum::Router;
    use axum::routing::{get, post};
    use tokio::sync::Notify;

    use super::*;
    use base::http::listen;
    use base::net::{Address, MemoryNet, Net as _};
    use base::tasks::Tasks;

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "the test needs the id of the process")]
    async fn abandoned_command_is_killed() {
        let mut command = tokio::process::Command::new("sleep");
        let mut process = command.arg("60").process_group(0).kill_on_drop(true).spawn().unwrap();

        let started = Arc::new(Notify::new());
        let signal = started.clone();
        let hang = async move || {
            signal.notify_one();
            pending::<()>().await;
        };
        let state = format!(r#"{{"Running": true, "Pid": {}}}"#, process.id().unwrap());
        let routes = Router::new()
            .route("/containers/a/exec", post(r#"{"Id": "7"}"#))
            .route("/exec/7/start", post(hang))
            .route("/exec/7/json", get(state));
        let (net, tasks) = (Arc::new(MemoryNet::default()), Tasks::default());
        let socket = net.bind(&Address::Unix(base::docker::SOCKET.into())).await.unwrap();
        listen::serve(socket, routes, &tasks);

        let execs = Execs::new(Docker::new(net, Duration::from_mins(2)));
        tokio::select! {
            biased;
            ended = execs.run("a", &[]) => panic!("{ended:?}"),
            () = started.notified() => {}
        }
        tokio::select! {
            biased;
            () = execs.kill_abandoned() => unreachable!(),
            status = process.wait() => assert_eq!(status.unwrap().signal(), Some(9)),
        }
    }
}
