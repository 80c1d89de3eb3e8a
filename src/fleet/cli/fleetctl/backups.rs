//! The verbs of `fleetctl data` that the members carry out: backups, restores and moves.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::sync::Arc;

use clap::{Arg, ArgMatches, Command};

use crate::cli::fleetctl::command_line::{switch, value};
use crate::cli::fleetctl::jobs::JobError;
use crate::cli::fleetctl::session::{CommandResult, Session};
use crate::compose::Stack;
use crate::wire::backups::{
    self, Action, CATALOGS, Catalog, Cause, JOBS, Job, JobPhase, JobResult, POLICIES, Point,
    Policy, Source,
};
use crate::wire::data;
use crate::wire::events::printable;
use base::cli::context::is_name;
use base::cli::environment;
use base::cli::output::{Format, Listing, format_argument};
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::exit::chain;
use base::tasks::blocking;
use rpc::document;
use rpc::keys::{Delete, Expect, Keys, KeysFailure, Write};
use rpc::wire::settings::{DATA_BACKUPS, SETTINGS, Settings};

/// Each has the name of a stack, but a move that of its data.
#[derive(Debug)]
pub(super) struct Verb(String, Kind);

#[derive(Debug)]
enum Kind {
    Backup,
    List(Format),
    Restore(Restore),
    /// It has the machine.
    Move(Option<String>),
    Check,
    Purge {
        place: Option<String>,
        is_agreed: bool,
    },
    Cancel {
        is_forced: bool,
    },
}

#[derive(Debug)]
struct Restore {
    until: Option<u64>,
    machine: Option<String>,
    /// Bucket and directory of another cluster.
    from: Option<(String, PathBuf)>,
    is_agreed: bool,
}

pub(super) fn commands() -> [Command; 7] {
    let of_stack = |verb, about| {
        let stack = Arg::new("name").value_name("STACK").required(true);
        Command::new(verb).about(about).arg(stack.help("A stack, or a service outside of stacks"))
    };
    let machine = |help| value("machine").value_name("ID").help(help);
    let yes = || switch("yes").help("Do not ask");

    let restore = [
        value("at").value_name("TIME").value_parser(parse_time).help(
            "Take the last backup up to this time, such as 2027-01-31T03:00:00Z, or `2h` ago",
        ),
        machine("Put the data on this machine; if some has lost its machine, only that"),
        value("from")
            .value_name("s3://BUCKET/PREFIX")
            .requires("directory")
            .help("Read the bucket of another cluster, with the keys in AWS_*"),
        value("directory").value_name("DIR").requires("from").help("Directory of that cluster"),
        yes(),
    ];
    let place =
        value("place").value_name("PLACE").help("Only there; the other places fill it again");
    [
        of_stack("backup", "Back up the data now, without a restart"),
        of_stack("backups", "List the backups and their places").arg(format_argument()),
        of_stack("restore", "Return to the data and the version of a backup").args(restore),
        Command::new("move")
            .about("Move data and its units to another machine, with a short stop")
            .arg(Arg::new("name").value_name("NAME").required(true))
            .arg(machine("The new machine [default: one with little data]")),
        of_stack("check", "Fill the places, remove old backups, and read all the others"),
        of_stack("purge", "Delete all backups").args([place, yes()]),
        of_stack("cancel", "End the backup, restore or move that runs")
            .arg(switch("force").help("Also if it has begun to replace data")),
    ]
}

/// Returns a Unix time.
pub(super) fn parse_time(text: &str) -> Result<u64, &'static str> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok());
    let ago = days.map(|days| u64::from(days) * 24 * 3_600);
    if let Some(ago) = ago.or_else(|| base::go_duration::parse(text).map(|ago| ago.as_secs())) {
        return Ok(now().saturating_sub(ago));
    }
    // As for events, a date is its beginning in UTC.
    let time = text.parse::<jiff::Timestamp>().or_else(|_| format!("{text}T00:00:00Z").parse());
    let time = time.ok().and_then(|it| it.as_second().try_into().ok());
    time.ok_or("write a time with its zone, such as `2027-01-31T03:00:00Z`, or an age such as `2h`")
}

fn now() -> u64 {
    SystemClock.now().as_secs()
}

