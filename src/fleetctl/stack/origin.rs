//! Finds where the files of a deploy come from: their Git remote and commit, or else their directory.

use std::path::Path;
use std::time::Duration;

use base::host::{Host as _, Linux, Program};
use fleet_api::wire::events::printable;
use fleet_api::wire::stack_record::Origin;
use stacks::compose::Request;

const GIT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn of(request: &Request) -> Option<Origin> {
    let directory = Path::new(request.paths.first()?).parent()?.canonicalize().ok()?;
    let Some(root) = directory.ancestors().find(|above| above.join(".git").exists()) else {
        return Some(Origin {
            place: printable(&directory.to_string_lossy()),
            commit: String::new(),
        });
    };

    let git = async |words: &[&str]| {
        // In the container of a CI job, the checkout often belongs to another user. These commands run no hook.
        let program = Program::new("git", GIT_TIMEOUT).args(["-c", "safe.directory=*", "-C"]);
        let ended = Linux::default().run(&program.arg(root).args(words)).await.ok()?;
        let text = String::from_utf8_lossy(&ended.output).trim().to_owned();
        (ended.code == Some(0)).then_some(text)
    };
    let (remote, commit) = tokio::join!(
        git(&["config", "--get", "remote.origin.url"]),
        git(&["rev-parse", "--verify", "--quiet", "HEAD"]),
    );

    let repository =
        remote.map_or_else(|| root.to_string_lossy().into_owned(), |url| repository(&url));
    let inside = directory.strip_prefix(root).ok()?.to_string_lossy();
    let place = printable(format!("{repository}/{inside}").trim_end_matches('/'));
    Some(Origin { place, commit: commit.unwrap_or_default() })
}

/// Returns the host and the path of a remote. They are the same for ssh and HTTPS, and have no password.
fn repository(url: &str) -> String {
    let (host, path) = match url.split_once("://") {
        Some((_, rest)) => rest.split_once('/').unwrap_or((rest, "")),
        None => url.split_once(':').unwrap_or(("", url)),
    };
    let host = host.rsplit('@').next().unwrap_or_default();
    let host = host.split(':').next().unwrap_or_default();
    format!("{host}/{}", path.trim_matches('/').trim_suffix(".git")).to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_a_remote_are_one_and_have_no_password() {
        for url in [
            "git@git.example:Team/shop.git",
            "ssh://git@git.example:2222/team/shop.git",
            "https://ci-token:p@ss@git.example/team/shop/",
            "https://git.example/team/shop",
        ] {
            assert_eq!(repository(url), "git.example/team/shop", "{url}");
        }
    }
}
