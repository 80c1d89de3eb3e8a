//! Lab: a network, an ssh key and a directory, removed together.
//!
//! The id of a lab is part of the name of everything that belongs to it, and its files are in
//! `target/lab/<id>`. The next lab that starts removes the leftovers of a killed one, and so does
//! `cargo xtask down`.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base::file_lock::Access::Exclusive;
use base::file_lock::FileLock;
use rustix::fs::Access;
use rustix::io::Errno;
use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};

use crate::error::LabError;
use crate::net::{self, Net};
use crate::process::Lifetime;
use crate::ssh::{Key, Ssh};
use crate::wait;

/// Prefix of every lab's id.
const PREFIX: &str = "cb";
/// File that names the owner of a lab.
const OWNER: &str = "owner.json";
/// Timeout for the end of a killed process.
const GONE: Duration = Duration::from_secs(10);
/// Timeout for another process that removes the same lab.
const OTHER_REMOVAL: Duration = Duration::from_mins(2);

/// Owner of a lab. Without it, the lab is a leftover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
enum Owner {
    /// Process with this id and start time, since ids are reused.
    Process { pid: u32, started: u64 },
    /// Process that runs the cluster itself. Killing it stops the cluster.
    Server { pid: u32, started: u64 },
    /// No process: the lab stays until it is removed.
    Nobody,
}

impl Owner {
    fn is_alive(&self) -> bool {
        match self {
            Self::Nobody => true,
            Self::Process { pid, started: at } | Self::Server { pid, started: at } => {
                start_time(&pid.to_string()) == *at && *at != 0
            }
        }
    }

    /// Returns `true` if the lab stays until it is removed, without a process that waits for it.
    fn stays(&self) -> bool {
        match self {
            Self::Nobody | Self::Server { .. } => true,
            Self::Process { .. } => false,
        }
    }
}

/// Id and directories of one lab.
#[derive(Debug, Clone)]
pub struct LabFolders {
    /// Id, part of all names in the lab.
    pub id: String,
    /// Directory for its files.
    pub dir: PathBuf,
    /// Directory with a short path, since the path of a socket has at most 107 bytes.
    pub sockets: PathBuf,
}

impl LabFolders {
    /// Returns the paths of the lab with this id.
    #[must_use]
    pub fn of(id: &str) -> Self {
        Self { id: id.to_owned(), dir: root().join(id), sockets: sockets(id) }
    }

    /// Creates the directories of a new lab, owned by this process. Removes the leftovers of labs
    /// without an owner first.
    pub fn create() -> Result<Self, LabError> {
        drop_leftovers();
        let Self { id, dir, sockets } = Self::of(&new_id());
        fs::create_dir_all(&dir).map_err(LabError::file("make", &dir))?;
        write_owner(
            &dir,
            &Owner::Process { pid: std::process::id(), started: start_time("self") },
        )?;
        // It must be new, since any user could have prepared this name.
        fs::create_dir(&sockets).map_err(LabError::file("make", &sockets))?;
        Ok(Self { id, dir, sockets })
    }
}

/// Records that the cluster of a lab runs in this process from now on.
pub fn record_server(id: &str) -> Result<(), LabError> {
    write_owner(
        &root().join(id),
        &Owner::Server { pid: std::process::id(), started: start_time("self") },
    )
}

/// Lab that this process uses.
#[derive(Debug)]
pub struct Lab {
    dir: PathBuf,
    sockets: PathBuf,
    net: Net,
    key: Key,
    lifetime: Lifetime,
}

/// Properties of a lab that its machines need.
#[derive(Debug, Clone)]
pub struct LabContext {
    namespace: String,
    lifetime: Lifetime,
}

impl LabContext {
    /// Network namespace that connects the machines.
    pub(crate) fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Lifetime of the machines.
    pub(crate) fn lifetime(&self) -> Lifetime {
        self.lifetime
    }
}

impl Lab {
    /// Starts a lab. Removes the leftovers of labs without an owner first.
    pub fn start(lifetime: Lifetime) -> Result<Self, LabError> {
        Self::start_in(LabFolders::create()?, lifetime, None)
    }

