//! Fences this node's sandboxes before they can fail over, and afterwards resumes those that it still owns.
//! See [`atoll_consensus::lease`].
//!
//! The runner holds the same lease and fences independently if this process cannot. A region with fewer than
//! three nodes cannot fail over, so its nodes never fence.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_common::clock::now_ms;
use atoll_consensus::lease::{Grant, Grants, LeaseHolder, renew};
use atoll_consensus::state::region::{
    FencePromise, LeaseTerms, NodeHealth, RegionCommand, RegionNode, RegionOutcome,
};
use atoll_runtime::{Incarnation, RuntimeError, uptime};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use super::Owner;
use super::assignments::is_fencing_exempt;
use crate::settings::LiveSettings;

const RENEW_INTERVAL: Duration = Duration::from_millis(500);
const MIN_FAILOVER_NODES: usize = 3;
/// How long the region waits for a node that is being restarted, before its sandboxes start elsewhere.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// Timeout for requests to the region leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

pub struct LeaseController {
    owner: Arc<Owner>,
    grants: Arc<Grants>,
    settings: Arc<LiveSettings>,
    /// Without restore points, this node's sandboxes cannot fail over.
    takes_restore_points: bool,
    /// Whether the runner has a lease from this process.
    lease_sent: AtomicBool,
}

impl LeaseController {
    pub fn new(
        owner: Arc<Owner>,
        grants: Arc<Grants>,
        settings: Arc<LiveSettings>,
        takes_restore_points: bool,
    ) -> LeaseController {
        LeaseController { owner, grants, settings, takes_restore_points, lease_sent: AtomicBool::new(false) }
    }

