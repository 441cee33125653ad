//! Copies snapshots to a region in advance, so that it can use them while it is cut off from the others.
//!
//! The copies are ordinary replicas, which a node keeps until the snapshot is deleted.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use atoll_api::ids::{NodeId, RegionName, SnapshotId};
use atoll_api_rest::ObjectKind;
use atoll_common::config::Config;
use atoll_consensus::state::cluster::{ClusterState, Listing, SnapshotRecord, SnapshotSource, SnapshotState};
use atoll_runtime::Digest;
use futures_util::future::{BoxFuture, join_all};
use tokio_util::sync::CancellationToken;

use super::assess::{Member, assess};
use super::inventory::Inventory;
use super::objects::{Object, Referrer};
use crate::replicator::Replicator;

/// How often the region's leader looks for new snapshots in its replica of the catalogue.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often failed or lost copies are replaced.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);
/// The snapshots of E2B's default templates.
const TEMPLATES: [&str; 2] = ["atoll-e2b", "atoll-e2b-interpreter"];

#[derive(Clone)]
pub struct Mirror {
    policy: Policy,
    replicator: Replicator,
}

/// Selects the snapshots that a region stores without a request.
#[derive(Clone)]
struct Policy {
    home: RegionName,
    default_snapshot: String,
    patterns: Vec<String>,
}

impl Policy {
    fn selects(&self, state: &ClusterState, name: &str, snapshot: &SnapshotRecord) -> bool {
        let is_match = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == pattern.as_str(),
        };
        (self.patterns.iter().any(is_match) || self.is_default(state, name, snapshot))
            && snapshot.state == SnapshotState::Active
            && (snapshot.regions.is_empty() || snapshot.regions.contains(&self.home))
    }

    fn is_default(&self, state: &ClusterState, name: &str, snapshot: &SnapshotRecord) -> bool {
        match &snapshot.source {
            SnapshotSource::Given | SnapshotSource::Sandbox { .. } => false,
            SnapshotSource::Build { dockerfile, .. } if snapshot.listing == Listing::Unlisted => {
                let default = snapshot
                    .organization_id
                    .and_then(|own| state.snapshot_named(own, &self.default_snapshot));
                default.is_some_and(|default| derives_template(dockerfile, default.id))
            }
            _ => name == self.default_snapshot || TEMPLATES.contains(&name),
        }
    }

    fn images(&self, state: &ClusterState) -> Vec<Object> {
        let selected = state.all_snapshots().filter(|(name, snapshot)| self.selects(state, name, snapshot));
        selected.flat_map(|(_, snapshot)| images_of(snapshot)).collect()
    }
}

/// Returns whether the Dockerfile derives E2B's template `base` from the default snapshot with this ID.
pub fn derives_template(dockerfile: &str, default_snapshot: SnapshotId) -> bool {
    dockerfile.lines().next().is_some_and(|line| line.contains(&format!("({default_snapshot}, Atoll ")))
}

/// Returns the disk and memory images. A preloaded snapshot has none, because each node brings its own copy.
fn images_of(snapshot: &SnapshotRecord) -> Vec<Object> {
    if snapshot.source == SnapshotSource::Given {
        return Vec::new();
    }
    let images = snapshot.memory.iter().map(|memory| &memory.image).chain([&snapshot.image]);
    let objects =
        images.filter_map(|image| Object::new(ObjectKind::Snapshot, image, image, Referrer::PulledSnapshot));
    // Unlike in a survey, a pulled image counts as missing even if its registry has it.
    objects.map(|object| Object { referrer: Referrer::Snapshot, ..object }).collect()
}

impl Mirror {
    pub fn new(config: &Config, home: RegionName, replicator: Replicator) -> Mirror {
        let (default_snapshot, patterns) = (config.default_snapshot.clone(), config.mirror_snapshots.clone());
        Mirror { policy: Policy { home, default_snapshot, patterns }, replicator }
    }

