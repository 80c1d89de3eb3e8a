//! `corebox certs`: a folder with an authority and the certificates that it has issued.
//!
//! ```text
//!  ca.pem, ca-key.pem          the authority; its key signs, so it stays where it was made
//!  NAME.pem, NAME-key.pem      a server or a client
//!  revoked.pem                 certificates that servers refuse, if there are any
//! ```

use std::io;
use std::path::{Path, PathBuf};

use base::clock::Timestamp;
use base::durable_file::{self, Attributes, WriteError};
use base::exit::Hint;
use base::net::tls::{Authority, Holder, Issued, KeyPair, Subject, Validity, revoked_serials};

/// Days for which an authority is valid: ten years.
const AUTHORITY_DAYS: u32 = 3_650;
/// Name of the authority's files.
const AUTHORITY: &str = "ca";
/// File with the revoked certificates.
const REVOKED: &str = "revoked.pem";

/// A certificate cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum CertificatesError {
    /// A file cannot be read.
    #[error("cannot read `{}`", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// A file cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// A name cannot be used for a file.
    #[error("`{name}` cannot be the name of a certificate")]
    Name {
        /// The name.
        name: String,
    },
    /// The certificate cannot be issued.
    #[error("cannot make a certificate for `{name}`")]
    Issue {
        /// Name of the holder.
        name: String,
        /// Cause.
        source: io::Error,
    },
}

impl Hint for CertificatesError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Name { .. } => {
                Some("use letters, digits, hyphens, underscores, dots and `@`".to_owned())
            }
            Self::Read { .. } | Self::Write(_) | Self::Issue { .. } => None,
        }
    }
}

/// Result of a request for a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewal {
    /// Its file.
    pub path: PathBuf,
    /// End of its validity.
    pub valid_until: Timestamp,
    /// `false` if it was still good.
    pub is_new: bool,
}

/// A folder with certificates.
#[derive(Debug)]
pub struct CertificateFolder {
    folder: PathBuf,
    authority: Authority,
    now: Timestamp,
    days: u32,
}

impl CertificateFolder {
    /// Opens a folder, and makes its authority if it has none. New certificates are valid for `days`.
    pub fn open(folder: &Path, days: u32, now: Timestamp) -> Result<Self, CertificatesError> {
        let files = files(folder, AUTHORITY);
        let authority = if files.certificate.exists() || files.key.exists() {
            let own = Issued { certificate: read(&files.certificate)?, key: read(&files.key)? };
            Authority::load(&own).map_err(issue_error(AUTHORITY))?
        } else {
            let name = format!("CoreBox authority, {}", &now.rfc3339()[..10]);
            let validity = Validity { from: now, days: AUTHORITY_DAYS };
            let (authority, own) =
                Authority::new(&name, validity).map_err(issue_error(AUTHORITY))?;
            write(&files, &own)?;
            authority
        };
        Ok(Self { folder: folder.to_owned(), authority, now, days })
    }

    /// Issues a certificate. One for the same hosts that is still valid for a month is kept, unless
    /// `force`.
    pub fn issue(&self, subject: &Subject, force: bool) -> Result<Renewal, CertificatesError> {
        check_name(&subject.name)?;
        let files = files(&self.folder, &subject.name);
        let holder = Holder::read(&files.certificate).ok().filter(|_| files.key.exists());
        let good =
            holder.filter(|holder| holder.subject == *subject && !holder.ends_soon(self.now));
        if let Some(holder) = good.filter(|_| !force) {
            let valid_until = holder.valid_until;
            return Ok(Renewal { path: files.certificate, valid_until, is_new: false });
        }
        let failed = issue_error(&subject.name);
        let issued = self.authority.issue(subject, Validity { from: self.now, days: self.days });
        write(&files, &issued.map_err(failed)?)?;
        let holder = Holder::read(&files.certificate).map_err(issue_error(&subject.name))?;
        Ok(Renewal { path: files.certificate, valid_until: holder.valid_until, is_new: true })
    }

    /// Returns the holders of all certificates in the folder, by name.
    pub fn holders(&self) -> Result<Vec<Subject>, CertificatesError> {
        let failed = |source| CertificatesError::Read { path: self.folder.clone(), source };
        let mut holders = Vec::new();
        for entry in std::fs::read_dir(&self.folder).map_err(failed)? {
            let path = entry.map_err(failed)?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let Some(name) = name.strip_suffix(".pem") else { continue };
            if name == AUTHORITY || !files(&self.folder, name).key.exists() {
                continue;
            }
            let holder = Holder::read(&path);
            let holder =
                holder.map_err(|source| CertificatesError::Read { path: path.clone(), source })?;
            holders.push(holder.subject);
        }
        holders.sort();
        Ok(holders)
    }

    /// Adds a certificate to the revoked ones. Returns the file that has them.
    pub fn revoke(&self, name: &str) -> Result<PathBuf, CertificatesError> {
        check_name(name)?;
        let path = files(&self.folder, name).certificate;
        let holder =
            Holder::read(&path).map_err(|source| CertificatesError::Read { path, source })?;
        let list = self.folder.join(REVOKED);
        let before = if list.exists() { Some(read(&list)?) } else { None };
        let before = before.as_deref().map(revoked_serials).transpose();
        let mut serials = before.map_err(issue_error(name))?.unwrap_or_default();
        serials.insert(holder.serial);
        let text = self.authority.revoke(&serials, self.now);
        let text = text.map_err(issue_error(name))?;
        durable_file::replace(&list, text.as_bytes(), Attributes::default())?;
        Ok(list)
    }
}

fn files(folder: &Path, name: &str) -> KeyPair {
    KeyPair {
        certificate: folder.join(format!("{name}.pem")),
        key: folder.join(format!("{name}-key.pem")),
    }
}

fn check_name(name: &str) -> Result<(), CertificatesError> {
    let good = |letter: char| letter.is_ascii_alphanumeric() || "-_.@".contains(letter);
    let usable = !name.is_empty() && !name.starts_with('.') && name.chars().all(good);
    if usable && name != AUTHORITY && !name.ends_with("-key") {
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
    use std::time::Duration;

    use super::*;

    const DAY: Duration = Duration::from_hours(24);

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

    #[test]
    fn names_stay_within_the_folder() {
        let folder = tempfile::tempdir().unwrap();
        let certificates =
            CertificateFolder::open(folder.path(), 1, Timestamp::from_secs(1_800_000_000)).unwrap();
        for name in ["", "ca", "../a", "a/b", ".a", "a-key"] {
            let refused = certificates.issue(&subject(name, &[]), false).unwrap_err();
            assert!(matches!(refused, CertificatesError::Name { .. }), "{name}");
        }
    }
}
