//! The verbs of `fleetctl data` that the members carry out: backups, restores and moves.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use clap::{Arg, ArgAction, ArgMatches, Command};
use serde::de::DeserializeOwned;

use crate::arguments::{switch, value, yes};
use crate::data::jobs::JobError;
use crate::data::restoring::RestoreRequest;
use crate::session::{CommandResult, Session};
use base::cli::consent::Consent;
use base::cli::context::is_name;
use base::cli::output::{Format, format_argument};
use base::clock::{Clock as _, SystemClock, Timestamp};
use fleet_api::wire::backups::promise::{self, Facts};
use fleet_api::wire::backups::{
    self, Action, CATALOGS, Catalog, Cause, JOBS, Job, JobPhase, Point, ROLL_CALL,
};
use fleet_api::wire::data;
use fleet_api::wire::events::printable;
use rpc::document;
use rpc::keys::{Delete, Expect, Keys, KeysFailure};
use rpc::wire::settings::SETTINGS;

/// Each has the name of a stack, but a move and a drop that of their data, and an evacuation that of its machine.
#[derive(Debug)]
pub(crate) struct Verb(String, Kind);

#[derive(Debug)]
enum Kind {
    Backup,
    List(Format),
    Restore(RestoreRequest),
    /// It has the machine.
    Move(Option<String>),
    Check,
    Purge {
        place: Option<String>,
        is_forced: bool,
        consent: Consent,
    },
    Drop {
        machine: Option<String>,
        consent: Consent,
    },
    Vacate,
    Cancel {
        is_forced: bool,
    },
}

pub(crate) fn commands() -> [Command; 9] {
    let of_stack = |verb, about| {
        let stack = Arg::new("name").value_name("STACK").required(true);
        Command::new(verb).about(about).arg(stack.help("A stack, or a service outside of stacks"))
    };
    let machine = |help| value("machine").value_name("ID").help(help);

    let restore = [
        value("at").value_name("TIME").value_parser(parse_time).help(
            "Take the last backup up to this time, such as 2027-01-31T03:00:00Z, or `2h` ago",
        ),
        value("only").value_name("DATA").action(ArgAction::Append).help(
            "Restore only this volume or directory, and leave the services as they are; repeatable",
        ),
        machine("Put the data on this machine; if some has lost its machine, only that"),
        value("from")
            .value_name("s3://BUCKET/PREFIX")
            .requires("directory")
            .help("Read the bucket of another cluster, with the keys in AWS_*"),
        value("directory").value_name("DIR").requires("from").help("Directory of that cluster"),
        value("into")
            .value_name("OTHER")
            .conflicts_with_all(["from", "machine"])
            .help("Copy only the files, into the data of this other stack; the first one runs on"),
        switch("no-backup").help("Do not back up the present data first"),
        yes(),
    ];
    let place =
        value("place").value_name("PLACE").help("Only there; the other destinations fill it again");
    [
        of_stack("backup", "Back up the data now, without a restart"),
        of_stack("backups", "List the backups and their destinations").arg(format_argument()),
        of_stack("restore", "Return to the data and the version of a backup").args(restore),
        Command::new("move")
            .about("Move data and its units to another machine, with a short stop")
            .arg(Arg::new("name").value_name("NAME").required(true))
            .arg(machine("The new machine [default: one with little data]")),
        of_stack("check", "Fill the destinations, remove old backups, and read all the others"),
        of_stack("purge", "Delete all backups").args([
            place,
            switch("in-use").help("Also if the stack is still deployed"),
            yes(),
        ]),
        Command::new("drop")
            .about("Remove the files that restores, moves and imports have put aside")
            .arg(Arg::new("name").value_name("NAME").required(true))
            .args([machine("Only on this machine"), yes()]),
        Command::new("vacate")
            .about("Copy a member's backups to others; `corebox machine retire` does this first")
            .arg(Arg::new("name").value_name("MACHINE").required(true)),
        of_stack("cancel", "End the backup, restore or move that runs")
            .arg(switch("force").help("Also if it has begun to replace data")),
    ]
}

/// Returns a Unix time.
pub(crate) fn parse_time(text: &str) -> Result<u64, &'static str> {
    if let Some(ago) = base::go_duration::age(text) {
        return Ok(now().saturating_sub(ago));
    }
    // As for events, a date is its beginning in UTC.
    let time = text.parse::<jiff::Timestamp>().or_else(|_| format!("{text}T00:00:00Z").parse());
    let time = time.ok().and_then(|it| it.as_second().try_into().ok());
    time.ok_or("write a time with its zone, such as `2027-01-31T03:00:00Z`, or an age such as `2h`")
}

