//! Sentences with the cause of a failed handshake. The libraries give only names of their variants.

#![expect(clippy::wildcard_enum_match_arm, reason = "the libraries have many rare errors")]

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};
use tokio_rustls::rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime, alg_id};
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, OtherError};

use crate::clock::Timestamp;
use crate::net::Layer;

/// Length of the shortest description of an RSA key of 2048 bits, without its outer header.
const RSA_2048_BYTES: usize = 288;

/// Cause for a certificate whose key is too short.
pub(super) const SHORT_KEY: &str = "it has an RSA key with fewer than 2048 bits";
/// Cause for a server's certificate without names.
pub(super) const NO_NAMES: &str =
    "it names no host: it needs a `subjectAltName`, because the common name does not count";

const OTHER_AUTHORITY: &str = "the server's certificate is refused: no trusted CA has signed it, but another one of that name; \
    if a rotation of the cluster's secret has cut this context off, `corebox access add` makes a new one";

/// Other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Remote {
    Server,
    Client,
}

/// Returns `true` for an RSA key with fewer than 2048 bits. ring takes its signatures for wrong ones.
pub(super) fn is_short_rsa(holder: &TrustAnchor<'_>) -> bool {
    let key = &holder.subject_public_key_info;
    let is_rsa = key.get(2..).is_some_and(|rest| rest.starts_with(&alg_id::RSA_ENCRYPTION));
    is_rsa && key.len() < RSA_2048_BYTES
}

/// Returns `true` if the key in a certificate is such a one.
pub(super) fn has_short_key(certificate: &CertificateDer<'_>) -> bool {
    webpki::anchor_from_trusted_cert(certificate).is_ok_and(|holder| is_short_rsa(&holder))
}

/// Refuses a certificate with this cause.
pub(super) fn because(cause: impl Into<String>) -> Error {
    CertificateError::Other(OtherError(Arc::new(io::Error::other(cause.into())))).into()
}

/// Converts webpki's refusal of a certificate. Those with an alert of their own keep their kind.
pub(super) fn of_certificate(error: &webpki::Error) -> Error {
    use webpki::Error as Pki;
    because(match *error {
        Pki::CertExpired { time, not_after } => {
            return CertificateError::ExpiredContext { time, not_after }.into();
        }
        Pki::CertNotValidYet { time, not_before } => {
            return CertificateError::NotValidYetContext { time, not_before }.into();
        }
        Pki::CertRevoked => return CertificateError::Revoked.into(),
        Pki::UnknownIssuer => return CertificateError::UnknownIssuer.into(),
        Pki::InvalidSignatureForPublicKey => return CertificateError::BadSignature.into(),
        Pki::InvalidCertValidity => "it ends before it begins",
        Pki::UnsupportedSignatureAlgorithmContext(_) => {
            "it is signed with SHA-1, or with another algorithm that is weak or unknown"
        }
        Pki::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
            "the key of the trusted CA of that name is of another kind than its signature"
        }
        Pki::RequiredEkuNotFoundContext(_) | Pki::EmptyEkuExtension => {
            "its extended key usage lacks this role: servers need `serverAuth`, clients `clientAuth`, members both"
        }
        Pki::EndEntityUsedAsCa | Pki::UnsupportedCertVersion => {
            "a certificate that signs it is not marked as a CA (`CA:TRUE`, in version 3)"
        }
        Pki::PathLenConstraintViolated | Pki::NameConstraintViolation => {
            "the constraints of its CA do not allow it"
        }
        Pki::UnsupportedCriticalExtension => "it has a critical extension that is unknown",
        Pki::InvalidCrlSignatureForPublicKey
        | Pki::UnsupportedCrlSignatureAlgorithmForPublicKeyContext(_)
        | Pki::IssuerNotCrlSigner => "the revocation list has no valid signature of its CA",
        Pki::UnsupportedCrlSignatureAlgorithmContext(_) => {
            "the revocation list is signed with SHA-1, or with another algorithm that is weak or unknown"
        }
        _ => "it is damaged, or its chain is too long",
    })
}

