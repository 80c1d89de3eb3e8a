//! Changes the secret of a cluster while it runs.
//!
//! ```text
//!  begin:   member.yml gets both secrets ─▶ the known clients get certificates of the new one ─▶ Prepared
//!           with `--by-ssh`, the machines with the secret get both
//!  finish:  all are Prepared ─▶ Switched ─▶ secrets are sealed anew ─▶ Finished ─▶ member.yml has one secret
//! ```
//! The state is in `member.yml` and in the store, and each part may be repeated after an interruption.

mod finish;

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::admin::by_ssh::{self, Target};
use crate::admin::founding::{self, MemberFile};
use crate::admin::owner::Owner;
use crate::admin::securing;
use crate::error::{Result, invalid};
use crate::machines::{self, Machine, Standing, printable};
use crate::settings;
use crate::settings::logins::{self, Login};
use crate::store::{self, Store};
use base::cli::consent::Consent;
use base::clock::Timestamp;
use base::net::tls::{Holder, Role, Secret};
use base::seal;
use base::sha256::Sha256;
use rpc::document;
use rpc::keys::{Expect, Keys, Write};
use rpc::wire::settings::Settings;
use rpc::wire::trust::{
    CLIENTS, Certified, Client, ROTATION, Renewal, Rotation, SECRETS, Step, TOKENS, Token,
    fingerprint, is_cluster_secret, seal_key,
};

pub use crate::admin::directory_copy::awaits_copy;
pub use finish::{Absent, Action, Finish};

/// Command that encrypts the Secrets of Kubernetes anew.
const REENCRYPT: &str = "kubectl get secrets --all-namespaces -o json | kubectl replace -f -";
const REFRESH: &str = "Let each other person run `corebox context refresh`. Refresh the context of a CI job on your \
                       computer, and give the job its new export.";
const CONCURRENT_WRITES_MAX: usize = 16;

/// Way by which the machines get the new secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The owner replaces their configs.
    Config,
    Ssh,
}

