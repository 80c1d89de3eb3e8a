//! The columns of the three listings.

use std::collections::BTreeMap;

use base::cli::tabs::aligned;
use fleet_api::wire::api::{Machine, Unit, UnitState};
use fleet_api::wire::registry::HealthReport;
use fleet_api::wire::{Requirements, UnitName};
use rpc::wire::machines::label;

/// Text of an empty cell.
const EMPTY_CELL: &str = "-";
const SHORT_HASH_DIGITS: usize = 7;

/// Form of ids and hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ids {
    /// The first digits.
    Short,
    /// All digits.
    Full,
}

/// Visibility of the header line, which `--no-legend` hides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Legend {
    /// The first line has the names of the columns.
    Shown,
    /// There is no header line.
    Hidden,
}

/// Data that cells need besides their row.
#[derive(Debug)]
pub(crate) struct CellContext {
    pub(crate) machines: BTreeMap<String, Machine>,
    pub(crate) ids: Ids,
}

/// A column of a listing of `T`.
#[derive(Debug)]
pub(crate) struct Column<T: 'static> {
    name: &'static str,
    cell: fn(&T, &CellContext) -> String,
}

/// Selected columns.
pub(crate) type Columns<T> = Vec<&'static Column<T>>;

/// `list-machines`.
pub(crate) const MACHINES: &[Column<Machine>] = &[
    Column {
        name: "machine",
        cell: |machine, context| machine_label(&machine.id, "", context.ids),
    },
    Column { name: "ip", cell: |machine, _| or_dash(&machine.primary_ip) },
    Column { name: "metadata", cell: |machine, _| metadata(machine) },
];
/// Default columns of `list-machines`.
pub(crate) const MACHINES_DEFAULT: &str = "machine,ip,metadata";

/// `list-units`.
pub(crate) const UNITS: &[Column<UnitState>] = &[
    Column { name: "unit", cell: |state, _| state.name.clone() },
    Column { name: "load", cell: |state, _| or_dash(&state.systemd_load_state) },
    Column { name: "active", cell: |state, _| or_dash(&state.systemd_active_state) },
    Column { name: "sub", cell: |state, _| or_dash(&state.systemd_sub_state) },
    Column { name: "machine", cell: machine_of_state },
    Column { name: "hash", cell: |state, context| or_dash(short_hash(&state.hash, context.ids)) },
    Column { name: "health", cell: |state, _| or_dash(&health(state).unwrap_or_default()) },
];
/// Returns the default columns of `list-units`. Those of a cluster without checked units are fleet 1.0's.
pub(crate) fn default_units(states: &[UnitState]) -> Columns<UnitState> {
    let health = if states.iter().any(|state| state.health.is_some()) { ",health" } else { "" };
    pick(UNITS, &format!("unit,machine,active,sub{health}")).unwrap_or_default()
}

/// Describes the health of a unit, with its last failure.
pub(crate) fn health(state: &UnitState) -> Option<String> {
    let HealthReport { condition, last_failure, .. } = state.health.as_ref()?;
    let link = if condition.is_ready() { "; earlier: " } else { ": " };
    Some(format!("{condition}{}{last_failure}", if last_failure.is_empty() { "" } else { link }))
}

/// `list-unit-files`.
pub(crate) const UNIT_FILES: &[Column<Unit>] = &[
    Column { name: "unit", cell: |unit, _| unit.name.clone() },
    Column { name: "hash", cell: hash_of_unit },
    Column { name: "desc", cell: |unit, _| or_dash(unit.file().description()) },
    Column {
        name: "dstate",
        cell: |unit, _| or_dash(unit.desired_state.map_or("", |state| state.as_str())),
    },
    Column { name: "state", cell: |unit, _| current_state(unit) },
    Column { name: "target", cell: target },
    Column { name: "tmachine", cell: target },
    Column { name: "global", cell: |unit, _| is_global(unit).to_string() },
];
/// Default columns of `list-unit-files`.
pub(crate) const UNIT_FILES_DEFAULT: &str = "unit,hash,dstate,state,target";

