//! Uses warm pools during sandbox creation: claims a matching member, or evicts members if no node has free
//! capacity.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use atoll_api::ids::{ClaimId, NodeId, OrganizationId, SandboxId};
use atoll_api::sandbox::{Desired, SandboxSpec};
use atoll_cluster::owner::claims::{ClaimQuestion, ClaimResponse};
use atoll_common::clock::now_ms;
use atoll_common::traces;
use atoll_consensus::place::Needs;
use atoll_consensus::state::region::{NewSandbox, NodeUsage, RegionCommand, RegionOutcome, RegionRejection};
use atoll_consensus::warm::{PickRequest, make_room, make_room_on, pick_member};
use atoll_ops::*;
use futures_util::future::join_all;
use tracing::{info, warn};
use uuid::Uuid;

use crate::region::{RegionHandler, rejected, unavailable};

/// Maximum number of members to try when concurrent requests claim them first.
const CLAIM_ATTEMPTS_MAX: usize = 4;

/// Members that requests on this node are currently claiming, so that two requests never pick the same one.
#[derive(Default)]
pub struct Claiming(Mutex<BTreeSet<SandboxId>>);

struct Picked<'a> {
    sandbox_id: SandboxId,
    node_id: NodeId,
    claiming: &'a Claiming,
}

impl Claiming {
    fn pick(
        &self,
        pick: impl FnOnce(&BTreeSet<SandboxId>) -> Option<(SandboxId, NodeId)>,
    ) -> Option<Picked<'_>> {
        let mut taken = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (sandbox_id, node_id) = pick(&taken)?;
        taken.insert(sandbox_id);
        Some(Picked { sandbox_id, node_id, claiming: self })
    }
}

impl Drop for Picked<'_> {
    fn drop(&mut self) {
        self.claiming.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.sandbox_id);
    }
}

impl RegionHandler {
    /// Claims a warm pool member. Returns `None` if none matches or the claim fails, in which case a new
    /// sandbox must be created.
    pub(crate) async fn claim(
        &self,
        organization_id: OrganizationId,
        asked: &SandboxSpec,
        sandbox: &(dyn Fn(SandboxId) -> NewSandbox + Sync),
    ) -> Result<Option<SandboxView>, OpError> {
        let pool = |state: &atoll_consensus::state::cluster::ClusterState| {
            state.warm_pool_for(organization_id, &asked.snapshot, &self.region)
        };
        let Some(pool_id) = self.cluster.read(pool) else { return Ok(None) };
        for _ in 0..CLAIM_ATTEMPTS_MAX {
            let began = Instant::now();
            let loads = self.peers.loads();
            let picked = self.claiming.pick(|taken| {
                let asking_node_id = self.peers.me();
                let request = PickRequest { pool_id, asked, asking_node_id, taken, random: rand::random() };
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
            let question = ClaimQuestion { sandbox_id, claim_id, trace: traces::current() };
            let mut granted = Box::pin(self.claims.until_granted(node_id, question));
            let mut answered = None;
            let decided = {
                let mut decided = Box::pin(self.group.propose(command));
                loop {
                    tokio::select! {
                        decided = &mut decided => break decided,
                        answer = &mut granted, if answered.is_none() => answered = Some(answer),
                    }
                }
            };
            let commit_us = began.elapsed().as_micros() as u64;
            match decided.map_err(unavailable)? {
                RegionOutcome::Applied => {}
                RegionOutcome::Rejected(
                    rejection @ (RegionRejection::NameTaken(_)
                    | RegionRejection::OverQuota { .. }
                    | RegionRejection::TooLarge { .. }
                    | RegionRejection::WrongRegion),
                ) => return Err(rejected(rejection)),
                RegionOutcome::Rejected(rejection) => {
                    info!(%sandbox_id, %node_id, %rejection, "warm sandbox not claimed, trying another");
                    continue;
                }
            }
            let answer = match answered {
                Some(answer) => answer,
                None => granted.await,
            };
            let took_us = began.elapsed().as_micros() as u64;
            return match answer {
                ClaimResponse::Granted => {
                    info!(%sandbox_id, %node_id, commit_us, took_us, "claimed");
                    let record = |state: &atoll_consensus::state::region::RegionState| {
                        state.sandboxes.get(&sandbox_id).map(|record| self.view(sandbox_id, record))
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

    /// Evicts members to free capacity for a new sandbox, and returns their node. Returns `None` if eviction
    /// would not help.
    pub(crate) async fn room_of_members(
        &self,
        needs: Needs,
        refused_by: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        let loads = self.peers.loads();
        let room = self.group.read(|region| make_room(region, &loads, needs, refused_by));
        let (node_id, members) = room?;
        self.retire(node_id, members).await;
        Some(node_id)
    }

    /// Evicts members so that an existing sandbox can run on its node. Returns `false` if eviction would not
    /// help.
    pub(crate) async fn room_of_members_for(&self, view: &SandboxView) -> bool {
        let record = &view.record;
        let has = NodeUsage::of(record.spec.resources, record.desired);
        let more = NodeUsage::of(record.spec.resources, Desired::Running).less(has);
        self.room_of_members_on(record.placement.node_id, more).await
    }

    /// Evicts members to free CPU and memory on one node. Returns `false` if eviction would not help.
    pub(crate) async fn room_of_members_on(&self, node_id: NodeId, more: NodeUsage) -> bool {
        let members = self.group.read(|region| make_room_on(region, node_id, more.cpu, more.memory_gib));
        let Some(members) = members else { return false };
        self.retire(node_id, members).await;
        true
    }

    /// Retires the members that are still unclaimed. If that frees too little capacity, `apply` rejects the
    /// next proposal.
    async fn retire(&self, node_id: NodeId, members: Vec<SandboxId>) {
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
