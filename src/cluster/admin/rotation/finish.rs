//! Leads all machines to the new secret, and ends the old one: a pure plan of actions, each of which can be repeated.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{REENCRYPT, announce, first_token, has_access, has_taken, reseal};
use crate::admin::directory_copy;
use crate::admin::founding::{self, MemberFile};
use crate::admin::owner::Owner;
use crate::error::{CommandError, Result, invalid};
use crate::machines::{self, Standing, printable};
use crate::settings;
use crate::store::Store;
use base::cli::consent::Consent;
use base::clock::{Clock as _, SystemClock};
use base::exit::chain;
use base::net::tls::Secret;
use base::wait;
use rpc::document;
use rpc::wire::settings::ENDED;
use rpc::wire::trust::{
    CLIENTS, Call, Client, REPORTS, Renewal, Step, TOKENS, fingerprint, is_machine_id,
};

/// Timeout for all machines to take a step. A worker looks every five seconds.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// Treatment of machines that do not follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Absent {
    Await,
    Leave,
}

/// Part of the end of a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Tells the machines to take a step.
    Announce(Step),
    /// Waits until they have taken it.
    Await(Step),
    /// Asks before people lose their access.
    AskAboutStragglers,
    /// Gives the owner's context a certificate of the new secret.
    SwitchContext,
    /// Seals the secrets of units with the new key.
    Reseal,
    /// Ends the trust of the owner's context in the old secret.
    DropOldAuthority,
    /// Marks the people who have not refreshed their contexts.
    CutOff,
    /// Removes the old tokens, and the reports of the machines that are left behind.
    Forget,
    /// Moves the old secret from `member.yml` to `former-secrets`. No rotation is under way after that.
    RetireSecret,
}

/// Returns the actions that are left once the store has announced a step.
fn plan(announced: Step) -> Vec<Action> {
    let switch = [
        Action::Await(Step::Prepared),
        Action::AskAboutStragglers,
        Action::SwitchContext,
        Action::Announce(Step::Switched),
        Action::Await(Step::Switched),
    ];
    let end = [
        Action::Reseal,
        Action::Announce(Step::Finished),
        Action::DropOldAuthority,
        Action::Await(Step::Finished),
        Action::CutOff,
        Action::Forget,
        Action::RetireSecret,
    ];
    switch.into_iter().filter(|_| announced < Step::Finished).chain(end).collect()
}

/// One run of `rotate --finish`.
#[derive(Debug)]
pub struct Finish<'a> {
    /// Actions that complete the rotation, in their order.
    pub plan: Vec<Action>,
    owner: Owner<'a>,
    store: Store,
    /// Config with both secrets.
    file: MemberFile,
    /// Fingerprint of the new secret.
    to: String,
    absent: Absent,
    consent: Consent,
    left: Behind,
}

/// Machines and members that have not taken a step, by their labels.
#[derive(Debug, Default)]
struct Behind {
    machines: BTreeMap<String, String>,
    members: Vec<String>,
    has_quorum: bool,
}

impl Behind {
    fn labels(&self) -> Vec<String> {
        let members = self.members.iter().map(|name| format!("the member {name}"));
        members.chain(self.machines.values().cloned()).collect()
    }
}

impl<'a> Finish<'a> {
    /// Reads the state of the rotation from the directory and the store.
    pub async fn read(owner: Owner<'a>, absent: Absent, consent: Consent) -> Result<Self> {
        let (name, file) = (owner.name, MemberFile::read(&owner.folder.member())?);
        let Some(old) = file.former() else {
            return invalid(format!(
                "no rotation is under way; `corebox cluster rotate {name}` begins one"
            ));
        };

        let to = fingerprint(&Secret::new(&file.secret))?;
        let (store, taken) = owner.connect(&file, &[old, &file.secret]).await?;
        let Some(taken) = taken.filter(|taken| taken.to == to) else {
            return invalid(format!(
                "the rotation has not begun completely; run `corebox cluster rotate {name}` again"
            ));
        };
        Ok(Self {
            plan: plan(taken.step),
            owner,
            store,
            file,
            to,
            absent,
            consent,
            left: Behind::default(),
        })
    }

    /// Takes the actions of its plan.
    pub async fn apply(mut self) -> Result<()> {
        for action in std::mem::take(&mut self.plan) {
            self.take(action).await?;
        }
        Ok(())
    }

