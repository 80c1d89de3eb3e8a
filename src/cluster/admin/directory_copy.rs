//! The owner's copy of the cluster's directory, which a rotation makes out of date.
//!
//! Until the owner confirms a new copy, the members keep the key of the bucket sealed with the ended secrets too. So an
//! earlier copy still opens the backups of data.

use std::collections::BTreeSet;
use std::io;

use serde_json::json;

use crate::admin::founding::{Folder, MemberFile};
use crate::error::{CommandError, CopyFault, Result, invalid};
use crate::settings;
use crate::store::Store;
use base::cli::consent::Consent;
use base::cli::output::Output;
use base::net::tls::Secret;
use rpc::document;
use rpc::wire::settings::{DIRECTORY_COPY, DirectoryCopy, ENDED, Settings};
use rpc::wire::trust::{
    FORMER_SEAL_KEYS, ROTATION, Rotation, SECRETS, Step, fingerprint, seal_key, seal_key_id,
};

/// Facts by which a copy is judged.
struct Cluster {
    settings: Settings,
    rotation: Option<Rotation>,
    /// Fingerprints of the secrets that the context trusts.
    authorities: BTreeSet<String>,
}

impl Cluster {
    /// Checks the fingerprint of a copy's secret.
    fn check(&self, own: &str) -> std::result::Result<(), CopyFault> {
        let has_ended = |secret: &str| self.settings.item(&ENDED, secret).is_some();
        // A restore of the store may have brought back a rotation whose secret has ended since.
        let last = self.rotation.as_ref().filter(|last| !has_ended(&last.to));

        if last.is_some_and(|last| last.step < Step::Finished) {
            Err(CopyFault::Rotating)
        } else if has_ended(own) {
            Err(CopyFault::Outdated)
        } else if !self.authorities.contains(own) {
            Err(CopyFault::Foreign)
        } else if last.is_some_and(|last| last.to != own) {
            Err(CopyFault::Outdated)
        } else {
            Ok(())
        }
    }
}

/// Returns `true` if a rotation has ended a secret, and the owner has confirmed no copy of the directory since.
pub fn awaits_copy(settings: &Settings) -> bool {
    match settings.get(&DIRECTORY_COPY) {
        Some(copy) => settings.item(&ENDED, &copy.fingerprint).is_some(),
        None => !settings.items(&ENDED).is_empty(),
    }
}

/// Gives the members the seal keys of all secrets that the owner's copy may have. `old` is the one that ends now.
pub(crate) async fn share_former_keys(store: &Store, folder: &Folder, old: &str) -> Result<()> {
    let mut ended = folder.former_secrets()?;
    ended.retain(|secret| secret != old);
    ended.push(old.to_owned());

    let keys = former_keys(&ended, &store.settings().await?);
    Ok(store.api.set_secret(FORMER_SEAL_KEYS, json!(keys).to_string().as_bytes()).await?)
}

/// Returns the seal keys of the `ended` secrets, which are in their order, from the confirmed one on.
fn former_keys(ended: &[String], settings: &Settings) -> Vec<[u8; 32]> {
    let mut keys: Vec<_> = ended.iter().map(|secret| seal_key(&Secret::new(secret))).collect();
    let confirmed = settings.get(&DIRECTORY_COPY).unwrap_or_default().seal_key_id;
    let first = keys.iter().position(|key| seal_key_id(key) == confirmed);
    keys.split_off(first.unwrap_or(0))
}

fn describe(secret: &str) -> io::Result<DirectoryCopy> {
    let secret = Secret::new(secret);
    Ok(DirectoryCopy {
        fingerprint: fingerprint(&secret)?,
        seal_key_id: seal_key_id(&seal_key(&secret)),
    })
}

