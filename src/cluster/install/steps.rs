//! The steps from the owner's consent to machines in the cluster.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::admin::founding::{self, Folder};
use crate::admin::host_keys::Witness;
use crate::error::{CommandError, Result};
use crate::install::error::InstallError;
use crate::install::login::{Failure, Login};
use crate::install::plan::Cluster;
use crate::install::server::{POLL_INTERVAL, Server, Stage};
use crate::install::survey::{self, Survey, UNPROVED};
use crate::install::switch::{self, Setback, Wait};
use crate::install::{Request, disks, first_failure};
use base::board::Board;
use base::cli::environment;
use base::cli::output::Output;
use base::image::cpio::Archive;
use rpc::wire::report::sentence;
use rpc::wire::trust::is_machine_id;
use update::installer::release::{IMAGE, INITRD, PROGRAM, Part, Release};

const PUT: &str = include_str!("scripts/put.sh");
const SWITCH: &str = include_str!("scripts/switch.sh");
const PROVE: &str = include_str!("scripts/prove.sh");
const BEGIN: &str = include_str!("scripts/begin.sh");
const WRITE: &str = include_str!("scripts/write.sh");
const STATE: &str = include_str!("scripts/state.sh");

/// Directory of the staged files. It is on the old disk, since memory is needed for the kernel.
const STAGE: &str = "/var/lib/corebox-install";
/// Place of the cluster's config. It is in memory, and comes only after the proof.
const CONFIG: &str = "/run/corebox-install/config";

/// Time for a second card and a slow disk to appear.
const PROOF_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for the writing, and that for the boot from the disk.
const WRITE_TIMEOUT: Duration = Duration::from_hours(1);
const BOOT_TIMEOUT: Duration = Duration::from_mins(15);
/// Time for a machine to join, and the time after which it may be waiting for members that do not run.
const JOIN_TIMEOUT: Duration = Duration::from_mins(15);
const ALONE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Steps<'a> {
    pub(super) request: &'a Request,
    pub(super) cluster: &'a Cluster,
    /// Files for the servers that run their old systems.
    pub(super) releases: &'a BTreeMap<Board, Release>,
    pub(super) folder: &'a Folder,
    pub(super) servers: &'a [Server],
    /// `true` if the cluster runs without these servers.
    pub(super) is_running: bool,
    pub(super) output: RefCell<&'a mut Output>,
}

