//! Decides which region executes a regional operation, or gathers its result from all regions.

use std::mem;

use atoll_api::access::Caller;
use atoll_api::ids::{RegionName, RequestId};
use atoll_api::tokens::SshToken;
use atoll_ops::regional::{
    self as ops, AccessOp, AuditOp, DiskOp, EgressOp, ListOp, RegionOp, SandboxOp, SettingsOp, UsageOp,
    VolumeOp,
};
use atoll_ops::{OpError, OpResponse, SandboxReference, SshValidity, TypedOp};

use crate::organizations::default_region;
use crate::organizations::secrets::seal_header_rules;
use crate::plane::{ControlPlane, not_found};
use crate::requirements::confirm_rejection;
use crate::sandboxes::create::validate_isolation;
use crate::sandboxes::egress::prepare_policy;

impl ControlPlane {
    pub(crate) async fn route(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        mut op: RegionOp,
    ) -> Result<OpResponse, OpError> {
        let attachments = match &mut op {
            RegionOp::Sandbox(SandboxOp::Create(ops::Create(it))) => {
                Some((&mut it.header_rules, &mut it.secrets))
            }
            RegionOp::Settings(SettingsOp::SetSecrets(it)) => Some((&mut it.header_rules, &mut it.secrets)),
            _ => None,
        };
        if let Some((rules, attached)) = attachments.filter(|(rules, _)| !rules.is_empty()) {
            attached.header_rules =
                Box::pin(seal_header_rules(&self.cluster, &self.secrets, mem::take(rules))).await?;
        }
        match op {
            RegionOp::Sandbox(op) => Box::pin(self.route_sandbox(caller, request_id, op)).await,
            RegionOp::Settings(SettingsOp::UpdateEgressPolicy(op)) => {
                Box::pin(prepare_policy(&self.cluster, &self.secrets, &op.update.rules.new_rules())).await?;
                self.perform_for(op.sandbox.clone(), caller, request_id, op.into()).await
            }
            RegionOp::Settings(op) => {
                self.perform_for(op.sandbox().clone(), caller, request_id, op.into()).await
            }
            RegionOp::Service(op) => {
                self.perform_for_part(op.target().0.clone(), caller, request_id, op.into()).await
            }
            RegionOp::Egress(op) => Box::pin(self.route_egress(caller, request_id, op)).await,
            RegionOp::Access(op) => self.route_access(caller, request_id, op).await,
            RegionOp::Disk(op) => Box::pin(self.route_disk(caller, request_id, op)).await,
            RegionOp::List(op) => Box::pin(self.route_list(caller, request_id, op)).await,
            RegionOp::Volume(op) => Box::pin(self.route_volume(caller, request_id, op)).await,
            RegionOp::Usage(op) => Box::pin(self.route_usage(caller, request_id, op)).await,
            RegionOp::Audit(AuditOp::Audit(ops::Audit(query))) => {
                Box::pin(self.audit(caller, request_id, &query)).await.map(ops::Audit::reply)
            }
            RegionOp::Audit(AuditOp::AuditOfNode(_)) | RegionOp::Outbox(_) | RegionOp::Peer(_) => {
                self.perform_local(caller, op).await
            }
        }
    }

    async fn route_sandbox(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: SandboxOp,
    ) -> Result<OpResponse, OpError> {
        let sandbox = match &op {
            SandboxOp::Create(ops::Create(create)) => {
                // Checked before forwarding too, because the receiver's replica may lag behind a new requirement.
                confirm_rejection(&self.cluster, || validate_isolation(&self.cluster, caller, create))
                    .await?;
                if let Some(policy) = &create.egress.policy {
                    prepare_policy(&self.cluster, &self.secrets, &policy.rules).await?;
                }
                let create = Box::pin(self.with_buckets(caller, create.clone())).await?;
                let region = self.region_of(caller, request_id, &create).await?;
                let (mounts, create) = (create.volumes.clone(), ops::Create(create).into());
                let created =
                    Box::pin(self.perform_with_unique_name(&region, caller, request_id, create)).await;
                if matches!(created, Err(OpError::NotFound(_))) {
                    Box::pin(self.reject_remote_volumes(&region, caller, request_id, &mounts)).await?;
                }
                return created;
            }
            SandboxOp::Get(ops::Get { sandbox })
            | SandboxOp::GetTimeline(ops::GetTimeline { sandbox })
            | SandboxOp::GetTermination(ops::GetTermination { sandbox })
            | SandboxOp::Start(ops::Start { sandbox })
            | SandboxOp::Stop(ops::Stop { sandbox, .. })
            | SandboxOp::Delete(ops::Delete { sandbox })
            | SandboxOp::Pause(ops::Pause { sandbox })
            | SandboxOp::Resize(ops::Resize { sandbox, .. })
            | SandboxOp::Recover(ops::Recover { sandbox, .. })
            | SandboxOp::Touch(ops::Touch { sandbox })
            | SandboxOp::Metrics(ops::Metrics { sandbox })
            | SandboxOp::EntrypointLogs(ops::EntrypointLogs { sandbox }) => sandbox.clone(),
        };
        self.perform_for(sandbox, caller, request_id, op.into()).await
    }

