//! Volumes: directories that several sandboxes can mount. Each volume is implemented as a hidden sandbox with
//! a name in a separate namespace. Sandboxes that mount a live volume run on its node.

pub mod buckets;
mod left_behind;
mod versions;

use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::{ImageRef, NodeId, RegionName, RequestId, SandboxId};
use atoll_api::sandbox::{
    Desired, Egress, Phase, RecordKind, Resources, SandboxSpec, VersionMount, VolumeMount,
};
use atoll_api::tokens::PreviewToken;
use atoll_cluster::owner::moves::move_volume;
use atoll_common::clock::now_ms;
use atoll_consensus::architecture;
use atoll_consensus::create::{BESIDE_VOLUMES, PlacementConstraint};
use atoll_consensus::place::{RequiredCapabilities, Requirements, is_eligible};
use atoll_consensus::state::region::{Intervals, NewSandbox, RegionCommand, VolumeAffinity};
use atoll_ops::regional::{CreateVolume, Volume, VolumesOfRegion};
use atoll_ops::spec::default_spec;
use atoll_ops::volume_names::{PREFIX, volume_name};
use atoll_ops::*;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;
use tokio::time::Instant;

use crate::plane::ControlPlane;
use crate::region::RegionHandler;
use crate::sandboxes::disk::CAPTURE_TIMEOUT;

/// A volume's process is idle, so only disk space is reserved.
const RESOURCES: Resources = Resources { cpu: 0, memory_gib: 0, disk_gib: 10 };
/// If a volume's node does not respond in this time, its disk usage is omitted.
const USAGE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_USAGE_REQUESTS: usize = 32;
const DOCKER_UNSUPPORTED: &str =
    "the Docker runtime does not support volumes; use nodes with the embedded runtime";

/// SDKs up to 0.120 match on this message to decide whether to create the volume.
fn not_found(volume: &SandboxReference) -> OpError {
    OpError::NotFound(match volume {
        SandboxReference::Id(id) => format!("Volume {id} not found"),
        SandboxReference::Name(name) => format!("Volume with name {name} not found"),
    })
}

impl ControlPlane {
    /// Lists the volumes of all regions, without buckets.
    pub(crate) async fn list_volumes(
        &self,
        caller: &Caller,
        request_id: &RequestId,
    ) -> Result<VolumeList, OpError> {
        let mut volumes = self.region_handler.volumes(caller).await?;
        let others = self.other_regions();
        let requests = others
            .iter()
            .map(|region| self.forwarder.forward(region, caller, request_id, VolumesOfRegion {}.into()));
        let mut unreachable_regions = Vec::new();
        for (region, response) in others.iter().zip(join_all(requests).await) {
            match response {
                Ok(response) => volumes.extend(VolumesOfRegion::read(response)?),
                Err(_) => unreachable_regions.push(region.clone()),
            }
        }
        volumes.sort_by_key(|VolumeView { disk, .. }| (disk.record.created_at_ms, disk.sandbox_id));
        Ok(VolumeList { volumes: volumes.into_iter().map(AnyVolume::Disk).collect(), unreachable_regions })
    }

    /// Fails if one of the volumes exists only outside the new sandbox's region, which reports it as missing.
    pub(crate) async fn reject_remote_volumes(
        &self,
        region: &RegionName,
        caller: &Caller,
        request_id: &RequestId,
        mounts: &[MountSpec],
    ) -> Result<(), OpError> {
        for MountSpec { volume, .. } in mounts {
            let op = Volume { volume: volume.clone() };
            let inside = Box::pin(self.perform_in(region, caller, request_id, op.clone().into())).await;
            if !matches!(inside, Err(OpError::NotFound(_))) {
                continue;
            }
            let found = Box::pin(self.perform_for(volume.clone(), caller, request_id, op.into())).await;
            let Ok(view) = found.and_then(Volume::read) else { break };
            return Err(OpError::BadRequest(format!(
                "volume {volume} is in region {}, but the sandbox must run in region {region}; mount volumes of one region only",
                view.disk.region
            )));
        }
        Ok(())
    }

