//! Login messages (`pam_motd(8)`), and the config errors in them for `corebox status`.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::durable_file::{Attributes, replace};
use crate::file_error::{FileError, failed};

/// Directory with one file for each message. A login shows them in the order of their names.
pub const DIRECTORY: &str = "/run/motd.d";

/// Directory with a JSON list of errors for each message that has some, under the same name.
const ERRORS: &str = "run/corebox-config-errors";

/// Files of one login message.
#[derive(Debug)]
pub struct LoginMessage {
    text: PathBuf,
    errors: PathBuf,
}

impl LoginMessage {
    /// Names a message of the machine whose root directory is `root`.
    pub fn new(root: &Path, name: &str) -> Self {
        let text = root.join(DIRECTORY.trim_start_matches('/')).join(name);
        Self { text, errors: root.join(ERRORS).join(name) }
    }

    /// Replaces the message, or removes it if there are no lines.
    pub fn set(&self, lines: &[String]) -> Result<(), FileError> {
        write(&self.text, (!lines.is_empty()).then(|| format!("\n{}\n", lines.join("\n"))))
    }

    /// The same for a message about the machine's config, with its [`config_errors`].
    pub fn set_for_config(&self, lines: &[String], errors: &[String]) -> Result<(), FileError> {
        self.set(lines)?;
        write(&self.errors, (!errors.is_empty()).then(|| serde_json::json!(errors).to_string()))
    }
}

/// Returns the errors of the machine's config by the paths of their messages. Removing a message dismisses its errors.
pub fn config_errors(root: &Path) -> BTreeMap<PathBuf, Vec<String>> {
    let read = |path: PathBuf| {
        let message = LoginMessage::new(root, path.file_name()?.to_str()?).text;
        let errors = std::fs::read(&path).ok().and_then(|json| serde_json::from_slice(&json).ok());
        let errors = errors.unwrap_or_else(|| vec![format!("cannot read `{}`", path.display())]);
        message.exists().then_some((message, errors))
    };
    crate::directory::list(&root.join(ERRORS))
        .unwrap_or_default()
        .into_iter()
        .filter_map(read)
        .collect()
}

/// Replaces or removes a file.
fn write(path: &Path, text: Option<String>) -> Result<(), FileError> {
    let Some(text) = text else {
        return match std::fs::remove_file(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(failed("remove", path)),
        };
    };
    replace(path, text.as_bytes(), Attributes::default())
        .map_err(|error| failed("write", path)(error.source))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_starts_with_an_empty_line() {
        let root = tempfile::tempdir().unwrap();
        LoginMessage::new(root.path(), "10-a").set(&["one".into(), "two".into()]).unwrap();
        let text = std::fs::read_to_string(root.path().join("run/motd.d/10-a")).unwrap();
        assert_eq!(text, "\none\ntwo\n");
    }

    #[test]
    fn config_errors_do_not_depend_on_the_wording() {
        let root = tempfile::tempdir().unwrap();
        let message = LoginMessage::new(root.path(), "10-a");
        let errors = vec!["warning: a failure:".to_owned()];

        message.set_for_config(&errors, &errors).unwrap();
        assert_eq!(config_errors(root.path()), [(message.text.clone(), errors)].into());

        std::fs::write(&message.errors, "{").unwrap();
        assert!(config_errors(root.path())[&message.text][0].starts_with("cannot read "));

        message.set_for_config(&["error: a remark".into()], &[]).unwrap();
        assert_eq!(config_errors(root.path()), BTreeMap::new());
    }

    #[test]
    fn empty_message_has_no_file() {
        let root = tempfile::tempdir().unwrap();
        let message = LoginMessage::new(root.path(), "10-a");
        message.set(&[]).unwrap();
        message.set(&["one".into()]).unwrap();
        message.set(&[]).unwrap();
        assert!(!message.text.exists());
    }
}
