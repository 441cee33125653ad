//! Feature gates for rolling upgrades.
//!
//! Each node announces the newest command version that it understands. A feature may be used once the lowest
//! version in the cluster has reached the version that introduced the feature.

use atoll_api::isolation::Isolation;

use crate::group::ClusterGroup;
use crate::state::cluster::ClusterState;

/// The newest command version that this build understands.
///
/// Unless a node is lost, the commands that a leader proposes automatically are all of version 1, because a
/// node of that version may join later and replay the log.
pub const COMMAND_VERSION: u32 = 22;

/// A capability that every node must have before any node uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// Warm pools.
    WarmPools,
    /// Public mesh addresses, and reachability checks between a joining node and all members.
    PublicAddresses,
    /// Lookups that another region keeps confirming.
    LookupWatches,
    /// Registries, and snapshots that belong to an organization.
    Catalogue,
    /// Sandboxes that wait for an image build.
    Builds,
    /// Signed file URLs and the rotation of their signing keys.
    SigningKeys,
    /// Resizing a sandbox, and deleting it at a set time.
    Resizing,
    /// Sandbox lists with every sort order and filter.
    SortedLists,
    /// Reports between nodes about which sandboxes are in use.
    ActivityReports,
    /// Cluster-wide settings, and reports of the settings of each node.
    ClusterSettings,
    /// Nodes declare the duration of their lease, and leaders wait for it.
    LeaseTerms,
    /// Linked sandboxes.
    LinkedSandboxes,
    /// Cordoned nodes.
    Cordons,
    /// Restore points of running sandboxes, and failover from them.
    RestorePoints,
    /// Rotation of the cluster's CA, its secret and the SSH host key.
    KeyRotation,
    /// API keys that users create, and their permissions.
    ApiKeys,
    /// Copies of disks in the region's bucket.
    ReplicaBucket,
    /// Volumes.
    Volumes,
    /// Trace context sent to the owner of a new sandbox.
    Traces,
    /// Secrets.
    Secrets,
    /// Secrets have metadata, and count the changes of their value.
    SecretMetadata,
    /// A sandbox's secrets can include [`atoll_api::secrets::HeaderRule`]s.
    HeaderRules,
    /// More than one organization.
    Organizations,
    /// Tokens scoped to one sandbox, and idempotent creates.
    SandboxTokens,
    /// Sandboxes that use an outbound proxy.
    OutboundProxies,
    /// Egress policies, egress logs and scoped secrets.
    EgressPolicies,
    /// Compare-and-swap updates of egress policies.
    EgressPolicyUpdates,
    /// Named sets of egress rules.
    EgressRuleSets,
    /// Snapshots that record the network settings of their source sandbox.
    SnapshotEgress,
    /// Snapshots that must include memory, and whose sandboxes resume from it by default.
    RequiredSnapshotMemory,
    /// Typed causes beside the failure messages of sandboxes and snapshots.
    FailureCauses,
    /// Members, logins, invitations and quotas.
    Members,
    /// Linking an account that uses API keys to an SSO login.
    LoginLinks,
    /// Sandboxes that require gVisor.
    Isolation,
    /// Webhooks.
    Webhooks,
    /// Webhook resends that respect the queue limit.
    BoundedResends,
    /// Compare-and-swap updates of a sandbox's network rules, secrets and intervals.
    ConditionalUpdates,
    /// Atomic changes of individual labels, and pinned labels.
    LabelUpdates,
    /// Certificates from a public CA.
    Acme,
    /// The journal of the Raft log.
    Journal,
    /// Sandbox tokens that are revoked when their issuer leaves the organization.
    TokenIssuers,
    /// A default quota for organizations.
    DefaultQuota,
    /// Events sent to other regions.
    RemoteEvents,
    /// Creates that wait for capacity.
    CreateQueue,
    /// Queues that hold a whole job.
    LongQueues,
    /// Heartbeats that the region's leader relays to the other nodes.
    RelayedHeartbeats,
    /// Slower Raft heartbeats in idle groups.
    IdleHeartbeats,
    /// Paused sandboxes whose memory is on disk.
    SuspendToDisk,
    /// Buckets that are mounted like volumes.
    BucketMounts,
    /// Usage records per sandbox.
    ItemizedUsage,
    /// Forks that resume from their parent's memory.
    MemoryForks,
    /// ACME TLS-ALPN-01 challenges.
    TlsAlpnChallenges,
    /// Sandbox names that are reserved across all regions.
    GlobalNames,
    /// Name reservations in the region's log instead of the cluster's.
    RegionalReservations,
    /// Organization settings.
    OrganizationSettings,
    /// Custom domains.
    CustomDomains,
    /// A domain for which the nodes answer DNS queries.
    ClusterDomain,
    /// Docker inside sandboxes.
    DockerInSandbox,
    /// Snapshots whose sandboxes run under gVisor.
    SandboxClasses,
    /// Exchange of the last use of API keys and sandboxes between nodes.
    LastUses,
    /// Sandbox lists filtered by class.
    ClassFilter,
    /// Moving unmounted volumes to other nodes.
    VolumeMoves,
    /// Archiving the idle sandboxes of a lost node from their restore points.
    LostNodeArchives,
    /// Records that say whether the last restore point has failed or is still pending.
    RestorePointStatus,
    /// Named checkpoints, rollbacks, and several forks from one capture.
    CheckpointHistory,
    /// Requests for the images that a node stores.
    Inventories,
    /// Moving volumes together with the sandboxes that mount them.
    GroupMoves,
    /// Completing an archive whose node was lost before it had captured the disk.
    InterruptedArchives,
    /// Restoring more than one region from a backup.
    RegionRestore,
    /// Sandbox disks with renamed image directories.
    DirRedirects,
    /// Saved disks that store large files as patches.
    FilePatches,
    /// Tokens and invitations that are revoked with the API key that issued them.
    KeyBoundTokens,
    /// Indexed layers that are fetched on demand, and warming of images.
    LazyImages,
    DiskPressureReports,
    /// Reports that a sandbox's daemon is not responding.
    UnresponsiveReports,
    /// Timeouts that delete, pause or stop a running sandbox.
    Timeouts,
    /// Idle policies that change atomically, and that delete a sandbox without making it ephemeral.
    IdlePolicies,
    /// Tags of E2B templates that are stored with a snapshot.
    TemplateTags,
    /// Builds whose COPY reads one uploaded archive by itself.
    ArchiveCopies,
    /// Removing and resetting regions, and nodes that do not vote until they have started.
    RegionLifecycle,
    /// Removal locks and checked removals, so that the server refuses a node removal that loses data.
    GuardedRemoval,
    /// Restoring a lost region from a backup into the surviving cluster.
    LostRegionRestore,
    /// SSH tokens that do not replace each other, and their listing and revocation by ID.
    ConcurrentSshTokens,
    /// Lookups with which another region learns whether a sandbox is about to fail over.
    PlacementLookups,
    /// Declared services.
    Services,
    /// Termination reasons for automatic stops, and for deleted sandboxes.
    TerminationReasons,
    /// The history of each sandbox's events.
    Timelines,
    /// Join tokens that carry mesh addresses.
    JoinTokenPeers,
    /// Join tokens that carry region names.
    JoinTokenRegions,
    /// A single join token can be revoked.
    JoinTokenRevocation,
    /// Requests for a restore point that say which one satisfies them.
    ConfirmedSaves,
    /// Rollbacks, forks and checkpoints of a sandbox whose node is lost, and pruned images in histories.
    OwnerlessDisks,
    /// Diffs with the live disk.
    LiveDiffs,
    /// Histories that list their rollbacks.
    RollbackMarks,
    /// Automatic checkpoints that become manual ones.
    PinnedCheckpoints,
    /// Batches of forks with names and labels.
    NamedForks,
    /// Forks into another region.
    CrossRegionForks,
    /// Raft messages that keep a leader in place while a disk is slow.
    Keepalives,
    /// Probes of the links between regions, and access lists for replicas that lag behind.
    RegionProbes,
    /// Creates that name their node.
    RequestedNodes,
    /// Measurements of clocks and links between nodes.
    Diagnostics,
    /// Runners claim the layers of a new sandbox at once, so that unused layers need no grace period.
    SandboxLayerClaims,
    /// Raft messages that ask the voters before an election.
    PreVotes,
    /// Stops that apply only if the desired state has not changed since the proposer read it.
    ConditionalStops,
    /// The CPU architectures of nodes, snapshots and sandboxes.
    Architectures,
    /// Nodes that register their minimum isolation level.
    MinIsolation,
    /// A default isolation level for the cluster.
    DefaultIsolation,
    /// The isolation level `vm`, whose name earlier releases cannot parse.
    VmIsolation,
    /// Reports that a sandbox has restarted from its files instead of resuming.
    ColdStartReports,
    /// Backups that the cluster's leader writes on a schedule.
    ScheduledBackups,
    /// Moving paused sandboxes with their saved memory.
    PausedMoves,
}

