//! fleet's HTTP API v1: entities, pages, errors. Field names are those of fleet 1.0.0.
//!
//! CoreBox adds `GET /fleet/v1/placement/{unit}`: for each machine, the result of the scheduler's
//! check and its reason. It also adds `/fleet/v1/rebalance`: `GET` returns a [`Rebalance`], and `POST`
//! starts it. `GET /fleet/v1/conditions` lists [`MachineConditions`].

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use serde::{Deserialize, Serialize};

use crate::wire::registry::{HealthReport, JobState};
use crate::wire::unit_file::UnitOption;
use crate::wire::{Requirements, UnitFile, UnitName};
use base::board::Board;
use base::host::conditions::Conditions;

/// Path prefix of all resources.
pub const PREFIX: &str = "/fleet/v1";

/// Query parameter with the last item of the previous page: `UNIT`, `UNIT/MACHINE` or `MACHINE`.
///
/// A token only counts items, so it skips or repeats some if the list changes. CoreOS's fleet ignores
/// this parameter.
pub const AFTER: &str = "after";

/// Unix socket of the API on every machine.
pub const SOCKET: &str = "/run/fleet.sock";

/// Default number of items in a page.
pub const PAGE_ITEMS: u16 = 100;

/// Message of the 503 response while the daemon cannot reach the store.
pub const NO_STORE: &str = "fleet server unable to communicate with etcd";

/// Message of the 503 response while a daemon of a large cluster reads the whole registry for its first client.
pub const READING: &str = "fleet server is reading the registry; try again";

/// A unit with its options, its target state and its current state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Unit {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Lines of the unit file.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<UnitOption>,
    /// Target state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub desired_state: Option<JobState>,
    /// Current state. Missing for a global unit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current_state: Option<JobState>,
    /// Machine that the unit is scheduled to.
    #[serde(rename = "machineID", skip_serializing_if = "String::is_empty")]
    pub machine_id: String,
}

/// State of a unit in the systemd of one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct UnitState {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Hash of the unit file on that machine: 40 hexadecimal digits.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hash: String,
    #[serde(rename = "machineID", skip_serializing_if = "String::is_empty")]
    pub machine_id: String,
    /// `loaded`, `not-found`, …
    #[serde(skip_serializing_if = "String::is_empty")]
    pub systemd_load_state: String,
    /// `active`, `inactive`, `failed`, …
    #[serde(skip_serializing_if = "String::is_empty")]
    pub systemd_active_state: String,
    /// `running`, `dead`, …
    #[serde(skip_serializing_if = "String::is_empty")]
    pub systemd_sub_state: String,
    /// Why the unit does not run, if its machine knows. Not in fleet 1.0.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// `true` if the unit has ended with success. Not in fleet 1.0.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_ended: bool,
    /// Health of a launched unit with `[X-Service]`. Not in fleet 1.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthReport>,
    /// Answer of a job that prepares a deploy. Not in fleet 1.0.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub output: String,
}

/// Parameter of `GET /machines` that asks for [`Machine::reports_data`].
pub const REPORTS: &str = "reports";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a key of the format")]
pub struct Machine {
    pub id: String,
    #[serde(rename = "primaryIP", skip_serializing_if = "String::is_empty")]
    pub primary_ip: String,
    /// Metadata, such as `region=eu`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Board::is_default")]
    pub arch: Board,
    /// `true` if it has joined by a token.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_worker: bool,
    /// `true` if it reports its copies of data, which takes `fleet-data.service`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reports_data: bool,
    /// `true` if it answers calls, and pulls the cluster's own images.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takes_calls: bool,
    /// `true` for a member whose config asks for the isolation of new stacks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub isolates_stacks: bool,
    /// `true` if it knows `HTTPS=`, and the other keys for sites that 0.3.0 lacks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub knows_sites: bool,
    /// `true` if it has a history, an access log, and filters for its logs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_history: bool,
    /// `true` if it keeps copies of other machines' logs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_copies: bool,
    /// Empty if it has none, or the client has not asked for [`REPORTS`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hostname: String,
}

impl Unit {
    /// Returns its file, which is empty if the options are invalid.
    pub fn file(&self) -> UnitFile {
        UnitFile::from_options(self.options.clone()).unwrap_or_default()
    }

    /// Returns the names of its secrets.
    pub fn secrets(&self) -> BTreeSet<String> {
        let read = |name| Requirements::read(&name, &self.file()).secrets;
        UnitName::parse(&self.name).map_or_default(read)
    }
}

impl UnitState {
    /// Returns `true` if the unit is inactive or has failed.
    pub fn is_stopped(&self) -> bool {
        matches!(&*self.systemd_active_state, "inactive" | "failed")
    }
}

