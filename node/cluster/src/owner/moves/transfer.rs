//! Transfers one sandbox, or a group that shares volumes, to another node.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use atoll_api::ids::{Generation, NodeId, SandboxId};
use atoll_api::sandbox::{Phase, Placement};
use atoll_common::clock::now_ms;
use atoll_consensus::Feature;
use atoll_consensus::plan::{Liveness, next_owner};
use atoll_consensus::state::region::{Checkpoint, Move, RegionCommand, RegionOutcome, SandboxRecord};
use atoll_ops::MovedSandbox;
use atoll_reconciler::{Carried, Released};
use atoll_runtime::{Incarnation, Kept};
use tracing::{info, warn};

use super::Moves;
use crate::leader::queue::barred;

/// Time limit from freezing the sandbox until the move is committed.
const HANDED_WITHIN: Duration = Duration::from_secs(20);
/// Time limit for transferring the memory image.
const REMEMBERED_WITHIN: Duration = Duration::from_secs(8);
const STARTED_WITHIN: Duration = Duration::from_secs(30);
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(200);

type Member = (SandboxId, SandboxRecord);

impl Moves {
    /// Moves the sandbox and its companions to the node `to`, or to the best node. On failure they all resume here.
    pub(super) async fn transfer(
        &self,
        (sandbox_id, record): Member,
        companions: Vec<Member>,
        to: Option<NodeId>,
    ) -> Result<MovedSandbox, String> {
        let to = to
            .or_else(|| self.choose_target(&record, &companions))
            .ok_or("no other node has capacity for it")?;
        let can_remember =
            self.owner.cluster.supports(Feature::SuspendToDisk) && record.spec.volumes.is_none();
        let carried = match can_remember && !self.heavy().remove(&sandbox_id) {
            true => Carried::DiskAndMemory,
            false => Carried::Disk,
        };
        let name = record.name.clone();
        let mut group = companions;
        group.push((sandbox_id, record));
        // Volumes are read last, when no sandbox can write to them.
        group.sort_by_key(|(_, record)| record.is_volume());
        for (_, record) in &group {
            if let Some(checkpoint) = &record.storage.checkpoint {
                self.copies.prepare(to, &checkpoint.image).await?;
            }
        }

        let began = Instant::now();
        let committed =
            tokio::time::timeout(HANDED_WITHIN, self.freeze_and_commit(&group, to, carried)).await;
        if let Err(reason) = committed.unwrap_or_else(|_| Err("the move timed out".to_owned()))
            && self.resume_unmoved(&group).await
        {
            warn!(%sandbox_id, reason, "sandbox move failed");
            if carried == Carried::DiskAndMemory {
                self.heavy().insert(sandbox_id);
            }
            return Err(reason);
        }
        for (id, _) in &group {
            self.until_running(*id, to).await?;
        }
        let interruption_ms = began.elapsed().as_millis() as u64;
        info!(%sandbox_id, %to, interruption_ms, "handed over");
        Ok(MovedSandbox { sandbox_id, name, to, interruption_ms })
    }

    fn choose_target(&self, record: &SandboxRecord, companions: &[Member]) -> Option<NodeId> {
        let liveness: Liveness =
            self.peers.silence_ms().into_iter().map(|(node_id, ms)| (node_id, Some(ms))).collect();
        let barred = barred(&self.owner.cluster, &self.owner.region, &self.peers);
        let companions: Vec<&SandboxRecord> = companions.iter().map(|(_, record)| record).collect();
        self.owner.region.read(|state| next_owner(state, &liveness, &barred, record, &companions))
    }