impl Verb {
    /// Returns `None` for a verb that is not among the [`commands`]. `stack` counts if the command line names none.
    pub(super) fn of(verb: &str, matches: &ArgMatches, stack: Option<String>) -> Option<Self> {
        let text = |id| matches.get_one::<String>(id).cloned();
        let kind = match verb {
            "backup" => Kind::Backup,
            "backups" => Kind::List(matches.get_one("output").copied().unwrap_or_default()),
            "restore" => Kind::Restore(Restore {
                until: matches.get_one("at").copied(),
                machine: text("machine"),
                from: text("from").zip(text("directory").map(PathBuf::from)),
                is_agreed: matches.get_flag("yes"),
            }),
            "move" => Kind::Move(text("machine")),
            "check" => Kind::Check,
            "purge" => Kind::Purge { place: text("place"), is_agreed: matches.get_flag("yes") },
            "cancel" => Kind::Cancel { is_forced: matches.get_flag("force") },
            _ => return None,
        };
        Some(Self(text("name").or(stack)?.trim_end_matches('/').to_owned(), kind))
    }
}

/// Returns the catalogs by their stacks.
pub(super) async fn catalogs(keys: &dyn Keys) -> Result<BTreeMap<String, Catalog>, KeysFailure> {
    document::all_parsed(keys, CATALOGS).await
}

/// Returns the size and the last backup of some data, for `data list`.
pub(super) fn cells(name: &str, catalogs: &BTreeMap<String, Catalog>) -> [String; 2] {
    let newest = catalogs.values().filter_map(|it| it.newest_of(name)).max_by_key(|it| it.time);
    let size = newest.and_then(|point| point.sizes.get(name)).map(|bytes| backups::size(*bytes));
    let last = match (catalogs.values().find_map(|it| it.skipped.get(name)), newest) {
        (Some(why), _) => format!("none: {}", printable(why)),
        (None, Some(point)) => backups::age(point.time, now()),
        (None, None) => "none".to_owned(),
    };
    [size.unwrap_or_else(|| "-".to_owned()), last]
}

fn describe(point: &Point) -> String {
    let (time, age) = (Timestamp::from_secs(point.time).rfc3339(), backups::age(point.time, now()));
    format!("{time}, {age}, with {}", backups::size(point.bytes()))
}

impl Session {
    pub(super) async fn on_backups(&mut self, Verb(stack, kind): Verb) -> CommandResult {
        if !matches!(kind, Kind::Move(_)) && !is_name(&stack) {
            return Err(self.refuse(format_args!("`{stack}` is not the name of a stack\nhint: a service outside of stacks goes by its name without `@.service`")));
        }

        match kind {
            Kind::Backup => self.job(&stack, Action::Backup(Cause::Command)).await.map(drop),
            Kind::List(format) => self.list_backups(&stack, format).await,
            Kind::Restore(restore) => self.restore(&stack, restore).await,
            Kind::Move(typed) => {
                let machine = self.machine_if_given(typed).await?;
                self.move_data(stack, machine).await
            }
            Kind::Check => self.job(&stack, Action::Check).await.map(drop),
            Kind::Purge { place, is_agreed } => {
                let extent = place.as_deref().unwrap_or("all places");
                let question = format!("Delete the backups of {stack} in {extent} for good?");
                self.agree(&question, is_agreed).await?;
                self.job(&stack, Action::Purge { place }).await.map(drop)
            }
            Kind::Cancel { is_forced } => self.cancel(&stack, is_forced).await,
        }
    }

    fn keys(&mut self) -> CommandResult<Arc<dyn Keys>> {
        let keys = self.vault.as_ref().map(|vault| vault.keys.clone() as Arc<dyn Keys>);
        keys.ok_or_else(|| self.failed("Error", &JobError::NoStore))
    }

    fn of_store<T>(&mut self, result: Result<T, KeysFailure>) -> CommandResult<T> {
        result.map_err(|failure| self.failed("Error with the backups", &JobError::from(failure)))
    }

    async fn machine_if_given(&mut self, typed: Option<String>) -> CommandResult<Option<String>> {
        match typed {
            Some(typed) => self.machine(Some(&typed)).await.map(Some),
            None => Ok(None),
        }
    }

    /// Runs a job, and prints its result.
    async fn job(&mut self, stack: &str, action: Action) -> CommandResult<Option<Point>> {
        let failed = format!("Error in the {} of {stack}", action.noun());
        let result = self.run_job(stack, action).await;
        let JobResult { lines, warnings, failure, point } =
            result.map_err(|error| self.failed(&failed, &error))?;

        for line in lines {
            self.output.line(printable(&line));
        }
        for warning in warnings {
            self.output.complain(format_args!("WARNING: {}", printable(&warning)));
        }
        if failure.is_empty() {
            return Ok(point);
        }
        Err(self.refuse(format_args!("{failed}: {}", printable(&failure))))
    }

