//! Creates sandboxes from a Dockerfile. The Dockerfile is built once, into a snapshot named after its content
//! hash. Later requests with the same content reuse that snapshot.

use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, SnapshotId};
use atoll_common::clock::now_ms;
use atoll_common::config::DEFAULT_RESOURCES;
use atoll_consensus::state::cluster::{
    Activation, ClusterCommand, ClusterOutcome, Listing, SnapshotKey, SnapshotRecord, SnapshotSource,
    SnapshotState,
};
use atoll_ops::builds::build_name;
use atoll_ops::{BuildSpec, OpError};
use tracing::info;

use super::map_rejection;
use crate::region::{RegionHandler, unavailable};

/// Maximum attempts when other requests change the same build.
const MAX_ATTEMPTS: usize = 4;

impl RegionHandler {
    /// Finds the snapshot of this Dockerfile, or requests its build.
    pub(crate) async fn build(
        &self,
        caller: &Caller,
        params: &BuildSpec,
    ) -> Result<(String, SnapshotRecord), OpError> {
        let organization_id = caller.organization_id;
        let name = build_name(params);
        let lookup =
            || self.cluster.read(|state| state.own_snapshots.get(&organization_id)?.get(&name).cloned());
        if let Some(snapshot) = lookup().filter(|snapshot| snapshot.state == SnapshotState::Active) {
            return Ok((name, snapshot));
        }
        self.cluster.linearize().await.map_err(unavailable)?;
        for _ in 0..MAX_ATTEMPTS {
            let command = match lookup() {
                None => self.first_build(organization_id, &name, params),
                Some(snapshot) => match retry_command(snapshot.key(&name), &snapshot) {
                    Some(command) => command,
                    None => return Ok((name, snapshot)),
                },
            };
            match self.cluster.propose(command).await.map_err(unavailable)? {
                ClusterOutcome::Applied => {
                    if let Some(snapshot) = lookup() {
                        info!(snapshot_id = %snapshot.id, state = %snapshot.state, "image build requested");
                    }
                }
                // If a concurrent request won the race, retry with its snapshot.
                ClusterOutcome::Rejected(rejection) if lookup().is_none() => {
                    return Err(map_rejection(rejection));
                }
                ClusterOutcome::Rejected(_) => {}
            }
        }
        Err(OpError::Conflict("the build was modified concurrently; try again".into()))
    }

    fn first_build(&self, organization_id: OrganizationId, name: &str, params: &BuildSpec) -> ClusterCommand {
        let source = SnapshotSource::Build {
            dockerfile: params.dockerfile.clone(),
            context_hashes: params.context_hashes.clone(),
        };
        let id = SnapshotId(uuid::Uuid::new_v4());
        let pending = SnapshotRecord::pending(id, organization_id, source, DEFAULT_RESOURCES, now_ms());
        let snapshot =
            SnapshotRecord { listing: Listing::Unlisted, made_in: Some(self.region.clone()), ..pending };
        self.cluster.read(|state| state.create_snapshot_command(name.to_owned(), snapshot))
    }
}

/// Returns the command that makes a snapshot usable again, or `None` if it is usable or in progress.
pub(crate) fn retry_command(key: SnapshotKey, snapshot: &SnapshotRecord) -> Option<ClusterCommand> {
    match snapshot.state {
        SnapshotState::Error { .. } | SnapshotState::BuildFailed { .. } => {
            Some(ClusterCommand::RetrySnapshot { key, attempt: snapshot.attempt, now_ms: now_ms() })
        }
        SnapshotState::Inactive => {
            let activation = Activation::Active;
            Some(ClusterCommand::ActivateSnapshot { key, activation, now_ms: now_ms() })
        }
        SnapshotState::Pending
        | SnapshotState::Pulling
        | SnapshotState::Building
        | SnapshotState::Snapshotting
        | SnapshotState::Active => None,
    }
}
