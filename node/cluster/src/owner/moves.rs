//! Hands running sandboxes to other nodes, one at a time, before work on this one.
//!
//! ```text
//! next owner:  fetches and unpacks the last checkpoint ··· and the last changes ── starts it
//! this node:   it runs ─────────────────────────▶ paused, last changes read ── MoveSandbox ── removed
//! ```
//! What it has in memory goes with it if the runtime can write that to disk. It has some seconds for the way; what takes longer stays behind, and
//! the programs end.
//!
//! Whatever fails before the region has agreed, the sandbox goes on here.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use atoll_api::ids::{Generation, NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement};
use atoll_common::clock::now_ms;
use atoll_consensus::Feature;
use atoll_consensus::plan::{Liveness, next_owner};
use atoll_consensus::state::region::{Checkpoint, RegionCommand, RegionOutcome, SandboxRecord};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, answer, call, read_message};
use atoll_ops::{DrainStep, MovedSandbox};
use atoll_reconciler::{Carried, Released};
use atoll_runtime::{Incarnation, Kept, RuntimeError};
use atoll_store::copies::Copies;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tracing::{info, warn};

use super::Owner;
use crate::leader::queue::barred;
use crate::membership::peers::Peers;

/// For one sandbox, whose disk may be large. Shorter than what callers wait for a verb.
const STEP_DEADLINE: Duration = Duration::from_secs(35);
/// From freezing it until the region has agreed.
const HANDED_WITHIN: Duration = Duration::from_secs(20);
/// For the memory alone.
const REMEMBERED_WITHIN: Duration = Duration::from_secs(8);
const STARTED_WITHIN: Duration = Duration::from_secs(30);
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(200);
const NAMES_MAX: usize = 100;
const QUESTION_BYTES_MAX: usize = 1024;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Question {
    dry_run: bool,
    /// Instead of the next sandbox to any node. Only to nodes that know it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    only: Option<(SandboxId, NodeId)>,
}

/// Set once this node owns sandboxes.
pub type MovesHere = Arc<OnceLock<Arc<Moves>>>;

pub struct Moves {
    pub owner: Arc<Owner>,
    pub peers: Arc<Peers>,
    pub copies: Copies,
    /// One sandbox at a time, whoever asks. Has the last one: if it could not be moved, the others come first.
    pub turn: Arc<Mutex<Option<SandboxId>>>,
    /// Those that could not be moved with what they have in memory. The next time they go without.
    pub heavy: std::sync::Mutex<BTreeSet<SandboxId>>,
}

/// Moves the next sandbox of a node, which may be this one. The error is for the operator.
pub fn move_next<'a>(
    here: &'a MovesHere,
    link: &'a dyn Link,
    node_id: NodeId,
    dry_run: bool,
) -> BoxFuture<'a, Result<DrainStep, String>> {
    Box::pin(async move { ask(here, link, node_id, Question { dry_run, only: None }).await })
}

/// Moves a volume that nobody mounts. The error is for its user.
pub fn move_volume<'a>(
    here: &'a MovesHere,
    link: &'a dyn Link,
    volume: SandboxId,
    from: NodeId,
    to: NodeId,
) -> BoxFuture<'a, Result<(), String>> {
    Box::pin(async move {
        ask(here, link, from, Question { dry_run: false, only: Some((volume, to)) }).await.map(drop)
    })
}

async fn ask(
    here: &MovesHere,
    link: &dyn Link,
    node_id: NodeId,
    question: Question,
) -> Result<DrainStep, String> {
    if node_id == link.local_node() {
        return Moves::step(here, question).await;
    }
    let asked: Result<Result<DrainStep, String>, _> =
        call(link, node_id, StreamHeader::Drain, &question, STEP_DEADLINE).await;
    asked.unwrap_or_else(|error| Err(format!("the node was not reached: {error}")))
}

fn next_after(last: Option<SandboxId>, movable: &BTreeMap<SandboxId, SandboxRecord>) -> Option<SandboxId> {
    let after = last.and_then(|last| movable.range((Bound::Excluded(last), Bound::Unbounded)).next());
    after.or(movable.first_key_value()).map(|(sandbox_id, _)| *sandbox_id)
}