    /// Returns the region of the volumes that a new sandbox mounts.
    pub(crate) async fn region_of_volumes(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        create: &CreateSandbox,
    ) -> Result<Option<RegionName>, OpError> {
        let Some(first) = create.volumes.first() else { return Ok(None) };
        let region = match &first.volume {
            SandboxReference::Id(id) => {
                self.region_by_ordinal(id.region()).ok_or_else(|| not_found(&first.volume))?
            }
            SandboxReference::Name(_) => {
                let op = Volume { volume: first.volume.clone() };
                let found = Box::pin(self.route(caller, request_id, op.into())).await?;
                Volume::read(found)?.disk.region
            }
        };
        match &create.target {
            Some(target) if *target != region => Err(OpError::BadRequest(format!(
                "volume {} is in region {region}, so the target of a sandbox that mounts it cannot be {target}",
                first.volume
            ))),
            _ => Ok(Some(region)),
        }
    }
}

impl RegionHandler {
    pub(crate) async fn volumes(&self, caller: &Caller) -> Result<Vec<VolumeView>, OpError> {
        self.linearize().await?;
        let disks: Vec<SandboxView> = self.group.read(|state| {
            let volumes = state.volumes(caller.organization_id);
            let live = volumes.filter(|(_, record)| record.desired != Desired::Deleted);
            live.map(|(sandbox_id, record)| self.view(state, sandbox_id, record)).collect()
        });
        let views = disks.into_iter().map(|disk| self.with_usage(caller, disk));
        Ok(stream::iter(views).buffered(MAX_CONCURRENT_USAGE_REQUESTS).collect().await)
    }

    pub(crate) async fn volume(
        &self,
        caller: &Caller,
        volume: &SandboxReference,
    ) -> Result<VolumeView, OpError> {
        let disk = self.find_volume_record(caller, volume).await?;
        Ok(self.with_usage(caller, disk).await)
    }

    /// Adds the disk usage reported by the volume's daemon, which clients cannot reach directly.
    async fn with_usage(&self, caller: &Caller, disk: SandboxView) -> VolumeView {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Usage {
            disk_used: u64,
        }
        // A caller who can read volumes does not necessarily have permission to connect to sandboxes.
        let caller = Caller { permissions: None, ..caller.clone() };
        let facts = disk.record.facts_of(disk.sandbox_id);
        let result = tokio::time::timeout(USAGE_TIMEOUT, self.daemons.current_metrics(&caller, &facts)).await;
        let body = result.ok().and_then(Result::ok).and_then(|Metrics(body)| body);
        let usage = body.and_then(|body| serde_json::from_str::<Usage>(&body).ok());
        VolumeView { disk, used_bytes: usage.map(|usage| usage.disk_used) }
    }

    async fn find_volume_record(
        &self,
        caller: &Caller,
        volume: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        self.linearize().await?;
        let found = self.group.read(|state| {
            let (sandbox_id, record) = match volume {
                SandboxReference::Id(id) => (*id, state.sandboxes.get(id)?),
                SandboxReference::Name(name) => {
                    state.by_name(caller.organization_id, &format!("{PREFIX}{name}"))?
                }
            };
            let is_visible = record.is_volume()
                && record.organization_id == caller.organization_id
                && record.desired != Desired::Deleted;
            is_visible.then(|| self.view(state, sandbox_id, record))
        });
        found.ok_or_else(|| not_found(volume))
    }

