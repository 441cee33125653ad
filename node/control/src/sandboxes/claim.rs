//! Uses warm pools during sandbox creation: claims a matching member, or evicts members if no node has free
//! capacity.

use std::collections::BTreeSet;
use std::time::Instant;

use atoll_api::ids::{ClaimId, NodeId, SandboxId, WarmPoolId};
use atoll_api::sandbox::{Desired, SandboxSpec};
use atoll_cluster::owner::claims::{ClaimRequest, ClaimResponse};
use atoll_common::clock::now_ms;
use atoll_common::traces;
use atoll_consensus::state::region::{NewSandbox, NodeUsage, RegionCommand, RegionOutcome, RegionRejection};
use atoll_consensus::warm::{PickRequest, pick_member, plan_evictions_on};
use atoll_ops::*;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tracing::{info, warn};
use uuid::Uuid;

use crate::region::{RegionHandler, map_rejection, unavailable};

/// Maximum number of members to try when concurrent requests claim them first.
const MAX_CLAIM_ATTEMPTS: usize = 4;

/// Members that requests on this node are currently claiming, so that two requests never pick the same one.
#[derive(Default)]
pub struct PendingClaims(Mutex<BTreeSet<SandboxId>>);

struct ClaimGuard<'a> {
    sandbox_id: SandboxId,
    node_id: NodeId,
    pending: &'a PendingClaims,
}

impl PendingClaims {
    fn pick(
        &self,
        pick: impl FnOnce(&BTreeSet<SandboxId>) -> Option<(SandboxId, NodeId)>,
    ) -> Option<ClaimGuard<'_>> {
        let mut taken = self.0.lock();
        let (sandbox_id, node_id) = pick(&taken)?;
        taken.insert(sandbox_id);
        Some(ClaimGuard { sandbox_id, node_id, pending: self })
    }
}

impl Drop for ClaimGuard<'_> {
    fn drop(&mut self) {
        self.pending.0.lock().remove(&self.sandbox_id);
    }
}

impl RegionHandler {
    /// Claims a warm pool member. Returns `None` if none matches or the claim fails, in which case a new
    /// sandbox must be created.
    pub(crate) async fn claim(
        &self,
        pool_id: WarmPoolId,
        requested: &SandboxSpec,
        sandbox: &(dyn Fn(SandboxId) -> NewSandbox + Sync),
    ) -> Result<Option<SandboxView>, OpError> {
        for _ in 0..MAX_CLAIM_ATTEMPTS {
            let started = Instant::now();
            let loads = self.peers.loads();
            let picked = self.pending_claims.pick(|taken| {
                let asking_node_id = self.peers.me();
                let request = PickRequest {
                    pool_id,
                    spec: requested,
                    requesting_node_id: asking_node_id,
                    reserved: taken,
                    random: rand::random(),
                };
                self.group.read(|region| pick_member(region, &loads, &request))
            });
            let Some(picked) = picked else { return Ok(None) };
            let (sandbox_id, node_id) = (picked.sandbox_id, picked.node_id);
            let claim_id = ClaimId(Uuid::new_v4());
            let command = RegionCommand::ClaimWarm {
                sandbox_id,
                claim_id,
                sandbox: Box::new(NewSandbox { node_id, ..sandbox(sandbox_id) }),
                now_ms: now_ms(),
            };
            self.check_footprint(&command)?;
            // Ask the owner while the claim is being committed, as it learns of the commit as soon as this node does.
            let claim_request = ClaimRequest { sandbox_id, claim_id, trace: traces::current() };
            let mut granted = Box::pin(self.claims.confirm(node_id, claim_request));
            let mut early_response = None;
            let proposal = {
                let mut proposal = Box::pin(self.group.propose(command));
                loop {
                    tokio::select! {
                        proposal = &mut proposal => break proposal,
                        response = &mut granted, if early_response.is_none() => early_response = Some(response),
                    }
                }
            };
            let commit_us = started.elapsed().as_micros() as u64;
            match proposal.map_err(unavailable)? {
                RegionOutcome::Applied => {}
                RegionOutcome::Rejected(
                    rejection @ (RegionRejection::NameTaken(_)
                    | RegionRejection::OverQuota { .. }
                    | RegionRejection::TooLarge { .. }
                    | RegionRejection::WrongRegion),
                ) => return Err(map_rejection(rejection)),
                RegionOutcome::Rejected(rejection) => {
                    info!(%sandbox_id, %node_id, %rejection, "warm sandbox not claimed, trying another");
                    continue;
                }
            }
            let response = match early_response {
                Some(ClaimResponse::Granted) => ClaimResponse::Granted,
                // The owner may have given up while a slow disk delayed the commit.
                Some(ClaimResponse::Failed(_)) => self.claims.confirm(node_id, claim_request).await,
                None => granted.await,
            };
            let took_us = started.elapsed().as_micros() as u64;
            return match response {
                ClaimResponse::Granted => {
                    info!(%sandbox_id, %node_id, commit_us, took_us, "claimed");
                    let record = |state: &atoll_consensus::state::region::RegionState| {
                        state.sandboxes.get(&sandbox_id).map(|record| self.view(state, sandbox_id, record))
                    };
                    Ok(self.group.read(record))
                }
                ClaimResponse::Failed(reason) => {
                    warn!(%sandbox_id, %node_id, reason, took_us, "cannot configure the claimed sandbox; creating a new one");
                    self.set_desired(sandbox_id, Desired::Deleted).await?;
                    Ok(None)
                }
            };
        }
        Ok(None)
    }

    /// Evicts members so that an existing sandbox can run on its node. Returns `false` if eviction would not
    /// help.
    pub(crate) async fn evict_warm_for(&self, view: &SandboxView) -> bool {
        let record = &view.record;
        let current = NodeUsage::for_record(record);
        let additional = NodeUsage::of(record.spec.resources, Desired::Running).saturating_sub(current);
        self.evict_warm_on(record.placement.node_id, additional).await
    }

    /// Evicts members to free CPU and memory on one node. Returns `false` if eviction would not help.
    pub(crate) async fn evict_warm_on(&self, node_id: NodeId, additional: NodeUsage) -> bool {
        let members = self
            .group
            .read(|region| plan_evictions_on(region, node_id, additional.cpu, additional.memory_gib));
        let Some(members) = members else { return false };
        self.retire(node_id, members).await;
        true
    }

    /// Retires the members that are still unclaimed. If that frees too little capacity, `apply` rejects the
    /// next proposal.
    pub(super) async fn retire(&self, node_id: NodeId, members: Vec<SandboxId>) {
        info!(%node_id, members = members.len(), "evicting warm pool members to free capacity");
        let retired = members
            .into_iter()
            .map(|sandbox_id| self.group.propose(RegionCommand::RetireWarm { sandbox_id, now_ms: now_ms() }));
        for outcome in join_all(retired).await {
            if let Err(error) = outcome {
                warn!(%node_id, %error, "cannot evict a warm pool member");
            }
        }
    }
}
