//! Creates several forks of a sandbox from one capture.

use std::collections::BTreeMap;
use std::time::Instant;

use atoll_api::access::Caller;
use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::labels::LABELS_MAX;
use atoll_api::sandbox::{Desired, FORK_BATCH_MAX, Phase};
use atoll_api::tokens::PreviewToken;
use atoll_common::clock::now_ms;
use atoll_consensus::create::PlacementConstraint;
use atoll_consensus::place::{Requirements, is_eligible};
use atoll_consensus::state::region::{
    ForkBatch, IdempotencyKey, MemoryPolicy, NewSandbox, RegionCommand, RegionRejection, SandboxRecord,
};
use atoll_ops::{OpError, SandboxView, regional as ops};
use tracing::info;

use super::disk_source::fork_source;
use super::settings::check_labels;
use crate::region::{RegionHandler, SETTLE_TIMEOUT, map_rejection};

type ForkResults = Vec<Result<SandboxView, OpError>>;

const FORK_MISSING: &str = "the first request with this idempotency key did not create this fork, or it was deleted; use a new key to create more";

impl RegionHandler {
    pub(crate) async fn fork_many(
        &self,
        caller: &Caller,
        batch: ops::ForkMany,
    ) -> Result<ForkResults, OpError> {
        let (count, request) = (batch.count, batch.request);
        if !(1..=FORK_BATCH_MAX).contains(&count) {
            return Err(OpError::BadRequest(format!("count must be from 1 to {FORK_BATCH_MAX}")));
        }
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        if let Some(results) = self.earlier_batch(caller, request, count, deadline).await? {
            return Ok(results);
        }
        match self.create_batch(caller, batch, deadline).await {
            // Another node may have just executed the same request.
            Err(error @ (OpError::Conflict(_) | OpError::NoCapacity(_))) => {
                self.earlier_batch(caller, request, count, deadline).await?.ok_or(error)
            }
            created => created,
        }
    }

    /// Returns the results of an earlier request with the same idempotency key, if any of its forks still exists.
    async fn earlier_batch(
        &self,
        caller: &Caller,
        request: Option<IdempotencyKey>,
        count: u32,
        deadline: Instant,
    ) -> Result<Option<ForkResults>, OpError> {
        let Some(request) = request else { return Ok(None) };
        self.linearize().await?;
        let found = self.group.read(|state| {
            let forks = state.batch_created_by(caller.organization_id, request.key);
            let first = *forks.values().next()?;
            Some((self.view(state, first, state.sandboxes.get(&first)?), forks))
        });
        let Some((first, forks)) = found else { return Ok(None) };
        if first.record.origin.request.is_none_or(|earlier| earlier.content != request.content) {
            return Ok(Some(vec![Ok(first)]));
        }
        let mut results = Vec::new();
        for position in 0..count as usize {
            results.push(match forks.get(&position) {
                Some(sandbox_id) => self.wait_for_fork(*sandbox_id, MemoryPolicy::BestEffort, deadline).await,
                None => Err(OpError::Conflict(FORK_MISSING.to_owned())),
            });
        }
        Ok(Some(results))
    }

