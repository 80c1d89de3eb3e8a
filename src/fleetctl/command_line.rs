//! Parses the command line of `fleetctl` into an operation.

use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::parser::ValueSource;

use crate::arguments::{ArgumentError, Arguments, JOURNAL_LINES, ListOptions, Replace, WaitLimit};
use crate::columns::{
    Columns, Ids, Legend, MACHINES, MACHINES_DEFAULT, UNIT_FILES, UNIT_FILES_DEFAULT, UNITS, pick,
};
pub(crate) use crate::commands::command;
use crate::data;
use crate::data::backups;
use crate::secret;
use crate::services::logs::Selection;
use crate::settings::Settings;
use crate::shell::terminal::Tty;
use crate::stack::compose_files::is_compose;
use crate::stack::locks::Queue;
use crate::stack::rollback::Rollback;
use crate::stack::{Extent, StackDeploy, Supply, env};
use crate::subjects::{self, Subject};
use crate::units::remote::{JournalOptions, Target};
use base::cli::consent::Consent;
use base::cli::output::Format;
use base::clock::{Clock as _, SystemClock};
use fleet_api::wire::JobState;
use fleet_api::wire::api::{Machine, Unit, UnitState};
use fleet_api::wire::service_api::ServiceChange;
use fleet_api::wire::service_record::Hold;
use stacks::compose::Request;
use stacks::gather::Reach;
use stacks::returns::Return;

/// An operation on the cluster.
#[derive(Debug)]
pub(crate) enum Operation {
    ListMachines(Columns<Machine>, ListOptions),
    /// Without columns, the states choose them.
    ListUnits(Option<Columns<UnitState>>, ListOptions),
    ListUnitFiles(Columns<Unit>, ListOptions),
    /// `submit`, `load`, `start`: store the units and set this desired state.
    Raise {
        units: Vec<String>,
        to: JobState,
        replace: Replace,
        wait_limit: WaitLimit,
    },
    /// `stop`, `unload`: set this lower desired state.
    Lower {
        units: Vec<String>,
        to: JobState,
        wait_limit: WaitLimit,
    },
    Restart {
        units: Vec<String>,
        wait_limit: WaitLimit,
    },
    Destroy {
        units: Vec<String>,
        wait_limit: WaitLimit,
    },
    Cat {
        units: Vec<String>,
    },
    Status {
        units: Vec<String>,
    },
    Journal {
        units: Vec<String>,
        options: JournalOptions,
    },
    Why {
        units: Vec<String>,
        options: JournalOptions,
    },
    /// Run a command line on a machine, or a shell if it is empty.
    Ssh {
        target: Target,
        line: String,
        forwards_agent: bool,
    },
    /// Show the moves of a rebalance.
    PlanRebalance,
    Rebalance {
        wait_limit: WaitLimit,
    },
    /// Move the units of a machine to others.
    Drain {
        machine: Option<String>,
        keeps_mark: bool,
        moves_data: bool,
    },
    /// Deploy a file as a service.
    Deploy {
        file: String,
        hold: Option<Hold>,
        consent: Consent,
        wait_limit: WaitLimit,
    },
    /// Deploy Compose files.
    Rollback(String, Rollback),
    /// A verb of `env`, and its stack.
    Env(String, env::Verb),
    DeployStack(Box<StackDeploy>),
    DestroyStack(Box<Request>),
    /// Print the boards for the builds of a stack.
    BuildBoards(String),
    Data(data::Verb),
    Backups(backups::Verb),
    /// Run a command in the container of an instance.
    Exec {
        name: String,
        words: Vec<String>,
        tty: Tty,
    },
    /// `scale`, `promote`, `rollback`.
    ChangeService {
        name: String,
        change: ServiceChange,
        wait_limit: WaitLimit,
    },
    History(String, Format),
    ListServices(Format),
    /// Run a verb of `corebox` on a stack or a service.
    OnSubject(Subject, subjects::Verb),
    /// Let a machine have units again.
    Undrain {
        machine: Option<String>,
    },
}

/// A parsed command line.
#[derive(Debug)]
pub(crate) enum Invocation {
    Usage,
    Version,
    /// Run an operation on the cluster.
    Operation(Box<Settings>, Operation),
    /// Run a verb of `secret` on the store.
    Secret(Box<Settings>, secret::Verb),
    /// Print the units of Compose files.
    Translate(Box<Request>),
    /// Connect standard input and output to a socket.
    Forward(PathBuf),
    /// `verify`, which fleet has removed.
    Verify,
}