/// Verifies a copy, and records it. For one that is out of reach, it takes the `original` and the owner's word.
pub(crate) async fn confirm(
    store: &Store,
    (original, copy): (&Folder, Option<&Folder>),
    consent: Consent,
    output: &mut Output,
) -> Result<()> {
    let shown = copy.unwrap_or(original);
    let confirmed = describe(&MemberFile::read(&shown.member())?.secret)?;
    if copy.is_some()
        && original.member().canonicalize().ok() == Some(shown.member().canonicalize()?)
    {
        return invalid(format!("`{}` is the directory itself, and no copy", shown.0.display()));
    }

    let cluster = Cluster {
        settings: store.settings().await?,
        rotation: store.read(ROTATION).await?.0,
        authorities: store.authorities.clone(),
    };
    let checked = cluster.check(&confirmed.fingerprint);
    checked.map_err(|fault| CommandError::BadCopy(shown.0.clone(), fault))?;

    let loss = if copy.is_none() {
        Some("no copy is verified, and those from before the rotation no longer open the backups")
    } else if original.authorities().unwrap_or_default().is_subset(&shown.authorities()?) {
        None
    } else {
        Some("the copy lacks some of `former-secrets`, which older backups of the store need")
    };
    if let Some(loss) = loss {
        let question = "Do you keep a complete copy of the present directory?";
        consent.get(&[loss.to_owned()], question, output).await?;
    }

    settings::change(store, |all, now| all.set(&DIRECTORY_COPY, &confirmed, now)).await?;
    document::remove(&store.keys, &format!("{SECRETS}/{FORMER_SEAL_KEYS}")).await?;
    store.notify("cluster", "the directory", "has a confirmed copy").await;
    output.line("The copy is confirmed. Those from before the last rotation no longer open the backups of data.");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn print(secret: &str) -> String {
        describe(secret).unwrap().fingerprint
    }

    fn settings(ended: &[&str], confirmed: Option<&str>) -> Settings {
        let mut settings = Settings::default();
        for secret in ended {
            settings.set_item(&ENDED, &print(secret), &true, 1);
        }
        if let Some(secret) = confirmed {
            settings.set(&DIRECTORY_COPY, &describe(secret).unwrap(), 1);
        }
        settings
    }

    #[test]
    fn each_rotation_awaits_a_copy_of_its_own_secret() {
        for (ended, confirmed, awaits) in [
            (&[][..], None, false),
            (&["a"], None, true),
            (&["a"], Some("b"), false),
            (&["a", "b"], Some("b"), true),
            (&["a", "b"], Some("c"), false),
        ] {
            assert_eq!(
                awaits_copy(&settings(ended, confirmed)),
                awaits,
                "{ended:?}, {confirmed:?}"
            );
        }
    }

    #[test]
    fn secrets_from_before_the_confirmed_copy_are_not_shared_again() {
        let ended = ["a", "b", "c"].map(str::to_owned);
        let keys = ended.each_ref().map(|secret| seal_key(&Secret::new(secret)));

        assert_eq!(former_keys(&ended, &settings(&[], None)), keys);
        assert_eq!(former_keys(&ended, &settings(&[], Some("b"))), keys[1..]);
    }

    #[test]
    fn only_a_copy_with_the_present_secret_is_taken() {
        for (ended, (to, step), copy, verdict) in [
            (&["a"][..], ("b", Step::Finished), "b", Ok(())),
            (&["a"], ("b", Step::Finished), "a", Err(CopyFault::Outdated)),
            (&["a"], ("b", Step::Finished), "other", Err(CopyFault::Foreign)),
            (&[], ("b", Step::Switched), "b", Err(CopyFault::Rotating)),
            // The last command of the rotation was interrupted.
            (&[], ("b", Step::Finished), "a", Err(CopyFault::Outdated)),
            // The store is from before the rotation.
            (&["a"], ("a", Step::Finished), "b", Ok(())),
        ] {
            let cluster = Cluster {
                settings: settings(ended, None),
                rotation: Some(Rotation { to: print(to), step }),
                authorities: ["a", "b"].map(print).into(),
            };
            assert_eq!(cluster.check(&print(copy)), verdict, "{ended:?}, {to}, {copy}");
        }
    }
}