    async fn create_batch(
        &self,
        caller: &Caller,
        ops::ForkMany { sandbox, count, names, labels, request, memory }: ops::ForkMany,
        deadline: Instant,
    ) -> Result<ForkResults, OpError> {
        let view = self.find_forkable(caller, &sandbox).await?;
        let memory = self.memory_to_capture(&view.record, memory)?;
        let constraint = self.batch_constraint(&view)?;
        let (parent, secret) = (view.sandbox_id, self.secrets.current());
        let ids = (0..count).map(|_| super::create::new_sandbox_id(parent.region(), view.record.is_e2b()));
        let forks: Vec<_> = ids.map(|id| (id, PreviewToken::derive(secret.reveal(), id).hash())).collect();
        let source = fork_source(&view.record);
        let mut template = NewSandbox { request, ..self.fork_of(view.record, forks[0].0) };
        add_labels(&mut template, labels)?;
        let needs = Requirements::from(&template.spec);
        let placed = self.place(needs, constraint, |first| {
            let nodes = self.batch_nodes(first, constraint.restrict(needs));
            let batch = ForkBatch {
                parent,
                template: template.clone(),
                forks: forks.clone(),
                names: names.clone(),
                nodes,
                memory,
                source,
            };
            RegionCommand::ForkMany { batch: Box::new(batch), now_ms: now_ms() }
        });
        drop(placed.await?);
        let (created, limit) = self.group.read(|state| {
            let ids = forks.iter().map(|(id, _)| *id).filter(|id| state.sandboxes.contains_key(id));
            (ids.collect::<Vec<_>>(), state.batch_limit(&template))
        });
        info!(%parent, count, created = created.len(), ?memory, "forked");
        // The forks start concurrently. Waiting for one at a time avoids waking every waiter on each report.
        let mut results = Vec::new();
        for sandbox_id in created {
            results.push(self.wait_for_fork(sandbox_id, memory, deadline).await);
        }
        results.resize(forks.len(), Err(limit_error(limit)));
        Ok(results)
    }

    fn batch_constraint(&self, parent: &SandboxView) -> Result<PlacementConstraint, OpError> {
        let owner = parent.record.placement.node_id;
        // Docker Engine keeps the captured image on its own machine.
        if !self.peers.features(owner).remote_forks {
            return Ok(PlacementConstraint::Pinned(owner, "its parent"));
        }
        self.placement_constraint(parent, owner)
    }

    /// Returns `first` and then the other eligible nodes, those with the fewest sandboxes first.
    fn batch_nodes(&self, first: NodeId, needs: Requirements) -> Vec<NodeId> {
        let loads = self.peers.loads();
        let mut nodes: Vec<NodeId> = loads.keys().copied().collect();
        self.group.read(|state| {
            nodes.retain(|node_id| *node_id != first && is_eligible(state, &loads, *node_id, needs));
            nodes.sort_by_key(|node_id| state.usage(*node_id).sandboxes);
        });
        std::iter::once(first).chain(nodes).take(FORK_BATCH_MAX as usize).collect()
    }

    async fn wait_for_fork(
        &self,
        sandbox_id: SandboxId,
        memory: MemoryPolicy,
        deadline: Instant,
    ) -> Result<SandboxView, OpError> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let view = self.wait_for(sandbox_id, remaining, has_launched).await?;
        let view =
            view.ok_or_else(|| OpError::Conflict(format!("sandbox {sandbox_id} was deleted meanwhile")))?;
        let failure = match &view.record.phase {
            Phase::Failed { reason } => Some(reason.as_str()),
            _ => view.record.cold_start_since(None).filter(|_| memory == MemoryPolicy::Required),
        };
        let Some(reason) = failure else { return Ok(view) };
        self.set_desired(sandbox_id, Desired::Deleted).await?;
        Err(OpError::Conflict(format!("the fork did not start: {reason}")))
    }
}

fn add_labels(fork: &mut NewSandbox, labels: BTreeMap<String, String>) -> Result<(), OpError> {
    if labels.is_empty() {
        return Ok(());
    }
    fork.labels.extend(labels);
    if fork.labels.len() > LABELS_MAX {
        return Err(OpError::BadRequest(format!(
            "labels: at most {LABELS_MAX} are allowed, including the parent's"
        )));
    }
    check_labels(&fork.spec, &fork.labels)
}

/// Returns whether a start has succeeded, failed or been cancelled.
pub(super) fn has_launched(record: &SandboxRecord) -> bool {
    matches!(record.phase, Phase::Running | Phase::Failed { .. }) || record.desired != Desired::Running
}

fn limit_error(limit: RegionRejection) -> OpError {
    match limit {
        RegionRejection::InsufficientCapacity => OpError::NoCapacity(
            "no node has capacity for another fork; delete sandboxes or add a node".into(),
        ),
        quota => map_rejection(quota),
    }
}
