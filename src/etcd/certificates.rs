//! `corebox certs`: a directory with a CA and the certificates that it has issued.
//!
//! ```text
//!  ca.pem, ca-key.pem          the CA; its key signs, so it stays where it was made
//!  NAME.pem, NAME-key.pem      a server or a client
//!  revoked.pem                 certificates that servers refuse, if there are any
//!  issued/                     a copy of each certificate, so that all of a name can be revoked;
//!                              `ca.pem` is there if the copies began with the CA
//! ```

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::clock::Timestamp;
use base::durable_file::{self, Attributes, WriteError};
use base::exit::Hint;
use base::net::tls::{Authority, Holder, Issued, KeyPair, Subject, Validity, revoked_serials};

/// Days for which a CA is valid: ten years.
const AUTHORITY_DAYS: u32 = 3_650;
/// Time before its end at which a CA is renewed: it must reach every client by then.
const AUTHORITY_RENEWED_BEFORE: Duration = Duration::from_hours(365 * 24);
/// Prefix of the common name of a CA that was made here.
const OWN_AUTHORITY: &str = "CoreBox authority, ";
/// Name of the CA's files.
const AUTHORITY: &str = "ca";
/// File with the revoked certificates.
const REVOKED: &str = "revoked.pem";
/// Directory with the copies.
const ISSUED: &str = "issued";

/// A certificate cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum CertificatesError {
    #[error("cannot read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// A file cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("`{name}` cannot be the name of a certificate")]
    Name { name: String },
    #[error("`{name}` has no certificate in `{}`", folder.display())]
    Unknown { name: String, folder: PathBuf },
    /// The CA is to be renewed, but was not made here.
    #[error("another program has made the CA")]
    ForeignAuthority,
    #[error("cannot make a certificate for `{name}`")]
    Issue {
        /// Name of the holder.
        name: String,
        source: io::Error,
    },
}

impl Hint for CertificatesError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Name { .. } => {
                Some("use letters, digits, hyphens, underscores, dots and `@`".to_owned())
            }
            Self::ForeignAuthority => Some("renew it with that program".to_owned()),
            Self::Read { .. } | Self::Write(_) | Self::Unknown { .. } | Self::Issue { .. } => None,
        }
    }
}

/// Result of a request for a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewal {
    pub path: PathBuf,
    /// End of its validity.
    pub valid_until: Timestamp,
    /// `false` if it was still good.
    pub is_new: bool,
}

/// Result of a revocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revocation {
    /// File with the revoked certificates.
    pub list: PathBuf,
    /// Directory with the copies, if it may lack some: an earlier version kept none.
    pub incomplete: Option<PathBuf>,
}

/// A directory with certificates.
#[derive(Debug)]
pub struct CertificateFolder {
    folder: PathBuf,
    authority: Authority,
    now: Timestamp,
    days: u32,
}

impl CertificateFolder {
    /// Opens a directory, and makes its CA if it has none. New certificates are valid for `days`.
    pub fn open(folder: &Path, days: u32, now: Timestamp) -> Result<Self, CertificatesError> {
        let files = files(folder, AUTHORITY);
        let authority = if files.certificate.exists() || files.key.exists() {
            let own = Issued { certificate: read(&files.certificate)?, key: read(&files.key)? };
            Authority::load(&own).map_err(issue_error(AUTHORITY))?
        } else {
            // A list is found by the name of its CA, so the next one needs another name.
            let name = format!("{OWN_AUTHORITY}{}", now.rfc3339());
            let validity = Validity { from: now, days: AUTHORITY_DAYS };
            let (authority, own) =
                Authority::new(&name, validity).map_err(issue_error(AUTHORITY))?;
            write(&files, &own)?;
            publish(&first_copy(folder), &own.certificate)?;
            authority
        };
        Ok(Self { folder: folder.to_owned(), authority, now, days })
    }

