//! The fields of Kubernetes objects that the agent reads. Kubernetes omits most empty fields.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use crate::helm_agent::observed::{self, Credentials, Pods};

pub const API_KEY: &str = "api-key";
pub const CA_PEM: &str = "ca.pem";
/// Karpenter and the Cluster Autoscaler taint a machine instead of cordoning it.
const DRAIN_TAINTS: [&str; 2] = ["karpenter.sh/disrupted", "ToBeDeletedByClusterAutoscaler"];

#[derive(Deserialize)]
pub struct List<T> {
    pub items: Vec<T>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Metadata {
    pub name: String,
    pub resource_version: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// A ConfigMap or a Secret.
#[derive(Deserialize)]
pub struct DataObject {
    pub metadata: Metadata,
    #[serde(default)]
    pub data: BTreeMap<String, String>,
}

impl DataObject {
    pub fn credentials(&self) -> Result<Credentials> {
        let api_key = self.decode(API_KEY)?.map(|key| key.trim().to_owned());
        Ok(Credentials { api_key, ca_pem: self.decode(CA_PEM)? })
    }

    fn decode(&self, key: &str) -> Result<Option<String>> {
        let Some(encoded) = self.data.get(key) else { return Ok(None) };
        let bytes = STANDARD.decode(encoded).with_context(|| format!("decode {key} in the Secret"))?;
        let text = String::from_utf8_lossy(&bytes).into_owned();
        Ok((!text.trim().is_empty()).then_some(text))
    }
}

#[derive(Deserialize)]
pub struct Node {
    pub metadata: Metadata,
    #[serde(default)]
    spec: NodeSpec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeSpec {
    unschedulable: bool,
    taints: Vec<Taint>,
}

#[derive(Deserialize)]
struct Taint {
    key: String,
}

impl Node {
    pub fn is_draining(&self) -> bool {
        self.spec.unschedulable
            || self.spec.taints.iter().any(|taint| DRAIN_TAINTS.contains(&taint.key.as_str()))
    }
}

#[derive(Deserialize)]
pub struct Pod {
    metadata: Metadata,
    spec: PodSpec,
    #[serde(default)]
    status: PodStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodSpec {
    node_name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodStatus {
    phase: String,
    #[serde(rename = "hostIP")]
    host_ip: String,
    conditions: Vec<Condition>,
}

#[derive(Deserialize)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

pub fn scheduled_pods(list: List<Pod>) -> Pods {
    let mut pods = Pods::default();
    for Pod { metadata, spec, status } in list.items {
        let has_ended = matches!(status.phase.as_str(), "Succeeded" | "Failed");
        let Some(machine) = spec.node_name.filter(|_| !has_ended) else { continue };
        let is_ready = status.conditions.iter().any(|it| it.kind == "Ready" && it.status == "True");
        let pod = observed::Pod { machine, address: status.host_ip, is_ready };
        match metadata.labels.get("app.kubernetes.io/name").map(String::as_str) {
            Some("atoll") => pods.nodes.push(pod),
            Some("atoll-agent") => pods.agents.push(pod),
            _ => {}
        }
    }
    pods
}

#[derive(Deserialize)]
pub struct DaemonSet {
    pub status: DaemonSetStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DaemonSetStatus {
    pub desired_number_scheduled: usize,
}

#[derive(Deserialize)]
pub struct Scale {
    pub spec: ScaleSpec,
}

#[derive(Deserialize)]
pub struct ScaleSpec {
    #[serde(default)]
    pub replicas: usize,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn metadata(application: &str) -> Value {
        json!({ "name": "a", "resourceVersion": "1", "labels": { "app.kubernetes.io/name": application } })
    }

    #[test]
    fn unscheduled_and_finished_pods_are_ignored() {
        let (node, agent) = (metadata("atoll"), metadata("atoll-agent"));
        let ready = json!({ "hostIP": "192.0.2.1", "conditions": [{ "type": "Ready", "status": "True" }] });
        let starting = json!({ "conditions": [{ "type": "PodScheduled", "status": "True" }] });
        let items = json!([
            { "metadata": node, "spec": { "nodeName": "m1" }, "status": ready },
            { "metadata": node, "spec": { "nodeName": "m2" }, "status": { "phase": "Failed" } },
            { "metadata": agent, "spec": { "nodeName": "m1" }, "status": starting },
            { "metadata": agent, "spec": {} },
        ]);

        let pods = scheduled_pods(from_value(json!({ "items": items })).unwrap());

        let pod = |address: &str, is_ready| observed::Pod {
            machine: "m1".into(),
            address: address.into(),
            is_ready,
        };
        assert_eq!(pods.nodes, [pod("192.0.2.1", true)]);
        assert_eq!(pods.agents, [pod("", false)]);
    }

    #[test]
    fn a_cordon_or_an_autoscaler_taint_is_a_drain() {
        for (spec, expected) in [
            (json!({}), false),
            (json!({ "unschedulable": true }), true),
            (json!({ "taints": [{ "key": "karpenter.sh/disrupted" }] }), true),
            (json!({ "taints": [{ "key": "node.kubernetes.io/unreachable" }] }), false),
        ] {
            let node: Node = from_value(json!({ "metadata": metadata(""), "spec": spec })).unwrap();
            assert_eq!(node.is_draining(), expected, "{spec}");
        }
    }

    #[test]
    fn the_key_is_trimmed_and_empty_values_are_absent() {
        let data = json!({ "api-key": STANDARD.encode("key\n"), "ca.pem": "" });
        let secret: DataObject = from_value(json!({ "metadata": metadata(""), "data": data })).unwrap();
        let Credentials { api_key, ca_pem } = secret.credentials().unwrap();
        assert_eq!((api_key.as_deref(), ca_pem), (Some("key"), None));
    }
}
