//! Repairs the deletion policies that releases up to 0.4.0 stored as ephemeral sandboxes.

use atoll_api::sandbox::Desired;
use atoll_common::clock::now_ms;
use atoll_consensus::state::region::RegionCommand;
use futures_util::future::join_all;
use tracing::warn;

use super::{MAX_PROPOSALS_IN_FLIGHT, Owner};

impl Owner {
    /// Repairs the next batch of this node's sandboxes.
    pub(super) async fn repair_idle_policies(&self) {
        let repairs: Vec<RegionCommand> = self.region.read(|state| {
            let repairs = state.assignments(self.me).filter_map(|(sandbox_id, record)| {
                let intervals = record.repaired_intervals().filter(|_| record.desired != Desired::Deleted)?;
                let expected = Some(record.intervals);
                Some(RegionCommand::SetIntervals { sandbox_id, intervals, expected, now_ms: now_ms() })
            });
            repairs.take(MAX_PROPOSALS_IN_FLIGHT).collect()
        });
        let results = join_all(repairs.into_iter().map(|repair| self.region.propose_promptly(repair))).await;
        if let Some(error) = results.into_iter().find_map(Result::err) {
            warn!(%error, "cannot repair an idle policy; will retry");
        }
    }
}