    /// Renews the CA if it ends within a year, or if `force`. Its name and key stay, so all
    /// certificates stay valid, and machines may get the new file in any order.
    pub fn renew_authority(&self, force: bool) -> Result<Option<Renewal>, CertificatesError> {
        let path = files(&self.folder, AUTHORITY).certificate;
        let own = holder(&path)?;
        if !own.subject.name.starts_with(OWN_AUTHORITY) {
            return if force { Err(CertificatesError::ForeignAuthority) } else { Ok(None) };
        }
        if !force && own.valid_until > self.now.plus(AUTHORITY_RENEWED_BEFORE) {
            return Ok(None);
        }
        let validity = Validity { from: self.now, days: AUTHORITY_DAYS };
        let renewed = self.authority.renewed(&own.subject.name, validity);
        // Other CAs may follow it in the file.
        let before = read(&path)?;
        let others = before.split_once("-----END CERTIFICATE-----").unwrap_or_default().1;
        publish(&path, &(renewed.map_err(issue_error(AUTHORITY))? + others.trim_start()))?;
        Ok(Some(Renewal { valid_until: holder(&path)?.valid_until, path, is_new: true }))
    }

    /// Issues a certificate. One for the same hosts that is still valid for a month is kept, unless
    /// `force`.
    pub fn issue(&self, subject: &Subject, force: bool) -> Result<Renewal, CertificatesError> {
        check_name(&subject.name)?;
        let files = files(&self.folder, &subject.name);
        if let Ok(last) = Holder::read(&files.certificate) {
            self.keep_copy(&files.certificate, &last)?;
            let is_good =
                last.subject == *subject && !last.ends_soon(self.now) && files.key.exists();
            if is_good && !force && !self.revoked()?.contains(&last.serial) {
                let valid_until = last.valid_until;
                return Ok(Renewal { path: files.certificate, valid_until, is_new: false });
            }
        }
        let failed = issue_error(&subject.name);
        let issued = self.authority.issue(subject, Validity { from: self.now, days: self.days });
        write(&files, &issued.map_err(failed)?)?;
        let new = holder(&files.certificate)?;
        self.keep_copy(&files.certificate, &new)?;
        Ok(Renewal { path: files.certificate, valid_until: new.valid_until, is_new: true })
    }

    fn keep_copy(&self, path: &Path, holder: &Holder) -> Result<(), CertificatesError> {
        let name = path.file_stem().unwrap_or_default().display();
        let copy =
            self.folder.join(ISSUED).join(format!("{name}-{}.pem", hex::encode(&holder.serial)));
        if copy.exists() { Ok(()) } else { publish(&copy, &read(path)?) }
    }

    /// Returns the holders of the certificates in the directory that are not revoked, by name.
    pub fn holders(&self) -> Result<Vec<Subject>, CertificatesError> {
        let revoked = self.revoked()?;
        let mut holders = Vec::new();
        for path in files_in(&self.folder)? {
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let Some(name) = name.strip_suffix(".pem") else { continue };
            if name == AUTHORITY || !files(&self.folder, name).key.exists() {
                continue;
            }
            let holder = holder(&path)?;
            if !revoked.contains(&holder.serial) {
                holders.push(holder.subject);
            }
        }
        holders.sort();
        Ok(holders)
    }

    /// Revokes all certificates of a name: the current one, the copies, and any other in the directory.
    pub fn revoke(&self, name: &str) -> Result<Revocation, CertificatesError> {
        check_name(name)?;
        let (current, copies) = (files(&self.folder, name).certificate, self.folder.join(ISSUED));
        let mut found = Vec::new();
        for path in files_in(&self.folder)? {
            found.extend(Holder::read(&path).ok());
        }
        if copies.exists() {
            for path in files_in(&copies)? {
                if path.extension().is_some_and(|end| end == "pem") {
                    found.push(holder(&path)?);
                }
            }
        }
        found.retain(|holder| holder.subject.name == name);
        if current.exists() {
            found.push(holder(&current)?);
        }
        if found.is_empty() {
            let (name, folder) = (name.to_owned(), self.folder.clone());
            return Err(CertificatesError::Unknown { name, folder });
        }
        let mut serials = self.revoked()?;
        serials.extend(found.into_iter().map(|holder| holder.serial));
        let list = self.folder.join(REVOKED);
        publish(&list, &self.authority.revoke(&serials, self.now).map_err(issue_error(name))?)?;
        Ok(Revocation { list, incomplete: (!first_copy(&self.folder).exists()).then_some(copies) })
    }

