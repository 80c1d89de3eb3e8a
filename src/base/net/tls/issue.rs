//! Makes certificates: of a CA, and of the servers and clients that it vouches for.

use std::collections::BTreeSet;
use std::io;

use jiff::Timestamp as Moment;
use jiff::tz::TimeZone;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData,
    RevokedCertParams, SerialNumber, SignatureAlgorithm, SigningKey, date_time_ymd,
};
use serde::{Deserialize, Serialize};

use crate::clock::Timestamp;
use crate::durable_file::{self, Attributes, WriteError};
use crate::net::tls::secret::{DerivedKey, FOR_EVER};
use crate::net::tls::{KeyPair as KeyPairFiles, Role, invalid};

/// Seconds of a day.
const DAY_SECS: i64 = 24 * 60 * 60;

/// Days after which a revocation list is to be replaced. Servers here use an older one too.
const LIST_DAYS: i64 = 3_650;

/// A certificate and its private key, in PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    pub certificate: String,
    /// The private key.
    pub key: String,
}

impl std::fmt::Debug for Issued {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Issued").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

impl Issued {
    /// Writes both files, the key readable only by its owner.
    pub fn write(&self, files: &KeyPairFiles) -> Result<(), WriteError> {
        let (private, public) = (Attributes::mode(0o600), Attributes::default());
        durable_file::replace(&files.key, self.key.as_bytes(), private)?;
        durable_file::replace(&files.certificate, self.certificate.as_bytes(), public)
    }
}

/// Time for which a certificate is valid: from the day before `from`, for machines whose clock is
/// behind.
#[derive(Debug, Clone, Copy)]
pub struct Validity {
    /// Time of the issue.
    pub from: Timestamp,
    /// Number of days.
    pub days: u32,
}

impl Validity {
    fn set(self, params: &mut CertificateParams) -> io::Result<()> {
        params.not_before = midnight(self.from, -1)?;
        params.not_after = midnight(self.from, i64::from(self.days) + 1)?;
        Ok(())
    }
}

/// Returns the begin of the day that is `days` after another one, in UTC.
fn midnight(from: Timestamp, days: i64) -> io::Result<time::OffsetDateTime> {
    let seconds = i64::try_from(from.as_secs()).unwrap_or(i64::MAX);
    let moment = seconds.saturating_add(days.saturating_mul(DAY_SECS));
    let date =
        Moment::from_second(moment).map_err(invalid)?.to_zoned_datetime(TimeZone::UTC).date();
    let number = |number: i8| u8::try_from(number).map_err(invalid);
    Ok(date_time_ymd(date.year().into(), number(date.month())?, number(date.day())?))
}

/// Holder of a certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    /// Common name. The store can take it for the name of a user.
    pub name: String,
    /// Hostnames and addresses of a server; empty for a client.
    pub hosts: Vec<String>,
}

impl Subject {
    fn params(&self, validity: Validity) -> io::Result<CertificateParams> {
        let mut params = CertificateParams::new(self.hosts.clone()).map_err(invalid)?;
        validity.set(&mut params)?;
        params.distinguished_name.push(DnType::CommonName, self.name.as_str());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !self.hosts.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        Ok(params)
    }
}

/// Makes a certificate that vouches for itself.
pub fn self_signed(subject: &Subject, validity: Validity) -> io::Result<Issued> {
    let key = Key::new()?;
    let certificate = subject.params(validity)?.self_signed(&key).map_err(invalid)?;
    Ok(Issued { certificate: certificate.pem(), key: key.pem()? })
}

/// Makes a key for a client with a role. Its certificate stands in until a CA has [certified](Authority::certify)
/// the key.
pub fn uncertified(name: &str, role: Role) -> io::Result<Issued> {
    let key = Key::new()?;
    let mut params = Subject { name: name.to_owned(), hosts: Vec::new() }.params(FOR_EVER)?;
    params.distinguished_name.push(DnType::OrganizationName, role.organization());
    let certificate = params.self_signed(&key).map_err(invalid)?;
    Ok(Issued { certificate: certificate.pem(), key: key.pem()? })
}

/// Public key of somebody else, on P-256.
struct ForeignKey(Vec<u8>);

impl PublicKeyData for ForeignKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

/// Private key that signs certificates.
pub(super) enum Key {
    Random(KeyPair),
    Derived(DerivedKey),
}

impl Key {
    /// Makes a key on P-256. rcgen's default, P-384, makes each handshake several times slower.
    pub(super) fn new() -> io::Result<Self> {
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map(Self::Random).map_err(invalid)
    }

    fn pem(&self) -> io::Result<String> {
        match self {
            Self::Random(key) => Ok(key.serialize_pem()),
            Self::Derived(key) => key.pem(),
        }
    }
}

impl PublicKeyData for Key {
    fn der_bytes(&self) -> &[u8] {
        match self {
            Self::Random(key) => key.der_bytes(),
            Self::Derived(key) => key.der_bytes(),
        }
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        match self {
            Self::Random(key) => key.algorithm(),
            Self::Derived(key) => key.algorithm(),
        }
    }
}

