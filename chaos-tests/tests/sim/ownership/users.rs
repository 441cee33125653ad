//! Users who write to sandboxes and volumes, save them, and move them. Their requests wait as the control plane's do,
//! by the production functions of the durability rule.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_api::ids::{CheckpointId, Generation, NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_consensus::RegionGroup;
use atoll_consensus::state::region::{
    HistoryCommand, MemoryPolicy, PendingSave, RegionCommand, RegionOutcome, RestorePointState,
    SandboxRecord, SaveNeed, SaveProgress,
};
use atoll_mesh::sim::SimNetwork;
use atoll_mesh::stream::{StreamHeader, call};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::InjectedBug;
use super::machine::{Machine, REQUEST_TIMEOUT};
use super::observer::Observer;
use crate::clients::Endpoints;

const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);
const THINK_MS_MAX: u64 = 3_000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Stop,
    Pause,
    Backup,
    Checkpoint,
    Move,
}

pub const OPERATIONS: usize = 5;

impl Operation {
    const ALL: [Operation; OPERATIONS] =
        [Operation::Stop, Operation::Pause, Operation::Backup, Operation::Checkpoint, Operation::Move];
}

/// The only user of one sandbox.
pub struct User {
    pub sandbox_id: SandboxId,
    pub machines: BTreeMap<NodeId, Arc<Machine>>,
    pub endpoints: Endpoints,
    pub network: SimNetwork,
    pub observer: Observer,
    pub bug: Option<InjectedBug>,
}

/// The node that receives one request.
struct Request<'a> {
    user: &'a User,
    node: NodeId,
    region: RegionGroup,
}

/// A write that the user has seen succeed.
struct Write {
    disk: SandboxId,
    generation: Generation,
    work: u64,
}

impl User {
    pub async fn run(self) {
        loop {
            sleep(Duration::from_millis(self.network.random_below(THINK_MS_MAX))).await;
            let node = NodeId(1 + self.network.random_below(self.machines.len() as u64));
            let operation = Operation::ALL[self.network.random_below(Operation::ALL.len() as u64) as usize];
            if let Some(region) = self.endpoints.get(node) {
                let _ = timeout(OPERATION_TIMEOUT, Request { user: &self, node, region }.perform(operation))
                    .await;
            }
        }
    }
}

