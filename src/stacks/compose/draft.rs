//! A service while its keys are read, and the unit that it becomes.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;

use crate::compose::deployed::{Amendment, Edition, STAMP_KEY};
use crate::compose::directories::{Directory, Layout};
use crate::compose::placement;
use crate::compose::private::{Private, public_variables};
use crate::compose::project::Project;
use crate::compose::tree::Item;
use crate::compose::variables::Asked;
use crate::compose::{
    Build, EXTERNAL_KEY, Known, Note, Request, Secret, Service, networks, privileges,
};
use base::docker::image_name::registry_of;
pub(super) use base::docker::run_line::DOCKER;
use fleet_api::wire::boards::{ARCH_KEY, limit_to};
use fleet_api::wire::guards::{Circumstances, guarded};
use fleet_api::wire::isolation::Membership;
use fleet_api::wire::outdated::AUTO_UPDATE_KEY;
use fleet_api::wire::service::SECTION;
use fleet_api::wire::stack::{CONTAINER, REMOVAL, STACK_KEY, STOP_FIRST_KEY};
use fleet_api::wire::unit_file::{FLEET_SECTION, UNIT_FILE_BYTES_MAX, UnitFileError};
use fleet_api::wire::words::{line, word};
use fleet_api::wire::{ServiceOptions, UnitFile, UnitName, UnitOption, login};
use rpc::wire::trust::SECRET_BYTES_MAX;

/// That directory.
pub(super) const RUNTIME: &str = "%t/%p-%i";
/// Length of the end of a secret's name, which changes with its value.
pub(super) const VERSION_DIGITS: usize = 12;
/// Bytes in a line of `StandardInputData=`.
const DATA_LINE_BYTES: usize = 1_500;

/// Inputs that all services of a stack share.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) request: &'a Request,
    pub(super) known: &'a Known,
    pub(super) project: &'a Project<'a>,
    pub(super) root: &'a Item,
    pub(super) stack: &'a str,
    pub(super) is_isolated: bool,
    pub(super) edition: Edition,
    pub(super) layout: Layout,
}

impl Context<'_> {
    /// Returns the name of a service, or of an alias, in the cluster.
    pub(super) fn name_of(&self, key: &str) -> String {
        format!("{}.{}", key.to_lowercase(), self.stack)
    }

    /// Returns the cluster's variables if an `env_file` is the project's own file of variables, which they stand for.
    pub(super) fn stored_in_place_of(&self, path: &str) -> BTreeMap<String, String> {
        let is_own = self.request.env_files.iter().any(|own| own == path)
            || path == format!("{}/.env", self.project.scope.directory);
        if is_own { self.request.stored.clone() } else { BTreeMap::new() }
    }
}

/// Returns the start of the names of a stack's secrets.
pub(super) fn secret_prefix(stack: &str) -> String {
    format!("{stack:.24}.")
}

/// Returns the name of a secret with this value.
pub fn versioned_secret(start: &str, salt: &[u8], value: &[u8]) -> String {
    let digest = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, salt), value);
    format!("{start}.{:.VERSION_DIGITS$}", hex::encode(digest))
}

/// Network of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Network {
    #[default]
    Bridge,
    Host,
    None,
}

/// Way in which a service runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Kind {
    #[default]
    Replicated,
    Global,
    Job,
}