    /// Returns the serial numbers of the revoked certificates.
    fn revoked(&self) -> Result<BTreeSet<Vec<u8>>, CertificatesError> {
        let path = self.folder.join(REVOKED);
        if !path.exists() {
            return Ok(BTreeSet::new());
        }
        revoked_serials(&read(&path)?).map_err(|source| CertificatesError::Read { path, source })
    }
}

/// Returns the copy of the CA's first certificate.
fn first_copy(folder: &Path) -> PathBuf {
    files(&folder.join(ISSUED), AUTHORITY).certificate
}

fn files_in(folder: &Path) -> Result<Vec<PathBuf>, CertificatesError> {
    let paths: io::Result<Vec<_>> = std::fs::read_dir(folder)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let paths =
        paths.map_err(|source| CertificatesError::Read { path: folder.to_owned(), source })?;
    Ok(paths.into_iter().filter(|path| path.is_file()).collect())
}

fn holder(path: &Path) -> Result<Holder, CertificatesError> {
    Holder::read(path).map_err(|source| CertificatesError::Read { path: path.to_owned(), source })
}

/// Writes a file that everybody may read.
fn publish(path: &Path, text: &str) -> Result<(), CertificatesError> {
    Ok(durable_file::replace(path, text.as_bytes(), Attributes::default())?)
}

fn files(folder: &Path, name: &str) -> KeyPair {
    KeyPair {
        certificate: folder.join(format!("{name}.pem")),
        key: folder.join(format!("{name}-key.pem")),
    }
}

fn check_name(name: &str) -> Result<(), CertificatesError> {
    let good = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    let usable = !name.is_empty() && !name.starts_with('.') && name.chars().all(good);
    let is_taken = name == AUTHORITY || REVOKED.strip_suffix(".pem") == Some(name);
    if usable && !is_taken && !name.ends_with("-key") {
        return Ok(());
    }
    Err(CertificatesError::Name { name: name.to_owned() })
}

fn read(path: &Path) -> Result<String, CertificatesError> {
    std::fs::read_to_string(path)
        .map_err(|source| CertificatesError::Read { path: path.to_owned(), source })
}

fn write(files: &KeyPair, issued: &Issued) -> Result<(), CertificatesError> {
    issued.write(files).map_err(CertificatesError::Write)
}

