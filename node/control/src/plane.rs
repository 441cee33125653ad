//! Routes each operation to the region that must carry it out.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::access::Caller;
use atoll_api::ids::{RegionName, RegionOrdinal, RequestId};
use atoll_api::tokens::SshToken;
use atoll_api::trace::SPANS;
use atoll_cluster::routing::forward::Forwarder;
use atoll_consensus::group::ClusterGroup;
use atoll_ops::sandboxes::{self as ask, SandboxOp};
use atoll_ops::*;
use futures_util::future::join_all;
use tokio_util::task::TaskTracker;
use tracing::{Instrument, info_span};

use crate::catalogue::CatalogueHandler;
use crate::cluster::ClusterHandler;
use crate::organizations::default_region;
use crate::organizations::members::MemberHandler;
use crate::region::RegionHandler;
use crate::requirements::not_suspended;
use crate::sandboxes::create::isolation_of;
use crate::volumes::buckets::BucketHandler;
use crate::webhooks::endpoints::WebhookHandler;

pub struct ControlPlane {
    pub home: RegionName,
    pub names_per_region: bool,
    pub cluster: ClusterGroup,
    pub cluster_handler: ClusterHandler,
    pub catalogue_handler: CatalogueHandler,
    pub member_handler: MemberHandler,
    pub webhook_handler: WebhookHandler,
    pub bucket_handler: BucketHandler,
    pub region_handler: RegionHandler,
    pub forwarder: Arc<Forwarder>,
    pub tasks: TaskTracker,
}

#[async_trait]
impl Control for ControlPlane {
    async fn perform(&self, caller: &Caller, request_id: &RequestId, op: Op) -> Result<OpResponse, OpError> {
        let span = info_span!(target: SPANS, "verb", "otel.name" = op.name());
        in_time(async {
            match op {
                Op::Sandbox(op) => self.route(caller, request_id, op).await,
                Op::Catalogue(op) => self.catalogue_handler.perform(caller, op).await,
                Op::Cluster(op) => self.cluster_handler.perform(caller, op).await,
                Op::Member(op) => self.member_handler.perform(caller, op).await,
                Op::Webhook(op) => self.webhooks(caller, request_id, op).await,
            }
        })
        .instrument(span)
        .await
    }
}

async fn in_time(answer: impl Future<Output = Result<OpResponse, OpError>>) -> Result<OpResponse, OpError> {
    let deadline = Duration::from_millis(OP_DEADLINE_MS);
    let late = |_| Err(OpError::TimedOut(format!("no answer within {} s", deadline.as_secs())));
    tokio::time::timeout(deadline, answer).await.unwrap_or_else(late)
}

impl ControlPlane {
    /// Carries out a verb that a node of another region has forwarded. Never forwards it again.
    pub async fn perform_forwarded(&self, caller: &Caller, op: SandboxOp) -> Result<OpResponse, OpError> {
        in_time(self.region_handler.perform(caller, op)).await
    }

