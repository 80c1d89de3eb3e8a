//! Health checks: a request, a connection or a command. The caller sets their timeout.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::daemon::job::Unit;
pub use crate::daemon::services::containers::Container;
use crate::daemon::services::containers::Containers;
use crate::daemon::services::execs::Execs;
use crate::daemon::services::losses;
use base::clock::{Clock as _, SystemClock};
use base::docker::{Docker, DockerError, Ended};
use base::exit::chain;
use base::host::{Host, Program, ProgramOutput};
use base::http::client::{HttpClient, Request};
use base::net::{Address, Net};
use base::url::Origin;
use fleet_api::data::folder::DataFolder;
use fleet_api::wire::container_check::{ContainerCheck, IMAGE_FAILS};
use fleet_api::wire::service::Check;

/// Timeout for a question to Docker. That of the check comes first, so that a busy Docker fails none.
const DOCKER_TIMEOUT: Duration = Duration::from_hours(2);

/// Runs checks.
pub trait Checker: fmt::Debug + Send + Sync {
    /// Runs the check of a unit, at the address of its container or else of the machine. The error is a sentence for
    /// its operator.
    fn run<'a>(
        &'a self,
        unit: &'a Unit,
        check: &'a Check,
        container: Option<IpAddr>,
    ) -> BoxFuture<'a, Result<(), String>>;

    /// Asks Docker about a running container.
    fn container<'a>(&'a self, _name: &'a str) -> BoxFuture<'a, Result<Container, String>> {
        Box::pin(async { Err("this machine has no Docker".to_owned()) })
    }

    /// Returns `false` if nothing answers at the address of a machine.
    fn reaches<'a>(&'a self, _address: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async { true })
    }

    /// Returns `true` if a backup has frozen a unit within some time.
    fn was_paused(&self, _unit: &Unit, _within: Duration) -> bool {
        false
    }
}

/// Runs checks on this machine.
#[derive(Debug)]
pub struct LocalChecker {
    net: Arc<dyn Net>,
    /// Runs the commands.
    host: Arc<dyn Host>,
    containers: Containers,
    execs: Execs,
}

/// Failed command of a check.
#[derive(Debug, thiserror::Error)]
enum CommandFailure {
    #[error(transparent)]
    Docker(#[from] DockerError),
    #[error(transparent)]
    Shell(#[from] std::io::Error),
    #[error(
        "ended with {}{}",
        code.map_or("a signal".to_owned(), |code| format!("status {code}")),
        last_line.as_ref().map_or_default(|line| format!(": {line}"))
    )]
    Ended { code: Option<i32>, last_line: Option<String> },
}

impl CommandFailure {
    fn check(code: Option<i32>, errors: &[u8]) -> Result<(), Self> {
        let last_line = String::from_utf8_lossy(errors).trim().lines().last().map(str::to_owned);
        if code == Some(0) { Ok(()) } else { Err(Self::Ended { code, last_line }) }
    }
}

/// Command by which a check gives up the daemon's protection from the OOM killer.
const UNPROTECTED: &str = "{ echo 0 > /proc/self/oom_score_adj; } 2> /dev/null";

impl Checker for LocalChecker {
    fn was_paused(&self, unit: &Unit, within: Duration) -> bool {
        let end = DataFolder::below("/run".as_ref()).pause_end(unit.name.as_str());
        end.is_some_and(|end| end.plus(within) >= SystemClock.now())
    }

    fn container<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Container, String>> {
        Box::pin(self.containers.find(name))
    }

    fn reaches<'a>(&'a self, address: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Ok(host) = address.parse::<IpAddr>() else { return true };
            losses::answers(&*self.net, host).await
        })
    }

    fn run<'a>(
        &'a self,
        unit: &'a Unit,
        check: &'a Check,
        container: Option<IpAddr>,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            match check {
                Check::Http(url) => {
                    // Each check has a new connection, since an old one may outlive the listener.
                    let http = HttpClient::new(self.net.clone());
                    let mut origin = url.origin.clone();
                    if let (true, Origin::Tcp { host, .. }, Some(address)) =
                        (url.origin.is_loopback(), &mut origin, container)
                    {
                        *host = address.to_string();
                    }
                    let response = http.call(&origin, Request::get(&url.target)).await;
                    let status = response.map_err(|error| chain(&error))?.status;
                    if status.as_u16() < 400 {
                        Ok(())
                    } else {
                        Err(format!("{url} answers {status}"))
                    }
                }
                Check::Tcp(port) => {
                    self.connect(container.unwrap_or(Ipv4Addr::LOCALHOST.into()), *port).await
                }
                Check::Exec(line) => self.execute(unit, line).await,
            }
        })
    }
}

