//! Reads certificates and revocation lists, to check, renew and extend them.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::pem::parse_x509_pem;
use x509_parser::prelude::{ASN1Time, CertificateRevocationList, FromDer as _, X509Certificate};

use crate::clock::Timestamp;
use crate::net::tls::files::certificates;
use crate::net::tls::{Role, Subject, invalid};
use crate::sha256::Sha256;

/// Time before the end of a certificate at which it is renewed.
const RENEWED_BEFORE: Duration = Duration::from_hours(30 * 24);

/// Content of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// Name and hosts.
    pub subject: Subject,
    /// Role, if its organization names one.
    pub role: Option<Role>,
    /// Public key in hexadecimal digits.
    pub public_key: String,
    /// Identifier of the key that has signed it; empty if it names none.
    pub issuer: Vec<u8>,
    pub serial: Vec<u8>,
    /// Begin of its validity.
    pub valid_from: Timestamp,
    /// End of its validity.
    pub valid_until: Timestamp,
}

fn address(bytes: &[u8]) -> Option<String> {
    if let Ok(octets) = <[u8; 4]>::try_from(bytes) {
        return Some(IpAddr::from(octets).to_string());
    }
    <[u8; 16]>::try_from(bytes).ok().map(|octets| IpAddr::from(octets).to_string())
}

impl Holder {
    /// Returns `true` if it is time for the next certificate.
    pub fn ends_soon(&self, now: Timestamp) -> bool {
        self.valid_until <= now.plus(RENEWED_BEFORE)
    }

    /// Reads the first certificate of a file.
    pub fn read(path: &Path) -> io::Result<Self> {
        let holder = certificates(path)?.first().and_then(|own| Self::of(own));
        holder.ok_or_else(|| invalid(format!("`{}` is damaged", path.display())))
    }

    /// Reads the first certificate of a text in PEM.
    pub fn parse(text: &str) -> io::Result<Self> {
        let (_, pem) = parse_x509_pem(text.as_bytes()).map_err(invalid)?;
        Self::of(&pem.contents).ok_or_else(|| invalid("the certificate is damaged"))
    }

    /// Returns the hash of the public key, in hexadecimal digits. It identifies a CA.
    pub fn fingerprint(&self) -> String {
        hex::encode(Sha256::digest(&self.public_key))
    }

    /// Reads a certificate in DER.
    pub fn of(certificate: &[u8]) -> Option<Self> {
        let (_, own) = X509Certificate::from_der(certificate).ok()?;
        let name = own.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let names = own.subject_alternative_name().ok()?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let hosts = names.filter_map(|name| {
            if let GeneralName::IPAddress(bytes) = name {
                return address(bytes);
            }
            let GeneralName::DNSName(name) = name else { return None };
            Some((*name).to_owned())
        });
        let moment = |at: ASN1Time| Timestamp::from_secs(at.timestamp().try_into().unwrap_or(0));
        let issuer = own.iter_extensions().find_map(|extension| {
            let ParsedExtension::AuthorityKeyIdentifier(issuer) = extension.parsed_extension()
            else {
                return None;
            };
            Some(issuer.key_identifier.as_ref()?.0.to_vec())
        });
        let mut organizations = own.subject().iter_organization();
        Some(Self {
            role: organizations.find_map(|name| Role::of_organization(name.as_str().ok()?)),
            public_key: hex::encode(&own.public_key().subject_public_key.data),
            subject: Subject { name: name.unwrap_or_default().to_owned(), hosts: hosts.collect() },
            issuer: issuer.unwrap_or_default(),
            serial: own.raw_serial().to_vec(),
            valid_from: moment(own.validity().not_before),
            valid_until: moment(own.validity().not_after),
        })
    }
}

/// Returns the serial numbers in a revocation list in PEM.
pub fn revoked_serials(list: &str) -> io::Result<BTreeSet<Vec<u8>>> {
    let (_, pem) = parse_x509_pem(list.as_bytes()).map_err(invalid)?;
    let (_, parsed) = CertificateRevocationList::from_der(&pem.contents).map_err(invalid)?;
    Ok(parsed.iter_revoked_certificates().map(|revoked| revoked.raw_serial().to_vec()).collect())
}