impl Machine {
    /// Returns its hostname, or else its address.
    pub fn name(&self) -> &str {
        if base::host::is_named(&self.hostname) { &self.hostname } else { &self.primary_ip }
    }

    /// Returns the machines that a word may mean.
    pub fn called<'a>(all: &'a [Self], typed: &str) -> Vec<&'a Self> {
        let is_named = |machine: &Self| machine.hostname == typed || machine.primary_ip == typed;
        rpc::wire::machines::called(all, typed, |machine| &machine.id, is_named)
    }
}

/// A machine that is in danger. `/conditions` lists these.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineConditions {
    #[serde(rename = "machineID")]
    pub machine_id: String,
    #[serde(rename = "primaryIP")]
    pub primary_ip: String,
    /// Dangers.
    #[serde(flatten)]
    pub conditions: Conditions,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct UnitPage {
    /// Units, sorted by name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub units: Vec<Unit>,
    /// Token of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatePage {
    /// States, sorted by unit and machine.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub states: Vec<UnitState>,
    /// Token of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MachinePage {
    /// Machines, sorted by id.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub machines: Vec<Machine>,
    /// Token of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
}

/// Body of an error response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    pub error: ApiError,
}

/// Status and message of an error.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ApiError {
    /// HTTP status.
    pub code: u16,
    /// Description for people.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// Result of the placement check for each machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub unit: String,
    /// All machines, sorted by id.
    pub machines: Vec<MachineVerdict>,
    /// `true` while the engine moves or replaces the unit.
    #[serde(rename = "isMoving", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_moving: bool,
}

/// Result of the placement check for one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MachineVerdict {
    #[serde(rename = "machineID")]
    pub machine_id: String,
    #[serde(rename = "primaryIP")]
    pub primary_ip: String,
    /// `true` if the unit can run there.
    pub ok: bool,
    pub reason: String,
    /// `true` if the unit asks for another machine by its id. Absent if it can run there, and from 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wants_other_machine: Option<bool>,
}

/// Moves that even out the numbers of units on the machines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebalance {
    /// `true` if the moves are requested and not done yet; `false` for a proposal.
    pub running: bool,
    /// Moves, sorted by unit.
    pub moves: Vec<Move>,
}

/// Move of a unit. The units that require its machine (`MachineOf=`) follow it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Move {
    pub unit: String,
    /// Id of its machine; empty while it has none.
    pub from: String,
    /// Id of the new machine.
    pub to: String,
}

/// One change of a machine's metadata, as in the body of `PATCH /machines`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadataPatch {
    /// `add`, `replace` or `remove`.
    #[serde(default, alias = "Op")]
    pub op: String,
    /// `/<machine>/metadata/<key>`.
    #[serde(default, alias = "Path")]
    pub path: String,
    /// Value, plain or as `{"value": …}`. Clients use both forms.
    #[serde(default, alias = "Value", skip_serializing_if = "Option::is_none")]
    pub value: Option<PatchValue>,
}

/// Value in one of its two forms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum PatchValue {
    /// Form in fleet's documentation.
    Plain(String),
    /// Form in fleet's code.
    Wrapped {
        #[serde(alias = "Value")]
        value: String,
    },
}

/// Validated [`MetadataPatch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetadataChange {
    /// Id of the machine.
    pub machine: String,
    pub key: String,
    /// New value. `None` removes the key.
    pub value: Option<String>,
}

/// Error for an invalid [`MetadataPatch`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadPatch {
    #[error("invalid op: `{0}` is none of add, replace, remove")]
    Op(String),
    #[error("invalid path: `{0}`; write `/<machine id>/metadata/<key>`")]
    Path(String),
    #[error("missing value for `{0}`")]
    Value(String),
}

impl MetadataPatch {
    /// Validates the operation, the path and the value.
    pub fn check(&self) -> Result<MetadataChange, BadPatch> {
        if !["add", "replace", "remove"].contains(&self.op.as_str()) {
            return Err(BadPatch::Op(self.op.clone()));
        }
        let parts: Vec<&str> = self.path.split('/').collect();
        let ["", machine, "metadata", key] = parts[..] else {
            return Err(BadPatch::Path(self.path.clone()));
        };
        let valid = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        let good = |part: &str| !part.is_empty() && part.chars().all(valid);
        if !good(machine) || !good(key) {
            return Err(BadPatch::Path(self.path.clone()));
        }
        let value = match &self.value {
            _ if self.op == "remove" => None,
            Some(PatchValue::Plain(value) | PatchValue::Wrapped { value }) if !value.is_empty() => {
                Some(value.clone())
            }
            _ => return Err(BadPatch::Value(self.path.clone())),
        };
        Ok(MetadataChange { machine: machine.to_owned(), key: key.to_owned(), value })
    }
}

/// Token of a page, as `nextPageToken` carries it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageToken {
    /// Items per page.
    pub limit: u16,
    /// Number of the page, from 1.
    pub page: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid value for nextPageToken: `{0}`; take it from the page before")]
