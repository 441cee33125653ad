//! Holds back a node that has opened the data of a release before the previous one, until all nodes have done so.
//!
//! Meanwhile, the node proposes only commands that every release applies in the same way.

use std::time::Duration;

use anyhow::{Result, bail};
use atoll_cluster::leader::region::retry_until_decided;
use atoll_cluster::membership::startup::detect_removal;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterState, NodeAddresses};
use atoll_consensus::version::{COMMAND_VERSION, MIN_COMMAND_VERSION};
use tracing::warn;

use super::Process;
use super::replicas::Replicas;

const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Announces this node's version, and waits until the cluster is no longer outdated.
pub(super) async fn wait_for_all_nodes(process: &Process, replicas: &Replicas) -> Result<()> {
    let Replicas { me, cluster, link, .. } = replicas;
    let announce = async {
        let record = cluster.read(|state| state.nodes.get(me).cloned());
        if let Some(record) = record.filter(|record| record.command_version != COMMAND_VERSION) {
            // Older replicas would discard a new public address.
            let public_mesh = record.addresses.public_mesh;
            let update = ClusterCommand::UpdateNode {
                node_id: *me,
                settings: None,
                addresses: NodeAddresses { public_mesh, ..process.config.addresses() },
                capacity: record.capacity,
                command_version: COMMAND_VERSION,
            };
            retry_until_decided("announce this node's version", || cluster.propose(update.clone())).await;
        }
        cluster.wait_for_version(MIN_COMMAND_VERSION).await;
    };
    let log = async {
        loop {
            if let Some(outdated) = cluster.read(ClusterState::outdated) {
                warn!("waiting for the cluster's upgrade: {outdated}");
            }
            tokio::time::sleep(LOG_INTERVAL).await;
        }
    };
    tokio::select! {
        () = announce => Ok(()),
        () = log => Ok(()),
        error = detect_removal(cluster, &**link, &[]) => Err(error),
        () = process.cancel.cancelled() => bail!("stopped while waiting for the cluster's upgrade"),
    }
}
