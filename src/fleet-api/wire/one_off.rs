//! The unit of a one-off command: that of a service, with a container that the user's terminal starts. Pure.
//!
//! As a unit it gets the secrets, the image and the machine of the service's data in the usual ways. A second start of
//! it, as after a reboot, only creates the container, so the command never runs twice.

use crate::wire::boards;
use crate::wire::image::Pin;
use crate::wire::service::{RUN_TIME_MAX, SECTION};
use crate::wire::stack::CONTAINER;
use crate::wire::unit_file::FLEET_SECTION;
use crate::wire::words::{line, word};
use crate::wire::{UnitFile, UnitName, UnitOption};
use base::docker::run_line::RunLine;

/// Start of the unit's name. The service, `@x` and the Unix time of the command follow.
pub const PREFIX: &str = "run.";

/// Gets the name of the container and the command that creates it. It ends after the container, or if nobody starts
/// that within five minutes.
const SCRIPT: &str = r#""$@" > /dev/null || exit; for try in $(seq 300); do sleep 1; [ "$(docker inspect -f {{.State.Status}} "$0")" = created ] || { docker wait "$0" > /dev/null; sleep 5; break; }; done"#;

/// Flags that belong to an instance alone.
const OF_INSTANCES: [&str; 9] = [
    "--rm",
    "-p",
    "--publish",
    "--hostname",
    "--mac-address",
    "-i",
    "--interactive",
    "-t",
    "--tty",
];

/// Command for a service.
#[derive(Debug, Clone, Default)]
pub struct OneOff {
    /// Words in place of the service's `command`.
    pub words: Vec<String>,
    /// Program in place of its `entrypoint`.
    pub entrypoint: Option<String>,
    /// Further variables, as `NAME=VALUE`.
    pub variables: Vec<String>,
    pub user: Option<String>,
    pub has_terminal: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    #[error("it is no service of a Compose file")]
    NoContainer,
    #[error("each of its instances has data of its own; `exec` runs a command in one")]
    OwnData,
    #[error(
        "the cluster does not know where its `entrypoint` ends; deploy it again, or give `--entrypoint`"
    )]
    UnknownEntrypoint,
}

/// Returns a name for the unit that no other one has.
pub fn name(service: &UnitName, now: u64) -> String {
    format!(
        "{PREFIX}{}@x{now}-{}.service",
        service.prefix(),
        hex::encode(base::random::secret::<2>())
    )
}

/// Returns the Unix time of a one-off command, or `None` for any other unit.
pub fn time_of(unit: &UnitName) -> Option<u64> {
    let instance = unit.instance().filter(|_| unit.prefix().starts_with(PREFIX))?;
    instance.strip_prefix('x')?.split_once('-')?.0.parse().ok()
}

/// Returns the sentence with which a transfer of a command's data is refused.
pub fn obstacle(unit: &str) -> String {
    format!("a one-off command uses the data; `corebox destroy {unit}` ends it")
}

impl OneOff {
    /// Returns the lines of the unit, for a service with this file and this image.
    pub fn options(&self, service: &UnitFile, pin: Option<&Pin>) -> Result<Vec<UnitOption>, Unfit> {
        if service.values(SECTION, "Data").any(|list| list.contains('%')) {
            return Err(Unfit::OwnData);
        }
        let is_shared = |it: &&UnitOption| match (&*it.section, &*it.name) {
            ("Service", "ExecStartPre") => !it.value.contains("/docker pull "),
            ("Service", key) => !["Type", "Restart", "ExecStart", "ExecStop"].contains(&key),
            (section, key) => {
                section == "Unit"
                    || [
                        (FLEET_SECTION, "MachineMetadata"),
                        (FLEET_SECTION, "Secret"),
                        (SECTION, "Data"),
                        (SECTION, "Networks"),
                        (SECTION, "Internal"),
                        (SECTION, "MachinePorts"),
                    ]
                    .contains(&(section, key))
            }
        };

        let own = [
            UnitOption::new("Service", "ExecStart", self.command(service, pin)?),
            UnitOption::new(SECTION, "Job", "true"),
            UnitOption::new(SECTION, "HealthyWithin", format!("{}s", RUN_TIME_MAX.as_secs())),
        ];
        let limit = boards::limit_to(&boards::usable(service, pin.map(|pin| &pin.variants)));
        let shared = service.options().iter().filter(is_shared).cloned();
        Ok(limit.into_iter().chain(shared).chain(own).collect())
    }

