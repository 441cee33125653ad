//! The region controller. Registers this node's capacity and, while this node is the leader, proposes the
//! commands that [`plan`] and [`plan_expiry`] produce.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_api::architecture::Architecture;
use atoll_api::ids::{NodeId, OrganizationId, RegionName};
use atoll_api::isolation::Isolation;
use atoll_api::permissions::Permission;
use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::TerminationReason;
use atoll_common::clock::now_ms;
use atoll_common::config::Config;
use atoll_consensus::expiry::plan_expiry;
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::lease::leads_with_quorum;
use atoll_consensus::plan::{Cordoned, PlanConfig, plan};
use atoll_consensus::queue::StartThrottle;
use atoll_consensus::state::cluster::{
    ClusterCommand, NodeAddresses, NodeCapacity, OrganizationRecord, SettingsReport,
};
use atoll_consensus::state::outbox::OutboxCommand;
use atoll_consensus::state::region::{
    FencePromise, Issuer, NodeHealth, RegionCommand, RegionOutcome, SandboxRecord,
};
use atoll_consensus::version::COMMAND_VERSION;
use atoll_consensus::{Consensus, GroupError};
use atoll_mesh::link::Link;
use atoll_mesh::stream::GroupName;
use atoll_store::layers::LayerCache;
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::context::NodeContext;
use crate::membership::announcement;
use crate::membership::peers::Peers;
use crate::settings::LiveSettings;
use crate::termination::terminate;
use crate::ticker::ticker;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);

pub struct RegionController {
    pub(crate) me: NodeId,
    pub(crate) home: RegionName,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) cluster: ClusterGroup,
    pub(crate) region: RegionGroup,
    pub(crate) peers: Arc<Peers>,
    pub(crate) layers: Arc<LayerCache>,
    pub(crate) addresses: NodeAddresses,
    pub(crate) capacity: NodeCapacity,
    /// The strongest isolation level that this node's runtime supports.
    pub(crate) isolation: Isolation,
    pub(crate) min_isolation: Isolation,
    /// Whether the components of virtual machines are installed. See [`RegionController::offer_vm`].
    pub(crate) has_vm: bool,
    pub(crate) is_vm_emulated: bool,
    pub(crate) settings: Arc<LiveSettings>,
    /// Whether this node has never served requests.
    pub(crate) is_joining: bool,
    is_announced: AtomicBool,
    link: Arc<dyn Link>,
}

impl RegionController {
    pub fn new(
        node: &NodeContext,
        config: &Config,
        layers: Arc<LayerCache>,
        is_joining: bool,
    ) -> RegionController {
        RegionController {
            me: node.me,
            home: node.home.clone(),
            consensus: node.consensus.clone(),
            cluster: node.cluster.clone(),
            region: node.region.clone(),
            peers: node.peers.clone(),
            layers,
            addresses: config.addresses(),
            capacity: config.capacity(),
            isolation: config.runtime.isolation(),
            min_isolation: config.runtime.min_isolation(),
            has_vm: config.runtime.vm().is_some(),
            is_vm_emulated: config.runtime.vm_insecure_emulation_for_tests,
            settings: node.settings.clone(),
            is_joining,
            is_announced: AtomicBool::new(false),
            link: node.link.clone(),
        }
    }