pub struct BadToken(String);

impl PageToken {
    pub fn encode(self) -> String {
        let [a, b] = self.limit.to_le_bytes();
        let [c, d] = self.page.to_le_bytes();
        URL_SAFE.encode([a, b, c, d])
    }

    pub fn decode(text: &str) -> Result<Self, BadToken> {
        let bad = || BadToken(text.to_owned());
        let bytes = URL_SAFE.decode(text).map_err(|_| bad())?;
        let [a, b, c, d] = <[u8; 4]>::try_from(bytes).map_err(|_| bad())?;
        Ok(Self { limit: u16::from_le_bytes([a, b]), page: u16::from_le_bytes([c, d]) })
    }

    /// Decodes a token and checks that it belongs to a server with `limit` items per page.
    pub fn accept(text: &str, limit: u16) -> Result<Self, BadToken> {
        let token = Self::decode(text)?;
        if token.limit == limit && token.page > 0 { Ok(token) } else { Err(BadToken(text.into())) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn known_tokens_are_reproduced() {
        assert_eq!(PageToken { limit: 19, page: 11_852 }.encode(), "EwBMLg==");
        assert_eq!(PageToken { limit: 12_482, page: 0 }.encode(), "wjAAAA==");
    }

    #[test]
    fn token_of_another_server_is_refused() {
        let token = PageToken { limit: 100, page: 1 }.encode();
        assert!(PageToken::accept(&token, 100).is_ok());
        assert!(PageToken::accept(&token, 50).is_err());
        assert!(PageToken::accept(&PageToken { limit: 100, page: 0 }.encode(), 100).is_err());
        for bad in ["", "EwBMLg", "EwBM", "!!!!!!==", "EwBMLgAA"] {
            assert!(PageToken::accept(bad, 100).is_err(), "{bad}");
        }
    }

    #[test]
    fn entities_match_fleets_json() {
        let unit = Unit {
            name: "a.service".into(),
            options: vec![UnitOption::new("Service", "ExecStart", "/a")],
            desired_state: Some(JobState::Launched),
            current_state: Some(JobState::Inactive),
            machine_id: "m1".into(),
        };
        assert_eq!(
            serde_json::to_string(&unit).unwrap(),
            concat!(
                r#"{"name":"a.service","options":[{"section":"Service","name":"ExecStart","value":"/a"}],"#,
                r#""desiredState":"launched","currentState":"inactive","machineID":"m1"}"#
            ),
        );
        assert_eq!(serde_json::to_string(&UnitPage::default()).unwrap(), "{}");
        let error = ErrorBody { error: ApiError { code: 404, message: String::new() } };
        assert_eq!(serde_json::to_string(&error).unwrap(), r#"{"error":{"code":404}}"#);
        let machine: Machine =
            serde_json::from_str(r#"{"id":"m1","primaryIP":"1.2.3.4"}"#).unwrap();
        assert_eq!(machine.primary_ip, "1.2.3.4");
    }

    fn patch(text: &str) -> Result<MetadataChange, String> {
        let patch: MetadataPatch = serde_json::from_str(text).unwrap();
        patch.check().map_err(|error| error.to_string())
    }

    #[test]
    fn both_forms_of_a_value_are_accepted() {
        for value in [r#""b""#, r#"{"value":"b"}"#] {
            let text = format!(r#"{{"op":"add","path":"/m1/metadata/a.b","value":{value}}}"#);
            let change = patch(&text).unwrap();
            assert_eq!((change.machine.as_str(), change.key.as_str()), ("m1", "a.b"));
            assert_eq!(change.value.as_deref(), Some("b"));
        }
        let removed = patch(r#"{"op":"remove","path":"/m1/metadata/a"}"#).unwrap();
        assert_eq!(removed.value, None);
    }

    #[test]
    fn errors_name_the_invalid_part() {
        for (text, begins) in [
            (r#"{"op":"move","path":"/m1/metadata/a"}"#, "invalid op"),
            (r#"{"op":"add","path":"/m1/meta/a","value":"b"}"#, "invalid path"),
            (r#"{"op":"add","path":"/m1/metadata/a/b","value":"b"}"#, "invalid path"),
            (r#"{"op":"add","path":"/m1/metadata/ä","value":"b"}"#, "invalid path"),
            (r#"{"op":"add","path":"/m1/metadata/a"}"#, "missing value"),
        ] {
            assert!(patch(text).unwrap_err().starts_with(begins), "{text}");
        }
    }

    proptest! {
        #[test]
        fn token_survives_a_round_trip(limit: u16, page: u16) {
            let token = PageToken { limit, page };
            prop_assert_eq!(PageToken::decode(&token.encode()), Ok(token));
        }
    }
}