    pub(crate) async fn create_volume(
        &self,
        caller: &Caller,
        create: CreateVolume,
    ) -> Result<VolumeView, OpError> {
        let CreateVolume { name, disk_gib, labels, target: _ } = create;
        if !self.peers.features(self.peers.me()).volumes {
            return Err(OpError::BadRequest(format!(
                "cannot create a volume in this region: {DOCKER_UNSUPPORTED}"
            )));
        }
        let ordinal = self
            .group
            .read(|state| state.ordinal)
            .ok_or_else(|| OpError::unavailable(format!("region {} is initializing", self.region), 1))?;
        let (snapshot_name, snapshot) = self.snapshot(caller, None).await?;
        let resources = Resources { disk_gib: disk_gib.unwrap_or(RESOURCES.disk_gib), ..RESOURCES };
        let sandbox_id = SandboxId::new(ordinal, rand::random());
        let new = NewSandbox {
            organization_id: caller.organization_id,
            name: format!("{PREFIX}{name}"),
            spec: SandboxSpec {
                resources,
                entrypoint: Vec::new(),
                egress: Egress { block_all: true, ..Egress::default() },
                kind: RecordKind::Volume,
                ..default_spec(snapshot_name, snapshot)
            },
            labels,
            pinned_labels: Default::default(),
            public: false,
            intervals: Intervals {
                auto_stop_minutes: 0,
                auto_pause_minutes: 0,
                auto_archive_minutes: 0,
                auto_delete_minutes: -1,
                deletes_when_idle: None,
                timeout: None,
            },
            preview_token_hash: PreviewToken::derive(self.secrets.current().reveal(), sandbox_id).hash(),
            node_id: self.peers.me(),
            destroy_at_ms: None,
            request: None,
            memory: None,
        };
        // Sandboxes that mount the volume run on its node, so the node must support their isolation level. In a
        // region without the default level, they can only run if the minimum level is lower.
        let default = self.cluster.read(|state| state.default_isolation_for(caller.organization_id));
        let is_offered = self
            .group
            .read(|state| state.nodes.values().any(|node| node.isolation_levels().contains(default)));
        let isolation = match is_offered {
            true => default,
            false => self.cluster.read(|state| state.required_isolation(caller.organization_id)),
        };
        // They also need its architecture, and most snapshots have the region's default.
        let architecture = self.group.read(architecture::region_default);
        let capabilities =
            RequiredCapabilities { isolation: isolation.into(), architecture, ..Default::default() };
        let placed = self.place(
            Requirements { capabilities, ..Requirements::from(resources) },
            PlacementConstraint::Near(self.peers.me()),
            |node_id| RegionCommand::CreateSandbox {
                sandbox_id,
                sandbox: Box::new(NewSandbox { node_id, ..new.clone() }),
                now_ms: now_ms(),
            },
        );
        let _trace_guard = placed.await?;
        Ok(self.with_usage(caller, self.wait_until_created(sandbox_id).await?).await)
    }

    pub(crate) async fn delete_volume(
        &self,
        caller: &Caller,
        volume: &SandboxReference,
    ) -> Result<(), OpError> {
        let view = self.find_volume_record(caller, volume).await?;
        self.set_desired(view.sandbox_id, Desired::Deleted).await
    }

    /// Adds the volumes about which the creator of this sandbox is warned.
    pub(crate) fn with_volume_warnings(&self, mut view: SandboxView) -> SandboxView {
        view.volumes_without_locks =
            self.group.read(|state| state.volumes_without_locks(view.sandbox_id, &view.record));
        view
    }

    /// Resolves the live volumes and the volume versions that a new sandbox mounts.
    pub(crate) async fn mounts(
        &self,
        caller: &Caller,
        specs: &[MountSpec],
    ) -> Result<(Vec<VolumeMount>, Vec<VersionMount>), OpError> {
        let (mut mounts, mut versions) = (Vec::new(), Vec::new());
        for MountSpec { volume, path, sub_path, read_only, is_version } in specs {
            let view = self.find_volume_record(caller, volume).await?;
            let name = volume_name(&view.record).to_owned();
            let (volume, path, sub_path) = (view.sandbox_id, path.clone(), sub_path.clone());
            let mount = VolumeMount { volume, name, path, sub_path, read_only: *read_only };
            match is_version {
                true => versions.push(VersionMount { mount, image: ImageRef::default() }),
                false => mounts.push(mount),
            }
        }
        Ok((mounts, versions))
    }