    /// Registers this node's addresses with the cluster and its capacity with the region. The node must not
    /// serve requests until this returns, and must then call [`RegionController::announce`].
    pub fn register<'a>(&'a self, cancel: &'a CancellationToken) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let registration = async {
                self.wait_for_region().await;
                if !self.is_joining {
                    tokio::select! {
                        () = self.announce() => {}
                        () = announcement::deadline(&self.cluster, &*self.link, &self.home) => {
                            warn!("the cluster's leader does not respond; starting with the last known cluster state");
                        }
                    }
                }
                // The runner may still hold the extended lease from the previous node process, so the new
                // registration must preserve it.
                retry_until_decided("read this node's registration", || self.region.linearize()).await;
                let existing = self.region.read(|state| state.nodes.get(&self.me).cloned());
                let fencing_node = existing.filter(|node| node.fences);
                self.offer(fencing_node.map(|node| node.away_ms), (!self.has_vm).then_some(false)).await;
                // This node's controllers must not act on records that the leader has yet to convert.
                if let Some(migrate) = self.migration() {
                    retry_until_decided("migrate the region", || self.region.propose(migrate.clone())).await;
                }
                // The region's decisions about this node must be in its replica before it reports that it is ready.
                retry_until_decided("read the region", || self.region.linearize()).await;
                Ok(())
            };
            tokio::select! {
                _ = cancel.cancelled() => anyhow::bail!("stopped while starting"),
                registration = registration => registration,
            }
        })
    }

    /// Publishes this node's addresses and version. This makes a joining node eligible to vote, so such a node
    /// announces itself only after its startup has succeeded. Does nothing after its first success.
    pub fn announce(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.is_announced.load(Ordering::Relaxed) {
                return;
            }
            retry_until_decided("announce this node's addresses", || {
                self.cluster.propose(self.update_node(None))
            })
            .await;
            self.is_announced.store(true, Ordering::Relaxed);
        })
    }

    pub(super) fn update_node(&self, settings: Option<Box<SettingsReport>>) -> ClusterCommand {
        ClusterCommand::UpdateNode {
            node_id: self.me,
            settings,
            addresses: self.addresses.clone(),
            capacity: self.capacity,
            command_version: COMMAND_VERSION,
        }
    }

    /// Registers this node with its region. `away_ms` repeats its promise to fence, with that grace period.
    pub(super) async fn offer(&self, away_ms: Option<u64>, vm: Option<bool>) {
        let offer = RegionCommand::OfferNode {
            node_id: self.me,
            total: self.capacity.total,
            sandboxes_max: self.capacity.sandboxes_max,
            now_ms: now_ms(),
            fence: away_ms.map(|away_ms| FencePromise { fences: true, away_ms, lease: None }),
            isolation: Some(self.isolation),
            min_isolation: Some(self.min_isolation),
            vm,
            architecture: Some(Architecture::HOST),
        };
        retry_until_decided("register this node's capacity", || self.region.propose(offer.clone())).await;
    }

    /// Waits until the region exists. The node that bootstraps the region creates its Raft group, and the
    /// leader adds all other nodes.
    async fn wait_for_region(&self) {
        let mut changes = self.cluster.changes();
        loop {
            changes.borrow_and_update();
            let record = self.cluster.read(|state| state.regions.get(&self.home).cloned());
            let Some(record) = record else {
                let _ = tokio::time::timeout(RETRY_INTERVAL, changes.changed()).await;
                continue;
            };
            if record.bootstrap_node == self.me {
                if let Err(error) = self.consensus.bootstrap(GroupName::Region(self.home.clone())).await {
                    warn!(%error, region = %self.home, "cannot initialize the region's Raft group; retrying");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
                let bootstrap = RegionCommand::BootstrapRegion {
                    ordinal: record.ordinal,
                    metered_since_ms: Some(now_ms()),
                    itemized_since_ms: Some(now_ms()),
                    enables_timelines: true,
                };
                retry_until_decided("initialize the region", || self.region.propose(bootstrap.clone())).await;
            }
            return;
        }
    }

    /// Runs the control loop. While this node leads the region, the loop updates node health from heartbeats,
    /// applies cordons, drops expired tokens and proposes the other commands from [`plan`].
    pub fn run(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut tick, mut changes) = (ticker(RECONCILE_INTERVAL), self.region.changes());
            // A rejected command also counts as a change, so it is retried only on the next tick.
            let mut was_applied = true;
            let mut throttle = StartThrottle::default();
            while cancel.run_until_cancelled(self.region.wait_until_leader()).await.is_some() {
                let is_tick = tokio::select! {
                    _ = cancel.cancelled() => return,
                    _ = tick.tick() => true,
                    () = self.queue_may_advance(&mut changes), if was_applied => false,
                };
                changes.mark_unchanged();
                let leader_since = self.region.leader_since().filter(|_| leads_with_quorum(&self.region));
                let Some(leader_since) = leader_since else { continue };
                // Sandboxes that fail over get free capacity before queued ones.
                was_applied = self.propose_in_order(self.planned_commands(leader_since.elapsed())).await;
                was_applied &= self.place_queued(&mut throttle).await;
                if is_tick {
                    self.housekeeping().await;
                }
            }
        })
    }
}

impl RegionController {
    fn planned_commands(&self, leader_for: Duration) -> Vec<RegionCommand> {
        let loads = self.peers.loads();
        let clock = self.peers.timer_clock();
        let now_ms = clock.now_ms;
        let config = PlanConfig {
            node_down_after_ms: self.settings.current().config.timing.node_down_after_ms,
            leader_since_ms: now_ms.saturating_sub(leader_for.as_millis() as u64),
        };
        let mut cordoned: Cordoned = self.cluster.read(|state| {
            let cordoned = state.nodes.iter().filter(|(_, node)| node.cordoned);
            cordoned.map(|(node_id, _)| *node_id).collect()
        });
        cordoned.extend(self.peers.shutting_down());
        let mut commands = self.region.read(|state| {
            let mut commands = plan(state, &loads, &cordoned, now_ms, &config);
            commands.extend(plan_expiry(state, &clock));
            commands
        });
        if self.cluster.is_upgraded() {
            for command in &mut commands {
                if let RegionCommand::PlaceSandbox { sandbox_id, placement, now_ms } = *command {
                    *command = RegionCommand::FailOver { sandbox_id, placement, now_ms };
                }
            }
        }
        // A token that expires with its key must stay until `EndAccess` has closed its connections and cookies.
        commands.retain(|command| match command {
            RegionCommand::ExpireTokens { now_ms } => self.revoked_issuers(*now_ms).is_empty(),
            _ => true,
        });
        commands
    }

