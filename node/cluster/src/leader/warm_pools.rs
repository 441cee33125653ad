//! Keeps the region's warm pools at their target size while this node leads the region. Each round plans from
//! the replicated state. Only failures are tracked in memory, to back off on pools that cannot be filled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{NodeId, RegionName, SandboxId, WarmPoolId};
use atoll_api::sandbox::SandboxSpec;
use atoll_api::tokens::PreviewToken;
use atoll_common::clock::now_ms;
use atoll_common::secrets::Secrets;
use atoll_consensus::architecture;
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::place::SILENT_AFTER_MS;
use atoll_consensus::queue::needs_free_capacity;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterState, WarmPoolRecord};
use atoll_consensus::state::region::{
    Intervals, NewSandbox, RegionCommand, RegionOutcome, RegionRejection, RegionState,
};
use atoll_consensus::warm::{DesiredPool, RetireCause, WarmPlan, WarmStep, plan_warm};
use atoll_ops::spec::{AUTO_ARCHIVE_MINUTES, default_spec};
use futures_util::future::{BoxFuture, join_all};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::context::NodeContext;
use crate::leader::queue::placement_exclusions;
use crate::membership::peers::Peers;
use crate::ticker::ticker;

/// Pools are checked on every change and on this tick.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Changes come in bursts, so wait this long before checking.
const DEBOUNCE: Duration = Duration::from_millis(25);
/// Delay after a failure. Each consecutive failure doubles it.
const INITIAL_BACKOFF_MS: u64 = 1_000;
const MAX_BACKOFF_MS: u64 = 5 * 60 * 1_000;
/// Minimum time between updates of a pool's error message, because some messages differ on every attempt.
const ERROR_UPDATE_INTERVAL: Duration = Duration::from_secs(10);

pub struct WarmPoolController {
    home: RegionName,
    cluster: ClusterGroup,
    region: RegionGroup,
    peers: Arc<Peers>,
    secrets: Arc<Secrets>,
}

/// The leader's in-memory state for failing pools.
#[derive(Default)]
struct FailureTracker {
    failures: BTreeMap<WarmPoolId, Failures>,
    error_updated_at: BTreeMap<WarmPoolId, Instant>,
}

struct Failures {
    consecutive: u32,
    last_ms: u64,
    reason: String,
}

impl Failures {
    fn not_before_ms(&self) -> u64 {
        let doubled = INITIAL_BACKOFF_MS.saturating_mul(1 << self.consecutive.saturating_sub(1).min(20));
        self.last_ms.saturating_add(doubled.min(MAX_BACKOFF_MS))
    }
}

impl WarmPoolController {
    pub fn new(node: &NodeContext) -> WarmPoolController {
        WarmPoolController {
            home: node.home.clone(),
            cluster: node.cluster.clone(),
            region: node.region.clone(),
            peers: node.peers.clone(),
            secrets: node.secrets.clone(),
        }
    }

