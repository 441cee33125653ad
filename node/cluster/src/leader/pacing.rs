//! Tells the Raft groups that this node leads when to send their messages.

use std::sync::Arc;

use atoll_common::config::Timing;
use atoll_consensus::state::change_log::ChangeCursor;
use atoll_consensus::version::MIN_COMMAND_VERSION;
use atoll_consensus::{Consensus, RegionGroup};
use futures_util::future::BoxFuture;

use crate::ticker::EPOCH;

/// Enables slower heartbeats in idle groups, keepalives and pre-votes, unless the cluster is outdated.
pub fn configure_heartbeats(consensus: Arc<Consensus>, timing: &Timing) -> BoxFuture<'static, ()> {
    // An operator who has changed the timing expects failures to be detected accordingly.
    let idle_epoch = (!timing.is_tuned()).then_some(*EPOCH);
    Box::pin(async move {
        consensus.cluster().wait_for_version(MIN_COMMAND_VERSION).await;
        consensus.enable_extensions(idle_epoch);
    })
}

/// Replicates each change of a sandbox to its owner without delay.
pub fn expedite_owners(region: RegionGroup) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (mut changes, mut seen) = (region.changes(), ChangeCursor::default());
        loop {
            region.wait_until_leader().await;
            seen = region.read(|state| {
                let changed = state.changed_since(&seen).into_iter().flatten();
                let records = changed.filter_map(|sandbox_id| state.sandboxes.get(&sandbox_id));
                for record in records.filter(|record| record.has_node()) {
                    region.expedite(record.placement.node_id);
                }
                state.change_cursor()
            });
            if changes.changed().await.is_err() {
                return;
            }
        }
    })
}