impl SigningKey for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        match self {
            Self::Random(key) => key.sign(message),
            Self::Derived(key) => key.sign(message),
        }
    }
}

fn authority_params(name: &str, validity: Validity) -> io::Result<CertificateParams> {
    let mut params = CertificateParams::default();
    validity.set(&mut params)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// A CA, which issues certificates.
pub struct Authority(Issuer<'static, Key>);

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Authority")
    }
}

impl Authority {
    /// Makes a CA. Returns its own certificate too.
    pub fn new(name: &str, validity: Validity) -> io::Result<(Self, Issued)> {
        Self::with_key(Key::new()?, name, validity)
    }

    pub(super) fn with_key(key: Key, name: &str, validity: Validity) -> io::Result<(Self, Issued)> {
        let params = authority_params(name, validity)?;
        let certificate = params.self_signed(&key).map_err(invalid)?;
        let issued = Issued { certificate: certificate.pem(), key: key.pem()? };
        Ok((Self(Issuer::new(params, key)), issued))
    }

    /// Reads a CA from its certificate and key.
    pub fn load(own: &Issued) -> io::Result<Self> {
        let key = Key::Random(KeyPair::from_pem(&own.key).map_err(invalid)?);
        Ok(Self(Issuer::from_ca_cert_pem(&own.certificate, key).map_err(invalid)?))
    }

    /// Returns a new certificate for a CA that was made with this name. The key stays, so
    /// both certificates vouch for all that it has signed and will sign.
    pub fn renewed(&self, name: &str, validity: Validity) -> io::Result<String> {
        let mut params = authority_params(name, validity)?;
        // The default follows from the key, and would be that of the first certificate.
        params.serial_number = Some(validity.from.as_nanos().into());
        Ok(params.self_signed(self.0.key()).map_err(invalid)?.pem())
    }

    /// Returns a revocation list with these serial numbers.
    pub fn revoke(&self, serials: &BTreeSet<Vec<u8>>, now: Timestamp) -> io::Result<String> {
        let today = midnight(now, 0)?;
        let revoked = serials.iter().map(|serial| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: today,
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: today,
            next_update: midnight(now, LIST_DAYS)?,
            crl_number: SerialNumber::from(now.as_secs()),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.0).and_then(|list| list.pem()).map_err(invalid)
    }

    /// Issues a certificate with a new key.
    pub fn issue(&self, subject: &Subject, validity: Validity) -> io::Result<Issued> {
        self.issue_for(&Key::new()?, subject, None, validity)
    }

    /// Returns a certificate with a role for a public key, as [`Holder`](super::Holder) spells it. It never expires,
    /// so no clock and no long absence locks its holder out.
    pub fn certify(&self, public_key: &str, name: &str, role: Role) -> io::Result<String> {
        self.certify_until(public_key, name, role, None)
    }

    /// Like [`Self::certify`], but the certificate may end with the day of a Unix time, in UTC.
    pub fn certify_until(
        &self,
        public_key: &str,
        name: &str,
        role: Role,
        end: Option<u64>,
    ) -> io::Result<String> {
        // The validity begins with the second day of 1970.
        let day = |end: u64| (end / DAY_SECS.unsigned_abs()).saturating_sub(1).try_into().ok();
        let days = end.and_then(day).map_or(FOR_EVER.days, |days: u32| days.min(FOR_EVER.days));

        let subject = Subject { name: name.to_owned(), hosts: Vec::new() };
        let validity = Validity { days, ..FOR_EVER };
        self.certify_in(Some(&role.organization()), public_key, &subject, validity)
    }

    /// Returns a certificate for a public key, whose holder may belong to an organization.
    pub fn certify_in(
        &self,
        organization: Option<&str>,
        public_key: &str,
        subject: &Subject,
        validity: Validity,
    ) -> io::Result<String> {
        let is_key = |bytes: &Vec<u8>| {
            // The uncompressed form is the only one that TLS takes.
            bytes.first() == Some(&4)
                && hex::encode(bytes) == public_key
                && p256::PublicKey::from_sec1_bytes(bytes).is_ok()
        };
        let key = hex::decode(public_key).ok().filter(is_key);
        let key = ForeignKey(key.ok_or_else(|| invalid("the public key is not one of P-256"))?);
        self.sign(&key, subject, organization, validity)
    }

    pub(super) fn issue_for(
        &self,
        key: &Key,
        subject: &Subject,
        organization: Option<&str>,
        validity: Validity,
    ) -> io::Result<Issued> {
        Ok(Issued {
            certificate: self.sign(key, subject, organization, validity)?,
            key: key.pem()?,
        })
    }

    fn sign(
        &self,
        key: &impl PublicKeyData,
        subject: &Subject,
        organization: Option<&str>,
        validity: Validity,
    ) -> io::Result<String> {
        let mut params = subject.params(validity)?;
        if let Some(organization) = organization {
            params.distinguished_name.push(DnType::OrganizationName, organization);
        }
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.0).map_err(invalid)?.pem())
    }
}