/// Place that has the files of a mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Backing {
    /// A writable volume with this name, and its `Data=`. A share of a file server has none.
    Volume { name: String, data: Option<String> },
    /// A writable directory of the machine, which is data.
    Directory(String),
    /// A volume without a name, with its place in the file.
    Nameless(Note),
    /// Memory, or the sources of a build. No file at or below it is meant to last.
    Temporary,
    /// A read-only mount, or a path of the system.
    Other,
}

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is the result of another key")]
pub(super) struct Draft {
    pub(super) key: String,
    pub(super) kind: Kind,
    pub(super) network: Network,
    pub(super) membership: Membership,
    /// Those of its networks that another stack defines, and these stacks.
    pub(super) external_networks: BTreeSet<String>,
    pub(super) neighbours: BTreeSet<String>,
    pub(super) image: String,
    pub(super) pull_policy: String,
    pub(super) build: Option<Build>,
    /// `true` if another service of the stack builds its image.
    pub(super) is_built_by_other: bool,
    pub(super) unbuilt: Option<Note>,
    /// Flags of `docker run`, as words of a unit.
    pub(super) flags: Vec<String>,
    /// Words after the image.
    pub(super) arguments: Vec<String>,
    /// Number of those that `entrypoint` has given.
    pub(super) entry_words: Option<usize>,
    /// Words before `docker`.
    pub(super) wrapper: Vec<String>,
    /// Values of `ExecStartPre=`.
    pub(super) preparations: Vec<String>,
    /// Further values of `ExecStopPost=`.
    pub(super) afterwards: Vec<String>,
    /// Archive that they get as their input.
    pub(super) archive: Vec<u8>,
    /// `true` if a label asks for TLS.
    pub(super) wants_tls: bool,
    /// `true` for `Peers`.
    pub(super) has_peers: bool,
    /// `true` for `order: stop-first`.
    pub(super) stops_first: bool,
    /// `true` if the cluster deploys each new image of its tag.
    pub(super) updates_itself: bool,
    /// Lines of `[Unit]` for the rest of `update_config`.
    pub(super) pace: Vec<(&'static str, String)>,
    /// `true` if an exit with 0 ends it.
    pub(super) may_end: bool,
    pub(super) stop_seconds: Option<u64>,
    /// Lines of `[X-Service]`.
    pub(super) options: Vec<(String, String)>,
    pub(super) metadata: Vec<String>,
    /// Further lines of `[X-Fleet]`.
    pub(super) rules: Vec<(&'static str, &'static str)>,
    pub(super) data: BTreeSet<String>,
    pub(super) directories: Vec<Directory>,
    /// Mounts by their clean paths in the container.
    pub(super) mounts: BTreeMap<String, Backing>,
    /// The fields of [`Service`] with these names.
    pub(super) external: BTreeSet<String>,
    pub(super) shared: BTreeSet<String>,
    pub(super) variables: Asked,
    pub(super) privileges: BTreeSet<Note>,
    pub(super) lacks_env_file: bool,
    pub(super) kept: BTreeMap<String, String>,
    pub(super) rescued: BTreeMap<String, String>,
    pub(super) amendment: Amendment,
    pub(super) names: BTreeSet<String>,
    /// Services that come first, each with `true` if it has to end.
    pub(super) needs: BTreeMap<String, bool>,
    /// TCP ports of the container.
    pub(super) ports: BTreeSet<String>,
    /// Values of `-p`, by those of `Publish=`. A `ClusterPort` is among them, so that a deploy tries it too.
    pub(super) mappings: BTreeMap<String, String>,
    pub(super) secrets: BTreeMap<String, Secret>,
    /// Secrets that somebody else has set.
    pub(super) outer_secrets: BTreeSet<String>,
    pub(super) has_private_values: bool,
    pub(super) private: Private,
    /// Effect that the second edition lacks, as a clause.
    pub(super) lack_of_second: Option<&'static str>,
    /// Effects that the first edition lacks, each as a clause.
    pub(super) improvements: BTreeSet<&'static str>,
}

/// Service in one edition.
pub(super) struct Finished<'a> {
    pub(super) service: Service,
    pub(super) improvements: BTreeSet<&'static str>,
    pub(super) directories: Vec<Directory>,
    /// Effect that its unit lacks in the second edition, as a clause; `None` if that is the same.
    pub(super) lack_of_second: Option<&'static str>,
    /// Its place.
    pub(super) item: &'a Item,
}

