//! `list-machines`, `list-units` and `list-unit-files`.

use std::collections::BTreeMap;

use crate::arguments::ListOptions;
use crate::columns::{CellContext, Columns, default_units, format_listing};
use crate::session::{CommandResult, Session};
use base::cli::output::{Format, Listing};
use fleet_api::client::{FleetError, StateFilter};
use fleet_api::wire::api::{Machine, Unit, UnitState};
use stacks::cluster::by_id;

impl Session {
    pub(crate) async fn list_machines(
        &mut self,
        columns: &Columns<Machine>,
        options: ListOptions,
    ) -> CommandResult {
        let machines = self.machines().await?;
        let context = CellContext { machines: BTreeMap::new(), ids: options.ids };
        self.show(columns, &machines, &context, options);
        Ok(())
    }

    pub(crate) async fn list_units(
        &mut self,
        columns: Option<Columns<UnitState>>,
        options: ListOptions,
    ) -> CommandResult {
        let asked = async {
            Ok::<_, FleetError>((
                self.client.states(StateFilter::All).await?,
                self.client.machines().await?,
            ))
        };
        let (mut states, machines) = match asked.await {
            Ok(answers) => answers,
            Err(error) => {
                return Err(self.failed("Error retrieving list of units", &error));
            }
        };
        states.sort_by(|a, b| (&a.name, &a.machine_id).cmp(&(&b.name, &b.machine_id)));
        self.show(
            &columns.unwrap_or_else(|| default_units(&states)),
            &states,
            &CellContext { machines: by_id(machines), ids: options.ids },
            options,
        );
        Ok(())
    }

    pub(crate) async fn list_unit_files(
        &mut self,
        columns: &Columns<Unit>,
        options: ListOptions,
    ) -> CommandResult {
        let asked = async {
            Ok::<_, FleetError>((self.client.units().await?, self.client.machines().await?))
        };
        let (mut units, machines) = match asked.await {
            Ok(answers) => answers,
            Err(error) => {
                let what = "Error retrieving list of units from repository";
                return Err(self.failed(what, &error));
            }
        };
        units.sort_by(|a, b| a.name.cmp(&b.name));
        self.show(
            columns,
            &units,
            &CellContext { machines: by_id(machines), ids: options.ids },
            options,
        );
        Ok(())
    }

    fn show<T: serde::Serialize>(
        &mut self,
        columns: &Columns<T>,
        rows: &[T],
        context: &CellContext,
        options: ListOptions,
    ) {
        match options.format {
            Format::Table => {
                self.output.text(format_listing(columns, rows, context, options.legend));
            }
            Format::Json | Format::Yaml => {
                let listing = Listing { headers: &[], rows, cells: |_| Vec::new() };
                self.output.listing(options.format, &listing);
            }
        }
    }
}
