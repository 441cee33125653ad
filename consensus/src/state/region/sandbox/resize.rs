//! Changes to a sandbox's resources and to the time at which it is deleted.

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::{Desired, Phase, Placement, Resources};

use crate::state::region::apply::ApplyResult;
use crate::state::region::index::NodeUsage;
use crate::state::region::{RegionRejection, RegionState, SandboxRecord};

impl RegionState {
    pub(crate) fn resize(&mut self, sandbox_id: SandboxId, resources: Resources, now_ms: u64) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        if record.warm_pool().is_some() {
            return Err(RegionRejection::Unclaimed);
        }
        if record.spec.resources == resources {
            return Ok(());
        }
        check_size(record, resources)?;
        self.check_sandbox_size(record.organization_id, resources)?;
        let has_owner = record.has_node();
        if has_owner {
            let node = self.nodes.get(&record.placement.node_id).ok_or(RegionRejection::NodeUnknown)?;
            let desired = if record.is_suspended() { Desired::Stopped } else { record.desired };
            let additional = NodeUsage::of(resources, desired).saturating_sub(NodeUsage::for_record(record));
            self.check_quota(record.organization_id, additional)?;
            let free = node.free(self.usage(record.placement.node_id));
            let fits = additional.cpu <= free.cpu
                && additional.memory_gib <= free.memory_gib
                && additional.disk_gib <= free.disk_gib;
            if !fits {
                return Err(RegionRejection::InsufficientCapacity);
            }
        }
        self.update_record(sandbox_id, |record| {
            record.resize.previous = has_owner.then_some(record.spec.resources);
            record.resize.failure = None;
            record.spec.resources = resources;
            record.touch(now_ms);
        });
        Ok(())
    }

    pub(crate) fn report_resized(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        resources: Resources,
        failure: Option<String>,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.reported_record(sandbox_id, placement)?;
        let Some(before) = record.resize.previous.filter(|_| record.spec.resources == resources) else {
            let is_as_reported = failure.is_some() || record.spec.resources == resources;
            let is_duplicate =
                record.resize.previous.is_none() && record.resize.failure == failure && is_as_reported;
            return if is_duplicate { Ok(()) } else { Err(RegionRejection::StaleReport) };
        };
        self.update_record(sandbox_id, |record| {
            record.resize.previous = None;
            if failure.is_some() {
                record.spec.resources = before;
            }
            record.resize.failure = failure;
            record.touch(now_ms);
        });
        Ok(())
    }

    pub(crate) fn set_destroy_at(
        &mut self,
        sandbox_id: SandboxId,
        destroy_at_ms: Option<u64>,
        now_ms: u64,
    ) -> ApplyResult {
        self.live_record(sandbox_id)?;
        self.update_record(sandbox_id, |record| {
            record.destroy_at_ms = destroy_at_ms;
            record.touch(now_ms);
        });
        Ok(())
    }
}

fn check_size(record: &SandboxRecord, resources: Resources) -> ApplyResult {
    let Resources { cpu, memory_gib, disk_gib } = record.spec.resources;
    if resources.disk_gib < disk_gib {
        return Err(RegionRejection::DiskShrinks { disk_gib });
    }
    let is_inactive = match record.phase {
        _ if record.resize.previous.is_some() || record.is_disk_awaited() => {
            return Err(RegionRejection::InTransition);
        }
        Phase::Stopped | Phase::Archived | Phase::Failed { .. } => true,
        Phase::Running | Phase::Paused => false,
        Phase::Pending
        | Phase::Starting
        | Phase::Stopping
        | Phase::Pausing
        | Phase::Resuming
        | Phase::Archiving
        | Phase::Lost => return Err(RegionRejection::InTransition),
    };
    if is_inactive {
        return Ok(());
    }
    if resources.disk_gib > disk_gib {
        return Err(RegionRejection::DiskInUse);
    }
    if resources.cpu < cpu || resources.memory_gib < memory_gib {
        return Err(RegionRejection::InUse { cpu, memory_gib });
    }
    Ok(())
}
