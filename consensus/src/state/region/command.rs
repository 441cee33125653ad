//! The commands in a region's log.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::architecture::Architecture;
use atoll_api::egress::EgressPolicy;
use atoll_api::ids::{
    ClaimId, ImageRef, NodeId, OrganizationId, RegionOrdinal, SandboxId, SnapshotId, WarmPoolId,
};
use atoll_api::incidents::Incident;
use atoll_api::isolation::Isolation;
use atoll_api::labels::LabelUpdate;
use atoll_api::sandbox::{Desired, Egress, Phase, Placement, Resources, SandboxSpec};
use atoll_api::secrets::AttachedSecrets;
use atoll_api::services::ServiceSpec;
use atoll_api::termination::{FailureCause, TerminationReason};
use atoll_api::tokens::TokenHash;
use serde::{Deserialize, Serialize};

use super::{
    BucketUpdate, BuildOutcome, CaptureKind, CaptureOutcome, DefaultQuota, ForkBatch, ForkSource,
    HistoryCommand, IdempotencyKey, Issuer, MemoryOutcome, MemoryPolicy, Move, NodeHealth, QuotaChange,
    RemovalLock, ReservedNames, SavedDisk, SupersededOutcome, Timeout, TimeoutChange,
};
use crate::state::outbox::OutboxCommand;