impl Draft {
    /// Returns `true` if the unit is to get an effect that the first edition lacks.
    pub(super) fn improves(&mut self, context: &Context<'_>, effect: &'static str) -> bool {
        self.improvements.insert(effect);
        context.edition != Edition::First
    }

    /// Adds a flag with a value.
    pub(super) fn flag(&mut self, flag: &str, value: &str) {
        self.flags.extend([flag.to_owned(), word(value)]);
    }

    /// Adds a flag whose value is a `start` and a `rest`, which is private if `source` has the value of a variable.
    pub(super) fn flag_from(&mut self, flag: &str, (start, rest): (&str, &str), source: &Item) {
        self.flag(flag, &format!("{start}{rest}"));
        if source.has_private() {
            self.mark_private(flag, start, rest);
        }
    }

    /// Adds a line of `[X-Service]`.
    pub(super) fn set(&mut self, key: &str, value: impl std::fmt::Display) {
        self.options.push((key.to_owned(), value.to_string()));
    }

    /// Notes that the role `deploy` may not use a key. `what` follows "may not".
    pub(super) fn needs_admin(&mut self, place: &Note, what: impl std::fmt::Display) {
        let text = format!("the role `deploy` may not {what}");
        self.privileges.insert(Note { text, ..place.clone() });
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.options.iter().any(|(own, _)| own == key)
    }

    /// Returns `true` if the file asks for several instances, which may share a machine.
    pub(super) fn has_replicas(&self) -> bool {
        let count = self.options.iter().rfind(|(key, _)| key == "Instances");
        count.is_some_and(|(_, count)| count.parse().is_ok_and(|count: u32| count > 1))
    }

    /// Returns the last part of the image's name, without its tag.
    pub(super) fn image_name(&self) -> &str {
        let last = self.image.rsplit('/').next().unwrap_or_default();
        last.split([':', '@']).next().unwrap_or_default()
    }

    /// Gives the unit a secret, and returns its name. That tells nothing of the value without the cluster's salt.
    pub(super) fn secret(
        &mut self,
        context: &Context<'_>,
        label: &str,
        value: Vec<u8>,
        item: &Item,
    ) -> Result<String, Note> {
        if value.len() > SECRET_BYTES_MAX {
            return Err(item.note("a secret has at most 64 KiB"));
        }
        let label = label.replace(|it: char| !it.is_ascii_alphanumeric() && it != '_', "-");
        let mut name = format!("{}{label:.24}", secret_prefix(context.stack));
        if let Some(salt) = &context.known.salt {
            name = versioned_secret(&name, salt, &value);
        }
        self.secrets.insert(name.clone(), Secret(value));
        Ok(name)
    }

