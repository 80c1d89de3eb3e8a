//! Certificates, keys and revocation lists in PEM files.

use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
};
use tokio_rustls::rustls::sign::CertifiedKey;

use crate::net::tls::algorithms::signing_key;
use crate::net::tls::invalid;
use crate::net::tls::refusal::{SHORT_KEY, has_short_key};
use crate::net::tls::stand_in::readable;

/// Largest file of certificates that is read: all CAs of a machine take a quarter of it.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Cause for a private key that cannot be loaded.
const OTHER_KEY: &str =
    "the key is damaged, or none of RSA with 2048 to 4096 bits, P-256, P-384, P-521 and Ed25519";

/// Files with a certificate chain and its private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPair {
    /// The certificate, followed by those of intermediate CAs.
    pub certificate: PathBuf,
    /// The private key. Of several keys, that of the certificate is used, so one file at a time can change.
    pub key: PathBuf,
}

/// Identity of a file's content: it changes when the file is written or replaced.
pub(super) type Stamp = Option<(u64, u64, i64, i64)>;

/// Returns the stamps of files. A file that is missing has none.
pub(super) fn stamps(paths: &[&Path]) -> Vec<Stamp> {
    let stamp = |path| {
        let of = std::fs::metadata(path).ok()?;
        Some((of.ino(), of.size(), of.ctime(), of.ctime_nsec()))
    };
    paths.iter().copied().map(stamp).collect()
}

/// Reads a file with keys or certificates, of at most 1 MiB.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let named = |error: io::Error| {
        io::Error::new(error.kind(), format!("cannot read `{}`: {error}", path.display()))
    };
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).map_err(named)?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(named)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(invalid(format!("`{}` has more than 1 MiB", path.display())));
    }
    Ok(bytes)
}

/// Reads the certificates of a file; there is at least one.
pub(super) fn certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let bytes = read(path)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(invalid(format!("`{}` has no PEM certificate", path.display()))),
        Err(error) => Err(invalid(format!("`{}` is damaged: {error}", path.display()))),
    }
}

impl KeyPair {
    /// Reads the files, and checks that the key belongs to the certificate.
    pub(super) fn load(&self) -> io::Result<Arc<CertifiedKey>> {
        let chain = certificates(&self.certificate)?;
        let text = read(&self.key)?;
        let unusable = |why: &str| {
            let (certificate, key) = (self.certificate.display(), self.key.display());
            invalid(format!("cannot use `{certificate}` with `{key}`: {why}"))
        };
        let keys = PrivateKeyDer::pem_slice_iter(&text).map_while(Result::ok);
        let found = keys.map(|key| certify(chain.clone(), &key)).min_by_key(Result::is_err);
        let found = found
            .ok_or_else(|| invalid(format!("`{}` has no PEM private key", self.key.display())))?;
        found.map_err(unusable)
    }
}

/// Reads a certificate chain and its private key from texts in PEM.
pub fn certified_key(certificates: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>, &'static str> {
    let [certificates, key] = [certificates, key].map(in_lines);
    let chain: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(certificates.as_bytes()).collect();
    let chain = chain.ok().filter(|it| !it.is_empty()).ok_or("there is no PEM certificate")?;
    let parsed = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| {
        if key.contains("ENCRYPTED") {
            "the private key is encrypted; `openssl pkey` decrypts it"
        } else {
            "there is no PEM private key"
        }
    });
    certify(chain, &parsed?)
}

/// Mends PEM from an editor, or from `cat` of files without a last line break. The parser would skip those sections.
fn in_lines(pem: &[u8]) -> String {
    String::from_utf8_lossy(pem).replace("-----BEGIN ", "\n-----BEGIN ")
}

/// Checks that the key belongs to the first certificate.
fn certify(
    chain: Vec<CertificateDer<'static>>,
    key: &PrivateKeyDer<'_>,
) -> Result<Arc<CertifiedKey>, &'static str> {
    let own = readable(&chain[0]);
    if has_short_key(&own) {
        return Err(SHORT_KEY);
    }
    let key = signing_key(key).ok_or(OTHER_KEY)?;
    let parsed = webpki::EndEntityCert::try_from(&own)
        .map_err(|_| "the certificate is damaged, or has an unknown critical extension")?;
    if key.public_key() != Some(parsed.subject_public_key_info()) {
        return Err("the key belongs to another certificate");
    }
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

/// Reads the revocation lists of a file, in PEM, or one in DER.
pub(super) fn revocation_lists(
    path: &Path,
) -> io::Result<Vec<CertificateRevocationListDer<'static>>> {
    let bytes = read(path)?;
    let found: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&bytes).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        // The verifier refuses what is not a list.
        Ok(_) => Ok(vec![bytes.into()]),
        Err(error) => Err(invalid(format!("`{}` is damaged: {error}", path.display()))),
    }
}
