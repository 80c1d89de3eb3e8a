//! Brings a secret or a token to machines by the user's `ssh`, so that it never passes through the store.
//!
//! The cluster's directory pins the host key of each machine with the secret, by its id. No other key is accepted.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;

use crate::admin::founding::{self, Folder, MemberFile};
use crate::admin::host_keys::{Familiarity, Witness};
use crate::admin::owner::Owner;
use crate::agent::handover::{Description, Effect, Handover};
use crate::error::{CommandError, Result, invalid};
use crate::machines::{self, Machine, Standing};
use crate::settings::configs;
use crate::store::Store;
use base::cli::consent::Consent;
use base::cli::context::{jump_hosts, member_url};
use base::cli::output::Output;
use base::host::{Host as _, Linux, Program, ProgramOutput};
use base::net::tls::Secret;
use base::url::Url;
use provision::wire::kept::Successor;
use provision::wire::ssh_keys::PublicKey;
use rpc::wire::report::sentence;
use rpc::wire::trust::{Step, Token, fingerprint, is_machine_id};

/// Timeout for a login and its command.
const TIMEOUT: Duration = Duration::from_mins(2);
/// Exit code of `ssh` for a failure of its own.
pub(crate) const SSH_FAILED: i32 = 255;
/// Command that logs in to a member which only carries a connection.
const CARRIER: &str = "ssh -a -l core -o BatchMode=yes -o ConnectTimeout=5 -o StrictHostKeyChecking=no \
    -o UserKnownHostsFile=/dev/null -o LogLevel=quiet -o ControlPath=none";

/// Machine, and the only host key that it may show.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    /// Its id, if that is known.
    id: String,
    label: String,
    address: String,
    host_key: String,
    familiarity: Familiarity,
    /// Endpoints of the store.
    members: Vec<Url>,
}

impl Target {
    /// Returns a line for the owner, who can compare it with the machine's console.
    pub(crate) fn line(&self) -> String {
        let Self { label, address, host_key, familiarity, .. } = self;
        let fingerprint = PublicKey::of(host_key).map_or_default(|key| key.fingerprint());
        format!("  {label} at {address}, with the host key {fingerprint}, {familiarity}")
    }

    /// Runs `corebox trust-agent` with a flag, and returns its output.
    async fn ask(&self, flag: &str, input: String) -> Result<Vec<u8>> {
        let Self { label, address, host_key, members, .. } = self;
        let hosts = tempfile::NamedTempFile::new()?;

        let mut options = pinned_to(hosts.path(), host_key)?;
        options.push("ControlPath=none".to_owned());
        let command = format!("sudo corebox trust-agent {flag}");
        let ended = ssh(&options, (address, members), &command, &input).await?;

        if ended.code == Some(0) {
            return Ok(ended.output);
        }

        let errors = String::from_utf8_lossy(&ended.errors);
        let why = sentence(errors.trim().lines().last().unwrap_or_default());
        Err(CommandError::Ssh { machine: label.clone(), why })
    }

    /// Checks that the machine has this role in the cluster with these secrets. Returns its id.
    async fn check(&self, is_worker: bool, authorities: &BTreeSet<String>) -> Result<String> {
        let answer = self.ask("--describe", String::new()).await?;
        let Ok(own) = serde_json::from_slice::<Description>(&answer) else {
            return invalid(format!("{} does not describe itself", self.label));
        };

        let mistake = if !is_machine_id(&own.id) || !(self.id.is_empty() || self.id == own.id) {
            "is another machine now"
        } else if own.is_worker != is_worker {
            if own.is_worker { "is a worker" } else { "has the config of a member" }
        } else if !own.authorities.is_empty() && own.authorities.is_disjoint(authorities) {
            "belongs to another cluster"
        } else {
            return Ok(own.id);
        };
        invalid(format!("{} {mistake}, so it gets nothing", self.label))
    }

    async fn give(&self, handover: &Handover) -> Result<()> {
        self.ask("--take", json!(handover).to_string()).await.map(drop)
    }
}

/// Writes a host key to a file, and returns the options with which `ssh` accepts only that. A shared connection of
/// the user's would go around them.
pub(crate) fn pinned_to(known_hosts: &Path, host_key: &str) -> std::io::Result<Vec<String>> {
    std::fs::write(known_hosts, format!("machine {host_key}\n"))?;

    let known = format!("UserKnownHostsFile=\"{}\"", known_hosts.display());
    let options = [
        &known,
        "GlobalKnownHostsFile=/dev/null",
        "KnownHostsCommand=none",
        "VerifyHostKeyDNS=no",
        "NoHostAuthenticationForLocalhost=no",
        "UpdateHostKeys=no",
        "HostKeyAlias=machine",
        "StrictHostKeyChecking=yes",
    ];
    Ok(options.map(str::to_owned).into())
}

