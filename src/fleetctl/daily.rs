//! The verbs of `corebox` for daily work. They are those of `fleetctl`, with the Compose file of the directory as their default.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::path::Path;
use std::str::FromStr as _;

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::arguments::{ArgumentError, Arguments, JOURNAL_LINES, switch, value, yes};
use crate::carry_out;
use crate::command_line::{Invocation, Operation};
use crate::commands::{self, env_file, no_block, since, stack_name};
use crate::complete;
use crate::data::backups::now;
use crate::outdated::OutdatedOptions;
use crate::services::copying::Copying;
use crate::services::logs::{Selection, parse_statuses};
use crate::services::proxy::Ports;
use crate::services::stats::StatsOptions;
use crate::settings::Settings;
use crate::shell::terminal::Tty;
use crate::stack::compose_files::{Disk, is_compose};
use crate::stack::env;
use crate::subjects::{Project, Subject, Verb};
use crate::units::remote::JournalOptions;
use base::cli::environment;
use base::cli::output::{Output, format_argument};
use base::exit::{Exit, with_hint};
use fleet_api::wire::logs;
use fleet_api::wire::one_off::OneOff;
use fleet_api::wire::service_api::ServiceChange;
use stacks::compose;

/// Names of a Compose file, in Compose's order of preference.
const FILE_NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// Verbs of `data` that take a stack.
const OF_STACKS: [&str; 6] = ["backup", "backups", "restore", "check", "purge", "cancel"];
/// Verbs that change nothing.
const READING: [&str; 8] = ["ps", "logs", "stats", "outdated", "history", "why", "backups", "list"];
const LOG_LINES: u32 = 100;
const DAY_SECONDS: u64 = 24 * 3_600;

pub fn commands() -> Vec<Command> {
    let fleetctl = commands::command();
    // Its abbreviations stay its own.
    let of_fleetctl =
        |name| fleetctl.find_subcommand(name).cloned().unwrap_or_default().alias(None);
    let service = || {
        subject()
            .value_name("SERVICE")
            .required(true)
            .help("A service of the Compose file, or SERVICE.STACK")
    };

    let deploy = of_fleetctl("deploy").mut_arg("name", |files| {
        let help = "Compose files, their services to deploy, or a unit [default: the Compose file of this directory]";
        files.required(false).value_name("FILE|SERVICE").help(help)
    });
    let file = value("file").short('f').value_name("FILE").action(ArgAction::Append).hide(true);
    let data = OF_STACKS.into_iter().fold(of_fleetctl("data"), |data, name| {
        data.mut_subcommand(name, |verb| {
            of_project(verb).mut_arg("name", |stack| stack.required(false))
        })
    });
    let version = Arg::new("number").value_name("NUMBER").value_parser(clap::value_parser!(u32));

    let on_subjects = [
        of_fleetctl("exec")
            .about("Run a command in a container that runs")
            .mut_arg("name", |_| service().index(1))
            .mut_arg("words", |words| words.index(2)),
        Command::new("proxy").about("Lead a port of this computer to one of a service").args([
            service(),
            Arg::new("ports")
                .value_name("[LOCAL:]PORT")
                .required(true)
                .value_parser(Ports::from_str)
                .help("TCP port of the service, and another one on this computer"),
        ]),
        Command::new("cp").about("Copy a file or a directory from or to a container").args([
            Arg::new("source")
                .value_name("SOURCE")
                .required(true)
                .help("A path here, or SERVICE:PATH"),
            Arg::new("target")
                .value_name("TARGET")
                .required(true)
                .help("The same; just one of the two has a service"),
        ]),
        Command::new("run")
            .about("Run a command in a new container of a service")
            .arg(service())
            .args(run_flags()),
        verb("stop", "Stop services until `start` or the next deploy").arg(no_block()),
        verb("start", "Start stopped services").arg(no_block()),
        verb("restart", "Restart one instance after the other, or run a job again"),
        Command::new("scale").about("Change the number of a service's instances").args([
            service(),
            Arg::new("count").value_name("NUMBER"),
            no_block(),
        ]),
        verb(
            "rollback",
            "Undo the last deploy, or return to a stack's release or a service's version",
        )
        .args([version, yes(), no_block()])
        .arg(switch("keep-secrets").help("Keep the present values of the stack's secrets")),
        Command::new("promote")
            .about("Complete a canary or blue-green deploy")
            .args([service(), no_block()]),
        verb("history", "List the last releases of a stack, or versions of a service")
            .arg(format_argument()),
        verb("why", "Explain why an instance has no machine, does not run, or cannot connect").arg(
            value("to")
                .value_name("TARGET")
                .help("Say whether it reaches a service, MACHINE:PORT, `internet` or `lan`"),
        ),
        verb("destroy", "Remove services; their data stays").alias("down").arg(yes()),
    ];
    let others = [
        of_fleetctl("drain"),
        of_fleetctl("undrain"),
        of_fleetctl("login")
            .about("Store the login of a container registry; standard input is the password"),
        data.about("List, back up, restore and move the data of services"),
        env::command().mut_subcommands(of_project),
        of_fleetctl("secret"),
    ];
    // A deploy always builds, and never stays with the containers.
    let of_compose = [switch("detach").short('d').hide(true), switch("build").hide(true)];
    [deploy.alias("up").arg(file).args(of_compose)]
        .into_iter()
        .chain(overviews().into_iter().chain(on_subjects).map(of_project))
        .chain(others)
        .collect()
}