    /// Returns the finished service. `item` is its place.
    pub(super) fn finish<'a>(
        mut self,
        context: &Context<'_>,
        item: &'a Item,
    ) -> Result<Finished<'a>, Note> {
        privileges::add(&mut self, item);
        if self.updates_itself && (self.build.is_some() || !self.may_pull_again()) {
            return Err(item.note("`AutoUpdate` needs an `image` with a tag that a registry has"));
        }

        let name = context.name_of(&self.key);
        let end = if self.kind == Kind::Global { "" } else { "@" };
        let mut lines = head(context, &self.key);
        lines.list("Unit", STAMP_KEY, context.stamp(&self.key).filter(|_| self.may_pull_again()));
        // `updates::stamped` puts that line before this one.
        lines.list("Unit", AUTO_UPDATE_KEY, self.updates_itself.then_some("true"));
        lines.list("Unit", EXTERNAL_KEY, &self.external_networks);
        lines.list("Unit", ARCH_KEY, limit_to(&placement::boards(item)?).map(|line| line.value));
        let stops_first = self.stops_first && self.kind == Kind::Replicated;
        lines.list("Unit", STOP_FIRST_KEY, stops_first.then_some("true"));
        for (key, value) in self.pace.iter().filter(|_| self.kind != Kind::Job) {
            lines.add("Unit", key, value);
        }
        // `LoadCredential=` fails a start without the file, and no stop needs it.
        lines.list(
            "Service",
            "EnvironmentFile",
            self.hide(context, item)?.map(|path| format!("-{path}")),
        );
        self.add_commands(context, &mut lines);
        self.add_placement(context, &mut lines);
        lines.list(FLEET_SECTION, "Secret", self.secrets.keys().chain(&self.outer_secrets));
        for (key, value) in &self.rules {
            lines.add(FLEET_SECTION, key, *value);
        }
        self.add_options(context, &mut lines);
        let circumstances = Circumstances {
            wants_tls: self.wants_tls,
            has_old_machines: context.known.has_old_machines,
            deployed: context.deployed(&self.key),
        };
        let (unit, file) = lines.into_unit(&format!("{name}{end}.service"), circumstances, item)?;
        let fallback = context.deployed(&self.key).and_then(|file| self.amendment.apply(file));

        let hides = self.private.has_moved;
        let Self { key, image, build, secrets, has_private_values, pull_policy, .. } = self;
        let service = Service {
            key,
            unit,
            file,
            image,
            entry_words: self.entry_words,
            mappings: self.mappings,
            build,
            unbuilt: self.unbuilt,
            secrets,
            has_private_values,
            pull_policy,
            external: &self.external & &self.data,
            shared: &self.shared & &self.data,
            variables: self.variables,
            public: public_variables(item),
            privileges: self.privileges,
            lacks_env_file: self.lacks_env_file,
            kept: self.kept,
            rescued: self.rescued,
            fallback: fallback.filter(|_| self.kind == Kind::Replicated),
        };
        Ok(Finished {
            service,
            improvements: self.improvements,
            directories: self.directories,
            lack_of_second: hides
                .then_some("workers can read its variables and files")
                .or(self.lack_of_second),
            item,
        })
    }

    fn may_pull_again(&self) -> bool {
        self.pull_policy != "never" && !self.image.contains('@')
    }

    fn add_commands(&self, context: &Context<'_>, lines: &mut Lines) {
        let mut add = |key, value: &str| lines.add("Service", key, value);
        if self.kind == Kind::Job {
            add("Type", "oneshot");
        } else {
            add("Restart", if self.may_end { "on-failure" } else { "always" });
            add("RestartSec", "5s");
            add("TimeoutStartSec", "infinity");
        }
        if self.preparations.iter().any(|line| line.contains(RUNTIME)) {
            add("RuntimeDirectory", CONTAINER);
            add("RuntimeDirectoryMode", "0700");
        }
        add("ExecStartPre", REMOVAL);
        if self.may_pull_again()
            && (self.pull_policy == "always"
                || self.updates_itself
                || context.stamp(&self.key).is_some())
        {
            add("ExecStartPre", &format!("-{DOCKER} pull -q {}", word(&self.image)));
        }
        for command in &self.preparations {
            add("ExecStartPre", command);
        }
        let run = [DOCKER, "run", "--rm", "--name", CONTAINER].map(str::to_owned);
        let words = [&self.wrapper[..], &run, &self.flags, &[word(&self.image)], &self.arguments];
        add("ExecStart", &line(&words.concat()));
        if self.kind != Kind::Job {
            let seconds = self.stop_seconds.unwrap_or(10);
            add("ExecStop", &format!("-{DOCKER} stop -t {seconds} {CONTAINER}"));
            add("TimeoutStopSec", &format!("{}s", seconds + 80));
        }
        // The container is no child of the unit.
        add("ExecStopPost", REMOVAL);
        for command in &self.afterwards {
            add("ExecStopPost", command);
        }
        for part in self.archive.chunks(DATA_LINE_BYTES) {
            add("StandardInputData", &STANDARD.encode(part));
        }
    }

    fn add_placement(&self, context: &Context<'_>, lines: &mut Lines) {
        for pair in &self.metadata {
            lines.add(FLEET_SECTION, "MachineMetadata", pair);
        }
        let login = login::secret_name(&registry_of(&self.image));
        lines.list(FLEET_SECTION, "Secret", context.known.secrets.get(&login));
    }

    fn add_options(&self, context: &Context<'_>, lines: &mut Lines) {
        let is_in_place = !self.data.is_empty() || self.has("Publish");
        let mut defaults = Vec::new();
        match self.kind {
            Kind::Job => defaults.extend([("Job", "true"), ("HealthyWithin", "1h")]),
            Kind::Global => lines.add(FLEET_SECTION, "Global", "true"),
            Kind::Replicated
                if self.network == Network::Host && !is_in_place && !self.has_peers =>
            {
                lines.add(FLEET_SECTION, "Conflicts", "%p@*.service");
            }
            Kind::Replicated => {}
        }
        defaults.extend((self.kind == Kind::Replicated).then_some(("Instances", "1")));
        // Its fence kills the container.
        defaults.extend(self.has("Schedule").then_some(("Container", CONTAINER)));
        if self.kind != Kind::Job {
            defaults.extend((self.network == Network::Bridge).then_some(("Container", CONTAINER)));
            // The other machines load their tables of names meanwhile.
            defaults.extend([
                ("StopAfter", if is_in_place { "0" } else { "2s" }),
                ("StartGrace", "2min"),
            ]);
            defaults.extend([("HealthTimeout", "10s"), ("HealthFailures", "3")]);
            lines.list(
                SECTION,
                "Names",
                self.names.iter().filter(|_| self.network != Network::None),
            );
        }
        for (key, value) in defaults.into_iter().filter(|(key, _)| !self.has(key)) {
            lines.add(SECTION, key, value);
        }
        networks::options(&self.membership).for_each(|(key, name)| lines.add(SECTION, key, name));
        lines.list(SECTION, "Data", &self.data);
        lines.list(SECTION, "Needs", self.needs.keys().map(|key| context.name_of(key)));
        for (key, value) in &self.options {
            lines.add(SECTION, key, value);
        }
    }
}

