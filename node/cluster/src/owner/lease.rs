//! Fences this node's sandboxes before they can fail over, and afterwards resumes those that it still owns.
//! See [`atoll_consensus::lease`].
//!
//! The runner holds the same lease and fences independently if this process cannot. A region with fewer than
//! three nodes cannot fail over, so its nodes never fence.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_common::clock::now_ms;
use atoll_consensus::Feature;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::lease::{Grant, Grants, Tenant, renew};
use atoll_consensus::state::region::{FencePromise, NodeHealth, RegionCommand, RegionNode, RegionOutcome};
use atoll_runtime::{Incarnation, RuntimeError, uptime};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use super::Owner;
use super::assignments::is_spared;

const LOOK_EVERY: Duration = Duration::from_millis(500);
const NODES_MIN: usize = 3;
/// How long the region waits for a node that is being restarted, before its sandboxes start elsewhere.
const AWAY_MAX: Duration = Duration::from_secs(30);
/// Timeout for requests to the region leader.
const READ_DEADLINE: Duration = Duration::from_secs(1);

pub struct Leasing {
    owner: Arc<Owner>,
    cluster: ClusterGroup,
    grants: Arc<Grants>,
    /// Without checkpoints, this node's sandboxes cannot fail over.
    makes_checkpoints: bool,
    /// Whether the runner has a lease from this process.
    has_told: AtomicBool,
}

impl Leasing {
    pub fn new(
        owner: Arc<Owner>,
        cluster: ClusterGroup,
        grants: Arc<Grants>,
        makes_checkpoints: bool,
    ) -> Leasing {
        Leasing { owner, cluster, grants, makes_checkpoints, has_told: AtomicBool::new(false) }
    }

    /// Runs until `shutdown` is cancelled, which happens before any other component stops.
    pub fn run(self, leaving: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let runner = &self.owner.runner;
            let mut tick = tokio::time::interval(LOOK_EVERY);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            // While the node process was down, its sandboxes may have been fenced and reassigned.
            let mut is_fenced = self.has_promised();
            runner.set_fenced(is_fenced);
            let mut may_have_lease = true;
            // Also true while the outcome of a proposed fencing promise is unknown.
            let mut may_have_promised = is_fenced;
            while leaving.run_until_cancelled(tick.tick()).await.is_some() {
                if let Some(grant) = Grant::now(&self.owner.region) {
                    self.grants.take(grant, uptime());
                }
                let has_promised = self.has_promised();
                may_have_promised |= has_promised;
                match (self.is_to_promise(), may_have_promised) {
                    (true, true) => {
                        may_have_lease = true;
                        is_fenced = renew(&self, is_fenced).await;
                        // Only now is it certain that the runner's earlier, extended lease has been replaced.
                        let is_expected_back = self.has_told.load(Ordering::Relaxed) && self.is_away();
                        if !is_fenced && (!has_promised || is_expected_back) {
                            self.promise(true, Duration::ZERO).await;
                        }
                    }
                    // Promise to fence only after the runner accepts a lease. Older runners do not support
                    // leases.
                    (true, false) => {
                        if let Some(left) = self.grants.left(uptime())
                            && self.tell_runner(Some(left)).await.is_ok()
                        {
                            (may_have_lease, may_have_promised) = (true, true);
                            self.promise(true, Duration::ZERO).await;
                        }
                    }
                    (false, true) => may_have_promised = !self.promise(false, Duration::ZERO).await,
                    (false, false) => {
                        if may_have_lease {
                            may_have_lease = self.tell_runner(None).await.is_err();
                        }
                        if std::mem::take(&mut is_fenced) {
                            runner.set_fenced(false);
                        }
                    }
                }
            }
            if !is_fenced {
                self.say_farewell().await;
            }
        })
    }

    async fn tell_runner(&self, until_over: Option<Duration>) -> Result<bool, RuntimeError> {
        let spared = self.owner.region.read(|state| {
            let spared = state.assignments(self.owner.me).filter(|(_, record)| is_spared(record));
            spared
                .map(|(sandbox_id, record)| Incarnation {
                    sandbox_id,
                    generation: record.placement.generation,
                })
                .collect()
        });
        let told = self.owner.runner.lease(until_over, spared).await;
        self.has_told.fetch_or(told.is_ok(), Ordering::Relaxed);
        told
    }

    /// Returns whether the region state has a restart grace period for this node.
    fn is_away(&self) -> bool {
        let me = self.owner.me;
        self.owner.region.read(|state| state.nodes.get(&me).is_some_and(|node| node.away_ms > 0))
    }

    /// Returns whether this node's sandboxes could fail over to another node.
    fn is_to_promise(&self) -> bool {
        self.makes_checkpoints
            && self.cluster.supports(Feature::Checkpoints)
            && self.owner.region.read(|state| state.nodes.values().filter(|node| !node.is_given_up).count())
                >= NODES_MIN
    }

    fn has_promised(&self) -> bool {
        let me = self.owner.me;
        self.owner.region.read(|state| state.nodes.get(&me).is_some_and(|node| node.fences))
    }

    async fn promise(&self, fences: bool, away: Duration) -> bool {
        let (node_id, fence) = (self.owner.me, FencePromise { fences, away_ms: away.as_millis() as u64 });
        let offered = self.owner.region.read(|state| state.nodes.get(&node_id).cloned());
        let Some(RegionNode { total, sandboxes_max, .. }) = offered else { return false };
        let offer = RegionCommand::OfferNode {
            node_id,
            total,
            sandboxes_max,
            now_ms: now_ms(),
            fence: Some(fence),
            isolation: None,
        };
        let agreed = tokio::time::timeout(READ_DEADLINE, self.owner.region.propose(offer)).await;
        debug!(?fence, ?agreed, "proposed this node's fencing promise");
        matches!(agreed, Ok(Ok(RegionOutcome::Applied)))
    }

    /// Extends the lease so that sandboxes keep running while this node restarts.
    async fn say_farewell(&self) {
        let has_sandboxes = self.owner.region.read(|state| state.assignments(self.owner.me).next().is_some());
        if has_sandboxes
            && self.has_promised()
            && self.grants.left(uptime()).is_some()
            && self.promise(true, AWAY_MAX).await
        {
            let leased = self.tell_runner(Some(AWAY_MAX)).await;
            info!(?leased, "extended the lease by {AWAY_MAX:?} for this shutdown");
        }
    }
}

impl Tenant for Leasing {
    fn left(&self) -> Option<Duration> {
        self.grants.left(uptime())
    }

    async fn lease(&self, left: Duration) -> Result<bool, ()> {
        self.tell_runner(Some(left))
            .await
            .map_err(|error| debug!(%error, "cannot renew the runner's lease"))
    }

    fn set_fenced(&self, fenced: bool) {
        self.owner.runner.set_fenced(fenced);
    }

    async fn catch_up(&self) -> bool {
        matches!(tokio::time::timeout(READ_DEADLINE, self.owner.region.linearize()).await, Ok(Ok(())))
    }

    fn is_down(&self) -> bool {
        let me = self.owner.me;
        self.owner
            .region
            .read(|state| state.nodes.get(&me).is_none_or(|node| node.health == NodeHealth::Down))
    }

    fn take_list(&self) -> bool {
        let wanted = self.owner.wanted();
        wanted.map(|wanted| self.owner.runner.set_wanted(wanted)).is_some()
    }
}
