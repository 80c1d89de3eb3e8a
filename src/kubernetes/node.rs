//! Changes to the Node object, as merge patches. Pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::files::{Node, Proof};
use crate::objects::{NodeObject, NodeTaint};
use provision::wire::kubernetes::Taint;

/// Annotation with the [`Marks`] that came from the config. All others belong to somebody else.
const OWN_MARKS: &str = "corebox/marks";
/// Annotation of a node that a reboot has cordoned.
const CORDONED: &str = "corebox/cordoned";
/// Label of a node from its drain for a new version until it is ready with it.
pub(crate) const UPGRADING: &str = "corebox/upgrading";

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Marks {
    labels: BTreeMap<String, String>,
    taints: Vec<Taint>,
}

/// Returns the patch that gives a node the labels and taints of its config. A kubelet sets them only once, and may
/// not set roles.
pub(crate) fn marks(found: &NodeObject, node: &Node) -> Option<Value> {
    let mut wanted =
        Marks { labels: node.settings.labels.clone(), taints: node.settings.taints.clone() };
    if node.is_member {
        wanted.labels.insert("node-role.kubernetes.io/control-plane".to_owned(), String::new());
    }
    let former = found.metadata.annotations.get(OWN_MARKS);
    let former: Marks = former.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    if former == wanted {
        return None;
    }
    let mut labels: BTreeMap<_, _> = former.labels.keys().map(|key| (key, None)).collect();
    labels.extend(wanted.labels.iter().map(|(key, value)| (key, Some(value))));
    let is_foreign = |taint: &&NodeTaint| {
        let mut own = former.taints.iter().chain(&wanted.taints);
        own.all(|own| own.key != taint.key || own.effect != taint.effect)
    };
    let foreign = found.spec.taints.iter().filter(is_foreign).map(|taint| json!(taint));
    let taints: Vec<_> = foreign.chain(wanted.taints.iter().map(|taint| json!(taint))).collect();
    let mut patch = json!({
        "metadata": {
            // The list of taints is replaced as a whole, and controllers write it too.
            "resourceVersion": found.metadata.resource_version,
            "labels": labels,
            "annotations": {OWN_MARKS: json!(wanted).to_string()},
        },
    });
    // A worker's kubelet has registered with its taints, and may not change them.
    if let Proof::Secrets(_) = node.proof {
        patch["spec"] = json!({"taints": taints});
    }
    Some(patch)
}

/// Returns the patch before a reboot. A node that somebody else has cordoned gets no annotation.
pub(crate) fn cordon(found: &NodeObject, is_upgrade: bool) -> Value {
    let mut patch = json!({});
    if !found.spec.unschedulable {
        patch = json!({"metadata": {"annotations": {CORDONED: "true"}}, "spec": {"unschedulable": true}});
    }
    if is_upgrade {
        patch["metadata"]["labels"][UPGRADING] = json!("true");
    }
    patch
}

/// Returns the patch that undoes [`cordon`].
pub(crate) fn uncordon(found: &NodeObject) -> Value {
    let mut patch =
        json!({"metadata": {"labels": {UPGRADING: null}, "annotations": {CORDONED: null}}});
    if found.metadata.annotations.contains_key(CORDONED) {
        patch["spec"] = json!({"unschedulable": null});
    }
    patch
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::tests::node;

    fn object(json: &Value) -> NodeObject {
        NodeObject::deserialize(json).unwrap()
    }

    #[test]
    fn marks_follow_the_config_and_leave_those_of_others() {
        let first = node(false, "labels: [a=1, b=2]\n    taints: ['x:NoSchedule']");
        let foreign = json!({"key": "y", "effect": "NoExecute", "timeAdded": null, "unknown": [1]});
        let found = json!({"metadata": {"resourceVersion": "7"}, "spec": {"taints": [foreign]}});
        let found = object(&marks(&object(&found), &first).unwrap());
        assert_eq!(found.spec.taints.len(), 2);
        assert_eq!(marks(&found, &first), None);
        let patch = marks(&found, &node(false, "labels: [a=3]")).unwrap();
        assert_eq!(patch["metadata"]["resourceVersion"], "7");
        assert_eq!(patch["metadata"]["labels"], json!({"a": "3", "b": null}));
        assert_eq!(patch["spec"]["taints"], json!([foreign]));
    }

    #[test]
    fn uncordon_leaves_the_cordon_of_an_operator() {
        let by_us = object(&cordon(&NodeObject::default(), false));
        assert!(by_us.spec.unschedulable);
        assert_eq!(uncordon(&by_us)["spec"], json!({"unschedulable": null}));
        let by_operator = object(&json!({"spec": {"unschedulable": true}}));
        assert_eq!(
            cordon(&by_operator, true),
            json!({"metadata": {"labels": {UPGRADING: "true"}}})
        );
        assert_eq!(uncordon(&by_operator).get("spec"), None);
    }
}
