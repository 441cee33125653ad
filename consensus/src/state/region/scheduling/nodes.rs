//! The capacity and health of the region's nodes.

use atoll_api::ids::{NodeId, RegionOrdinal, SandboxId};
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::{Desired, Phase, Resources};

use crate::state::region::apply::ApplyResult;
use crate::state::region::index::NodeUsage;
use crate::state::region::{
    FencePromise, NodeHealth, RegionNode, RegionRejection, RegionState, RemovalLock, SandboxRecord,
};

impl RegionState {
    pub(crate) fn bootstrap_region(
        &mut self,
        ordinal: RegionOrdinal,
        metered_since_ms: Option<u64>,
        itemized_since_ms: Option<u64>,
    ) -> ApplyResult {
        if *self.ordinal.get_or_insert(ordinal) != ordinal {
            return Err(RegionRejection::WrongRegion);
        }
        if let Some(now_ms) = metered_since_ms {
            self.begin_metering(now_ms);
        }
        if let Some(now_ms) = itemized_since_ms {
            self.begin_itemizing(now_ms);
        }
        Ok(())
    }

    pub(crate) fn offer_node(
        &mut self,
        node_id: NodeId,
        total: Resources,
        sandboxes_max: u32,
        now_ms: u64,
        fence: Option<FencePromise>,
        isolation: Option<Isolation>,
    ) -> ApplyResult {
        let node = self.nodes.entry(node_id).or_insert(RegionNode {
            total,
            sandboxes_max,
            health: NodeHealth::Ready,
            changed_at_ms: now_ms,
            cordoned: false,
            fences: false,
            away_ms: 0,
            lease: None,
            is_given_up: false,
            removal_locks: Vec::new(),
            isolation: Isolation::default(),
            vm: false,
            min_isolation: Isolation::default(),
            architecture: None,
        });
        node.total = total;
        node.sandboxes_max = sandboxes_max;
        node.isolation = isolation.unwrap_or(node.isolation);
        let FencePromise { fences, away_ms, lease } =
            fence.unwrap_or(FencePromise { fences: node.fences, away_ms: 0, lease: None });
        (node.fences, node.away_ms) = (fences, away_ms);
        if lease.map(|terms| terms.serial) > node.lease.map(|terms| terms.serial) {
            node.lease = lease;
        }
        Ok(())
    }

    pub(crate) fn set_node_health(
        &mut self,
        node_id: NodeId,
        health: NodeHealth,
        now_ms: u64,
    ) -> ApplyResult {
        let node = self.nodes.get_mut(&node_id).ok_or(RegionRejection::NodeUnknown)?;
        match health {
            NodeHealth::Ready => node.cordoned = false,
            NodeHealth::Cordoned => node.cordoned = true,
            NodeHealth::Down => {}
        }
        if node.health == health {
            return Ok(());
        }
        node.health = health;
        node.changed_at_ms = now_ms;
        if health == NodeHealth::Down {
            self.mark_sandboxes_lost(node_id, now_ms);
        }
        Ok(())
    }

    pub(super) fn mark_sandboxes_lost(&mut self, node_id: NodeId, now_ms: u64) {
        let sandbox_ids: Vec<SandboxId> =
            self.assignments(node_id).map(|(sandbox_id, _)| sandbox_id).collect();
        for sandbox_id in sandbox_ids {
            self.fail_captures(sandbox_id, "the sandbox's node cannot be reached", now_ms);
            let Some(record) = self.sandboxes.get(&sandbox_id) else { continue };
            match record.phase {
                // The disk is captured. The owner only had to remove its own copy, and will do so when it is back.
                Phase::Archiving if !record.is_archive_awaited() => {
                    self.update_record(sandbox_id, |record| {
                        record.phase = Phase::Archived;
                        record.touch(now_ms);
                    })
                }
                Phase::Running | Phase::Stopped | Phase::Paused => self.update_record(sandbox_id, |record| {
                    record.phase = Phase::Lost;
                    record.touch_displaced(now_ms);
                }),
                Phase::Starting | Phase::Stopping | Phase::Pausing | Phase::Resuming | Phase::Archiving => {
                    self.update_record(sandbox_id, |record| {
                        record.phase = Phase::Lost;
                        record.touch_recovering(now_ms);
                    })
                }
                Phase::Pending | Phase::Failed { .. } | Phase::Lost | Phase::Archived => {}
            }
        }
    }