    /// Runs until `shutdown` is cancelled, which happens before any other component stops.
    pub fn run(self, shutdown: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let runner = &self.owner.runner;
            let mut tick = tokio::time::interval(RENEW_INTERVAL);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            // While the node process was down, its sandboxes may have been fenced and reassigned.
            let mut is_fenced = self.has_promised();
            runner.set_fenced(is_fenced);
            let mut may_have_lease = true;
            // Also true while the outcome of a proposed fencing promise is unknown.
            let mut may_have_promised = is_fenced;
            while shutdown.run_until_cancelled(tick.tick()).await.is_some() {
                self.update_terms();
                if let Some(grant) = Grant::issue(&self.owner.region) {
                    self.grants.record(grant, uptime());
                }
                let has_promised = self.has_promised();
                may_have_promised |= has_promised;
                match (self.needs_fencing(), may_have_promised) {
                    (true, true) => {
                        may_have_lease = true;
                        is_fenced = renew(&self, is_fenced).await;
                        let (recorded, required) = self.grace_periods();
                        // Only now is it certain that the runner's earlier, extended lease has been replaced.
                        let is_outdated = self.lease_sent.load(Ordering::Relaxed) && recorded != required;
                        if !is_fenced
                            && (!has_promised || is_outdated || self.grants.undeclared_terms().is_some())
                        {
                            self.propose_fence_promise(true, required).await;
                        }
                    }
                    // Promise to fence only after the runner accepts a lease. Older runners do not support
                    // leases.
                    (true, false) => {
                        if let Some(remaining) = self.grants.remaining(uptime())
                            && self.set_runner_lease(Some(remaining)).await.is_ok()
                        {
                            (may_have_lease, may_have_promised) = (true, true);
                            self.propose_fence_promise(true, Duration::ZERO).await;
                        }
                    }
                    (false, true) => {
                        may_have_promised = !self.propose_fence_promise(false, Duration::ZERO).await
                    }
                    (false, false) => {
                        if may_have_lease {
                            may_have_lease = self.set_runner_lease(None).await.is_err();
                        }
                        if std::mem::take(&mut is_fenced) {
                            runner.set_fenced(false);
                        }
                    }
                }
            }
            if !is_fenced && self.owner.peers.own_shutdown().is_none() {
                self.extend_lease_for_restart().await;
            }
        })
    }

    fn update_terms(&self) {
        let (me, region) = (self.owner.me, &self.owner.region);
        let serial = *region.changes().borrow();
        let duration_ms = self.settings.current().config.timing.self_fence_after_ms;
        let wanted = LeaseTerms {
            serial,
            duration_ms,
            raft_heartbeat_ms: self.settings.raft_timing.raft_heartbeat_ms,
        };
        let recorded = region.read(|state| state.nodes.get(&me)?.lease);
        self.grants.update_terms(wanted, recorded);
    }

    async fn set_runner_lease(&self, ttl: Option<Duration>) -> Result<bool, RuntimeError> {
        let exempt = self.owner.region.read(|state| {
            let exempt =
                state.active_assignments(self.owner.me).filter(|(_, record)| is_fencing_exempt(record));
            exempt
                .map(|(sandbox_id, record)| Incarnation {
                    sandbox_id,
                    generation: record.placement.generation,
                })
                .collect()
        });
        let result = self.owner.runner.lease(ttl, exempt).await;
        self.lease_sent.fetch_or(result.is_ok(), Ordering::Relaxed);
        if result.is_ok() && ttl.is_some() {
            self.grants.mark_enforced();
        }
        result
    }

    /// Returns this node's grace period in the region state, and the one that shutdowns in the region require.
    fn grace_periods(&self) -> (Duration, Duration) {
        let (me, shutdowns) = (self.owner.me, self.owner.shutdowns());
        self.owner.region.read(|state| {
            let recorded = Duration::from_millis(state.nodes.get(&me).map_or(0, |node| node.away_ms));
            (recorded, shutdowns.grace_period(state, me))
        })
    }

    /// Returns whether this node's sandboxes could fail over to another node.
    fn needs_fencing(&self) -> bool {
        self.takes_restore_points
            && self.owner.region.read(|state| state.nodes.values().filter(|node| !node.is_given_up).count())
                >= MIN_FAILOVER_NODES
    }

    fn has_promised(&self) -> bool {
        let me = self.owner.me;
        self.owner.region.read(|state| state.nodes.get(&me).is_some_and(|node| node.fences))
    }

    async fn propose_fence_promise(&self, fences: bool, grace_period: Duration) -> bool {
        let lease = self.grants.undeclared_terms();
        let (node_id, fence) =
            (self.owner.me, FencePromise { fences, away_ms: grace_period.as_millis() as u64, lease });
        let registration = self.owner.region.read(|state| state.nodes.get(&node_id).cloned());
        let Some(RegionNode { total, sandboxes_max, .. }) = registration else { return false };
        let offer = RegionCommand::OfferNode {
            node_id,
            total,
            sandboxes_max,
            now_ms: now_ms(),
            fence: Some(fence),
            isolation: None,
            min_isolation: None,
            vm: None,
            architecture: None,
        };
        let result = tokio::time::timeout(LEADER_TIMEOUT, self.owner.region.propose(offer)).await;
        debug!(?fence, ?result, "proposed this node's fencing promise");
        matches!(result, Ok(Ok(RegionOutcome::Applied)))
    }

    /// Extends the lease so that sandboxes keep running while this node restarts.
    async fn extend_lease_for_restart(&self) {
        let has_sandboxes = self.owner.region.read(|state| state.assignments(self.owner.me).next().is_some());
        if has_sandboxes
            && self.has_promised()
            && self.grants.remaining(uptime()).is_some()
            && self.propose_fence_promise(true, RESTART_GRACE_PERIOD).await
        {
            let leased = self.set_runner_lease(Some(RESTART_GRACE_PERIOD)).await;
            info!(?leased, "extended the lease by {RESTART_GRACE_PERIOD:?} for this shutdown");
        }
    }
}

impl LeaseHolder for LeaseController {
    fn remaining(&self) -> Option<Duration> {
        self.grants.remaining(uptime())
    }

    async fn extend_lease(&self, remaining: Duration) -> Result<bool, ()> {
        self.set_runner_lease(Some(remaining))
            .await
            .map_err(|error| debug!(%error, "cannot renew the runner's lease"))
    }

    fn set_fenced(&self, fenced: bool) {
        self.owner.runner.set_fenced(fenced);
    }

    async fn catch_up(&self) -> bool {
        matches!(tokio::time::timeout(LEADER_TIMEOUT, self.owner.region.linearize()).await, Ok(Ok(())))
    }

    fn is_down(&self) -> bool {
        let me = self.owner.me;
        self.owner
            .region
            .read(|state| state.nodes.get(&me).is_none_or(|node| node.health == NodeHealth::Down))
    }

    fn refresh_assignments(&self) -> bool {
        let assignments = self.owner.desired_assignments();
        assignments.map(|assignments| self.owner.runner.set_assignments(assignments)).is_some()
    }
}