pub(crate) fn now() -> u64 {
    SystemClock.now().as_secs()
}

impl Verb {
    /// Returns `None` for a verb that is not among the [`commands`]. `stack` counts if the command line names none.
    pub(crate) fn of(verb: &str, matches: &ArgMatches, stack: Option<String>) -> Option<Self> {
        let text = |id| matches.get_one::<String>(id).cloned();
        let consent = || Consent::yes(matches.get_flag("yes"));
        let kind = match verb {
            "backup" => Kind::Backup,
            "backups" => Kind::List(matches.get_one("output").copied().unwrap_or_default()),
            "restore" => Kind::Restore(RestoreRequest {
                until: matches.get_one("at").copied(),
                machine: text("machine"),
                from: text("from").zip(text("directory").map(PathBuf::from)),
                only: matches.get_many("only").unwrap_or_default().cloned().collect(),
                into: text("into"),
                skips_backup: matches.get_flag("no-backup"),
                consent: consent(),
            }),
            "move" => Kind::Move(text("machine")),
            "check" => Kind::Check,
            "purge" => Kind::Purge {
                place: text("place"),
                is_forced: matches.get_flag("in-use"),
                consent: consent(),
            },
            "drop" => Kind::Drop { machine: text("machine"), consent: consent() },
            "vacate" => Kind::Vacate,
            "cancel" => Kind::Cancel { is_forced: matches.get_flag("force") },
            _ => return None,
        };
        Some(Self(text("name").or(stack)?.trim_end_matches('/').to_owned(), kind))
    }
}

/// Returns the size and the last backup of some data, for `data list`.
pub(crate) fn cells(name: &str, catalogs: &BTreeMap<String, Catalog>) -> [String; 2] {
    let newest = catalogs.values().filter_map(|it| it.newest_of(name)).max_by_key(|it| it.time);
    let size = newest.and_then(|point| point.sizes.get(name)).map(|bytes| backups::size(*bytes));
    let last = match (catalogs.values().find_map(|it| it.skipped.get(name)), newest) {
        (Some(why), _) => format!("none: {}", printable(why)),
        (None, Some(point)) => backups::age(point.time, now()),
        (None, None) => "none".to_owned(),
    };
    [size.unwrap_or_else(|| "-".to_owned()), last]
}

/// Returns the reason for a backup, and what is special about it.
fn cause_of(point: &Point) -> String {
    let cause = match point.cause {
        Cause::Schedule => "schedule",
        Cause::Deploy => "deploy",
        Cause::Restore => "before a restore",
        Cause::Command => "command",
    };
    let list = |names: &BTreeSet<String>| Vec::from_iter(names.clone()).join(", ");
    let lacks = (!point.is_whole()).then(|| format!(", without {}", list(&point.missing)));
    let is_rejected = point.cause != Cause::Restore && !point.rejected.is_empty();
    let rejected = is_rejected.then(|| format!(", rejected for {}", list(&point.rejected)));
    [cause.to_owned()].into_iter().chain(lacks).chain(rejected).collect()
}

impl Session {
    pub(crate) async fn on_backups(&mut self, Verb(stack, kind): Verb) -> CommandResult {
        if !matches!(kind, Kind::Move(_) | Kind::Drop { .. } | Kind::Vacate) && !is_name(&stack) {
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
            Kind::Purge { place, is_forced, consent } => {
                self.purge(&stack, place, is_forced, consent).await
            }
            Kind::Drop { machine, consent } => self.drop_leftovers(stack, machine, consent).await,
            Kind::Vacate => self.vacate(&stack).await,
            Kind::Cancel { is_forced } => self.cancel(&stack, is_forced).await,
        }
    }

    pub(crate) fn keys(&mut self) -> CommandResult<Arc<dyn Keys>> {
        let keys = self.vault.as_ref().map(|vault| vault.keys.clone());
        keys.ok_or_else(|| self.failed("Error", &JobError::NoStore))
    }

    pub(crate) fn of_store<T>(&mut self, result: Result<T, KeysFailure>) -> CommandResult<T> {
        result.map_err(|failure| self.failed("Error with the backups", &JobError::from(failure)))
    }

