//! Members of a store as processes on loopback.
//!
//! Each test process has its own loopback address, derived from its process id, and uses each port
//! only once. So no other process takes the ports of a member that is not started yet, or is down.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::error::{LabError, chain};
use crate::http::{self, HttpResponse, Request};
use crate::process::{Lifetime, Program, RunningProgram};
use crate::wait;

/// Timeout for a response. A member's own limit is 7 s.
pub const ANSWER: Duration = Duration::from_secs(10);
/// Timeout for a member's start, on a loaded machine.
pub const START: Duration = wait::GENEROUS;

/// Next port to use. The kernel assigns ports from 32768 on by itself.
static NEXT_PORT: AtomicU16 = AtomicU16::new(20_000);
/// Number of ports to try before the search fails.
const PORTS_TRIED: usize = 1000;

/// Directory and loopback address of one test.
#[derive(Debug, Clone)]
pub struct TestEnv {
    /// Directory, removed after the last value that uses it is dropped.
    pub dir: PathBuf,
    /// Loopback address.
    pub host: Ipv4Addr,
    _removal: Arc<RemoveOnDrop>,
}

/// Removes a directory when dropped, unless the test fails: the directory has the logs.
#[derive(Debug)]
struct RemoveOnDrop(PathBuf);

impl Drop for RemoveOnDrop {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            // The next run removes leftovers.
            fs::remove_dir_all(&self.0).ok();
        }
    }
}

impl TestEnv {
    /// Creates an empty directory below `base`, and derives the address of this process.
    pub fn new(base: &str, name: &str) -> Result<Self, LabError> {
        let dir = Path::new(base).join("cluster").join(name);
        if dir.exists() {
            fs::remove_dir_all(&dir).map_err(LabError::file("remove", &dir))?;
        }
        fs::create_dir_all(&dir).map_err(LabError::file("create", &dir))?;
        let [high, middle, low, lowest] = std::process::id().to_be_bytes();
        let host = Ipv4Addr::new(127, 64 | (high ^ middle) & 63, low, lowest);
        Ok(Self { _removal: Arc::new(RemoveOnDrop(dir.clone())), dir, host })
    }

    /// Returns `count` free ports that this process has not used yet.
    pub fn ports(&self, count: usize) -> Result<Vec<SocketAddrV4>, LabError> {
        let free = |at: &SocketAddrV4| TcpListener::bind(at).is_ok();
        let next = || SocketAddrV4::new(self.host, NEXT_PORT.fetch_add(1, Ordering::Relaxed));
        let found: Vec<_> =
            std::iter::repeat_with(next).take(PORTS_TRIED).filter(free).take(count).collect();
        if found.len() < count {
            let why = format!("no {count} ports of {PORTS_TRIED} are free on {}", self.host);
            return Err(LabError::Missing(why));
        }
        Ok(found)
    }

    /// Creates the members of a new cluster, without starting them.
    pub fn cluster(&self, names: &[&str]) -> Result<Vec<Member>, LabError> {
        let mut members = Vec::new();
        for name in names {
            members.push(Member::new(self, name)?);
        }
        let listed: Vec<_> = members.iter().map(Member::listed).collect();
        let add = |member: Member| member.flag("initial-cluster", listed.join(","));
        Ok(members.into_iter().map(add).collect())
    }
}

/// Member of a store: its settings, and its process while it runs.
#[derive(Debug)]
pub struct Member {
    pub name: String,
    /// Address for clients.
    pub client: SocketAddrV4,
    /// Address for other members.
    pub peer: SocketAddrV4,
    /// Data directory.
    pub data: PathBuf,
    log: PathBuf,
    flags: Vec<(String, String)>,
    within: Vec<String>,
    /// Path and subcommand of another program than the one under test.
    other: Option<(PathBuf, Option<&'static str>)>,
    running: Option<RunningProgram>,
    /// Last, so that the process ends before its directory is removed.
    _site: Option<TestEnv>,
}

impl Member {
    /// Creates a member with free ports and without data.
    pub fn new(test_env: &TestEnv, name: &str) -> Result<Self, LabError> {
        let ports = test_env.ports(2)?;
        let member = Self::at(&test_env.dir, name, ports[0], ports[1]);
        Ok(Self { _site: Some(test_env.clone()), ..member })
    }

