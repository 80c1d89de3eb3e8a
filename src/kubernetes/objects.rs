//! The fields of API objects that a node reads. Changes are patches (`node`), so all other fields survive.
//!
//! The apiserver omits an empty field that has Go's `omitempty`: here it has a default. An empty list without that
//! tag and an unset time can be `null`: here they are an `Option`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub(crate) type NodeObject = Object<NodeSpec, NodeStatus>;
pub(crate) type Pod = Object<Ignored, PodStatus>;
pub(crate) type Lease = Object<LeaseSpec, Ignored>;
type Ignored = serde::de::IgnoredAny;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Object<Spec, Status> {
    pub metadata: Metadata,
    pub spec: Spec,
    pub status: Status,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub resource_version: Option<String>,
    pub deletion_timestamp: Option<String>,
    pub annotations: BTreeMap<String, String>,
    pub owner_references: Vec<Owner>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Owner {
    pub kind: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeSpec {
    pub unschedulable: bool,
    pub taints: Vec<NodeTaint>,
}

/// Taint with all its fields, because a patch replaces the whole list.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NodeTaint {
    pub key: String,
    pub effect: String,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct NodeStatus {
    pub conditions: Vec<Condition>,
    pub node_info: NodeInfo,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Condition {
    pub r#type: String,
    pub status: String,
    #[serde(default)]
    pub message: String,
}

#[derive(Debug, Default, Deserialize)]
pub(crate) struct NodeInfo {
    #[serde(rename = "bootID")]
    pub boot_id: String,
    #[serde(rename = "machineID", default)]
    pub machine_id: String,
}

#[derive(Debug, Deserialize)]
pub(crate) struct PodList {
    pub items: Option<Vec<Pod>>,
}

#[derive(Debug, Default, Deserialize)]
pub(crate) struct PodStatus {
    #[serde(default)]
    pub phase: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LeaseSpec {
    pub renew_time: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VersionInfo {
    pub git_version: String,
}

/// Nodes as `kubectl get` shows them.
#[derive(Debug, Deserialize)]
pub(crate) struct NodeTable {
    pub rows: Option<Vec<NodeRow>>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct NodeRow {
    /// Values of any JSON type.
    cells: Vec<Value>,
}

impl NodeRow {
    pub(crate) fn name(&self) -> &str {
        self.cells.first().and_then(Value::as_str).unwrap_or_default()
    }

    pub(crate) fn status(&self) -> &str {
        self.cells.get(1).and_then(Value::as_str).unwrap_or_default()
    }
}

/// `Status` of a refused request, or one of its causes.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Failure {
    message: Option<String>,
    details: Details,
}

#[derive(Debug, Default, Deserialize)]
struct Details {
    #[serde(default)]
    causes: Vec<Failure>,
}

impl Failure {
    /// Prefers the first cause: for an eviction, it names the disruption budget.
    pub(crate) fn reason(self) -> Option<String> {
        self.details.causes.into_iter().next().and_then(|cause| cause.message).or(self.message)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::from_str;

    use super::*;

    #[test]
    fn empty_lists_and_unset_times_may_be_null() {
        assert!(from_str::<PodList>(r#"{"items":null}"#).unwrap().items.is_none());
        assert!(from_str::<NodeTable>(r#"{"rows":null}"#).unwrap().rows.is_none());
        let renewed = |text| from_str::<Lease>(text).unwrap().spec.renew_time;
        assert_eq!(renewed(r#"{"spec":{"renewTime":null}}"#), None);
        assert_eq!(renewed(r#"{"spec":{"renewTime":"2026"}}"#).unwrap(), "2026");
    }

    #[test]
    fn row_may_have_cells_of_any_type() {
        let row: NodeRow = from_str(r#"{"cells":["a","Ready",3,null],"object":null}"#).unwrap();
        assert_eq!([row.name(), row.status()], ["a", "Ready"]);
    }

    #[test]
    fn failure_prefers_its_cause() {
        let reason = |text| from_str::<Failure>(text).unwrap().reason().unwrap();
        assert_eq!(reason(r#"{"message":"a","details":{"causes":[{"message":"b"}]}}"#), "b");
        assert_eq!(reason(r#"{"message":"a","details":{"kind":"nodes"}}"#), "a");
    }
}
