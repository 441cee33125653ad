//! Drains this node for maintenance by moving running sandboxes to other nodes, one at a time.
//!
//! The target fetches and unpacks the last checkpoint while the sandbox still runs. This node then freezes
//! the sandbox, sends the remaining changes and proposes `MoveSandbox`. Finally the target starts the
//! sandbox, and this node removes it.
//!
//! Memory is transferred too if the runtime can write it to disk. If that transfer takes more than a few
//! seconds, the sandbox moves without its memory and its processes are terminated.
//!
//! A volume moves atomically with the running sandboxes that mount it.
//!
//! If anything fails before the move is committed, the sandbox resumes here.

mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_consensus::Feature;
use atoll_consensus::state::region::SandboxRecord;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use atoll_ops::DrainStep;
use atoll_ops::volume_names::strip_volume_prefix;
use atoll_runtime::{Incarnation, RuntimeError};
use atoll_store::replicator::Replicator;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::Owner;
use crate::membership::peers::Peers;

/// Timeout for moving one sandbox, whose disk may be large. Shorter than the caller's operation timeout.
const STEP_TIMEOUT: Duration = Duration::from_secs(35);
const MAX_NAMES: usize = 100;
const MAX_REQUEST_BYTES: usize = 1024;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct DrainRequest {
    dry_run: bool,
    /// A specific sandbox and target, instead of the next sandbox and any node. Sent only to nodes that
    /// support the field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    only: Option<(SandboxId, NodeId)>,
}

/// Set once this node owns sandboxes.
pub type LocalMover = Arc<OnceLock<Arc<Mover>>>;

pub struct Mover {
    pub owner: Arc<Owner>,
    pub peers: Arc<Peers>,
    pub replicator: Replicator,
    /// Serializes moves. Holds the last sandbox attempted, so that the others are tried first if it failed.
    pub cursor: Arc<Mutex<Option<SandboxId>>>,
    /// Sandboxes that failed to move with their memory. The next attempt transfers only the disk.
    pub disk_only: std::sync::Mutex<BTreeSet<SandboxId>>,
}

/// Moves the next sandbox of a node, which may be this one. The error is for the operator.
pub fn move_next<'a>(
    local: &'a LocalMover,
    link: &'a dyn Link,
    node_id: NodeId,
    dry_run: bool,
) -> BoxFuture<'a, Result<DrainStep, String>> {
    Box::pin(async move { request_step(local, link, node_id, DrainRequest { dry_run, only: None }).await })
}

/// Moves an unmounted volume. The error is a message for the user.
pub fn move_volume<'a>(
    local: &'a LocalMover,
    link: &'a dyn Link,
    volume: SandboxId,
    from: NodeId,
    to: NodeId,
) -> BoxFuture<'a, Result<(), String>> {
    Box::pin(async move {
        request_step(local, link, from, DrainRequest { dry_run: false, only: Some((volume, to)) })
            .await
            .map(drop)
    })
}

async fn request_step(
    local: &LocalMover,
    link: &dyn Link,
    node_id: NodeId,
    request: DrainRequest,
) -> Result<DrainStep, String> {
    if node_id == link.local_node() {
        return Mover::step(local, request).await;
    }
    let result: Result<Result<DrainStep, String>, _> =
        call(link, node_id, StreamHeader::Drain, &request, STEP_TIMEOUT).await;
    result.unwrap_or_else(|error| Err(format!("the node was not reached: {error}")))
}

fn next_after(last: Option<SandboxId>, movable: &BTreeMap<SandboxId, SandboxRecord>) -> Option<SandboxId> {
    let after = last.and_then(|last| movable.range((Bound::Excluded(last), Bound::Unbounded)).next());
    after.or(movable.first_key_value()).map(|(sandbox_id, _)| *sandbox_id)
}

pub fn serve_drain(local: &LocalMover, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
    Box::pin(async move {
        let request = read_message(&mut stream, MAX_REQUEST_BYTES).await?;
        Ok(respond(&mut stream, &Mover::step(local, request).await).await?)
    })
}