impl Request<'_> {
    /// Starts the sandbox, writes to it and performs the operation. Returns `None` if any request fails.
    async fn perform(&self, operation: Operation) -> Option<()> {
        let User { sandbox_id, machines, observer, bug, .. } = self.user;
        self.reach(Desired::Running, Phase::Running).await?;
        let record = self.record(*sandbox_id);
        let (owner, volumes): (_, Vec<SandboxId>) = (
            &machines[&record.placement.node_id],
            self.region.read(|state| state.volumes_to_save(&record).map(|(id, _)| id).collect()),
        );
        let write = |disk: &SandboxId| {
            owner.write(*disk).map(|(generation, work)| Write { disk: *disk, generation, work })
        };
        let writes: Vec<Write> = volumes.iter().chain([sandbox_id]).filter_map(write).collect();
        self.region.linearize().await.ok()?;
        let own = vec![(*sandbox_id, PendingSave::new(&self.record(*sandbox_id)))];
        let volumes: Vec<_> =
            volumes.into_iter().map(|id| (id, PendingSave::new(&self.record(id)))).collect();
        // A failover before the request has lost the write already, and has reported that.
        let is_current = |write: &Write| self.record(write.disk).placement.generation == write.generation;
        writes.iter().all(is_current).then_some(())?;
        match operation {
            Operation::Stop => {
                self.reach(Desired::Stopped, Phase::Stopped).await?;
                let record = self
                    .wait_for(|record| record.restore_point_state() != RestorePointState::InProgress)
                    .await?;
                (record.restore_point_state() == RestorePointState::Completed
                    && !own[0].1.has_failed_over(&record))
                .then_some(())?;
                if *bug != Some(InjectedBug::StopIgnoresVolumes) {
                    self.save(&volumes).await?;
                }
            }
            Operation::Pause => {
                self.reach(Desired::Paused, Phase::Paused).await?;
                if *bug != Some(InjectedBug::PauseSavesNothing) {
                    self.save(&[own, volumes].concat()).await?;
                }
            }
            Operation::Backup => self.save(&[own, volumes].concat()).await?,
            Operation::Checkpoint => {
                self.save(&volumes).await?;
                self.checkpoint().await?;
                (!own[0].1.has_failed_over(&self.record(*sandbox_id))).then_some(())?;
            }
            Operation::Move => {
                owner.is_draining.store(true, Ordering::Relaxed);
                return Some(());
            }
        }
        for write in writes {
            observer.record_saved(
                &format!("{operation:?}"),
                write.disk,
                write.work,
                &self.record(write.disk),
            );
        }
        Some(())
    }

    async fn reach(&self, desired: Desired, phase: Phase) -> Option<()> {
        let sandbox_id = self.user.sandbox_id;
        self.propose(RegionCommand::SetDesired { sandbox_id, desired, now_ms: 0, reason: None }).await?;
        self.wait_for(|record| record.phase == phase).await.map(drop)
    }

    async fn checkpoint(&self) -> Option<()> {
        let (sandbox_id, id) = (
            self.user.sandbox_id,
            CheckpointId(Uuid::from_u128(self.user.network.random_below(u64::MAX).into())),
        );
        let command = HistoryCommand::Create {
            id,
            name: None,
            memory: MemoryPolicy::Nothing,
            archive_layers: Vec::new(),
        };
        self.propose(RegionCommand::History { sandbox_id, command, now_ms: 0 }).await?;
        let record =
            self.wait_for(|record| record.pending_checkpoints().all(|(other, _)| other != id)).await?;
        record.storage.history.get(id).map(drop)
    }

    async fn save(&self, disks: &[(SandboxId, PendingSave)]) -> Option<()> {
        for (id, first_request) in disks {
            while self.request_restore_point(*id, first_request).await? != SaveProgress::Saved {}
        }
        Some(())
    }

    /// Returns [`SaveProgress::Saved`] or [`SaveProgress::Replaced`].
    async fn request_restore_point(
        &self,
        id: SandboxId,
        first_request: &PendingSave,
    ) -> Option<SaveProgress> {
        let record = Some(self.record(id)).filter(|record| !first_request.has_failed_over(record))?;
        match self.region.read(|state| state.save_need(&record)) {
            SaveNeed::Nothing => return Some(SaveProgress::Saved),
            SaveNeed::RestorePoint => {}
            SaveNeed::NodeLost | SaveNeed::Archiving | SaveNeed::Unsupported => return None,
        }
        let (link, owner) = (self.user.network.link(self.node), record.placement.node_id);
        let request = (id, record.restore_point().map_or(0, |last| last.taken_at_ms));
        let due_ms: Option<u64> =
            call(link.as_ref(), owner, StreamHeader::RestorePoint, &request, REQUEST_TIMEOUT).await.ok()?;
        let (save, due_ms) = (PendingSave::new(&record), due_ms?);
        loop {
            match self
                .region
                .read(|state| save.progress(&state.sandboxes[&id], &state.live_nodes(|_| true), due_ms))
            {
                done @ (SaveProgress::Saved | SaveProgress::Replaced) => return Some(done),
                SaveProgress::Failed(_) | SaveProgress::NodeLost => return None,
                SaveProgress::Waiting => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Returns `None` if the sandbox's node is lost first.
    async fn wait_for(&self, condition: impl Fn(&SandboxRecord) -> bool) -> Option<SandboxRecord> {
        loop {
            let record =
                Some(self.record(self.user.sandbox_id)).filter(|record| record.phase != Phase::Lost)?;
            if condition(&record) {
                return Some(record);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn propose(&self, command: RegionCommand) -> Option<()> {
        (self.region.propose(command).await.ok()? == RegionOutcome::Applied).then_some(())
    }

    fn record(&self, id: SandboxId) -> SandboxRecord {
        self.region.read(|state| state.sandboxes[&id].clone())
    }
}