impl LocalChecker {
    pub fn new(net: Arc<dyn Net>, host: Arc<dyn Host>) -> Self {
        let docker = || Docker::new(net.clone(), DOCKER_TIMEOUT);
        Self { containers: Containers::new(docker()), execs: Execs::new(docker()), net, host }
    }

    /// Follows Docker's events, and kills the commands of checks that have timed out. Never returns.
    pub async fn keep_up(&self) {
        tokio::join!(biased; self.containers.follow(), self.execs.kill_abandoned());
    }

    async fn connect(&self, address: IpAddr, port: u16) -> Result<(), String> {
        let connected = self.net.connect(&Address::Tcp((address, port).into())).await;
        connected.map(drop).map_err(|error| format!("port {port}: {error}"))
    }

    async fn in_container(&self, name: &str, words: &[String]) -> Result<(), CommandFailure> {
        let Ended { code, errors } = self.execs.run(name, words).await?;
        CommandFailure::check(Some(code), &errors)
    }

    /// Returns the output.
    async fn in_shell(&self, unit: &Unit, script: &str) -> Result<Vec<u8>, CommandFailure> {
        let timeout = unit.service.as_ref().map_or_default(|options| options.timeout);
        let shell = Program::new("/bin/sh", timeout).arg("-c").arg(script);
        let ProgramOutput { code, output, errors } = self.host.run(&shell).await?;
        CommandFailure::check(code, &errors).map(|()| output)
    }

    async fn execute(&self, unit: &Unit, line: &str) -> Result<(), String> {
        let ended = match ContainerCheck::of(line) {
            Some(ContainerCheck::Image { container, port }) => {
                let Container { address, passes } = self.containers.find(&container).await?;
                return if passes {
                    self.connect(address, port).await
                } else {
                    Err(IMAGE_FAILS.to_owned())
                };
            }
            Some(ContainerCheck::Command { container, words }) => {
                self.in_container(&container, &words).await
            }
            Some(ContainerCheck::Expanded { container, script }) => {
                match self.in_shell(unit, &script).await {
                    Ok(output) => {
                        let output = String::from_utf8_lossy(&output);
                        let words: Vec<_> =
                            output.split_terminator('\0').map(str::to_owned).collect();
                        self.in_container(&container, &words).await
                    }
                    Err(failure) => Err(failure),
                }
            }
            None => self.in_shell(unit, &format!("{UNPROTECTED}; {line}")).await.map(drop),
        };

        ended.map_err(|failure| {
            let colon = if matches!(failure, CommandFailure::Ended { .. }) { "" } else { ":" };
            format!("`{line}`{colon} {}", chain(&failure))
        })
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::{get, post};

    use super::*;
    use base::host::Linux;
    use base::http::listen;
    use base::net::MemoryNet;
    use base::tasks::Tasks;
    use fleet_api::wire::UnitFile;
    use fleet_api::wire::container_check::{in_container, with_image, with_variables};

    #[tokio::test]
    async fn each_kind_passes_and_fails() {
        let net = Arc::new(MemoryNet::default());
        let tasks = Tasks::default();
        let incoming = net.bind(&Address::Tcp(([127, 0, 0, 1], 80).into())).await.unwrap();
        listen::serve(incoming, Router::new().route("/up", get("")), &tasks);
        let checker = LocalChecker::new(net, Arc::new(Linux::default()));
        for (check, failure) in [
            ("http://127.0.0.1/up", ""),
            ("http://127.0.0.1/down", "http://127.0.0.1/down answers 404 Not Found"),
            ("tcp:80", ""),
            ("tcp:81", "port 81: connection refused"),
            ("exec:test %p = a", ""),
            ("exec:echo no >&2; exit 3", "`echo no >&2; exit 3` ended with status 3: no"),
        ] {
            let file = UnitFile::parse(&format!("[X-Service]\nHealthCheck={check}")).unwrap();
            let unit = Unit::new("a.service".parse().unwrap(), Arc::new(file));
            let check = unit.service.as_ref().unwrap().check.as_ref().unwrap();
            assert_eq!(checker.run(&unit, check, None).await.err().unwrap_or_default(), failure);
        }
    }

    #[tokio::test]
    async fn container_is_checked_at_its_own_address() {
        let (net, tasks) = (Arc::new(MemoryNet::default()), Tasks::default());
        let answer = r#"{"State": {"Running": true, "Health": {"Status": "starting"}},
            "NetworkSettings": {"Networks": {"bridge": {"IPAddress": "10.42.7.2"}}}}"#;
        let docker = net.bind(&Address::Unix(base::docker::SOCKET.into())).await.unwrap();
        listen::serve(docker, Router::new().route("/containers/a/json", get(answer)), &tasks);
        let server = net.bind(&Address::Tcp(([10, 42, 7, 2], 80).into())).await.unwrap();
        listen::serve(server, Router::new().route("/", get("")), &tasks);
        let checker = LocalChecker::new(net, Arc::new(Linux::default()));
        let address = [10, 42, 7, 2].into();
        assert_eq!(checker.container("a").await, Ok(Container { address, passes: false }));
        assert_eq!(
            checker.container("b").await.unwrap_err(),
            "no container `b` runs with an address"
        );
        let unit = Unit::new("a.service".parse().unwrap(), Arc::default());
        for check in [Check::Tcp(80), Check::Http("http://localhost/".parse().unwrap())] {
            assert_eq!(checker.run(&unit, &check, Some(address)).await, Ok(()));
        }
    }