    async fn take(&mut self, action: Action) -> Result<()> {
        let Self { owner, store, file, to, left, .. } = self;
        let (new, old) = (file.secret.as_str(), file.former().unwrap_or_default());
        match action {
            Action::Announce(step) => announce(store, to, step).await?,
            Action::Await(step) => {
                *left = await_step(store, to, step, self.absent, left).await?;
                if step == Step::Switched {
                    owner.output.line("The machines show their new certificates.");
                }
            }
            Action::AskAboutStragglers => {
                let losses: Vec<_> = stragglers(store).await?.iter().map(|name| format!(
                    "{name} is cut off, since no member has seen its refreshed context; `corebox access add {name} --role ROLE` makes a new one afterwards"
                )).collect();
                if !losses.is_empty() {
                    self.consent.get(&losses, "Finish the rotation?", owner.output).await?;
                }
            }
            Action::SwitchContext => {
                *store = Store::with_access(&owner.access(file, &[new, old])?).await?;
                owner.save_context(file, &[new, old])?;
            }
            Action::Reseal => {
                directory_copy::share_former_keys(store, &owner.folder, old).await?;
                reseal(store, &Secret::new(old), &Secret::new(new)).await?;
            }
            Action::DropOldAuthority => owner.save_context(file, &[new])?,
            Action::CutOff => cut_off(store).await?,
            Action::Forget => {
                // The members no longer know the salt of these tokens, and the owner of absent machines has been told.
                let first = first_token(new)?;
                let tokens = document::list(&store.keys, TOKENS).await?.into_values();
                let tokens = tokens.map(|token| token.key).filter(|key| *key != first);
                for key in tokens.chain(left.machines.keys().map(|id| format!("{REPORTS}/{id}"))) {
                    document::remove(&store.keys, &key).await?;
                }
            }
            Action::RetireSecret => self.retire_secret().await?,
        }
        Ok(())
    }

    async fn retire_secret(&mut self) -> Result<()> {
        let Self { owner: Owner { folder, output, .. }, store, file, left, .. } = self;
        let old = file.former().unwrap_or_default();
        let kept = folder.keep_former(old, &SystemClock.now().rfc3339())?;
        let ended = fingerprint(&Secret::new(old))?;
        let all =
            settings::change(store, |all, now| all.set_item(&ENDED, &ended, &true, now)).await?;
        founding::write(&folder.member(), &file.finished()?.text)?;
        store.notify("cluster", "the secret", "is rotated, and the old one has ended").await;
        if let Err(error) = folder.write_settings(store, &all).await {
            output.complain(format_args!("warning: {}", chain(&error)));
        }

        output.line(format_args!(
            "The old secret and all old tokens have ended. {} keeps it for old backups.\n\
             Use the present {} and {} for new machines.\n\
             Each earlier copy of the directory is out of date. Make a new one, and run `corebox cluster confirm-copy PATH`;\n\
             until then, the earlier ones still open the backups of data.",
            kept.display(),
            folder.member().display(),
            folder.worker().display(),
        ));
        if file.has_kubernetes() {
            output.line(format_args!(
                "Kubernetes restarts with new certificates. Make a new kubeconfig, restart the pods that use the API, run\n\
                 `{REENCRYPT}`, and then remove `former-tls-secret` from its section."
            ));
        }
        if !left.labels().is_empty() {
            output.complain(format_args!(
                "These are left behind. `corebox machine configure`, or one of the files, brings one back: {}",
                left.labels().join(", ")
            ));
        }
        Ok(())
    }
}

/// Returns the people whom no member has seen with their new certificates.
async fn stragglers(store: &Store) -> Result<Vec<String>> {
    let mut all = store.list::<Client>(CLIENTS).await?;
    all.retain(|name, it| !is_machine_id(name) && has_access(name, it) && it.renewal.is_none());
    Ok(all.keys().map(|name| printable(name)).collect())
}

/// Marks them in their records.
async fn cut_off(store: &Store) -> Result<()> {
    for name in stragglers(store).await? {
        let mark = |client: &mut Client| client.renewal = client.renewal.or(Some(Renewal::Missed));
        store.change(&format!("{CLIENTS}/{name}"), mark).await?;
        store.notify("access", &name, "is cut off by the rotation").await;
    }
    Ok(())
}

/// Waits until all have taken a step, but for those that are `left` already. Returns those that are left now.
async fn await_step(
    store: &Store,
    to: &str,
    step: Step,
    absent: Absent,
    left: &Behind,
) -> Result<Behind> {
    let is_over = |behind: &Behind| {
        behind.machines.keys().all(|id| left.machines.contains_key(id))
            && behind.members.iter().all(|name| left.members.contains(name))
    };
    let behind = wait::until(STEP_TIMEOUT, || look(store, to, step), is_over).await?;
    if is_over(&behind) {
        return Ok(behind);
    }

    match absent {
        Absent::Await => Err(CommandError::Absent(behind.labels())),
        Absent::Leave if behind.has_quorum => Ok(behind),
        Absent::Leave => Err(CommandError::TooFewMembers(behind.members)),
    }
}

async fn look(store: &Store, to: &str, step: Step) -> Result<Behind> {
    let mut behind = Behind::default();
    let each = store.each_member(Call::Sync).await?;
    for (member, status) in &each {
        if !status.as_ref().is_ok_and(|status| has_taken(status.rotation.as_ref(), to, step)) {
            behind.members.push(member.name.clone());
        }
    }
    behind.has_quorum = 2 * behind.members.len() < each.len();
    for machine in machines::list(store).await? {
        if machine.standing != Standing::Revoked && !has_taken(machine.rotation.as_ref(), to, step)
        {
            behind.machines.insert(machine.id.clone(), machine.label());
        }
    }
    Ok(behind)
}
