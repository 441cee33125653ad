//! The handler for operations in this node's region. It proposes a command, then waits for the owner's report in the
//! local replica.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::{Caller, Credential, SandboxFacts, Target, authorize};
use atoll_api::ids::{RegionName, RequestId, SandboxId};
use atoll_api::isolation::{DOCKER, ISOLATION};
use atoll_api::labels::LabelSettings;
use atoll_cluster::audit::AuditLog;
use atoll_cluster::membership::peers::Peers;
use atoll_cluster::owner::checkpoint_trigger::CheckpointTrigger;
use atoll_cluster::owner::claims::Claims;
use atoll_cluster::owner::moves::LocalMover;
use atoll_cluster::routing::activity::Activity;
use atoll_common::clock::now_ms;
use atoll_common::config::LabelRule;
use atoll_common::secrets::Secrets;
use atoll_consensus::Feature;
use atoll_consensus::group::{ClusterGroup, GroupError, RegionGroup};
use atoll_consensus::state::region::{
    Footprint, RegionCommand, RegionOutcome, RegionRejection, SandboxRecord,
};
use atoll_images::store::Store;
use atoll_mesh::dial::{ByteStream, Dial, DialError, IdleTimer};
use atoll_ops::regional::{self as ops};
use atoll_ops::*;
use atoll_store::layers::LayerCache;
use atoll_store::replicator::Replicator;
use tokio_util::sync::CancellationToken;

use crate::listing::orders::OrderCache;
use crate::plane::not_found;
use crate::sandboxes::claim::PendingClaims;

/// The public API's limit: a create or start returns after this, whatever state the sandbox is in.
pub(crate) const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

pub struct RegionHandler {
    pub region: RegionName,
    pub group: RegionGroup,
    pub cluster: ClusterGroup,
    pub secrets: Arc<Secrets>,
    pub peers: Arc<Peers>,
    pub layers: Arc<LayerCache>,
    pub dial: Arc<dyn Dial>,
    /// Cancelled on shutdown. Waiting operations then return the current state.
    pub draining: CancellationToken,
    pub default_snapshot: String,
    pub default_labels: Vec<LabelRule>,
    pub claims: Arc<Claims>,
    pub checkpoint_trigger: Arc<CheckpointTrigger>,
    pub replicator: Replicator,
    pub store: Store,
    pub pending_claims: PendingClaims,
    pub activity: Arc<Activity>,
    pub orders: OrderCache,
    pub audit: AuditLog,
    pub mover: LocalMover,
}

impl RegionHandler {
    pub(crate) async fn set_labels(
        &self,
        caller: &Caller,
        set: ops::SetLabels,
    ) -> Result<SandboxView, OpError> {
        let ops::SetLabels { sandbox, labels } = set;
        let requested = LabelSettings::parse(&labels).map_err(OpError::BadRequest)?;
        let view = self.find_for_update(caller, &sandbox).await?;
        let spec = &view.record.spec;
        let changed = [
            (DOCKER, requested.docker == Some(!spec.docker)),
            (ISOLATION, requested.isolation.is_some_and(|isolation| isolation != spec.isolation)),
        ];
        if let Some((label, _)) = changed.into_iter().find(|(_, is_changed)| *is_changed) {
            let message = format!("{label} can be set only when a sandbox is created");
            return Err(OpError::BadRequest(message));
        }
        let sandbox_id = view.sandbox_id;
        self.propose(RegionCommand::SetLabels { sandbox_id, labels, now_ms: now_ms() }).await?;
        self.find(caller, &sandbox_id.into())
    }

    pub(crate) async fn set_public(
        &self,
        caller: &Caller,
        set: ops::SetPublic,
    ) -> Result<SandboxView, OpError> {
        let ops::SetPublic { sandbox, public } = set;
        let command = |sandbox_id, _: &_| RegionCommand::SetPublic { sandbox_id, public, now_ms: now_ms() };
        self.update_record(caller, sandbox, command).await
    }

    pub(crate) async fn set_public_port(
        &self,
        caller: &Caller,
        set: ops::SetPublicPort,
    ) -> Result<SandboxView, OpError> {
        self.cluster.require(Feature::SandboxTokens, "does not support individual public ports")?;
        let ops::SetPublicPort { sandbox, port, public } = set;
        let command =
            |sandbox_id, _: &_| RegionCommand::SetPublicPort { sandbox_id, port, public, now_ms: now_ms() };
        self.update_record(caller, sandbox, command).await
    }

    /// Updates a sandbox's record. Does not wait for a report from the owner.
    pub(crate) async fn update_record(
        &self,
        caller: &Caller,
        sandbox: SandboxReference,
        command: impl FnOnce(SandboxId, &SandboxRecord) -> RegionCommand,
    ) -> Result<SandboxView, OpError> {
        let view = self.find_for_update(caller, &sandbox).await?;
        self.propose(command(view.sandbox_id, &view.record)).await?;
        self.find(caller, &view.sandbox_id.into())
    }

    /// Records activity. Also opens a connection, because only that resets the idle timer on the owner.
    pub(crate) async fn touch(&self, caller: &Caller, sandbox: SandboxReference) -> Result<(), OpError> {
        let view = self.find_latest(caller, &sandbox).await?;
        self.activity.touch_and_broadcast(view.sandbox_id).await;
        self.dial_daemon(caller, &view.record.facts_of(view.sandbox_id), IdleTimer::Reset).await.map(drop)
    }

