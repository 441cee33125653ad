//! Drains this node for maintenance by moving running and paused sandboxes to other nodes, one at a time.
//!
//! The target fetches and unpacks the last restore point while the sandbox still runs. This node then freezes
//! the sandbox, sends the remaining changes and proposes `MoveSandbox`. Finally the target starts the
//! sandbox, and this node removes it.
//!
//! Memory is transferred too if the sandbox's kernel can save it. If that fails, so does the move. Unless the drain
//! is strict, the next attempt transfers only the disk.
//!
//! A volume moves atomically with the running sandboxes that mount it.
//!
//! If anything fails before the move is committed, the sandbox resumes here.

mod descriptions;
mod evacuation;
mod transfer;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::sandbox::Desired;
use atoll_consensus::moves::Drain;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use atoll_ops::cluster::DrainNode;
use atoll_ops::{DrainStep, MovedSandbox};
use atoll_runtime::{Incarnation, RuntimeError, UploadScope};
use atoll_store::replicator::Replicator;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use self::descriptions::{describe_restarted, describe_restarting, describe_unmovable};
use super::Owner;
use crate::membership::peers::Peers;

/// Timeout for moving one sandbox, whose disk may be large. Shorter than the caller's operation timeout.
const STEP_TIMEOUT: Duration = Duration::from_secs(35);
/// The runner continues to destroy its standby instances after this timeout.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the last step waits for uploads to mounted buckets.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_NAMES: usize = 100;
const MAX_REQUEST_BYTES: usize = 1024;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct DrainRequest {
    dry_run: bool,
    #[serde(default)]
    strict: bool,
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
    pub failed_with_memory: parking_lot::Mutex<BTreeSet<SandboxId>>,
}

/// Moves the next sandbox of a node, which may be this one. The error is for the operator.
pub fn move_next<'a>(
    local: &'a LocalMover,
    link: &'a dyn Link,
    DrainNode { node_id, dry_run, strict }: DrainNode,
) -> BoxFuture<'a, Result<DrainStep, String>> {
    Box::pin(
        async move { request_step(local, link, node_id, DrainRequest { dry_run, strict, only: None }).await },
    )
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
        request_step(
            local,
            link,
            from,
            DrainRequest { dry_run: false, strict: false, only: Some((volume, to)) },
        )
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

pub fn serve_drain(local: &LocalMover, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
    Box::pin(async move {
        let request = read_message(&mut stream, MAX_REQUEST_BYTES).await?;
        Ok(respond(&mut stream, &Mover::step(local, request).await).await?)
    })
}

impl Mover {
    async fn step(
        local: &LocalMover,
        DrainRequest { dry_run, strict, only }: DrainRequest,
    ) -> Result<DrainStep, String> {
        let mover = local.get().ok_or("the node is still starting")?;
        let cursor = tokio::time::timeout(STEP_TIMEOUT, Arc::clone(&mover.cursor).lock_owned());
        let mut cursor = cursor.await.map_err(|_| "another sandbox of the node is still being moved")?;
        let (requested, to) = only.unzip();
        if !dry_run && requested.is_none() {
            mover.release_standby().await;
        }
        let (next, drain, mut unmovable, restarting, volumes_left, mut only_here) =
            mover.owner.region.read(|state| {
                let mut drain = match requested {
                    Some(_) => Drain::without_groups(state, mover.owner.me),
                    None => Drain::of(state, mover.owner.me),
                };
                let unmovable = describe_unmovable(state, mover.owner.me, &drain.movable);
                let restarting = describe_restarting(state, &drain.movable);
                let next = requested.or_else(|| drain.next_after(*cursor)).filter(|_| !dry_run);
                let next = next.and_then(|id| {
                    Some((id, state.sandboxes.get(&id)?.name.clone(), drain.take(state, id)?))
                });
                let volumes =
                    drain.movable.iter().filter_map(|id| state.sandboxes.get(id).filter(|it| it.is_volume()));
                let volumes_left = volumes.count() as u32;
                (next, drain, unmovable, restarting, volumes_left, state.lost_if_removed(mover.owner.me))
            });
        let moved = match next {
            None => {
                only_here.extend(mover.unsaved(&drain.movable).await);
                None
            }
            Some((sandbox_id, name, mut plan)) => {
                plan.can_move_memory &= strict || !mover.failed_with_memory.lock().contains(&sandbox_id);
                *cursor = Some(sandbox_id);
                // Run in a separate task, so that a cancelled request cannot leave the sandbox frozen.
                let mover = Arc::clone(mover);
                let task = tokio::spawn(async move {
                    let _guard = cursor;
                    let (to, interruption_ms) = mover.transfer(sandbox_id, &plan, to).await?;
                    Ok((
                        to,
                        interruption_ms,
                        mover.owner.region.read(|state| describe_restarted(state, &plan)),
                    ))
                });
                let moved = match tokio::time::timeout(STEP_TIMEOUT, task).await {
                    Ok(Ok(moved)) => moved,
                    Ok(Err(error)) => Err(error.to_string()),
                    Err(_) => Err("timed out".to_owned()),
                };
                let (to, interruption_ms, restarted) =
                    moved.map_err(|reason| format!("cannot move {name} ({sandbox_id}): {reason}"))?;
                Some(MovedSandbox { sandbox_id, name, to, interruption_ms, restarted })
            }
        };
        let mut only_here_names: Vec<String> = mover.owner.region.read(|state| {
            let records = only_here.iter().filter_map(|sandbox_id| state.sandboxes.get(sandbox_id));
            records.take(MAX_NAMES).map(|record| record.name.clone()).collect()
        });
        if moved.is_none() && requested.is_none() && drain.movable.is_empty() {
            let timeout = if dry_run { Duration::ZERO } else { UPLOAD_TIMEOUT };
            let backlogs = mover.owner.wait_for_uploads(UploadScope::All, timeout).await;
            let backlogs = backlogs.unwrap_or_else(|reason| {
                unmovable.push(format!("pending uploads to buckets, if there are any: {reason}"));
                Vec::new()
            });
            for (volume, description) in backlogs {
                only_here.insert(volume);
                only_here_names
                    .extend(mover.owner.cluster.read(|state| Some(state.buckets.get(&volume)?.name.clone())));
                unmovable.push(description);
            }
            only_here_names.truncate(MAX_NAMES);
            unmovable.truncate(MAX_NAMES);
        }
        Ok(DrainStep {
            moved,
            left: drain.movable.len() as u32,
            volumes_left,
            staying: drain.staying,
            unmovable,
            restarting,
            only_here: only_here.len() as u32,
            only_here_names,
        })
    }

    /// A drained node gets no new sandboxes, so it needs no standby instances. They also expire, so a failure is harmless.
    async fn release_standby(&self) {
        if let Ok(Err(error)) =
            tokio::time::timeout(RELEASE_TIMEOUT, self.owner.runner.release_standby()).await
        {
            tracing::debug!(%error, "cannot release the standby instances");
        }
    }

    /// Returns the sandboxes that stay here and have changed since their last restore point, and starts to save them.
    async fn unsaved(&self, movable: &BTreeSet<SandboxId>) -> BTreeSet<SandboxId> {
        let staying: Vec<(Incarnation, Option<u64>)> = self.owner.region.read(|state| {
            let staying = state.assignments(self.owner.me).filter(|(sandbox_id, record)| {
                !movable.contains(sandbox_id)
                    && record.desired != Desired::Deleted
                    && record.warm_pool().is_none()
            });
            staying
                .map(|(sandbox_id, record)| {
                    let mark = record.storage.last_restore_point.as_ref().and_then(|saved| saved.mark);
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
}
