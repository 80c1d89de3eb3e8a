//! Systems to compare, and their running processes.

use std::fs;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rpc::wire::v3::etcdserverpb as pb;
use testbed::error::LabError;
use testbed::etcd::{Member, TestEnv};
use testbed::etcd_v3::{self, Client};
use testbed::proc;
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::wait;

use crate::etcd::rows::Row;

/// Timeout for a member with a million keys to be healthy again, on a loaded machine.
const START: Duration = Duration::from_mins(2);
/// Timeout for `--version`, and for the end of a member.
const END: Duration = Duration::from_mins(1);
/// The etcd to compare with, below `testbed::peers()`.
pub(crate) const ETCD: &str = "newest/etcd";
/// Number of log lines in an error.
const LINES: usize = 5;

/// System to measure.
#[derive(Debug, Clone)]
pub(crate) enum System {
    /// The program under test.
    Ours,
    /// A release of etcd.
    Peer { version: String, program: PathBuf },
    /// The product's gRPC server without a store.
    Limit,
}

impl System {
    /// Name in tables.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Ours => "ours".to_owned(),
            Self::Peer { version, .. } => format!("etcd {version}"),
            Self::Limit => "limit".to_owned(),
        }
    }

    /// Returns `true` if a row measures this system.
    pub(super) fn takes_part(&self, row: &Row) -> bool {
        !matches!(self, Self::Limit) || row.of_limit.is_some()
    }
}

/// Returns the program under test, the peers, and the limit. The peers are the `named` programs, or else
/// those that `cargo xtask bench` has unpacked.
pub(crate) fn systems(named: &[PathBuf]) -> Result<Vec<System>, LabError> {
    let folder = testbed::peers();
    let unpacked = [folder.join(ETCD)];
    let mut systems = vec![System::Ours];
    for program in if named.is_empty() { &unpacked } else { named }.iter().cloned() {
        let output = Program::new(&program).arg("--version").run(END)?;
        let version = version(&output).ok_or_else(|| LabError::Response {
            target: format!("`{} --version`", program.display()),
            response: output.clone(),
        })?;
        systems.push(System::Peer { version, program });
    }
    systems.push(System::Limit);
    Ok(systems)
}

/// Parses the output of `etcd --version`.
fn version(output: &str) -> Option<String> {
    let line = output.lines().find_map(|line| line.strip_prefix("etcd Version: "));
    line.map(|version| version.trim().to_owned())
}

/// Running processes of one system, with their directory. Dropping this value ends and removes both.
#[derive(Debug)]
pub(crate) struct Servers {
    /// Members. Empty for the limit.
    pub(crate) members: Vec<Member>,
    limit: Option<RunningProgram>,
    /// Address for requests: the leader's, unless a follower was chosen.
    pub(crate) address: SocketAddrV4,
    /// Time from the first start until all members were healthy.
    pub(super) first_start: Duration,
    /// Last, so that the processes end before their directory is removed.
    test_env: TestEnv,
}

impl Servers {
    /// Starts `count` members without data, and waits until all are healthy.
    pub(crate) fn start(system: &System, count: usize) -> Result<Self, LabError> {
        let base = testbed::lab::root().with_file_name("bench");
        let test_env = TestEnv::new(&base.to_string_lossy(), &system.name().replace(' ', "-"))?;
        if matches!(system, System::Limit) {
            return Self::limit(test_env);
        }
        let names: Vec<_> = ["one", "two", "three"].into_iter().take(count).collect();
        let members = test_env.cluster(&names)?.into_iter().map(|member| match system {
            System::Peer { program, .. } => member.by(program).flag("enable-v2", "true"),
            System::Ours | System::Limit => member,
        });
        let members: Vec<_> = members.collect();
        let address = members[0].client;
        let first_start = Duration::ZERO;
        let mut servers = Self { members, limit: None, address, first_start, test_env };
        servers.first_start = servers.start_again()?;
        if count > 1 {
            servers.address = servers.leader()?;
        }
        Ok(servers)
    }