    /// Applies the policy while this node leads its region.
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            cancel.run_until_cancelled(self.apply_policy()).await;
        })
    }

    async fn apply_policy(&self) {
        let (mut attempted, mut repaired_at) = (BTreeSet::<Digest>::new(), Instant::now());
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if !self.replicator.region.is_leader() || !self.has_other_regions() {
                continue;
            }
            if repaired_at.elapsed() > REPAIR_INTERVAL {
                attempted.clear();
                repaired_at = Instant::now();
            }
            let mut images = self.replicator.cluster.read(|state| self.policy.images(state));
            images.retain(|image| attempted.insert(image.manifest));
            self.copy_images(images, &self.policy.home).await;
        }
    }

    fn has_other_regions(&self) -> bool {
        self.replicator.cluster.read(|state| state.active_regions().nth(1).is_some())
    }

    /// Copies a snapshot to a region, and returns whether that has succeeded.
    pub fn copy<'a>(&'a self, snapshot: &'a SnapshotRecord, region: &'a RegionName) -> BoxFuture<'a, bool> {
        Box::pin(
            async move { !self.has_other_regions() || self.copy_images(images_of(snapshot), region).await },
        )
    }

    /// Returns the regions whose reachable nodes store all of a snapshot.
    pub fn locate<'a>(&'a self, snapshot: &'a SnapshotRecord) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            if snapshot.image.is_empty() {
                return Vec::new();
            }
            let images = images_of(snapshot);
            let regions: Vec<RegionName> =
                self.replicator.cluster.read(|state| state.active_regions().cloned().collect());
            let surveys = join_all(regions.iter().map(|region| self.members(region, &images))).await;
            let mut found = Vec::new();
            for (region, members) in regions.iter().zip(surveys) {
                if images.iter().all(|image| members.iter().any(|member| member.has(image) == Some(true))) {
                    found.push(region.to_string());
                }
            }
            found
        })
    }

    /// Copies one image at a time, and returns whether the region then has a replica of each.
    async fn copy_images(&self, images: Vec<Object>, region: &RegionName) -> bool {
        let members = self.members(region, &images).await;
        let mut is_complete = true;
        for image in images {
            let Some(assessment) = assess(image, &members, None) else { continue };
            let added = self.replicator.repair(&assessment).await;
            is_complete &= !added.is_empty() || !assessment.holders.is_empty();
        }
        is_complete
    }

    async fn members(&self, region: &RegionName, images: &[Object]) -> Vec<Member> {
        let nodes: Vec<NodeId> =
            self.replicator.cluster.read(|state| state.node_ids_of_region(region).collect());
        let members = nodes.into_iter().map(|node_id| async move {
            let inventory =
                Inventory::default().with_objects(self.replicator.link.as_ref(), node_id, images).await;
            Member { node_id, region: region.clone(), inventory }
        });
        join_all(members).await
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::OrganizationId;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn only_default_templates_and_listed_names_leave_their_region() {
        let default =
            SnapshotRecord::preloaded(SnapshotId(Uuid::nil()), "image".into(), Default::default(), 0);
        let mut state = ClusterState::default();
        state.snapshots.insert("atoll-base".into(), default.clone());
        let patterns = vec!["app-*".to_owned(), "tests".to_owned()];
        let policy = Policy { home: "us".parse().unwrap(), default_snapshot: "atoll-base".into(), patterns };
        let build = |dockerfile: &str, listing| SnapshotRecord {
            source: SnapshotSource::Build { dockerfile: dockerfile.into(), context_hashes: Vec::new() },
            organization_id: Some(OrganizationId(Uuid::nil())),
            listing,
            ..default.clone()
        };
        let listed = build("FROM a", Listing::Listed);
        let derived = build(&format!("# FROM atoll-base ({}, Atoll 1)", default.id), Listing::Unlisted);

        for (name, expected) in [("app-1", true), ("tests", true), ("atoll-e2b", true), ("tests-2", false)] {
            assert_eq!(policy.selects(&state, name, &listed), expected, "{name}");
        }
        assert!(policy.selects(&state, "@build/1", &derived));
        assert!(!policy.selects(&state, "@build/2", &build("FROM atoll-base", Listing::Unlisted)));
        let restricted = SnapshotRecord { regions: vec!["eu".parse().unwrap()], ..listed };
        assert!(!policy.selects(&state, "app-1", &restricted));
    }
}