/// Runs a command as `core`. If this computer does not reach a private address, one of the `members` carries the
/// connection. It needs no trust for that, since the host key at the end is checked.
async fn ssh(
    options: &[String],
    (address, members): (&str, &[Url]),
    command: &str,
    input: &str,
) -> Result<ProgramOutput> {
    let run = async |way: String| {
        let options =
            options.iter().map(String::as_str).chain([&way, "BatchMode=yes", "ConnectTimeout=15"]);
        let words = options.flat_map(|option| ["-o", option]);
        let arguments = words.chain(["-aT", "-l", "core", "--", address, command]);
        let program = Program::new("ssh", TIMEOUT).args(arguments).input(input);
        Linux::default().run(&program).await
    };

    let carriers = jump_hosts(members, address);
    let seconds = if carriers.is_empty() { 15 } else { 3 };
    let mut ended = run(format!("ConnectTimeout={seconds}")).await?;
    for member in carriers {
        let errors = String::from_utf8_lossy(&ended.errors);
        if ended.code != Some(SSH_FAILED) || errors.contains("Permission denied (") {
            break;
        }
        ended = run(format!("ProxyCommand={CARRIER} -W '[%h]:%p' -- {member}")).await?;
    }
    Ok(ended)
}

/// Returns the type and the Base64 of a key that a machine has sent.
fn plain_key(text: &str) -> Option<String> {
    let key = PublicKey::of(text.trim()).filter(|key| key.is_whole() && !key.has_options)?;
    Some(format!("{} {}", key.kind, key.text))
}

impl Folder {
    /// Returns the machines with the secret. One without a pin has the host key of its report.
    pub(crate) fn targets(&self, machines: &[Machine], members: &[Url]) -> Result<Vec<Target>> {
        let pins = self.host_keys()?;
        let target = |machine: &Machine| {
            if machine.is_retired {
                return invalid(format!(
                    "{} is retired, but runs; retire it again",
                    machine.label()
                ));
            }

            let state = machine.state.as_ref().filter(|_| !machine.has_stale_report);
            let reported = state.and_then(|state| plain_key(&state.host_key));
            let (label, pinned) = (machine.label(), pins.of(&machine.id));
            let Some(host_key) = reported.filter(|_| member_url(&machine.address).is_some()) else {
                return Err(CommandError::NoHostKey(label));
            };
            if pinned.is_some_and(|pinned| *pinned != host_key) {
                let path = self.known_hosts();
                return invalid(format!(
                    "{label} has another host key than `{}`; remove its line only if you know why",
                    path.display()
                ));
            }
            let (id, address) = (machine.id.clone(), machine.address.clone());
            let familiarity = pinned.map_or(Familiarity::New, |key| pins.familiarity(key));
            Ok(Target { id, label, address, host_key, familiarity, members: members.to_vec() })
        };
        machines.iter().filter(|it| it.standing == Standing::Secret).map(target).collect()
    }

    /// Pins the host keys of the machines with the secret that it sees for the first time. The earlier that is, the
    /// less a later thief can plant.
    pub(crate) fn pin_new(&self, machines: &[Machine]) -> Result<()> {
        let each = machines.chunks(1).filter_map(|one| self.targets(one, &[]).ok()).flatten();
        self.pin(each.map(|target| (target.id, target.host_key)), Witness::Program)
    }
}

/// A flag agrees before the keys are shown, so it confirms none.
const fn witness(consent: Consent) -> Witness {
    if consent.is_given { Witness::Program } else { Witness::Owner }
}

/// Checks that each machine would take a new secret, before any gets it. The owner has given `consent` to their keys.
pub(crate) async fn check_all(targets: &[Target], folder: &Folder, consent: Consent) -> Result<()> {
    let authorities = folder.authorities()?;
    let checks = join_all(targets.iter().map(|target| target.check(false, &authorities))).await;
    checks.into_iter().try_for_each(|check| check.map(drop))?;
    folder.pin(targets.iter().map(|it| (it.id.clone(), it.host_key.clone())), witness(consent))
}

/// Gives both secrets of a rotation to one machine after the other.
pub(crate) async fn give_secrets(
    targets: &[Target],
    folder: &Folder,
    output: &mut Output,
) -> Result<()> {
    let file = MemberFile::read(&folder.member())?;
    // Kubernetes gets its keys only at a boot.
    let effect = if file.has_kubernetes() { Effect::NextBoot } else { Effect::Now };
    let handover = Handover { successor: successor(folder, &file)?, effect };

    for target in targets {
        target.give(&handover).await?;
        output.line(format_args!("{} has the new secret.", target.label));
    }
    Ok(())
}

/// Returns the present secret, in the place of all earlier ones.
fn successor(folder: &Folder, file: &MemberFile) -> Result<Successor> {
    let mut replaces = folder.authorities()?;
    replaces.remove(&fingerprint(&Secret::new(&file.secret))?);

    let former = file.former().or(file.former_of_kubernetes()).map(str::to_owned);
    Ok(Successor { secret: Some(file.secret.clone()), former, replaces, ..Successor::default() })
}