/// Adds the flags that decide which stack a Compose file stands for.
fn of_project(verb: Command) -> Command {
    verb.args([stack_name(), env_file()])
}

fn subject() -> Arg {
    let help = "A service, a stack or a Compose file [default: the Compose file of this directory]";
    Arg::new("name").value_name("NAME").help(help)
}

fn verb(name: &'static str, about: &'static str) -> Command {
    Command::new(name).about(about).arg(subject())
}

/// Returns the verbs that can also read all stacks at once.
fn overviews() -> [Command; 4] {
    let all = || switch("all").short('a').help("Take all stacks");
    let until = || since().id("until").long("until").help("End at such a time");
    [
        verb("ps", "List the instances, with their machines and states")
            .alias("top")
            .args([all(), format_argument()]),
        verb("logs", "Show the logs of services, also of lost machines, or with `--access` their requests")
            .mut_arg("name", |name| {
                name.num_args(1..).help("Services, stacks or a Compose file [default: the Compose file of this directory]")
            })
            .args(log_flags())
            .args([until().conflicts_with("follow"), all()]),
        verb("stats", "Show CPU, memory, disk, restarts and requests, now and for the last week")
            .mut_arg("name", |name| {
                name.help("A machine or a service, for its course; a stack [default: that of this directory, or all]")
            })
            .arg(since().help("Begin at this time, such as 2027-01-31T03:00:00Z, or `2h` ago [default: 1d]"))
            .args([until(), all(), format_argument()]),
        verb("outdated", "List the services whose images have newer versions").args([
            switch("check").help("Ask the registries now, and not only once a day"),
            all(),
            format_argument(),
        ]),
    ]
}

fn log_flags() -> [Arg; 9] {
    let pattern = |text: &str| logs::pattern(text).map(|_| text.to_owned());
    let lines = value("lines").short('n').visible_alias("tail").value_name("N");
    [
        switch("follow").short('f').help("Go on with new lines"),
        lines.help("Number of the last lines, or `all` [default: 100]"),
        since(),
        value("grep")
            .short('g')
            .value_name("PATTERN")
            .value_parser(pattern)
            .allow_hyphen_values(true)
            .help("Only lines with this regular expression; one without capitals matches any case"),
        switch("access").help("Show the requests that the load balancers have got"),
        value("status")
            .value_name("CODE")
            .value_parser(parse_statuses)
            .requires("access")
            .help("Only requests with this status, such as 404 or 5xx"),
        // Lines always have their times, and never colours.
        switch("timestamps").short('t').hide(true),
        switch("no-color").hide(true),
        value("output")
            .value_name("FORMAT")
            .value_parser(["short", "short-iso", "short-precise", "cat", "json"])
            .help("Format of the lines"),
    ]
}