    async fn route_egress(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: EgressOp,
    ) -> Result<OpResponse, OpError> {
        match op {
            EgressOp::SetEgressPolicy(set) => {
                prepare_policy(&self.cluster, &self.secrets, &set.policy.rules).await?;
                self.perform_for(set.sandbox.clone(), caller, request_id, set.into()).await
            }
            EgressOp::ReadEgressLog(read) => self.egress_log(caller, request_id, read).await,
        }
    }

    async fn route_access(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: AccessOp,
    ) -> Result<OpResponse, OpError> {
        let sandbox = match &op {
            AccessOp::ValidateSsh(ops::ValidateSsh { token }) => {
                let region =
                    token.parse::<SshToken>().ok().and_then(|token| self.region_by_ordinal(token.region()));
                return match region {
                    Some(region) => self.perform_in(&region, caller, request_id, op.into()).await,
                    None => Ok(ops::ValidateSsh::reply(SshValidity { sandbox_id: None })),
                };
            }
            AccessOp::ListSshTokens(ops::ListSshTokens { sandbox })
            | AccessOp::RevokeSshById(ops::RevokeSshById { sandbox, .. })
            | AccessOp::PreviewToken(ops::PreviewToken { sandbox, .. })
            | AccessOp::SignPreview(ops::SignPreview { sandbox, .. })
            | AccessOp::ExpirePreview(ops::ExpirePreview { sandbox, .. })
            | AccessOp::ExpirePreviews(ops::ExpirePreviews { sandbox })
            | AccessOp::SigningKey(ops::SigningKey { sandbox })
            | AccessOp::RotateSigningKey(ops::RotateSigningKey { sandbox })
            | AccessOp::GrantAccess(ops::GrantAccess { sandbox, .. })
            | AccessOp::IssueSsh(ops::IssueSsh { sandbox, .. })
            | AccessOp::RevokeSsh(ops::RevokeSsh { sandbox, .. }) => sandbox.clone(),
        };
        self.perform_for(sandbox, caller, request_id, op.into()).await
    }

    async fn route_disk(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: DiskOp,
    ) -> Result<OpResponse, OpError> {
        if let DiskOp::DeleteCheckpoint(_) | DiskOp::RollBack(_) | DiskOp::DiffCheckpoints(_) = op {
            return self.perform_for_part(op.sandbox().clone(), caller, request_id, op.into()).await;
        }
        if let DiskOp::Fork(fork) = &op
            && let Some(target) = &fork.target
            && *target != self.find_region(&fork.sandbox, caller, request_id).await?
        {
            return Box::pin(self.fork_into(target, caller, request_id, fork.clone())).await;
        }
        let creates_names = match &op {
            DiskOp::Fork(fork) => fork.name.is_some(),
            DiskOp::ForkMany(batch) => !batch.names.is_empty(),
            _ => false,
        };
        if !creates_names {
            return self.perform_for(op.sandbox().clone(), caller, request_id, op.into()).await;
        }
        let region = self.find_region(op.sandbox(), caller, request_id).await?;
        Box::pin(self.perform_with_unique_name(&region, caller, request_id, op.into())).await
    }

    /// Executes an operation on a checkpoint or service. Finds the sandbox first, because asking every region would
    /// report a missing checkpoint or service as a missing sandbox.
    async fn perform_for_part(
        &self,
        sandbox: SandboxReference,
        caller: &Caller,
        request_id: &RequestId,
        op: RegionOp,
    ) -> Result<OpResponse, OpError> {
        let region = self.find_region(&sandbox, caller, request_id).await?;
        Box::pin(self.perform_in(&region, caller, request_id, op)).await
    }