    /// Sends a verb to the region that has the sandbox.
    pub(crate) async fn route(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: SandboxOp,
    ) -> Result<OpResponse, OpError> {
        let runs_more = matches!(
            op,
            SandboxOp::Create(_)
                | SandboxOp::Start(_)
                | SandboxOp::Fork(_)
                | SandboxOp::Recover(_)
                | SandboxOp::CreateVolume(_)
        );
        if runs_more {
            not_suspended(&self.cluster, caller)?;
        }
        let sandbox = match &op {
            SandboxOp::Create(ask::Create(create)) => {
                // Before a node elsewhere is asked, which may be of an earlier release.
                isolation_of(&self.cluster, caller, create)?;
                let create = Box::pin(self.with_buckets(caller, create.clone())).await?;
                let region = self.region_of(caller, request_id, &create).await?;
                let create = ask::Create(create).into();
                return Box::pin(self.perform_naming(&region, caller, request_id, create)).await;
            }
            SandboxOp::Fork(ask::Fork { sandbox, name: Some(_), .. }) => {
                let region = match sandbox {
                    SandboxReference::Id(id) => {
                        self.region_by_ordinal(id.region()).ok_or_else(|| not_found(id))?
                    }
                    SandboxReference::Name(_) => {
                        let get = ask::Get { sandbox: sandbox.clone() }.into();
                        ask::Get::read(Box::pin(self.perform_by_name(caller, request_id, get)).await?)?.region
                    }
                };
                return Box::pin(self.perform_naming(&region, caller, request_id, op)).await;
            }
            SandboxOp::List(ask::List(list)) => {
                return self.list(caller, request_id, list.clone()).await.map(ask::List::reply);
            }
            SandboxOp::ListVolumes(ask::ListVolumes {}) => {
                return Box::pin(self.list_any_volumes(caller, request_id))
                    .await
                    .map(ask::ListVolumes::reply);
            }
            SandboxOp::FindVolume(ask::FindVolume { volume }) => {
                let found = Box::pin(self.find_volume(caller, request_id, volume)).await;
                return found.map(ask::FindVolume::reply);
            }
            SandboxOp::CreateBucket(ask::CreateBucket(spec)) => {
                let made = Box::pin(self.create_bucket(caller, request_id, spec.clone())).await;
                return made.map(ask::CreateBucket::reply);
            }
            SandboxOp::DeleteVolume(ask::DeleteVolume { volume }) => {
                let deleted = Box::pin(self.delete_any_volume(caller, request_id, volume)).await;
                return deleted.map(ask::DeleteVolume::reply);
            }
            SandboxOp::CreateVolume(ask::CreateVolume { name, .. }) => {
                self.bucket_handler.not_taken(caller, name)?;
                let region = default_region(&self.cluster, &self.home, caller);
                return self.perform_in(&region, caller, request_id, op).await;
            }
            SandboxOp::Audit(ask::Audit(query)) => {
                return self.audit(caller, request_id, query).await.map(ask::Audit::reply);
            }
            SandboxOp::VolumesOfRegion(_)
            | SandboxOp::UsersOfBucket(_)
            | SandboxOp::UsageOfRegion(_)
            | SandboxOp::UseBySandboxInRegion(_)
            | SandboxOp::AuditOfNode(_)
            | SandboxOp::WatchInRegion(_)
            | SandboxOp::MessagesOfRegion(_)
            | SandboxOp::ResendInRegion(_) => {
                return self.region_handler.perform(caller, op).await;
            }
            SandboxOp::Usage(ask::Usage { organization_id }) => {
                return self.usage(caller, request_id, *organization_id).await.map(ask::Usage::reply);
            }
            SandboxOp::UseOfSandbox(wanted) => {
                return self.use_of_sandbox(caller, request_id, wanted.clone()).await;
            }
            SandboxOp::UseBySandbox(wanted) => {
                let used = self.use_by_sandbox(caller, request_id, wanted.clone()).await;
                return used.map(ask::UseBySandbox::reply);
            }
            SandboxOp::SetQuota(set) => {
                return self.set_quota(caller, request_id, set.clone()).await.map(ask::SetQuota::reply);
            }
            SandboxOp::ValidateSsh(ask::ValidateSsh { token }) => {
                let region =
                    token.parse::<SshToken>().ok().and_then(|token| self.region_by_ordinal(token.region()));
                return match region {
                    Some(region) => self.perform_in(&region, caller, request_id, op).await,
                    None => Ok(ask::ValidateSsh::reply(SshValidity { sandbox_id: None })),
                };
            }
            // Sent only by nodes, and always about the receiver's region.
            SandboxOp::Order(_) | SandboxOp::Listed(_) | SandboxOp::KeptOrder(_) => {
                return self.region_handler.perform(caller, op).await;
            }
            SandboxOp::Get(ask::Get { sandbox })
            | SandboxOp::Start(ask::Start { sandbox })
            | SandboxOp::Stop(ask::Stop { sandbox, .. })
            | SandboxOp::Delete(ask::Delete { sandbox })
            | SandboxOp::Pause(ask::Pause { sandbox })
            | SandboxOp::SetEgress(ask::SetEgress { sandbox, .. })
            | SandboxOp::SetSecrets(ask::SetSecrets { sandbox, .. })
            | SandboxOp::SetLabels(ask::SetLabels { sandbox, .. })
            | SandboxOp::SetPublic(ask::SetPublic { sandbox, .. })
            | SandboxOp::SetPublicPort(ask::SetPublicPort { sandbox, .. })
            | SandboxOp::GrantAccess(ask::GrantAccess { sandbox, .. })
            | SandboxOp::SetIntervals(ask::SetIntervals { sandbox, .. })
            | SandboxOp::PreviewToken(ask::PreviewToken { sandbox, .. })
            | SandboxOp::SignPreview(ask::SignPreview { sandbox, .. })
            | SandboxOp::ExpirePreview(ask::ExpirePreview { sandbox, .. })
            | SandboxOp::ExpirePreviews(ask::ExpirePreviews { sandbox })
            | SandboxOp::EntrypointLogs(ask::EntrypointLogs { sandbox })
            | SandboxOp::SigningKey(ask::SigningKey { sandbox })
            | SandboxOp::RotateSigningKey(ask::RotateSigningKey { sandbox })
            | SandboxOp::IssueSsh(ask::IssueSsh { sandbox, .. })
            | SandboxOp::RevokeSsh(ask::RevokeSsh { sandbox, .. })
            | SandboxOp::Snapshot(ask::Snapshot { sandbox, .. })
            | SandboxOp::Fork(ask::Fork { sandbox, .. })
            | SandboxOp::Forks(ask::Forks { sandbox })
            | SandboxOp::Ancestors(ask::Ancestors { sandbox })
            | SandboxOp::Save(ask::Save { sandbox })
            | SandboxOp::Archive(ask::Archive { sandbox })
            | SandboxOp::Resize(ask::Resize { sandbox, .. })
            | SandboxOp::Recover(ask::Recover { sandbox, .. })
            | SandboxOp::SetTtl(ask::SetTtl { sandbox, .. })
            | SandboxOp::Metrics(ask::Metrics { sandbox })
            | SandboxOp::Volume(ask::Volume { volume: sandbox })
            | SandboxOp::Touch(ask::Touch { sandbox }) => sandbox.clone(),
        };
        match sandbox {
            SandboxReference::Id(id) => {
                let region = self.region_by_ordinal(id.region()).ok_or_else(|| not_found(&id))?;
                self.perform_in(&region, caller, request_id, op).await
            }
            SandboxReference::Name(_) => self.perform_by_name(caller, request_id, op).await,
        }
    }