    #[tokio::test]
    async fn checks_of_a_compose_file_ask_the_api() {
        let (net, tasks) = (Arc::new(MemoryNet::default()), Tasks::default());
        let isolated = r#"{"State": {"Running": true},
            "NetworkSettings": {"Networks": {"fl-1": {"IPAddress": "10.42.7.2"}}}}"#;
        let create = async |body: String| {
            assert!(body.contains(r#""Cmd":["test","a b"]"#), "{body}");
            r#"{"Id": "7"}"#
        };
        let routes = Router::new()
            .route("/containers/a/json", get(isolated))
            .route("/containers/a/exec", post(create))
            .route("/exec/7/start", post("\u{2}\0\0\0\0\0\0\u{3}no\n"))
            .route("/exec/7/json", get(r#"{"Running": false, "ExitCode": 3}"#));
        let docker = net.bind(&Address::Unix(base::docker::SOCKET.into())).await.unwrap();
        listen::serve(docker, routes, &tasks);
        let _server = net.bind(&Address::Tcp(([10, 42, 7, 2], 80).into())).await.unwrap();

        let checker = LocalChecker::new(net, Arc::new(Linux::default()));
        let file = UnitFile::parse("[X-Service]\nHealthTimeout=1min").unwrap();
        let unit = Unit::new("a.service".parse().unwrap(), Arc::new(file));
        let run = async |line| checker.run(&unit, &Check::Exec(line), None).await;
        let failure = run(in_container("a", &["test 'a b'".to_owned()])).await.unwrap_err();
        assert!(failure.ends_with("ended with status 3: no"), "{failure}");
        assert_eq!(run(with_image("a", None, "80")).await, Ok(()));

        let values = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&values, "WORD='a b'").unwrap();
        let call = in_container("a", &[r#"test "$WORD""#.to_owned()]);
        let failure = run(with_variables(values.path().to_str().unwrap(), &call)).await;
        assert!(failure.unwrap_err().ends_with("ended with status 3: no"));
        assert_eq!(
            run(with_image("a", None, "81")).await.unwrap_err(),
            "port 81: connection refused"
        );
    }
}
