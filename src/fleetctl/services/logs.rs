//! `corebox logs`: reads the journals by calls to the machines. A cluster that takes none is read by ssh.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::sync::watch;

use crate::session::{CommandResult, Session};
use crate::units::remote::{JournalOptions, UNREACHED};
use base::clock::Timestamp;
use fleet_api::client::logs::{self, LogNews, MACHINES_MAX, Sources};
use fleet_api::client::{FleetClient, FleetError};
use fleet_api::wire::RegistryPaths;
use fleet_api::wire::api::Machine;
use fleet_api::wire::events::{Attendance, Fact, printable};
use fleet_api::wire::logs::{Line, Query};
use fleet_api::wire::names::mangle;
use fleet_api::wire::names::short_name;
use fleet_api::wire::service_api::Service;
use rpc::calls::Caller;
use rpc::document;
use rpc::wire::prefixes::FLEET;

/// Interval between two looks for new machines and services.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const MICROS: u64 = 1_000_000;

impl JournalOptions {
    fn query(&self, units: Vec<String>) -> Query {
        let since = self.since.map(|seconds| seconds.saturating_mul(MICROS));
        Query { units, lines: self.lines, since, follows: self.follows }
    }

    pub(crate) fn show(&self, machine: &str, Line { time, unit, text, .. }: &Line) -> String {
        let (seconds, name) = (Timestamp::from_secs(time / MICROS).rfc3339(), short_name(unit));
        let precise = || format!("{}.{:06}Z", seconds.trim_end_matches('Z'), time % MICROS);
        match &*self.format {
            "json" => {
                serde_json::json!({"time": precise(), "machine": machine, "unit": unit, "text": text}).to_string()
            }
            "cat" => format!("{name} | {text}"),
            "short-precise" => format!("{} {machine} {name} | {text}", precise()),
            _ => format!("{seconds} {machine} {name} | {text}"),
        }
    }
}

impl Session {
    /// Returns the way to some machines, if all of them take calls.
    pub(crate) fn caller_of(&self, machines: &[Machine]) -> Option<Caller> {
        let vault = self.vault.as_ref().filter(|_| machines.iter().all(|it| it.takes_calls))?;
        Some(vault.caller())
    }

    pub(crate) async fn logs_of_services(
        &mut self,
        stack: Option<&str>,
        services: Vec<Service>,
        options: &JournalOptions,
    ) -> CommandResult {
        let machines = self.machines().await?;
        let Some(caller) = self.caller_of(&machines) else {
            return self.journal_of_services(services, options).await;
        };
        let query = options.query(services.into_iter().map(|it| it.name).collect());
        Box::pin(self.show_logs(caller, (query, stack), &machines, options)).await
    }

    pub(crate) async fn logs_of_unit(
        &mut self,
        name: &str,
        options: &JournalOptions,
    ) -> CommandResult {
        let machines = self.machines().await?;
        let Some(caller) = self.caller_of(&machines) else {
            return self.journal(&[name.to_owned()], options).await;
        };
        Box::pin(self.show_logs(
            caller,
            (options.query(vec![mangle(name)]), None),
            &machines,
            options,
        ))
        .await
    }

    async fn show_logs(
        &mut self,
        caller: Caller,
        (query, stack): (Query, Option<&str>),
        machines: &[Machine],
        options: &JournalOptions,
    ) -> CommandResult {
        for name in self.lost_machines(machines).await {
            self.output.complain(format_args!("WARNING: no logs from {name}, which is lost"));
        }
        if machines.len() > MACHINES_MAX {
            self.output.complain(format_args!(
                "WARNING: only {MACHINES_MAX} machines are asked, those with an instance first"
            ));
        }
        let first = sources(&self.client, &query, None).await;
        let first =
            first.map_err(|error| self.failed("Error retrieving list of machines", &error))?;
        let (sender, receiver) = watch::channel(first);
        let Self { client, output, .. } = self;

        let look = async {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                if query.follows
                    && let Ok(now) = sources(client, &query, stack).await
                {
                    sender.send_replace(now);
                }
            }
        };
        let print = async {
            let (mut news, mut result) =
                (pin!(logs::read(caller, query.clone(), receiver)), Ok(()));
            while let Some(news) = news.next().await.filter(|_| !output.has_failed()) {
                match news {
                    LogNews::Line { machine, line } => output.line(options.show(&machine, &line)),
                    LogNews::Gap { machine, why } => {
                        output.complain(format_args!("WARNING: no logs from {machine}: {why}"));
                        result = Err(UNREACHED);
                    }
                    LogNews::Refused { why } => {
                        output.complain(format_args!("Error reading logs: {why}"));
                        return Err(base::exit::Exit::Failure);
                    }
                    LogNews::Present => {}
                }
            }
            result
        };
        tokio::select! {
            biased;
            result = print => result,
            never = look => never,
        }
    }

    /// Returns the names of the machines that are lost, and are not reinstalled.
    async fn lost_machines(&self, present: &[Machine]) -> Vec<String> {
        let Some(vault) = &self.vault else { return Vec::new() };
        let facts = document::all_parsed(&*vault.keys, &RegistryPaths::below(FLEET).facts()).await;

        let lost = |fact| {
            let Fact::Machine(fact) = fact else { return None };
            let is_there =
                present.iter().any(|it| it.id == fact.id || it.primary_ip == fact.address);
            (fact.attendance != Attendance::Left && !is_there).then(|| printable(fact.name()))
        };
        facts.unwrap_or_default().into_values().filter_map(lost).collect()
    }

    /// Returns some lines of a unit on one machine. `None` if that takes no calls, or they are not complete.
    pub(crate) async fn lines_on(
        &self,
        machine: &Machine,
        unit: &str,
        options: &JournalOptions,
    ) -> Option<Vec<Line>> {
        let caller = self.caller_of(std::slice::from_ref(machine))?;
        let only = watch::channel(Sources {
            machines: [(machine.id.clone(), String::new())].into(),
            units: Vec::new(),
        })
        .1;
        let query = Query { follows: false, ..options.query(vec![unit.to_owned()]) };

        let (mut news, mut lines) = (pin!(logs::read(caller, query, only)), Vec::new());
        loop {
            match news.next().await? {
                LogNews::Line { line, .. } => lines.push(line),
                LogNews::Present => return Some(lines),
                LogNews::Gap { .. } | LogNews::Refused { .. } => return None,
            }
        }
    }
}

async fn sources(
    client: &FleetClient,
    query: &Query,
    stack: Option<&str>,
) -> Result<Sources, FleetError> {
    let (machines, mut hosts) = (client.machines().await?, BTreeSet::new());
    if machines.len() > MACHINES_MAX {
        let units = client.units().await?.into_iter().filter(|unit| query.covers(&unit.name));
        hosts.extend(units.map(|unit| unit.machine_id));
    }
    let source = |it: &Machine| (it.id.clone(), it.name().to_owned(), hosts.contains(&it.id));
    let machines = logs::machines(machines.iter().map(source));

    let Some(stack) = stack.filter(|stack| !stack.is_empty()) else {
        return Ok(Sources { machines, units: Vec::new() });
    };
    let services = client.services_named_after(stack).await?.unwrap_or_default().into_iter();
    let units = services.map(|it| it.name).filter(|name| short_name(name).contains('.'));
    Ok(Sources { machines, units: units.collect() })
}
