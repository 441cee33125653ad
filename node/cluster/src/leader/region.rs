//! The region controller. Registers this node's capacity and, while this node is the leader, proposes the
//! commands that [`plan`] produces.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{NodeId, OrganizationId, RegionName};
use atoll_api::isolation::Isolation;
use atoll_api::permissions::Permission;
use atoll_api::sandbox::{Desired, Phase};
use atoll_common::clock::now_ms;
use atoll_consensus::feature::COMMAND_VERSION;
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::plan::{Cordoned, PlanConfig, plan};
use atoll_consensus::state::cluster::{ClusterCommand, NodeAddresses, NodeCapacity, OrganizationRecord};
use atoll_consensus::state::outbox::OutboxCommand;
use atoll_consensus::state::region::{FencePromise, Issuer, NodeHealth, RegionCommand, SandboxRecord};
use atoll_consensus::{Consensus, Feature, GroupError};
use atoll_mesh::stream::GroupName;
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::queue::barred;
use crate::membership::peers::Peers;

const RETRY_EVERY: Duration = Duration::from_millis(200);
const JUDGE_EVERY: Duration = Duration::from_millis(500);

pub struct RegionController {
    pub me: NodeId,
    pub home: RegionName,
    pub consensus: Arc<Consensus>,
    pub cluster: ClusterGroup,
    pub region: RegionGroup,
    pub peers: Arc<Peers>,
    pub addresses: NodeAddresses,
    pub capacity: NodeCapacity,
    /// The strongest isolation level that this node's runtime supports.
    pub isolation: Isolation,
    pub node_down_after_ms: u64,
}

impl RegionController {
    /// Registers this node's addresses with the cluster and its capacity with the region. The node must not
    /// serve requests until this returns.
    pub fn settle_in<'a>(&'a self, cancel: &'a CancellationToken) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let settled = async {
                self.until_region_is_known().await;
                let update = ClusterCommand::UpdateNode {
                    node_id: self.me,
                    addresses: self.addresses.clone(),
                    capacity: self.capacity,
                    command_version: COMMAND_VERSION,
                };
                insist("announce this node's addresses", || self.cluster.propose(update.clone())).await;
                // The runner may still hold the extended lease from the previous node process, so the new
                // registration must preserve it.
                insist("read this node's registration", || self.region.linearize()).await;
                let known = self.region.read(|state| state.nodes.get(&self.me).cloned());
                let promised = known.filter(|node| node.fences);
                let offer = RegionCommand::OfferNode {
                    node_id: self.me,
                    total: self.capacity.total,
                    sandboxes_max: self.capacity.sandboxes_max,
                    now_ms: now_ms(),
                    fence: promised.map(|node| FencePromise { fences: true, away_ms: node.away_ms }),
                    isolation: Some(self.isolation),
                };
                insist("register this node's capacity", || self.region.propose(offer.clone())).await;
                // The region's decisions about this node must be in its replica before it reports that it is ready.
                insist("read the region", || self.region.linearize()).await;
                Ok(())
            };
            tokio::select! {
                _ = cancel.cancelled() => anyhow::bail!("stopped while starting"),
                settled = settled => settled,
            }
        })
    }

    /// Registers this node's isolation level again once all nodes support the field, because replicas on
    /// older releases discarded it.
    pub fn offer_again(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let is_understood = || self.cluster.supports(Feature::Isolation);
            let mut changes = self.cluster.changes();
            if self.isolation.is_default() || is_understood() {
                return;
            }
            while !is_understood() {
                if changes.changed().await.is_err() {
                    return;
                }
            }
            let offer = RegionCommand::OfferNode {
                node_id: self.me,
                total: self.capacity.total,
                sandboxes_max: self.capacity.sandboxes_max,
                now_ms: now_ms(),
                fence: None,
                isolation: Some(self.isolation),
            };
            insist("offer gVisor", || self.region.propose(offer.clone())).await;
        })
    }

    /// Waits until the region exists. The node that bootstraps the region creates its Raft group, and the
    /// leader adds all other nodes.
    async fn until_region_is_known(&self) {
        let mut changes = self.cluster.changes();
        loop {
            changes.borrow_and_update();
            let record = self.cluster.read(|state| state.regions.get(&self.home).cloned());
            let Some(record) = record else {
                let _ = tokio::time::timeout(RETRY_EVERY, changes.changed()).await;
                continue;
            };
            if record.founder == self.me {
                if let Err(error) = self.consensus.found(GroupName::Region(self.home.clone())).await {
                    warn!(%error, region = %self.home, "cannot initialize the region's Raft group; retrying");
                    tokio::time::sleep(RETRY_EVERY).await;
                    continue;
                }
                let found = RegionCommand::FoundRegion {
                    ordinal: record.ordinal,
                    metered_since_ms: None,
                    itemized_since_ms: None,
                };
                insist("initialize the region", || self.region.propose(found.clone())).await;
            }
            return;
        }
    }

    /// Runs the control loop. While this node leads the region, the loop updates node health from heartbeats,
    /// applies cordons, drops expired tokens and proposes the other commands from [`plan`].
    pub fn judge(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut tick = tokio::time::interval(JUDGE_EVERY);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            loop {
                tokio::select! {
                    _ = cancel.cancelled() => return,
                    _ = tick.tick() => {}
                }
                let Some(leader_since) = self.region.leader_since() else { continue };
                let silence: BTreeMap<NodeId, Option<u64>> = {
                    let heard = self.peers.silence_ms();
                    self.region
                        .read(|state| state.nodes.keys().map(|id| (*id, heard.get(id).copied())).collect())
                };
                let now_ms = now_ms();
                let config = PlanConfig {
                    node_down_after_ms: self.node_down_after_ms,
                    leader_since_ms: now_ms.saturating_sub(leader_since.elapsed().as_millis() as u64),
                };
                let cordoned: Cordoned = self.cluster.read(|state| {
                    let cordoned = state.nodes.iter().filter(|(_, node)| node.cordoned);
                    cordoned.map(|(node_id, _)| *node_id).collect()
                });
                let barred = barred(&self.cluster, &self.region, &self.peers);
                let mut decisions =
                    self.region.read(|state| plan(state, &silence, &cordoned, &barred, now_ms, &config));
                decisions.extend(self.withdrawals());
                decisions.extend(self.interrupted_archives(now_ms));
                decisions.extend(self.left_behind(now_ms));
                decisions.extend(self.suspended(now_ms));
                decisions.extend(self.metering(now_ms));
                decisions.extend(self.itemizing(now_ms));
                decisions.extend(self.default_quota());
                decisions.extend(self.served(now_ms));
                for decision in decisions {
                    info!(?decision, region = %self.home, "proposing");
                    if let Err(error) = self.region.propose(decision).await {
                        debug!(%error, "proposal failed; will retry");
                        break;
                    }
                }
                // This comes last because it may block on the cluster leader.
                for command in self.watching().await {
                    if let Err(error) = self.region.propose(command).await {
                        debug!(%error, "cannot update webhook watches; will retry");
                        break;
                    }
                }
                if let Some(command) = self.revoked_access(now_ms).await
                    && let Err(error) = self.region.propose(command).await
                {
                    debug!(%error, "cannot revoke tokens of former members; will retry");
                }
            }
        })
    }
}