    fn limit(test_env: TestEnv) -> Result<Self, LabError> {
        let address = test_env.ports(1)?[0];
        let own = std::env::current_exe().map_err(LabError::file("find", Path::new("bench")))?;
        let program = Program::new(own).args(["limit", &address.to_string()]);
        let running = program.start(Lifetime::Owned, &test_env.dir.join("limit.log"))?;
        let (members, limit, first_start) = (Vec::new(), Some(running), Duration::ZERO);
        let servers = Self { members, limit, address, first_start, test_env };
        let connect = || std::net::TcpStream::connect(address);
        wait::until("the limit to serve", START, || connect().map(drop))?;
        Ok(servers)
    }

    /// Starts the members. Returns the time until all were healthy.
    pub(super) fn start_again(&mut self) -> Result<Duration, LabError> {
        let start = Instant::now();
        for member in &mut self.members {
            member.start()?;
        }
        for member in &mut self.members {
            let what = format!("{} to be healthy", member.name);
            let healthy = wait::until_exactly(&what, START, || member.is_healthy());
            healthy.map_err(|error| {
                let log = last_lines(&self.test_env.dir.join(format!("{}.log", member.name)));
                LabError::Missing(format!("{error}; its log: {log}"))
            })?;
        }
        Ok(start.elapsed())
    }

    /// Stops the members, and waits for their end.
    pub(super) fn stop(&mut self) -> Result<(), LabError> {
        for member in &mut self.members {
            member.terminate()?;
            member.ended(END)?;
        }
        Ok(())
    }

    /// Sends the requests to a follower from now on.
    pub(super) fn use_follower(&mut self) {
        let mut addresses = self.members.iter().map(|member| member.client);
        self.address = addresses.find(|address| *address != self.address).unwrap_or(self.address);
    }

    /// Returns the address of the leader.
    fn leader(&self) -> Result<SocketAddrV4, LabError> {
        etcd_v3::run(self.find_leader())?
    }

    /// Returns the address of the leader, or an error if there is none now.
    pub(crate) async fn find_leader(&self) -> Result<SocketAddrV4, LabError> {
        for member in &self.members {
            let client = Client::new(member.client);
            let status = client.maintenance.clone().status(pb::StatusRequest::default()).await;
            let status = status.map_err(|status| refused(member.client, &status))?.into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return Ok(member.client);
            }
        }
        Err(LabError::Missing("no member leads".to_owned()))
    }

    fn ids(&self) -> Result<Vec<u32>, LabError> {
        let members = self.members.iter().map(Member::id);
        members.chain(self.limit.iter().map(|running| Ok(running.id()))).collect()
    }

    /// CPU time of all processes so far, in seconds.
    pub(super) fn cpu(&self) -> Result<f64, LabError> {
        self.ids()?.into_iter().map(proc::cpu).sum()
    }

    /// Anonymous and shared memory of all processes in MiB, without mapped files.
    pub(crate) fn memory(&self) -> Result<f64, LabError> {
        self.ids()?.into_iter().map(proc::memory).sum()
    }

    /// Resident memory of all processes in MiB.
    pub(super) fn resident(&self) -> Result<f64, LabError> {
        self.ids()?.into_iter().map(proc::resident).sum()
    }
}

/// CPU time of this process so far, in seconds.
pub(super) fn own_cpu() -> Result<f64, LabError> {
    proc::cpu(std::process::id())
}

/// Wraps the status of a refused request.
pub(crate) fn refused(target: SocketAddrV4, status: &tonic::Status) -> LabError {
    LabError::Response { target: target.to_string(), response: status.to_string() }
}

fn last_lines(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<_> = text.lines().rev().take(LINES).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_parsed() {
        assert_eq!(version("etcd Version: 3.4.23\nGit SHA: x\n").as_deref(), Some("3.4.23"));
    }
}