    /// Connects to the sandbox's daemon; `None` if the sandbox is not running.
    pub(crate) async fn dial_daemon(
        &self,
        caller: &Caller,
        facts: &SandboxFacts,
        idle_timer: IdleTimer,
    ) -> Result<Option<ByteStream>, OpError> {
        let credential = Credential::Caller(caller.clone());
        let authorized = authorize(&credential, facts, Target::Daemon, now_ms())
            .map_err(|_| not_found(&facts.sandbox_id))?;
        match self.dial.dial(&authorized, &RequestId::from_random(rand::random()), idle_timer).await {
            Ok(stream) => Ok(Some(stream)),
            Err(DialError::NotRunning { .. }) => Ok(None),
            Err(DialError::NodeLost) => Err(OpError::node_lost("and cannot be reached; try again later")),
            Err(error) => Err(OpError::Unavailable { message: error.to_string(), retry_after_s: 1 }),
        }
    }

    pub(crate) fn check_footprint(&self, command: &RegionCommand) -> Result<(), OpError> {
        if !self.group.read(|state| state.exceeds_footprint(command, Footprint::LIMIT)) {
            return Ok(());
        }
        let Footprint { records, bytes } = Footprint::LIMIT;
        Err(OpError::BadRequest(format!(
            "an organization can have {records} sandboxes and volumes in a region, with {} MiB of labels, \
             variables and network rules in total; delete archived sandboxes that you no longer need",
            bytes >> 20
        )))
    }

    pub(crate) async fn propose(&self, command: RegionCommand) -> Result<(), OpError> {
        self.check_footprint(&command)?;
        match self.group.propose(command).await.map_err(unavailable)? {
            RegionOutcome::Applied => Ok(()),
            RegionOutcome::Rejected(rejection) => Err(map_rejection(rejection)),
        }
    }

    pub(crate) async fn linearize(&self) -> Result<(), OpError> {
        self.group.linearize().await.map_err(unavailable)
    }
}

pub(crate) fn bad_request(error: impl std::fmt::Display) -> OpError {
    OpError::BadRequest(error.to_string())
}

pub fn unavailable(error: GroupError) -> OpError {
    let message = error.to_string();
    match error {
        // A retry cannot help: the command will never fit.
        GroupError::TooLarge { .. } => OpError::BadRequest(message),
        GroupError::NoLeader { .. } | GroupError::Overloaded { .. } | GroupError::Stopped { .. } => {
            OpError::Unavailable { message, retry_after_s: 1 }
        }
    }
}

pub(crate) fn map_rejection(rejection: RegionRejection) -> OpError {
    let message = rejection.to_string();
    match rejection {
        RegionRejection::NotFound | RegionRejection::NoVolume(_) | RegionRejection::MessageUnknown => {
            OpError::NotFound(message)
        }
        RegionRejection::CheckpointUnknown => OpError::NotFound(message),
        RegionRejection::CheckpointNameTaken(_)
        | RegionRejection::TooManyCheckpoints(_)
        | RegionRejection::CheckpointsTooLarge { .. }
        | RegionRejection::CheckpointsOverQuota { .. }
        | RegionRejection::RollbackOfLinked => OpError::Conflict(message),
        RegionRejection::VolumeInUse(_) | RegionRejection::WebhookQueueFull => OpError::Conflict(message),
        RegionRejection::TooManyVolumes(_) | RegionRejection::TooManyPorts(_) => OpError::BadRequest(message),
        RegionRejection::VolumeElsewhere(_) => OpError::Unavailable { message, retry_after_s: 1 },
        RegionRejection::NameTaken(_)
        | RegionRejection::Repeated(_)
        | RegionRejection::Deleting
        | RegionRejection::TooManyTokens(_) => OpError::Conflict(message),
        RegionRejection::NotRunning
        | RegionRejection::NotStopped
        | RegionRejection::Ephemeral
        | RegionRejection::Archived
        | RegionRejection::DiskShrinks { .. }
        | RegionRejection::DiskInUse
        | RegionRejection::InUse { .. }
        | RegionRejection::NotBuilt
        | RegionRejection::NotLinkable
        | RegionRejection::LinkedNotEphemeral
        | RegionRejection::RunningUnfenced
        | RegionRejection::TooManyLinked(_)
        | RegionRejection::TooManyServices(_)
        | RegionRejection::OverQuota { .. }
        | RegionRejection::TooLarge { .. }
        | RegionRejection::NoDisk => OpError::BadRequest(message),
        RegionRejection::InTransition
        | RegionRejection::NotArchived
        | RegionRejection::StaleSigningKey { .. }
        | RegionRejection::StaleSetting
        | RegionRejection::StillWaiting
        | RegionRejection::TooManyCaptures(_) => OpError::Conflict(message),
        RegionRejection::InsufficientCapacity
        | RegionRejection::NodeNotReady
        | RegionRejection::TooManyWaiting(_) => OpError::NoCapacity(message),
        other => OpError::Internal(other.to_string()),
    }
}