/// Returns the first lines of a unit.
fn head(context: &Context<'_>, what: &str) -> Lines {
    let mut lines = Lines::default();
    lines.add("Unit", "Description", format!("{what} of {}", context.stack));
    lines.add("Unit", "Requires", "docker.service");
    lines.add("Unit", "After", "docker.service");
    lines.add("Unit", STACK_KEY, context.stack);
    lines
}

/// Lines of a unit file.
#[derive(Default)]
struct Lines(Vec<UnitOption>);

impl Lines {
    fn add(&mut self, section: &str, key: &str, value: impl Into<String>) {
        self.0.push(UnitOption::new(section, key, value));
    }

    /// Adds a line for each word.
    fn list(
        &mut self,
        section: &str,
        key: &str,
        words: impl IntoIterator<Item = impl Into<String>>,
    ) {
        words.into_iter().for_each(|word| self.add(section, key, word));
    }

    fn into_unit(
        self,
        name: &str,
        circumstances: Circumstances<'_>,
        item: &Item,
    ) -> Result<(UnitName, UnitFile), Note> {
        let name = UnitName::parse(name).map_err(|error| item.note(error))?;
        let file = UnitFile::from_options(self.0).map_err(|error| {
            if matches!(error, UnitFileError::LineTooLong { .. }) {
                item.note("a value has more than 2000 bytes, which no line of a unit holds; put it into a file")
            } else {
                item.note(error)
            }
        })?;
        if file.canonical().len() > UNIT_FILE_BYTES_MAX {
            return Err(item.note("its unit would have more than 256 KiB"));
        }
        let options = ServiceOptions::read(&name, &file).map_err(|error| item.note(error))?;
        let options = options.unwrap_or_default();
        if options.frontend.names().contains("") {
            return Err(item.note("its route has an empty host; perhaps a variable is not set"));
        }
        Ok((name, guarded(file, &options, circumstances)))
    }
}