impl Owner<'_> {
    /// Begins a rotation, or adds the clients that have joined since.
    pub(crate) async fn begin(&mut self, delivery: Delivery, consent: Consent) -> Result<()> {
        let mut file = MemberFile::read(&self.folder.member())?;
        if file.former_of_kubernetes().is_some() {
            return invalid(format!(
                "the section `kubernetes` still has `former-tls-secret`; run `{REENCRYPT}`, and remove that line"
            ));
        }
        let is_new = file.former().is_none();
        if is_new {
            file = file.with_secrets(&founding::new_secret(), Some(&file.secret))?;
        }
        let (new, old) = (file.secret.as_str(), file.former().unwrap_or_default());
        file.finished()?;
        let known = if is_new { vec![old] } else { vec![old, new] };
        let (store, taken) = self.connect(&file, &known).await?;
        store.check_context(self.contexts.open(self.name).ok().as_ref()).await?;
        securing::secure(&store, false).await?;
        let to = fingerprint(&Secret::new(new))?;
        if let Some(other) =
            taken.as_ref().filter(|other| other.to != to && other.step < Step::Finished)
        {
            return invalid(format!(
                "a rotation to another secret ({:.8}) is under way; finish it with its `member.yml`",
                printable(&other.to)
            ));
        }
        let mut clients = store.list::<Client>(CLIENTS).await?;
        clients.retain(|name, client| has_access(name, client) && !is_renewed(client, &to));
        let all = machines::list(&store).await?;
        let targets = if delivery == Delivery::Ssh {
            self.folder.targets(&all, &store.api.endpoints)?
        } else {
            Vec::new()
        };
        if delivery == Delivery::Ssh && targets.len() < store.members().await?.len() {
            return invalid(
                "some members have not reported to the store; see `corebox machine list`",
            );
        }

        self.show_access(&clients, &all, &store.settings().await?, &targets);
        if !clients.is_empty() || !targets.is_empty() {
            consent.get(&[], "Do you know all of them?", self.output).await?;
        }
        by_ssh::check_all(&targets, &self.folder, consent).await?;

        // From here on the cluster depends on the new secret, so it is saved first.
        founding::write(&self.folder.member(), &file.text)?;
        self.folder.replace_token(new)?;
        if document::read(&store.keys, &first_token(old)?).await?.is_some() {
            store.keys.put(&first_token(new)?, Write::set("{}")).await?;
        }
        renew(&store, &Secret::new(new), &clients).await?;
        if taken.is_none_or(|taken| taken.to != to) {
            self.save_context(&file, &[old, new])?;
            announce(&store, &to, Step::Prepared).await?;
            store.notify("cluster", "the secret", "is being rotated").await;
        }
        if delivery == Delivery::Ssh {
            return self.deliver(&targets, &file).await;
        }

        let member = self.folder.member();
        self.output.line(format_args!(
            "{} has the new secret, and the old one as `former-tls-secret`.\n\
             1. Give both to each machine that has the secret, and reboot one after the other.\n\
             2. {REFRESH}\n\
             3. Run `corebox cluster rotate {} --finish`.",
            member.display(),
            self.name
        ));
        Ok(())
    }

    /// Lists who keeps access, who could fetch the new secret, and who gets it.
    fn show_access(
        &mut self,
        clients: &BTreeMap<String, Client>,
        machines: &[Machine],
        settings: &Settings,
        targets: &[Target],
    ) {
        let holders: Vec<_> =
            machines.iter().filter(|it| it.standing == Standing::Secret).cloned().collect();
        let logins = logins::all(settings, &holders, settings::now());
        let login =
            |(key, login): (&String, &Login)| format!("  {}: {}", login.name, login.describe(key));

        let lists: [(_, Vec<_>); 3] = [
            (
                "These keep their access; a person or a CI job only by refreshing its context before the last step.\n\
                 Whoever had the old secret could have added one, or replaced its key; `corebox context list` shows each person their own:",
                clients.iter().map(|(name, client)| describe(name, client)).collect(),
            ),
            (
                "These ssh keys can fetch the new secret; `corebox access revoke` ends one:",
                logins.iter().map(login).collect(),
            ),
            (
                "These machines get the new secret. Each shows its host key on its console:",
                targets.iter().map(Target::line).collect(),
            ),
        ];
        for (title, lines) in lists.iter().filter(|(_, lines)| !lines.is_empty()) {
            self.output.line(format_args!("{title}\n{}", lines.join("\n")));
        }
    }

    async fn deliver(&mut self, targets: &[Target], file: &MemberFile) -> Result<()> {
        by_ssh::give_secrets(targets, &self.folder, self.output).await?;

        if file.has_kubernetes() {
            self.output.line("Reboot them one after the other, so that Kubernetes has it too.");
        }
        self.output.line(format_args!(
            "{REFRESH}\nThen run `corebox cluster rotate {} --finish`.",
            self.name
        ));
        Ok(())
    }

    /// Seals the secrets of a restored backup with the present key.
    pub(crate) async fn reseal(&mut self) -> Result<()> {
        let file = MemberFile::read(&self.folder.member())?;
        if file.former().is_some() {
            return invalid("a rotation is under way; finish it first");
        }
        let (store, taken) = self.connect(&file, &[&file.secret]).await?;
        let present = Secret::new(&file.secret);
        for former in self.folder.former_secrets()? {
            reseal(&store, &Secret::new(&former), &present).await?;
        }
        if taken.is_some() {
            announce(&store, &fingerprint(&present)?, Step::Finished).await?;
        }
        let mut all = document::list(&store.keys, SECRETS).await?;
        all.retain(|name, node| {
            seal::open(&seal_key(&present), name, node.value.as_deref().unwrap_or_default())
                .is_none()
        });
        if !all.is_empty() {
            let (own, others): (Vec<_>, Vec<_>) =
                all.keys().map(|name| printable(name)).partition(|name| is_cluster_secret(name));
            let remedies = [
                (others, "set them again".to_owned()),
                (own, format!("give up those of the cluster by `etcdctl rm {SECRETS}/NAME`")),
            ];
            let remedies = remedies.iter().filter(|(names, _)| !names.is_empty());
            let remedies: Vec<_> =
                remedies.map(|(names, remedy)| format!("{remedy}: {}", names.join(", "))).collect();
            return invalid(format!(
                "no secret in `former-secrets` opens these; {}",
                remedies.join("; ")
            ));
        }
        self.output.line("All secrets of units are sealed with the present key.");
        Ok(())
    }
}

