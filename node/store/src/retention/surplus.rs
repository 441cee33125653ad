//! Finds the pulled images of which this node has a surplus replica.
//!
//! Rendezvous hashing ranks the nodes for each image, and a node relies only on holders that rank before it. The
//! first holders therefore never prune, even if all nodes decide at once or act on outdated responses.

use std::collections::BTreeSet;

use atoll_api::ids::NodeId;
use atoll_consensus::state::cluster::ClusterState;
use atoll_images::store::Store;
use atoll_runtime::Digest;
use futures_util::future::join_all;

use crate::replication::inventory::Inventory;
use crate::replication::objects::{self, Object, Referrer};
use crate::replicator::Replicator;

struct Node {
    id: NodeId,
    zone: Option<String>,
    /// The manifests of the images that the node has completely.
    replicas: BTreeSet<Digest>,
}

/// Returns the manifests of surplus images, except for the `excluded` ones. Only snapshots qualify, because other
/// nodes do not evict their images and the leader repairs their replicas.
pub(super) async fn find(
    store: &Store,
    replicator: &Replicator,
    excluded: &BTreeSet<Digest>,
) -> anyhow::Result<BTreeSet<Digest>> {
    let Replicator { me, cluster, link, .. } = replicator;
    cluster.linearize().await?;
    let mut images = cluster.read(objects::snapshots);
    images.retain(|image| {
        matches!(image.referrer, Referrer::PulledSnapshot) && !excluded.contains(&image.manifest)
    });
    let store = store.clone();
    let stored = move || -> Vec<Object> {
        images.into_iter().filter(|image| store.has_prunable_blobs(&image.manifest)).collect()
    };
    let images = tokio::task::spawn_blocking(stored).await?;
    let images = images.as_slice();
    let queries = cluster.read(|state| eligible_nodes(state, *me)).into_iter().map(|node| async move {
        let inventory = Inventory::default().with_objects(link.as_ref(), node.id, images).await;
        Node { replicas: inventory.unwrap_or_default().manifests, ..node }
    });
    let nodes = join_all(queries).await;
    let Some(local) = nodes.iter().find(|node| node.id == *me) else { return Ok(BTreeSet::new()) };
    let surplus = images.iter().filter(|image| is_surplus(image.manifest, image.replicas, local, &nodes));
    Ok(surplus.map(|image| image.manifest).collect())
}

/// Returns the nodes of this node's region, except for cordoned nodes, which may be about to leave.
fn eligible_nodes(state: &ClusterState, me: NodeId) -> Vec<Node> {
    let home = state.nodes.get(&me).map(|node| &node.region);
    let nodes = state.nodes.iter().filter(|(_, node)| Some(&node.region) == home && !node.cordoned);
    nodes.map(|(id, node)| Node { id: *id, zone: node.zone.clone(), replicas: BTreeSet::new() }).collect()
}

fn is_surplus(manifest: Digest, required: usize, local: &Node, nodes: &[Node]) -> bool {
    let own_rank = rank(manifest, local.id);
    let holders: Vec<&Node> = nodes
        .iter()
        .filter(|node| node.replicas.contains(&manifest) && rank(manifest, node.id) < own_rank)
        .collect();
    let zones: BTreeSet<&Option<String>> = holders.iter().map(|node| &node.zone).collect();
    holders.len() >= required && (zones.len() >= required || zones.contains(&&local.zone))
}

/// All releases must compute the same rank. Otherwise two nodes could rely on each other.
fn rank(manifest: Digest, node_id: NodeId) -> Digest {
    Digest::of(&[manifest.as_bytes().as_slice(), node_id.0.to_be_bytes().as_slice()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the holders that remain if all nodes prune at once. Each character is the zone of a holder, or `-`
    /// for a node without a replica.
    fn remaining(image: u8, zones: &str) -> Vec<u64> {
        let manifest = Digest::of(&[image]);
        let node = |(zone, id): (char, u64)| Node {
            id: NodeId(id),
            zone: Some(zone.to_string()),
            replicas: (zone != '-').then_some(manifest).into_iter().collect(),
        };
        let nodes: Vec<Node> = zones.chars().zip(0..).map(node).collect();
        let holders = nodes.iter().filter(|node| !node.replicas.is_empty());
        holders.filter(|node| !is_surplus(manifest, 2, node, &nodes)).map(|node| node.id.0).collect()
    }

    #[test]
    fn simultaneous_prunes_leave_two_replicas_in_different_zones() {
        for image in 0..50 {
            assert_eq!(remaining(image, "a--"), [0]);
            assert_eq!(remaining(image, "a--a"), [0, 3]);
            assert_eq!(remaining(image, "aa-aaa").len(), 2);
            assert_eq!(remaining(image, "abcde").len(), 2);
            let holders = remaining(image, "aaaab");
            assert!(holders.contains(&4) && (2..=3).contains(&holders.len()), "{holders:?}");
        }
    }

    #[test]
    fn ranks_differ_between_images_but_not_between_releases() {
        assert_eq!([0, 1, 2].map(|image| remaining(image, "aaaaa")), [[0, 3], [1, 4], [1, 2]]);
    }
}