    pub fn run(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut region_changes, mut cluster_changes) = (self.region.changes(), self.cluster.changes());
            let mut tracker = FailureTracker::default();
            let mut tick = ticker(POLL_INTERVAL);
            while cancel.run_until_cancelled(self.region.wait_until_leader()).await.is_some() {
                let changed = tokio::select! {
                    _ = cancel.cancelled() => return,
                    changed = region_changes.changed() => Some(changed),
                    changed = cluster_changes.changed() => Some(changed),
                    _ = tick.tick() => None,
                };
                match changed {
                    Some(Ok(())) => tokio::time::sleep(DEBOUNCE).await,
                    Some(Err(_closed)) => return,
                    None => {}
                }
                region_changes.borrow_and_update();
                cluster_changes.borrow_and_update();
                // A new leader has no heartbeats yet, and would conclude that no node has capacity.
                let grace_period = Duration::from_millis(SILENT_AFTER_MS);
                if self.region.leader_since().is_some_and(|since| since.elapsed() > grace_period) {
                    self.reconcile(&mut tracker).await;
                } else {
                    tracker = FailureTracker::default();
                }
            }
        })
    }

    async fn reconcile(&self, tracker: &mut FailureTracker) {
        let records = self.cluster.read(|state| pools_in_region(state, &self.home));
        let is_idle =
            records.is_empty() && self.region.read(|state| state.pools_with_members().next().is_none());
        if is_idle {
            *tracker = FailureTracker::default();
            return;
        }
        tracker.clear_resolved(&records, |pool_id, since_ms| {
            self.region.read(|state| has_ready_member_since(state, pool_id, since_ms))
        });
        let now_ms = now_ms();
        let pools = self
            .cluster
            .read(|state| self.region.read(|region| desired_pools(state, region, &records, tracker)));
        let loads = self.peers.loads();
        let mut plan = self
            .cluster
            .read(|cluster| self.region.read(|region| plan_warm(cluster, region, &loads, &pools, now_ms)));
        let exclusions = placement_exclusions(&self.cluster);
        if self.region.read(|region| needs_free_capacity(region, &loads, &exclusions)) {
            // Queued sandboxes have priority for free capacity.
            plan.steps.retain(|step| !matches!(step, WarmStep::Create { .. }));
        }
        let steps = plan.steps.iter().map(|step| self.execute_step(step, &pools));
        for (step, outcome) in plan.steps.iter().zip(join_all(steps).await) {
            match (step, outcome) {
                (WarmStep::Retire { pool_id, cause: RetireCause::Failed { reason }, .. }, Ok(())) => {
                    tracker.record_failure(*pool_id, reason, now_ms);
                }
                (WarmStep::Create { pool_id, .. }, Err(Some(over_quota))) => {
                    tracker.record_failure(*pool_id, &over_quota, now_ms);
                }
                _ => {}
            }
        }
        self.update_error_reasons(&records, &plan, tracker).await;
    }

    /// Proposes one step. If it is not applied, the next round plans again. The error carries a message only
    /// for quota rejections, which trigger backoff.
    async fn execute_step(
        &self,
        step: &WarmStep,
        pools: &BTreeMap<WarmPoolId, DesiredPool>,
    ) -> Result<(), Option<String>> {
        let command = match step {
            WarmStep::Create { pool_id, node_id } => match self.new_member(*pool_id, *node_id, pools) {
                Some(command) => command,
                None => return Err(None),
            },
            WarmStep::Retire { sandbox_id, .. } => {
                RegionCommand::RetireWarm { sandbox_id: *sandbox_id, now_ms: now_ms() }
            }
        };
        match self.region.propose(command).await {
            Ok(RegionOutcome::Applied) => {
                info!(?step, region = %self.home, "warm pool");
                Ok(())
            }
            Ok(RegionOutcome::Rejected(
                rejection @ (RegionRejection::OverQuota { .. } | RegionRejection::TooLarge { .. }),
            )) => Err(Some(rejection.to_string())),
            Ok(RegionOutcome::Rejected(rejection)) => {
                debug!(?step, %rejection, "warm pool step rejected; the pool has changed");
                Err(None)
            }
            Err(error) => {
                debug!(?step, %error, "cannot update the warm pool; will retry");
                Err(None)
            }
        }
    }

    fn new_member(
        &self,
        pool_id: WarmPoolId,
        node_id: NodeId,
        pools: &BTreeMap<WarmPoolId, DesiredPool>,
    ) -> Option<RegionCommand> {
        let pool = pools.get(&pool_id)?;
        let spec = pool.member.clone().ok()?;
        let sandbox_id = SandboxId::new(self.region.read(|state| state.ordinal)?, rand::random());
        let sandbox = Box::new(NewSandbox {
            organization_id: pool.organization_id,
            name: sandbox_id.to_string(),
            spec,
            labels: BTreeMap::new(),
            pinned_labels: Default::default(),
            public: false,
            // Warm sandboxes never stop for being idle.
            intervals: Intervals {
                auto_stop_minutes: 0,
                auto_pause_minutes: 0,
                auto_archive_minutes: AUTO_ARCHIVE_MINUTES,
                auto_delete_minutes: -1,
                deletes_when_idle: None,
                timeout: None,
            },
            preview_token_hash: PreviewToken::derive(self.secrets.current().reveal(), sandbox_id).hash(),
            destroy_at_ms: None,
            request: None,
            memory: None,
            node_id,
        });
        Some(RegionCommand::CreateWarm { sandbox_id, pool_id, sandbox, now_ms: now_ms() })
    }

    /// Stores a user-visible reason in the record of each pool that is not full.
    async fn update_error_reasons(
        &self,
        records: &BTreeMap<WarmPoolId, WarmPoolRecord>,
        plan: &WarmPlan,
        tracker: &mut FailureTracker,
    ) {
        for (pool_id, record) in records {
            let ready = self.region.read(|state| state.ready_members(*pool_id));
            let failure =
                plan.errors.get(pool_id).or(tracker.failures.get(pool_id).map(|failure| &failure.reason));
            let reason = match failure {
                Some(reason) => Some(reason.clone()),
                None if ready >= record.size as usize => None,
                // The pool is being filled. An error recorded by an earlier leader may still apply.
                None => record.error_reason.clone(),
            };
            let status_changed = reason.is_some() != record.error_reason.is_some();
            let recently_updated =
                tracker.error_updated_at.get(pool_id).is_some_and(|at| at.elapsed() < ERROR_UPDATE_INTERVAL);
            if reason == record.error_reason || (!status_changed && recently_updated) {
                continue;
            }
            tracker.error_updated_at.insert(*pool_id, Instant::now());
            let command = ClusterCommand::NoteWarmPool { pool_id: *pool_id, error_reason: reason };
            if let Err(error) = self.cluster.propose(command).await {
                warn!(%pool_id, %error, "cannot record the warm pool's state; will retry");
            }
        }
    }
}

