//! The user's `docker` or `podman`.

use std::fs::File;
use std::io;
use std::process::Stdio;

use tokio::process::{Child, Command};

use crate::compose::Build;
use crate::wire::built::{ALGORITHM, is_digest};
use base::exit::Hint;

/// Platform of all machines.
const PLATFORM: &str = "linux/amd64";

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
    #[error("the image is for {0}, and the machines are {PLATFORM}")]
    Platform(String),
}

impl Hint for BuildError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Failed(program, verb) if verb == "push" => {
                Some(format!("a private registry needs a login of {program} on this machine"))
            }
            Self::Platform(_) => Some(
                "remove `platform` from the service, and from each `FROM --platform`".to_owned(),
            ),
            Self::NoProgram | Self::Start(..) | Self::Failed(..) | Self::NoDigest(_) => None,
        }
    }
}

/// Image in the store of the program that has built it.
#[derive(Debug)]
pub(super) struct Built<'a> {
    program: &'static str,
    repository: &'a str,
    pub(super) id: String,
}

impl<'a> Built<'a> {
    pub(super) async fn make(
        Build { repository, arguments }: &'a Build,
    ) -> Result<Self, BuildError> {
        let build =
            ["build", "-t", repository].into_iter().chain(arguments.iter().map(String::as_str));
        let build: Vec<_> = build.collect();

        for program in ["docker", "podman"] {
            match run(program, &build, io::stderr().into()).await {
                Err(BuildError::Start(_, error)) if error.kind() == io::ErrorKind::NotFound => {
                    continue;
                }
                result => result?,
            };
            let inspect =
                ["image", "inspect", "--format", "{{.Id}} {{.Os}}/{{.Architecture}}", repository];
            let said = run(program, &inspect, Stdio::piped()).await?;
            return match said.trim().split_once(' ').unwrap_or_default() {
                (id, PLATFORM | "linux/386") => Ok(Self { program, repository, id: id.to_owned() }),
                (_, other) => Err(BuildError::Platform(other.to_owned())),
            };
        }
        Err(BuildError::NoProgram)
    }

    /// Pushes it to the registry in its name. Returns its digest.
    pub(super) async fn push(&self) -> Result<String, BuildError> {
        let Self { program, repository, .. } = self;
        let flags = if *program == "podman" { &["--digestfile", "/dev/stdout"][..] } else { &[] };
        let said =
            run(program, &[&["push"], flags, &[repository]].concat(), Stdio::piped()).await?;

        let digits = said.rsplit_once(ALGORITHM).and_then(|(_, rest)| rest.get(..64));
        digits.filter(|it| is_digest(it)).map(str::to_owned).ok_or(BuildError::NoDigest(program))
    }

    /// Returns its archive, and the program that writes that. Another build may have moved its tag.
    pub(super) fn save(&self) -> Result<(File, Child), BuildError> {
        let start = || {
            let mut child =
                command(self.program, &["save", &self.id]).stdout(Stdio::piped()).spawn()?;
            let archive = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?.into_owned_fd()?;
            Ok((archive.into(), child))
        };
        start().map_err(|error| BuildError::Start(self.program, error))
    }
}

#[expect(clippy::disallowed_methods, reason = "the user watches the program, and may interrupt it")]
fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    // With attestations, each build of the same image has another digest.
    command.args(arguments).env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1");
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

async fn run(
    program: &'static str,
    arguments: &[&str],
    output: Stdio,
) -> Result<String, BuildError> {
    let ended =
        async { command(program, arguments).stdout(output).spawn()?.wait_with_output().await };
    let ended = ended.await.map_err(|error| BuildError::Start(program, error))?;
    if !ended.status.success() {
        return Err(BuildError::Failed(program, arguments[0].to_owned()));
    }
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}