impl Owner<'_> {
    /// Gives a machine whose config is out of date the present secret or token, members and settings, and reboots it.
    pub(crate) async fn configure(
        &mut self,
        (address, is_worker): (&str, bool),
        consent: Consent,
    ) -> Result<()> {
        let (folder, file) = (&self.folder, MemberFile::read(&self.folder.member())?);
        let store = self.store().await?;
        let seed = folder.seed(&store, &store.settings().await?).await?;
        let members = Some(store.advertised().await?);

        let address = address_of(address, machines::list(&store).await?, is_worker);
        let host_key = scan(&address, &store.api.endpoints).await?;
        let familiarity = folder.host_keys()?.familiarity(&host_key);
        let target = Target {
            id: String::new(),
            label: address.clone(),
            address,
            host_key,
            familiarity,
            members: store.api.endpoints.to_vec(),
        };
        let gift = if is_worker { "a token" } else { "the cluster's secret" };
        self.output.line(format_args!("This machine gets {gift}, and reboots:\n{}", target.line()));
        consent.get(&[], "Does its console show this host key?", self.output).await?;

        let id = target.check(is_worker, &seed.authorities).await?;
        let mut successor = Successor { members, ..successor(folder, &file)? };
        if is_worker {
            let token = worker_token(&folder.worker())?
                .unwrap_or(Token::first(&Secret::new(&file.secret))?);
            successor =
                Successor { secret: None, former: None, token: Some(token.text()), ..successor };
        } else {
            folder.pin([(id, target.host_key.clone())], witness(consent))?;
        }
        let step = if file.former().is_some() { Step::Prepared } else { Step::Finished };
        let copy = if is_worker { configs::for_worker(&seed) } else { seed };
        target.give(&Handover { successor, effect: Effect::Reboot(copy, step) }).await?;

        self.output.line("It reboots now. `corebox status` shows when it has joined.");
        Ok(())
    }

    /// Returns the store of the directory's cluster.
    async fn store(&self) -> Result<Store> {
        let store = Store::with_access(&self.contexts.open(self.name)?.access()?).await?;
        store.check_folder(&self.folder).map(|()| store)
    }
}

/// Returns the address for a typed text. A worker chooses its hostname, so it must not draw the secret to itself.
fn address_of(typed: &str, mut all: Vec<Machine>, is_worker: bool) -> String {
    all.retain(|machine| is_worker || machine.standing == Standing::Secret);
    let known = machines::find(&all, typed).ok().filter(|_| typed.parse::<IpAddr>().is_err());
    known.map_or_else(|| typed.to_owned(), |machine| machine.address)
}

fn worker_token(config: &Path) -> Result<Option<Token>> {
    let text = founding::read_or_empty(config)?;
    Ok(founding::token_in(&text).and_then(|token| token.parse().ok()))
}

/// Returns the host key that a machine shows.
async fn scan(address: &str, members: &[Url]) -> Result<String> {
    if member_url(address).is_none() || address.starts_with('-') {
        return invalid(format!("`{address}` is not an address or a name"));
    }

    // Unlike `ssh-keyscan`, `ssh` follows the user's config, which may name a jump host. No login is tried.
    let hosts = tempfile::NamedTempFile::new()?;
    let known = format!("UserKnownHostsFile=\"{}\"", hosts.path().display());
    let options = [
        &known,
        "GlobalKnownHostsFile=/dev/null",
        "HostKeyAlgorithms=ssh-ed25519",
        "StrictHostKeyChecking=accept-new",
        "PreferredAuthentications=none",
        "ControlPath=none",
    ];
    let ended = ssh(&options.map(str::to_owned), (address, members), "true", "").await?;

    let text = std::fs::read_to_string(hosts.path())?;
    text.lines().find_map(|line| plain_key(line.split_once(' ')?.1)).ok_or_else(|| {
        let why = sentence(String::from_utf8_lossy(&ended.errors).trim());
        CommandError::Ssh { machine: address.to_owned(), why }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(hostname: &str, standing: Standing) -> Machine {
        let (hostname, address) = (hostname.to_owned(), "10.0.0.9".to_owned());
        Machine { id: "ff".into(), hostname, address, standing, ..Machine::default() }
    }

    #[test]
    fn no_name_of_a_worker_leads_the_secret_to_it() {
        let led = |typed, standing, is_worker| {
            address_of(typed, vec![machine(typed, standing)], is_worker) != typed
        };

        assert!(led("node3", Standing::Secret, false) && led("node3", Standing::Worker, true));
        assert!(!led("node3", Standing::Worker, false) && !led("10.0.0.3", Standing::Worker, true));
    }

    #[test]
    fn retired_machine_gets_no_secret() {
        let retired = Machine { is_retired: true, ..machine("node3", Standing::Secret) };
        let why = Folder("/nowhere".into()).targets(&[retired], &[]).unwrap_err().to_string();
        assert!(why.contains("is retired"), "{why}");
    }
}
