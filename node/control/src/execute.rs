//! Executes a regional operation in this node's region, by calling the handler method for it.

use atoll_api::access::Caller;
use atoll_ops::regional::{
    self as ops, AccessOp, AuditOp, DiskOp, EgressOp, ListOp, OutboxOp, RegionOp, SandboxOp, SettingsOp,
    UsageOp, VolumeOp,
};
use atoll_ops::{OpError, OpResponse, TypedOp};

use crate::region::RegionHandler;

impl RegionHandler {
    pub(crate) async fn perform(&self, caller: &Caller, op: RegionOp) -> Result<OpResponse, OpError> {
        match op {
            RegionOp::Sandbox(op) => self.perform_sandbox(caller, op).await,
            RegionOp::Settings(op) => self.perform_settings(caller, op).await,
            RegionOp::Service(op) => self.perform_service(caller, op).await,
            RegionOp::Egress(op) => self.perform_egress(caller, op).await,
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
            SandboxOp::Create(ops::Create(create)) => {
                ops::Create::reply(Box::pin(self.create(caller, create)).await?)
            }
            SandboxOp::Get(ops::Get { sandbox }) => {
                let found = self.find_including_timed_out(caller, &sandbox).await;
                ops::Get::reply(found.map_err(|error| self.explain_deletion(caller, &sandbox, error))?)
            }
            SandboxOp::GetTermination(ops::GetTermination { sandbox }) => {
                ops::GetTermination::reply(self.termination(caller, &sandbox).await?)
            }
            SandboxOp::Resize(resize) => ops::Resize::reply(self.resize(caller, resize).await?),
            SandboxOp::Recover(ops::Recover { sandbox, skip_start }) => {
                ops::Recover::reply(self.recover(caller, sandbox, skip_start).await?)
            }
            SandboxOp::Metrics(ops::Metrics { sandbox }) => {
                ops::Metrics::reply(self.metrics(caller, &sandbox).await?)
            }
            SandboxOp::Start(ops::Start { sandbox }) => ops::Start::reply(self.start(caller, sandbox).await?),
            SandboxOp::Stop(ops::Stop { sandbox, force: _ }) => {
                ops::Stop::reply(self.stop(caller, sandbox).await?)
            }
            SandboxOp::Delete(ops::Delete { sandbox }) => {
                ops::Delete::reply(self.delete(caller, sandbox).await?)
            }
            SandboxOp::Pause(ops::Pause { sandbox }) => ops::Pause::reply(self.pause(caller, sandbox).await?),
            SandboxOp::EntrypointLogs(ops::EntrypointLogs { sandbox }) => {
                ops::EntrypointLogs::reply(self.entrypoint_logs(caller, &sandbox).await?)
            }
            SandboxOp::Touch(ops::Touch { sandbox }) => ops::Touch::reply(self.touch(caller, sandbox).await?),
        })
    }

    async fn perform_settings(&self, caller: &Caller, op: SettingsOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            SettingsOp::SetTimeout(set) => ops::SetTimeout::reply(self.set_timeout(caller, set).await?),
            SettingsOp::SetTtl(ops::SetTtl { sandbox, minutes }) => {
                ops::SetTtl::reply(self.set_ttl(caller, sandbox, minutes).await?)
            }
            SettingsOp::SetEgress(set) => ops::SetEgress::reply(self.set_egress(caller, set).await?),
            SettingsOp::SetSecrets(set) => ops::SetSecrets::reply(self.set_secrets(caller, set).await?),
            SettingsOp::SetLabels(set) => ops::SetLabels::reply(self.set_labels(caller, set).await?),
            SettingsOp::SetPublic(set) => ops::SetPublic::reply(self.set_public(caller, set).await?),
            SettingsOp::SetPublicPort(set) => {
                ops::SetPublicPort::reply(self.set_public_port(caller, set).await?)
            }
            SettingsOp::SetIntervals(set) => ops::SetIntervals::reply(self.set_intervals(caller, set).await?),
        })
    }

    async fn perform_egress(&self, caller: &Caller, op: EgressOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            EgressOp::SetEgressPolicy(set) => {
                ops::SetEgressPolicy::reply(self.set_egress_policy(caller, set).await?)
            }
            EgressOp::ReadEgressLog(read) => {
                ops::ReadEgressLog::reply(self.local_egress_log(caller, read).await?)
            }
        })
    }

    async fn perform_access(&self, caller: &Caller, op: AccessOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            AccessOp::PreviewToken(ops::PreviewToken { sandbox, port }) => {
                ops::PreviewToken::reply(self.preview_token(caller, &sandbox, port).await?)
            }
            AccessOp::SignPreview(ops::SignPreview { sandbox, port, expires_in_s }) => {
                ops::SignPreview::reply(self.sign_preview(caller, sandbox, port, expires_in_s).await?)
            }
            AccessOp::ExpirePreview(ops::ExpirePreview { sandbox, port, token }) => {
                ops::ExpirePreview::reply(self.expire_preview(caller, &sandbox, port, &token).await?)
            }
            AccessOp::ExpirePreviews(ops::ExpirePreviews { sandbox }) => {
                ops::ExpirePreviews::reply(self.expire_previews(caller, &sandbox).await?)
            }
            AccessOp::SigningKey(ops::SigningKey { sandbox }) => {
                ops::SigningKey::reply(self.signing_key(caller, &sandbox).await?)
            }
            AccessOp::GrantAccess(grant) => ops::GrantAccess::reply(self.grant_access(caller, grant).await?),
            AccessOp::RotateSigningKey(ops::RotateSigningKey { sandbox }) => {
                ops::RotateSigningKey::reply(self.rotate_signing_key(caller, &sandbox).await?)
            }
            AccessOp::IssueSsh(ops::IssueSsh { sandbox, expires_in_minutes }) => {
                ops::IssueSsh::reply(self.issue_ssh(caller, sandbox, expires_in_minutes).await?)
            }
            AccessOp::RevokeSsh(ops::RevokeSsh { sandbox, token }) => {
                ops::RevokeSsh::reply(self.revoke_ssh(caller, sandbox, token.as_deref()).await?)
            }
            AccessOp::ValidateSsh(ops::ValidateSsh { token }) => {
                ops::ValidateSsh::reply(self.validate_ssh(caller, &token).await?)
            }
        })
    }

    async fn perform_disk(&self, caller: &Caller, op: DiskOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            DiskOp::Snapshot(ops::Snapshot { sandbox, name, memory }) => {
                ops::Snapshot::reply(self.take_snapshot(caller, &sandbox, name, memory).await?)
            }
            DiskOp::Fork(fork) => ops::Fork::reply(self.fork(caller, fork).await?),
            DiskOp::ForkMany(op) => ops::ForkMany::reply(Box::pin(self.fork_many(caller, op)).await?),
            DiskOp::CreateCheckpoint(op) => {
                ops::CreateCheckpoint::reply(Box::pin(self.create_checkpoint(caller, op)).await?)
            }
            DiskOp::DeleteCheckpoint(op) => {
                ops::DeleteCheckpoint::reply(Box::pin(self.delete_checkpoint(caller, op)).await?)
            }
            DiskOp::RestoreCheckpoint(op) => {
                ops::RestoreCheckpoint::reply(Box::pin(self.restore_checkpoint(caller, op)).await?)
            }
            DiskOp::DiffCheckpoints(op) => {
                ops::DiffCheckpoints::reply(Box::pin(self.diff_checkpoints(caller, op)).await?)
            }
            DiskOp::Forks(ops::Forks { sandbox }) => ops::Forks::reply(self.forks(caller, &sandbox).await?),
            DiskOp::Ancestors(ops::Ancestors { sandbox }) => {
                ops::Ancestors::reply(self.ancestors(caller, &sandbox).await?)
            }
            DiskOp::Save(ops::Save { sandbox }) => ops::Save::reply(self.save(caller, &sandbox).await?),
            DiskOp::Archive(ops::Archive { sandbox }) => {
                ops::Archive::reply(self.archive(caller, &sandbox).await?)
            }
        })
    }

    async fn perform_list(&self, caller: &Caller, op: ListOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            ListOp::List(ops::List(list)) => ops::List::reply(self.list(caller, list).await?),
            ListOp::Order(ops::Order(list)) => ops::Order::reply(self.sort_keys(caller, &list).await?),
            ListOp::Listed(ops::Listed { list, sandbox_ids }) => {
                ops::Listed::reply(self.fetch_matching(caller, &list, &sandbox_ids).await?)
            }
            ListOp::KeptOrder(ops::KeptOrder { number }) => {
                ops::KeptOrder::reply(self.cached_order(caller, number))
            }
        })
    }

    async fn perform_volume(&self, caller: &Caller, op: VolumeOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            VolumeOp::CreateVolume(create) => {
                ops::CreateVolume::reply(self.create_volume(caller, create).await?)
            }
            VolumeOp::Volume(ops::Volume { volume }) => {
                ops::Volume::reply(self.volume(caller, &volume).await?)
            }
            VolumeOp::UsersOfBucket(ops::UsersOfBucket { bucket_id }) => {
                ops::UsersOfBucket::reply(self.users_of_bucket(caller, bucket_id).await?)
            }
            VolumeOp::CreateBucket(_) | VolumeOp::FindVolume(_) | VolumeOp::ListVolumes(_) => {
                return Err(OpError::Internal("this operation must run on the receiving node".into()));
            }
            VolumeOp::VolumesOfRegion(ops::VolumesOfRegion {}) => {
                ops::VolumesOfRegion::reply(self.volumes(caller).await?)
            }
            VolumeOp::DeleteVolume(ops::DeleteVolume { volume }) => {
                ops::DeleteVolume::reply(self.delete_volume(caller, &volume).await?)
            }
        })
    }

    async fn perform_usage(&self, caller: &Caller, op: UsageOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            UsageOp::Usage(ops::Usage { organization_id }) => {
                ops::Usage::reply(self.usage(caller, organization_id).await?)
            }
            UsageOp::UsageOfRegion(ops::UsageOfRegion { organization_id }) => {
                ops::UsageOfRegion::reply(self.usage(caller, organization_id).await?)
            }
            UsageOp::UseOfSandbox(query) => {
                ops::UseOfSandbox::reply(self.sandbox_usage(caller, query).await?)
            }
            UsageOp::UseBySandbox(ops::UseBySandbox { organization_id, from_ms, until_ms })
            | UsageOp::UseBySandboxInRegion(ops::UseBySandboxInRegion {
                organization_id,
                from_ms,
                until_ms,
            }) => {
                let used = self.usage_by_sandbox(caller, organization_id, from_ms, until_ms).await?;
                ops::UseBySandboxInRegion::reply(used)
            }
            UsageOp::SetQuota(set) => ops::SetQuota::reply(self.set_quota(caller, set).await?),
        })
    }

    async fn perform_audit(&self, op: AuditOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            AuditOp::Audit(ops::Audit(query)) | AuditOp::AuditOfNode(ops::AuditOfNode(query)) => {
                ops::AuditOfNode::reply(self.audit.search(query).await)
            }
        })
    }

    async fn perform_outbox(&self, caller: &Caller, op: OutboxOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            OutboxOp::WatchInRegion(ops::WatchInRegion { organization_id }) => {
                ops::WatchInRegion::reply(self.watch(caller, organization_id).await?)
            }
            OutboxOp::MessagesOfRegion(ops::MessagesOfRegion { organization_id, filter, limit }) => {
                ops::MessagesOfRegion::reply(self.messages(caller, organization_id, filter, limit).await?)
            }
            OutboxOp::ResendInRegion(resend) => {
                ops::ResendInRegion::reply(self.resend(caller, resend).await?)
            }
        })
    }
}
