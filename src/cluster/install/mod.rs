//! `corebox machine install`: turns rented servers into machines of a cluster, by ssh.
//!
//! ```text
//!   survey ─▶ plan: role, disks, network ─▶ the owner agrees
//!                                              ▼
//!   steps:  stage ─▶ switch to a system in memory ─▶ prove ─▶ write ─▶ reboot ─▶ join
//!                        └─ without the proof, the old system returns after ten minutes
//! ```
//! The servers take each step together, so no disk is written before all have their proof.
//!
//! **Not here:** the writing of a disk (`coreos-install`), and the system in memory (`init`).

mod admission;
mod dhclient;
mod disks;
pub(crate) mod error;
mod login;
mod network;
mod plan;
mod server;
mod steps;
mod survey;
mod switch;

use std::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use futures_util::future::join_all;

use crate::admin::owner::Owner;
use crate::error::{CommandError, Result, invalid};
use crate::install::error::InstallError;
use crate::install::plan::{Cluster, Host};
use crate::install::server::{Server, Stage};
use crate::install::steps::Steps;
use crate::store::Store;
use base::board::Board;
use base::cli::consent::Consent;
use base::cli::output::Output;
use base::exit::chain;
use rpc::wire::trust::{ClusterIdentity, IDENTITY};
use update::installer::release::{IMAGE, INITRD, KERNEL, KEXEC, PROGRAM, Release};
use update::wire::boot_files::KernelOptions;

/// Wishes of the owner.
#[derive(Debug, Clone, Default)]
pub(crate) struct Request {
    /// Servers as `ssh` takes them.
    pub(crate) servers: Vec<String>,
    /// Directory or URL with the files of `cargo xtask dist`.
    pub(crate) release: String,
    /// Public key that has signed them.
    pub(crate) key: Option<PathBuf>,
    pub(crate) disk: Option<String>,
    pub(crate) wipe: Vec<String>,
    /// `true` to erase a disk that has CoreBox.
    pub(crate) overwrites: bool,
    /// Address of the only server among the members.
    pub(crate) member: Option<String>,
    pub(crate) kernel_options: KernelOptions,
    /// `true` to write from the system that runs, without a proof.
    pub(crate) skips_kexec: bool,
    pub(crate) only_plans: bool,
}

impl Request {
    /// Returns the flags on which the plan of a server depends.
    fn choices(&self) -> String {
        let flags = [
            ("disk", self.disk.as_slice()),
            ("wipe", &self.wipe),
            ("member", self.member.as_slice()),
        ];
        let typed = flags
            .iter()
            .flat_map(|(flag, values)| values.iter().map(move |it| format!("--{flag} {it}")));
        typed.collect::<Vec<_>>().join(" ")
    }
}