    fn command(&self, service: &UnitFile, pin: Option<&Pin>) -> Result<String, Unfit> {
        let run = service.run_line().filter(|run| run.flags.contains(&vec!["--name", CONTAINER]));
        let RunLine { wrapper, mut flags, image, arguments, .. } = run.ok_or(Unfit::NoContainer)?;

        let has_entrypoint = flags.iter().any(|flag| flag[0] == "--entrypoint");
        let kept = match pin.and_then(|pin| pin.entry_words) {
            _ if self.entrypoint.is_some() => 0,
            _ if self.words.is_empty() || arguments.is_empty() => arguments.len(),
            _ if !has_entrypoint => 0,
            known => known.ok_or(Unfit::UnknownEntrypoint)?,
        };
        // The names of the service must lead to its instances.
        let is_own_name =
            |flag: &[&str]| matches!(flag, ["--add-host", pair] if !pair.contains('='));
        flags.retain(|it| {
            !OF_INSTANCES.contains(&it[0]) && !it[0].starts_with("--health-") && !is_own_name(it)
        });

        let mut words: Vec<_> = wrapper.into_iter().map(str::to_owned).collect();
        words.extend(["/bin/sh".into(), "-c".into(), word(SCRIPT)]);
        let start =
            [CONTAINER, "docker", "create", "--interactive", "--no-healthcheck"].into_iter();
        let start =
            start.chain(self.has_terminal.then_some("--tty")).chain(flags.into_iter().flatten());
        words.extend(start.map(str::to_owned));

        let given = self.variables.iter().map(|pair| ("-e", pair));
        let given = given.chain(self.entrypoint.iter().map(|it| ("--entrypoint", it)));
        for (flag, value) in given.chain(self.user.iter().map(|it| ("--user", it))) {
            words.extend([flag.to_owned(), word(value)]);
        }

        words.push(
            pin.map(|pin| &*pin.reference).filter(|it| !it.is_empty()).unwrap_or(image).to_owned(),
        );
        words.extend(arguments.into_iter().take(kept).map(str::to_owned));
        words.extend(self.words.iter().map(|text| word(text)));
        Ok(line(&words))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: &str = "[Service]\nRestart=always\n\
        ExecStart=/usr/bin/docker run --rm --name %p-%i --hostname web -p 80:80 --env-file %d/s --entrypoint bundle \
        app exec puma\n[X-Fleet]\nSecret=s\n[X-Service]\nData=files\nNames=web.shop\nPublish=80\n";

    fn ending(command: &OneOff, entry_words: Option<usize>) -> Result<String, Unfit> {
        let pin = Pin { reference: "app@1".into(), entry_words, ..Pin::default() };
        let text =
            command.command(&UnitFile::parse(WEB).unwrap(), Some(&pin))?.replace(" \\\n ", "");
        Ok(text.split_once("--no-healthcheck ").unwrap().1.to_owned())
    }

    #[test]
    fn command_follows_the_entrypoint_and_takes_no_port_and_no_name() {
        let command = OneOff { words: vec!["rake".into(), "$a; b".into()], ..OneOff::default() };
        let expected = "--name %p-%i --env-file %d/s --entrypoint bundle app@1 exec";
        assert_eq!(ending(&command, Some(1)), Ok(format!("{expected} rake \"$$a; b\"")));
        assert_eq!(ending(&OneOff::default(), None), Ok(format!("{expected} puma")));
        assert_eq!(ending(&command, None), Err(Unfit::UnknownEntrypoint));

        let options = OneOff::default().options(&UnitFile::parse(WEB).unwrap(), None).unwrap();
        let keys: Vec<_> = options.iter().map(|option| &*option.name).collect();
        assert_eq!(keys, ["Secret", "Data", "ExecStart", "Job", "HealthyWithin"]);
    }
}
