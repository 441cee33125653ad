//! Executes a regional operation in this node's region, by calling the handler method for it.

use atoll_api::access::Caller;
use atoll_ops::regional::{
    self as ask, AccessOp, AuditOp, DiskOp, ListOp, OutboxOp, RegionOp, SandboxOp, SettingsOp, UsageOp,
    VolumeOp,
};
use atoll_ops::{Ask, OpError, OpResponse};

use crate::region::RegionHandler;

impl RegionHandler {
    pub(crate) async fn perform(&self, caller: &Caller, op: RegionOp) -> Result<OpResponse, OpError> {
        match op {
            RegionOp::Sandbox(op) => self.perform_sandbox(caller, op).await,
            RegionOp::Settings(op) => self.perform_settings(caller, op).await,
            RegionOp::Access(op) => self.perform_access(caller, op).await,
            RegionOp::Disk(op) => self.perform_disk(caller, op).await,
            RegionOp::List(op) => self.perform_list(caller, op).await,
            RegionOp::Volume(op) => self.perform_volume(caller, op).await,
            RegionOp::Usage(op) => self.perform_usage(caller, op).await,
            RegionOp::Audit(op) => self.perform_audit(op).await,
            RegionOp::Outbox(op) => self.perform_outbox(caller, op).await,
        }
    }