    pub(super) async fn agree(&mut self, question: &str, is_agreed: bool) -> CommandResult {
        if is_agreed {
            return Ok(());
        }
        if io::stdin().is_terminal() {
            self.output.prompt(format_args!("{question} [y/N] "));
            let answer = blocking(|| io::stdin().lines().next().and_then(Result::ok)).await;
            if ["y", "yes"].contains(&&*answer.unwrap_or_default().trim().to_lowercase()) {
                return Ok(());
            }
        }
        Err(self.refuse("Nothing is changed\nhint: `--yes` agrees without a question"))
    }

    async fn list_backups(&mut self, stack: &str, format: Format) -> CommandResult {
        let keys = self.keys()?;
        let mut all = self.of_store(catalogs(&*keys).await)?;
        let Some(catalog) = all.remove(stack) else {
            let known = all.into_keys().collect::<Vec<_>>().join(", ");
            let known = if known.is_empty() { "none".to_owned() } else { known };
            return Err(self.refuse(format_args!(
                "No backup of {stack} is known\nhint: stacks with data: {known}"
            )));
        };

        if format == Format::Table {
            let row = |point: &Point| {
                let cause = format!("{:?}", point.cause).to_lowercase();
                let lacks = point.missing.iter().cloned().collect::<Vec<_>>().join(", ");
                vec![
                    Timestamp::from_secs(point.time).rfc3339(),
                    if point.is_whole() { cause } else { format!("{cause}, without {lacks}") },
                    backups::size(point.bytes()),
                    format!("{} ms", point.pause_ms),
                    catalog.labels(&point.places),
                ]
            };
            let rows: Vec<_> = catalog.points.iter().map(row).collect();
            let headers = &["TIME", "CAUSE", "SIZE", "PAUSE", "PLACES"];
            self.output.listing(format, &Listing { headers, rows: &rows, cells: Clone::clone });
        } else {
            let listing = Listing { headers: &[], rows: &catalog.points, cells: |_| Vec::new() };
            self.output.listing(format, &listing);
        }

        let places = catalog.places.values().map(|place| (&*place.label, &place.failure));
        for (subject, why) in
            places.chain([(stack, &catalog.failure)]).filter(|it| !it.1.is_empty())
        {
            self.output.complain(format_args!("WARNING: {subject}: {}", printable(why)));
        }
        for problem in catalog.problems(stack, now()) {
            self.output.complain(format_args!("WARNING: {}", printable(&problem)));
        }
        Ok(())
    }

    async fn restore(&mut self, stack: &str, restore: Restore) -> CommandResult {
        let Some((address, directory)) = &restore.from else {
            return self.find_and_restore(stack, restore).await;
        };
        let vault = self.vault.clone().ok_or_else(|| self.failed("Error", &JobError::NoStore))?;
        let source = Source::read(address, directory, environment::variable);
        let source =
            source.map_err(|error| self.refuse(format_args!("Error: {}", chain(&error))))?;

        let name = Source::secret_name(stack);
        let set =
            vault.trust.set_secret(&name, serde_json::json!(source).to_string().as_bytes()).await;
        set.map_err(|error| self.refuse(format_args!("Error storing the bucket's keys: {error}")))?;
        let result = self.find_and_restore(stack, restore).await;

        // A job that goes on needs it, and removes it.
        let job = document::parsed::<Job>(&*vault.keys, &format!("{JOBS}/{stack}")).await;
        if job.is_ok_and(|job| job.is_none_or(|job| job.has_ended())) {
            vault.remove(&name).await.ok();
        }
        result
    }

    async fn find_and_restore(&mut self, stack: &str, restore: Restore) -> CommandResult {
        let Restore { until, machine, from, is_agreed } = restore;
        let (machine, is_foreign) = (self.machine_if_given(machine).await?, from.is_some());
        let point = self.job(stack, Action::Find { until, is_foreign }).await?.unwrap_or_default();

        self.output.line(format_args!("{stack} returns to its backup of {}", describe(&point)));
        for name in &point.missing {
            self.output
                .complain(format_args!("WARNING: that backup lacks {name}, which stays as it is"));
        }
        self.agree("Stop it, and put its present data aside?", is_agreed).await?;
        self.job(stack, Action::Restore { point: point.id, machine, is_foreign }).await.map(drop)
    }