impl Mover {
    async fn step(
        local: &LocalMover,
        DrainRequest { dry_run, only }: DrainRequest,
    ) -> Result<DrainStep, String> {
        let mover = local.get().ok_or("the node is still starting")?;
        let cursor = tokio::time::timeout(STEP_TIMEOUT, Arc::clone(&mover.cursor).lock_owned());
        let mut cursor = cursor.await.map_err(|_| "another sandbox of the node is still being moved")?;
        let (mut movable, staying, mut only_here) =
            mover.classify_sandboxes(only.is_none() && mover.owner.cluster.supports(Feature::GroupMoves));
        let unmovable = mover.describe_unmovable(&movable);
        let (requested, to) = only.unzip();
        let next = if dry_run { None } else { requested.or_else(|| next_after(*cursor, &movable)) };
        let next = next.and_then(|sandbox_id| movable.remove_entry(&sandbox_id));
        let group = next.as_ref().and_then(|(id, _)| mover.owner.region.read(|state| state.move_group(*id)));
        let companions = group.iter().flatten().filter_map(|id| movable.remove_entry(id)).collect();
        let left = movable.len() as u32;
        let volumes_left = movable.values().filter(|record| record.is_volume()).count() as u32;
        let moved = match next {
            None => {
                only_here.extend(mover.unsaved(&movable).await);
                None
            }
            Some((sandbox_id, record)) => {
                *cursor = Some(sandbox_id);
                let name = record.name.clone();
                // Run in a separate task, so that a cancelled request cannot leave the sandbox frozen.
                let mover = Arc::clone(mover);
                let task = tokio::spawn(async move {
                    let _guard = cursor;
                    mover.transfer((sandbox_id, record), companions, to).await
                });
                let moved = match tokio::time::timeout(STEP_TIMEOUT, task).await {
                    Ok(Ok(moved)) => moved,
                    Ok(Err(error)) => Err(error.to_string()),
                    Err(_) => Err("timed out".to_owned()),
                };
                let moved = moved.map_err(|reason| format!("cannot move {name} ({sandbox_id}): {reason}"))?;
                Some(moved)
            }
        };
        let only_here_names = mover.owner.region.read(|state| {
            let records = only_here.iter().filter_map(|sandbox_id| state.sandboxes.get(sandbox_id));
            records.take(MAX_NAMES).map(|record| record.name.clone()).collect()
        });
        Ok(DrainStep {
            moved,
            left,
            volumes_left,
            staying,
            unmovable,
            only_here: only_here.len() as u32,
            only_here_names,
        })
    }

    /// Names the sandboxes and volumes that a shutdown of this machine would interrupt, and says why they stay.
    fn describe_unmovable(&self, movable: &BTreeMap<SandboxId, SandboxRecord>) -> Vec<String> {
        self.owner.region.read(|state| {
            let active = state.assignments(self.owner.me).filter(|(sandbox_id, record)| {
                let should_run = matches!(record.desired, Desired::Running | Desired::Paused)
                    && !matches!(record.phase, Phase::Failed { .. });
                (should_run || record.phase == Phase::Running)
                    && record.warm_pool().is_none()
                    && !movable.contains_key(sandbox_id)
            });
            let describe = |(sandbox_id, record): (SandboxId, &SandboxRecord)| {
                let (kind, group_reason) = match record.is_volume() {
                    true => ("volume", "a sandbox that mounts it cannot move"),
                    false => ("sandbox", "it mounts a volume that cannot move"),
                };
                let reason = state.move_blocker(sandbox_id, record).unwrap_or(group_reason);
                format!("{kind} {} ({sandbox_id}): {reason}", strip_volume_prefix(&record.name))
            };
            active.take(MAX_NAMES).map(describe).collect()
        })
    }

    /// Returns the sandboxes that stay here and have changed since their last checkpoint, and starts to save them.
    async fn unsaved(&self, movable: &BTreeMap<SandboxId, SandboxRecord>) -> BTreeSet<SandboxId> {
        let staying: Vec<(Incarnation, Option<u64>)> = self.owner.region.read(|state| {
            let staying = state.assignments(self.owner.me).filter(|(sandbox_id, record)| {
                !movable.contains_key(sandbox_id)
                    && record.desired != Desired::Deleted
                    && record.warm_pool().is_none()
            });
            staying
                .map(|(sandbox_id, record)| {
                    let mark = record.storage.checkpoint.as_ref().and_then(|checkpoint| checkpoint.mark);
                    (Incarnation { sandbox_id, generation: record.placement.generation }, mark)
                })
                .collect()
        });
        let mut unsaved = BTreeSet::new();
        for (incarnation, mark) in staying {
            if !matches!(
                self.owner.runner.save(incarnation, mark).await,
                Ok(false) | Err(RuntimeError::NotFound)
            ) {
                unsaved.insert(incarnation.sandbox_id);
            }
        }
        unsaved
    }

    /// Returns the movable sandboxes, the number of other running sandboxes, and the sandboxes that would be
    /// lost with this node.
    fn classify_sandboxes(
        &self,
        with_groups: bool,
    ) -> (BTreeMap<SandboxId, SandboxRecord>, u32, BTreeSet<SandboxId>) {
        let moves_volumes = self.owner.cluster.supports(Feature::VolumeMoves);
        self.owner.region.read(|state| {
            let running =
                state.assignments(self.owner.me).filter(|(_, record)| record.phase == Phase::Running);
            let mut grouped = BTreeSet::new();
            for (id, _) in
                state.assignments(self.owner.me).filter(|(_, record)| with_groups && record.is_volume())
            {
                if !grouped.contains(&id) {
                    grouped.extend(state.move_group(id).into_iter().flatten());
                }
            }
            let (movable, staying): (Vec<_>, Vec<_>) = running.partition(|(sandbox_id, record)| {
                grouped.contains(sandbox_id)
                    || state.is_movable(*sandbox_id, record) && (moves_volumes || !record.is_volume())
            });
            let movable = movable.into_iter().map(|(sandbox_id, record)| (sandbox_id, record.clone()));
            let only_here = state.lost_if_removed(self.owner.me);
            let staying =
                staying.iter().filter(|(_, record)| !record.is_volume() && record.warm_pool().is_none());
            (movable.collect(), staying.count() as u32, only_here)
        })
    }
}
