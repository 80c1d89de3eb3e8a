//! The files in which a machine keeps what holds over its config: the settings of its cluster, and a later secret.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::cloud_config::config::CoreOs;
use super::cloud_config::tls_secret::TlsSecret;
use super::trust::Membership;
use base::cli::context::Members;
use base::net::tls::Secret;
use rpc::wire::settings::{ENDED, Settings};
use rpc::wire::trust::{Rotation, Step, Token, fingerprint};

/// File with the machine's [`SettingsCopy`].
pub const COPY: &str = "/var/lib/corebox/trust/settings.json";
/// File with the one that its config brings.
pub const SEED: &str = "/etc/corebox/settings.json";
/// File with the [`Successor`].
pub const SUCCESSOR: &str = "/var/lib/corebox/trust/successor.json";

/// Settings outside of the store. The secret ones come first, so that a dry run hides the whole line.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsCopy {
    /// Variables by the name of their secret.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, BTreeMap<String, String>>,
    /// Fingerprints of the secrets that its cluster has had. A machine that moves to another one leaves it behind.
    pub authorities: BTreeSet<String>,
    pub settings: Settings,
}

impl fmt::Debug for SettingsCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SettingsCopy").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// Proof that takes the place of an ended one in the config.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Successor {
    /// `tls-secret` and `former-tls-secret`.
    pub secret: Option<String>,
    pub former: Option<String>,
    /// Token of a worker.
    pub token: Option<String>,
    /// Members, if the config's may all be gone.
    pub members: Option<Members>,
    /// Fingerprints of the secrets that it replaces.
    pub replaces: BTreeSet<String>,
}

impl Successor {
    /// Returns the fingerprint of its secret or its token.
    pub fn fingerprint(&self) -> Option<String> {
        let of_token = || Some(self.token.as_ref()?.parse::<Token>().ok()?.authority);
        self.secret.as_ref().and_then(|it| fingerprint(&Secret::new(it)).ok()).or_else(of_token)
    }

    /// Replaces the members of a config with this fingerprint. One with the present secret may be the newer, so it keeps
    /// a list that leads to the cluster.
    fn correct(&self, own: &mut Members, authority: &str) {
        let Some(members) = &self.members else { return };
        let leads_there =
            own.discovery.is_some() || own.hosts.iter().any(|it| members.hosts.contains(it));
        if self.replaces.contains(authority) || !leads_there {
            own.clone_from(members);
        }
    }

    /// Returns `true` if it belongs to the cluster that has had one of these secrets.
    pub fn applies(&self, authorities: &BTreeSet<String>) -> bool {
        self.fingerprint().is_some_and(|own| authorities.contains(&own))
    }
}

impl fmt::Debug for Successor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Successor").field("replaces", &self.replaces).finish_non_exhaustive()
    }
}

/// The config's secret has ended, and the machine has no later one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a rotation has ended the config's `tls-secret`; `corebox machine configure` gives this machine the present one"
)]
pub struct EndedSecret;

/// Gives a config the proof that has replaced its own. An ended secret without one becomes unusable. `taken` is the
/// machine's last step of a rotation.
pub fn succeed(
    coreos: &mut CoreOs,
    successor: &Successor,
    settings: &Settings,
    taken: Option<&Rotation>,
) -> Result<(), EndedSecret> {
    let of = |secret: &str| fingerprint(&Secret::new(secret)).unwrap_or_default();
    let has_ended = |it: &str| !settings.0.is_empty() && settings.item(&ENDED, &of(it)).is_some();

    if let Membership::Worker(token, own) = &mut coreos.membership
        && let Some(later) = successor.token.as_ref().and_then(|text| text.parse::<Token>().ok())
        && (successor.replaces.contains(&token.authority) || later.authority == token.authority)
    {
        successor.correct(own, &token.authority);
        *token = later;
    }

    let TlsSecret::Given(secret) = &mut coreos.tls_secret else { return Ok(()) };
    if let Some(later) = &successor.secret {
        let authority = of(secret);
        let is_replaced = successor.replaces.contains(&authority);
        if let Membership::Member(own) = &mut coreos.membership
            && (is_replaced || later == secret)
        {
            successor.correct(own, &authority);
        }
        if is_replaced {
            secret.clone_from(later);
            coreos.former_tls_secret.clone_from(&successor.former);
        }
    }

    // Without the mark of its end, the rotation would begin again. Kubernetes may still need the former secret.
    let is_finished = || taken.is_some_and(|it| it.step == Step::Finished && it.to == of(secret));
    coreos.former_tls_secret.take_if(|former| has_ended(former) && !is_finished());
    if !has_ended(secret) {
        return Ok(());
    }
    coreos.tls_secret = TlsSecret::Unusable;
    Err(EndedSecret)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::cloud_config::config::CloudConfig;

    #[test]
    fn config_never_brings_back_an_ended_secret() {
        let [first, second, third, other] = ["a", "b", "c", "d"].map(|digit| digit.repeat(64));
        let of = |secret: &str| fingerprint(&Secret::new(secret)).unwrap();
        let mut settings = Settings::default();
        settings.set_item(&ENDED, &of(&first), &true, 1);
        let successor = Successor {
            secret: Some(third.clone()),
            former: Some(second.clone()),
            replaces: [of(&first), of(&second)].into(),
            ..Successor::default()
        };
        let booted = |secret: &str, successor: &Successor| {
            let text = format!("coreos:\n  tls-secret: {secret}\n");
            let mut coreos = CloudConfig::parse(&text).unwrap().coreos;
            succeed(&mut coreos, successor, &settings, None).ok();
            (coreos.tls_secret, coreos.former_tls_secret)
        };

        for ended in [&first, &second] {
            let expected = (TlsSecret::Given(third.clone()), Some(second.clone()));
            assert_eq!(booted(ended, &successor), expected);
        }
        for own in [&third, &other] {
            assert_eq!(booted(own, &successor), (TlsSecret::Given(own.clone()), None));
        }
        assert_eq!(booted(&first, &Successor::default()), (TlsSecret::Unusable, None));

        let earlier =
            Successor { secret: Some(second.clone()), former: Some(first.clone()), ..successor };
        assert_eq!(booted(&first, &earlier), (TlsSecret::Given(second), None));
    }

    #[test]
    fn config_with_the_present_secret_gets_members_only_if_its_own_are_gone() {
        let secret = "a".repeat(64);
        let members = |host: &str| Members { hosts: vec![host.to_owned()], discovery: None };
        let present = Members { hosts: vec!["b".to_owned(), "c".to_owned()], discovery: None };
        let successor = Successor {
            secret: Some(secret.clone()),
            members: Some(present.clone()),
            ..Successor::default()
        };
        let booted = |host| {
            let tls_secret = TlsSecret::Given(secret.clone());
            let membership = Membership::Member(members(host));
            let mut coreos = CoreOs { tls_secret, membership, ..CoreOs::default() };
            succeed(&mut coreos, &successor, &Settings::default(), None).unwrap();
            coreos.membership
        };

        assert_eq!(booted("a"), Membership::Member(present));
        assert_eq!(booted("b"), Membership::Member(members("b")));
    }
}
