//! Executes a regional operation in this node's region, by calling the handler for its subject.

use atoll_api::access::Caller;
use atoll_ops::regional::{self as ops, AuditOp, DiskOp, PeerOp, RegionOp, SandboxOp, VolumeOp};
use atoll_ops::{OpError, OpResponse, TypedOp};

use crate::plane::ControlPlane;
use crate::region::RegionHandler;

impl ControlPlane {
    pub(crate) async fn perform_local(&self, caller: &Caller, op: RegionOp) -> Result<OpResponse, OpError> {
        // Unboxed, the largest handler would add tens of kilobytes to the future of every request, and each layer
        // around it would copy them.
        match op {
            RegionOp::Sandbox(op) => Box::pin(self.region_handler.perform_sandbox(caller, op)).await,
            RegionOp::Disk(op) => Box::pin(self.region_handler.perform_disk(caller, op)).await,
            RegionOp::Peer(op) => Box::pin(self.region_handler.perform_peer(caller, op)).await,
            RegionOp::Volume(op) => Box::pin(self.perform_volume(caller, op)).await,
            RegionOp::Settings(op) => Box::pin(self.settings_handler.perform(caller, op)).await,
            RegionOp::Service(op) => Box::pin(self.service_handler.perform(caller, op)).await,
            RegionOp::Egress(op) => Box::pin(self.egress_handler.perform(caller, op)).await,
            RegionOp::Access(op) => Box::pin(self.access_handler.perform(caller, op)).await,
            RegionOp::List(op) => Box::pin(self.list_handler.perform(caller, op)).await,
            RegionOp::Usage(op) => Box::pin(self.usage_handler.perform(caller, op)).await,
            RegionOp::Outbox(op) => Box::pin(self.outbox_handler.perform(caller, op)).await,
            RegionOp::Audit(
                AuditOp::Audit(ops::Audit(query)) | AuditOp::AuditOfNode(ops::AuditOfNode(query)),
            ) => Ok(ops::AuditOfNode::reply(Box::pin(self.audit.search(query)).await)),
        }
    }

    async fn perform_volume(&self, caller: &Caller, op: VolumeOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            VolumeOp::CreateVolume(create) => {
                ops::CreateVolume::reply(self.region_handler.create_volume(caller, create).await?)
            }
            VolumeOp::Volume(ops::Volume { volume }) => {
                ops::Volume::reply(self.region_handler.volume(caller, &volume).await?)
            }
            VolumeOp::UsersOfBucket(ops::UsersOfBucket { bucket_id }) => {
                ops::UsersOfBucket::reply(self.bucket_handler.users_of_bucket(caller, bucket_id).await?)
            }
            VolumeOp::CreateBucket(_) | VolumeOp::FindVolume(_) | VolumeOp::ListVolumes(_) => {
                return Err(OpError::Internal("this operation must run on the receiving node".into()));
            }
            VolumeOp::VolumesOfRegion(ops::VolumesOfRegion {}) => {
                ops::VolumesOfRegion::reply(self.region_handler.volumes(caller).await?)
            }
            VolumeOp::DeleteVolume(ops::DeleteVolume { volume }) => {
                ops::DeleteVolume::reply(self.region_handler.delete_volume(caller, &volume).await?)
            }
        })
    }
}

impl RegionHandler {
    async fn perform_sandbox(&self, caller: &Caller, op: SandboxOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            SandboxOp::Create(ops::Create(create)) => {
                let created = Box::pin(self.create(caller, create)).await?;
                ops::Create::reply(self.with_volume_warnings(created))
            }
            SandboxOp::Get(ops::Get { sandbox }) => {
                let found = self.find_including_timed_out(caller, &sandbox).await;
                ops::Get::reply(found.map_err(|error| self.explain_deletion(caller, &sandbox, error))?)
            }
            SandboxOp::GetTermination(ops::GetTermination { sandbox }) => {
                ops::GetTermination::reply(self.termination(caller, &sandbox).await?)
            }
            SandboxOp::GetTimeline(ops::GetTimeline { sandbox }) => {
                ops::GetTimeline::reply(Box::pin(self.timeline(caller, &sandbox)).await?)
            }
            SandboxOp::Resize(resize) => ops::Resize::reply(self.resize(caller, resize).await?),
            SandboxOp::Recover(op) => ops::Recover::reply(self.recover(caller, op).await?),
            SandboxOp::Metrics(ops::Metrics { sandbox }) => {
                ops::Metrics::reply(self.daemons.metrics(caller, &sandbox).await?)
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
                ops::EntrypointLogs::reply(self.daemons.entrypoint_logs(caller, &sandbox).await?)
            }
            SandboxOp::Touch(ops::Touch { sandbox }) => {
                ops::Touch::reply(self.daemons.touch(caller, sandbox).await?)
            }
        })
    }

    async fn perform_peer(&self, caller: &Caller, op: PeerOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            PeerOp::ReserveNames(op) => ops::ReserveNames::reply(self.reserve_names(caller, op).await?),
            PeerOp::FindNames(op) => ops::FindNames::reply(self.find_names(caller, &op.names).await?),
            PeerOp::ExportFork(op) => ops::ExportFork::reply(self.export_fork(caller, &op.sandbox).await?),
            PeerOp::ImportFork(op) => ops::ImportFork::reply(self.import_fork(caller, op).await?),
        })
    }

    async fn perform_disk(&self, caller: &Caller, op: DiskOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            DiskOp::Snapshot(op) => ops::Snapshot::reply(self.take_snapshot(caller, op).await?),
            DiskOp::Fork(fork) => ops::Fork::reply(self.with_volume_warnings(self.fork(caller, fork).await?)),
            DiskOp::ForkMany(op) => {
                let forks = Box::pin(self.fork_many(caller, op)).await?.into_iter();
                ops::ForkMany::reply(
                    forks.map(|fork| fork.map(|view| self.with_volume_warnings(view))).collect(),
                )
            }
            DiskOp::CreateCheckpoint(op) => {
                ops::CreateCheckpoint::reply(Box::pin(self.create_checkpoint(caller, op)).await?)
            }
            DiskOp::DeleteCheckpoint(op) => {
                ops::DeleteCheckpoint::reply(Box::pin(self.delete_checkpoint(caller, op)).await?)
            }
            DiskOp::RollBack(op) => ops::RollBack::reply(Box::pin(self.roll_back(caller, op)).await?),
            DiskOp::DiffCheckpoints(op) => {
                ops::DiffCheckpoints::reply(Box::pin(self.diff_checkpoints(caller, op)).await?)
            }
            DiskOp::Forks(ops::Forks { sandbox }) => ops::Forks::reply(self.forks(caller, &sandbox).await?),
            DiskOp::Ancestors(ops::Ancestors { sandbox }) => {
                ops::Ancestors::reply(self.ancestors(caller, &sandbox).await?)
            }
            DiskOp::TakeRestorePoint(ops::TakeRestorePoint { sandbox }) => {
                ops::TakeRestorePoint::reply(self.take_restore_point(caller, &sandbox).await?)
            }
            DiskOp::Archive(ops::Archive { sandbox }) => {
                ops::Archive::reply(self.archive(caller, &sandbox).await?)
            }
        })
    }
}
