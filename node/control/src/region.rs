//! The handler for the lifecycle of sandboxes, disks and volumes in this node's region. It proposes a command, then
//! waits for the owner's report in the local replica.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::context::NodeContext;
use atoll_cluster::membership::peers::Peers;
use atoll_cluster::owner::claims::Claims;
use atoll_cluster::owner::disk_saver::DiskSaver;
use atoll_cluster::owner::moves::LocalMover;
use atoll_cluster::settings::LiveSettings;
use atoll_common::config::Config;
use atoll_common::secrets::Secrets;
use atoll_consensus::group::GroupError;
use atoll_consensus::state::region::RegionRejection;
use atoll_images::store::Store;
use atoll_ops::OpError;
use atoll_store::layers::LayerCache;
use atoll_store::replicator::Replicator;

use crate::plane::Dependencies;
use crate::records::Records;
use crate::sandboxes::claim::PendingClaims;
use crate::sandboxes::daemons::Daemons;

/// The public API's limit: a create or start returns after this, whatever state the sandbox is in.
pub(crate) const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct RegionHandler {
    records: Arc<Records>,
    pub(crate) daemons: Daemons,
    pub(crate) secrets: Arc<Secrets>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) layers: Arc<LayerCache>,
    pub(crate) default_snapshot: String,
    pub(crate) settings: Arc<LiveSettings>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) pending_claims: PendingClaims,
    pub(crate) disks: Arc<DiskSaver>,
    pub(crate) replicator: Replicator,
    pub(crate) store: Store,
    pub(crate) mover: LocalMover,
}

impl RegionHandler {
    pub(crate) fn new(
        config: &Config,
        node: &NodeContext,
        dependencies: &Dependencies,
        records: Arc<Records>,
        daemons: Daemons,
    ) -> RegionHandler {
        RegionHandler {
            records,
            daemons,
            secrets: node.secrets.clone(),
            peers: node.peers.clone(),
            layers: dependencies.layers.clone(),
            default_snapshot: config.default_snapshot.clone(),
            settings: node.settings.clone(),
            claims: dependencies.claims.clone(),
            pending_claims: PendingClaims::default(),
            disks: dependencies.disks.clone(),
            replicator: dependencies.replicator.clone(),
            store: dependencies.store.clone(),
            mover: dependencies.mover.clone(),
        }
    }
}

/// Nearly every step of a lifecycle operation reads or changes a record.
impl Deref for RegionHandler {
    type Target = Records;

    fn deref(&self) -> &Records {
        &self.records
    }
}

pub(crate) fn bad_request(error: impl std::fmt::Display) -> OpError {
    OpError::BadRequest(error.to_string())
}

pub(crate) fn unavailable(error: GroupError) -> OpError {
    let message = error.to_string();
    match error {
        // A retry cannot help: the command will never fit.
        GroupError::TooLarge { .. } => OpError::BadRequest(message),
        GroupError::NoLeader { .. } | GroupError::Overloaded { .. } | GroupError::Stopped { .. } => {
            OpError::unavailable(message, 1)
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
        RegionRejection::VolumeElsewhere(_) => OpError::unavailable(message, 1),
        RegionRejection::NameTaken(_)
        | RegionRejection::Repeated(_)
        | RegionRejection::Deleting
        | RegionRejection::TooManySshTokens(_)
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
