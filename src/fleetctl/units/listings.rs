//! `list-machines`, `list-units` and `list-unit-files`.

use crate::arguments::ListOptions;
use crate::columns::{CellContext, Columns, default_units, format_listing};
use crate::session::{CommandResult, Session};
use base::cli::output::Format;
use fleet_api::client::StateFilter;
use fleet_api::wire::api::{Machine, Unit, UnitState};
use stacks::cluster::by_id;

impl Session {
    pub(crate) async fn list_machines(
        &mut self,
        columns: &Columns<Machine>,
        options: ListOptions,
    ) -> CommandResult {
        let machines = self.machines().await?;
        self.show(columns, &machines, Vec::new(), options);
        Ok(())
    }

    pub(crate) async fn list_units(
        &mut self,
        columns: Option<Columns<UnitState>>,
        options: ListOptions,
    ) -> CommandResult {
        let what = "Error retrieving list of units";
        let states = self.client.states(StateFilter::All).await;
        let mut states = states.map_err(|error| self.failed(what, &error))?;
        let machines = self.client.machines().await.map_err(|error| self.failed(what, &error))?;

        states.sort_by(|a, b| (&a.name, &a.machine_id).cmp(&(&b.name, &b.machine_id)));
        self.show(&columns.unwrap_or_else(|| default_units(&states)), &states, machines, options);
        Ok(())
    }

    pub(crate) async fn list_unit_files(
        &mut self,
        columns: &Columns<Unit>,
        options: ListOptions,
    ) -> CommandResult {
        let what = "Error retrieving list of units from repository";
        let mut units = self.client.units().await.map_err(|error| self.failed(what, &error))?;
        let machines = self.client.machines().await.map_err(|error| self.failed(what, &error))?;

        units.sort_by(|a, b| a.name.cmp(&b.name));
        self.show(columns, &units, machines, options);
        Ok(())
    }

    fn show<T: serde::Serialize>(
        &mut self,
        columns: &Columns<T>,
        rows: &[T],
        machines: Vec<Machine>,
        ListOptions { legend, ids, format }: ListOptions,
    ) {
        if format != Format::Table {
            return self.print_records(format, rows);
        }
        let context = CellContext { machines: by_id(machines), ids };
        self.output.text(format_listing(columns, rows, &context, legend));
    }
}