fn run_flags() -> [Arg; 6] {
    // Compose would take the caller's value, which may be a password.
    let pair = |text: &str| {
        text.contains('=')
            .then(|| text.to_owned())
            .ok_or("write NAME=VALUE; all machines can read it")
    };
    let words = Arg::new("words").value_name("COMMAND").num_args(1..).trailing_var_arg(true);
    [
        // After `--entrypoint sh`, the first one is `-c`.
        words.allow_hyphen_values(true).help("Words in place of its `command`"),
        value("env")
            .short('e')
            .value_name("NAME=VALUE")
            .action(ArgAction::Append)
            .value_parser(pair)
            .help("Set a variable; it is no secret"),
        value("entrypoint").value_name("PROGRAM").help("Replace its `entrypoint`"),
        value("user").short('u').value_name("USER").help("Run as this user"),
        switch("no-tty").short('T').help("Use no terminal, as with a pipe or a file"),
        // The container is always removed.
        switch("rm").hide(true),
    ]
}

/// Runs one of the [`commands()`].
pub fn run(verb: &str, matches: &ArgMatches) -> Exit {
    let mut output = Output::of_process();
    let arguments = Arguments { matches, environment: &environment::variable };
    let (mut invocation, implied) = match arguments.daily(verb) {
        Ok((invocation, implied)) => (Ok(invocation), implied),
        Err(error) => (Err(error), None),
    };

    let failure = match complete(&mut invocation) {
        Ok(Some(settings)) if settings.is_adrift() => with_hint(
            "no cluster is selected".to_owned(),
            Some(
                "`corebox context list` lists those that you have, and `corebox cluster new` makes one",
            ),
        ),
        Err(error) => error.to_string(),
        Ok(settings) => {
            let changes = !READING.contains(&matches.subcommand_name().unwrap_or(verb));
            if let Some((project, settings)) = implied.zip(settings).filter(|_| changes) {
                announce(&project, settings, &mut output);
            }
            return carry_out(invocation, output);
        }
    };
    output.complain(failure);
    Exit::Failure
}

/// Names what the user has not typed. A terminal has the name of the context already.
fn announce(Project { stack, files, .. }: &Project, settings: &Settings, output: &mut Output) {
    match &settings.context {
        Some(_) if std::io::stderr().is_terminal() => {}
        Some(name) => output.complain(format_args!("context: {name}")),
        None => output.complain(format_args!("endpoint: {}", settings.endpoints[0])),
    }
    output.complain(format_args!("stack: {stack}, from {}", files.join(", ")));
}

/// Returns the Compose file of a directory, or of the nearest one above it.
fn find_file(directory: &Path) -> Option<String> {
    let mut paths = directory.ancestors().flat_map(|it| FILE_NAMES.map(|name| it.join(name)));
    let found = paths.find(|path| path.is_file())?;
    Some(found.trim_prefix(directory).display().to_string())
}