pub fn serve_drain(here: &MovesHere, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
    Box::pin(async move {
        let question = read_message(&mut stream, QUESTION_BYTES_MAX).await?;
        Ok(answer(&mut stream, &Moves::step(here, question).await).await?)
    })
}

impl Moves {
    async fn step(here: &MovesHere, Question { dry_run, only }: Question) -> Result<DrainStep, String> {
        let moves = here.get().ok_or("the node is still starting")?;
        let turn = tokio::time::timeout(STEP_DEADLINE, Arc::clone(&moves.turn).lock_owned());
        let mut turn = turn.await.map_err(|_| "another sandbox of the node is still being moved")?;
        let (mut movable, staying, mut only_here) = moves.sandboxes();
        let (wanted, to) = only.unzip();
        let next = if dry_run { None } else { wanted.or_else(|| next_after(*turn, &movable)) };
        let next = next.and_then(|sandbox_id| movable.remove_entry(&sandbox_id));
        let left = movable.len() as u32;
        let moved = match next {
            None => {
                only_here.extend(moves.unsaved(&movable).await);
                None
            }
            Some((sandbox_id, record)) => {
                *turn = Some(sandbox_id);
                let name = record.name.clone();
                // Goes on when the caller has gone: a sandbox must not stay frozen.
                let moves = Arc::clone(moves);
                let handed = tokio::spawn(async move {
                    let _turn = turn;
                    moves.hand_over(sandbox_id, &record, to).await
                });
                let moved = match tokio::time::timeout(STEP_DEADLINE, handed).await {
                    Ok(Ok(moved)) => moved,
                    Ok(Err(error)) => Err(error.to_string()),
                    Err(_) => Err("it takes long".to_owned()),
                };
                let moved =
                    moved.map_err(|reason| format!("{name} ({sandbox_id}) stays for now: {reason}"))?;
                Some(moved)
            }
        };
        let only_here_names = moves.owner.region.read(|state| {
            let records = only_here.iter().filter_map(|sandbox_id| state.sandboxes.get(sandbox_id));
            records.take(NAMES_MAX).map(|record| record.name.clone()).collect()
        });
        Ok(DrainStep { moved, left, staying, only_here: only_here.len() as u32, only_here_names })
    }