    async fn freeze_and_commit(&self, group: &[Member], to: NodeId, carried: Carried) -> Result<(), String> {
        let mut moves = Vec::new();
        for (sandbox_id, record) in group {
            moves.push(self.freeze_and_send(*sandbox_id, record, to, carried).await?);
        }
        let now_ms = now_ms();
        // Earlier releases understand only `MoveSandbox`.
        let is_alone =
            self.owner.region.read(|state| group.iter().all(|(id, record)| state.is_movable(*id, record)));
        let command = match moves.pop_if(|_| is_alone || !self.owner.cluster.supports(Feature::GroupMoves)) {
            Some(Move { sandbox_id, from, placement, checkpoint, memory }) => RegionCommand::MoveSandbox {
                sandbox_id,
                from,
                placement,
                checkpoint: Box::new(checkpoint),
                now_ms,
                memory,
            },
            None => RegionCommand::MoveGroup { moves, now_ms },
        };
        match self.owner.region.propose(command).await {
            Ok(RegionOutcome::Applied) => Ok(()),
            Ok(RegionOutcome::Rejected(rejection)) => Err(rejection.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn freeze_and_send(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        to: NodeId,
        carried: Carried,
    ) -> Result<Move, String> {
        let from = record.placement;
        let spec = self
            .owner
            .wanted_checkpoint(sandbox_id, record)
            .ok_or("some nodes do not support checkpoints yet")?;
        let incarnation = Incarnation { sandbox_id, generation: from.generation };
        let Released { disk, memory } = self.owner.runner.release(incarnation, &spec, carried).await?;
        let memory = match memory {
            Some(memory) => self.send_memory(sandbox_id, to, memory).await,
            None => None,
        };
        let mut checkpoint = match disk {
            Some(taken) => {
                let Kept { reference: image, bytes } = taken.kept;
                self.copies.prepare(to, &image).await?;
                Checkpoint {
                    image,
                    bytes,
                    taken_at_ms: now_ms(),
                    holders: [from.node_id].into(),
                    mark: 0,
                    in_bucket: None,
                }
            }
            // The disk has not changed since the last checkpoint.
            None => record
                .storage
                .checkpoint
                .clone()
                .ok_or("it has no checkpoint; the Docker runtime does not take any")?,
        };
        checkpoint.holders.insert(to);
        let placement =
            Placement { node_id: to, generation: Generation(from.generation.0.saturating_add(1)) };
        Ok(Move { sandbox_id, from, placement, checkpoint, memory })
    }

    /// Resumes the members that this node still owns, and returns whether there are any. A proposal that has failed may
    /// have been committed anyway.
    async fn resume_unmoved(&self, group: &[Member]) -> bool {
        while self.owner.region.linearize().await.is_err() {
            tokio::time::sleep(ASK_AGAIN_AFTER).await;
        }
        let mut has_resumed = false;
        for &(sandbox_id, ref record) in group.iter().rev() {
            let placement = self.owner.region.read(|state| Some(state.sandboxes.get(&sandbox_id)?.placement));
            if placement == Some(record.placement) {
                self.owner
                    .runner
                    .keep(Incarnation { sandbox_id, generation: record.placement.generation })
                    .await;
                has_resumed = true;
            }
        }
        has_resumed
    }

    /// Sends the memory image, and returns its name if the target received it in time.
    async fn send_memory(&self, sandbox_id: SandboxId, to: NodeId, memory: Kept) -> Option<String> {
        let sent = tokio::time::timeout(REMEMBERED_WITHIN, self.copies.prepare(to, &memory.reference)).await;
        match sent.unwrap_or_else(|_| Err("the move timed out".to_owned())) {
            Ok(()) => Some(memory.reference),
            Err(reason) => {
                warn!(%sandbox_id, bytes = memory.bytes, reason, "moving the sandbox without its memory");
                None
            }
        }
    }

    fn heavy(&self) -> std::sync::MutexGuard<'_, BTreeSet<SandboxId>> {
        self.heavy.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    async fn until_running(&self, sandbox_id: SandboxId, to: NodeId) -> Result<(), String> {
        let mut changes = self.owner.region.changes();
        let running = async {
            loop {
                changes.borrow_and_update();
                let phase = self.owner.region.read(|state| {
                    let record = state.sandboxes.get(&sandbox_id)?;
                    (record.placement.node_id == to).then(|| record.phase.clone())
                });
                match phase {
                    Some(Phase::Running) => return Ok(()),
                    Some(Phase::Failed { reason }) => {
                        return Err(format!("it failed to start on the new node: {reason}"));
                    }
                    // The sandbox was deleted or has moved again.
                    None => return Ok(()),
                    Some(_) => {}
                }
                if changes.changed().await.is_err() {
                    return Err("the node is stopping".to_owned());
                }
            }
        };
        tokio::time::timeout(STARTED_WITHIN, running)
            .await
            .unwrap_or_else(|_| Err("it has not started on the new node yet".into()))
    }
}