impl Steps<'_> {
    pub(super) async fn run(&self) -> Result<()> {
        if let Err(error) = self.each(async |server| self.stage(server).await).await {
            join_all(self.servers.iter().map(unstage)).await;
            return Err(error);
        }

        self.each(async |server| self.switch(server).await).await?;
        let disks = self.each(async |server| self.prove(server).await).await?;

        let written = self
            .servers
            .iter()
            .zip(&disks)
            .map(|(server, disks)| Box::pin(self.write(server, disks)));
        let written = join_all(written).await;
        first_failure(written, &mut self.output.borrow_mut())?;
        self.each(async |server| self.join(server).await).await.map(drop)
    }

    /// Takes a step on all servers at once.
    async fn each<T>(&self, step: impl AsyncFn(&Server) -> Result<T>) -> Result<Vec<T>> {
        let results = join_all(self.servers.iter().map(|server| Box::pin(step(server)))).await;
        first_failure(results, &mut self.output.borrow_mut())
    }

    /// Returns the listed members that are not among the servers.
    fn unnamed(&self) -> impl Iterator<Item = &str> {
        let listed = self.cluster.listed.iter().map(|it| &it.name);
        listed
            .filter(|name| self.servers.iter().all(|it| it.entry() != Some(name)))
            .map(String::as_str)
    }

    fn say(&self, server: &Server, text: impl std::fmt::Display) {
        self.output.borrow_mut().complain(format_args!("{}: {text}", server.name));
    }

    /// Copies the release and the first files to the old system.
    async fn stage(&self, server: &Server) -> Result<()> {
        let Stage::Old(old) = &server.stage else { return Ok(()) };
        let (files, failed) = (&server.record.plan.files, |why| no_switch(server, &why));
        let parts = &self.releases[&server.board()].parts;
        for (name, part) in parts {
            self.say(server, format_args!("copying {name}, {} MiB", part.bytes >> 20));
            put(old, &format!("{STAGE}/{name}"), part).await.map_err(failed)?;
        }

        if self.request.skips_kexec {
            for (path, text) in files {
                put_bytes(old, &format!("{STAGE}/oem/{path}"), text.as_bytes())
                    .await
                    .map_err(failed)?;
            }
            let modes =
                "# step: modes\ncd \"$1\" && chmod -R go+rX . && chmod 600 etc/ssh/ssh_host_*_key";
            return old.run(modes, &[&format!("{STAGE}/oem")]).await.map(drop).map_err(failed);
        }

        // The kernel takes a further archive only at a multiple of four bytes.
        let padding = vec![0; usize::try_from(parts[INITRD].bytes.wrapping_neg() % 4).unwrap_or(0)];
        let archive = [padding, oem_archive(files)].concat();
        put_bytes(old, &format!("{STAGE}/oem.cpio"), &archive).await.map_err(failed)
    }

    /// Starts the new system in memory, and waits for a login.
    async fn switch(&self, server: &Server) -> Result<()> {
        let Stage::Old(old) = &server.stage else { return Ok(()) };
        server.save(self.folder)?;
        if self.request.skips_kexec {
            return Ok(());
        }

        self.say(server, "starting the new system in memory");
        let options = format!(
            "{} {} panic=10 {UNPROVED}",
            self.releases[&server.board()].options,
            server.record.plan.kernel_options
        );
        // The connection may break after the script has done its work.
        let switched = old.run(SWITCH, &[STAGE, &options]).await;
        old.close();
        if let Err(why @ Failure::Script(_)) = &switched {
            return Err(no_switch(server, &format_args!("kexec has failed: {why}")));
        }

        let (started, mut wait) = (Instant::now(), Wait::new(switched.is_ok()));
        loop {
            let asked = Instant::now();
            match server.login.run("# step: greet", &[]).await {
                Ok(_) => return Ok(()),
                Err(Failure::OtherHostKey) => {
                    let waited = started.elapsed();
                    let mark = if wait.is_in_doubt(waited) { has_mark(old).await } else { None };
                    match wait.setback(waited, mark) {
                        Some(Setback::Returned) => {
                            return Err(InstallError::Returned(server.name.clone()).into());
                        }
                        Some(Setback::NotOrdered) => {
                            return Err(no_switch(server, &"the connection has broken"));
                        }
                        Some(Setback::NotStopped) => {
                            return Err(no_switch(server, &"the old system does not stop"));
                        }
                        None => {}
                    }
                }
                Err(why) if started.elapsed() > switch::TIMEOUT => {
                    return Err(no_proof(server, &why));
                }
                Err(_) => wait.was_down = true,
            }
            pause_after(asked).await;
        }
    }

    /// Proves network and disks from the new system. Returns the names that the disks have there.
    async fn prove(&self, server: &Server) -> Result<String> {
        match server.stage {
            Stage::Old(_) if self.request.skips_kexec => {
                return Ok(server.record.plan.disk_names.join(" "));
            }
            Stage::Writing(_) | Stage::Installed => return Ok(String::new()),
            Stage::Old(_) | Stage::InMemory => {}
        }

        let others = self.servers.iter().filter(|other| other.name != server.name);
        let members: Vec<_> = others.filter_map(|other| Some(other.entry()?.as_str())).collect();
        // A worker is of no use without a member.
        let is_alone = server.entry().is_none() && members.is_empty();
        let running = self.unnamed().filter(|_| is_alone || self.is_running).collect::<Vec<_>>();

        let attempt = async || {
            let text = |why: Failure| why.to_string();
            let survey =
                Survey::parse(&server.login.run(survey::SCRIPT, &[]).await.map_err(text)?)?;
            server
                .login
                .run(PROVE, &[&members.join(" "), &running.join(" ")])
                .await
                .map_err(text)?;

            // After a failed attempt, the disks no longer have their marks.
            if !survey.fact("written").is_empty() {
                return Ok(survey.fact("written").to_owned());
            }
            let all = disks::list(&survey)?;
            let names = server
                .record
                .plan
                .disks
                .iter()
                .map(|mark| mark.find(&all).map(disks::Device::name));
            names.collect::<std::result::Result<Vec<_>, _>>().map(|names| names.join(" "))
        };

        let until = Instant::now() + PROOF_TIMEOUT;
        loop {
            match attempt().await {
                Ok(disks) => {
                    self.say(server, "the new system has its network and its disk");
                    return Ok(disks);
                }
                Err(why) if Instant::now() > until => return Err(no_proof(server, &why)),
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Writes the disks, and waits for the boot from the first one.
    async fn write(&self, server: &Server, disks: &str) -> Result<()> {
        let [program, oem, image] = [PROGRAM, "oem", IMAGE].map(|name| format!("{STAGE}/{name}"));
        let (login, source) = match &server.stage {
            Stage::Installed => return Ok(()),
            Stage::Writing(login) => return self.await_boot(server, login).await,
            Stage::Old(old) if self.request.skips_kexec => {
                (old, vec![&*program, "--oem-files", &oem, "-f", &image])
            }
            Stage::Old(_) | Stage::InMemory => {
                (&server.login, vec!["/usr/bin/corebox", "--oem-files", "/oem"])
            }
        };

        let failed = |why: Failure| not_written(server, &why);
        let config =
            if server.entry().is_some() { self.folder.member() } else { self.folder.worker() };
        put_bytes(login, CONFIG, founding::read(&config)?.as_bytes()).await.map_err(failed)?;

        let options = ["--kernel-options", &server.record.plan.kernel_options];
        let arguments = [&[WRITE, disks][..], &source, &options].concat();
        self.say(server, "writing the disk");
        login.run(BEGIN, &arguments).await.map_err(failed)?;
        self.await_boot(server, login).await
    }

    /// Waits until a server runs from its disk. `writer` is the login to the system that writes it.
    async fn await_boot(&self, server: &Server, writer: &Login) -> Result<()> {
        let started = Instant::now();
        let (mut login, mut gone_at) = (writer, None);
        loop {
            let asked = Instant::now();
            let mut found = state(login).await;
            if matches!(found, Err(Failure::OtherHostKey)) {
                // A rescue system may have lost only its connection.
                login = if std::ptr::eq(login, writer) { &server.login } else { writer };
                found = state(login).await;
            }

            match found {
                Ok(State::Other) | Err(Failure::OtherHostKey) => {
                    return Err(no_boot(server, &"another system has started"));
                }
                Ok(State::Booted(_) | State::Joined(_)) => break,
                Ok(State::Failed(why)) => return Err(not_written(server, &why)),
                Ok(State::Writing) if started.elapsed() > WRITE_TIMEOUT => {
                    return Err(not_written(server, &"it takes more than an hour"));
                }
                Ok(State::Writing) => gone_at = None,
                Err(why) => {
                    let since = *gone_at.get_or_insert_with(|| {
                        self.say(server, "waiting for the boot from the disk");
                        Instant::now()
                    });
                    if since.elapsed() > BOOT_TIMEOUT {
                        return Err(no_boot(server, &why));
                    }
                    login = &server.login;
                }
            }
            pause_after(asked).await;
        }

        self.say(server, "it runs from its disk");
        Ok(())
    }

    /// Waits until a machine is in fleet, or awaits members that are not among the servers.
    async fn join(&self, server: &Server) -> Result<()> {
        remember_host_key(server)?;
        let others: Vec<_> = self.unnamed().collect();
        let may_wait = !self.is_running && self.servers.iter().any(|it| it.entry().is_some());
        let silent = "# step: silent\nfor host; do nc -z -w 3 \"$host\" 2380 2>/dev/null || echo \"$host\"; done";

        let started = Instant::now();
        let (id, news) = loop {
            let asked = Instant::now();
            match state(&server.login).await {
                Ok(State::Joined(id)) => break (id, "is in the cluster".to_owned()),
                Ok(State::Booted(id)) if may_wait && started.elapsed() > ALONE_TIMEOUT => {
                    let absent = server.login.run(silent, &others).await.unwrap_or_default();
                    let absent: Vec<_> = others
                        .iter()
                        .copied()
                        .filter(|host| absent.lines().any(|it| it == *host))
                        .collect();
                    if !absent.is_empty() {
                        break (
                            id,
                            format!(
                                "is installed, and waits for the members {}",
                                absent.join(", ")
                            ),
                        );
                    }
                }
                Ok(_) | Err(_) => {}
            }
            if started.elapsed() > JOIN_TIMEOUT {
                return Err(InstallError::NotJoined(server.name.clone()).into());
            }
            pause_after(asked).await;
        };

        if server.entry().is_some() && is_machine_id(&id) {
            self.folder.pin([(id, server.record.host_key.clone())], Witness::Owner)?;
        }
        self.output.borrow_mut().line(format_args!("{} {news}.", server.name));
        Ok(())
    }
}

/// Answer of `scripts/state.sh`.
#[derive(Debug)]
enum State {
    Writing,
    Failed(String),
    /// A system runs that neither writes nor is the new one.
    Other,
    /// The machine with this id runs from its disk.
    Booted(String),
    Joined(String),
}

async fn state(login: &Login) -> std::result::Result<State, Failure> {
    let output = login.run(STATE, &[]).await?;
    let line = output.lines().find_map(|line| line.strip_prefix("@@")).unwrap_or_default();
    Ok(match line.split_once(' ') {
        Some(("failed", why)) => State::Failed(sentence(why.trim())),
        Some(("other", _)) => State::Other,
        Some(("booted", id)) => State::Booted(id.to_owned()),
        Some(("joined", id)) => State::Joined(id.to_owned()),
        Some(_) | None => State::Writing,
    })
}

/// Returns `true` if an old system has got the order to switch in this boot; `None` if it does not answer.
async fn has_mark(old: &Login) -> Option<bool> {
    let script = "# step: greet\n[ ! -e /run/corebox-switching ] || echo @@switching";
    Some(old.run(script, &[]).await.ok()?.contains("@@switching"))
}

/// Waits about as long as the last call has taken, so that logins do not starve a slow server.
async fn pause_after(asked: Instant) {
    sleep(asked.elapsed().clamp(POLL_INTERVAL, 5 * POLL_INTERVAL)).await;
}

async fn unstage(server: &Server) {
    if let Stage::Old(old) = &server.stage {
        old.run("# step: unstage\nrm -rf \"$1\"", &[STAGE]).await.ok();
    }
}

async fn put(login: &Login, path: &str, part: &Part) -> std::result::Result<(), Failure> {
    login.feed(PUT, &[path, &part.sum], &part.path).await.map(drop)
}

async fn put_bytes(login: &Login, path: &str, bytes: &[u8]) -> std::result::Result<(), Failure> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(file.path(), bytes)?;
    put(login, path, &Part::of(file.path().to_owned())?).await
}

/// Returns the archive that `corebox-init` copies to `/oem`.
fn oem_archive(files: &BTreeMap<String, String>) -> Vec<u8> {
    let (mut archive, mut folders) = (Archive::default(), BTreeSet::new());
    for (path, text) in files {
        let path = format!("live/oem/{path}");
        for folder in path
            .match_indices('/')
            .map(|(at, _)| &path[..at])
            .filter(|it| folders.insert((*it).to_owned()))
        {
            archive.folder(folder);
        }
        if path.ends_with("_key") {
            archive.secret(&path, text.as_bytes());
        } else {
            archive.file(&path, text.as_bytes());
        }
    }
    archive.finish()
}

/// Adds the host key to those that `fleetctl` knows, for each address of the machine.
fn remember_host_key(server: &Server) -> Result<()> {
    let (plan, key) = (&server.record.plan, &server.record.host_key);
    let Some(home) = environment::variable("HOME").filter(|_| !key.is_empty()) else {
        return Ok(());
    };
    let hosts: BTreeSet<_> =
        plan.addresses.iter().chain(&plan.reached.addresses).map(ToString::to_string).collect();
    let line = format!("{} {key}\n", Vec::from_iter(hosts).join(","));

    let path = Path::new(&home).join(".fleetctl/known_hosts");
    let known = founding::read_or_empty(&path)?;
    if known.contains(&line) {
        return Ok(());
    }
    founding::write(&path, &format!("{line}{known}"))
}

fn no_switch(server: &Server, why: &dyn std::fmt::Display) -> CommandError {
    InstallError::NoSwitch { server: server.name.clone(), why: why.to_string() }.into()
}

fn no_proof(server: &Server, why: &dyn std::fmt::Display) -> CommandError {
    InstallError::NoProof { server: server.name.clone(), why: why.to_string() }.into()
}

fn not_written(server: &Server, why: &dyn std::fmt::Display) -> CommandError {
    InstallError::NotWritten { server: server.name.clone(), why: why.to_string() }.into()
}

fn no_boot(server: &Server, why: &dyn std::fmt::Display) -> CommandError {
    InstallError::NoBoot { server: server.name.clone(), why: why.to_string() }.into()
}