    pub(crate) async fn read_key<T: DeserializeOwned>(
        &mut self,
        path: &str,
    ) -> CommandResult<Option<T>> {
        let keys = self.keys()?;
        self.of_store(document::parsed(&*keys, path).await)
    }

    pub(crate) async fn machine_if_given(
        &mut self,
        typed: Option<String>,
    ) -> CommandResult<Option<String>> {
        match typed {
            Some(typed) => self.machine(Some(&typed)).await.map(Some),
            None => Ok(None),
        }
    }

    /// Returns the catalog of one stack or of all, by name. It fails for one that cannot be read, which may list anything.
    pub(crate) async fn catalogs(
        &mut self,
        only: Option<&str>,
    ) -> CommandResult<BTreeMap<String, Catalog>> {
        let (keys, mut all) = (self.keys()?, BTreeMap::new());
        let nodes = self.of_store(document::list(&*keys, CATALOGS).await)?.into_iter();
        for (stack, node) in nodes.filter(|(stack, _)| only.is_none_or(|only| only == stack)) {
            let catalog =
                serde_json::from_str(&node.value.unwrap_or_default()).map_err(|error| {
                    self.refuse(format_args!(
                        "Cannot read the catalog of {stack}: {error}\n\
                     hint: after `etcdctl rm {CATALOGS}/{stack}`, the members rebuild it"
                    ))
                })?;
            all.insert(stack, catalog);
        }
        Ok(all)
    }

    /// Returns those that can be read, for a listing that does without them.
    pub(crate) async fn catalogs_if_known(&mut self) -> Option<BTreeMap<String, Catalog>> {
        let keys = self.vault.as_ref()?.keys.clone();
        document::all_parsed(&*keys, CATALOGS).await.ok()
    }

    async fn list_backups(&mut self, stack: &str, format: Format) -> CommandResult {
        let Some(catalog) = self.catalogs(Some(stack)).await?.remove(stack) else {
            let all = self.catalogs_if_known().await.unwrap_or_default();
            let known = all.into_keys().collect::<Vec<_>>().join(", ");
            let known = if known.is_empty() { "none".to_owned() } else { known };
            return Err(self.refuse(format_args!(
                "No backup of {stack} is known\nhint: stacks with data: {known}"
            )));
        };

        if format == Format::Table {
            let mut shown = catalog.clone();
            for place in shown.places.values_mut().filter(|place| place.away_since.is_some()) {
                place.label += " (away)";
            }
            let row = |point: &Point| {
                vec![
                    Timestamp::from_secs(point.time).rfc3339(),
                    printable(&cause_of(point)),
                    backups::size(point.bytes()),
                    format!("{} ms", point.pause_ms),
                    shown.labels(&point.places),
                ]
            };
            let rows: Vec<_> = catalog.points.iter().map(row).collect();
            self.print_table(&["TIME", "CAUSE", "SIZE", "PAUSE", "PLACES"], &rows);
        } else {
            self.print_records(format, &catalog.points);
        }

        self.warn_of_backups(stack, &catalog).await
    }

    /// Prints what `corebox status` has to say about the backups of a stack.
    async fn warn_of_backups(&mut self, stack: &str, catalog: &Catalog) -> CommandResult {
        let roll_call = self.read_key(ROLL_CALL).await?;
        let settings = self.read_key(SETTINGS).await?.unwrap_or_default();
        let present = self.machines().await?.into_iter().map(|machine| machine.id).collect();
        let facts = Facts {
            roll_call: roll_call.as_ref(),
            data: &self.data().await?,
            present: &present,
            stopped: &BTreeSet::new(),
            settings: &settings,
            now: now(),
        };

        for finding in promise::judge_stack(stack, catalog, &facts) {
            self.output.complain(format_args!("WARNING: {}", printable(&finding.to_string())));
        }
        Ok(())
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
    pub(crate) async fn move_all_data(&mut self, machine: &str) -> CommandResult {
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
            let (noun, is_committed) = match serde_json::from_str::<Job>(&text) {
                Ok(job) if !job.has_ended() => {
                    (job.action.noun(), matches!(job.phase, JobPhase::Committed(_)))
                }
                // That of a later version may have come as far.
                Err(_) if index != document::ABSENT => ("job", true),
                Ok(_) | Err(_) => return Err(self.refuse(format_args!("Nothing runs for {stack}"))),
            };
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
}
