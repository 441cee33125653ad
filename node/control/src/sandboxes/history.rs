//! Creates, deletes and restores the checkpoints in a sandbox's history.

use std::collections::BTreeSet;
use std::time::Instant;

use atoll_api::access::Caller;
use atoll_api::ids::{CheckpointId, NodeId, SandboxId};
use atoll_api::sandbox::{Phase, Placement};
use atoll_cluster::owner::checkpoint_size::HistoryMeter;
use atoll_common::clock::now_ms;
use atoll_consensus::capture::{NO_REPLICA, Replicas};
use atoll_consensus::place::Requirements;
use atoll_consensus::plan::rollback_target;
use atoll_consensus::state::region::{
    HistoryCommand, HistoryEntry, RegionCommand, RegionRejection, SandboxRecord, SavedDisk,
};
use atoll_ops::{OpError, SandboxView, regional as ops};
use futures_util::future::join;
use tracing::info;
use uuid::Uuid;

use super::disk::remaining;
use super::disk_source::DiskSource;
use super::fork_batch::has_launched;
use crate::plane::not_found;
use crate::region::{RegionHandler, SETTLE_TIMEOUT, map_rejection};

impl RegionHandler {
    pub(crate) async fn create_checkpoint(
        &self,
        caller: &Caller,
        ops::CreateCheckpoint { sandbox, name, memory, keep }: ops::CreateCheckpoint,
    ) -> Result<HistoryEntry, OpError> {
        let (view, source) = self.find_disk(caller, &sandbox).await?;
        if !self.peers.features(view.record.placement.node_id).checkpoints {
            let message = "the Docker runtime does not support checkpoints; take a snapshot instead";
            return Err(OpError::BadRequest(message.into()));
        }
        // The archive could be complete before the command is applied, and its layers are not measured yet.
        if view.record.phase == Phase::Archiving {
            return Err(map_rejection(RegionRejection::InTransition));
        }
        let (id, memory) = (CheckpointId(Uuid::new_v4()), self.memory_to_capture(&view.record, memory)?);
        let kept = keep.map(|checkpoint| find_checkpoint(&view.record, &checkpoint)).transpose()?;
        if let Some(entry) = kept.filter(|entry| entry.is_automatic) {
            self.propose(history_command(view.sandbox_id, HistoryCommand::Pin { id: entry.id })).await?;
        }
        let deadline = self.save_before_capture(&view).await?;
        let create = match source {
            DiskSource::Owner => HistoryCommand::Create { id, name, memory, archive_layers: Vec::new() },
            DiskSource::Image(disk) => self.checkpoint_from_image(&view, id, name, disk, deadline).await?,
        };
        self.propose(history_command(view.sandbox_id, create)).await?;
        let is_reported = |record: &SandboxRecord| record.pending_checkpoints().all(|(other, _)| other != id);
        let settled = self.wait_for(view.sandbox_id, remaining(deadline), is_reported).await?;
        let record = settled.ok_or_else(|| not_found(&sandbox))?.record;
        if !is_reported(&record) {
            return Err(OpError::TimedOut(format!(
                "checkpoint {id} is still being saved; it is listed once it is complete"
            )));
        }
        let history = &record.storage.history;
        history.get(id).cloned().ok_or_else(|| {
            let failure = history.failure.as_ref().filter(|(failed, _)| *failed == id);
            let reason = failure.map_or("try again", |(_, reason)| reason);
            OpError::Conflict(format!("the checkpoint was not created: {reason}"))
        })
    }

    /// Replicates the image of a sandbox without an owner, and returns the command that adds it to the history.
    async fn checkpoint_from_image(
        &self,
        SandboxView { sandbox_id, record, .. }: &SandboxView,
        id: CheckpointId,
        name: Option<String>,
        mut disk: SavedDisk,
        deadline: tokio::time::Instant,
    ) -> Result<HistoryCommand, OpError> {
        let meter = HistoryMeter { store: &self.store, region: &self.group, sandbox_id: *sandbox_id, record };
        let pruned = meter.prune_to_fit(&disk, None).await;
        if let Some(pruned) = &pruned {
            disk.image.clone_from(&pruned.reference);
        }
        disk.holders = self.confirm_replicas(&disk, &Replicas::of_history_entry(record), deadline).await?;
        let layers = meter.layers(&disk).await;
        Ok(HistoryCommand::Add { id, name, disk: Box::new(disk), layers })
    }

    pub(crate) async fn delete_checkpoint(
        &self,
        caller: &Caller,
        ops::DeleteCheckpoint { sandbox, checkpoint }: ops::DeleteCheckpoint,
    ) -> Result<HistoryEntry, OpError> {
        let view = self.find_latest(caller, &sandbox).await?;
        let entry = find_checkpoint(&view.record, &checkpoint)?;
        self.propose(history_command(view.sandbox_id, HistoryCommand::Delete { id: entry.id })).await?;
        Ok(entry.clone())
    }