    /// Starts a lab whose DNS server asks `resolver` for the names that it does not know.
    pub(crate) fn start_with_resolver(
        folders: LabFolders,
        resolver: Ipv4Addr,
    ) -> Result<Self, LabError> {
        Self::start_in(folders, Lifetime::Owned, Some(resolver))
    }

    fn start_in(
        folders: LabFolders,
        lifetime: Lifetime,
        resolver: Option<Ipv4Addr>,
    ) -> Result<Self, LabError> {
        let LabFolders { id, dir, sockets } = folders;
        let net = Net::start(&id, &dir, lifetime, resolver)?;
        let key = Key::make(&dir)?;
        Ok(Self { dir, sockets, net, key, lifetime })
    }

    /// Opens a lab that was left running.
    pub fn existing(id: &str) -> Result<Self, LabError> {
        let dir = root().join(id);
        let key = Key::make(&dir)?;
        let net = Net::existing(id);
        Ok(Self { dir, sockets: sockets(id), net, key, lifetime: Lifetime::Detached })
    }

    /// Keeps the lab after this process ends.
    pub fn leave(&self) -> Result<(), LabError> {
        write_owner(&self.dir, &Owner::Nobody)
    }

    /// Id, part of all names in the lab.
    #[must_use]
    pub fn id(&self) -> &str {
        self.net.namespace()
    }

    /// Network of the lab.
    #[must_use]
    pub fn net(&self) -> &Net {
        &self.net
    }

    /// Key pair for ssh.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Lifetime of the programs that the lab starts.
    #[must_use]
    pub fn lifetime(&self) -> Lifetime {
        self.lifetime
    }

    /// Directory for its files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Directory with a short path, since the path of a socket has at most 107 bytes.
    #[must_use]
    pub fn sockets(&self) -> &Path {
        &self.sockets
    }

    /// Directory for the logs of a failure, which stay after the lab is removed.
    #[must_use]
    pub fn failures(&self) -> PathBuf {
        self.dir.join("failures")
    }

    /// Creates a directory with this name in the lab's directory.
    pub fn folder(&self, name: &str) -> Result<PathBuf, LabError> {
        let folder = self.dir.join(name);
        fs::create_dir_all(&folder).map_err(LabError::file("make", &folder))?;
        Ok(folder)
    }

    /// Connection to the node with this number.
    #[must_use]
    pub fn ssh(&self, number: u8) -> Ssh {
        Ssh::new(self.id(), Net::address(number), &self.key, &self.sockets)
    }

    pub(crate) fn shared(&self) -> LabContext {
        LabContext { namespace: self.id().to_owned(), lifetime: self.lifetime }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if self.lifetime == Lifetime::Owned {
            let id = self.id().to_owned();
            take_down(&id);
        }
    }
}

/// Removes a lab: its processes, namespaces and files, except the logs of a failure. If that
/// fails, [`labs`] still lists it.
pub fn take_down(id: &str) {
    let dir = root().join(id);
    // Without the rights, each step would wait for its timeout.
    if rustix::fs::access(&dir, Access::WRITE_OK) == Err(Errno::ACCESS) {
        return;
    }

    end_server(id);
    // A `try` that has lost its server removes the lab too.
    let _only_removal = fs::File::open(&dir)
        .and_then(|file| FileLock::acquire_within(file, Exclusive, OTHER_REMOVAL));
    net::remove(id);
    crate::nodes::cgroup::remove_all(id);
    fs::remove_dir_all(sockets(id)).ok();

    let mut is_removed = !net::namespaces().iter().any(|name| name == id);
    for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_name() == "failures" || entry.file_name() == OWNER {
            continue;
        }
        unmount(&path);
        let removed =
            if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        is_removed &= removed.is_ok();
    }

    // With this file, the next attempt finds a lab whose removal has failed or was interrupted.
    if is_removed {
        fs::remove_file(dir.join(OWNER)).ok();
    }
    // Fails on purpose if there are logs of a failure.
    fs::remove_dir(&dir).ok();
}

/// Detaches the loop disk of a node, if it has one.
pub(crate) fn unmount(path: &Path) {
    use rustix::mount::UnmountFlags;
    rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).ok();
}

