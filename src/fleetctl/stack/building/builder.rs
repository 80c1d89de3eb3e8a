//! The user's `docker` or `podman`.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::process::Stdio;

use tokio::process::{Child, Command};

use super::context::config_in;
use base::board::Board;
use base::exit::Hint;
use base::tasks::blocking;
use fleet_api::wire::built::{ALGORITHM, is_digest};
use stacks::compose::Build;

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
    #[error("{0} does not have the image that it has built")]
    NotLoaded(&'static str),
    #[error("the image is for {found}, and not for {wanted}")]
    Platform { found: String, wanted: String },
    #[error("it is for {0}, which no machine has")]
    NoMachine(Board),
    #[error("its directory has `{}`, whose secret could get into the image", .0.display())]
    Config(PathBuf),
}

impl Hint for BuildError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Failed(program, verb) if verb == "push" => {
                Some(format!("a private registry needs a login of {program} on this machine"))
            }
            Self::NotLoaded(_) => Some(
                "choose a builder that loads its result, as by `BUILDX_BUILDER=default`".to_owned(),
            ),
            Self::Platform { .. } => {
                Some("remove the platform from each `FROM` of its Dockerfile".to_owned())
            }
            Self::NoMachine(_) => Some("remove `platform` from the service".to_owned()),
            Self::Config(_) => Some(
                "move the cluster's directory elsewhere, or name it in `.dockerignore`".to_owned(),
            ),
            Self::NoProgram | Self::Start(..) | Self::Failed(..) | Self::NoDigest(_) => None,
        }
    }
}

/// Image in the store of the program that has built it.
#[derive(Debug, Clone)]
pub(super) struct Built<'a> {
    program: &'static str,
    repository: &'a str,
    pub(super) id: String,
}

impl<'a> Built<'a> {
    /// With `pulls`, the registries are asked for newer base images.
    pub(super) async fn make(
        program: &'static str,
        Build { repository, arguments, variables, .. }: &'a Build,
        platform: &str,
        pulls: bool,
    ) -> Result<Self, BuildError> {
        let searched = arguments.clone();
        if let Some(config) = blocking(move || config_in(program, &searched)).await {
            return Err(BuildError::Config(config));
        }

        // The usual tag may be that of an earlier build, or of one that runs at the same time.
        let own = format!("{repository}:build-{}", hex::encode(base::random::secret::<4>()));
        let words = ["build", "-t", repository, "-t", &own, "--platform", platform]
            .into_iter()
            .chain(pulls.then_some("--pull"));
        // Podman's default is the format of OCI, which has neither `HEALTHCHECK` nor `SHELL`.
        let format = if program == "podman" { &["--format", "docker"][..] } else { &[] };
        let words = words.chain(format.iter().copied());
        let words: Vec<_> = words.chain(arguments.iter().map(String::as_str)).collect();
        let mut build = command(program, &words);
        build.envs(variables.iter().map(|(name, value)| (name, OsStr::from_bytes(&value.0))));
        finish(program, "build", build.stdout(io::stderr())).await?;

        let inspect = ["image", "inspect", "--format", "{{.Id}} {{.Os}}/{{.Architecture}}", &own];
        let said = run(program, &inspect).await.or(Err(BuildError::NotLoaded(program)))?;
        run(program, &["rmi", &own]).await.ok();
        let (id, found) = said.trim().split_once(' ').unwrap_or_default();
        if Board::of_platform(found) != Board::of_platform(platform) {
            return Err(BuildError::Platform {
                found: found.to_owned(),
                wanted: platform.to_owned(),
            });
        }
        Ok(Self { program, repository, id: id.to_owned() })
    }

    /// Pushes it to the registry in its name. Returns its digest.
    pub(super) async fn push(&self) -> Result<String, BuildError> {
        let Self { program, repository, .. } = self;
        let flags = if *program == "podman" { &["--digestfile", "/dev/stdout"][..] } else { &[] };
        let said = run(program, &[&["push"], flags, &[repository]].concat()).await?;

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
    // A builder in a container would keep the result to itself.
    command.env("BUILDX_DEFAULT_LOAD", "1");
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// Returns the first program whose engine answers, or else the first that exists, which then tells what is wrong.
pub(super) async fn choose() -> Result<&'static str, BuildError> {
    let mut first = None;
    for program in ["docker", "podman"] {
        let mut version = command(program, &["version"]);
        match finish(program, "version", version.stdout(Stdio::piped()).stderr(Stdio::null())).await
        {
            // The package `podman-docker` gives Podman this name too, and it needs its own flags.
            Ok(said) if program == "docker" && is_podman(&said) => first = Some(program),
            Ok(_) => return Ok(program),
            Err(BuildError::Start(_, error)) if error.kind() == io::ErrorKind::NotFound => {}
            Err(_) => first = first.or(Some(program)),
        }
    }
    first.ok_or(BuildError::NoProgram)
}

/// Returns `true` if the output of `version` begins with Podman's client. Docker's client may have Podman as its server.
fn is_podman(version: &str) -> bool {
    version.lines().next().is_some_and(|client| client.contains("Podman"))
}

async fn run(program: &'static str, arguments: &[&str]) -> Result<String, BuildError> {
    finish(program, arguments[0], command(program, arguments).stdout(Stdio::piped())).await
}

async fn finish(
    program: &'static str,
    verb: &str,
    command: &mut Command,
) -> Result<String, BuildError> {
    let ended = async { command.spawn()?.wait_with_output().await };
    let ended = ended.await.map_err(|error| BuildError::Start(program, error))?;
    if !ended.status.success() {
        return Err(BuildError::Failed(program, verb.to_owned()));
    }
    Ok(String::from_utf8_lossy_owned(ended.stdout))
}
