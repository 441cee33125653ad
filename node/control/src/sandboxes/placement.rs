//! Performs the placement steps that [`atoll_consensus::create`] plans.

use std::time::{Duration, Instant};

use atoll_api::ids::NodeId;
use atoll_api::isolation::{DOCKER, DOCKER_DATA, ISOLATION};
use atoll_cluster::leader::queue::placement_exclusions;
use atoll_cluster::owner::trace_context::{PropagationGuard, propagate};
use atoll_consensus::create::{
    Attempts, CreateRejection, Delay, PlacementConstraint, PlacementStep, RegionView, Target, plan_placement,
};
use atoll_consensus::place::{Reason, Requirements, SkippedNode};
use atoll_consensus::queue::Exclusions;
use atoll_consensus::state::region::{RegionCommand, RegionOutcome};
use atoll_ops::OpError;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::organizations::secrets::NO_PROXY;
use crate::region::{RegionHandler, map_rejection, unavailable};
use crate::volumes::buckets::NO_CLIENT;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl RegionHandler {
    /// Proposes placements until `apply` accepts one, choosing another node after each rejection. Hold the
    /// returned guard until the sandbox is created.
    pub(crate) async fn place(
        &self,
        needs: Requirements,
        constraint: PlacementConstraint,
        command: impl Fn(NodeId) -> RegionCommand,
    ) -> Result<PropagationGuard, OpError> {
        let mut attempts = Attempts::default();
        loop {
            let step =
                self.with_view(|view| plan_placement(view, needs, constraint, &attempts, rand::random()));
            match step.map_err(map_create_rejection)? {
                PlacementStep::Retry(delay) => self.delay(delay, &mut attempts).await,
                PlacementStep::Propose(target) => {
                    if let Some(trace_guard) = self.propose_on(target, &command, &mut attempts).await? {
                        return Ok(trace_guard);
                    }
                }
            }
        }
    }

    pub(super) fn with_view<T>(&self, plan: impl FnOnce(&RegionView<'_>) -> T) -> T {
        // The exclusions take a pass over all organizations, and matter only while sandboxes are queued.
        let exclusions = &match self.group.read(|region| region.queue().next().is_some()) {
            true => placement_exclusions(&self.cluster),
            false => Exclusions::default(),
        };
        let (name, loads) = (&self.region, &self.peers.loads());
        self.cluster.read(|cluster| {
            self.group.read(|region| plan(&RegionView { name, cluster, region, loads, exclusions }))
        })
    }

    /// Returns `None` if the node was refused and another one may be tried.
    pub(super) async fn propose_on(
        &self,
        Target { node_id, evictions }: Target,
        command: impl FnOnce(NodeId) -> RegionCommand,
        attempts: &mut Attempts,
    ) -> Result<Option<PropagationGuard>, OpError> {
        if !evictions.is_empty() {
            self.retire(node_id, evictions).await;
        }
        let command = command(node_id);
        self.check_footprint(&command)?;
        let trace_guard = propagate(&self.claims.link, node_id, &command);
        match self.group.propose(command).await.map_err(unavailable)? {
            RegionOutcome::Applied => Ok(Some(trace_guard)),
            RegionOutcome::Rejected(rejection) => {
                attempts.record_rejection(node_id, rejection.clone()).map_err(map_rejection)?;
                warn!(%node_id, %rejection, "placement rejected; retrying");
                Ok(None)
            }
        }
    }

    pub(super) async fn delay(&self, delay: Delay, attempts: &mut Attempts) {
        let started = Instant::now();
        match delay {
            Delay::Queue => {
                let mut changes = self.group.changes();
                changes.borrow_and_update();
                let _ = timeout(POLL_INTERVAL, changes.changed()).await;
            }
            Delay::Nodes => sleep(POLL_INTERVAL).await,
            Delay::Replica if self.group.status().learners.contains(&self.peers.me()) => {
                self.group.catch_up().await
            }
            Delay::Replica => {}
        }
        // Rounding up makes even the shortest delays add up to their limit.
        attempts.record_delay(delay, started.elapsed().as_millis() as u64 + 1);
    }
}

pub(crate) fn map_create_rejection(rejection: CreateRejection) -> OpError {
    match rejection {
        CreateRejection::WeakerThanMinimum(required) => OpError::Forbidden(format!(
            "the cluster or your organization requires {}; remove the label {ISOLATION}, or ask an administrator to lower the minimum isolation level",
            required.title()
        )),
        CreateRejection::WeakerThanSnapshot(snapshot, required) => OpError::BadRequest(format!(
            "sandboxes of {snapshot} run on {}; remove the label {ISOLATION}",
            required.title()
        )),
        CreateRejection::NoArchitecture(required) => OpError::BadRequest(format!(
            "the sandbox needs an {required} node, and this region has none; add one, or use another region or snapshot"
        )),
        CreateRejection::OtherArchitectureThanSnapshot(snapshot, actual) => OpError::BadRequest(format!(
            "the snapshot {snapshot} is for {actual}; request that architecture, or use another snapshot"
        )),
        CreateRejection::MountHidesDocker => OpError::BadRequest(format!(
            "{DOCKER_DATA} is reserved for Docker in this sandbox; choose another mount path"
        )),
        CreateRejection::NoEgressControl => {
            OpError::BadRequest(format!("no sandbox can have secrets or egress policies here: {NO_PROXY}"))
        }
        CreateRejection::NoBucketClient => OpError::BadRequest(NO_CLIENT.into()),
        CreateRejection::NoBucketClientBeside(resource) => OpError::BadRequest(format!(
            "the node of {resource} has no rclone, which mounts buckets (`apt install rclone`)"
        )),
        CreateRejection::NoIsolation(required) => OpError::BadRequest(format!(
            "the sandbox requires {} because of the label {ISOLATION} or {DOCKER}, the snapshot's class, the organization or the cluster's default, but no node in this region has it; ask an administrator to install it",
            required.title()
        )),
        CreateRejection::NoCapacity(unschedulable) => OpError::NoCapacity(unschedulable.to_string()),
        CreateRejection::NoCapacityBeside { node: SkippedNode { name, reason, .. }, resource } => {
            let message = format!(
                "the sandbox must run on {name}, beside {resource}, and that node cannot take it: {reason}"
            );
            match reason {
                // No other node may take it and waiting rarely helps, so clients are not told to retry.
                Reason::Cpus { .. }
                | Reason::Memory { .. }
                | Reason::Disk { .. }
                | Reason::Full { .. }
                | Reason::OtherArchitecture { .. }
                | Reason::NoBucketClient
                | Reason::NoEgressControl
                | Reason::NoVolumes
                | Reason::NoIsolation { .. } => OpError::Conflict(message),
                _ => OpError::NoCapacity(message),
            }
        }
        CreateRejection::Refused { nodes } => {
            OpError::NoCapacity(format!("{nodes} nodes refused the sandbox in turn; try again"))
        }
    }
}
