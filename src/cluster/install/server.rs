//! One server of the command, and the stage at which it is found.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::admin::founding::{self, Folder};
use crate::error::{Result, invalid};
use crate::install::login::{Failure, Login};
use crate::install::plan::{Cluster, Host, Plan};
use crate::install::survey::{self, Survey, UNPROVED};
use crate::install::{Request, refused};
use base::board::Board;
use base::cli::context::CLIENT_PORT;
use base::host::{Host as _, Linux, Program};
use base::interfaces::is_public;
use base::net::{TokioNet, dial};
use update::installer::release::{INITRD, Release};

/// Time for a server that an earlier run has left in a reboot.
const REBOOT_TIMEOUT: Duration = Duration::from_mins(5);
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Path of the host key on the OEM partition.
const HOST_KEY: &str = "etc/ssh/ssh_host_ed25519_key";

/// File of the cluster's directory by which a second run goes on.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Record {
    /// Type and Base64 of the new system's host key.
    pub(super) host_key: String,
    pub(super) plan: Plan,
}

#[derive(Debug)]
pub(super) enum Stage {
    /// It runs its old system, with this login.
    Old(Login),
    /// It runs from memory, and waits for its proof or for another attempt.
    InMemory,
    /// Its disk is being written by the system with this login.
    Writing(Login),
    /// It is a machine of this cluster.
    Installed,
}

#[derive(Debug)]
pub(super) struct Server {
    /// Name as it was typed.
    pub(super) name: String,
    /// Id of the present boot.
    pub(super) boot: String,
    pub(super) stage: Stage,
    pub(super) record: Record,
    /// Login to the new system.
    pub(super) login: Login,
    survey: Survey,
}

impl Server {
    /// Looks at a server, and changes nothing.
    pub(super) async fn find(
        typed: &str,
        request: &Request,
        cluster: &Cluster,
        folder: &Folder,
    ) -> Result<Self> {
        let name = typed.to_owned();
        let record = Record::read(&record_path(folder, typed))?;
        let (login, survey, is_pinned) = look_at(typed, record.as_ref(), request).await?;
        let (boot, refuse) = (survey.fact("boot").to_owned(), |why| refused(typed, why));

        let authorities = survey.description().map_or_default(|own| own.authorities);
        if !authorities.is_empty() && authorities.is_disjoint(&cluster.authorities) {
            return Err(refused(typed, "it is a machine of another cluster"));
        }
        let is_configured =
            !authorities.is_empty() || (is_pinned && !survey.fact("configured").is_empty());

        let is_in_memory = is_pinned && survey.options().any(|option| option == UNPROVED);
        let begun = record.as_ref().map(|it| &it.plan.choices).filter(|_| is_in_memory);
        if let Some(begun) = begun.filter(|begun| **begun != request.choices()) {
            let flags = if begun.is_empty() { "no disk or member" } else { begun };
            return Err(refuse(format!(
                "an installation has begun with {flags}; repeat it so, or reset the server and begin anew"
            )));
        }

        match record {
            Some(record) if survey.fact("writing") == "active" => {
                let (stage, login) =
                    (Stage::Writing(login), Login::pinned(typed, &record.host_key)?);
                return Ok(Self { name, boot, stage, record, login, survey });
            }
            Some(record) if is_in_memory => {
                return Ok(Self { name, boot, stage: Stage::InMemory, record, login, survey });
            }
            record if is_configured => {
                let record = record.filter(|_| is_pinned).unwrap_or_default();
                return Ok(Self { name, boot, stage: Stage::Installed, record, login, survey });
            }
            _ if survey.fact("writing") == "active" => {
                return Err(refused(typed, "another command is installing it"));
            }
            Some(_) | None => {}
        }

        survey.check_machine().map_err(refuse)?;
        let reached =
            Host::resolve(&login.hostname().await.map_err(|why| refuse(why.to_string()))?).await;
        let mut plan = Plan::of(&survey, reached, cluster, request).map_err(refuse)?;

        let (private, host_key) = new_host_key().await?;
        plan.files.extend([
            (HOST_KEY.to_owned(), private),
            (format!("{HOST_KEY}.pub"), format!("{host_key}\n")),
        ]);
        let (stage, login) = (Stage::Old(login), Login::pinned(typed, &host_key)?);
        if login.lacks_keys(&cluster.ssh_keys).await {
            return Err(refused(
                typed,
                "your ssh offers no key of the cluster's config, so the new system would not let you in; \
                 load one with `ssh-add`, or name it as `IdentityFile`",
            ));
        }
        Ok(Self { name, boot, stage, record: Record { host_key, plan }, login, survey })
    }