/// The value of `--fields` is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FieldsError {
    #[error("Must define output format")]
    Empty,
    #[error("Invalid key in output format: {0:?}")]
    Unknown(String),
}

/// Finds the columns that `fields` names, separated by commas.
pub(crate) fn pick<T>(
    columns: &'static [Column<T>],
    fields: &str,
) -> Result<Columns<T>, FieldsError> {
    if fields.is_empty() {
        return Err(FieldsError::Empty);
    }
    let find = |field: &str| {
        let column = columns.iter().find(|column| column.name == field);
        column.ok_or_else(|| FieldsError::Unknown(field.to_owned()))
    };
    fields.split(',').map(find).collect()
}

pub(crate) fn format_listing<T>(
    columns: &Columns<T>,
    rows: &[T],
    context: &CellContext,
    legend: Legend,
) -> String {
    let header = columns.iter().map(|column| column.name.to_uppercase()).collect();
    let cells =
        rows.iter().map(|row| columns.iter().map(|column| (column.cell)(row, context)).collect());
    let all: Vec<Vec<String>> =
        std::iter::once(header).filter(|_| legend == Legend::Shown).chain(cells).collect();
    aligned(&all)
}

/// Returns the name of a machine for people: `01234567.../10.0.0.1`.
pub(crate) fn machine_label(id: &str, ip: &str, ids: Ids) -> String {
    match ids {
        Ids::Short => label(id, ip),
        Ids::Full if ip.is_empty() => id.to_owned(),
        Ids::Full => format!("{id}/{ip}"),
    }
}

/// Returns `true` if a unit runs on every suitable machine.
pub(crate) fn is_global(unit: &Unit) -> bool {
    let Ok(name) = UnitName::parse(&unit.name) else { return false };
    Requirements::read(&name, &unit.file()).global
}

fn machine_of_state(state: &UnitState, context: &CellContext) -> String {
    let ip =
        context.machines.get(&state.machine_id).map_or("", |machine| machine.primary_ip.as_str());
    match state.machine_id.as_str() {
        "" => EMPTY_CELL.to_owned(),
        id => machine_label(id, ip, context.ids),
    }
}

fn target(unit: &Unit, context: &CellContext) -> String {
    if is_global(unit) {
        return "global".to_owned();
    }
    let machine = context.machines.get(&unit.machine_id);
    machine.map_or_else(
        || EMPTY_CELL.to_owned(),
        |machine| machine_label(&machine.id, &machine.primary_ip, context.ids),
    )
}

fn current_state(unit: &Unit) -> String {
    let state = unit.current_state.filter(|_| !is_global(unit));
    or_dash(state.map_or("", |state| state.as_str()))
}

fn hash_of_unit(unit: &Unit, context: &CellContext) -> String {
    short_hash(&unit.file().hash().to_string(), context.ids).to_owned()
}

fn short_hash(hash: &str, ids: Ids) -> &str {
    match ids {
        Ids::Full => hash,
        Ids::Short => hash.get(..SHORT_HASH_DIGITS).unwrap_or(hash),
    }
}

