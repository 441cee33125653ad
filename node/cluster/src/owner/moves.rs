//! Hands running sandboxes to other nodes, one at a time, before work on this one.
//!
//! ```text
//! next owner:  fetches and unpacks the last checkpoint ··· and the last changes ── starts it
//! this node:   it runs ─────────────────────────▶ paused, last changes read ── MoveSandbox ── removed
//! ```
//! What it has in memory goes with it if the runtime can write that to disk. It has some seconds for the way; what takes longer stays behind, and
//! the programs end.
//!
//! A volume moves in one step with the running sandboxes that mount it.
//!
//! Whatever fails before the region has agreed, the sandbox goes on here.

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
use atoll_mesh::stream::{StreamHeader, answer, call, read_message};
use atoll_ops::DrainStep;
use atoll_runtime::{Incarnation, RuntimeError};
use atoll_store::copies::Copies;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::Owner;
use crate::membership::peers::Peers;

/// For one sandbox, whose disk may be large. Shorter than what callers wait for a verb.
const STEP_DEADLINE: Duration = Duration::from_secs(35);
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
        let (mut movable, staying, mut only_here) =
            moves.sandboxes(only.is_none() && moves.owner.cluster.supports(Feature::GroupMoves));
        let (wanted, to) = only.unzip();
        let next = if dry_run { None } else { wanted.or_else(|| next_after(*turn, &movable)) };
        let next = next.and_then(|sandbox_id| movable.remove_entry(&sandbox_id));
        let group = next.as_ref().and_then(|(id, _)| moves.owner.region.read(|state| state.move_group(*id)));
        let companions = group.iter().flatten().filter_map(|id| movable.remove_entry(id)).collect();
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
                    moves.transfer((sandbox_id, record), companions, to).await
                });
                let moved = match tokio::time::timeout(STEP_DEADLINE, handed).await {
                    Ok(Ok(moved)) => moved,
                    Ok(Err(error)) => Err(error.to_string()),
                    Err(_) => Err("timed out".to_owned()),
                };
                let moved = moved.map_err(|reason| format!("cannot move {name} ({sandbox_id}): {reason}"))?;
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
    fn sandboxes(&self, with_groups: bool) -> (BTreeMap<SandboxId, SandboxRecord>, u32, BTreeSet<SandboxId>) {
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
            let only_here = state.lost_with(self.owner.me).map(|(sandbox_id, _)| sandbox_id).collect();
            (movable.collect(), staying.len() as u32, only_here)
        })
    }
}