/// Returns the cause for a revocation list that webpki cannot read.
pub(super) const fn of_list(error: &webpki::Error) -> &'static str {
    use webpki::Error as Pki;
    match error {
        Pki::UnsupportedDeltaCrl
        | Pki::UnsupportedIndirectCrl
        | Pki::UnsupportedRevocationReasonsPartitioning
        | Pki::UnsupportedCrlIssuingDistributionPoint => {
            "it is not the whole revocation list of one CA"
        }
        Pki::UnsupportedCriticalExtension => "it has a critical extension that is unknown",
        _ => "it is not a revocation list, or a damaged one",
    }
}

/// The other side refuses this side's certificate, or the server has the CA of another secret.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NoAccess(String);

/// Returns `true` for a failed connection that only another certificate or context mends.
pub fn means_no_access(error: &(dyn std::error::Error + 'static)) -> bool {
    // The `source` of an I/O error passes over the error that it wraps.
    let cause = match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|wrapped| wrapped as _),
        None => error.source(),
    };
    error.is::<NoAccess>() || cause.is_some_and(means_no_access)
}

/// Replaces a TLS error by a sentence.
pub(super) fn explained(error: io::Error, remote: Remote) -> io::Error {
    let (other, own) = match remote {
        Remote::Server => ("server", "client"),
        Remote::Client => ("client", "server"),
    };
    let Some(inner) = error.get_ref().and_then(|inner| inner.downcast_ref()) else { return error };
    let sentence = match inner {
        // The CAs of all secrets have one name.
        Error::InvalidCertificate(CertificateError::BadSignature) if remote == Remote::Server => {
            return io::Error::new(error.kind(), NoAccess(OTHER_AUTHORITY.to_owned()));
        }
        Error::InvalidCertificate(why) => {
            format!("the {other}'s certificate is refused: {}", cause(why, other))
        }
        Error::NoCertificatesPresented => format!("the {other} has sent no certificate"),
        Error::AlertReceived(alert) => match alerted(*alert) {
            Some(why) => {
                let sentence = format!("the {other} refuses the {own}'s certificate: {why}");
                return io::Error::new(error.kind(), NoAccess(sentence));
            }
            None => format!(
                "the {other} ends the connection with the TLS alert {}; perhaps the two have no version or cipher suite in common",
                u8::from(*alert)
            ),
        },
        Error::PeerIncompatible(_) => {
            format!(
                "the {other} has no TLS version, cipher suite or kind of key in common with the {own}"
            )
        }
        Error::InvalidMessage(_) if remote == Remote::Server => {
            "the server does not speak TLS; perhaps it serves only `http://`".to_owned()
        }
        Error::InvalidMessage(_) => {
            "the client does not speak TLS; perhaps it uses `http://`".to_owned()
        }
        _ => return error,
    };
    io::Error::new(error.kind(), sentence)
}

fn cause(error: &CertificateError, holder: &str) -> String {
    let date = |time: &UnixTime| Timestamp::from_secs(time.as_secs()).rfc3339();
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("it has expired at {}", date(not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("it is not valid before {}", date(not_before))
        }
        CertificateError::Revoked => "it is revoked".to_owned(),
        CertificateError::Expired => "it has expired".to_owned(),
        CertificateError::UnknownIssuer | CertificateError::BadSignature => format!(
            "no trusted CA has signed it; perhaps the file with the {holder}'s CA is not named, or is another one"
        ),
        CertificateError::Other(cause) => cause.to_string(),
        other => other.to_string(),
    }
}

/// Returns the cause that an alert stands for, if it is about a certificate.
const fn alerted(alert: AlertDescription) -> Option<&'static str> {
    Some(match alert {
        AlertDescription::CertificateRequired => "there is none",
        AlertDescription::CertificateExpired => "it has expired, or is not valid yet",
        AlertDescription::CertificateRevoked => "it is revoked",
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "it does not trust the CA, or the signature"
        }
        // With the words of Go, which scripts look for.
        AlertDescription::BadCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::AccessDenied => {
            "perhaps for its names, its key usage or a signature with SHA-1 (remote error: tls: bad certificate)"
        }
        _ => return None,
    })
}

/// Layer of a client's connection. In TLS 1.3 only its first read shows that the server refuses its certificate.
pub(super) struct Explaining;

impl Layer for Explaining {
    fn poll_read(
        &mut self,
        io: Pin<&mut impl AsyncRead>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        io.poll_read(context, buffer).map_err(|error| explained(error, Remote::Server))
    }
}
