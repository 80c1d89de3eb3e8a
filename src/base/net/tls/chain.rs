//! Follows a certificate to a trusted CA, with webpki.

use std::io;
use std::path::Path;

use tokio_rustls::rustls::pki_types::{
    CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use tokio_rustls::rustls::{DistinguishedName, Error, RootCertStore};
use webpki::{
    CertRevocationList, EndEntityCert, KeyUsage, OwnedCertRevocationList, RevocationOptionsBuilder,
    UnknownStatusPolicy, anchor_from_trusted_cert,
};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::net::tls::algorithms::ALGORITHMS;
use crate::net::tls::refusal::{self, is_short_rsa};
use crate::net::tls::stand_in::{OnOriginals, StandIn, readable};
use crate::net::tls::{files, invalid};

/// Trusted certificates, and the lists of those that are revoked.
#[derive(Debug, Default)]
pub(super) struct Trusted {
    /// Trusted certificates that may sign others.
    authorities: Vec<TrustAnchor<'static>>,
    /// Certificates that the settings name. Each also vouches for itself.
    pub(super) named: Vec<CertificateDer<'static>>,
    /// Names of the trusted certificates, by which a client chooses its own.
    pub(super) subjects: Vec<DistinguishedName>,
    lists: Vec<CertRevocationList<'static>>,
    list_stand_ins: Vec<StandIn>,
}

impl Trusted {
    /// Trusts the CAs of this machine.
    pub(super) fn of_system() -> io::Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(system_certificates()?);
        if roots.is_empty() {
            let why = "no CA certificates; install `ca-certificates`";
            return Err(io::Error::new(io::ErrorKind::NotFound, why));
        }
        Ok(Self { authorities: roots.roots, ..Self::default() })
    }

    /// Also trusts the CAs of this machine, if it has any.
    pub(super) fn with_system(mut self) -> Self {
        self.authorities.extend(Self::of_system().unwrap_or_default().authorities);
        self
    }

    /// Trusts the certificates of a file.
    pub(super) fn read(path: &Path) -> io::Result<Self> {
        Self::of(files::certificates(path)?)
            .map_err(|error| invalid(format!("cannot use `{}`: {error}", path.display())))
    }

    /// Trusts the certificates of several files.
    pub(super) fn read_all(paths: &[impl AsRef<Path>]) -> io::Result<Self> {
        let named = paths.iter().map(|path| Ok(Self::read(path.as_ref())?.named));
        Self::of(named.collect::<io::Result<Vec<_>>>()?.concat())
    }

    /// Trusts these certificates.
    pub(super) fn of(named: Vec<CertificateDer<'static>>) -> io::Result<Self> {
        let mut trusted = Self::default();
        for certificate in &named {
            let anchor = anchor_from_trusted_cert(certificate);
            let anchor = anchor.map_err(|_| invalid("a trusted certificate is damaged"))?;
            trusted.subjects.push(DistinguishedName::in_sequence(&anchor.subject));
            if !is_no_authority(certificate) {
                trusted.authorities.push(anchor.to_owned());
            }
        }
        Ok(Self { named, ..trusted })
    }

    /// Adds the revocation lists of a file.
    pub(super) fn revoke(&mut self, path: &Path) -> io::Result<()> {
        for der in files::revocation_lists(path)? {
            let stand_in = StandIn::of_list(&der);
            let list = OwnedCertRevocationList::from_der(
                stand_in.as_ref().map_or(&*der, |stand_in| &stand_in.der),
            );
            let list = list.map_err(|error| {
                invalid(format!("cannot use `{}`: {}", path.display(), refusal::of_list(&error)))
            })?;
            self.lists.push(list.into());
            self.list_stand_ins.extend(stand_in);
        }
        Ok(())
    }

    /// Returns `true` if the settings name this very certificate.
    pub(super) fn names(&self, certificate: &CertificateDer<'_>) -> bool {
        self.named.iter().any(|named| named == certificate)
    }

    /// Checks signatures, dates, purpose, constraints and revocation of a certificate and its chain.
    pub(super) fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: KeyUsage,
        now: UnixTime,
    ) -> Result<(), Error> {
        let stand_in = StandIn::of_certificate(certificate);
        let der = CertificateDer::from(stand_in.as_ref().map_or(&**certificate, |own| &own.der));
        let stand_ins: Vec<_> = stand_in.iter().chain(&self.list_stand_ins).collect();
        let on_originals = |&algorithm| OnOriginals { algorithm, stand_ins: &stand_ins };
        let algorithms: Vec<_> = ALGORITHMS.all.iter().map(on_originals).collect();
        let algorithms: Vec<_> =
            algorithms.iter().map(|one| one as &dyn SignatureVerificationAlgorithm).collect();
        let lists: Vec<_> = self.lists.iter().collect();
        // A list covers the certificates of its own CA. Without lists there are no options.
        let revocation = RevocationOptionsBuilder::new(&lists)
            .ok()
            .map(|options| options.with_status_policy(UnknownStatusPolicy::Allow).build());
        let verify = || {
            let with_own;
            let anchors = if self.names(certificate) {
                with_own = [&self.authorities[..], &[anchor_from_trusted_cert(&der)?]].concat();
                &with_own
            } else {
                &self.authorities
            };
            EndEntityCert::try_from(&der)?
                .verify_for_usage(&algorithms, anchors, intermediates, now, usage, revocation, None)
                .map(drop)
        };
        verify().map_err(|error| {
            let is_signature = error == webpki::Error::InvalidSignatureForPublicKey;
            if is_signature && self.has_short_issuer(certificate, intermediates) {
                return refusal::because("its CA has an RSA key with fewer than 2048 bits");
            }
            refusal::of_certificate(&error)
        })
    }

    /// Returns `true` if a key that is too short has signed a certificate of the chain.
    fn has_short_issuer(&self, own: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> bool {
        let issuers: Vec<_> = others
            .iter()
            .chain([own])
            .filter_map(|one| Some(EndEntityCert::try_from(&readable(one)).ok()?.issuer().to_vec()))
            .collect();
        let sent = others.iter().filter_map(|one| anchor_from_trusted_cert(one).ok());
        sent.chain(self.authorities.iter().cloned())
            .any(|one| is_short_rsa(&one) && issuers.iter().any(|name| **name == *one.subject))
    }
}

#[cfg(target_os = "linux")]
#[expect(clippy::unnecessary_wraps, reason = "other systems read one file")]
fn system_certificates() -> io::Result<Vec<CertificateDer<'static>>> {
    Ok(rustls_native_certs::load_native_certs().certs)
}

/// A program that reads the keychain links only with Apple's SDK.
#[cfg(not(target_os = "linux"))]
fn system_certificates() -> io::Result<Vec<CertificateDer<'static>>> {
    let named = crate::cli::environment::variable("SSL_CERT_FILE");
    files::certificates(named.as_deref().unwrap_or("/etc/ssl/cert.pem").as_ref())
}

/// Returns `true` if a certificate says that it signs no others. webpki does not ask a trusted one.
fn is_no_authority(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return false };
    match (parsed.basic_constraints(), parsed.key_usage()) {
        (Ok(Some(constraints)), _) => !constraints.value.ca,
        (_, Ok(Some(usage))) => !usage.value.key_cert_sign(),
        _ => false,
    }
}