/// Parses the command line. `environment` returns a variable.
pub(crate) fn invocation(
    matches: &ArgMatches,
    environment: &dyn Fn(&str) -> Option<String>,
) -> Result<Invocation, ArgumentError> {
    let global = Arguments { matches, environment };
    if global.is_set("version") {
        return Ok(Invocation::Version);
    }
    let Some((name, matches)) = matches.subcommand() else { return Ok(Invocation::Usage) };
    match name {
        "version" => return Ok(Invocation::Version),
        "verify" => return Ok(Invocation::Verify),
        "h" => return Ok(Invocation::Usage),
        "fd-forward" => {
            let socket = matches.get_one::<String>("socket").ok_or(ArgumentError::NoSocket)?;
            return Ok(Invocation::Forward(socket.into()));
        }
        _ => {}
    }
    let arguments = Arguments { matches, environment };
    let files = arguments.words(if name == "deploy" { "name" } else { "units" });
    arguments.invocation(name, arguments.stack(name, &files)?, None)
}

impl Arguments<'_> {
    /// Parses the arguments of a verb. `request` has its Compose files, and `stack` is the default of `data`.
    pub(crate) fn invocation(
        &self,
        name: &str,
        request: Option<Request>,
        stack: Option<String>,
    ) -> Result<Invocation, ArgumentError> {
        let (verb, matches) = self.matches.subcommand().unwrap_or((name, self.matches));
        let settings = || Self { matches, ..*self }.settings().map(Box::new);

        let operation = match (name, request) {
            ("secret" | "login", _) => {
                return Ok(Invocation::Secret(settings()?, secret::Verb::of(verb, matches)));
            }
            ("data", _) => backups::Verb::of(verb, matches, stack)
                .map_or_else(|| Operation::Data(data::Verb::of(verb, matches)), Operation::Backups),
            (_, None) => self.operation(name)?,
            ("destroy", Some(request)) => Operation::DestroyStack(Box::new(request)),
            (_, Some(request)) if self.is_set("dry-run") => {
                let masks = !self.is_set("show-secrets");
                return Ok(Invocation::Translate(Box::new(Request { masks, ..request })));
            }
            (_, Some(request)) => Operation::DeployStack(Box::new(StackDeploy {
                request,
                supply: Supply::Local,
                extent: if self.is_set("plan") { Extent::PlanOnly } else { Extent::Whole },
                consent: self.consent(),
                reach: Reach { prunes: self.is_set("prune"), takes_over: self.is_set("take-over") },
                queue: if self.is_set("wait") { Queue::Wait } else { Queue::Refuse },
                lifetime: self.matches.get_one("expires").copied().unwrap_or_default(),
                backs_up: !self.is_set("no-backup"),
                wait_limit: self.wait_limit()?,
            })),
        };
        Ok(Invocation::Operation(settings()?, operation))
    }

    /// Returns the request for the arguments of `deploy` or `destroy`, if they are Compose files.
    pub(crate) fn stack(
        &self,
        verb: &str,
        files: &[String],
    ) -> Result<Option<Request>, ArgumentError> {
        if !["deploy", "destroy"].contains(&verb) {
            return Ok(None);
        }
        let is_given = |id: &str| {
            self.matches.try_contains_id(id).is_ok()
                && self.matches.value_source(id) == Some(ValueSource::CommandLine)
        };
        // A unit may have such a name too.
        let is_stack = files
            .iter()
            .any(|file| is_compose(file) && (verb == "deploy" || Path::new(file).exists()));
        if !is_stack {
            let ids = [
                "stack",
                "dry-run",
                "plan",
                "env-file",
                "profile",
                "build",
                "registry",
                "pull",
                "prune",
                "take-over",
                "wait",
                "expires",
                "isolate",
                "no-backup",
            ];
            return match ids.into_iter().find(|id| is_given(id)) {
                Some("stack") => Err(ArgumentError::NoCompose("name")),
                Some(flag) => Err(ArgumentError::NoCompose(flag)),
                None if verb == "deploy" && files.len() > 1 => Err(ArgumentError::MixedFiles),
                None => Ok(None),
            };
        }
        if !files.iter().all(|file| is_compose(file)) {
            return Err(ArgumentError::MixedFiles);
        }
        if is_given("canary") || is_given("blue-green") {
            return Err(ArgumentError::HeldStack);
        }
        Ok(Some(self.request(files)))
    }

    pub(crate) fn rollback(&self, number: Option<u32>, wait_limit: WaitLimit) -> Rollback {
        let wish = Return { number, keeps_secrets: self.is_set("keep-secrets") };
        Rollback { wish, consent: self.consent(), wait_limit }
    }

    pub(crate) fn request(&self, files: &[String]) -> Request {
        let absolute = |file: &String| {
            base::go_path::clean(&std::path::absolute(file).unwrap_or_default().to_string_lossy())
        };
        Request {
            paths: files.iter().map(absolute).collect(),
            name: self.words("stack").pop(),
            env_files: [self.words(env::IMPORTED), self.words("env-file")]
                .concat()
                .iter()
                .map(absolute)
                .collect(),
            profiles: self.words("profile"),
            variables: base::cli::environment::with_prefix(""),
            registry: self.text("registry"),
            isolates: self.matches.try_get_one("isolate").ok().flatten().copied(),
            builds_all: self.is_set("build"),
            stamp: self.is_set("pull").then(|| SystemClock.now().rfc3339()),
            ..Request::default()
        }
    }

    fn operation(&self, name: &str) -> Result<Operation, ArgumentError> {
        let units = || self.words("units");
        let raise = |to, wait_limit| {
            let replace = if self.is_set("replace") { Replace::Allowed } else { Replace::Never };
            Operation::Raise { units: units(), to, replace, wait_limit }
        };
        Ok(match name {
            "list-machines" => {
                let fields = self.fields(MACHINES_DEFAULT);
                Operation::ListMachines(pick(MACHINES, &fields)?, self.options())
            }
            "list-units" => {
                let columns = self.text("fields").map(|fields| pick(UNITS, &fields)).transpose();
                Operation::ListUnits(columns?, self.options())
            }
            "list-unit-files" => {
                let fields = self.fields(UNIT_FILES_DEFAULT);
                Operation::ListUnitFiles(pick(UNIT_FILES, &fields)?, self.options())
            }
            "submit" => raise(JobState::Inactive, WaitLimit::None),
            "load" => raise(JobState::Loaded, self.wait_limit()?),
            "start" => raise(JobState::Launched, self.wait_limit()?),
            "stop" => Operation::Lower {
                units: units(),
                to: JobState::Loaded,
                wait_limit: self.wait_limit()?,
            },
            "unload" => Operation::Lower {
                units: units(),
                to: JobState::Inactive,
                wait_limit: self.wait_limit()?,
            },
            "restart" => Operation::Restart { units: units(), wait_limit: self.wait_limit()? },
            "status" => Operation::Status { units: units() },
            "journal" => {
                Operation::Journal { units: units(), options: self.journal(JOURNAL_LINES)? }
            }
            "why" => Operation::Why { units: units(), options: self.journal(JOURNAL_LINES)? },
            "ssh" => self.ssh()?,
            "rebalance" if self.is_set("dry-run") => Operation::PlanRebalance,
            "rebalance" => Operation::Rebalance { wait_limit: self.wait_limit()? },
            "drain" => Operation::Drain {
                machine: self.machine(),
                keeps_mark: self.is_set("force"),
                moves_data: self.is_set("move-data"),
            },
            "deploy" | "scale" | "promote" | "rollback" | "history" | "list-services" => {
                self.on_service(name)
            }
            "exec" => Operation::Exec {
                name: self.words("name").concat(),
                words: self.words("words"),
                tty: self.tty(),
            },
            "undrain" => Operation::Undrain { machine: self.machine() },
            "destroy" => Operation::Destroy { units: units(), wait_limit: self.wait_limit()? },
            _ => Operation::Cat { units: units() },
        })
    }

    fn on_service(&self, verb: &str) -> Operation {
        let number = |name| self.matches.try_get_one::<u32>(name).ok().flatten().copied();
        let format = || self.matches.get_one("output").copied().unwrap_or_default();
        let name = self.words("name").pop().unwrap_or_default();
        let wait_limit = if self.is_set("no-block") { WaitLimit::None } else { WaitLimit::Endless };
        let change = match verb {
            "list-services" => return Operation::ListServices(format()),
            "history" => return Operation::History(name, format()),
            "deploy" => {
                let hold = number("canary")
                    .map(Hold::Canary)
                    .or(self.is_set("blue-green").then_some(Hold::BlueGreen));
                return Operation::Deploy { file: name, hold, consent: self.consent(), wait_limit };
            }
            "scale" => ServiceChange::Scale(number("number").unwrap_or_default()),
            "promote" => ServiceChange::Promote,
            _ => return Operation::Rollback(name, self.rollback(number("number"), wait_limit)),
        };
        Operation::ChangeService { name, change, wait_limit }
    }

    fn consent(&self) -> Consent {
        Consent::yes(self.is_set("yes"))
    }

    pub(crate) fn tty(&self) -> Tty {
        if self.is_set("no-tty") { Tty::Off } else { Tty::of_process() }
    }

    fn machine(&self) -> Option<String> {
        self.matches.get_one::<String>("machine").cloned()
    }

    /// `usual` is the number of lines if neither that nor a time is given.
    pub(crate) fn journal(&self, usual: u32) -> Result<JournalOptions, ArgumentError> {
        let since = self.matches.try_get_one("since").ok().flatten().copied();
        let lines =
            |text: &str| if text == "all" { Some(None) } else { text.parse().ok().map(Some) };
        Ok(JournalOptions {
            lines: self
                .parsed("lines", "a number", lines)?
                .unwrap_or(since.is_none().then_some(usual)),
            since,
            // `FLEETCTL_OUTPUT` would also be the format of the listings.
            format: self.words("output").pop().unwrap_or_else(|| "short".to_owned()),
            follows: self.is_set("follow"),
            as_root: self.is_set("sudo"),
            prefers_calls: false,
            selection: Selection::default(),
        })
    }

    fn ssh(&self) -> Result<Operation, ArgumentError> {
        let mut words = self.words("words").into_iter().peekable();
        let target = match (self.machine(), self.words("unit").pop()) {
            (Some(_), Some(_)) => return Err(ArgumentError::TwoTargets),
            (Some(id), None) => Target::Machine(id),
            (None, Some(unit)) => Target::Unit(unit),
            (None, None) => Target::Either(words.next().ok_or(ArgumentError::NoTarget)?),
        };
        words.next_if_eq("--");
        let line = words.collect::<Vec<_>>().join(" ");
        Ok(Operation::Ssh { target, line, forwards_agent: self.is_set("forward-agent") })
    }

    fn options(&self) -> ListOptions {
        let format = self.matches.get_one("output").copied().unwrap_or_default();
        let legend = if self.is_set("no-legend") { Legend::Hidden } else { Legend::Shown };
        let ids = if self.is_set("full") { Ids::Full } else { Ids::Short };
        ListOptions { legend, ids, format }
    }

    fn fields(&self, otherwise: &str) -> String {
        self.text("fields").unwrap_or_else(|| otherwise.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::exit::chain;

    fn parsed(typed: &str, environment: &[(&str, &str)]) -> Result<Invocation, String> {
        let args: Vec<_> =
            std::iter::once("fleetctl").chain(typed.split_whitespace()).map(Into::into).collect();
        let args = base::cli::go_flags::rewrite(&command(), &args);
        let matches = command().try_get_matches_from(args).map_err(|error| error.to_string())?;
        let variable = |name: &str| {
            let found = environment.iter().find(|(variable, _)| *variable == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        invocation(&matches, &variable).map_err(|error| chain(&error))
    }

    fn operation(typed: &str) -> String {
        let found = parsed(typed, &[]).unwrap();
        let Invocation::Operation(_, operation) = found else { return format!("{found:?}") };
        format!("{operation:?}")
    }

    fn settings(typed: &str, environment: &[(&str, &str)]) -> Settings {
        let found = parsed(typed, environment).unwrap();
        let Invocation::Operation(settings, _) = found else { panic!("{found:?}") };
        *settings
    }

    #[test]
    fn unique_abbreviations_are_accepted() {
        assert!(operation("list-m").starts_with("ListMachines"));
        for typed in ["d a", "de a", "des a"] {
            assert!(operation(typed).starts_with("Destroy"), "{typed}");
        }
        assert!(operation("un a").starts_with("Lower"));
        assert!(operation("log -u a b").starts_with("Secret"));
        assert!(operation("logs a").starts_with("Journal"));
        assert_eq!(
            operation("drain ab"),
            "Drain { machine: Some(\"ab\"), keeps_mark: false, moves_data: false }"
        );
        assert!(parsed("st a", &[]).is_err());
    }

    #[test]
    fn empty_command_line_prints_the_usage() {
        assert_eq!(operation(""), "Usage");
        for typed in ["version", "--version", "-v", "-version"] {
            assert_eq!(operation(typed), "Version", "{typed}");
        }
        assert_eq!(operation("verify a.service"), "Verify");
    }

    #[test]
    fn flags_set_the_wait_limit() {
        for (typed, wait_limit) in [
            ("start a", "Endless"),
            ("start --block-attempts=20 a", "AtMost(40s)"),
            ("start a -block-attempts 0", "Endless"),
            ("start --no-block a", "None"),
            ("submit a", "None"),
        ] {
            assert!(
                operation(typed).contains(&format!("wait_limit: {wait_limit} ")),
                "{typed}: {}",
                operation(typed)
            );
        }
        let refused = parsed("start --block-attempts=x a", &[]).unwrap_err();
        assert_eq!(refused, "`--block-attempts=x` is not a number");
        let Invocation::Operation(_, waits) =
            parsed("start a", &[("FLEETCTL_BLOCK_ATTEMPTS", "1")]).unwrap()
        else {
            panic!("an operation")
        };
        assert!(format!("{waits:?}").contains("AtMost(2s)"));
    }

    #[test]
    fn endpoint_has_three_sources() {
        let shown =
            |typed: &str, environment: &[_]| settings(typed, environment).endpoints[0].to_string();
        let variable = [("FLEETCTL_ENDPOINT", "http://b:80,http://c")];
        assert_eq!(shown("cat a", &[]), "unix:///var/run/fleet.sock");
        assert_eq!(shown("cat a", &variable), "http://b");
        assert_eq!(shown("--endpoint a:8080 cat a", &variable), "http://a:8080");
        assert_eq!(shown("cat a --endpoint=file:///run/a", &[]), "unix:///run/a");
        assert_eq!(settings("--request-timeout=0.5 cat a", &[]).deadline.as_millis(), 500);
        assert!(parsed("--endpoint=unix://host/run/a cat a", &[]).is_err());
    }

    #[test]
    fn endpoint_with_an_etcd_port_gets_a_hint() {
        for (endpoint, hints) in [("http://a:4001", 1), ("http://a:2379", 1), ("http://a:49153", 0)]
        {
            let typed = format!("--endpoint={endpoint} list-units");
            assert_eq!(settings(&typed, &[]).notices.len(), hints, "{endpoint}");
        }
    }

    #[test]
    fn invalid_arguments_are_refused() {
        for (typed, begins) in [
            ("--tunnel=a:b list-units", "`--tunnel=a:b` is not a host"),
            ("--driver=sql list-units", "`--driver=sql` is not `API` or `etcd`"),
            ("--strict-host-key-checking=maybe ssh a", "`--strict-host-key-checking=maybe` is not"),
            ("ssh --ssh-port=65536 a", "`--ssh-port=65536` is not"),
            ("--request-timeout=x list-units", "`--request-timeout=x` is not a number"),
            ("list-units --fields=foo", "Invalid key in output format: \"foo\""),
            ("--endpoint=ftp://a list-units", "cannot use the endpoint: `ftp://a` is not a URL"),
        ] {
            let refused = parsed(typed, &[]).unwrap_err();
            assert!(refused.starts_with(begins), "{typed}: {refused}");
        }
    }

    #[test]
    fn remote_command_keeps_its_own_flags() {
        let expected =
            r#"Ssh { target: Either("ab"), line: "ls -debug --unit=x -A", forwards_agent: false }"#;
        assert_eq!(operation("ssh ab ls -debug --unit=x -A"), expected);
        assert_eq!(operation("ssh --ssh-port 2 ab -- ls -debug --unit=x -A"), expected);
    }

    #[test]
    fn exec_takes_the_flag_of_compose_for_no_terminal() {
        let expected = r#"Exec { name: "db", words: ["ls", "-T"], tty: Off }"#;
        for typed in ["exec -T db ls -T", "exec -T db -- ls -T", "exec db --no-tty -- ls -T"] {
            assert_eq!(operation(typed), expected, "{typed}");
        }
    }

    #[test]
    fn tunnel_is_a_host_with_an_optional_port() {
        for (typed, shown) in [
            ("a", "a"),
            ("a:22", "a"),
            ("a:80", "[a]:80"),
            ("fd00::1", "fd00::1"),
            ("[fd00::1]:2", "[fd00::1]:2"),
        ] {
            assert_eq!(
                settings("cat a", &[("FLEETCTL_TUNNEL", typed)]).tunnel.unwrap().to_string(),
                shown
            );
        }
        assert_eq!(settings("--tunnel= cat a", &[("FLEETCTL_TUNNEL", "a")]).tunnel, None);
    }
}
