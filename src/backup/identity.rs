//! This machine's certificate and key in one file, as restic takes them.

use std::path::{Path, PathBuf};

use crate::RUN;
use crate::error::{Result, refused};
use crate::store::tls_file;
use base::durable_file::{self, Attributes};
use base::file_error::failed;
use base::net::tls::certified_key;

const SECTION_START: &str = "-----BEGIN ";

/// Brings the file up to date, since both change in a rotation. Returns its path.
pub(crate) fn refresh() -> Result<PathBuf> {
    let read = |name| {
        let path = PathBuf::from(tls_file(name));
        std::fs::read_to_string(&path).map_err(failed("read", &path))
    };
    let Some(both) = join(&read("client.pem")?, &read("client-key.pem")?) else {
        return refused("`client-key.pem` has no key for the certificate in `client.pem`");
    };

    let path = Path::new(RUN).join("client.pem");
    if !std::fs::read_to_string(&path).is_ok_and(|present| present == both) {
        durable_file::replace(&path, both.as_bytes(), Attributes::mode(0o600))?;
    }
    Ok(path)
}

/// Returns a chain with its own key. There are two keys during a rotation, and restic refuses a second one.
fn join(chain: &str, keys: &str) -> Option<String> {
    let mut keys = keys.split(SECTION_START).skip(1).map(|rest| format!("{SECTION_START}{rest}"));
    let own = keys.find(|key| certified_key(chain.as_bytes(), key.as_bytes()).is_ok())?;
    Some(format!("{chain}\n{own}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::net::tls::{Role, Secret};

    #[test]
    fn certificate_gets_only_its_own_key_in_each_step_of_a_rotation() {
        let [old, new] =
            ["old", "new"].map(|text| Secret::new(text).issue_role("a", Role::Worker).unwrap());

        for keys in [[&*old.key, &*new.key].concat(), [&*new.key, &*old.key].concat()] {
            for own in [&old, &new] {
                let expected = format!("{}\n{}", own.certificate, own.key);
                assert_eq!(join(&own.certificate, &keys), Some(expected));
            }
        }
        assert_eq!(join(&old.certificate, &new.key), None);
    }
}