    /// Returns the region that has the sandbox.
    async fn find_region(
        &self,
        sandbox: &SandboxReference,
        caller: &Caller,
        request_id: &RequestId,
    ) -> Result<RegionName, OpError> {
        match sandbox {
            SandboxReference::Id(id) => self.region_by_ordinal(id.region()).ok_or_else(|| not_found(id)),
            SandboxReference::Name(_) => {
                let get = ops::Get { sandbox: sandbox.clone() }.into();
                Ok(ops::Get::read(Box::pin(self.perform_by_name(caller, request_id, get)).await?)?.region)
            }
        }
    }

    async fn route_list(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: ListOp,
    ) -> Result<OpResponse, OpError> {
        match op {
            ListOp::List(ops::List(list)) => self.list(caller, request_id, list).await.map(ops::List::reply),
            // Only nodes send these, and always about the receiver's region.
            ListOp::Order(_) | ListOp::Listed(_) | ListOp::KeptOrder(_) => {
                self.perform_local(caller, op.into()).await
            }
        }
    }

    async fn route_volume(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: VolumeOp,
    ) -> Result<OpResponse, OpError> {
        match &op {
            VolumeOp::CreateVolume(ops::CreateVolume { name, target, .. }) => {
                self.bucket_handler.require_name_available(caller, name).await?;
                let region =
                    target.clone().unwrap_or_else(|| default_region(&self.cluster, &self.home, caller));
                self.perform_in(&region, caller, request_id, op.into()).await
            }
            VolumeOp::CreateBucket(ops::CreateBucket(spec)) => {
                let created = Box::pin(self.create_bucket(caller, request_id, spec.clone())).await;
                created.map(ops::CreateBucket::reply)
            }
            VolumeOp::Volume(ops::Volume { volume }) => {
                self.perform_for(volume.clone(), caller, request_id, op.into()).await
            }
            VolumeOp::FindVolume(ops::FindVolume { volume }) => {
                Box::pin(self.find_volume(caller, request_id, volume)).await.map(ops::FindVolume::reply)
            }
            VolumeOp::ListVolumes(_) => {
                Box::pin(self.list_any_volumes(caller, request_id)).await.map(ops::ListVolumes::reply)
            }
            VolumeOp::DeleteVolume(ops::DeleteVolume { volume }) => {
                let deleted = Box::pin(self.delete_any_volume(caller, request_id, volume)).await;
                deleted.map(ops::DeleteVolume::reply)
            }
            VolumeOp::VolumesOfRegion(_) | VolumeOp::UsersOfBucket(_) => {
                self.perform_local(caller, op.into()).await
            }
        }
    }

    async fn route_usage(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: UsageOp,
    ) -> Result<OpResponse, OpError> {
        match op {
            UsageOp::Usage(ops::Usage { organization_id }) => {
                self.usage(caller, request_id, organization_id).await.map(ops::Usage::reply)
            }
            UsageOp::UseOfSandbox(query) => self.sandbox_usage(caller, request_id, query).await,
            UsageOp::UseBySandbox(query) => {
                self.usage_by_sandbox(caller, request_id, query).await.map(ops::UseBySandbox::reply)
            }
            UsageOp::SetQuota(set) => self.set_quota(caller, request_id, set).await.map(ops::SetQuota::reply),
            UsageOp::UsageOfRegion(_) | UsageOp::UseBySandboxInRegion(_) => {
                self.perform_local(caller, op.into()).await
            }
        }
    }

    /// Executes an operation in the region that has the sandbox or volume.
    pub(crate) async fn perform_for(
        &self,
        sandbox: SandboxReference,
        caller: &Caller,
        request_id: &RequestId,
        op: RegionOp,
    ) -> Result<OpResponse, OpError> {
        match sandbox {
            SandboxReference::Id(id) => {
                let region = self.region_by_ordinal(id.region()).ok_or_else(|| not_found(&id))?;
                self.perform_in(&region, caller, request_id, op).await
            }
            SandboxReference::Name(_) => self.perform_by_name(caller, request_id, op).await,
        }
    }
}
