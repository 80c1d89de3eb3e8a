//! The identity of a worker, which outlasts boots: its keys, their certificates, and the CAs that it trusts. Pure.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use crate::admin::rotation;
use base::cli::context::Members;
use base::net::tls::{Holder, Issued, Role, uncertified};
use rpc::wire::trust::{Certified, Rotation, Step, Token};

/// Format version. This program reads no other.
pub(super) const FORMAT: u32 = 1;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) format: u32,
    /// Id of the machine that made the keys.
    pub(super) id: String,
    pub(super) own: BTreeMap<Role, Issued>,
    /// Trusted CAs in PEM, by fingerprint. Empty until it has joined.
    pub(super) authorities: BTreeMap<String, String>,
    /// Fingerprints of the CAs that it trusted before. A token of one must not lead it back there.
    pub(super) retired: Vec<String>,
    /// Its last step of a rotation.
    pub(super) rotation: Option<Rotation>,
    /// Members as they last described themselves.
    pub(super) members: Members,
}

impl Identity {
    pub(super) fn new(id: &str) -> io::Result<Self> {
        let own = [Role::Worker, Role::Balancer]
            .into_iter()
            .map(|role| Ok((role, uncertified(id, role)?)));
        Ok(Self {
            format: FORMAT,
            id: id.to_owned(),
            own: own.collect::<io::Result<_>>()?,
            authorities: BTreeMap::new(),
            retired: Vec::new(),
            rotation: None,
            members: Members::default(),
        })
    }

    pub(super) fn public_keys(&self) -> io::Result<BTreeMap<Role, String>> {
        self.own
            .iter()
            .map(|(role, own)| Ok((*role, Holder::parse(&own.certificate)?.public_key)))
            .collect()
    }

    /// Returns `true` if a token is for a CA that this machine has never had.
    pub(super) fn needs(&self, token: &Token) -> bool {
        !self.authorities.contains_key(&token.authority) && !self.retired.contains(&token.authority)
    }

    /// Returns `true` if a token is for a rotation whose certificates this machine does not show yet.
    pub(super) fn awaits(&self, token: &Token) -> bool {
        self.rotation == Some(Rotation { to: token.authority.clone(), step: Step::Prepared })
    }

    /// Takes the certificates of a CA, and trusts no other. Returns `None` if they are not for these keys.
    pub(super) fn joined(&self, authority: &str, certified: &Certified) -> Option<Self> {
        let joined = self
            .following(&Rotation { to: authority.to_owned(), step: Step::Finished }, certified)?;
        Some(Self { rotation: None, members: Members::default(), ..joined })
    }

    /// Returns `true` if a step of a rotation needs certificates from the store.
    pub(super) fn is_behind(&self, wanted: &Rotation) -> bool {
        let has_only_it = self.authorities.keys().eq([&wanted.to]);
        let has_taken = rotation::has_taken(self.rotation.as_ref(), &wanted.to, wanted.step);
        // A backup can have an earlier rotation. After the end of a later one, the store would not have answered.
        let is_history =
            wanted.step == Step::Finished && !self.authorities.contains_key(&wanted.to);
        !has_only_it && !has_taken && !is_history && !self.retired.contains(&wanted.to)
    }

    /// Takes a step of a rotation. Returns `None` if the certificates are not from its CA, or not for these keys.
    pub(super) fn following(&self, wanted: &Rotation, renewed: &Certified) -> Option<Self> {
        Holder::parse(&renewed.authority)
            .ok()
            .filter(|authority| authority.fingerprint() == wanted.to)?;
        let mut next = Self { rotation: Some(wanted.clone()), ..self.clone() };
        for (role, key) in self.public_keys().ok()? {
            // A record that was rebuilt after a restore lacks the key of a balancer that never runs.
            let certificate = renewed.certificates.get(&role);
            if certificate.is_none() && role == Role::Balancer {
                continue;
            }
            let certificate = certificate?;
            Holder::parse(certificate).ok().filter(|holder| holder.public_key == key)?;
            if wanted.step >= Step::Switched {
                next.own.get_mut(&role)?.certificate.clone_from(certificate);
            }
        }
        if wanted.step == Step::Finished {
            next.retired.extend(
                std::mem::take(&mut next.authorities).into_keys().filter(|old| *old != wanted.to),
            );
        }
        next.authorities.insert(wanted.to.clone(), renewed.authority.clone());
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::net::tls::Secret;
    use rpc::wire::trust::Client;

    fn certified(secret: &str, identity: &Identity) -> (Token, Certified) {
        let secret = Secret::new(secret);
        let (issuer, authority) =
            (secret.role_authority().unwrap().0, secret.authority().unwrap().1.certificate);
        let keys = Client { keys: identity.public_keys().unwrap(), ..Client::default() };
        (
            Token::first(&secret).unwrap(),
            Certified::issue(&issuer, authority, &identity.id, &keys).unwrap(),
        )
    }

    #[test]
    fn worker_never_returns_to_a_former_secret() {
        let fresh = Identity::new("me").unwrap();
        let ((old, first), (new, renewed)) = (certified("old", &fresh), certified("new", &fresh));
        let mut identity = fresh.joined(&old.authority, &first).unwrap();
        assert!(fresh.needs(&old) && !identity.needs(&old) && identity.needs(&new));
        for (step, shown, trusted) in [
            (Step::Prepared, &first, 2),
            (Step::Switched, &renewed, 2),
            (Step::Finished, &renewed, 1),
        ] {
            let wanted = Rotation { to: new.authority.clone(), step };
            assert!(identity.is_behind(&wanted));
            identity = identity.following(&wanted, &renewed).unwrap();
            assert!(!identity.is_behind(&wanted));
            assert_eq!(identity.own[&Role::Worker].certificate, shown.certificates[&Role::Worker]);
            assert_eq!(identity.authorities.len(), trusted);
        }
        assert!(
            !identity.needs(&old)
                && !identity.is_behind(&Rotation { to: old.authority, step: Step::Prepared })
        );
    }

    #[test]
    fn certificates_of_another_key_or_ca_are_not_taken() {
        let [own, other] = ["me", "me"].map(|id| Identity::new(id).unwrap());
        let (token, for_other) = certified("a", &other);
        assert_eq!(own.joined(&token.authority, &for_other), None);
        assert_eq!(own.joined(&token.authority, &certified("b", &own).1), None);
    }

    #[test]
    fn no_likely_clock_locks_a_worker_out() {
        let (_, Certified { authority, certificates }) =
            certified("a", &Identity::new("me").unwrap());
        for certificate in certificates.values().chain([&authority]) {
            let Holder { valid_from, valid_until, .. } = Holder::parse(certificate).unwrap();
            assert_eq!((valid_from.as_secs(), &valid_until.rfc3339()[..4]), (0, "2098"));
        }
    }
}