    /// Returns the sandboxes that stay here and have changed since their last checkpoint, and starts to save them.
    async fn unsaved(&self, movable: &BTreeMap<SandboxId, SandboxRecord>) -> BTreeSet<SandboxId> {
        let staying: Vec<(Incarnation, Option<u64>)> = self.owner.region.read(|state| {
            let staying = state.assignments(self.owner.me).filter(|(sandbox_id, record)| {
                !movable.contains_key(sandbox_id)
                    && record.desired != Desired::Deleted
                    && record.member_of().is_none()
            });
            staying
                .map(|(sandbox_id, record)| {
                    let mark = record.storage.checkpoint.as_ref().map(|checkpoint| checkpoint.mark);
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

    /// Those that can move now, how many others run here, and which would be lost with this node.
    fn sandboxes(&self) -> (BTreeMap<SandboxId, SandboxRecord>, u32, BTreeSet<SandboxId>) {
        let moves_volumes = self.owner.cluster.supports(Feature::VolumeMoves);
        self.owner.region.read(|state| {
            let running =
                state.assignments(self.owner.me).filter(|(_, record)| record.phase == Phase::Running);
            let (movable, staying): (Vec<_>, Vec<_>) = running.partition(|(sandbox_id, record)| {
                state.is_movable(*sandbox_id, record) && (moves_volumes || !record.is_volume())
            });
            let movable = movable.into_iter().map(|(sandbox_id, record)| (sandbox_id, record.clone()));
            let only_here = state.lost_with(self.owner.me).map(|(sandbox_id, _)| sandbox_id).collect();
            (movable.collect(), staying.len() as u32, only_here)
        })
    }

    async fn hand_over(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        to: Option<NodeId>,
    ) -> Result<MovedSandbox, String> {
        let (from, runner) = (record.placement, &self.owner.runner);
        let silence = self.peers.silence_ms();
        let liveness: Liveness = silence.into_iter().map(|(node_id, ms)| (node_id, Some(ms))).collect();
        let barred = barred(&self.owner.cluster, &self.owner.region, &self.peers);
        let to = to.or_else(|| self.owner.region.read(|state| next_owner(state, &liveness, &barred, record)));
        let to = to.ok_or("no other node has room for it")?;
        let spec = self.owner.wanted_checkpoint(sandbox_id, record);
        let spec = spec.ok_or("some nodes do not know checkpoints yet")?;
        if let Some(checkpoint) = &record.storage.checkpoint {
            self.copies.prepare(to, &checkpoint.image).await?;
        }

        let can_remember = self.owner.cluster.supports(Feature::SuspendToDisk);
        let carried = match can_remember && !record.is_volume() && !self.heavy().remove(&sandbox_id) {
            true => Carried::DiskAndMemory,
            false => Carried::Disk,
        };
        let began = Instant::now();
        let incarnation = Incarnation { sandbox_id, generation: from.generation };
        let handed = async {
            let Released { disk, memory } = runner.release(incarnation, &spec, carried).await?;
            let memory = match memory {
                Some(memory) => self.send_memory(sandbox_id, to, memory).await,
                None => None,
            };
            let checkpoint = match disk {
                Some(taken) => {
                    self.copies.prepare(to, &taken.kept.reference).await?;
                    Checkpoint {
                        image: taken.kept.reference,
                        bytes: taken.kept.bytes,
                        taken_at_ms: now_ms(),
                        holders: [from.node_id, to].into(),
                        mark: 0,
                        in_bucket: None,
                    }
                }
                // Nothing has changed since.
                None => record
                    .storage
                    .checkpoint
                    .clone()
                    .ok_or("there is no checkpoint of it: Docker makes none")?,
            };
            let generation = Generation(from.generation.0.saturating_add(1));
            let placement = Placement { node_id: to, generation };
            let (checkpoint, now_ms) = (Box::new(checkpoint), now_ms());
            let command =
                RegionCommand::MoveSandbox { sandbox_id, from, placement, checkpoint, now_ms, memory };
            match self.owner.region.propose(command).await {
                Ok(RegionOutcome::Applied) => Ok(()),
                Ok(RegionOutcome::Rejected(rejection)) => Err(rejection.to_string()),
                Err(error) => Err(error.to_string()),
            }
        };
        let handed = tokio::time::timeout(HANDED_WITHIN, handed).await;
        if let Err(reason) = handed.unwrap_or_else(|_| Err("it takes too long".to_owned())) {
            // The region may have agreed all the same.
            while self.owner.region.linearize().await.is_err() {
                tokio::time::sleep(ASK_AGAIN_AFTER).await;
            }
            let is_ours = |record: &SandboxRecord| record.placement == from;
            if self.owner.region.read(|state| state.sandboxes.get(&sandbox_id).is_some_and(is_ours)) {
                warn!(%sandbox_id, reason, "not handed over");
                if carried == Carried::DiskAndMemory {
                    self.heavy().insert(sandbox_id);
                }
                runner.keep(incarnation).await;
                return Err(reason);
            }
        }
        self.until_running(sandbox_id, to).await?;
        let interruption_ms = began.elapsed().as_millis() as u64;
        info!(%sandbox_id, %to, interruption_ms, "handed over");
        Ok(MovedSandbox { sandbox_id, name: record.name.clone(), to, interruption_ms })
    }

    /// Returns the image's name if the next owner has it in time.
    async fn send_memory(&self, sandbox_id: SandboxId, to: NodeId, memory: Kept) -> Option<String> {
        let sent = tokio::time::timeout(REMEMBERED_WITHIN, self.copies.prepare(to, &memory.reference)).await;
        match sent.unwrap_or_else(|_| Err("it takes too long".to_owned())) {
            Ok(()) => Some(memory.reference),
            Err(reason) => {
                warn!(%sandbox_id, bytes = memory.bytes, reason, "what it has in memory stays behind");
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
                        return Err(format!("it does not start there: {reason}"));
                    }
                    // Somebody has deleted it, or moved it on.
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
            .unwrap_or_else(|_| Err("it starts slowly there".into()))
    }
}