impl Owner<'_> {
    /// Installs the servers of a request, if the owner agrees with the printed plan.
    pub(crate) async fn install(&mut self, request: &Request, consent: Consent) -> Result<()> {
        if request.member.is_some() && request.servers.len() > 1 {
            return invalid("`--member` is for one server at a time");
        }
        let cluster = Cluster::read(&self.folder, request).await?;

        // One after the other, since `ssh` may ask for a password.
        let mut servers = Vec::new();
        for typed in &request.servers {
            self.output.complain(format_args!("{typed}: looking at it"));
            servers.push(Box::pin(Server::find(typed, request, &cluster, &self.folder)).await?);
        }
        check_together(&servers)?;
        let running = Box::pin(self.running_store(&cluster, &servers)).await;
        Box::pin(admission::check(&self.folder, running.as_ref(), &servers)).await?;
        let releases = Box::pin(self.releases_for(&servers, request)).await?;

        for server in &servers {
            self.output.line(server.description());
        }
        if request.skips_kexec {
            self.output.line("Without kexec there is no preflight check that the new system finds its network and its disk.");
        }
        if request.only_plans {
            return Ok(());
        }
        if servers.iter().any(Server::is_to_be_erased) {
            let question = format!("Erase these disks, and install the cluster {}?", self.name);
            consent.get(&[], &question, self.output).await?;
        }

        let output = RefCell::new(&mut *self.output);
        let steps = Steps {
            request,
            cluster: &cluster,
            releases: &releases,
            folder: &self.folder,
            servers: &servers,
            is_running: running.is_some(),
            output,
        };
        let installed = Box::pin(steps.run()).await;
        let reached = self.reach_members(&servers).await;
        installed.and(reached)
    }

    /// Returns the files for the board of each server that still runs its old system.
    async fn releases_for(
        &mut self,
        servers: &[Server],
        request: &Request,
    ) -> Result<BTreeMap<Board, Release>> {
        let mut releases = BTreeMap::new();
        for server in servers.iter().filter(|server| matches!(server.stage, Stage::Old(_))) {
            let board = server.board();
            if let Entry::Vacant(entry) = releases.entry(board) {
                let names: &[_] = match board {
                    _ if request.skips_kexec => &[PROGRAM, IMAGE],
                    Board::Amd64 => &[PROGRAM, KERNEL, INITRD],
                    // Debian's kernels for arm64 lack `kexec_file_load`.
                    Board::Arm64 => &[PROGRAM, KERNEL, INITRD, KEXEC],
                };
                let source = (&*request.release, request.key.as_deref());
                entry.insert(Release::open(source, (board, names), self.output).await?);
            }
            server.check_room(&releases[&board])?;
        }
        Ok(releases)
    }

    /// Returns the store, if members that are not among the servers have a quorum.
    async fn running_store(&self, cluster: &Cluster, servers: &[Server]) -> Option<Store> {
        let is_named = |host: &Host| servers.iter().any(|it| it.entry() == Some(&host.name));
        if cluster.listed.iter().all(is_named) {
            return None;
        }

        let context = self.contexts.open(self.name).ok()?;
        let store = Store::new(context.tls(), context.members.urls()).ok()?;
        store.read::<ClusterIdentity>(IDENTITY).await.is_ok().then_some(store)
    }

    /// Gives the context the public address of each member whose listed one this computer does not reach.
    async fn reach_members(&mut self, servers: &[Server]) -> Result<()> {
        let Ok(mut context) = self.contexts.open(self.name) else { return Ok(()) };
        let mut hosts = context.members.hosts.clone();
        for (server, public) in
            servers.iter().zip(join_all(servers.iter().map(Server::public_instead)).await)
        {
            let listed = hosts.iter_mut().find(|host| server.entry() == Some(host));
            if let Some((listed, public)) = listed.zip(public) {
                *listed = public;
            }
        }

        if hosts != context.members.hosts {
            self.output.line(format_args!(
                "The context {} reaches the members at {}.",
                self.name,
                hosts.join(", ")
            ));
            context.members.hosts = hosts;
            context.save_members()?;
        }
        Ok(())
    }
}

/// Refuses two names for one server, and two servers for one member.
fn check_together(servers: &[Server]) -> Result<()> {
    let (mut boots, mut entries) = (BTreeSet::new(), BTreeSet::new());
    for server in servers {
        if !boots.insert(&server.boot) {
            return Err(refused(&server.name, "this server is named twice"));
        }
        if let Some(entry) = server.entry().filter(|entry| !entries.insert(*entry)) {
            return Err(refused(
                &server.name,
                format!("another of the servers is the member {entry} too"),
            ));
        }
    }
    Ok(())
}

fn refused(server: &str, why: impl Into<String>) -> CommandError {
    InstallError::Refused { server: server.to_owned(), why: why.into() }.into()
}

/// Returns the first of some failures, and prints the others.
fn first_failure<T>(results: Vec<Result<T>>, output: &mut Output) -> Result<Vec<T>> {
    for error in results.iter().filter_map(|result| result.as_ref().err()).skip(1) {
        output.complain(chain(error));
    }
    results.into_iter().collect()
}
