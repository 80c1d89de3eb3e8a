//! `fleetctl data`: lists, chooses, forgets, exports and imports what `Data=` names.

pub(crate) mod backups;
pub(crate) mod discarding;
pub(crate) mod jobs;
pub(crate) mod restoring;
pub(crate) mod transfer;

use std::collections::BTreeMap;
use std::io::IsTerminal as _;

use clap::{Arg, ArgMatches, Command};

use crate::arguments::{switch, value, yes};
use crate::columns::{Ids, machine_label};
use crate::data::discarding::leftover_rows;
use crate::data::transfer::{Action, Destination, Transfer};
use crate::session::{CommandResult, Session};
use crate::units::remote::label;
use base::cli::consent::Consent;
use base::cli::output::{Format, format_argument};
use fleet_api::client::StateFilter;
use fleet_api::wire::api::Machine;
use fleet_api::wire::backups::Stranded;
use fleet_api::wire::data::{self, CopyState, Data};
use stacks::cluster::by_id;
use stacks::state::place;

/// Least likeness, from 0 to 1, of a name that a mistyped one may mean.
const LIKENESS_MIN: f32 = 0.7;

type Machines = BTreeMap<String, Machine>;

#[derive(Debug)]
pub(crate) enum Verb {
    List(Format),
    /// List each copy.
    ListAll(Format),
    Forget(String, Consent),
    /// Each has the name, and the start of a machine's id.
    Use(String, String, Consent),
    Export(String, Option<String>),
    Import(String, Option<String>, Consent),
}

pub(crate) fn command() -> Command {
    let named = |verb, about| {
        Command::new(verb).about(about).arg(Arg::new("name").value_name("NAME").required(true))
    };
    let machine = |help| value("machine").value_name("ID").help(help);

    Command::new("data")
        .about("List, back up, restore and move the data that keeps services on their machines")
        .subcommand_required(true)
        .subcommands([
            Command::new("list")
                .alias("ls")
                .about("List the names, their machines and their units")
                .arg(
                    switch("all").help("List each copy on the machines, also old ones and orphans"),
                )
                .arg(format_argument()),
            named("export", "Write the files as a tar archive; their units stop meanwhile")
                .arg(machine("Export the copy on this machine, even if it is old")),
            named("import", "Replace the files by a tar archive from standard input")
                .arg(machine("Put them on this machine, to which their units then move"))
                .arg(yes()),
            named("use", "Declare the files on one machine to be the newest copy")
                .arg(machine("The machine, to which the units then move").required(true))
                .arg(yes()),
            named("forget", "Let its units start empty; the files are not deleted").arg(yes()),
        ])
        .subcommands(backups::commands())
}

impl Verb {
    pub(crate) fn of(verb: &str, matches: &ArgMatches) -> Self {
        let text = |id| matches.get_one::<String>(id).cloned();
        let name = || text("name").unwrap_or_default().trim_end_matches('/').to_owned();
        let format = || matches.get_one("output").copied().unwrap_or_default();
        let consent = || Consent::yes(matches.get_flag("yes"));

        match verb {
            "forget" => Self::Forget(name(), consent()),
            "use" => Self::Use(name(), text("machine").unwrap_or_default(), consent()),
            "export" => Self::Export(name(), text("machine")),
            "import" => Self::Import(name(), text("machine"), consent()),
            _ if matches.get_flag("all") => Self::ListAll(format()),
            _ => Self::List(format()),
        }
    }
}

/// Returns the hint for a name that no unit has.
fn hint(name: &str, all: &[Data]) -> String {
    let others = all.iter().filter(|data| data.name != name);
    let names: Vec<_> = others.map(|data| &*data.name).collect();
    match similar::get_close_matches(name, &names, 1, LIKENESS_MIN)[..] {
        [meant] => format!("hint: did you mean `{meant}`?"),
        _ => "hint: `corebox data list --all` lists the names".to_owned(),
    }
}