    /// Moves the volumes to one node and returns that node. Prefers the node of a mounted volume, which
    /// cannot move, and then a node with capacity for the sandbox. If concurrent requests choose different
    /// nodes, one gets a retryable error.
    pub(crate) async fn colocate_volumes(
        &self,
        mounts: &[VolumeMount],
        needs: Requirements,
    ) -> Result<Option<NodeId>, OpError> {
        let locate = |volume: SandboxId| {
            self.group.read(|state| {
                let is_free = state.users_of(volume).next().is_none();
                Some((is_free, volume, state.sandboxes.get(&volume)?.placement.node_id))
            })
        };
        let loads = self.peers.loads();
        let rank = |(is_free, volume, node_id)| {
            let can_take = self.group.read(|state| is_eligible(state, &loads, node_id, needs));
            (is_free, !can_take, volume, node_id)
        };
        let Some((.., volume_node)) = mounts.iter().filter_map(|mount| locate(mount.volume)).map(rank).min()
        else {
            return Ok(None);
        };
        for VolumeMount { volume, name, .. } in mounts {
            let Some((is_free, _, from)) = locate(*volume).filter(|(.., node_id)| *node_id != volume_node)
            else {
                continue;
            };
            if !is_free {
                return Err(OpError::Conflict(format!(
                    "volume {name} is on another node than the other volumes, and cannot move while a sandbox mounts it"
                )));
            }
            let moved = move_volume(&self.mover, self.claims.link.as_ref(), *volume, from, volume_node).await;
            self.linearize().await?;
            if locate(*volume).is_some_and(|(.., node_id)| node_id != volume_node) {
                let reason = moved.err().unwrap_or_else(|| "it is busy".to_owned());
                let message = format!("volume {name} is not on the node of the others yet: {reason}");
                return Err(OpError::unavailable(message, 5));
            }
        }
        Ok(Some(volume_node))
    }

    /// Returns the placement constraint of an existing sandbox: the node of its volumes, or else a preference
    /// for `near`.
    pub(crate) fn placement_constraint(
        &self,
        view: &SandboxView,
        near: NodeId,
    ) -> Result<PlacementConstraint, OpError> {
        match self.group.read(|state| state.volume_affinity(view.sandbox_id, &view.record)) {
            VolumeAffinity::Any => Ok(PlacementConstraint::Near(near)),
            VolumeAffinity::Node(volume_node) => Ok(PlacementConstraint::Pinned(volume_node, BESIDE_VOLUMES)),
            VolumeAffinity::Blocked => {
                Err(OpError::unavailable("a volume of the sandbox has no node now", 5))
            }
        }
    }

    pub(crate) fn is_separated_from_volumes(&self, view: &SandboxView) -> bool {
        self.group.read(|state| state.is_left_behind(view.sandbox_id, &view.record))
    }

    /// If a stopped sandbox's volumes have changed nodes, archives it so that it is restored on their node.
    pub(crate) async fn follow_volumes(
        &self,
        caller: &Caller,
        view: SandboxView,
    ) -> Result<SandboxView, OpError> {
        if !self.is_separated_from_volumes(&view) {
            return Ok(view);
        }
        match view.record.phase {
            Phase::Stopped => {
                self.stop(caller, view.sandbox_id.into()).await?;
                let view = self.archive_disk(view.sandbox_id, Instant::now() + CAPTURE_TIMEOUT).await?;
                if view.record.is_archived() { Ok(view) } else { Err(moving()) }
            }
            Phase::Archiving => Err(moving()),
            Phase::Lost => Err(OpError::unavailable("the sandbox's node is recovering; try again", 1)),
            _ => Ok(view),
        }
    }
}

fn moving() -> OpError {
    let message = "the sandbox is moving to the node of its volumes; try again";
    OpError::unavailable(message, 5)
}
