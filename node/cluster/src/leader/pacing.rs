//! Tells the Raft groups that this node leads which messages can wait.

use std::sync::Arc;

use atoll_consensus::{Consensus, Feature};
use futures_util::future::BoxFuture;

use crate::ticker::EPOCH;

/// Slows down the heartbeats of idle groups while every node supports that.
pub fn slow_idle_heartbeats(consensus: Arc<Consensus>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let cluster = consensus.cluster();
        let mut changes = cluster.changes();
        loop {
            consensus.set_idle_schedule(cluster.supports(Feature::IdleHeartbeats).then_some(*EPOCH));
            if changes.changed().await.is_err() {
                return;
            }
        }
    })
}
