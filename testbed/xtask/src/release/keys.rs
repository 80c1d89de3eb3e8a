//! Keys of a release: in files, or in the variables of a workflow.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::dist::is_private;
use crate::formats::failed;
use crate::run::{Failure, Invocation};

/// Variable with the private key, in PEM. No other program inherits it.
pub(crate) const KEY_VARIABLE: &str = "COREBOX_RELEASE_KEY";
/// Variables with public keys, in PEM, for `--trust` and `--former-key`.
pub(super) const SPARE_VARIABLE: &str = "COREBOX_SPARE_KEY";
pub(super) const FORMER_VARIABLE: &str = "COREBOX_FORMER_KEY";

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.trim().is_empty())
}

/// Writes the public key of a variable into a directory, and returns its path.
pub(super) fn of_variable(name: &str, folder: &Path) -> Result<Option<PathBuf>, Failure> {
    let path = folder.join(name);
    let write = |text| fs::write(&path, text).map(|()| path.clone()).map_err(failed(&path));
    variable(name).map(write).transpose()
}

/// File with the private key.
#[derive(Debug)]
pub(super) struct PrivateKey {
    pub(super) path: PathBuf,
    is_temporary: bool,
}

impl PrivateKey {
    /// Takes the given file, or else the variable.
    pub(super) fn open(given: Option<&Path>) -> Result<Self, Failure> {
        let key = match (given, variable(KEY_VARIABLE)) {
            (Some(path), _) => Self { path: path.to_owned(), is_temporary: false },
            (None, Some(pem)) => {
                let path = PathBuf::from(format!("/dev/shm/corebox-key-{}", std::process::id()));
                let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
                let mut file = file.map_err(failed(&path))?;
                let key = Self { path, is_temporary: true };
                writeln!(file, "{pem}").map_err(failed(&key.path))?;
                key
            }
            (None, None) => {
                let text = format!("give the private key with `--key`, or in {KEY_VARIABLE}");
                return Err(Failure::Usage(text));
            }
        };

        if !is_private(&key.path) {
            return Err(Failure::Usage("the key is not a private one in PEM".to_owned()));
        }
        Ok(key)
    }

    /// Writes its public half. OpenSSL does it, since nothing is compiled yet.
    pub(super) fn write_public(&self, to: &Path) -> Result<(), Failure> {
        Invocation::line("openssl pkey -pubout -in").args([&self.path, Path::new("-out"), to]).run()
    }
}

impl Drop for PrivateKey {
    fn drop(&mut self) {
        if self.is_temporary {
            fs::remove_file(&self.path).ok();
        }
    }
}