fn metadata(machine: &Machine) -> String {
    let pairs: Vec<String> =
        machine.metadata.iter().map(|(key, value)| format!("{key}={value}")).collect();
    or_dash(&pairs.join(","))
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { EMPTY_CELL.to_owned() } else { text.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fleet_api::wire::{JobState, UnitOption};

    const ID: &str = "0123456789abcdef0123456789abcdef";

    fn context(ids: Ids) -> CellContext {
        let metadata = [("zone", "b"), ("disk", "ssd")];
        let machine = Machine {
            id: ID.into(),
            primary_ip: "10.0.0.1".into(),
            metadata: metadata.map(|(key, value)| (key.into(), value.into())).into(),
            ..Machine::default()
        };
        CellContext { machines: [(ID.to_owned(), machine)].into(), ids }
    }

    fn unit(global: &str) -> Unit {
        Unit {
            name: "a.service".into(),
            options: vec![
                UnitOption::new("Unit", "Description", "An A"),
                UnitOption::new("X-Fleet", "Global", global),
            ],
            desired_state: Some(JobState::Launched),
            current_state: Some(JobState::Loaded),
            machine_id: ID.into(),
        }
    }

    fn cells<T>(columns: &'static [Column<T>], row: &T, ids: Ids) -> Vec<String> {
        columns.iter().map(|column| (column.cell)(row, &context(ids))).collect()
    }

    #[test]
    fn machine_id_is_short_or_full() {
        let machine = context(Ids::Full).machines.remove(ID).unwrap();
        assert_eq!(
            cells(MACHINES, &machine, Ids::Short),
            ["01234567...", "10.0.0.1", "disk=ssd,zone=b"]
        );
        let bare = Machine { id: ID.into(), ..Machine::default() };
        assert_eq!(cells(MACHINES, &bare, Ids::Full), [ID, "-", "-"]);
    }

    #[test]
    fn unit_state_shows_its_machine() {
        let hash = "1c6fb6f3684bafb0c173d8b8b957ceff031180c1";
        let state = UnitState {
            name: "a.service".into(),
            hash: hash.into(),
            machine_id: ID.into(),
            systemd_load_state: "loaded".into(),
            systemd_active_state: "active".into(),
            systemd_sub_state: "running".into(),
            ..UnitState::default()
        };
        assert_eq!(
            cells(UNITS, &state, Ids::Short),
            ["a.service", "loaded", "active", "running", "01234567.../10.0.0.1", "1c6fb6f", "-"]
        );
        assert_eq!(cells(UNITS, &state, Ids::Full)[4..6], [format!("{ID}/10.0.0.1"), hash.into()]);
        let elsewhere = UnitState { machine_id: "ffffffffff".into(), ..UnitState::default() };
        assert_eq!(
            cells(UNITS, &elsewhere, Ids::Short)[1..],
            ["-", "-", "-", "ffffffff...", "-", "-"]
        );
    }

    #[test]
    fn global_units_show_no_state_and_no_machine() {
        let shown = cells(UNIT_FILES, &unit("false"), Ids::Short);
        assert_eq!(shown[2..5], ["An A", "launched", "loaded"]);
        assert_eq!(shown[5..], ["01234567.../10.0.0.1", "01234567.../10.0.0.1", "false"]);
        let shown = cells(UNIT_FILES, &unit("true"), Ids::Short);
        assert_eq!(shown[3..], ["launched", "-", "global", "global", "true"]);
        let lost = Unit { machine_id: "gone".into(), options: vec![], ..unit("") };
        assert_eq!(cells(UNIT_FILES, &lost, Ids::Short)[1..3], ["da39a3e", "-"]);
        assert_eq!(cells(UNIT_FILES, &lost, Ids::Short)[5], "-");
    }

    #[test]
    fn unknown_column_is_refused() {
        assert!(pick(MACHINES, MACHINES_DEFAULT).is_ok());
        assert!(pick(UNITS, "unit,machine,active,sub").is_ok());
        assert!(pick(UNIT_FILES, UNIT_FILES_DEFAULT).is_ok());
        let refused = |fields| pick(UNITS, fields).unwrap_err().to_string();
        assert_eq!(refused("unit,foo"), "Invalid key in output format: \"foo\"");
        assert_eq!(refused(""), "Must define output format");
    }

    #[test]
    fn legend_can_be_hidden() {
        let machines: Vec<Machine> = context(Ids::Short).machines.into_values().collect();
        let columns = pick(MACHINES, "machine,metadata").unwrap();
        let written = |legend| format_listing(&columns, &machines, &context(Ids::Short), legend);
        assert_eq!(written(Legend::Shown), "MACHINE\t\tMETADATA\n01234567...\tdisk=ssd,zone=b\n");
        assert_eq!(written(Legend::Hidden), "01234567...\tdisk=ssd,zone=b\n");
    }
}