    async fn perform_sandbox(&self, caller: &Caller, op: SandboxOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            SandboxOp::Create(ask::Create(create)) => {
                ask::Create::reply(Box::pin(self.create(caller, create)).await?)
            }
            SandboxOp::Get(ask::Get { sandbox }) => ask::Get::reply(self.seen(caller, &sandbox).await?),
            SandboxOp::Resize(resize) => ask::Resize::reply(self.resize(caller, resize).await?),
            SandboxOp::Recover(ask::Recover { sandbox, skip_start }) => {
                ask::Recover::reply(self.recover(caller, sandbox, skip_start).await?)
            }
            SandboxOp::Metrics(ask::Metrics { sandbox }) => {
                ask::Metrics::reply(self.metrics(caller, &sandbox).await?)
            }
            SandboxOp::Start(ask::Start { sandbox }) => ask::Start::reply(self.start(caller, sandbox).await?),
            SandboxOp::Stop(ask::Stop { sandbox, force: _ }) => {
                ask::Stop::reply(self.stop(caller, sandbox).await?)
            }
            SandboxOp::Delete(ask::Delete { sandbox }) => {
                ask::Delete::reply(self.delete(caller, sandbox).await?)
            }
            SandboxOp::Pause(ask::Pause { sandbox }) => ask::Pause::reply(self.pause(caller, sandbox).await?),
            SandboxOp::EntrypointLogs(ask::EntrypointLogs { sandbox }) => {
                ask::EntrypointLogs::reply(self.entrypoint_logs(caller, &sandbox).await?)
            }
            SandboxOp::Touch(ask::Touch { sandbox }) => ask::Touch::reply(self.touch(caller, sandbox).await?),
        })
    }

    async fn perform_settings(&self, caller: &Caller, op: SettingsOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            SettingsOp::SetTtl(ask::SetTtl { sandbox, minutes }) => {
                ask::SetTtl::reply(self.set_ttl(caller, sandbox, minutes).await?)
            }
            SettingsOp::SetEgress(set) => ask::SetEgress::reply(self.set_egress(caller, set).await?),
            SettingsOp::SetSecrets(set) => ask::SetSecrets::reply(self.set_secrets(caller, set).await?),
            SettingsOp::SetLabels(set) => ask::SetLabels::reply(self.set_labels(caller, set).await?),
            SettingsOp::SetPublic(set) => ask::SetPublic::reply(self.set_public(caller, set).await?),
            SettingsOp::SetPublicPort(set) => {
                ask::SetPublicPort::reply(self.set_public_port(caller, set).await?)
            }
            SettingsOp::SetIntervals(set) => ask::SetIntervals::reply(self.set_intervals(caller, set).await?),
        })
    }

    async fn perform_access(&self, caller: &Caller, op: AccessOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            AccessOp::PreviewToken(ask::PreviewToken { sandbox, port }) => {
                ask::PreviewToken::reply(self.preview_token(caller, &sandbox, port).await?)
            }
            AccessOp::SignPreview(ask::SignPreview { sandbox, port, expires_in_s }) => {
                ask::SignPreview::reply(self.sign_preview(caller, sandbox, port, expires_in_s).await?)
            }
            AccessOp::ExpirePreview(ask::ExpirePreview { sandbox, port, token }) => {
                ask::ExpirePreview::reply(self.expire_preview(caller, &sandbox, port, &token).await?)
            }
            AccessOp::ExpirePreviews(ask::ExpirePreviews { sandbox }) => {
                ask::ExpirePreviews::reply(self.expire_previews(caller, &sandbox).await?)
            }
            AccessOp::SigningKey(ask::SigningKey { sandbox }) => {
                ask::SigningKey::reply(self.signing_key(caller, &sandbox).await?)
            }
            AccessOp::GrantAccess(grant) => ask::GrantAccess::reply(self.grant_access(caller, grant).await?),
            AccessOp::RotateSigningKey(ask::RotateSigningKey { sandbox }) => {
                ask::RotateSigningKey::reply(self.rotate_signing_key(caller, &sandbox).await?)
            }
            AccessOp::IssueSsh(ask::IssueSsh { sandbox, expires_in_minutes }) => {
                ask::IssueSsh::reply(self.issue_ssh(caller, sandbox, expires_in_minutes).await?)
            }
            AccessOp::RevokeSsh(ask::RevokeSsh { sandbox, token }) => {
                ask::RevokeSsh::reply(self.revoke_ssh(caller, sandbox, token.as_deref()).await?)
            }
            AccessOp::ValidateSsh(ask::ValidateSsh { token }) => {
                ask::ValidateSsh::reply(self.validate_ssh(caller, &token).await?)
            }
        })
    }

    async fn perform_disk(&self, caller: &Caller, op: DiskOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            DiskOp::Snapshot(ask::Snapshot { sandbox, name, memory }) => {
                ask::Snapshot::reply(self.snapshot_of(caller, &sandbox, name, memory).await?)
            }
            DiskOp::Fork(fork) => ask::Fork::reply(self.fork(caller, fork).await?),
            DiskOp::Forks(ask::Forks { sandbox }) => ask::Forks::reply(self.forks(caller, &sandbox).await?),
            DiskOp::Ancestors(ask::Ancestors { sandbox }) => {
                ask::Ancestors::reply(self.ancestors(caller, &sandbox).await?)
            }
            DiskOp::Save(ask::Save { sandbox }) => ask::Save::reply(self.save(caller, &sandbox).await?),
            DiskOp::Archive(ask::Archive { sandbox }) => {
                ask::Archive::reply(self.archive(caller, &sandbox).await?)
            }
        })
    }

    async fn perform_list(&self, caller: &Caller, op: ListOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            ListOp::List(ask::List(list)) => ask::List::reply(self.list(caller, list).await?),
            ListOp::Order(ask::Order(list)) => ask::Order::reply(self.order(caller, &list).await?),
            ListOp::Listed(ask::Listed { list, sandbox_ids }) => {
                ask::Listed::reply(self.listed(caller, &list, &sandbox_ids).await?)
            }
            ListOp::KeptOrder(ask::KeptOrder { number }) => {
                ask::KeptOrder::reply(self.kept_order(caller, number))
            }
        })
    }

    async fn perform_volume(&self, caller: &Caller, op: VolumeOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            VolumeOp::CreateVolume(create) => {
                ask::CreateVolume::reply(self.create_volume(caller, create).await?)
            }
            VolumeOp::Volume(ask::Volume { volume }) => {
                ask::Volume::reply(self.volume(caller, &volume).await?)
            }
            VolumeOp::UsersOfBucket(ask::UsersOfBucket { bucket_id }) => {
                ask::UsersOfBucket::reply(self.users_of_bucket(caller, bucket_id).await?)
            }
            VolumeOp::CreateBucket(_) | VolumeOp::FindVolume(_) | VolumeOp::ListVolumes(_) => {
                return Err(OpError::Internal("this operation must run on the receiving node".into()));
            }
            VolumeOp::VolumesOfRegion(ask::VolumesOfRegion {}) => {
                ask::VolumesOfRegion::reply(self.volumes(caller).await?)
            }
            VolumeOp::DeleteVolume(ask::DeleteVolume { volume }) => {
                ask::DeleteVolume::reply(self.delete_volume(caller, &volume).await?)
            }
        })
    }

    async fn perform_usage(&self, caller: &Caller, op: UsageOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            UsageOp::Usage(ask::Usage { organization_id }) => {
                ask::Usage::reply(self.usage(caller, organization_id).await?)
            }
            UsageOp::UsageOfRegion(ask::UsageOfRegion { organization_id }) => {
                ask::UsageOfRegion::reply(self.usage(caller, organization_id).await?)
            }
            UsageOp::UseOfSandbox(wanted) => {
                ask::UseOfSandbox::reply(self.use_of_sandbox(caller, wanted).await?)
            }
            UsageOp::UseBySandbox(ask::UseBySandbox { organization_id, from_ms, until_ms })
            | UsageOp::UseBySandboxInRegion(ask::UseBySandboxInRegion {
                organization_id,
                from_ms,
                until_ms,
            }) => {
                let used = self.use_by_sandbox(caller, organization_id, from_ms, until_ms).await?;
                ask::UseBySandboxInRegion::reply(used)
            }
            UsageOp::SetQuota(set) => ask::SetQuota::reply(self.set_quota(caller, set).await?),
        })
    }

    async fn perform_audit(&self, op: AuditOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            AuditOp::Audit(ask::Audit(query)) | AuditOp::AuditOfNode(ask::AuditOfNode(query)) => {
                ask::AuditOfNode::reply(self.audit.search(query).await)
            }
        })
    }

    async fn perform_outbox(&self, caller: &Caller, op: OutboxOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            OutboxOp::WatchInRegion(ask::WatchInRegion { organization_id }) => {
                ask::WatchInRegion::reply(self.watch(caller, organization_id).await?)
            }
            OutboxOp::MessagesOfRegion(ask::MessagesOfRegion { organization_id, filter, limit }) => {
                ask::MessagesOfRegion::reply(self.messages(caller, organization_id, filter, limit).await?)
            }
            OutboxOp::ResendInRegion(resend) => {
                ask::ResendInRegion::reply(self.resend(caller, resend).await?)
            }
        })
    }
}
