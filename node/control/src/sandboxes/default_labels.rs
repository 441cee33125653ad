//! Adds the labels that a new sandbox's image implies, for clients that cannot set labels themselves.

use std::collections::BTreeMap;

use atoll_api::ids::OrganizationId;
use atoll_api::isolation::{DOCKER, ISOLATION, Isolation};
use atoll_api::labels::LabelSettings;
use atoll_common::config::LabelRule;
use atoll_consensus::state::cluster::{SnapshotRecord, SnapshotSource};
use atoll_consensus::state::region::NodeHealth;
use atoll_images::build::base_image;
use atoll_images::store::Reference;
use atoll_ops::CreateSandbox;

use crate::region::RegionHandler;

type Labels = BTreeMap<String, String>;

impl RegionHandler {
    /// The request's labels take precedence, followed by the operator's rules in order and then the dind rule.
    pub(super) fn add_default_labels(
        &self,
        organization_id: OrganizationId,
        create: &mut CreateSandbox,
        snapshot_name: &str,
        snapshot: &SnapshotRecord,
    ) {
        let names = image_names(snapshot_name, &snapshot.source);
        let requested = Isolation::from_labels(&create.labels).ok().flatten();
        let minimum = snapshot.min_isolation(requested);
        apply_rules(&mut create.labels, &self.settings.current().config.default_labels, &names);
        if requested.is_none() {
            let required = self.cluster.read(|state| state.required_isolation(organization_id));
            remove_weaker_level(&mut create.labels, minimum.max(required));
        }
        // Volumes and links tie a sandbox to one node, which may lack the isolation level.
        let is_standalone = create.volumes.is_empty() && create.linked_to.is_none();
        if names.iter().any(|name| is_dind(name)) && is_standalone {
            let default = self.cluster.read(|state| state.default_isolation_for(organization_id));
            if self.can_run_docker(level_with_docker(&create.labels, default, minimum)) {
                add_default(&mut create.labels, DOCKER, "true");
            }
        }
    }

    fn can_run_docker(&self, level: Isolation) -> bool {
        self.group.read(|state| {
            state
                .nodes
                .values()
                .any(|node| node.isolation_levels().contains(level) && node.health == NodeHealth::Ready)
        })
    }
}

/// Ignores a rule's level if it is too weak. Rejecting it would name a label that the caller cannot remove.
fn remove_weaker_level(labels: &mut Labels, minimum: Isolation) {
    if Isolation::from_labels(labels).ok().flatten().is_some_and(|level| level < minimum) {
        labels.remove(ISOLATION);
    }
}

/// Returns the level that a sandbox would get with the Docker label. Invalid labels are rejected later.
fn level_with_docker(labels: &Labels, default: Isolation, of_snapshot: Isolation) -> Isolation {
    let requested = Isolation::from_labels(labels).ok().flatten();
    requested.unwrap_or(default).max(of_snapshot).max(Isolation::FOR_DOCKER)
}

/// Returns the snapshot's name, and its source image's name as written, fully qualified and in short form.
fn image_names(snapshot_name: &str, source: &SnapshotSource) -> Vec<String> {
    let image = match source {
        SnapshotSource::Image { name } => Some(name.clone()),
        SnapshotSource::Build { dockerfile, .. } => base_image(dockerfile).ok().flatten(),
        _ => None,
    };
    let mut names = vec![snapshot_name.to_owned()];
    // Remove the digest, because a parsed reference would keep it instead of the tag.
    let tagged = image.as_deref().and_then(|image| image.split('@').next()?.parse::<Reference>().ok());
    if let Some(full) = tagged.map(|reference| reference.to_string()) {
        let short = full.strip_prefix("docker.io/library/").or(full.strip_prefix("docker.io/"));
        names.extend(short.map(str::to_owned));
        names.push(full);
    }
    names.extend(image);
    names
}