fn issue_error(name: &str) -> impl FnOnce(io::Error) -> CertificatesError + use<> {
    let name = name.to_owned();
    |source| CertificatesError::Issue { name, source }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const DAY: Duration = Duration::from_hours(24);
    const NOW: Timestamp = Timestamp::from_secs(1_800_000_000);

    fn subject(name: &str, hosts: &[&str]) -> Subject {
        Subject { name: name.to_owned(), hosts: hosts.iter().map(ToString::to_string).collect() }
    }

    #[test]
    fn certificate_is_renewed_a_month_before_its_end() {
        let folder = tempfile::tempdir().unwrap();
        let now = Timestamp::from_secs(1_800_000_000);
        let open = |now| CertificateFolder::open(folder.path(), 365, now).unwrap();
        let member = subject("core-1", &["core-1", "10.0.0.1"]);
        assert!(open(now).issue(&member, false).unwrap().is_new);
        assert!(!open(now.plus(300 * DAY)).issue(&member, false).unwrap().is_new);
        assert!(open(now.plus(300 * DAY)).issue(&member, true).unwrap().is_new);
        assert!(open(now.plus(650 * DAY)).issue(&member, false).unwrap().is_new);
        let moved = subject("core-1", &["core-1", "10.0.0.2"]);
        assert!(open(now.plus(650 * DAY)).issue(&moved, false).unwrap().is_new);
        open(now).issue(&subject("ann", &[]), false).unwrap();
        assert_eq!(open(now).holders().unwrap(), [subject("ann", &[]), moved]);
    }

    /// Issues a new certificate for a client, and returns its serial number.
    fn issued(certificates: &CertificateFolder, name: &str) -> Vec<u8> {
        holder(&certificates.issue(&subject(name, &[]), true).unwrap().path).unwrap().serial
    }

    #[test]
    fn all_certificates_of_a_name_are_revoked() {
        let folder = tempfile::tempdir().unwrap();
        let certificates = CertificateFolder::open(folder.path(), 365, NOW).unwrap();
        let mut serials: BTreeSet<_> = ["ann"; 3].map(|name| issued(&certificates, name)).into();
        let other = issued(&certificates, "ann-2");
        std::fs::remove_file(folder.path().join("ann.pem")).unwrap();
        assert_eq!(certificates.revoke("ann").unwrap().incomplete, None);
        assert_eq!(certificates.revoked().unwrap(), serials);
        certificates.revoke("ann-2").unwrap();
        serials.insert(other);
        assert_eq!(certificates.revoked().unwrap(), serials);
        assert_matches!(certificates.revoke("an"), Err(CertificatesError::Unknown { .. }));
    }

    #[test]
    fn revoked_name_is_renewed_only_on_request() {
        let folder = tempfile::tempdir().unwrap();
        let certificates = CertificateFolder::open(folder.path(), 365, NOW).unwrap();
        issued(&certificates, "ann");
        certificates.revoke("ann").unwrap();
        assert_eq!(certificates.holders().unwrap(), []);
        assert!(certificates.issue(&subject("ann", &[]), false).unwrap().is_new);
        assert_eq!(certificates.holders().unwrap(), [subject("ann", &[])]);
    }

    #[test]
    fn folder_without_copies_revokes_what_it_has_and_says_so() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name| folder.path().join(name);
        let certificates = CertificateFolder::open(folder.path(), 365, NOW).unwrap();
        let saved = issued(&certificates, "ann");
        std::fs::copy(path("ann.pem"), path("ann.pem.bak")).unwrap();
        let last = issued(&certificates, "ann");
        base::file_tree::remove(&path(ISSUED)).unwrap();
        let new = issued(&certificates, "ann");
        assert_eq!(certificates.revoke("ann").unwrap().incomplete, Some(path(ISSUED)));
        assert_eq!(certificates.revoked().unwrap(), [saved, last, new].into());
    }

    #[test]
    fn own_authority_is_renewed_a_year_before_its_end() {
        let folder = tempfile::tempdir().unwrap();
        let renew = |days, force| {
            let certificates = CertificateFolder::open(folder.path(), 365, NOW.plus(days * DAY));
            certificates.unwrap().renew_authority(force)
        };
        assert_eq!((renew(0, false).unwrap(), renew(3_200, false).unwrap()), (None, None));
        assert!(renew(3_300, false).unwrap().unwrap().valid_until > NOW.plus(6_900 * DAY));
        assert_eq!(renew(3_301, false).unwrap(), None);
        assert!(renew(3_301, true).unwrap().is_some());
        let (_, foreign) = Authority::new("other", Validity { from: NOW, days: 1 }).unwrap();
        foreign.write(&files(folder.path(), AUTHORITY)).unwrap();
        assert_eq!(renew(0, false).unwrap(), None);
        assert_matches!(renew(0, true), Err(CertificatesError::ForeignAuthority));
    }

    #[test]
    fn names_stay_within_the_folder() {
        let folder = tempfile::tempdir().unwrap();
        let certificates =
            CertificateFolder::open(folder.path(), 1, Timestamp::from_secs(1_800_000_000)).unwrap();
        for name in ["", "ca", "revoked", "../a", "a/b", ".a", "a-key"] {
            let refused = certificates.issue(&subject(name, &[]), false).unwrap_err();
            assert_matches!(refused, CertificatesError::Name { .. }, "{name}");
        }
    }
}
