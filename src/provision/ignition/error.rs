//! Reasons why a config is not applied.

use base::durable_file::WriteError;
use base::file_error::FileError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum IgnitionError {
    /// The config has mistakes; each has a line.
    #[error("{}", .0.join("\n"))]
    Invalid(Vec<String>),
    #[error("{0} is not supported yet")]
    Unsupported(String),
    /// The config does not fit this machine.
    #[error("{0}")]
    Refused(String),
    #[error("`{name}` failed: {why}")]
    Program { name: String, why: String },
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Write(#[from] WriteError),
    /// An entry of the config has failed.
    #[error("{entry}")]
    At { entry: String, source: Box<Self> },
}

/// Returns the error of a config that does not fit this machine.
pub(super) fn refuse<T>(why: impl Into<String>) -> Result<T, IgnitionError> {
    Err(IgnitionError::Refused(why.into()))
}

/// Returns a function that adds the entry of the config to an error, such as "file `/a`".
pub(super) fn at(kind: &str, name: &str) -> impl FnOnce(IgnitionError) -> IgnitionError {
    move |source| IgnitionError::At { entry: format!("{kind} `{name}`"), source: source.into() }
}