/// Returns `true` if a rotation has begun, and has not finished.
pub async fn is_under_way(keys: &dyn Keys) -> Result<bool> {
    let (rotation, _) = store::read::<Option<Rotation>>(keys, ROTATION).await?;
    Ok(rotation.is_some_and(|rotation| rotation.step < Step::Finished))
}

/// Returns the key that exists if the first token of a secret is revoked.
fn first_token(secret: &str) -> Result<String> {
    Ok(format!("{TOKENS}/{}", Token::first(&Secret::new(secret))?.id))
}

fn has_access(name: &str, client: &Client) -> bool {
    client.is_valid(name)
        && !client.has_expired(settings::now())
        && client.renewal != Some(Renewal::Missed)
}

fn is_renewed(client: &Client, to: &str) -> bool {
    let authority =
        client.renewed.as_ref().and_then(|renewed| Holder::parse(&renewed.authority).ok());
    authority.is_some_and(|authority| authority.fingerprint() == to)
}

/// Returns enough of the hash of a public key for people to compare it.
pub(crate) fn short_key(public_key: &str) -> String {
    hex::encode(&Sha256::digest(public_key)[..10])
}

fn describe(name: &str, client: &Client) -> String {
    let keys = client.keys.iter().filter(|(role, _)| **role != Role::Balancer);
    let keys: Vec<_> =
        keys.map(|(role, key)| format!("{role} with the key {}", short_key(key))).collect();
    let addresses: Vec<_> = client.addresses.iter().map(ToString::to_string).collect();
    let since = Timestamp::from_secs(client.since).rfc3339();
    let line = format!(
        "  {}: {} since {since} {} {}",
        printable(name),
        keys.concat(),
        printable(&client.hostname),
        addresses.join(" ")
    );
    line.trim_end().to_owned()
}

/// Leaves certificates for exactly the keys that the owner has confirmed.
async fn renew(store: &Store, secret: &Secret, clients: &BTreeMap<String, Client>) -> Result<()> {
    let (issuer, authority) = (&secret.role_authority()?.0, &secret.authority()?.1.certificate);
    let each = stream::iter(clients).map(async |(name, confirmed)| {
        let renewed = Certified::issue(issuer, authority.clone(), name, confirmed)?;
        let add = |client: &mut Client| {
            if client.keys == confirmed.keys {
                (client.renewed, client.renewal) = (Some(renewed.clone()), None);
            }
        };
        store.change(&format!("{CLIENTS}/{name}"), add).await
    });
    each.buffer_unordered(CONCURRENT_WRITES_MAX).try_collect().await
}

/// Returns `true` if the last step that was taken is this one of the rotation to a secret, or a later one.
pub(crate) fn has_taken(last: Option<&Rotation>, to: &str, step: Step) -> bool {
    last.is_some_and(|last| last.to == to && last.step >= step)
}

/// Writes a step, unless a later one is there.
async fn announce(store: &Store, to: &str, step: Step) -> Result<()> {
    let advance = |taken: &mut Option<Rotation>| {
        if !has_taken(taken.as_ref(), to, step) {
            *taken = Some(Rotation { to: to.to_owned(), step });
        }
    };
    store.change(ROTATION, advance).await
}

/// Seals the secrets of units with the new key. One that is set meanwhile has it already.
async fn reseal(store: &Store, old: &Secret, new: &Secret) -> Result<()> {
    for (name, node) in document::list(&store.keys, SECRETS).await? {
        let Some(value) = seal::open(&seal_key(old), &name, &node.value.unwrap_or_default()) else {
            continue;
        };
        let write = Write::set(seal::seal(&seal_key(new), &name, &value))
            .expecting(Expect::Index(node.modified_index));
        match store.keys.put(&node.key, write).await {
            Err(failure) if !failure.is_conflict() => return Err(failure.into()),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}