/// Returns the id of the data's machine, if that reports no copies.
fn unseen_home<'a>(data: &'a Data, machines: &Machines) -> Option<&'a String> {
    let is_unseen = machines.get(&data.machine).is_none_or(|machine| !machine.reports_data);
    (is_unseen && !data.machine.is_empty()).then_some(&data.machine)
}

/// Returns a sentence for each copy that may be the newest, but for that of the `chosen` machine.
fn displaced(data: &Data, chosen: Option<&str>, machines: &Machines) -> Vec<String> {
    let copies = data.copies.iter();
    let live = copies.filter(|copy| !matches!(copy.state, CopyState::Old | CopyState::Empty));
    let holders = live.map(|copy| &copy.machine).chain(unseen_home(data, machines));

    let sentence = |id: &String| {
        let (name, place) = (&data.name, place(id, machines));
        format!("the units of `{name}` no longer get the files that it has on {place}")
    };
    holders.filter(|id| chosen != Some(id.as_str())).map(sentence).collect()
}

/// Returns the rows of `data list --all` for one name.
fn copy_rows(data: &Data, machines: &Machines) -> Vec<Vec<String>> {
    let row = |id: &str, generation: Option<u64>, state: &str| {
        let generation = generation.map_or("-".to_owned(), |number| number.to_string());
        let units = if id == data.machine { data.units.join(",") } else { String::new() };
        vec![data.name.clone(), place(id, machines), generation, state.to_owned(), units]
    };

    let is_reported = data.copies.iter().any(|copy| copy.machine == data.machine);
    let state = match machines.get(&data.machine) {
        Some(machine) if machine.reports_data && data.problem.is_empty() => "empty",
        Some(machine) if machine.reports_data => "missing",
        Some(_) | None => "unknown",
    };
    let own = (!is_reported && !data.machine.is_empty()).then(|| row(&data.machine, None, state));
    let copies = data.copies.iter();
    let copies = copies.map(|copy| row(&copy.machine, copy.generation, &copy.state.to_string()));
    own.into_iter().chain(copies).collect()
}

impl Session {
    pub(crate) async fn data(&mut self) -> CommandResult<Vec<Data>> {
        self.told(self.cluster().data().await)
    }

    pub(crate) async fn on_data(&mut self, verb: Verb) -> CommandResult {
        let all = self.data().await?;
        let machines = by_id(self.machines().await?);

        match verb {
            Verb::List(format) => {
                let settled: Vec<_> = all.into_iter().filter(|it| !it.machine.is_empty()).collect();
                let catalogs = self.catalogs_if_known().await;
                let row = |it: &Data| {
                    let own = [it.name.clone(), place(&it.machine, &machines), it.units.join(",")];
                    let saved = catalogs.iter().flat_map(|all| backups::cells(&it.name, all));
                    own.into_iter().chain(saved).collect()
                };
                let rows: Vec<_> = settled.iter().map(row).collect();
                let headers = &["DATA", "MACHINE", "UNITS", "SIZE", "BACKUP"];
                let headers = if catalogs.is_some() { headers } else { &headers[..3] };
                self.list_data(format, &settled, headers, &rows);
                Ok(())
            }
            Verb::ListAll(format) => {
                let mut rows: Vec<_> = all.iter().flat_map(|it| copy_rows(it, &machines)).collect();
                rows.extend(leftover_rows(
                    &self.catalogs_if_known().await.unwrap_or_default(),
                    &machines,
                ));
                let headers = &["DATA", "MACHINE", "GENERATION", "STATE", "UNITS"];
                self.list_data(format, &all, headers, &rows);
                Ok(())
            }
            Verb::Forget(name, consent) => {
                let data = self.known(&name, &all)?;
                let loss = format!("the units of `{name}` start empty, without any of its files");
                self.get_consent_to(consent, &[loss], "Forget it?").await?;
                self.forget(data, &machines).await
            }
            Verb::Export(name, typed) => {
                let data = self.known(&name, &all)?;
                self.export(data, typed.as_deref(), &machines).await
            }
            Verb::Use(name, typed, consent) => {
                let (data, machine) = self.target(&name, Some(&typed), &all, &machines).await?;
                self.use_copy(&data, machine, &machines, consent).await?;
                self.conclude_move(&data, machine, &all).await
            }
            Verb::Import(name, typed, consent) => {
                let (data, machine) = self.target(&name, typed.as_deref(), &all, &machines).await?;
                self.import(&data, machine, &machines, consent).await?;
                self.conclude_move(&data, machine, &all).await
            }
        }
    }