impl Feature {
    /// The first command version with this feature. Released nodes rely on these numbers, so they never change.
    pub const fn since(self) -> u32 {
        match self {
            Self::WarmPools | Self::Catalogue => 2,
            Self::Builds => 3,
            Self::TemplateTags | Self::ArchiveCopies => 21,
            Self::SigningKeys => 4,
            Self::Resizing | Self::SortedLists | Self::ActivityReports => 5,
            Self::LinkedSandboxes => 6,
            Self::Cordons | Self::RestorePoints => 7,
            Self::KeyRotation | Self::ApiKeys | Self::ReplicaBucket | Self::Volumes | Self::Traces => 8,
            Self::Secrets => 9,
            Self::ConcurrentSshTokens | Self::PlacementLookups => 21,
            Self::Organizations | Self::SandboxTokens | Self::OutboundProxies => 10,
            Self::Members => 11,
            Self::FailureCauses => 21,
            Self::Isolation | Self::Webhooks => 12,
            Self::Acme
            | Self::Journal
            | Self::TokenIssuers
            | Self::DefaultQuota
            | Self::RemoteEvents
            | Self::CreateQueue
            | Self::SuspendToDisk => 13,
            Self::BucketMounts | Self::ItemizedUsage | Self::MemoryForks => 14,
            Self::TlsAlpnChallenges
            | Self::GlobalNames
            | Self::OrganizationSettings
            | Self::CustomDomains => 15,
            Self::ClusterDomain | Self::Architectures => 21,
            Self::RequestedNodes | Self::Diagnostics => 21,
            Self::MinIsolation | Self::DefaultIsolation | Self::VmIsolation => 21,
            Self::DockerInSandbox | Self::SandboxClasses => 16,
            Self::LastUses | Self::ClassFilter | Self::VolumeMoves => 17,
            Self::LostNodeArchives => 18,
            Self::EgressPolicyUpdates | Self::EgressRuleSets => 21,
            Self::LiveDiffs | Self::RollbackMarks | Self::PinnedCheckpoints | Self::NamedForks => 21,
            Self::DiskPressureReports | Self::UnresponsiveReports | Self::ConditionalStops => 21,
            Self::RestorePointStatus
            | Self::Inventories
            | Self::GroupMoves
            | Self::InterruptedArchives
            | Self::DirRedirects
            | Self::RegionRestore
            | Self::KeyBoundTokens => 19,
            Self::RegionLifecycle
            | Self::LongQueues
            | Self::BoundedResends
            | Self::ConditionalUpdates
            | Self::RelayedHeartbeats
            | Self::IdleHeartbeats
            | Self::CheckpointHistory
            | Self::LazyImages
            | Self::Services
            | Self::Timeouts
            | Self::TerminationReasons
            | Self::JoinTokenPeers
            | Self::EgressPolicies => 20,
            Self::ConfirmedSaves | Self::OwnerlessDisks | Self::Keepalives | Self::SandboxLayerClaims => 21,
            Self::ClusterSettings
            | Self::ColdStartReports
            | Self::CrossRegionForks
            | Self::FilePatches
            | Self::GuardedRemoval
            | Self::HeaderRules
            | Self::IdlePolicies
            | Self::JoinTokenRegions
            | Self::JoinTokenRevocation
            | Self::LabelUpdates
            | Self::LeaseTerms
            | Self::LoginLinks
            | Self::LookupWatches
            | Self::LostRegionRestore
            | Self::PausedMoves
            | Self::PreVotes
            | Self::PublicAddresses
            | Self::RegionProbes
            | Self::RegionalReservations
            | Self::RequiredSnapshotMemory
            | Self::ScheduledBackups
            | Self::SecretMetadata
            | Self::SnapshotEgress
            | Self::Timelines => 22,
        }
    }
}