impl Arguments<'_> {
    /// Also returns the project, if no argument names it.
    fn daily(&self, verb: &str) -> Result<(Invocation, Option<Project>), ArgumentError> {
        let lacks_stack =
            |(name, own): (_, &ArgMatches)| OF_STACKS.contains(&name) && !own.contains_id("name");
        match verb {
            "deploy" => self.deploy(),
            "data"
                if let Some((_, matches)) =
                    self.matches.subcommand().filter(|it| lacks_stack(*it)) =>
            {
                let project = Arguments { matches, ..*self }.project_or_stack(None)?;
                Ok((
                    self.invocation(verb, None, Some(project.stack.clone()))?,
                    Some(project).filter(|it| !it.files.is_empty()),
                ))
            }
            "env" if let Some((verb, matches)) = self.matches.subcommand() => {
                Arguments { matches, ..*self }.env(verb)
            }
            "data" | "drain" | "undrain" | "login" | "secret" => {
                Ok((self.invocation(verb, None, None)?, None))
            }
            _ => {
                let (subject, verb) = self.on_subject(verb)?;
                let implied = subject
                    .project
                    .clone()
                    .filter(|it| subject.name.is_none() && !it.files.is_empty());
                let implied = implied.filter(|it| it.files != self.words("name"));
                Ok((
                    Invocation::Operation(
                        Box::new(self.settings()?),
                        Operation::OnSubject(subject, verb),
                    ),
                    implied,
                ))
            }
        }
    }

    /// Reads some Compose files, or else that of this directory.
    fn project(&self, mut files: Vec<String>) -> Result<Project, ArgumentError> {
        if files.is_empty() {
            let found = std::env::current_dir().ok().and_then(|directory| find_file(&directory));
            files.push(found.ok_or(ArgumentError::NoProject)?);
        }

        let mut stack =
            compose::translate(&self.request(&files), &compose::Known::default(), &Disk);
        match stack.notes.refusals.pop_first().filter(|_| stack.name.is_empty()) {
            Some(refusal) => Err(ArgumentError::Project(refusal)),
            None => Ok(Project { stack: stack.name, keys: stack.keys, files }),
        }
    }

    fn has_project_flags(&self) -> bool {
        ["stack", "env-file"].iter().any(|flag| !self.words(flag).is_empty())
    }

    /// Reads a Compose file, or else that of this directory. Where there is none, `--name` is enough.
    fn project_or_stack(&self, file: Option<String>) -> Result<Project, ArgumentError> {
        match (self.project(Vec::from_iter(file)), self.words("stack").pop()) {
            (Err(ArgumentError::NoProject), Some(name)) => {
                Ok(Project { stack: name.to_lowercase(), keys: BTreeSet::new(), files: Vec::new() })
            }
            (project, _) => project,
        }
    }

    fn env(&self, verb: &str) -> Result<(Invocation, Option<Project>), ArgumentError> {
        let project = self.project_or_stack(None)?;
        let operation = Operation::Env(project.stack.clone(), env::Verb::of(verb, self.matches));
        let implied = Some(project).filter(|project| !project.files.is_empty());
        Ok((Invocation::Operation(Box::new(self.settings()?), operation), implied))
    }

    fn deploy(&self) -> Result<(Invocation, Option<Project>), ArgumentError> {
        let typed = [self.words("file"), self.words("name")].concat();
        let is_unit = |word: &String| {
            !is_compose(word) && (word.contains(['@', '/']) || word.ends_with(".service"))
        };
        if typed.iter().any(is_unit) {
            return Ok((self.invocation("deploy", self.stack("deploy", &typed)?, None)?, None));
        }

        let (files, mut only): (Vec<_>, _) = typed.into_iter().partition(|word| is_compose(word));
        let is_implied = files.is_empty();
        let project = self.project(files)?;
        only.retain(|word| *word != project.stack || project.keys.contains(word));

        let request =
            self.stack("deploy", &project.files)?.map(|it| compose::Request { only, ..it });
        Ok((self.invocation("deploy", request, None)?, is_implied.then_some(project)))
    }

    fn on_subject(&self, verb: &str) -> Result<(Subject, Verb), ArgumentError> {
        let mut names = self.words("name").into_iter();
        let mut name = names.next();
        let time = |flag| self.matches.try_get_one::<u64>(flag).ok().flatten().copied();
        if time("since").zip(time("until")).is_some_and(|(since, until)| since > until) {
            return Err(ArgumentError::BackwardTimes);
        }
        let format = || self.matches.get_one("output").copied().unwrap_or_default();
        let (words, wait_limit) = (self.words("words"), self.wait_limit()?);

        let verb = match verb {
            "ps" => Verb::List(format()),
            "logs" => {
                let selection = Selection {
                    more: names.collect(),
                    until: time("until"),
                    grep: self.words("grep").concat(),
                    access: self.is_set("access"),
                    statuses: self.matches.get_one("status").copied(),
                };
                Verb::Logs(JournalOptions { selection, ..self.journal(LOG_LINES)? })
            }
            "stats" => {
                let until = time("until");
                let usual = until.unwrap_or_else(now).saturating_sub(DAY_SECONDS);
                Verb::Stats(StatsOptions {
                    since: time("since").unwrap_or(usual),
                    until,
                    format: format(),
                })
            }
            "outdated" => {
                Verb::Outdated(OutdatedOptions { checks: self.is_set("check"), format: format() })
            }
            "why" if let Some(target) = self.words("to").pop() => Verb::WhyBlocked(target),
            "why" => {
                Verb::Why(JournalOptions { prefers_calls: true, ..self.journal(JOURNAL_LINES)? })
            }
            "history" => Verb::History(format()),
            "exec" => Verb::Exec(words, self.tty()),
            "proxy" if let Some(ports) = self.matches.get_one("ports") => Verb::Proxy(*ports),
            "cp" => {
                let (service, copying) =
                    Copying::parse(&self.words("source").concat(), &self.words("target").concat())?;
                name = Some(service);
                Verb::Copy(copying)
            }
            "run" => Verb::Run(Box::new(OneOff {
                words,
                entrypoint: self.words("entrypoint").pop(),
                variables: self.words("env"),
                user: self.words("user").pop(),
                has_terminal: self.tty() == Tty::On,
            })),
            "stop" => Verb::Change(ServiceChange::Stop, wait_limit),
            "start" => Verb::Change(ServiceChange::Start, wait_limit),
            "restart" => Verb::Restart,
            "scale" => {
                let pair =
                    name.into_iter().chain(self.words("count")).collect::<Vec<_>>().join("=");
                let (service, count) = pair.split_once('=').ok_or(ArgumentError::Scale)?;
                name = Some(service.to_owned());
                Verb::Change(
                    ServiceChange::Scale(count.parse().or(Err(ArgumentError::Scale))?),
                    wait_limit,
                )
            }
            "promote" => Verb::Change(ServiceChange::Promote, wait_limit),
            "rollback" => {
                // In the directory of a stack, the number stands alone.
                let given = self.matches.get_one("number").copied();
                let is_number = |word: &mut String| given.is_none() && word.parse::<u32>().is_ok();
                let alone = name.take_if(is_number).and_then(|word| word.parse().ok());
                Verb::Rollback(self.rollback(given.or(alone), wait_limit))
            }
            _ => Verb::Destroy { is_agreed: self.is_set("yes") },
        };

        let file = name.take_if(|name| is_compose(name) && Path::new(name).is_file());
        let project = match self.project_or_stack(file) {
            _ if self.is_set("all") => None,
            Err(ArgumentError::NoProject) if verb.takes_all() => None,
            // A broken file must not be in the way of a full name.
            Err(_) if name.is_some() && !self.has_project_flags() => None,
            project => Some(project?),
        };

        let subject = Subject { name, project };
        match (&subject.name, &subject.project) {
            (Some(name), Some(Project { stack, .. }))
                if !self.words("stack").is_empty() && subject.stack() != *stack =>
            {
                Err(ArgumentError::TwoStacks { name: name.clone(), stack: stack.clone() })
            }
            _ => Ok((subject, verb)),
        }
    }
}

