//! What is in a region's log.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{ClaimId, NodeId, OrganizationId, RegionOrdinal, SandboxId, WarmPoolId};
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::{Desired, Egress, Phase, Placement, Resources, SandboxSpec};
use atoll_api::tokens::TokenHash;
use serde::{Deserialize, Serialize};

use super::{
    BucketUpdate, BuildOutcome, CaptureOutcome, Checkpoint, CreateRequest, DefaultQuota, Issuer,
    MemoryOutcome, MemoryPolicy, Move, NodeHealth, QuotaChange,
};
use crate::state::outbox::OutboxCommand;

/// The commands of a region's log. Variants and fields are only ever added. Every command is idempotent: a proposer
/// that lost the leader's answer may repeat it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegionCommand {
    /// Proposed by the region's founder.
    FoundRegion {
        ordinal: RegionOrdinal,
        /// What organizations use is counted from then on. Said again with it once every node can count. Nodes of earlier releases drop it, so that they
        /// can still join.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        metered_since_ms: Option<u64>,
        /// The same for what each sandbox uses. The first time counts.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        itemized_since_ms: Option<u64>,
    },
    /// A node announces or changes its capacity. An unknown node becomes Ready; the health of a known one does not
    /// change.
    OfferNode {
        node_id: NodeId,
        total: Resources,
        sandboxes_max: u32,
        now_ms: u64,
        /// `None`: as before, and the node is not away. Nodes of earlier releases drop it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        fence: Option<FencePromise>,
        /// `None`: as before. Nodes of earlier releases drop it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        isolation: Option<Isolation>,
    },
    /// `Down` marks the node's sandboxes Lost (exceptions: see [`NodeHealth::Down`]) and keeps their `desired`. `Ready`
    /// and `Cordoned` leave them Lost: only their owner knows their phase, and reports it by `ReportPhase`.
    JudgeNode {
        node_id: NodeId,
        health: NodeHealth,
        now_ms: u64,
    },
    /// An operator has removed the node from the cluster, so nothing waits for it any more: its sandboxes start elsewhere if another
    /// node has their disks, whatever was agreed. Only of a node that is Down.
    GiveUpNode {
        node_id: NodeId,
    },
    /// Removes a node for good. Rejected while sandboxes are placed there. If the node is Down, sandboxes that are
    /// marked deleted do not count and are removed with it, as no owner is left to do that.
    WithdrawNode {
        node_id: NodeId,
    },
    /// A repetition is accepted if the id exists with the same organization, name, preview token and spec, whatever has
    /// become of the sandbox since. Egress and resources are not compared, as they may have been changed.
    CreateSandbox {
        sandbox_id: SandboxId,
        sandbox: Box<NewSandbox>,
        now_ms: u64,
    },
    /// Accepted only with the record's generation + 1, and only if the owner is Down or nobody has started the sandbox
    /// (Pending). The phase becomes Pending. One that was started is made from its checkpoint, if it has one. Rejected for linked sandboxes, which must be on the node of the other one.
    PlaceSandbox {
        sandbox_id: SandboxId,
        placement: Placement,
        now_ms: u64,
    },
    /// Except for `Deleted`, the phase changes at once, for example to Starting or Stopping, unless nobody has started
    /// the sandbox (Pending) or its state is unknown (Lost). Repeating the current desired state has an effect only if
    /// it was not reached or no longer holds, such as `Running` for a sandbox that has failed or stopped by itself.
    /// - `Deleted` is final. It frees the name and revokes the tokens at once. An archived sandbox has no owner, so its
    ///   record is removed at once, too. A proposer that repeats a delete treats `NotFound` as success.
    /// - `Stopped` means `Deleted` for an ephemeral sandbox (`auto_delete_minutes` 0).
    /// - `Paused` requires a running sandbox, and `Archived` a stopped one that is not ephemeral. An archived sandbox
    ///   comes back only by `RestoreSandbox`.
    /// - Everything but `Running` deletes the sandboxes that are linked to this one.
    SetDesired {
        sandbox_id: SandboxId,
        desired: Desired,
        now_ms: u64,
        /// Shown to the user if no user requested this. Nodes of earlier releases drop it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
    },
    /// The checkpoint of a stopped sandbox whose node is lost becomes its archive. Only of one that could start elsewhere.
    ArchiveLost {
        sandbox_id: SandboxId,
        now_ms: u64,
    },
    /// Completes an archive from the sandbox's final checkpoint, because the owner was lost before it captured the disk.
    CompleteArchive {
        sandbox_id: SandboxId,
        now_ms: u64,
    },
    /// The owner's report. Rejected with `StaleGeneration` unless node and generation are the record's own, and with
    /// `StaleReport` unless `desired_version` is the newest: the owner will see the newer desired state and report
    /// again.
    /// An owner reports `Starting` as soon as it begins, so Pending means that no start is known. An owner that was cut
    /// off may have started the sandbox all the same. Once the sandbox is placed again, that owner's generation is
    /// stale, and it removes its copy.
    /// `Stopped` deletes an ephemeral sandbox. `Stopped` and `Failed` delete the sandboxes that are linked to this one.
    ReportPhase {
        sandbox_id: SandboxId,
        placement: Placement,
        desired_version: u64,
        phase: Phase,
        now_ms: u64,
        /// Why it came to this phase otherwise than was asked: see [`SandboxRecord::stop_reason`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
        /// With `Stopped`: whether the recorded checkpoint has the final contents of the disk. Earlier releases ignore it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        is_saved: Option<bool>,
    },
    /// Replaces the rules for what the sandbox may connect to.
    SetEgress {
        sandbox_id: SandboxId,
        egress: Egress,
        now_ms: u64,
    },
    /// Replaces the secrets that the sandbox's variables stand for.
    SetSecrets {
        sandbox_id: SandboxId,
        secrets: BTreeMap<String, uuid::Uuid>,
        now_ms: u64,
    },
    /// The owner has removed everything of a sandbox that is marked deleted, so its record is removed. Accepted if the
    /// record is gone already.
    ReportDeleted {
        sandbox_id: SandboxId,
        placement: Placement,
        /// For webhooks. Nodes of earlier releases drop it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        now_ms: Option<u64>,
    },
    SetLabels {
        sandbox_id: SandboxId,
        labels: BTreeMap<String, String>,
        now_ms: u64,
    },
    SetPublic {
        sandbox_id: SandboxId,
        public: bool,
        now_ms: u64,
    },
    /// Sets whether anybody may open the preview of one port. Proposed only if every node supports it.
    SetPublicPort {
        sandbox_id: SandboxId,
        port: u16,
        public: bool,
        now_ms: u64,
    },
    SetIntervals {
        sandbox_id: SandboxId,
        intervals: Intervals,
        now_ms: u64,
    },
    /// Invalidates all earlier links to the sandbox's files. `version` must be the record's + 1; the record's own
    /// version counts as a repetition.
    RotateSigningKey {
        sandbox_id: SandboxId,
        version: u32,
        now_ms: u64,
    },
    /// Replaces every earlier SSH token of the sandbox, as the public API specifies.
    IssueSshToken {
        token_hash: TokenHash,
        sandbox_id: SandboxId,
        expires_at_ms: u64,
        now_ms: u64,
        /// Set only if every node supports it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        issuer: Option<Issuer>,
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
        /// Set only if every node supports it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        issuer: Option<Issuer>,
    },
    /// Ends the SSH tokens and signed previews that these people have made, with what browsers keep of signed previews of the same sandboxes.
    /// Proposed only if every node supports it.
    EndAccess {
        issuers: BTreeSet<Issuer>,
        now_ms: u64,
    },
    /// All of the sandbox's. Proposed only if every node supports it.
    RevokePreviewTokens {
        sandbox_id: SandboxId,
        now_ms: u64,
    },
    RevokePreviewToken {
        sandbox_id: SandboxId,
        port: u16,
        token_hash: TokenHash,
    },
    /// Creates a sandbox with a copy of the parent's disk. Unless the parent is archived, the new sandbox stays
    /// Pending, and no node starts it, until the parent's owner has captured the disk. Repetitions are treated as for
    /// `CreateSandbox`.
    ForkSandbox {
        parent: SandboxId,
        sandbox_id: SandboxId,
        sandbox: Box<NewSandbox>,
        now_ms: u64,
        #[serde(default, skip_serializing_if = "MemoryPolicy::is_nothing")]
        memory: MemoryPolicy,
    },
    /// Creates a sandbox whose image is still being built, as the snapshot `snapshot_id` of the catalogue. It stays
    /// Pending, and no node starts it, until `ReportBuild`. Repetitions are treated as for `CreateSandbox`.
    CreateUnbuilt {
        sandbox_id: SandboxId,
        snapshot_id: uuid::Uuid,
        sandbox: Box<NewSandbox>,
        now_ms: u64,
    },
    /// Creates a sandbox that waits for a node with room, after all that wait already. `PlaceSandbox` ends that. With `snapshot_id` its image is
    /// still being built, as for `CreateUnbuilt`. Repetitions are treated as for `CreateSandbox`. Proposed only if every node supports it.
    QueueSandbox {
        sandbox_id: SandboxId,
        snapshot_id: Option<uuid::Uuid>,
        minutes: u32,
        sandbox: Box<NewSandbox>,
        now_ms: u64,
    },
    /// Deletes a sandbox that has waited for room in vain. Its record can be read for a day. Proposed only if every node supports it.
    TimeOutSandbox {
        sandbox_id: SandboxId,
        now_ms: u64,
    },
    /// The result of the build that a sandbox waits for. Any node that sees it in the catalogue may report it; the
    /// first report counts.
    ReportBuild {
        sandbox_id: SandboxId,
        snapshot_id: uuid::Uuid,
        outcome: BuildOutcome,
        now_ms: u64,
    },
    /// Requests a snapshot of the sandbox's disk from its owner. The sandbox must be Running, Paused or Stopped, and
    /// that must be its desired state. A repetition is accepted while the snapshot `id` is in progress or was the last.
    SnapshotSandbox {
        sandbox_id: SandboxId,
        id: uuid::Uuid,
        name: String,
        now_ms: u64,
        #[serde(default, skip_serializing_if = "MemoryPolicy::is_nothing")]
        memory: MemoryPolicy,
    },
    /// The owner has captured the disk, or failed to. This completes all captures up to `number`: a fork gets its disk
    /// or fails; an archive gets its checkpoint, or the desired state becomes Stopped again.
    /// Number 0 completes none: it is a checkpoint that nobody has requested, from which the sandbox starts when its node is lost. It does
    /// not count as a change of the sandbox. Nodes of earlier releases ignore it.
    ReportCapture {
        sandbox_id: SandboxId,
        placement: Placement,
        number: u64,
        outcome: CaptureOutcome,
        /// Snapshots that were not created although the disk was captured, and why.
        #[serde(default)]
        refused: BTreeMap<uuid::Uuid, String>,
        now_ms: u64,
        /// Set only if a fork or a snapshot has asked for it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        memory: Option<MemoryOutcome>,
    },
    /// Creates an archived sandbox again from its checkpoint, on any node with room. Accepted only with the record's
    /// generation + 1. The desired state becomes Running and the phase Pending.
    RestoreSandbox {
        sandbox_id: SandboxId,
        placement: Placement,
        now_ms: u64,
    },
    /// Drops tokens and tombstones that have expired by `now_ms`. Proposed by the leader on its tick.
    ExpireTokens {
        now_ms: u64,
    },
    /// The cluster has another secret, which sandboxes' own preview tokens are derived from.
    ReplacePreviewTokens {
        tokens: BTreeMap<SandboxId, TokenHash>,
    },
    /// Creates a member of a warm pool. Its name is not reserved. Repetitions are treated as for `CreateSandbox`.
    CreateWarm {
        sandbox_id: SandboxId,
        pool_id: WarmPoolId,
        sandbox: Box<NewSandbox>,
        now_ms: u64,
    },
    /// Turns a member of a warm pool into the requested sandbox, under the caller's name, as if it were created now.
    /// Accepted only if the member runs for this organization on the named node, the node is Ready, and the requested
    /// spec differs only in user, environment, secrets and egress, which the owner changes while the sandbox runs. Increments
    /// `desired_version`. Repetitions with the same claim are accepted.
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
    /// Changes a sandbox's resources, if its node has room; an increase is reserved at once. A disk can only grow, and
    /// only while the sandbox is not running; CPU and memory can shrink only then. An archived sandbox has no owner, so
    /// it gets the new resources when it is restored.
    ResizeSandbox {
        sandbox_id: SandboxId,
        resources: Resources,
        now_ms: u64,
    },
    /// The owner has applied the new resources, or could not: then the record returns to the previous ones.
    ReportResized {
        sandbox_id: SandboxId,
        placement: Placement,
        resources: Resources,
        failure: Option<String>,
        now_ms: u64,
    },
    /// `None`: the sandbox is not deleted at a set time.
    SetDestroyAt {
        sandbox_id: SandboxId,
        destroy_at_ms: Option<u64>,
        now_ms: u64,
    },
    /// The owner hands a running sandbox to another node: it has frozen it, and this is what its disk has. Accepted only with the record's
    /// generation + 1. The phase becomes Pending.
    MoveSandbox {
        sandbox_id: SandboxId,
        from: Placement,
        placement: Placement,
        checkpoint: Box<Checkpoint>,
        now_ms: u64,
        /// See [`SandboxRecord::memory`]. Proposed only if every node supports it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        memory: Option<String>,
    },
    /// What the region's bucket has of the sandbox's disk. Only a newer copy replaces another. Rejected with `StaleGeneration` unless the
    /// placement is the record's own.
    NoteBucketCopy {
        sandbox_id: SandboxId,
        placement: Placement,
        news: BucketUpdate,
    },
    /// What runs already stays, whatever the new limits are. Proposed only if every node supports it.
    ChangeQuota {
        organization_id: OrganizationId,
        change: QuotaChange,
        /// The quota is the organization's own from now on, even if it is like the default. Proposed only if every node supports it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        stays: bool,
    },
    /// What the cluster has for organizations without a quota of their own here. An earlier one than the region's changes nothing. Proposed only if
    /// every node supports it.
    SetDefaultQuota(DefaultQuota),
    /// About the events for webhooks. Proposed only if every node supports it.
    Outbox(OutboxCommand),
    /// `MoveSandbox` for volumes and the running sandboxes that mount them. Proposed only if every node supports it.
    MoveGroup {
        moves: Vec<Move>,
        now_ms: u64,
    },
}

/// Whether a node freezes its sandboxes before anybody may place them elsewhere: that is when it was out of touch with the region's leader for
/// as long as a node may be, or for `away_ms` longer. It says the latter when it is about to restart. Nobody places the sandboxes of a node
/// elsewhere that has not promised it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencePromise {
    pub fences: bool,
    pub away_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSandbox {
    pub organization_id: OrganizationId,
    pub name: String,
    pub spec: SandboxSpec,
    pub labels: BTreeMap<String, String>,
    pub public: bool,
    pub intervals: Intervals,
    pub preview_token_hash: TokenHash,
    pub node_id: NodeId,
    /// See [`SandboxRecord::destroy_at_ms`]. Set only if every node supports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destroy_at_ms: Option<u64>,
    /// Set only if every node supports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<CreateRequest>,
    /// See [`SandboxRecord::memory`]. Set only if every node supports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intervals {
    pub auto_stop_minutes: u32,
    #[serde(default)]
    pub auto_pause_minutes: u32,
    pub auto_archive_minutes: u32,
    pub auto_delete_minutes: i32,
}