    pub(crate) async fn roll_back(
        &self,
        caller: &Caller,
        ops::RollBack { sandbox, checkpoint, memory }: ops::RollBack,
    ) -> Result<SandboxView, OpError> {
        let started = Instant::now();
        let view = self.find_after_departure(caller, &sandbox).await?;
        let entry = find_checkpoint(&view.record, &checkpoint)?.clone();
        if memory == Some(true) && entry.memory.is_none() {
            let message = format!("checkpoint {checkpoint} has no memory; omit memory to restore its files");
            return Err(OpError::Conflict(message));
        }
        let view = self.follow_volumes(caller, view).await?;
        let (sandbox_id, record) = (view.sandbox_id, &view.record);
        let target = self.rollback_node(sandbox_id, record)?;
        let holders = self.prepare_rollback(target.unwrap_or(self.peers.me()), record, &entry).await?;
        // The owner may have evicted the sandbox in the meantime.
        let evicted_at = self.group.read(|state| {
            let current = state.sandboxes.get(&sandbox_id)?;
            (current.is_evicted() && current.desired_version == record.desired_version)
                .then_some(current.placement)
        });
        let generation = evicted_at.unwrap_or(record.placement).generation.next();
        let with_memory = memory.unwrap_or(!record.writes_outside_its_disk());
        let roll_back = |node_id| {
            let placement = Placement { node_id, generation };
            let (id, holders) = (entry.id, holders.clone());
            history_command(
                sandbox_id,
                HistoryCommand::RollBack { id, placement, with_memory, holders, is_listed: true },
            )
        };
        match target {
            Some(node_id) => self.propose(roll_back(node_id)).await?,
            // This evicts members of warm pools, or explains why no node has capacity.
            None => {
                let constraint = self.placement_constraint(&view, self.peers.me())?;
                let needs = self.group.read(|state| Requirements::of(state, record));
                drop(self.place(needs, constraint, roll_back).await?);
            }
        }
        info!(%sandbox_id, checkpoint = %entry.id, "rolled back");
        let remaining = SETTLE_TIMEOUT.saturating_sub(started.elapsed());
        let restored =
            self.wait_for(sandbox_id, remaining, has_launched).await?.ok_or_else(|| not_found(&sandbox))?;
        if memory == Some(true)
            && let Some(reason) = restored.record.cold_start_since(record.termination)
        {
            return Err(OpError::Conflict(format!("only the files were rolled back: {reason}")));
        }

        Ok(restored)
    }

    /// Returns the node on which the sandbox restarts, or `None` if it needs a new node and none has capacity.
    fn rollback_node(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
    ) -> Result<Option<NodeId>, OpError> {
        let may_move = self.group.read(|state| state.may_roll_back_elsewhere(record));
        match record.phase {
            _ if may_move => {
                let loads = self.peers.loads();
                Ok(self.group.read(|state| rollback_target(state, &loads, sandbox_id, record)))
            }
            Phase::Lost => Err(self.unreachable(record)),
            _ => Ok(Some(record.placement.node_id)),
        }
    }

    /// Unpacks the checkpoint on a node, replicates it and returns its holders. A rollback discards the current
    /// disk, so the checkpoint must be readable and have a replica.
    async fn prepare_rollback(
        &self,
        node_id: NodeId,
        record: &SandboxRecord,
        entry: &HistoryEntry,
    ) -> Result<BTreeSet<NodeId>, OpError> {
        let disk = &entry.disk;
        let replicas = Replicas { preferred: disk.holders.clone(), ..Replicas::of_history_entry(record) };
        let preparing = join(
            self.replicator.prepare_start(node_id, &disk.image),
            self.replicator.copy_for(node_id, &disk.image, &replicas),
        );
        let (unpacked, mut holders) = tokio::time::timeout(SETTLE_TIMEOUT, preparing)
            .await
            .map_err(|_| not_ready("it is still being fetched"))?;
        unpacked.map_err(not_ready)?;
        holders.insert(node_id);
        if !self.replicator.live_nodes().is_redundant(&holders) {
            return Err(not_ready(NO_REPLICA));
        }
        Ok(holders)
    }
}

fn history_command(sandbox_id: SandboxId, command: HistoryCommand) -> RegionCommand {
    RegionCommand::History { sandbox_id, command, now_ms: now_ms() }
}

pub(super) fn find_checkpoint<'a>(
    record: &'a SandboxRecord,
    id_or_name: &str,
) -> Result<&'a HistoryEntry, OpError> {
    let history = &record.storage.history;
    let found = match id_or_name.parse().map(CheckpointId) {
        Ok(id) => history.get(id),
        Err(_) => history.entries.iter().find(|entry| entry.name.as_deref() == Some(id_or_name)),
    };
    found.ok_or_else(|| OpError::NotFound(format!("sandbox {} has no checkpoint {id_or_name}", record.name)))
}

fn not_ready(reason: impl std::fmt::Display) -> OpError {
    let message =
        format!("the sandbox is unchanged, because it cannot start from the checkpoint now: {reason}");
    OpError::unavailable(message, 5)
}