#[cfg(test)]
pub(crate) fn invocation(typed: &str) -> Invocation {
    parse(typed).unwrap()
}

#[cfg(test)]
fn parse(typed: &str) -> Result<Invocation, ArgumentError> {
    let command = Command::new("corebox").no_binary_name(true).subcommands(commands());
    let matches = command.try_get_matches_from(typed.split_whitespace()).unwrap();
    let (verb, matches) = matches.subcommand().unwrap();
    Arguments { matches, environment: &|_| None }.daily(verb).map(|(invocation, _)| invocation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_compose_file_counts_and_no_override_does() {
        let root = tempfile::tempdir().unwrap();
        let inner = root.path().join("app/src");
        std::fs::create_dir_all(&inner).unwrap();
        for name in ["compose.yaml", "app/docker-compose.yml", "app/src/compose.override.yaml"] {
            std::fs::write(root.path().join(name), "").unwrap();
        }

        assert_eq!(find_file(root.path()).unwrap(), "compose.yaml");
        assert!(find_file(&inner).unwrap().ends_with("/app/docker-compose.yml"));
    }

    #[test]
    fn flag_and_argument_must_name_one_stack() {
        assert!(parse("stop --name staging web.staging@1").is_ok());

        let refusal = parse("stop --name staging web.shop").unwrap_err().to_string();
        assert!(refusal.starts_with("`web.shop` is not of the stack staging"), "{refusal}");
    }

    #[test]
    fn verbs_of_compose_lead_to_ours() {
        for (typed, ours) in [("down shop", "destroy shop"), ("top shop", "ps shop")] {
            assert_eq!(format!("{:?}", invocation(typed)), format!("{:?}", invocation(ours)));
        }
        assert!(matches!(parse("up -d --build missing.yaml"), Err(ArgumentError::Project(_))));
    }

    #[test]
    fn command_of_run_keeps_its_own_flags() {
        let parsed = format!("{:?}", invocation("run --rm -e A=1 web.shop rake -e x --user y"));
        assert!(parsed.contains(r#"["rake", "-e", "x", "--user", "y"], entrypoint: None, variables: ["A=1"], user: None"#));
    }
}