    /// Returns whether all commands were applied.
    async fn propose_in_order(&self, decisions: Vec<RegionCommand>) -> bool {
        let mut all_applied = true;
        for decision in decisions {
            info!(?decision, region = %self.home, "proposing");
            match self.region.propose_promptly(decision).await {
                Ok(outcome) => all_applied &= outcome == RegionOutcome::Applied,
                Err(error) => {
                    debug!(%error, "proposal failed; will retry");
                    return false;
                }
            }
        }
        all_applied
    }

    async fn housekeeping(&self) {
        let now_ms = now_ms();
        let mut decisions = self.obsolete_removal_locks(now_ms);
        decisions.extend(self.withdrawals());
        decisions.extend(self.interrupted_archives(now_ms));
        decisions.extend(self.delete_orphans(now_ms));
        decisions.extend(self.stop_suspended());
        decisions.extend(self.migration());
        decisions.extend(self.sync_default_quota());
        decisions.extend(self.sync_rule_set_revisions());
        self.propose_in_order(decisions).await;
        // These come last because they may block on the cluster leader.
        self.propose_in_order(self.sync_webhook_watches().await).await;
        if let Some(command) = self.revoked_access(now_ms).await
            && let Err(error) = self.region.propose(command).await
        {
            debug!(%error, "cannot revoke tokens of former members; will retry");
        }
    }

    /// Returns commands for removed nodes that are down. A node is withdrawn if it has no sandboxes other
    /// than those being deleted. Otherwise it is abandoned.
    fn withdrawals(&self) -> Vec<RegionCommand> {
        let removed: Vec<NodeId> = self.cluster.read(|state| state.removed_nodes.keys().copied().collect());
        self.region.read(|state| {
            let removal_command = |node_id: NodeId| {
                let node = state.nodes.get(&node_id).filter(|node| node.health == NodeHealth::Down)?;
                if state.assignments(node_id).all(|(_, record)| record.desired == Desired::Deleted) {
                    return Some(RegionCommand::WithdrawNode { node_id });
                }
                (!node.is_given_up).then_some(RegionCommand::GiveUpNode { node_id })
            };
            removed.into_iter().filter_map(removal_command).collect()
        })
    }

    fn obsolete_removal_locks(&self, now_ms: u64) -> Vec<RegionCommand> {
        let removed: BTreeSet<NodeId> =
            self.cluster.read(|state| state.removed_nodes.keys().copied().collect());
        self.region.read(|state| state.obsolete_removal_locks(&removed, now_ms))
    }

    fn interrupted_archives(&self, now_ms: u64) -> Vec<RegionCommand> {
        let complete = |sandbox_id| RegionCommand::CompleteArchive { sandbox_id, now_ms };
        self.region.read(|state| state.interrupted_archives().map(complete).collect())
    }

    fn migration(&self) -> Option<RegionCommand> {
        let is_due = self.region.read(|state| state.needs_migration()) && self.cluster.is_upgraded();
        is_due.then(|| RegionCommand::Migrate { now_ms: now_ms() })
    }

    fn sync_default_quota(&self) -> Option<RegionCommand> {
        let desired = self.cluster.read(|state| state.default_quota);
        let changed = self.region.read(|state| desired.version > state.default_quota.version);
        changed.then_some(RegionCommand::SetDefaultQuota(desired))
    }

    /// Keeps a fork, move or failover to a node with a stale cluster replica from undoing a change to a rule set.
    fn sync_rule_set_revisions(&self) -> Vec<RegionCommand> {
        let mut revisions: Vec<(OrganizationId, u64)> = self
            .cluster
            .read(|state| state.rule_sets.iter().map(|(id, record)| (*id, record.revision)).collect());
        self.region
            .read(|state| revisions.retain(|(id, revision)| *revision > state.rule_sets_revision(*id)));
        let require =
            |(organization_id, revision)| RegionCommand::RequireRuleSets { organization_id, revision };
        revisions.into_iter().map(require).collect()
    }