    pub(crate) async fn perform_in(
        &self,
        region: &RegionName,
        caller: &Caller,
        request_id: &RequestId,
        op: SandboxOp,
    ) -> Result<OpResponse, OpError> {
        if *region == self.home {
            self.region_handler.perform(caller, op).await
        } else {
            self.forwarder.forward(region, caller, request_id, op).await
        }
    }

    /// A name does not contain its region, so this region is asked first, then all others at once.
    pub(crate) async fn perform_by_name(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: SandboxOp,
    ) -> Result<OpResponse, OpError> {
        let not_here = match self.region_handler.perform(caller, op.clone()).await {
            Err(error @ OpError::NotFound(_)) => error,
            answer => return answer,
        };
        let others = self.other_regions();
        let asked =
            others.iter().map(|region| self.forwarder.forward(region, caller, request_id, op.clone()));
        let mut unreachable = None;
        for answer in join_all(asked).await {
            match answer {
                Err(OpError::NotFound(_)) => {}
                Err(error @ OpError::Unavailable { .. }) => unreachable = Some(error),
                answer => return answer,
            }
        }
        // Report "not found" only if every region has answered.
        Err(unreachable.unwrap_or(not_here))
    }

    pub(crate) fn other_regions(&self) -> Vec<RegionName> {
        self.cluster
            .read(|state| state.regions.keys().filter(|region| **region != self.home).cloned().collect())
    }

    pub(crate) fn region_by_ordinal(&self, ordinal: RegionOrdinal) -> Option<RegionName> {
        self.cluster.read(|state| state.region_by_ordinal(ordinal).map(|(name, _)| name.clone()))
    }
}

pub fn not_found(reference: &dyn std::fmt::Display) -> OpError {
    OpError::NotFound(format!("Sandbox {reference} not found"))
}
