//! Finds a cluster's configs among the files of a build. `cluster new` writes them into the current directory, from which
//! `COPY . .` would put the secret into an image.

use std::fs;
use std::path::{Path, PathBuf};

use base::glob;
use fleet_api::wire::directory::has_secret;

/// Line of a `.dockerignore`.
#[derive(Debug)]
struct Rule {
    is_exception: bool,
    /// Patterns for the names of a path.
    parts: Vec<String>,
}

impl Rule {
    fn parse(line: &str) -> Option<Self> {
        let is_comment = line.starts_with('#');
        let line = line.trim();
        let parts = line.trim_prefix('!').trim().split('/').filter(|it| !["", "."].contains(it));
        let parts: Vec<_> = parts.map(str::to_owned).collect();
        (!is_comment && !parts.is_empty())
            .then(|| Self { is_exception: line.starts_with('!'), parts })
    }
}

/// Returns `true` if patterns match a path or a directory above it. `if_below` is the result for patterns that
/// go on below the path.
fn covers(parts: &[String], path: &[String], if_below: bool) -> bool {
    match (parts, path) {
        ([], _) => true,
        ([first, rest @ ..], _) if first == "**" => {
            (0..=path.len()).any(|skipped| covers(rest, &path[skipped..], if_below))
        }
        ([first, rest @ ..], [name, below @ ..]) => {
            glob::matches(first, name) && covers(rest, below, if_below)
        }
        (_, []) => if_below,
    }
}

/// Returns `true` if a build gets a file, or may get one below a directory. The last rule that applies decides.
fn is_included(rules: &[Rule], path: &[String], is_directory: bool) -> bool {
    let applies = |rule: &&Rule| covers(&rule.parts, path, is_directory && rule.is_exception);
    rules.iter().rfind(applies).is_none_or(|rule| rule.is_exception)
}

/// Returns the rules in the first of some files that exists.
fn rules(files: impl IntoIterator<Item = PathBuf>) -> Vec<Rule> {
    let text = files.into_iter().find_map(|file| read(&file)).unwrap_or_default();
    text.lines().filter_map(Rule::parse).collect()
}

fn read(file: &Path) -> Option<String> {
    base::text::decode(&base::net::tls::read_key_file(file).ok()?).ok()
}

/// Returns the path of a config that a build with these arguments would get. The last argument is its directory.
pub(super) fn config_in(program: &str, arguments: &[String]) -> Option<PathBuf> {
    let values = |wanted| {
        arguments.array_windows().filter(move |[flag, _]| flag == wanted).map(|[_, value]| value)
    };
    let top = Path::new(arguments.last()?);
    let dockerfile = values("-f").next().map_or_else(|| top.join("Dockerfile"), PathBuf::from);

    let is_podman = program == "podman";
    let endings = &[".containerignore", ".dockerignore"][usize::from(!is_podman)..];
    let own = endings.iter().map(|ending| format!("{}{ending}", dockerfile.display()).into());
    let of_top = rules(own.chain(endings.iter().map(|name| top.join(name))));

    config_below(top, &of_top).or_else(|| {
        let mut further =
            values("--build-context").filter_map(|it| Some(Path::new(it.split_once('=')?.1)));
        // Not each version of Podman reads the rules of a further directory.
        further.find_map(|top| {
            config_below(top, &rules((!is_podman).then(|| top.join(".dockerignore"))))
        })
    })
}

/// Looks only at the files that the build will read, and follows no link.
fn config_below(top: &Path, rules: &[Rule]) -> Option<PathBuf> {
    let mut open = vec![(top.to_owned(), Vec::new())];
    while let Some((directory, above)) = open.pop() {
        // A URL has no entries, and the build reports a directory that it cannot read.
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = || [&above[..], std::slice::from_ref(&name)].concat();
            let Ok(kind) = entry.file_type() else { continue };

            if kind.is_dir() && is_included(rules, &path(), true) {
                open.push((entry.path(), path()));
            } else if kind.is_file()
                && has_secret(&name, || read(&entry.path()))
                && is_included(rules, &path(), false)
            {
                return Some(entry.path());
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a directory with `ops/shop/member.yml`, and one file of rules.
    fn directory((name, rules): (&str, &str)) -> tempfile::TempDir {
        let top = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| fs::write(top.path().join(path), text).unwrap();
        fs::create_dir_all(top.path().join("ops/shop")).unwrap();
        write("ops/shop/member.yml", "#cloud-config\ncoreos:\n  tls-secret: a\n");
        write("member.yml", "name: Ada\n");
        write(name, rules);
        top
    }

    fn leaks(program: &str, rules: (&str, &str)) -> bool {
        config_in(program, &[directory(rules).path().display().to_string()]).is_some()
    }

    #[test]
    fn only_a_rule_that_docker_would_apply_hides_a_config() {
        for (rules, is_leaked) in [
            ("", true),
            ("shop", true),
            ("#ops", true),
            (".\n/", true),
            ("*.yml", true),
            ("ops\n!ops/shop/m*", true),
            ("*\n!**/*.yml", true),
            ("ops", false),
            ("\u{feff} /ops/shop/ \r\n", false),
            ("./ops/*/*.yml", false),
            ("**/shop", false),
            ("ops/**", false),
            ("*\n!src\n!ops/other", false),
            ("!ops\nops", false),
        ] {
            assert_eq!(leaks("docker", (".dockerignore", rules)), is_leaked, "{rules}");
        }
    }

    #[test]
    fn each_program_has_its_own_files_of_rules() {
        assert!(!leaks("docker", ("Dockerfile.dockerignore", "ops")));
        assert!(!leaks("podman", (".containerignore", "ops")));
        assert!(leaks("docker", (".containerignore", "ops")));
    }

    #[test]
    fn further_directory_has_only_its_own_rules() {
        let own = directory((".dockerignore", "ops"));
        for (program, rules, is_leaked) in
            [("docker", "", true), ("docker", "ops", false), ("podman", "ops", true)]
        {
            let further = directory((".dockerignore", rules));
            let named = format!("lib={}", further.path().display());
            let arguments = ["--build-context".to_owned(), named, own.path().display().to_string()];
            assert_eq!(config_in(program, &arguments).is_some(), is_leaked, "{program} {rules}");
        }
    }
}