    fn list_data(&mut self, format: Format, all: &[Data], headers: &[&str], rows: &[Vec<String>]) {
        if format != Format::Table {
            return self.print_records(format, all);
        }

        self.print_table(headers, rows);
        for data in all.iter().filter(|data| !data.problem.is_empty() && !data.units.is_empty()) {
            self.output.complain(format_args!("WARNING: {}", data.problem));
        }
    }

    pub(crate) fn known<'a>(&mut self, name: &str, all: &'a [Data]) -> CommandResult<&'a Data> {
        let found = all.iter().find(|data| data.name == name);
        found.ok_or_else(|| {
            self.refuse(format_args!("No machine has data `{name}`\n{}", hint(name, all)))
        })
    }

    /// Returns data that may be new, and the machine that is to have it.
    async fn target<'a>(
        &mut self,
        name: &str,
        typed: Option<&str>,
        all: &[Data],
        machines: &'a Machines,
    ) -> CommandResult<(Data, &'a Machine)> {
        let is_new = all.iter().all(|data| data.name != name);
        let data = if is_new && typed.is_some() && data::is_name(name) {
            Data { name: name.to_owned(), ..Data::default() }
        } else {
            self.known(name, all)?.clone()
        };

        let id = self.machine_of(&data, typed).await?;
        let machine = machines.get(&id).ok_or_else(|| {
            self.refuse(format_args!(
                "The machine {} of `{name}` is offline\nhint: `--machine` names another one",
                machine_label(&id, "", Ids::Short)
            ))
        })?;
        Ok((data, machine))
    }

    /// Returns the id of the typed machine, or else of the data's own.
    async fn machine_of(&mut self, data: &Data, typed: Option<&str>) -> CommandResult<String> {
        match typed {
            Some(_) => self.machine(typed).await,
            None if data.machine.is_empty() => Err(self.refuse(format_args!(
                "The data `{}` has no machine\n\
                 hint: name one by `--machine`; `corebox data list --all` shows the copies",
                data.name
            ))),
            None => Ok(data.machine.clone()),
        }
    }

    async fn forget(&mut self, data: &Data, machines: &Machines) -> CommandResult {
        if data.problem.is_empty() || self.has_active_unit(data).await? {
            let forgotten = self.client.move_data(&data.name, None, None).await;
            forgotten.map_err(|error| self.failed("Error forgetting data", &error))?;
        } else {
            // Its units wait for it.
            self.transfer(Transfer { data, files: None, destination: Destination::Forgotten })
                .await?;
        }

        let full = data.copies.iter().filter(|copy| copy.state != CopyState::Empty);
        let mut holders: Vec<_> = full.map(|copy| &copy.machine).collect();
        holders.extend(unseen_home(data, machines));

        let holders: Vec<_> = holders.iter().map(|id| machine_label(id, "", Ids::Short)).collect();
        let files =
            (!holders.is_empty()).then(|| format!("; its files stay on {}", holders.join(", ")));
        self.output.line(format_args!("Forgot {}{}", data.name, files.unwrap_or_default()));
        Ok(())
    }

    async fn has_active_unit(&mut self, data: &Data) -> CommandResult<bool> {
        for unit in &data.units {
            let states = self.client.states(StateFilter::Unit(unit)).await;
            let states = states.map_err(|error| self.failed("Error forgetting data", &error))?;
            if states.iter().any(|state| state.systemd_active_state == "active") {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn export(&mut self, data: &Data, typed: Option<&str>, all: &Machines) -> CommandResult {
        if typed.is_none() && !data.problem.is_empty() {
            return Err(self.refuse(format_args!(
                "Error exporting: {}\nhint: with `--machine`, any copy is exported",
                data.problem
            )));
        }
        if std::io::stdout().is_terminal() {
            return Err(self.refuse("The archive needs a file or a pipe, and no terminal"));
        }

        let id = self.machine_of(data, typed).await?;
        let Some(machine) = all.get(&id) else { return self.salvage(data).await };
        let site = self.site(machine).await?;
        if typed.is_some() {
            self.on_files(Action::Look, data, &site).await?;
        }
        if id != data.machine {
            self.on_files(Action::Export, data, &site).await?;
            return self.note_export(Stranded { name: data.name.clone(), machine: id }).await;
        }

        let files = Some((Action::Export, &site));
        self.transfer(Transfer { data, files, destination: Destination::Same }).await
    }

    /// Exports from a machine that runs outside of the cluster, as a revoked one does.
    async fn salvage(&mut self, data: &Data) -> CommandResult {
        let Data { name, machine: id, address, .. } = data;
        let away =
            format!("The machine {} of `{name}` is offline", machine_label(id, "", Ids::Short));
        if address.is_empty() {
            return Err(self.refuse(away));
        }

        self.output.complain(format_args!("{away}; trying its last address, {address}"));
        let machine = Machine { id: id.clone(), primary_ip: address.clone(), ..Machine::default() };
        let site = self.site(&machine).await?;
        self.on_files(Action::Look, data, &site).await?;
        self.on_files(Action::Salvage, data, &site).await
    }

    async fn import(
        &mut self,
        data: &Data,
        machine: &Machine,
        all: &Machines,
        consent: Consent,
    ) -> CommandResult {
        if std::io::stdin().is_terminal() {
            return Err(self.refuse("The archive needs a file or a pipe, and no terminal"));
        }

        let losses = displaced(data, None, all);
        if !losses.is_empty() {
            self.get_consent_to(consent, &losses, "Import the archive?").await?;
        }

        let site = self.site(machine).await?;
        let files = Some((Action::Import, &site));
        self.transfer(Transfer { data, files, destination: Destination::Machine(&machine.id) })
            .await
    }

    async fn use_copy(
        &mut self,
        data: &Data,
        machine: &Machine,
        all: &Machines,
        consent: Consent,
    ) -> CommandResult {
        let mut losses = displaced(data, Some(&machine.id), all);
        match data.copies.iter().find(|copy| copy.machine == machine.id) {
            Some(copy) if copy.state == CopyState::Empty => {
                losses.push("this copy has no files".to_owned());
            }
            Some(_) => {}
            // A machine reports only the paths that it has had.
            None => {
                let site = self.site(machine).await?;
                self.on_files(Action::Look, data, &site).await?;
            }
        }
        if !losses.is_empty() {
            self.get_consent_to(consent, &losses, "Use this copy?").await?;
        }

        if machine.id == data.machine {
            let chosen = self.client.move_data(&data.name, Some(&machine.id), None).await;
            chosen.map_err(|error| self.failed("Error choosing the copy", &error))?;
        } else {
            let destination = Destination::Machine(&machine.id);
            self.transfer(Transfer { data, files: None, destination }).await?;
        }

        let others = data.copies.iter().filter(|copy| copy.machine != machine.id);
        for copy in others.filter(|copy| !matches!(copy.state, CopyState::Old | CopyState::Empty)) {
            let place = place(&copy.machine, all);
            self.output.line(format_args!("The copy on {place} is old now; its files stay"));
        }
        Ok(())
    }

    async fn conclude_move(
        &mut self,
        data: &Data,
        machine: &Machine,
        all: &[Data],
    ) -> CommandResult {
        let Data { name, units, .. } = data;
        self.output.line(format_args!("{name} is on {}", label(machine)));
        if units.is_empty() {
            self.output
                .complain(format_args!("WARNING: no unit uses `{name}` yet\n{}", hint(name, all)));
        }

        let is_behind = |other: &Data| {
            other.machine != machine.id && other.units.iter().any(|unit| units.contains(unit))
        };
        for Data { name, .. } in self.data().await?.into_iter().filter(is_behind) {
            self.output.line(format_args!("Its units wait until {name} is imported there too"));
        }
        Ok(())
    }
}