    pub(super) fn board(&self) -> Board {
        self.survey.board()
    }

    /// Refuses a server without room for the files of a release.
    pub(super) fn check_room(&self, Release { parts, .. }: &Release) -> Result<()> {
        let staged_bytes = parts.values().map(|part| part.bytes).sum();
        let checked = self.survey.check_room(staged_bytes, parts.get(INITRD).map(|it| it.bytes));
        checked.map_err(|why| refused(&self.name, why))
    }

    /// Returns `true` if its disks are still to be erased.
    pub(super) fn is_to_be_erased(&self) -> bool {
        matches!(self.stage, Stage::Old(_) | Stage::InMemory)
    }

    /// Returns its name among the members.
    pub(super) fn entry(&self) -> Option<&String> {
        self.record.plan.entry.as_ref()
    }

    pub(super) fn description(&self) -> String {
        let name = &self.name;
        match self.stage {
            Stage::Old(_) | Stage::InMemory => {
                format!("{name} {}", self.record.plan.lines.join("\n  "))
            }
            Stage::Writing(_) => format!("{name} is being installed"),
            Stage::Installed => format!("{name} is a machine of this cluster, and stays as it is"),
        }
    }

    /// Saves all that a second run needs.
    pub(super) fn save(&self, folder: &Folder) -> Result<()> {
        founding::write(&record_path(folder, &self.name), &format!("{:#}\n", json!(self.record)))
    }

    /// Returns the public address of a member, if this computer reaches its store only there.
    pub(super) async fn public_instead(&self) -> Option<String> {
        let net = TokioNet::default();
        let answers = async |host: &str| {
            dial(&net, host, CLIENT_PORT, Some(Instant::now() + CONNECT_TIMEOUT)).await.is_ok()
        };
        let (entry, public) = (
            self.entry()?,
            self.record.plan.reached.ipv4().filter(|ip| is_public(*ip))?.to_string(),
        );
        (*entry != public && !answers(entry).await && answers(&public).await).then_some(public)
    }
}

impl Record {
    fn read(path: &Path) -> Result<Option<Self>> {
        match std::fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            text => serde_json::from_slice(&text?)
                .or_else(|why| invalid(format!("`{}` is damaged: {why}", path.display()))),
        }
    }
}

/// Returns the path of a record. The user is no part of its name, since the new system has another one.
fn record_path(folder: &Folder, typed: &str) -> PathBuf {
    let host = typed.trim_start_matches("ssh://").rsplit('@').next().unwrap_or_default();
    let host = host.strip_suffix(":22").filter(|_| typed.starts_with("ssh://")).unwrap_or(host);
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-._".contains(letter);
    folder.0.join("servers").join(format!("{}.json", host.replace(|letter| !is_plain(letter), "_")))
}

/// Surveys the system that an earlier run has started, or else the one that the user has named. Returns `true` for the former.
async fn look_at(
    typed: &str,
    record: Option<&Record>,
    request: &Request,
) -> Result<(Login, Survey, bool)> {
    let named: Vec<_> = request.disk.iter().chain(&request.wipe).map(String::as_str).collect();
    let parsed = |output: &str| Survey::parse(output).map_err(|why| refused(typed, why));

    if let Some(record) = record {
        let (login, until) =
            (Login::pinned(typed, &record.host_key)?, Instant::now() + REBOOT_TIMEOUT);
        loop {
            match login.run(survey::SCRIPT, &named).await {
                Ok(output) => return Ok((login, parsed(&output)?, true)),
                Err(Failure::OtherHostKey) => break,
                Err(why) if Instant::now() > until => return Err(refused(typed, why.to_string())),
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    let login = Login::as_typed(typed)?;
    let output =
        login.run(survey::SCRIPT, &named).await.map_err(|why| refused(typed, why.to_string()))?;
    Ok((login, parsed(&output)?, false))
}

/// Returns a private host key, and its public half.
async fn new_host_key() -> Result<(String, String)> {
    let folder = tempfile::tempdir()?;
    let path = folder.path().join("key");
    let words = ["-q", "-t", "ed25519", "-N", "", "-C", "", "-f"];
    Linux::default()
        .run(&Program::new("ssh-keygen", REBOOT_TIMEOUT).args(words).arg(&path))
        .await?;

    Ok((founding::read(&path)?, founding::read(&path.with_extension("pub"))?.trim().to_owned()))
}
