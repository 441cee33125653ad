//! Transfers one sandbox, or a group that shares volumes, to another node.

use std::time::{Duration, Instant};

use atoll_api::ids::{ImageRef, NodeId, SandboxId};
use atoll_api::sandbox::Phase;
use atoll_common::clock::now_ms;
use atoll_consensus::moves::{Handover, MovePlan, barrier};
use atoll_consensus::state::region::{RegionOutcome, SandboxRecord};
use atoll_reconciler::{MigrationScope, Released};
use atoll_runtime::Incarnation;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use tracing::{info, warn};

use super::Mover;

/// Time limit from freezing the sandbox until the move is committed.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(20);
/// The limit for a move with memory, which may be several gigabytes.
const MEMORY_HANDOFF_TIMEOUT: Duration = Duration::from_secs(120);
const START_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How many images the target fetches and unpacks at a time. For a small image, it mostly waits for its disk.
const SENDS_MAX: usize = 4;

type Member = (SandboxId, SandboxRecord);

impl Mover {
    /// Moves the plan's members to the node `to`, or to the best node. Returns that node, and for how many milliseconds
    /// the members were interrupted. On failure they all resume here.
    pub(super) async fn transfer(
        &self,
        sandbox_id: SandboxId,
        plan: &MovePlan,
        to: Option<NodeId>,
    ) -> Result<(NodeId, u64), String> {
        let to = to.or_else(|| self.choose_target(plan)).ok_or("no other node has capacity for it")?;
        let has_memory = plan.members.iter().any(|(_, record)| plan.moves_memory_of(record));
        let limit = if has_memory { MEMORY_HANDOFF_TIMEOUT } else { HANDOFF_TIMEOUT };
        for (_, record) in &plan.members {
            if let Some(saved) = &record.storage.last_restore_point {
                self.replicator.prepare_start(to, &saved.image).await?;
            }
            for version in &record.spec.volume_versions {
                self.replicator.prepare_start(to, &version.image).await?;
            }
        }

        let started = Instant::now();
        let committed = tokio::time::timeout(limit, self.freeze_and_commit(plan, to)).await;
        let committed = committed.unwrap_or_else(|_| Err("the move timed out".to_owned()));
        if let Err(reason) = committed.clone()
            && self.resume_unmoved(&plan.members).await
        {
            warn!(%sandbox_id, reason, "sandbox move failed");
            if has_memory {
                self.failed_with_memory.lock().insert(sandbox_id);
            }
            return Err(reason);
        }
        self.failed_with_memory.lock().remove(&sandbox_id);
        let elapsed_ms = |at: Instant| (at - started).as_millis() as u64;
        let (saved_ms, sent_ms) =
            committed.ok().map(|(saved, sent)| (elapsed_ms(saved), elapsed_ms(sent))).unzip();
        let committed_ms = elapsed_ms(Instant::now());
        // The volumes come last, and start before their sandboxes.
        let mut settled_ms = Vec::new();
        for (id, _) in plan.members.iter().rev() {
            self.wait_until_settled(*id, to).await?;
            settled_ms.push(elapsed_ms(Instant::now()));
        }
        let interruption_ms = elapsed_ms(Instant::now());
        info!(%sandbox_id, %to, saved_ms, sent_ms, committed_ms, ?settled_ms, interruption_ms, "handed over");
        Ok((to, interruption_ms))
    }

    fn choose_target(&self, plan: &MovePlan) -> Option<NodeId> {
        let loads = self.peers.loads();
        self.owner.region.read(|state| plan.target(state, &loads))
    }

    /// Returns when the members were saved, and when the target had their images.
    async fn freeze_and_commit(&self, plan: &MovePlan, to: NodeId) -> Result<(Instant, Instant), String> {
        let (mut moves, mut sends) = (Vec::new(), Vec::new());
        for (sandbox_id, record) in &plan.members {
            let handover = self.freeze(plan, *sandbox_id, record).await?;
            // The target fetches the replicated memory of an evicted sandbox itself.
            let memory = handover.memory.clone().filter(|_| !record.is_evicted());
            sends.extend(memory.map(|image| self.send(to, image)));
            sends.extend(handover.disk.clone().map(|(image, _)| self.send(to, image)));
            let moved = handover.into_move(*sandbox_id, record, to, now_ms());
            moves.push(moved.ok_or("it has no restore point; the Docker runtime does not take any")?);
        }
        let saved_at = Instant::now();
        stream::iter(sends).buffer_unordered(SENDS_MAX).try_collect::<()>().await?;
        let sent_at = Instant::now();
        let command = self.owner.region.read(|state| plan.commit(state, moves, now_ms()));
        match self.owner.region.propose(command).await {
            Ok(RegionOutcome::Applied) => Ok((saved_at, sent_at)),
            Ok(RegionOutcome::Rejected(rejection)) => Err(rejection.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn freeze(
        &self,
        plan: &MovePlan,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
    ) -> Result<Handover, String> {
        if record.is_evicted() {
            return Ok(Handover { disk: None, memory: record.replicated_memory().cloned() });
        }
        let policy = self
            .owner
            .checkpoint_policy(sandbox_id, record)
            .ok_or("some nodes do not support restore points yet")?;
        let scope =
            if plan.moves_memory_of(record) { MigrationScope::DiskAndMemory } else { MigrationScope::Disk };
        let incarnation = Incarnation { sandbox_id, generation: record.placement.generation };
        let Released { disk, memory, .. } = self.owner.runner.release(incarnation, &policy, scope).await?;
        Ok(Handover {
            disk: disk.map(|taken| (taken.image.reference, taken.image.bytes)),
            memory: memory.map(|image| image.reference),
        })
    }

    fn send(&self, to: NodeId, image: ImageRef) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move { self.replicator.prepare_start(to, &image).await })
    }

    /// Resumes the members that this node still owns, and returns whether there are any. A proposal that has failed may
    /// have been committed anyway.
    async fn resume_unmoved(&self, group: &[Member]) -> bool {
        while self.owner.region.propose_barrier(self.owner.cluster.read(barrier)).await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let mut has_resumed = false;
        for &(sandbox_id, ref record) in group.iter().rev() {
            let placement = self.owner.region.read(|state| Some(state.sandboxes.get(&sandbox_id)?.placement));
            // An eviction changes the generation.
            if placement.is_some_and(|placement| placement.node_id == record.placement.node_id) {
                self.owner
                    .runner
                    .cancel_release(Incarnation { sandbox_id, generation: record.placement.generation })
                    .await;
                has_resumed = true;
            }
        }
        has_resumed
    }

    async fn wait_until_settled(&self, sandbox_id: SandboxId, to: NodeId) -> Result<(), String> {
        let mut changes = self.owner.region.changes();
        let running = async {
            loop {
                changes.borrow_and_update();
                let phase = self.owner.region.read(|state| {
                    let record = state.sandboxes.get(&sandbox_id)?;
                    (record.placement.node_id == to).then(|| record.phase.clone())
                });
                match phase {
                    Some(Phase::Running | Phase::Paused | Phase::Stopped) => return Ok(()),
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
        tokio::time::timeout(START_TIMEOUT, running)
            .await
            .unwrap_or_else(|_| Err("it has not started on the new node yet".into()))
    }
}