/// The reason why a feature cannot be used yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    /// An operator holds the cluster at an older version.
    #[error("this feature is disabled until you run `atoll cluster upgrade-finish`")]
    UpgradeHeld,
    /// At least one node runs a release without the feature.
    #[error("some nodes run an older version that {lacking}; upgrade them")]
    OlderNodes { lacking: &'static str },
}

impl ClusterState {
    /// Whether every node has the feature and no upgrade hold excludes it.
    pub fn supports(&self, feature: Feature) -> bool {
        self.command_version() >= feature.since()
    }

    /// Fails unless the cluster supports the feature. `lacking` completes the phrase "an older version that …".
    pub fn require(&self, feature: Feature, lacking: &'static str) -> Result<(), Unsupported> {
        match (self.supports(feature), self.held_version) {
            (true, _) => Ok(()),
            (false, Some(_)) => Err(Unsupported::UpgradeHeld),
            (false, None) => Err(Unsupported::OlderNodes { lacking }),
        }
    }

    /// Fails unless every node understands the isolation level.
    pub fn require_level(&self, level: Isolation) -> Result<(), Unsupported> {
        match level {
            Isolation::SharedKernel => Ok(()),
            Isolation::Gvisor => self.require(Feature::Isolation, "does not support isolation levels"),
            Isolation::Vm => self.require(Feature::VmIsolation, "does not support virtual machines"),
        }
    }
}

