//! Places queued sandboxes as capacity becomes available, while this node leads the region.

use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_api::sandbox::SandboxSpec;
use atoll_common::clock::now_ms;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::queue::{Admission, Exclusions, RESERVE_AFTER_MS, StartThrottle, schedule_near_images};
use atoll_consensus::state::cluster::ClusterState;
use atoll_consensus::state::region::{RegionCommand, RegionOutcome, RegionState};
use futures_util::future::join_all;
use tokio::sync::watch;
use tracing::debug;

use super::region::RegionController;

/// Two heartbeat intervals. A short delay is better for a queued sandbox than losing its position by being
/// placed on a node that has just failed, such as the previous leader.
const MAX_HEARTBEAT_AGE_MS: u64 = 1_000;
/// Delay between a change and the next plan, so that one plan covers many changes.
const DEBOUNCE: Duration = Duration::from_millis(10);

/// Returns the queue's current restrictions, such as the suspended organizations.
pub fn placement_exclusions(cluster: &ClusterGroup) -> Exclusions {
    let now_ms = now_ms();
    let organizations = cluster.read(|state| {
        let suspended = state.organizations.iter().filter(|(_, record)| record.suspension(now_ms).is_some());
        suspended.map(|(organization_id, _)| *organization_id).collect()
    });
    let reserve_before_ms = now_ms.saturating_sub(RESERVE_AFTER_MS);
    Exclusions { organizations, reserve_before_ms, ..Exclusions::default() }
}

impl RegionController {
    /// Waits until the region changes while sandboxes are queued.
    pub(super) async fn queue_may_advance(&self, changes: &mut watch::Receiver<u64>) {
        while changes.changed().await.is_ok() {
            if self.region.read(|state| state.queue().next().is_some()) {
                return tokio::time::sleep(DEBOUNCE).await;
            }
        }
        std::future::pending().await
    }

    /// Proposes the placements concurrently, so that they share log entries. Returns whether all were applied.
    pub(super) async fn place_queued(&self, throttle: &mut StartThrottle) -> bool {
        let propose = |command: RegionCommand| {
            debug!(?command, "advancing the queue");
            self.region.propose(command)
        };
        let outcomes = join_all(self.queue_commands(throttle, now_ms()).into_iter().map(propose)).await;
        outcomes.iter().all(|outcome| *outcome == Ok(RegionOutcome::Applied))
    }

    /// Returns the nodes that have a queued sandbox's image. Any snapshot of that image leads to them.
    fn image_holders(&self, cluster: &ClusterState, region: &RegionState, spec: &SandboxSpec) -> Vec<NodeId> {
        let mut snapshots =
            region.queued_organizations().filter_map(|id| cluster.snapshot_named(id, &spec.snapshot));
        let snapshot = snapshots.find(|snapshot| snapshot.image == spec.image);
        snapshot.map(|snapshot| self.layers.image_holders(snapshot, &self.home)).unwrap_or_default()
    }

    fn queue_commands(&self, throttle: &mut StartThrottle, now_ms: u64) -> Vec<RegionCommand> {
        if self.region.read(|state| state.queue().next().is_none()) {
            return Vec::new();
        }
        let (mut loads, mut exclusions) = (self.peers.loads(), placement_exclusions(&self.cluster));
        loads.retain(|_, load| load.heartbeat_age_ms.is_some_and(|ms| ms <= MAX_HEARTBEAT_AGE_MS));
        let placements = self.cluster.read(|cluster| {
            self.region.read(|region| {
                let holders = |spec: &SandboxSpec| self.image_holders(cluster, region, spec);
                exclusions.start_slots = throttle.free_slots(region, &loads, now_ms);
                exclusions.starting = throttle.organizations(region);
                let admissions = schedule_near_images(region, &loads, &exclusions, &holders);
                throttle.record(region, &admissions, now_ms);
                admissions
            })
        });
        let commands = |Admission { sandbox_id, placement, evictions: instead_of }| {
            let retire = |sandbox_id| RegionCommand::RetireWarm { sandbox_id, now_ms };
            let place = RegionCommand::PlaceSandbox { sandbox_id, placement, now_ms };
            instead_of.into_iter().map(retire).chain([place])
        };
        placements.into_iter().flat_map(commands).collect()
    }
}