/// Kills the process that runs the cluster, if there is one, with its programs, and waits for its end.
fn end_server(id: &str) {
    let Some(owner @ Owner::Server { pid, .. }) = read_owner(id) else { return };
    let known = i32::try_from(pid).ok().and_then(Pid::from_raw);
    if let Some(known) = known.filter(|_| owner.is_alive() && pid != std::process::id()) {
        rustix::process::kill_process_group(known, Signal::KILL).ok();
        rustix::process::kill_process(known, Signal::KILL).ok();
        let gone = || if owner.is_alive() { Err("it is still there") } else { Ok(()) };
        wait::until("the cluster's process to be gone", GONE, gone).ok();
    }
    fs::remove_file(environment()).ok();
}

/// File with the environment for shells that use a local cluster, or that of `try`.
#[must_use]
pub fn environment() -> PathBuf {
    root().join("env")
}

/// Removes every lab without an owner, and returns their ids.
#[must_use = "the ids of what was removed"]
pub fn remove_leftovers() -> Vec<String> {
    let gone: Vec<_> = labs().into_iter().filter(|(_, alive)| !alive).map(|(id, _)| id).collect();
    for id in &gone {
        take_down(id);
    }
    gone
}

fn drop_leftovers() {
    drop(remove_leftovers());
}

/// Returns the labs of this checkout. The flag is `true` if the owner is alive.
#[must_use]
pub fn labs() -> Vec<(String, bool)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root()).into_iter().flatten().flatten() {
        let id = entry.file_name().to_string_lossy().into_owned();
        if let Some(owner) = read_owner(&id) {
            found.push((id, owner.is_alive()));
        }
    }
    found.sort();
    found
}

/// Ids of the labs that stay until they are removed.
#[must_use]
pub fn left_running() -> Vec<String> {
    let stays = |id: &String| read_owner(id).is_some_and(|owner| owner.stays());
    labs().into_iter().filter(|(id, is_alive)| *is_alive && stays(id)).map(|(id, _)| id).collect()
}

/// Directory of all labs: `target/lab` of this checkout.
#[must_use]
pub fn root() -> PathBuf {
    let own = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/lab");
    fs::create_dir_all(&own).and_then(|()| own.canonicalize()).unwrap_or(own)
}

fn sockets(id: &str) -> PathBuf {
    Path::new("/tmp").join(format!("corebox-{id}"))
}

/// Returns the owner of a lab, or `None` if there is no such lab. A damaged file counts as a dead
/// owner.
fn read_owner(id: &str) -> Option<Owner> {
    let text = fs::read_to_string(root().join(id).join(OWNER)).ok()?;
    Some(serde_json::from_str(&text).unwrap_or(Owner::Process { pid: 0, started: 0 }))
}

fn write_owner(dir: &Path, owner: &Owner) -> Result<(), LabError> {
    let (path, new) = (dir.join(OWNER), dir.join("owner.new"));
    let text = serde_json::to_string(owner).expect("an owner has only numbers");
    // Atomic: with half of the file, another process would take the lab for a leftover.
    fs::write(&new, text)
        .and_then(|()| fs::rename(&new, &path))
        .map_err(LabError::file("write", &path))
}

/// Start time of a process in ticks since the host's boot. 0 if there is no such process, or if it
/// ended and was not reaped.
fn start_time(pid: &str) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let after_name = stat.rsplit(')').next().unwrap_or_default();
    let words: Vec<_> = after_name.split_whitespace().collect();
    match words[..] {
        [] | ["Z" | "X", ..] => 0,
        _ => words.get(19).and_then(|ticks| ticks.parse().ok()).unwrap_or(0),
    }
}

fn new_id() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.subsec_nanos());
    format!("{PREFIX}{:x}{:03x}", std::process::id(), now & 0xfff)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_has_an_id_and_a_start_time() {
        assert_ne!(start_time("self"), 0);
        assert_eq!(start_time("self"), start_time(&std::process::id().to_string()));
        assert_eq!(start_time("no-such-process"), 0);
    }

    #[test]
    fn ended_process_is_no_owner() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let pid = child.id();
        let owner = Owner::Server { pid, started: start_time(&pid.to_string()) };
        // The kernel still lists the process, since it was not reaped.
        wait::until("the program to end", GONE, || {
            if owner.is_alive() { Err("it is still alive") } else { Ok(()) }
        })
        .unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn id_fits_into_the_name_of_a_namespace() {
        assert!(new_id().len() <= 14, "{}", new_id());
    }
}