impl ClusterGroup {
    /// [`ClusterState::supports`] on the local replica.
    pub fn supports(&self, feature: Feature) -> bool {
        self.read(|state| state.supports(feature))
    }

    /// [`ClusterState::require`] on the local replica.
    pub fn require(&self, feature: Feature, lacking: &'static str) -> Result<(), Unsupported> {
        self.read(|state| state.require(feature, lacking))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_features_keep_their_versions() {
        for (feature, version) in [
            (Feature::WarmPools, 2),
            (Feature::Catalogue, 2),
            (Feature::Builds, 3),
            (Feature::SigningKeys, 4),
            (Feature::Resizing, 5),
            (Feature::LinkedSandboxes, 6),
            (Feature::Cordons, 7),
            (Feature::RestorePoints, 7),
            (Feature::KeyRotation, 8),
            (Feature::ApiKeys, 8),
            (Feature::ReplicaBucket, 8),
            (Feature::Volumes, 8),
            (Feature::BucketMounts, 14),
            (Feature::Secrets, 9),
            (Feature::Organizations, 10),
            (Feature::SandboxTokens, 10),
            (Feature::Members, 11),
            (Feature::Isolation, 12),
            (Feature::Acme, 13),
            (Feature::TlsAlpnChallenges, 15),
            (Feature::Webhooks, 12),
            (Feature::Journal, 13),
            (Feature::TokenIssuers, 13),
            (Feature::DefaultQuota, 13),
            (Feature::ItemizedUsage, 14),
            (Feature::LastUses, 17),
            (Feature::RemoteEvents, 13),
            (Feature::CreateQueue, 13),
            (Feature::SuspendToDisk, 13),
            (Feature::MemoryForks, 14),
            (Feature::OutboundProxies, 10),
            (Feature::SortedLists, 5),
            (Feature::ActivityReports, 5),
            (Feature::Traces, 8),
            (Feature::GlobalNames, 15),
            (Feature::OrganizationSettings, 15),
            (Feature::CustomDomains, 15),
            (Feature::DockerInSandbox, 16),
            (Feature::SandboxClasses, 16),
            (Feature::ClassFilter, 17),
            (Feature::LostNodeArchives, 18),
            (Feature::VolumeMoves, 17),
        ] {
            assert_eq!(feature.since(), version, "{feature:?}");
            assert!(version <= COMMAND_VERSION, "{feature:?}");
        }
    }

    #[test]
    fn error_distinguishes_older_nodes_from_upgrade_hold() {
        let error = |state: &ClusterState| {
            state.require(Feature::Volumes, "does not support volumes").unwrap_err().to_string()
        };
        let mut state = ClusterState::default();
        assert_eq!(
            error(&state),
            "some nodes run an older version that does not support volumes; upgrade them"
        );

        state.held_version = Some(Feature::Volumes.since() - 1);
        assert_eq!(error(&state), "this feature is disabled until you run `atoll cluster upgrade-finish`");
    }
}