impl RegionController {
    /// Returns commands for removed nodes that are down. A node is withdrawn if it has no sandboxes other
    /// than those being deleted. Otherwise it is abandoned.
    fn withdrawals(&self) -> Vec<RegionCommand> {
        let (removed, has_checkpoints) = self.cluster.read(|state| {
            let removed: Vec<NodeId> = state.removed_nodes.keys().copied().collect();
            (removed, state.supports(Feature::Checkpoints))
        });
        self.region.read(|state| {
            let part_with = |node_id: NodeId| {
                let node = state.nodes.get(&node_id).filter(|node| node.health == NodeHealth::Down)?;
                if state.assignments(node_id).all(|(_, record)| record.desired == Desired::Deleted) {
                    return Some(RegionCommand::WithdrawNode { node_id });
                }
                let is_due = !node.is_given_up && has_checkpoints;
                is_due.then_some(RegionCommand::GiveUpNode { node_id })
            };
            removed.into_iter().filter_map(part_with).collect()
        })
    }

    fn interrupted_archives(&self, now_ms: u64) -> Vec<RegionCommand> {
        if !self.cluster.supports(Feature::InterruptedArchives) {
            return Vec::new();
        }
        let complete = |sandbox_id| RegionCommand::CompleteArchive { sandbox_id, now_ms };
        self.region.read(|state| state.interrupted_archives().map(complete).collect())
    }

    fn metering(&self, now_ms: u64) -> Option<RegionCommand> {
        let ordinal = self.region.read(|state| state.ordinal.filter(|_| state.metered_since_ms.is_none()))?;
        let can_all = self.cluster.supports(Feature::Members);
        can_all.then_some(RegionCommand::FoundRegion {
            ordinal,
            metered_since_ms: Some(now_ms),
            itemized_since_ms: None,
        })
    }

    fn itemizing(&self, now_ms: u64) -> Option<RegionCommand> {
        let ordinal =
            self.region.read(|state| state.ordinal.filter(|_| state.itemized.since_ms.is_none()))?;
        let can_all = self.cluster.supports(Feature::ItemizedUsage);
        let itemized_since_ms = Some(now_ms);
        can_all.then_some(RegionCommand::FoundRegion { ordinal, metered_since_ms: None, itemized_since_ms })
    }