/// A region command. Variants and fields may be added but never removed. Every command is idempotent, so a
/// proposer may retry it if the response is lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegionCommand {
    /// Initializes the region. Proposed by its bootstrap node.
    #[serde(rename = "FoundRegion")]
    BootstrapRegion {
        ordinal: RegionOrdinal,
        /// Start time of usage metering per organization. The first value wins.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        metered_since_ms: Option<u64>,
        /// Start time of usage metering per sandbox. The first value wins.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        itemized_since_ms: Option<u64>,
        /// Starts to record the events of sandboxes.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        enables_timelines: bool,
    },
    /// Converts the state of earlier releases. Requires [`crate::ClusterGroup::is_upgraded`].
    Migrate {
        now_ms: u64,
    },
    /// A node announces or changes its capacity. An unknown node becomes Ready; the health of a known one does not
    /// change.
    OfferNode {
        node_id: NodeId,
        total: Resources,
        sandboxes_max: u32,
        now_ms: u64,
        /// `None` keeps the fencing setting and clears `away_ms`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        fence: Option<FencePromise>,
        /// `None` keeps the current value.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        isolation: Option<Isolation>,
        /// `None` keeps the current value.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        min_isolation: Option<Isolation>,
        /// `None` keeps the current value.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        vm: Option<bool>,
        /// `None` keeps the current value.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        architecture: Option<Architecture>,
    },
    /// `Down` marks the node's sandboxes Lost (exceptions: see [`NodeHealth::Down`]) and keeps their `desired`. `Ready`
    /// and `Cordoned` leave them Lost: only their owner knows their phase, and reports it by `ReportPhase`.
    #[serde(rename = "JudgeNode")]
    SetNodeHealth {
        node_id: NodeId,
        health: NodeHealth,
        now_ms: u64,
    },
    /// Acquires or releases a [`RemovalLock`].
    SetRemovalLock {
        node_id: NodeId,
        lock: RemovalLock,
        is_held: bool,
    },
    /// Marks a down node as permanently gone after an operator has removed it. Its sandboxes fail over if
    /// another node has their disks, regardless of fencing and failover settings.
    GiveUpNode {
        node_id: NodeId,
    },
    /// Removes a node permanently. Rejected while sandboxes are placed on it. If the node is down, sandboxes
    /// that are marked deleted are removed with it, because no owner is left to remove them.
    WithdrawNode {
        node_id: NodeId,
    },
    /// Creates a sandbox. A duplicate succeeds in any phase if the ID exists with the same organization,
    /// name, preview token and spec. Egress and resources are not compared, because they may have changed.
    CreateSandbox {
        sandbox_id: SandboxId,
        sandbox: Box<NewSandbox>,
        now_ms: u64,
    },
    /// Assigns a sandbox to a node and sets its phase to Pending. Requires the next generation, and that the
    /// owner is down or the sandbox is still Pending. A previously started sandbox is restored from its
    /// restore point, if it has one. Rejected for linked sandboxes, which must stay with their link target.
    PlaceSandbox {
        sandbox_id: SandboxId,
        placement: Placement,
        now_ms: u64,
    },
    /// Like `PlaceSandbox`, and remembers the disk on the lost node until `ReportSuperseded`. Requires
    /// [`ClusterState::is_upgraded`](crate::state::cluster::ClusterState::is_upgraded).
    FailOver {
        sandbox_id: SandboxId,
        placement: Placement,
        now_ms: u64,
    },
    /// Records what the node of an earlier `placement` has done with the disk that a `FailOver` left there.
    ReportSuperseded {
        sandbox_id: SandboxId,
        placement: Placement,
        outcome: SupersededOutcome,
        now_ms: u64,
    },
    /// Sets the desired state. Except for `Deleted`, the phase changes immediately, for example to Starting
    /// or Stopping, unless it is Pending or Lost. Repeating the current desired state has an effect only if
    /// it was not reached or no longer holds, such as `Running` for a sandbox that has failed or exited.
    /// - `Deleted` is final. It frees the name and revokes the tokens immediately. An archived sandbox has no
    ///   owner, so its record is also removed immediately. A proposer that retries a delete treats `NotFound`
    ///   as success.
    /// - `Stopped` means `Deleted` for an ephemeral sandbox (`auto_delete_minutes` 0).
    /// - `Paused` requires a running sandbox, and `Archived` a stopped one that is not ephemeral. Only
    ///   `UnarchiveSandbox` restores an archived sandbox.
    /// - Any state other than `Running` deletes the sandboxes that are linked to this one.
    SetDesired {
        sandbox_id: SandboxId,
        desired: Desired,
        now_ms: u64,
        /// The reason for an automatic change, shown to the user.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
    },
    /// Like `SetDesired`, but also records why the sandbox is stopped or deleted.
    Terminate {
        sandbox_id: SandboxId,
        desired: Desired,
        reason: TerminationReason,
        /// See [`SandboxRecord::stop_reason`].
        message: Option<String>,
        /// The `desired_version` that the proposer has read.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected_version: Option<u64>,
        now_ms: u64,
    },
    /// Archives a stopped sandbox from its restore point after its node is lost. The sandbox must be eligible
    /// for failover.
    ArchiveLost {
        sandbox_id: SandboxId,
        now_ms: u64,
    },
    /// Completes an archive from the sandbox's final restore point, because the owner was lost before it captured the
    /// disk.
    CompleteArchive {
        sandbox_id: SandboxId,
        now_ms: u64,
    },
    /// Reports a phase from the owner. Rejected with `StaleGeneration` unless the placement matches, and with
    /// `StaleReport` unless `desired_version` is current; the owner then sees the newer desired state and
    /// reports again.
    ///
    /// An owner reports `Starting` as soon as it begins, so Pending means that no start is known. A
    /// partitioned owner may have started the sandbox anyway. Once the sandbox is rescheduled, that owner's
    /// generation is stale and it removes its instance.
    ///
    /// `Stopped` deletes an ephemeral sandbox. `Stopped` and `Failed` delete the sandboxes that are linked to
    /// this one.
    ReportPhase {
        sandbox_id: SandboxId,
        placement: Placement,
        desired_version: u64,
        phase: Phase,
        now_ms: u64,
        /// The reason for an unrequested transition. See [`SandboxRecord::stop_reason`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
        /// With `Stopped`: whether the recorded restore point has the final contents of the disk.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        is_saved: Option<bool>,
    },
    /// A [`RegionCommand::ReportPhase`] of the failed phase, with its cause.
    ReportFailure {
        sandbox_id: SandboxId,
        placement: Placement,
        desired_version: u64,
        reason: String,
        cause: FailureCause,
        now_ms: u64,
    },
    /// A [`RegionCommand::ReportPhase`] of the running phase, for a sandbox that has lost its processes and restarted
    /// from its files.
    ReportColdStart {
        sandbox_id: SandboxId,
        placement: Placement,
        desired_version: u64,
        reason: String,
        cause: TerminationReason,
        now_ms: u64,
    },
    /// Records a problem that has not changed the sandbox's phase, in [`SandboxRecord::stop_reason`].
    ReportFault {
        sandbox_id: SandboxId,
        placement: Placement,
        reason: String,
    },
    /// Records whether the owner has frozen the sandbox for lack of disk space.
    ReportDiskPressure {
        sandbox_id: SandboxId,
        placement: Placement,
        is_frozen: bool,
    },
    /// Records whether the disk has acknowledged changes that its restore point lacks. Requires
    /// [`ClusterState::is_upgraded`](crate::state::cluster::ClusterState::is_upgraded).
    ReportAhead {
        sandbox_id: SandboxId,
        placement: Placement,
        is_ahead: bool,
    },
    /// Records that a paused sandbox's memory is on disk, and its image once that and the disk are replicated. Requires
    /// [`ClusterState::is_upgraded`](crate::state::cluster::ClusterState::is_upgraded).
    ReportSuspended {
        sandbox_id: SandboxId,
        placement: Placement,
        desired_version: u64,
        memory: Option<ImageRef>,
        now_ms: u64,
    },
    /// Starts a paused sandbox on another node, from its [replicated memory](super::SandboxRecord::replicated_memory).
    ResumeOn {
        sandbox_id: SandboxId,
        placement: Placement,
        now_ms: u64,
    },
    /// Lets the owner remove a paused or stopped sandbox whose restore point is `image`, until it is needed again. Requires
    /// [`ClusterState::is_upgraded`](crate::state::cluster::ClusterState::is_upgraded).
    Evict {
        sandbox_id: SandboxId,
        placement: Placement,
        desired_version: u64,
        image: ImageRef,
    },
    /// Records whether the sandbox's daemon has stopped responding.
    ReportUnresponsive {
        sandbox_id: SandboxId,
        placement: Placement,
        desired_version: u64,
        is_unresponsive: bool,
    },
    /// Adds the incidents that are newer than the last recorded one.
    ReportIncidents {
        sandbox_id: SandboxId,
        placement: Placement,
        incidents: Vec<Incident>,
    },
    /// Replaces the sandbox's egress policy.
    SetEgressPolicy {
        sandbox_id: SandboxId,
        policy: Option<Box<EgressPolicy>>,
        /// The value that the proposer has read.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected: Option<Box<EgressPolicy>>,
        now_ms: u64,
    },
    /// Replaces the sandbox's allow lists and outbound proxy. The egress policy is unchanged.
    SetEgress {
        sandbox_id: SandboxId,
        egress: Egress,
        /// The value that the proposer has read.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected: Option<Box<Egress>>,
        now_ms: u64,
    },
    /// Replaces the mapping from environment variables to secrets.
    SetSecrets {
        sandbox_id: SandboxId,
        secrets: AttachedSecrets,
        /// The value that the proposer has read.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected: Option<AttachedSecrets>,
        now_ms: u64,
    },
    /// Declares or replaces a service, or removes it if `spec` is `None`.
    SetService {
        sandbox_id: SandboxId,
        name: String,
        spec: Option<ServiceSpec>,
        now_ms: u64,
    },
    /// Removes the record of a deleted sandbox after its owner has cleaned up. Succeeds if the record is
    /// already gone.
    ReportDeleted {
        sandbox_id: SandboxId,
        placement: Placement,
        /// Timestamp of the webhook event.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        now_ms: Option<u64>,
    },
    /// Replaces the labels, except for pinned labels that it omits.
    SetLabels {
        sandbox_id: SandboxId,
        labels: BTreeMap<String, String>,
        now_ms: u64,
    },
    UpdateLabels {
        sandbox_id: SandboxId,
        update: LabelUpdate,
        now_ms: u64,
    },
    SetPublic {
        sandbox_id: SandboxId,
        public: bool,
        now_ms: u64,
    },
    /// Sets whether the preview of one port is public.
    SetPublicPort {
        sandbox_id: SandboxId,
        port: u16,
        public: bool,
        now_ms: u64,
    },
    SetIntervals {
        sandbox_id: SandboxId,
        intervals: Intervals,
        /// The value that the proposer has read.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected: Option<Intervals>,
        now_ms: u64,
    },
    /// Invalidates all signed file URLs of the sandbox. `version` must be the current version plus one; the
    /// current version is treated as a duplicate.
    RotateSigningKey {
        sandbox_id: SandboxId,
        version: u32,
        now_ms: u64,
    },
    /// A token that is not concurrent replaces the sandbox's previous such token, as Daytona's API specifies.
    IssueSshToken {
        token_hash: TokenHash,
        sandbox_id: SandboxId,
        expires_at_ms: u64,
        now_ms: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        issuer: Option<Issuer>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_concurrent: bool,
    },
    /// `None` revokes all SSH tokens of the sandbox.
    RevokeSshTokens {
        sandbox_id: SandboxId,
        token_hash: Option<TokenHash>,
    },
    IssuePreviewToken {
        token_hash: TokenHash,
        sandbox_id: SandboxId,
        port: u16,
        expires_at_ms: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        issuer: Option<Issuer>,
    },
    /// Revokes the SSH tokens and signed previews from these issuers, and the browser sessions for signed
    /// previews of the affected sandboxes.
    EndAccess {
        issuers: BTreeSet<Issuer>,
        now_ms: u64,
    },
    /// Revokes all signed previews of the sandbox.
    RevokePreviewTokens {
        sandbox_id: SandboxId,
        now_ms: u64,
    },
    RevokePreviewToken {
        sandbox_id: SandboxId,
        port: u16,
        token_hash: TokenHash,
    },
    /// Creates a sandbox with a copy of the parent's disk. Unless the parent is archived, the fork stays
    /// Pending until the parent's owner has captured the disk. Duplicates are handled as for `CreateSandbox`.
    ForkSandbox {
        parent: SandboxId,
        sandbox_id: SandboxId,
        sandbox: Box<NewSandbox>,
        now_ms: u64,
        #[serde(default, skip_serializing_if = "MemoryPolicy::is_nothing")]
        memory: MemoryPolicy,
        #[serde(default, skip_serializing_if = "ForkSource::is_owner")]
        source: ForkSource,
    },
    /// Creates forks that share one capture, in order, until the quota or the nodes are full. Rejected only if none
    /// can be created.
    ForkMany {
        batch: Box<ForkBatch>,
        now_ms: u64,
    },
    /// Replaces a reservation, or releases it if it has no names.
    SetReservedNames {
        id: uuid::Uuid,
        reserved: ReservedNames,
        now_ms: u64,
    },
    /// Changes a sandbox's checkpoint history, or rolls the sandbox back.
    History {
        sandbox_id: SandboxId,
        command: HistoryCommand,
        now_ms: u64,
    },
    /// Creates a sandbox whose image is still being built as snapshot `snapshot_id`. It stays Pending until
    /// `ReportBuild`. Duplicates are handled as for `CreateSandbox`.
    CreateUnbuilt {
        sandbox_id: SandboxId,
        snapshot_id: SnapshotId,
        sandbox: Box<NewSandbox>,
        now_ms: u64,
    },
    /// Creates a sandbox at the end of the queue for capacity, where it stays until `PlaceSandbox`. With
    /// `snapshot_id`, its image is still being built, as for `CreateUnbuilt`. Duplicates are handled as for
    /// `CreateSandbox`.
    QueueSandbox {
        sandbox_id: SandboxId,
        snapshot_id: Option<SnapshotId>,
        minutes: u32,
        /// The organization's queue limit.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        waiting_max: Option<u64>,
        sandbox: Box<NewSandbox>,
        now_ms: u64,
    },
    /// Deletes a sandbox that timed out in the queue. Its record stays readable for a day.
    TimeOutSandbox {
        sandbox_id: SandboxId,
        now_ms: u64,
    },
    /// Reports the result of the build that a sandbox waits for. Any node that sees it in the catalogue may
    /// report it, and the first report wins.
    ReportBuild {
        sandbox_id: SandboxId,
        snapshot_id: SnapshotId,
        outcome: BuildOutcome,
        now_ms: u64,
    },
    /// Requests a snapshot of the sandbox's disk from its owner. The sandbox must be Running, Paused or
    /// Stopped, and in its desired state. Idempotent while snapshot `id` is in progress or is the latest.
    SnapshotSandbox {
        sandbox_id: SandboxId,
        id: SnapshotId,
        name: String,
        now_ms: u64,
        #[serde(default, skip_serializing_if = "MemoryPolicy::is_nothing")]
        memory: MemoryPolicy,
    },
    /// Reports a capture. A fork gets its disk or fails. An archive gets its image or reverts to Stopped.
    ReportCapture {
        sandbox_id: SandboxId,
        placement: Placement,
        #[serde(rename = "number")]
        kind: CaptureKind,
        outcome: CaptureOutcome,
        /// Snapshots and checkpoints that were not created although the disk was captured, and why.
        #[serde(default)]
        refused: BTreeMap<uuid::Uuid, String>,
        now_ms: u64,
        /// Set only if a fork or snapshot requested memory.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        memory: Option<MemoryOutcome>,
    },
    /// Records the restore points of disks that were read at one moment, as `ReportCapture` does for one. Skips the disks
    /// that have been replaced. Requires [`ClusterState::is_upgraded`](crate::state::cluster::ClusterState::is_upgraded).
    ReportRestorePoints {
        disks: Vec<(SandboxId, Placement, CaptureOutcome)>,
        now_ms: u64,
    },
    /// Restores an archived sandbox on any node with capacity. Requires the next
    /// generation. The desired state becomes Running and the phase Pending.
    #[serde(rename = "RestoreSandbox")]
    UnarchiveSandbox {
        sandbox_id: SandboxId,
        placement: Placement,
        now_ms: u64,
    },
    /// Has no effect. See [`crate::moves::barrier`].
    Barrier,
    /// Drops tokens and tombstones that have expired by `now_ms`. Proposed by the leader on its tick.
    ExpireTokens {
        now_ms: u64,
    },
    /// Replaces the sandboxes' preview tokens after a rotation of the cluster secret, from which they are
    /// derived.
    ReplacePreviewTokens {
        tokens: BTreeMap<SandboxId, TokenHash>,
    },
    /// Creates a warm pool member without reserving its name. Duplicates are handled as for `CreateSandbox`.
    CreateWarm {
        sandbox_id: SandboxId,
        pool_id: WarmPoolId,
        sandbox: Box<NewSandbox>,
        now_ms: u64,
    },
    /// Turns a member of a warm pool into the requested sandbox, under the caller's name, as if it were created now.
    /// Accepted only if the member runs for this organization on the named node, the node is Ready, and the requested
    /// spec differs only in user, environment, secrets and egress, which the owner changes while the sandbox runs. Increments
    /// `desired_version`. Idempotent for the same claim.
    ClaimWarm {
        sandbox_id: SandboxId,
        claim_id: ClaimId,
        sandbox: Box<NewSandbox>,
        now_ms: u64,
    },
    /// Deletes a member of a warm pool. Rejected once it is claimed. No other desired state can be requested for a
    /// member.
    RetireWarm {
        sandbox_id: SandboxId,
        now_ms: u64,
    },
    /// Changes a sandbox's resources if its node has capacity. An increase is reserved immediately. The disk
    /// can never shrink, and growing it or reducing CPU or memory requires that the sandbox is not running.
    /// An archived sandbox gets the new resources when it is restored.
    ResizeSandbox {
        sandbox_id: SandboxId,
        resources: Resources,
        now_ms: u64,
    },
    /// Reports the result of a resize. On failure, the record reverts to the previous resources.
    ReportResized {
        sandbox_id: SandboxId,
        placement: Placement,
        resources: Resources,
        failure: Option<String>,
        now_ms: u64,
    },
    /// Moves the sandbox's deadline.
    SetTimeout {
        sandbox_id: SandboxId,
        change: TimeoutChange,
        now_ms: u64,
    },
    /// Applies the action of the sandbox's [`Timeout`], unless its deadline has moved past `now_ms`.
    EnforceDeadline {
        sandbox_id: SandboxId,
        now_ms: u64,
    },
    /// Schedules the sandbox's deletion. `None` cancels it.
    SetDestroyAt {
        sandbox_id: SandboxId,
        destroy_at_ms: Option<u64>,
        now_ms: u64,
    },
    /// Moves a running sandbox to another node after the owner has frozen it and taken `checkpoint`. Requires
    /// the next generation. The phase becomes Pending.
    MoveSandbox {
        sandbox_id: SandboxId,
        from: Placement,
        placement: Placement,
        checkpoint: Box<SavedDisk>,
        now_ms: u64,
        /// See [`SandboxRecord::memory`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        memory: Option<ImageRef>,
    },
    /// Updates the record of the disk's copy in the region's bucket. An older copy never replaces a newer
    /// one. Rejected with `StaleGeneration` unless the placement matches.
    NoteBucketCopy {
        sandbox_id: SandboxId,
        placement: Placement,
        #[serde(rename = "news")]
        update: BucketUpdate,
    },
    /// Changes an organization's quota without affecting running sandboxes.
    ChangeQuota {
        organization_id: OrganizationId,
        change: QuotaChange,
        /// Keeps the quota as an override even if it equals the default.
        #[serde(default, skip_serializing_if = "std::ops::Not::not", rename = "stays")]
        pinned: bool,
    },
    /// Copies the cluster's default quota into the region. Older versions are ignored.
    SetDefaultQuota(DefaultQuota),
    /// Raises the lowest revision of the organization's egress rule sets that owners may enforce. An owner whose
    /// cluster replica is older denies the traffic instead.
    RequireRuleSets {
        organization_id: OrganizationId,
        revision: u64,
    },
    /// Updates the webhook outbox.
    Outbox(OutboxCommand),
    /// `MoveSandbox` for volumes and the running sandboxes that mount them.
    MoveGroup {
        moves: Vec<Move>,
        now_ms: u64,
    },
}

