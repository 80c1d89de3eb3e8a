//! State of one run of a `fleetctl` command, and the requests and reports that all commands use.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::columns::{Ids, machine_label};
use crate::connect::Connections;
use crate::shell::Shells;
use base::cli::consent::Consent;
use base::cli::output::{Format, Listing, Output};
use base::exit::{Exit, Hint, chain, report, with_hint};
use fleet_api::client::FleetClient;
use fleet_api::wire::UnitFile;
use fleet_api::wire::api::{Machine, Unit};
use fleet_api::wire::events::printable;
use fleet_api::wire::names::mangle;
use rpc::wire::scope::Scope;
use rpc::wire::settings::Notice;
use stacks::cluster::{Cluster, Vault, by_id};

/// Result of a step. An error ends the process with this code.
pub(crate) type CommandResult<T = ()> = Result<T, Exit>;

/// One run of a command.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) client: FleetClient,
    pub(crate) shells: Shells,
    pub(crate) vault: Option<Vault>,
    pub(crate) output: Output,
    /// Working directory of the user.
    pub(crate) directory: PathBuf,
    /// Limits of the user, if a member runs the command for the role `deploy`.
    pub(crate) scope: Option<Scope>,
    /// Event about the key of a service whose image could not be pulled.
    pub(crate) refusal: Option<Notice>,
    machines: BTreeMap<String, Machine>,
}

impl Session {
    pub(crate) fn new(Connections { client, shells, vault }: Connections, output: Output) -> Self {
        let directory = std::env::current_dir().unwrap_or_default();
        Self {
            client,
            shells,
            vault,
            output,
            directory,
            scope: None,
            refusal: None,
            machines: BTreeMap::new(),
        }
    }

    pub(crate) fn cluster(&self) -> Cluster {
        Cluster { fleet: self.client.clone(), vault: self.vault.clone() }
    }

    /// Refuses a stack outside of the user's scope.
    pub(crate) fn permit(&mut self, stack: &str) -> CommandResult {
        let Some(scope) = self.scope.as_ref().filter(|scope| !scope.has_stack(stack)) else {
            return Ok(());
        };
        let (stack, own) = (printable(stack), scope.stacks.join(", "));
        Err(self
            .refuse(format_args!("This context may not use the stack {stack}\nhint: it has {own}")))
    }

    /// Returns the unit that an argument means.
    pub(crate) async fn unit(&mut self, typed: &str) -> CommandResult<Option<Unit>> {
        self.named_unit(&mangle(typed)).await
    }

    pub(crate) async fn named_unit(&mut self, name: &str) -> CommandResult<Option<Unit>> {
        self.told(self.cluster().unit(name).await)
    }

    /// Returns the file of a stored unit, or an empty one.
    pub(crate) async fn stored_file(&mut self, name: &str) -> CommandResult<UnitFile> {
        self.told(self.cluster().file(name).await)
    }

    pub(crate) async fn machines(&mut self) -> CommandResult<Vec<Machine>> {
        self.told(self.cluster().machines().await)
    }

    /// Returns the name of a machine for people, if the machine is registered.
    pub(crate) async fn machine_label(&mut self, id: &str) -> Option<String> {
        if id.is_empty() {
            return None;
        }
        if !self.machines.contains_key(id) {
            // Without the list, the message names no machine.
            self.machines = by_id(self.client.machines().await.unwrap_or_default());
        }
        self.machines.get(id).map(|machine| machine_label(id, &machine.primary_ip, Ids::Short))
    }

    pub(crate) fn print_table(&mut self, headers: &[&str], rows: &[Vec<String>]) {
        self.output.listing(Format::Table, &Listing { headers, rows, cells: Clone::clone });
    }

    /// Prints JSON or YAML, for a listing whose table has other rows.
    pub(crate) fn print_records(&mut self, format: Format, rows: &[impl serde::Serialize]) {
        self.output.listing(format, &Listing { headers: &[], rows, cells: |_| Vec::new() });
    }

    /// Names the `losses`, and ends the command unless the owner agrees to them.
    pub(crate) async fn get_consent_to(
        &mut self,
        consent: Consent,
        losses: &[String],
        question: &str,
    ) -> CommandResult {
        let answer = consent.get(losses, question, &mut self.output).await;
        answer.map_err(|refusal| {
            self.refuse(with_hint("Nothing is changed".to_owned(), refusal.hint().as_deref()))
        })
    }

    pub(crate) fn failed(&mut self, what: &str, why: &impl Hint) -> Exit {
        self.refuse(report(what, why))
    }

    pub(crate) fn refuse(&mut self, why: impl std::fmt::Display) -> Exit {
        self.output.complain(why);
        Exit::Failure
    }
}

/// Prints an error with its sources and its hint.
pub(crate) fn fail_with(error: &impl Hint, output: &mut Output) -> Exit {
    output.complain(with_hint(chain(error), error.hint().as_deref()));
    Exit::Failure
}