    fn default_quota(&self) -> Option<RegionCommand> {
        let wanted = self.cluster.read(|state| state.default_quota);
        let is_news = self.region.read(|state| wanted.version > state.default_quota.version);
        is_news.then_some(RegionCommand::SetDefaultQuota(wanted))
    }

    /// Returns commands that make the region record events for exactly the organizations that have webhooks.
    async fn watching(&self) -> Vec<RegionCommand> {
        let with_endpoints = || -> BTreeSet<OrganizationId> {
            self.cluster
                .read(|state| state.webhooks.values().map(|webhook| webhook.organization_id).collect())
        };
        let mut wanted = with_endpoints();
        let watched: BTreeSet<OrganizationId> =
            self.region.read(|state| state.outbox.mailboxes.keys().copied().collect());
        if !watched.is_subset(&wanted) {
            // This replica may be missing a newly created endpoint. Acting on stale state would drop queued
            // messages.
            if self.cluster.linearize().await.is_err() {
                return Vec::new();
            }
            wanted = with_endpoints();
        }
        let more = wanted.difference(&watched).map(|id| OutboxCommand::Watch { organization_id: *id });
        let less = watched.difference(&wanted).map(|id| OutboxCommand::Unwatch { organization_id: *id });
        more.chain(less).map(RegionCommand::Outbox).collect()
    }

    async fn revoked_access(&self, now_ms: u64) -> Option<RegionCommand> {
        let former = || -> BTreeSet<Issuer> {
            self.cluster.read(|cluster| {
                let is_revoked =
                    |issuer: &Issuer| !cluster.issuer_may(*issuer, Permission::WriteSandboxes, now_ms);
                self.region.read(|region| region.issuers().filter(is_revoked).collect())
            })
        };
        if former().is_empty() {
            return None;
        }
        // This replica may be missing a member who has just joined.
        self.cluster.linearize().await.ok()?;
        let issuers = former();
        (!issuers.is_empty()).then_some(RegionCommand::EndAccess { issuers, now_ms })
    }

    /// Returns commands that stop the sandboxes of suspended organizations after the grace period.
    fn suspended(&self, now_ms: u64) -> Vec<RegionCommand> {
        const MS_PER_HOUR: u64 = 3_600_000;
        let is_due = |organization: &OrganizationRecord| {
            let suspension = organization.suspension(now_ms);
            suspension.is_some_and(|it| now_ms >= it.at_ms + u64::from(it.grace_hours) * MS_PER_HOUR)
        };
        let due: BTreeSet<OrganizationId> = self.cluster.read(|state| {
            state.organizations.iter().filter(|(_, record)| is_due(record)).map(|(id, _)| *id).collect()
        });
        if due.is_empty() {
            return Vec::new();
        }
        let runs = |record: &SandboxRecord| {
            matches!(record.desired, Desired::Running | Desired::Paused)
                && !matches!(record.phase, Phase::Failed { .. })
                && record.member_of().is_none()
                && record.waiting.is_none()
                && !record.is_volume()
        };
        let stop = |sandbox_id| RegionCommand::SetDesired {
            sandbox_id,
            desired: Desired::Stopped,
            now_ms,
            reason: Some("the organization is suspended".to_owned()),
        };
        self.region.read(|state| {
            let theirs = state.sandboxes.iter().filter(|(_, record)| due.contains(&record.organization_id));
            theirs.filter(|(_, record)| runs(record)).map(|(sandbox_id, _)| stop(*sandbox_id)).collect()
        })
    }

    /// Returns commands that delete the sandboxes and volumes of deleted organizations.
    fn left_behind(&self, now_ms: u64) -> Vec<RegionCommand> {
        let deleted = self.cluster.read(|state| state.deleted_organizations.clone());
        if deleted.is_empty() {
            return Vec::new();
        }
        self.region.read(|state| {
            let left = state.sandboxes.iter().filter(|(_, record)| {
                record.desired != Desired::Deleted && deleted.contains_key(&record.organization_id)
            });
            let delete = |sandbox_id| RegionCommand::SetDesired {
                sandbox_id,
                desired: Desired::Deleted,
                now_ms,
                reason: None,
            };
            left.map(|(sandbox_id, _)| delete(*sandbox_id)).collect()
        })
    }
}

/// Retries `attempt` until the Raft group returns an outcome. A rejection counts as an outcome.
pub async fn insist<T, F: Future<Output = Result<T, GroupError>>>(what: &str, attempt: impl Fn() -> F) -> T {
    loop {
        match attempt().await {
            Ok(decided) => return decided,
            Err(error) => {
                debug!(%error, "cannot {what} yet");
                tokio::time::sleep(RETRY_EVERY).await;
            }
        }
    }
}