    /// Creates a member with these ports and without data.
    #[must_use]
    pub fn at(dir: &Path, name: &str, client: SocketAddrV4, peer: SocketAddrV4) -> Self {
        let (data, log) = (dir.join(name), dir.join(format!("{name}.log")));
        let (flags, within) = (Vec::new(), Vec::new());
        let name = name.to_owned();
        Self {
            name,
            client,
            peer,
            data,
            log,
            flags,
            within,
            other: None,
            running: None,
            _site: None,
        }
    }

    /// Sets a flag. Replaces an earlier value.
    #[must_use]
    pub fn flag(mut self, name: &str, value: impl Into<String>) -> Self {
        self.flags.retain(|(known, _)| known != name);
        self.flags.push((name.to_owned(), value.into()));
        self
    }

    /// Runs the member through another program, such as `nsenter … --`.
    #[must_use]
    pub fn within(mut self, words: &[String]) -> Self {
        self.within = words.to_vec();
        self
    }

    /// Runs another program with the same flags.
    #[must_use]
    pub fn by(mut self, program: &Path) -> Self {
        self.other = Some((program.to_owned(), None));
        self
    }

    /// Runs another build of `corebox`, or the one under test if there is none.
    #[must_use]
    pub fn by_corebox(mut self, program: Option<&Path>) -> Self {
        self.other = program.map(|program| (program.to_owned(), Some("etcd")));
        self
    }

    /// Entry of the member in `--initial-cluster`: `name=url`.
    #[must_use]
    pub fn listed(&self) -> String {
        format!("{}=http://{}", self.name, self.peer)
    }

    /// Command line of the member.
    #[must_use]
    pub fn program(&self) -> Program {
        let (client, peer) = (format!("http://{}", self.client), format!("http://{}", self.peer));
        let (own, verb) = match &self.other {
            Some(other) => other.clone(),
            None => (crate::binary(), Some("etcd")),
        };
        let program = match self.within.split_first() {
            None => Program::new(own),
            Some((first, rest)) => Program::new(first).args(rest).arg(own),
        };
        program
            .args(verb)
            .args(["--name", &self.name, "--data-dir"])
            .arg(&self.data)
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(self.flags.iter().map(|(name, value)| format!("--{name}={value}")))
    }

    /// Starts the member. Kills an earlier process first: it would hold the ports and the data.
    pub fn start(&mut self) -> Result<(), LabError> {
        self.kill();
        self.running = Some(self.program().start(Lifetime::Owned, &self.log)?);
        Ok(())
    }

    /// Starts the member, and waits until it has a quorum.
    pub fn start_healthy(&mut self) -> Result<(), LabError> {
        self.start()?;
        self.healthy()
    }

    /// Waits until the member has a quorum.
    pub fn healthy(&mut self) -> Result<(), LabError> {
        let what = format!("{} to be healthy", self.name);
        Ok(wait::until(&what, START, || self.is_healthy())?)
    }

    /// Fails with the reason if the member has no quorum.
    pub fn is_healthy(&mut self) -> Result<(), String> {
        let running = self.running.as_mut().ok_or("it was not started")?;
        running.check().map_err(|error| chain(&error))?;
        let answer = self.get("/health").map_err(|error| chain(&error))?;
        if answer.status == 200 { Ok(()) } else { Err(answer.body) }
    }

    /// Process id.
    pub fn id(&self) -> Result<u32, LabError> {
        self.running.as_ref().map(RunningProgram::id).ok_or_else(|| self.not_started())
    }

    /// Kills the process at once, as by a crash.
    pub fn kill(&mut self) {
        self.running = None;
    }

    /// Stops the process and leaves its connections open, like a loss of power.
    pub fn freeze(&mut self) -> Result<(), LabError> {
        self.signal(Signal::STOP)
    }

    /// Sends `SIGTERM`.
    pub fn terminate(&mut self) -> Result<(), LabError> {
        self.signal(Signal::TERM)
    }

    fn signal(&self, signal: Signal) -> Result<(), LabError> {
        let running = self.running.as_ref().ok_or_else(|| self.not_started())?;
        let failed =
            |source| LabError::Start { command: format!("kill -{}", signal.as_raw()), source };
        running.signal(signal).map_err(failed)
    }