impl FailureTracker {
    fn record_failure(&mut self, pool_id: WarmPoolId, reason: &str, now_ms: u64) {
        let before = self.failures.get(&pool_id).map_or(0, |failures| failures.consecutive);
        warn!(%pool_id, reason, in_a_row = before + 1, "warm sandbox failed");
        let failures = Failures { consecutive: before + 1, last_ms: now_ms, reason: reason.to_owned() };
        self.failures.insert(pool_id, failures);
    }

    /// Clears the failures of deleted pools, and of pools with a ready member newer than the last failure.
    fn clear_resolved(
        &mut self,
        records: &BTreeMap<WarmPoolId, WarmPoolRecord>,
        has_ready_member_since: impl Fn(WarmPoolId, u64) -> bool,
    ) {
        self.failures.retain(|pool_id, failures| {
            records.contains_key(pool_id) && !has_ready_member_since(*pool_id, failures.last_ms)
        });
        self.error_updated_at.retain(|pool_id, _| records.contains_key(pool_id));
    }
}

fn pools_in_region(state: &ClusterState, region: &RegionName) -> BTreeMap<WarmPoolId, WarmPoolRecord> {
    let in_region = state.warm_pools.iter().filter(|(_, pool)| pool.region == *region);
    in_region.map(|(pool_id, pool)| (*pool_id, pool.clone())).collect()
}

fn desired_pools(
    state: &ClusterState,
    region: &RegionState,
    records: &BTreeMap<WarmPoolId, WarmPoolRecord>,
    tracker: &FailureTracker,
) -> BTreeMap<WarmPoolId, DesiredPool> {
    let pool = |(pool_id, record): (&WarmPoolId, &WarmPoolRecord)| {
        let snapshot = state.snapshot_named(record.organization_id, &record.snapshot);
        let unusable_reason =
            snapshot.and_then(|snapshot| snapshot.unusable_reason(&record.snapshot, &record.region));
        let organization = state.organizations.get(&record.organization_id);
        let is_suspended = organization.is_some_and(|it| it.suspension(now_ms()).is_some());
        let member = match (snapshot, unusable_reason) {
            _ if is_suspended => Err("the organization is suspended".to_owned()),
            (Some(_), Some(unusable_reason)) => Err(unusable_reason),
            (Some(snapshot), None) => Ok(SandboxSpec {
                isolation: state.default_isolation_for(record.organization_id).max(snapshot.isolation),
                architecture: architecture::of_snapshot(region, snapshot),
                ..default_spec(record.snapshot.clone(), snapshot.clone())
            }),
            (None, _) => Err(format!("the snapshot {} is gone; delete the pool", record.snapshot)),
        };
        let pool = DesiredPool {
            organization_id: record.organization_id,
            size: record.size,
            member,
            not_before_ms: tracker.failures.get(pool_id).map_or(0, Failures::not_before_ms),
        };
        (*pool_id, pool)
    };
    records.iter().map(pool).collect()
}

fn has_ready_member_since(state: &RegionState, pool_id: WarmPoolId, since_ms: u64) -> bool {
    state.members(pool_id).any(|(_, record)| record.is_ready() && record.created_at_ms > since_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool_id() -> WarmPoolId {
        WarmPoolId(uuid::Uuid::nil())
    }

    #[test]
    fn backoff_doubles_up_to_cap() {
        let mut tracker = FailureTracker::default();
        let mut delays = Vec::new();
        for _ in 0..12 {
            tracker.record_failure(pool_id(), "no disk", 1_000);
            delays.push(tracker.failures[&pool_id()].not_before_ms() - 1_000);
        }

        assert_eq!(delays[..4], [1_000, 2_000, 4_000, 8_000]);
        assert_eq!(delays[11], MAX_BACKOFF_MS);
    }

    #[test]
    fn ready_member_or_pool_deletion_resets_backoff() {
        let record = WarmPoolRecord {
            organization_id: atoll_api::ids::OrganizationId(uuid::Uuid::nil()),
            snapshot: "base".into(),
            region: "eu".parse().unwrap(),
            size: 1,
            error_reason: None,
            created_at_ms: 0,
            updated_at_ms: 0,
        };
        let records = BTreeMap::from([(pool_id(), record)]);
        let mut tracker = FailureTracker::default();
        tracker.record_failure(pool_id(), "no disk", 1_000);

        tracker.clear_resolved(&records, |_, since_ms| since_ms < 1_000);
        assert_eq!(tracker.failures.len(), 1);
        tracker.clear_resolved(&records, |_, since_ms| since_ms == 1_000);
        assert_eq!(tracker.failures.len(), 0);

        tracker.record_failure(pool_id(), "no disk", 1_000);
        tracker.clear_resolved(&BTreeMap::new(), |_, _| false);
        assert_eq!(tracker.failures.len(), 0, "the pool is gone");
    }
}
