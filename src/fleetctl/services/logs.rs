//! `corebox logs`: reads the journals by calls to the machines. A cluster that takes none is read by ssh.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::session::{CommandResult, Session};
use crate::units::remote::{JournalOptions, UNREACHED};
use base::clock::Timestamp;
use fleet_api::client::logs::{self, LogNews, MACHINES_MAX, Source, Sources};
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
use rpc::wire::settings::{ACCESS_LOG, SETTINGS, Settings};

/// Interval between two looks for new machines and services.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const MICROS: u64 = 1_000_000;

/// The arguments of `corebox logs` that only a call to the machines can serve.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Selection {
    /// Names after the first one.
    pub(crate) more: Vec<String>,
    /// Unix time of the last line.
    pub(crate) until: Option<u64>,
    /// The same as in a [`Query`].
    pub(crate) grep: String,
    pub(crate) access: bool,
    pub(crate) statuses: Option<(u16, u16)>,
}

impl Selection {
    pub(crate) fn is_plain(&self) -> bool {
        *self == Self::default()
    }

    /// Returns `true` if a machine of 0.3.0 would ignore a part of it.
    fn needs_history(&self) -> bool {
        !Self { more: Vec::new(), ..self.clone() }.is_plain()
    }
}

/// Reads `404` or `5xx`.
pub(crate) fn parse_statuses(text: &str) -> Result<(u16, u16), &'static str> {
    let text = text.to_lowercase();
    let [low, high] = ["0", "9"].map(|digit| text.replace('x', digit).parse::<u16>().ok());
    let is_valid = |(low, _): &(u16, u16)| {
        (100..600).contains(low) && !text.trim_end_matches('x').contains('x')
    };
    low.zip(high).filter(is_valid).ok_or("write a status such as `404`, or a class such as `5xx`")
}

/// Returns the machines that a reader asks, by id. `hosts` are the ids of those with an instance.
pub(crate) fn asked(machines: &[Machine], hosts: &BTreeSet<String>) -> BTreeMap<String, Source> {
    logs::machines(machines.iter().map(|it| {
        let (name, has_instance) = (printable(it.name()), hosts.contains(&it.id));
        (it.id.clone(), Source { name, has_instance, keeps_copies: it.keeps_copies })
    }))
}

impl JournalOptions {
    fn query(&self, units: Vec<String>) -> Query {
        let Selection { until, grep, access, statuses, .. } = self.selection.clone();
        Query {
            units,
            lines: self.lines,
            since: self.since.map(|seconds| seconds.saturating_mul(MICROS)),
            follows: self.follows,
            until: until.map(|seconds| seconds.saturating_add(1).saturating_mul(MICROS) - 1),
            grep,
            access,
            statuses,
            answering: None,
        }
    }

    pub(crate) fn show(
        &self,
        machine: &str,
        Line { time, unit, text, request, .. }: &Line,
    ) -> String {
        let seconds = Timestamp::from_secs(time / MICROS).rfc3339();
        let name = if unit.is_empty() { "-" } else { short_name(unit) };
        let precise = || format!("{}.{:06}Z", seconds.trim_end_matches('Z'), time % MICROS);
        match &*self.format {
            "json" if let Some(request) = request => {
                let mut fields = serde_json::json!(request);
                (fields["time"], fields["machine"]) = (precise().into(), machine.into());
                fields.to_string()
            }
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

    /// Returns the way to machines that all have a history. `what` names the command or the flags that need that.
    pub(crate) fn caller_for(&mut self, what: &str, machines: &[Machine]) -> CommandResult<Caller> {
        let Some(caller) = self.caller_of(machines) else {
            return Err(self.refuse(format_args!(
                "Error with {what}: this needs a secured cluster, and a context for it\nhint: `corebox cluster secure` secures one"
            )));
        };
        match machines.iter().find(|machine| !machine.has_history) {
            Some(old) => Err(self.refuse(format_args!(
                "Error with {what}: {} is too old for this\nhint: `corebox update` shows the versions of the machines",
                printable(old.name())
            ))),
            None => Ok(caller),
        }
    }

    /// Shows the logs of some services, and of some units that may be gone. `stack` gets its new services too, and an
    /// empty one stands for the whole cluster.
    pub(crate) async fn logs(
        &mut self,
        stack: Option<&str>,
        (services, units): (Vec<Service>, Vec<String>),
        options: &JournalOptions,
    ) -> CommandResult {
        let machines = self.machines().await?;
        let caller = match self.caller_of(&machines) {
            _ if options.selection.needs_history()
                || !(services.is_empty() || units.is_empty()) =>
            {
                self.caller_for("these arguments of `logs`", &machines)?
            }
            Some(caller) => caller,
            None if units.is_empty() => return self.journal_of_services(services, options).await,
            None => return self.journal(&units, options).await,
        };

        if options.selection.access {
            self.check_access_log(&units).await?;
        }
        let mut names: Vec<_> = services.into_iter().map(|it| it.name).collect();
        names.extend(units.iter().map(|unit| mangle(unit)));
        if options.selection.access && stack == Some("") && self.scope.is_none() {
            // This includes the routes of `vctl`, and the requests without any.
            names.clear();
        } else if names.is_empty() {
            return Err(self.refuse("There are no services"));
        }
        Box::pin(self.show_logs(caller, (options.query(names), stack), &machines, options)).await
    }

    async fn check_access_log(&mut self, units: &[String]) -> CommandResult {
        if let Some(unit) = units.first() {
            return Err(self.refuse(format_args!(
                "{unit} is a unit, and `--access` needs a service\nhint: `--grep` picks the lines with the address of an instance"
            )));
        }
        let settings: Settings = self.read_key(SETTINGS).await?.unwrap_or_default();
        if settings.get(&ACCESS_LOG) == Some(0) {
            return Err(self.refuse(
                "The cluster keeps no access log\nhint: `corebox cluster set access-log=7d` turns it on",
            ));
        }
        Ok(())
    }

    async fn show_logs(
        &mut self,
        caller: Caller,
        (query, stack): (Query, Option<&str>),
        machines: &[Machine],
        options: &JournalOptions,
    ) -> CommandResult {
        for name in self.lost_machines(machines).await {
            let rest = if query.access {
                "its requests are missing"
            } else {
                "only a copy of its last hour is left"
            };
            self.output.complain(format_args!("WARNING: {name} is lost; {rest}"));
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
    pub(crate) async fn lost_machines(&self, present: &[Machine]) -> Vec<String> {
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
            machines: [(machine.id.clone(), Source::default())].into(),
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
    let machines = asked(&machines, &hosts);

    let Some(stack) = stack.filter(|stack| !stack.is_empty()) else {
        return Ok(Sources { machines, units: Vec::new() });
    };
    let services = client.services_named_after(stack).await?.unwrap_or_default().into_iter();
    let units = services.map(|it| it.name).filter(|name| short_name(name).contains('.'));
    Ok(Sources { machines, units: units.collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_a_code_or_a_class() {
        let valid = ["404", "5xx", "50X"].map(|text| parse_statuses(text).unwrap());
        assert_eq!(valid, [(404, 404), (500, 599), (500, 509)]);
        for text in ["", "5", "xxx", "5x0", "600", "5xxx"] {
            assert!(parse_statuses(text).is_err(), "{text}");
        }
    }
}