/// A node's guarantee that it freezes its sandboxes when its lease expires, before they can fail over. A node
/// that is about to restart sets `away_ms` to extend that deadline. Sandboxes do not fail over from nodes
/// without this guarantee.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencePromise {
    pub fences: bool,
    pub away_ms: u64,
    /// `None` keeps the recorded terms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseTerms>,
}

/// The settings of one node that determine when a failover is safe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerms {
    /// The log index that the node had applied. Only a higher serial replaces the terms, so a delayed proposal cannot.
    pub serial: u64,
    /// How long the node's sandboxes run after a grant.
    pub duration_ms: u64,
    pub raft_heartbeat_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSandbox {
    pub organization_id: OrganizationId,
    pub name: String,
    pub spec: SandboxSpec,
    pub labels: BTreeMap<String, String>,
    /// See [`SandboxRecord::pinned_labels`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pinned_labels: BTreeSet<String>,
    pub public: bool,
    pub intervals: Intervals,
    pub preview_token_hash: TokenHash,
    pub node_id: NodeId,
    /// See [`SandboxRecord::destroy_at_ms`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destroy_at_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<IdempotencyKey>,
    /// See [`SandboxRecord::memory`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<ImageRef>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intervals {
    pub auto_stop_minutes: u32,
    #[serde(default)]
    pub auto_pause_minutes: u32,
    pub auto_archive_minutes: u32,
    pub auto_delete_minutes: i32,
    /// Whether auto-stop deletes the sandbox. `None` in older log entries and records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deletes_when_idle: Option<bool>,
    /// `SetIntervals` leaves it unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Timeout>,
}
