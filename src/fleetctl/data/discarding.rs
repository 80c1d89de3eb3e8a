//! The verbs of `fleetctl data` that give copies up: `purge`, `drop` and `vacate`.

use std::collections::BTreeMap;

use crate::data::backups::now;
use crate::session::{CommandResult, Session};
use base::cli::consent::Consent;
use fleet_api::wire::api::Machine;
use fleet_api::wire::backups::{Action, Catalog, Leftover, Stranded, age, counted, size};
use fleet_api::wire::events::printable;
use rpc::wire::trust::is_machine_id;
use stacks::cluster::by_id;
use stacks::state::place;

/// Returns the rows of `data list --all` for the files that are put aside.
pub(crate) fn leftover_rows(
    catalogs: &BTreeMap<String, Catalog>,
    machines: &BTreeMap<String, Machine>,
) -> Vec<Vec<String>> {
    let row = |Leftover { name, machine, path, bytes, .. }: &Leftover| {
        let state = format!("put aside: {}, {}", printable(path), size(*bytes));
        vec![name.clone(), place(machine, machines), "-".to_owned(), state, String::new()]
    };
    catalogs.values().flat_map(|catalog| &catalog.leftovers).map(row).collect()
}

/// Names the backups that a purge of one place, or of all, takes for good.
fn purge_losses(stack: &str, catalog: &Catalog, place: Option<&str>) -> Vec<String> {
    let lost = match place {
        Some(typed) => catalog.place_called(typed).map_or_default(|id| catalog.only_in(id)),
        None => catalog.points.iter().collect(),
    };
    let Some(newest) = lost.last() else { return Vec::new() };
    let (count, age) = (counted(lost.len()), age(newest.time, now()));
    vec![format!("no copy is left of {count} of {stack}, the newest from {age}")]
}

/// Names what a drop of some data gives up, on one machine or on all.
fn drop_losses(
    catalog: &Catalog,
    (name, machine): (&str, Option<&str>),
    machines: &BTreeMap<String, Machine>,
) -> Vec<String> {
    let (leftovers, stranded) = catalog.set_aside(name, machine);
    let leftovers = leftovers.iter().map(|Leftover { machine, path, bytes, saved_in, .. }| {
        let is_held = catalog.points.iter().any(|point| Some(&point.id) == saved_in.as_ref());
        let holder = if is_held { "a backup holds" } else { "no backup is known to hold" };
        let (path, place) = (printable(path), place(machine, machines));
        format!("{path} on {place} is removed, with {}; {holder} these files", size(*bytes))
    });
    let stranded = stranded.iter().map(|Stranded { name, machine }| {
        format!(
            "the copy of {name} on {} may have writes that no backup has",
            place(machine, machines)
        )
    });
    leftovers.chain(stranded).collect()
}

impl Session {
    pub(crate) async fn purge(
        &mut self,
        stack: &str,
        place: Option<String>,
        is_forced: bool,
        consent: Consent,
    ) -> CommandResult {
        let holdings = self.client.holdings().await;
        let holdings =
            holdings.map_err(|error| self.failed("Error retrieving list of data", &error))?;
        if place.is_none() && !is_forced && holdings.contains_key(stack) {
            return Err(self.refuse(format_args!(
                "The data of {stack} is in use, and would have no backup\n\
                 hint: destroy the stack first, or add `--in-use`"
            )));
        }

        let catalog = self.catalogs(Some(stack)).await?.remove(stack).unwrap_or_default();
        let extent = place.as_deref().unwrap_or("all destinations");
        let question = format!("Delete the backups of {stack} in {extent} for good?");
        self.get_consent_to(consent, &purge_losses(stack, &catalog, place.as_deref()), &question)
            .await?;
        self.job(stack, Action::Purge { place, is_forced }).await.map(drop)
    }

    pub(crate) async fn drop_leftovers(
        &mut self,
        name: String,
        typed: Option<String>,
        consent: Consent,
    ) -> CommandResult {
        self.refuse_old_leader().await?;
        let (machine, machines) =
            (self.machine_if_given(typed).await?, by_id(self.machines().await?));

        let (mut stacks, mut losses) = (Vec::new(), Vec::new());
        for (stack, catalog) in self.catalogs(None).await? {
            let own = drop_losses(&catalog, (&name, machine.as_deref()), &machines);
            stacks.extend((!own.is_empty()).then_some(stack));
            losses.extend(own);
        }
        if stacks.is_empty() {
            return Err(self.refuse(format_args!(
                "No earlier files of `{name}` are listed\n\
                 hint: `corebox data list --all` shows them, and `corebox data check` looks for more"
            )));
        }

        self.get_consent_to(consent, &losses, "Give them up?").await?;
        for stack in stacks {
            self.job(&stack, Action::Drop { name: name.clone(), machine: machine.clone() }).await?;
        }
        Ok(())
    }

    /// Lets `corebox status` know that the owner has saved a copy which a restore has left behind.
    pub(crate) async fn note_export(&mut self, copy: Stranded) -> CommandResult {
        for (stack, catalog) in self.catalogs_if_known().await.unwrap_or_default() {
            if catalog.stranded.contains(&copy) {
                self.job(&stack, Action::Exported(copy.clone())).await?;
            }
        }
        Ok(())
    }

    /// Fails if a backup would be lost with the machine, which may be off.
    pub(crate) async fn vacate(&mut self, typed: &str) -> CommandResult {
        let catalogs = self.catalogs(None).await?;
        let machine =
            if is_machine_id(typed) { typed.to_owned() } else { self.machine(Some(typed)).await? };

        let mut result = Ok(());
        for (stack, _) in catalogs.iter().filter(|(_, it)| it.places.contains_key(&machine)) {
            let vacated = self.job(stack, Action::Vacate { machine: machine.clone() }).await;
            result = result.and(vacated.map(drop));
        }
        result
    }
}