fn apply_rules(labels: &mut Labels, rules: &[LabelRule], names: &[String]) {
    let matching = rules.iter().filter(|rule| names.iter().any(|name| rule.image.matches(name)));
    for (key, value) in matching.flat_map(|rule| &rule.labels) {
        add_default(labels, key, value);
    }
}

/// Adds a label unless it is already set, is invalid or contradicts another label.
fn add_default(labels: &mut Labels, key: &str, value: &str) {
    if labels.contains_key(key) {
        return;
    }
    labels.insert(key.to_owned(), value.to_owned());
    if LabelSettings::parse(labels).is_err() {
        labels.remove(key);
    }
}

/// Returns whether this is the official Docker-in-Docker image, from any registry.
fn is_dind(name: &str) -> bool {
    let tag = name.rsplit('/').next().and_then(|name| name.strip_prefix("docker:"));
    tag.is_some_and(|tag| tag.split('-').any(|part| part == "dind"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn names(dockerfile: &str) -> Vec<String> {
        image_names(
            "ci",
            &SnapshotSource::Build { dockerfile: dockerfile.into(), context_hashes: Vec::new() },
        )
    }

    #[test]
    fn a_rule_cannot_lower_the_snapshots_level() {
        for (level, is_kept) in [("shared-kernel", false), ("gvisor", true), ("vm", true)] {
            let mut labels = Labels::from([(ISOLATION.to_owned(), level.to_owned())]);

            remove_weaker_level(&mut labels, Isolation::Gvisor);

            assert_eq!(labels.contains_key(ISOLATION), is_kept, "{level}");
        }
    }

    #[test]
    fn dind_is_detected_in_the_final_stage() {
        for (dockerfile, expected) in [
            ("FROM docker:dind", true),
            ("FROM mirror.lan:5000/library/docker:28-dind-alpine3.22", true),
            (&format!("FROM docker:28-dind@sha256:{}", "a".repeat(64)), true),
            ("ARG V=28\nFROM docker:$V-dind AS base\nFROM debian\nFROM base", true),
            ("FROM docker:dind\nFROM debian", false),
            ("FROM docker:28-cli", false),
            ("FROM not-docker:dind", false),
            ("FROM scratch", false),
        ] {
            assert_eq!(names(dockerfile).iter().any(|name| is_dind(name)), expected, "{dockerfile}");
        }
    }

    #[test]
    fn dind_needs_a_node_with_the_level_of_the_sandbox() {
        use Isolation::{Gvisor, SharedKernel, Vm};

        for (labels, default, of_snapshot, expected) in [
            (json!({}), SharedKernel, SharedKernel, Gvisor),
            (json!({}), Vm, SharedKernel, Vm),
            (json!({}), SharedKernel, Vm, Vm),
            (json!({ "atoll/isolation": "vm" }), SharedKernel, SharedKernel, Vm),
            (json!({ "atoll/isolation": "gvisor" }), Vm, SharedKernel, Gvisor),
        ] {
            let labels: Labels = from_value(labels).unwrap();

            assert_eq!(level_with_docker(&labels, default, of_snapshot), expected, "{labels:?}");
        }
    }

    #[test]
    fn requests_and_earlier_rules_take_precedence() {
        let rules = json!([
            { "image": "python:*", "labels": { "team": "data" } },
            { "image": "docker.io/library/node:*", "labels": { DOCKER: "true" } },
            { "image": "ci", "labels": { "team": "build" } },
        ]);
        let rules: Vec<LabelRule> = from_value(rules).unwrap();
        let labels_for = |image: &str, requested: &Value| {
            let mut labels = from_value(requested.clone()).unwrap();
            apply_rules(&mut labels, &rules, &names(&format!("FROM {image}")));
            json!(labels)
        };

        assert_eq!(labels_for("docker.io/python", &json!({})), json!({ "team": "data" }));
        assert_eq!(labels_for("node:22", &json!({})), json!({ "team": "build", DOCKER: "true" }));
        let requested = json!({ "team": "web", "atoll/isolation": "shared-kernel" });
        assert_eq!(labels_for("node:22", &requested), requested);
    }
}
