//! `corebox reset`: lets the next boot empty the file system ROOT.

use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, ArgMatches, Command};

use base::cli::BINARY;
use base::cli::consent::Consent;
use base::cli::output::Output;
use base::cli::runtime;
use base::durable_file::{self, Attributes};
use base::exit::{Exit, Hint as _, chain, with_hint};
use update::installer::CLOUD_CONFIG;

/// Name of the command.
pub(super) const NAME: &str = "reset";

/// File that asks `corebox-init` for a reset. It has the paths to keep, one on each line.
const REQUEST: &str = "/.corebox-reset";

/// Directory that only a machine of the image has.
const MACHINE: &str = "/run/corebox";

/// Directory with the keys of encrypted data disks.
const VOLUME_KEYS: &str = "/etc/luks";

pub(super) fn command() -> Command {
    let keep = Arg::new("keep")
        .long("keep")
        .value_name("PATH")
        .help("Keep this file or directory, such as `/etc/ssh`")
        .value_parser(clap::value_parser!(PathBuf))
        .action(ArgAction::Append);
    let cancel = Arg::new("cancel").long("cancel").help("Cancel the reset").conflicts_with("keep");
    Command::new(NAME)
        .about("Factory reset: delete all data, users and settings at the next boot")
        .arg(keep)
        .arg(cancel.action(ArgAction::SetTrue))
        .arg(Arg::new("yes").long("yes").help("Do not ask").action(ArgAction::SetTrue))
}

pub(super) fn run(matches: &ArgMatches, output: &mut Output) -> Exit {
    let kept: Vec<PathBuf> = matches.get_many("keep").unwrap_or_default().cloned().collect();
    let cancel = matches.get_flag("cancel");
    match act(&kept, cancel, Consent::yes(matches.get_flag("yes")), output) {
        Ok(text) => {
            output.line(text);
            Exit::Ok
        }
        Err(text) => {
            output.complain(format_args!("{BINARY}: {text}"));
            Exit::Failure
        }
    }
}

fn act(
    kept: &[PathBuf],
    cancel: bool,
    consent: Consent,
    output: &mut Output,
) -> Result<&'static str, String> {
    if !Path::new(MACHINE).exists() {
        return Err("this is not a CoreBox machine, so nothing is deleted".to_owned());
    }
    if cancel {
        std::fs::remove_file(REQUEST).map_err(|error| format!("there is no reset: {error}"))?;
        return Ok("nothing is deleted");
    }
    let text = request(kept)?;
    all_exist(kept)?;
    spares_keys(Path::new(VOLUME_KEYS), kept)?;

    let mut losses = vec![
        "the next boot deletes all data, users and settings that no `--keep` names".to_owned(),
    ];
    losses.extend(lost_config(&Path::new("/").join(CLOUD_CONFIG), kept));
    runtime::on_this_thread(consent.get(&losses, "Reset this machine?", output))
        .map_err(|refusal| with_hint(refusal.to_string(), refusal.hint().as_deref()))?;

    durable_file::replace(Path::new(REQUEST), text.as_bytes(), Attributes::mode(0o600))
        .map_err(|error| chain(&error))?;
    Ok("the next boot deletes everything else; `corebox reset --cancel` prevents it")
}

/// Refuses a path that does not exist. After a typing slip the reset would delete what was meant.
fn all_exist(kept: &[PathBuf]) -> Result<(), String> {
    kept.iter().try_for_each(|path| {
        let found = path.symlink_metadata().map(drop);
        found.map_err(|error| format!("cannot keep `{}`: {error}", path.display()))
    })
}

/// Refuses to delete the keys of other disks, which would be lost with them.
fn spares_keys(folder: &Path, kept: &[PathBuf]) -> Result<(), String> {
    let mut keys = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|key| key.path());
    match keys.find(|key| !kept.iter().any(|path| key.starts_with(path))) {
        None => Ok(()),
        Some(key) => Err(format!(
            "`{}` is the key of an encrypted volume; add `--keep {VOLUME_KEYS}`, or delete it first",
            key.display()
        )),
    }
}

/// Returns a warning if the reset deletes the installed cloud-config, without which nobody can log in.
fn lost_config(config: &Path, kept: &[PathBuf]) -> Option<String> {
    (config.exists() && !kept.iter().any(|path| config.starts_with(path))).then(|| {
        format!(
            "this deletes the cloud-config with your ssh keys; to keep it, repeat the command with `--keep {}`",
            config.display()
        )
    })
}

/// Returns the content of the request.
fn request(kept: &[PathBuf]) -> Result<String, String> {
    let mut text = String::new();
    for path in kept {
        let shown = path.display().to_string();
        let is_plain =
            path.is_absolute() && path.components().all(is_normal) && !shown.contains('\n');
        if !is_plain {
            return Err(format!("`{}` is not an absolute path", shown.escape_debug()));
        }
        text.push_str(&shown);
        text.push('\n');
    }
    Ok(text)
}

fn is_normal(component: std::path::Component<'_>) -> bool {
    use std::path::Component;
    matches!(component, Component::RootDir | Component::Normal(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_path_is_refused() {
        all_exist(&["/".into()]).unwrap();
        let refused = all_exist(&["/".into(), "/no/such".into()]).unwrap_err();
        assert!(refused.starts_with("cannot keep `/no/such`: "), "{refused}");
    }

    #[test]
    fn keys_of_volumes_must_be_kept() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
        assert!(
            spares_keys(folder, &["/etc/ssh".into()]).unwrap_err().contains("--keep /etc/luks")
        );
        spares_keys(folder, &[folder.to_owned()]).unwrap();
        spares_keys(&folder.join("absent"), &[]).unwrap();
    }

    #[test]
    fn loss_of_the_installed_config_is_announced() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR"));
        let config = directory.join("Cargo.toml");
        assert!(lost_config(&config, &["/etc/ssh".into()]).unwrap().ends_with("/Cargo.toml`"));
        assert_eq!(lost_config(&config, &[directory.to_owned()]), None);
        assert_eq!(lost_config(&directory.join("absent"), &[]), None);
    }

    #[test]
    fn kept_paths_are_absolute() {
        let request =
            |paths: &[&str]| request(&paths.iter().map(PathBuf::from).collect::<Vec<_>>());
        assert_eq!(
            request(&["/etc/ssh", "/var/lib/my data"]).unwrap(),
            "/etc/ssh\n/var/lib/my data\n"
        );
        assert_eq!(request(&[]).unwrap(), "");
        for bad in ["etc", "", "/etc/../usr", "/a\nb"] {
            request(&[bad]).unwrap_err();
        }
    }
}