    /// Returns commands that make the region record events for exactly the organizations that have webhooks.
    async fn sync_webhook_watches(&self) -> Vec<RegionCommand> {
        let with_endpoints = || -> BTreeSet<OrganizationId> {
            self.cluster
                .read(|state| state.webhooks.values().map(|webhook| webhook.organization_id).collect())
        };
        let mut desired = with_endpoints();
        let watched: BTreeSet<OrganizationId> =
            self.region.read(|state| state.outbox.mailboxes.keys().copied().collect());
        if !watched.is_subset(&desired) {
            // This replica may be missing a newly created endpoint. Acting on stale state would drop queued
            // messages.
            if self.cluster.is_cut_off() || self.cluster.linearize_promptly().await.is_err() {
                return Vec::new();
            }
            desired = with_endpoints();
        }
        let added = desired.difference(&watched).map(|id| OutboxCommand::Watch { organization_id: *id });
        let removed = watched.difference(&desired).map(|id| OutboxCommand::Unwatch { organization_id: *id });
        added.chain(removed).map(RegionCommand::Outbox).collect()
    }

    /// Returns the issuers of stored tokens that may no longer use sandboxes.
    fn revoked_issuers(&self, now_ms: u64) -> BTreeSet<Issuer> {
        self.cluster.read(|cluster| {
            let is_revoked =
                |issuer: &Issuer| !cluster.issuer_may(*issuer, Permission::WriteSandboxes, now_ms);
            self.region.read(|region| region.issuers().filter(is_revoked).collect())
        })
    }

    async fn revoked_access(&self, now_ms: u64) -> Option<RegionCommand> {
        // A wait for an unreachable cluster leader would delay the region's failovers.
        if self.revoked_issuers(now_ms).is_empty() || self.cluster.is_cut_off() {
            return None;
        }
        // This replica may be missing a member who has just joined.
        self.cluster.linearize_promptly().await.ok()?;
        let issuers = self.revoked_issuers(now_ms);
        (!issuers.is_empty()).then_some(RegionCommand::EndAccess { issuers, now_ms })
    }

    /// Returns commands that stop the sandboxes of suspended organizations after the grace period.
    fn stop_suspended(&self) -> Vec<RegionCommand> {
        const MS_PER_HOUR: u64 = 3_600_000;
        let clock = self.peers.timer_clock();
        let is_due = |organization: &OrganizationRecord| {
            let suspension = organization.suspension(clock.now_ms);
            suspension.is_some_and(|it| clock.has_elapsed(it.at_ms, u64::from(it.grace_hours) * MS_PER_HOUR))
        };
        let due: BTreeSet<OrganizationId> = self.cluster.read(|state| {
            state.organizations.iter().filter(|(_, record)| is_due(record)).map(|(id, _)| *id).collect()
        });
        if due.is_empty() {
            return Vec::new();
        }
        let is_running = |record: &SandboxRecord| {
            matches!(record.desired, Desired::Running | Desired::Paused)
                && !matches!(record.phase, Phase::Failed { .. })
                && record.waiting.is_none()
                && record.is_user_sandbox()
        };
        let stop = |sandbox_id| {
            let message = Some("the organization is suspended".to_owned());
            terminate(sandbox_id, Desired::Stopped, TerminationReason::OrganizationSuspended, message)
        };
        let running: Vec<_> = self.region.read(|state| {
            let affected = state.sandboxes.iter().filter(|(_, record)| due.contains(&record.organization_id));
            affected.filter(|(_, record)| is_running(record)).map(|(sandbox_id, _)| *sandbox_id).collect()
        });
        running.into_iter().map(stop).collect()
    }

    /// Returns commands that delete the sandboxes and volumes of deleted organizations.
    fn delete_orphans(&self, now_ms: u64) -> Vec<RegionCommand> {
        let deleted = self.cluster.read(|state| state.deleted_organizations.clone());
        if deleted.is_empty() {
            return Vec::new();
        }
        self.region.read(|state| {
            let orphans = state.sandboxes.iter().filter(|(_, record)| {
                record.desired != Desired::Deleted && deleted.contains_key(&record.organization_id)
            });
            let delete = |sandbox_id| RegionCommand::SetDesired {
                sandbox_id,
                desired: Desired::Deleted,
                now_ms,
                reason: None,
            };
            orphans.map(|(sandbox_id, _)| delete(*sandbox_id)).collect()
        })
    }
}

/// Retries `attempt` until the Raft group returns an outcome. A rejection counts as an outcome.
pub async fn retry_until_decided<T, F: Future<Output = Result<T, GroupError>>>(
    action: &str,
    attempt: impl Fn() -> F,
) -> T {
    loop {
        match attempt().await {
            Ok(outcome) => return outcome,
            Err(error) => {
                debug!(%error, "cannot {action} yet");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