    pub(crate) fn set_removal_lock(
        &mut self,
        node_id: NodeId,
        lock: RemovalLock,
        is_held: bool,
    ) -> ApplyResult {
        let node = self.nodes.get_mut(&node_id).ok_or(RegionRejection::NodeUnknown)?;
        node.removal_locks.retain(|other| *other != lock);
        node.removal_locks.extend(is_held.then_some(lock));
        Ok(())
    }

    pub(crate) fn give_up_node(&mut self, node_id: NodeId) -> ApplyResult {
        let node = self.nodes.get_mut(&node_id).ok_or(RegionRejection::NodeUnknown)?;
        if node.health != NodeHealth::Down {
            return Err(RegionRejection::OwnerAlive);
        }
        node.is_given_up = true;
        Ok(())
    }

    pub(crate) fn withdraw_node(&mut self, node_id: NodeId) -> ApplyResult {
        let Some(node) = self.nodes.get(&node_id) else { return Ok(()) };
        let owner_is_down = node.health == NodeHealth::Down;
        let placed = self.assignments(node_id);
        let in_use =
            placed.filter(|(_, record)| !(owner_is_down && record.desired == Desired::Deleted)).count();
        if in_use > 0 {
            return Err(RegionRejection::NodeInUse { sandboxes: in_use as u64 });
        }
        let orphans: Vec<SandboxId> = self.assignments(node_id).map(|(sandbox_id, _)| sandbox_id).collect();
        for sandbox_id in orphans {
            self.remove_record(sandbox_id);
        }
        self.keep_architectures(node_id);
        self.nodes.remove(&node_id);
        Ok(())
    }

    /// Checks that the node is ready and has the requested capacity.
    pub(crate) fn check_capacity(&self, node_id: NodeId, requested: NodeUsage) -> ApplyResult {
        self.check_capacity_excluding(node_id, requested, NodeUsage::default())
    }

    pub(crate) fn check_capacity_excluding(
        &self,
        node_id: NodeId,
        requested: NodeUsage,
        reserved: NodeUsage,
    ) -> ApplyResult {
        let node = self.nodes.get(&node_id).ok_or(RegionRejection::NodeUnknown)?;
        if node.health != NodeHealth::Ready || !node.removal_locks.is_empty() {
            return Err(RegionRejection::NodeNotReady);
        }
        let free = node.free(self.usage(node_id).saturating_sub(reserved));
        let fits = requested.cpu <= free.cpu
            && requested.memory_gib <= free.memory_gib
            && requested.disk_gib <= free.disk_gib
            && requested.sandboxes <= free.sandboxes;
        if fits { Ok(()) } else { Err(RegionRejection::InsufficientCapacity) }
    }

    /// Checks that a sandbox can resume on its current node, even if that node is cordoned. Its disk is still reserved.
    pub(crate) fn check_resume_capacity(&self, record: &SandboxRecord) -> ApplyResult {
        let node_id = record.placement.node_id;
        let node = self.nodes.get(&node_id).ok_or(RegionRejection::NodeUnknown)?;
        if !node.removal_locks.is_empty() {
            return Err(RegionRejection::NodeNotReady);
        }
        let requested = NodeUsage::of(record.spec.resources, Desired::Running)
            .saturating_sub(NodeUsage::for_record(record));
        let free = node.free(self.usage(node_id));
        let has_slot = record.uses_memory() || self.needs_migration() || free.sandboxes > 0;
        let fits = requested.cpu <= free.cpu && requested.memory_gib <= free.memory_gib && has_slot;
        if fits { Ok(()) } else { Err(RegionRejection::InsufficientCapacity) }
    }
}