    async fn move_data(&mut self, name: String, machine: Option<String>) -> CommandResult {
        let all = self.data().await?;
        self.known(&name, &all)?;

        let holdings = self.client.holdings().await;
        let holdings =
            holdings.map_err(|error| self.failed("Error retrieving list of data", &error))?;
        let owner = holdings.into_values().find(|holding| holding.data.contains_key(&name));
        let stack = owner.map_or_else(|| data::file_name(&name), |holding| holding.name);
        self.job(&stack, Action::Move { name, machine }).await.map(drop)
    }

    /// Moves all data of a machine to others.
    pub(super) async fn move_all_data(&mut self, machine: &str) -> CommandResult {
        let names = self.data().await?.into_iter().filter(|data| data.machine == machine);
        for name in names.map(|data| data.name) {
            // It may have gone along with other data.
            if self.data().await?.iter().any(|it| it.name == name && it.machine == machine) {
                self.move_data(name, None).await?;
            }
        }
        Ok(())
    }

    async fn cancel(&mut self, stack: &str, is_forced: bool) -> CommandResult {
        let (keys, path) = (self.keys()?, format!("{JOBS}/{stack}"));
        let (noun, is_committed) = loop {
            let (text, index) =
                self.of_store(document::read(&*keys, &path).await)?.unwrap_or_default();
            let job = serde_json::from_str::<Job>(&text).ok().filter(|it| !it.has_ended());
            let job = job.ok_or_else(|| self.refuse(format_args!("Nothing runs for {stack}")))?;

            let (noun, is_committed) =
                (job.action.noun(), matches!(job.phase, JobPhase::Committed(_)));
            if is_committed && !is_forced {
                return Err(self.refuse(format_args!(
                    "The {noun} of {stack} has begun to replace data, so it goes on\n\
                     hint: `--force` ends it, and may leave services stopped or destroyed"
                )));
            }
            // It may be committed at any moment.
            let unchanged = Delete { recursive: false, dir: false, expect: Expect::Index(index) };
            match keys.delete(&path, unchanged).await {
                Err(failure) if failure.is_conflict() => {}
                removed => break self.of_store(removed).map(|_| (noun, is_committed))?,
            }
        };

        self.output.line(format_args!("The {noun} of {stack} is cancelled"));
        if is_committed {
            self.output.complain(
                "WARNING: services may be stopped or destroyed until you repeat the command",
            );
        }
        Ok(())
    }

    /// Stores the settings of a stack's backups. Returns `true` if it has a schedule.
    pub(super) async fn set_policy(&mut self, stack: &Stack) -> CommandResult<bool> {
        let Some(keys) = self.vault.as_ref().map(|vault| vault.keys.clone()) else {
            if stack.backup.is_some() {
                self.output.complain(format_args!(
                    "WARNING: `x-backup` has no effect: {}",
                    JobError::NoStore
                ));
            }
            return Ok(false);
        };

        let path = format!("{POLICIES}/{}", stack.name);
        let written = match &stack.backup {
            Some(policy) => {
                keys.put(&path, Write::set(serde_json::json!(policy).to_string())).await.map(drop)
            }
            None => document::remove(&*keys, &path).await.map(drop),
        };
        self.of_store(written)?;

        let settings: Settings =
            self.of_store(document::parsed(&*keys, SETTINGS).await)?.unwrap_or_default();
        // Without the setting the members' configs decide, and only the catalog shows how.
        let catalog =
            document::parsed::<Catalog>(&*keys, &format!("{CATALOGS}/{}", stack.name)).await;
        let has_schedule = self.of_store(catalog)?.is_some_and(|catalog| catalog.every > 0);
        let is_on = settings.get(&DATA_BACKUPS).unwrap_or(has_schedule);
        Ok(stack.backup.as_ref().unwrap_or(&Policy::default()).period(is_on) > 0)
    }

    /// Backs up a stack that is about to change. A failure only warns, since a fix must be deployable.
    pub(super) async fn back_up_before_deploy(&mut self, stack: &str) {
        if self.job(stack, Action::Backup(Cause::Deploy)).await.is_err() {
            self.output.complain("WARNING: the deploy goes on without a complete backup");
        }
    }
}
