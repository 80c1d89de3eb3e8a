//! Builds an image with the user's `docker` or `podman`, and pushes it.

use std::io;
use std::process::Stdio;

use crate::compose::Build;
use base::exit::Hint;

const DIGEST_START: &str = "sha256:";
const DIGEST_DIGITS: usize = 64;

#[derive(Debug, thiserror::Error)]
pub(super) enum BuildError {
    #[error("`build` needs `docker` or `podman` on this machine")]
    NoProgram,
    #[error("cannot run `{0}`")]
    Start(&'static str, #[source] io::Error),
    #[error("`{0} {1}` has failed")]
    Failed(&'static str, String),
    #[error("`{0} push` has not named the digest of the image")]
    NoDigest(&'static str),
}

impl Hint for BuildError {
    fn hint(&self) -> Option<String> {
        let Self::Failed(program, verb) = self else { return None };
        (verb == "push")
            .then(|| format!("a private registry needs a login of {program} on this machine"))
    }
}

/// Returns the name of the pushed image, with its digest.
pub(super) async fn build_and_push(
    Build { repository, arguments }: &Build,
) -> Result<String, BuildError> {
    let build: Vec<_> = ["build", "-t", repository]
        .into_iter()
        .chain(arguments.iter().map(String::as_str))
        .collect();
    for (program, push) in
        [("docker", &["push"][..]), ("podman", &["push", "--digestfile", "/dev/stdout"])]
    {
        match run(program, &build, io::stderr().into()).await {
            Err(BuildError::Start(_, error)) if error.kind() == io::ErrorKind::NotFound => continue,
            result => result?,
        };
        let said = run(program, &[push, &[repository.as_str()]].concat(), Stdio::piped()).await?;
        let digest = digest_in(&said).ok_or(BuildError::NoDigest(program))?;
        return Ok(format!("{repository}@{DIGEST_START}{digest}"));
    }
    Err(BuildError::NoProgram)
}

#[expect(clippy::disallowed_methods, reason = "the user watches the program, and may interrupt it")]
async fn run(
    program: &'static str,
    arguments: &[&str],
    output: Stdio,
) -> Result<String, BuildError> {
    let mut command = tokio::process::Command::new(program);
    // With attestations, each build of the same image has another digest.
    command
        .args(arguments)
        .env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1")
        .stdin(Stdio::null())
        .stdout(output);
    let ended = async { command.spawn()?.wait_with_output().await };
    let ended = ended.await.map_err(|error| BuildError::Start(program, error))?;
    if !ended.status.success() {
        return Err(BuildError::Failed(program, arguments[0].to_owned()));
    }
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}

/// Returns the digits of the last digest in a text.
fn digest_in(text: &str) -> Option<&str> {
    let digits = text.rsplit_once(DIGEST_START)?.1.get(..DIGEST_DIGITS)?;
    digits.bytes().all(|digit| digit.is_ascii_hexdigit()).then_some(digits)
}