    /// Sends `SIGTERM`, and waits until the process has ended.
    pub fn stop(&mut self) -> Result<ExitStatus, LabError> {
        self.terminate()?;
        self.ended(START)
    }

    /// Waits until the process ends by itself.
    pub fn ended(&mut self, limit: Duration) -> Result<ExitStatus, LabError> {
        let missing = self.not_started();
        self.running.as_mut().ok_or(missing)?.wait(limit)
    }

    /// Runs a member that must refuse to start. Returns its exit code and its error message.
    pub fn refused(&self) -> Result<(Option<i32>, String), LabError> {
        let outcome = self.program().finish(START)?;
        Ok((outcome.status.code(), exit_messages(&outcome.stderr).join("\n")))
    }

    /// Error messages with which the process ended, so far.
    pub fn exit_messages(&self) -> Result<Vec<String>, LabError> {
        Ok(exit_messages(&self.log()?))
    }

    /// Whole log so far.
    pub fn log(&self) -> Result<String, LabError> {
        fs::read_to_string(&self.log).map_err(LabError::file("read", &self.log))
    }

    /// Sends a request.
    pub fn ask(&self, request: &Request<'_>) -> Result<HttpResponse, LabError> {
        http::ask_local(self.client, request, ANSWER)
    }

    /// Sends a `GET`.
    pub fn get(&self, path: &str) -> Result<HttpResponse, LabError> {
        self.ask(&Request { method: "GET", path, body: None })
    }

    /// Sends a `GET` and parses the response as JSON.
    pub fn json(&self, path: &str) -> Result<Value, LabError> {
        self.get(path)?.json()
    }

    /// Sets a key, with a form such as `value=1`.
    pub fn put(&self, key: &str, form: &str) -> Result<HttpResponse, LabError> {
        let path = format!("/v2/keys{key}");
        let body = Some(("application/x-www-form-urlencoded", form));
        self.ask(&Request { method: "PUT", path: &path, body })
    }

    /// Sets a key. Fails unless the write was acknowledged.
    pub fn set(&self, key: &str, value: &str) -> Result<(), LabError> {
        self.put(key, &format!("value={value}"))?.json().map(drop)
    }

    /// Returns the value of a key, read with a quorum.
    pub fn value(&self, key: &str) -> Result<String, LabError> {
        let read = self.json(&format!("/v2/keys{key}?quorum=true"))?;
        Ok(read["node"]["value"].as_str().unwrap_or_default().to_owned())
    }

    /// Returns the name of the leader that this member knows.
    pub fn leader(&self) -> Result<String, LabError> {
        let leader = self.json("/v2/members/leader")?;
        Ok(leader["name"].as_str().unwrap_or_default().to_owned())
    }

    fn not_started(&self) -> LabError {
        LabError::Missing(format!("{} was not started", self.name))
    }
}

/// Returns the lines of a log that name the reason for the end of the process.
fn exit_messages(log: &str) -> Vec<String> {
    let text = |line: &str| {
        let (_, text) = line.split_once("ERROR ")?;
        Some(text.strip_prefix("etcd: ").or(text.starts_with("hint: ").then_some(text))?.to_owned())
    };
    log.lines().filter_map(|line| text(line).or_else(|| early_message(line))).collect()
}

/// Parses an error that was printed before the log was set up.
fn early_message(line: &str) -> Option<String> {
    line.strip_prefix("etcd: ").map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_message_is_found_with_and_without_a_log() {
        let log = "2026-01-01T00:00:00Z  INFO stopping\n2026-01-01T00:00:00Z ERROR etcd: no\n2026-01-01T00:00:00Z ERROR hint: yes\netcd: `x`\n";
        assert_eq!(exit_messages(log), ["no", "hint: yes", "`x`"]);
    }

    #[test]
    fn no_port_is_returned_twice() {
        let dir = tempfile::tempdir().unwrap();
        let test_env = TestEnv::new(&dir.path().to_string_lossy(), "ports").unwrap();
        let one = test_env.ports(3).unwrap();
        let held = TcpListener::bind(SocketAddrV4::new(test_env.host, one[2].port() + 1));
        let more = test_env.ports(3).unwrap();
        let all: std::collections::BTreeSet<_> = one.iter().chain(&more).collect();
        assert_eq!(all.len(), 6);
        drop(held);
    }
}
