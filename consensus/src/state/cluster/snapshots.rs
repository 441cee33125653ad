//! The snapshot catalogue, which tracks each snapshot and the node that prepares it.
//!
//! ```text
//!          claim                 ready                 deactivate
//! Pending ───────▶ Pulling ────────────────▶ Active ◀────────────▶ Inactive
//!            └───▶ Building      failed │             activate
//!                   ▲   │               ▼
//!                   └───┘      Error · BuildFailed ──retry──▶ Pending
//!              claim, attempt + 1
//! ```
//! The attempt number is a fencing token. Only the latest attempt can report, so a late result from a node
//! that was presumed dead is rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use atoll_api::architecture::Architecture;
use atoll_api::ids::{ImageRef, NodeId, OrganizationId, RegionName, SandboxId, SnapshotId};
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::{Egress, Resources};
use serde::{Deserialize, Serialize};

use super::{ApplyResult, ClusterRejection, ClusterState};

/// Excludes unlisted snapshots, which are built from a sandbox's Dockerfile.
pub const SNAPSHOTS_PER_ORGANIZATION_MAX: usize = 1_000;
/// Beyond this limit, the least recently used unlisted snapshot is evicted.
pub const UNLISTED_PER_ORGANIZATION_MAX: usize = 200;
/// Minimum interval between updates of a snapshot's last-use time.
pub const USE_RESOLUTION_MS: u64 = 60 * 60 * 1_000;
/// The failure message of an abandoned build.
pub const ABANDONED_REASON: &str = "nobody waited for this build any more; create again to have it done";

pub const TAGS_PER_SNAPSHOT_MAX: usize = 64;

/// The tags of a build of an E2B template, each with the time of its assignment.
pub type Tags = BTreeMap<String, u64>;

/// An organization's snapshots, by name.
pub type OwnSnapshots = BTreeMap<String, SnapshotRecord>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRecord {
    pub id: SnapshotId,
    /// An immutable image reference for a node's store or engine. Empty until it is resolved.
    pub image: ImageRef,
    pub entrypoint: Vec<String>,
    /// Empty until it is read from the image.
    pub default_user: String,
    pub default_resources: Resources,
    pub allow_sudo: bool,
    pub created_at_ms: u64,
    #[serde(default)]
    pub source: SnapshotSource,
    #[serde(default)]
    pub listing: Listing,
    #[serde(default)]
    pub state: SnapshotState,
    /// The owning organization, or `None` for a global snapshot.
    #[serde(default)]
    pub organization_id: Option<OrganizationId>,
    /// The regions in which the snapshot can be used. Empty means all.
    #[serde(default)]
    pub regions: Vec<RegionName>,
    /// The region that pulls or builds the snapshot.
    #[serde(default)]
    pub made_in: Option<RegionName>,
    /// Total size of the stored layers.
    #[serde(default)]
    pub size_bytes: Option<u64>,
    #[serde(default)]
    pub updated_at_ms: u64,
    /// Time of last use, with a resolution of [`USE_RESOLUTION_MS`].
    #[serde(default)]
    pub last_used_at_ms: Option<u64>,
    /// Number of attempts to prepare the snapshot.
    #[serde(default)]
    pub attempt: u64,
    /// The value of `attempt` when a retry was last requested.
    #[serde(default)]
    pub attempts_before: u64,
    /// The node that ran the latest attempt and has its log.
    #[serde(default)]
    pub worker: Option<NodeId>,
    /// The memory of a running sandbox.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<SnapshotMemory>,
    /// See [`SnapshotRecord::min_isolation`].
    #[serde(default, skip_serializing_if = "Isolation::is_default")]
    pub isolation: Isolation,
    /// The cause that the worker reported with the last failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reported_cause: Option<SnapshotFailureCause>,
    /// Read it with [`crate::architecture::of_snapshot`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<Architecture>,
    /// `None` if the snapshot has only the tag in its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Tags>,
    /// The network settings of the source sandbox.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<Box<Egress>>,
}

/// A change of a snapshot's tags. It does not undo a concurrent change of other tags.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagChange {
    /// The tags to start from if the snapshot has never stored any.
    pub implied: Tags,
    pub assign: Tags,
    pub remove: BTreeSet<String>,
}

/// Why an attempt to prepare a snapshot has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotFailureCause {
    /// No client waited for the build any more. The next request restarts it.
    Abandoned,
    #[serde(other)]
    Other,
}

/// A sandbox's memory at the time of the snapshot. New sandboxes on gVisor can resume from it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMemory {
    /// Pinned by digest.
    pub image: ImageRef,
    pub bytes: u64,
    /// Whether sandboxes resume from it without asking, which API v1 cannot do.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resumes_by_default: bool,
}

impl SnapshotMemory {
    /// Returns the level that has saved the memory, which is the only one that can restore it.
    pub fn isolation(&self) -> Isolation {
        Isolation::Gvisor
    }
}

/// The source of a snapshot's image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotSource {
    /// An image that is already on the nodes.
    #[default]
    Given,
    /// An image reference as entered by the user.
    Image {
        name: String,
    },
    Build {
        dockerfile: String,
        #[serde(default)]
        context_hashes: Vec<String>,
    },
    Sandbox {
        sandbox_id: SandboxId,
    },
}

/// Whether a snapshot appears in lists.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Listing {
    #[default]
    Listed,
    /// Built for sandboxes with the same Dockerfile, and named after its content.
    Unlisted,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotState {
    Pending,
    Pulling,
    Building,
    /// The source sandbox's disk is being captured.
    Snapshotting,
    #[default]
    Active,
    Inactive,
    Error {
        reason: String,
    },
    BuildFailed {
        reason: String,
    },
}

impl SnapshotState {
    /// Returns the state's name in the public API.
    pub fn name(&self) -> &'static str {
        match self {
            SnapshotState::Pending => "pending",
            SnapshotState::Pulling => "pulling",
            SnapshotState::Building => "building",
            SnapshotState::Snapshotting => "snapshotting",
            SnapshotState::Active => "active",
            SnapshotState::Inactive => "inactive",
            SnapshotState::Error { .. } => "error",
            SnapshotState::BuildFailed { .. } => "build_failed",
        }
    }

    pub fn is_in_progress(&self) -> bool {
        matches!(self, SnapshotState::Pulling | SnapshotState::Building | SnapshotState::Snapshotting)
    }

    pub fn reason(&self) -> Option<&str> {
        match self {
            SnapshotState::Error { reason } | SnapshotState::BuildFailed { reason } => Some(reason),
            _ => None,
        }
    }
}

impl fmt::Display for SnapshotState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Identifies a snapshot. The ID distinguishes it from a later snapshot with the same name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SnapshotKey {
    pub organization_id: Option<OrganizationId>,
    pub name: String,
    pub id: SnapshotId,
}

/// The result of an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotReport {
    Ready {
        image: ImageRef,
        size_bytes: u64,
        /// The image's default. A value set when the snapshot was created takes precedence.
        user: String,
        entrypoint: Vec<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        architecture: Option<Architecture>,
    },
    Failed {
        reason: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<SnapshotFailureCause>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Activation {
    Active,
    Inactive,
}

impl SnapshotRecord {
    /// Returns the weakest level of a sandbox whose labels ask for `requested`. A snapshot's class is a requirement,
    /// but the level of its source sandbox is only a default.
    pub fn min_isolation(&self, requested: Option<Isolation>) -> Isolation {
        match (&self.source, requested) {
            (SnapshotSource::Sandbox { .. }, Some(requested)) => requested,
            _ => self.isolation,
        }
    }

    /// Creates an active snapshot of an image that nodes already have.
    pub fn preloaded(
        id: SnapshotId,
        image: ImageRef,
        default_resources: Resources,
        now_ms: u64,
    ) -> SnapshotRecord {
        SnapshotRecord {
            id,
            image,
            entrypoint: Vec::new(),
            default_user: String::new(),
            default_resources,
            allow_sudo: true,
            created_at_ms: now_ms,
            source: SnapshotSource::Given,
            listing: Listing::Listed,
            state: SnapshotState::Active,
            organization_id: None,
            regions: Vec::new(),
            made_in: None,
            size_bytes: None,
            updated_at_ms: now_ms,
            last_used_at_ms: None,
            attempt: 0,
            attempts_before: 0,
            worker: None,
            memory: None,
            isolation: Isolation::default(),
            reported_cause: None,
            architecture: None,
            tags: None,
            egress: None,
        }
    }

    /// Creates a snapshot that still has to be prepared.
    pub fn pending(
        id: SnapshotId,
        organization_id: OrganizationId,
        source: SnapshotSource,
        default_resources: Resources,
        now_ms: u64,
    ) -> SnapshotRecord {
        SnapshotRecord {
            source,
            state: SnapshotState::Pending,
            organization_id: Some(organization_id),
            ..SnapshotRecord::preloaded(id, ImageRef::default(), default_resources, now_ms)
        }
    }

    pub fn key(&self, name: &str) -> SnapshotKey {
        SnapshotKey { organization_id: self.organization_id, name: name.to_owned(), id: self.id }
    }

    /// Returns whether the snapshot has failed only because its build was abandoned.
    pub fn is_abandoned(&self) -> bool {
        self.state.reason().is_some_and(|reason| match self.reported_cause {
            Some(cause) => cause == SnapshotFailureCause::Abandoned,
            None => reason == ABANDONED_REASON,
        })
    }

    fn is_usable_in(&self, region: &RegionName) -> bool {
        self.regions.is_empty() || self.regions.contains(region)
    }

    /// Returns the reason, if any, why sandboxes cannot be created from this snapshot in `region`.
    pub fn unusable_reason(&self, name: &str, region: &RegionName) -> Option<String> {
        match &self.state {
            SnapshotState::Active if self.is_usable_in(region) => None,
            SnapshotState::Active => {
                let regions: Vec<&str> = self.regions.iter().map(RegionName::as_str).collect();
                Some(format!("Snapshot {name} is available in {} only, not in {region}", regions.join(", ")))
            }
            SnapshotState::Inactive => Some(format!("Snapshot {name} is inactive: activate it first")),
            SnapshotState::Error { reason } | SnapshotState::BuildFailed { reason } => {
                Some(format!("Snapshot {name} is in state {}: {reason}", self.state))
            }
            state => Some(format!("Snapshot {name} is {state}: wait until it is active")),
        }
    }

    /// Returns whether a use at this time would update the last-use time.
    pub fn should_record_use(&self, now_ms: u64) -> bool {
        self.last_used_at_ms.is_none_or(|used_ms| now_ms >= used_ms.saturating_add(USE_RESOLUTION_MS))
    }

    /// Returns the in-progress state for this snapshot's source.
    fn in_progress_state(&self) -> SnapshotState {
        match self.source {
            SnapshotSource::Given | SnapshotSource::Image { .. } => SnapshotState::Pulling,
            SnapshotSource::Build { .. } => SnapshotState::Building,
            SnapshotSource::Sandbox { .. } => SnapshotState::Snapshotting,
        }
    }

    fn failed_state(&self, reason: String) -> SnapshotState {
        match self.source {
            SnapshotSource::Build { .. } => SnapshotState::BuildFailed { reason },
            SnapshotSource::Given | SnapshotSource::Image { .. } | SnapshotSource::Sandbox { .. } => {
                SnapshotState::Error { reason }
            }
        }
    }

    /// Returns the time of last use, or of creation if the snapshot was never used.
    fn last_used_ms(&self) -> u64 {
        self.last_used_at_ms.unwrap_or(self.created_at_ms)
    }
}

impl ClusterState {
    pub(super) fn create_snapshot(&mut self, name: String, snapshot: SnapshotRecord) -> ApplyResult {
        let Some(organization_id) = snapshot.organization_id else {
            return Err(ClusterRejection::NotFound);
        };
        if !self.organizations.contains_key(&organization_id) {
            return Err(ClusterRejection::NotFound);
        }
        let own = self.own_snapshots.get(&organization_id);
        match own.and_then(|own| own.get(&name)) {
            Some(existing) if existing.id == snapshot.id => return Ok(()),
            Some(_) => return Err(ClusterRejection::SnapshotNameTaken(name)),
            None if self.snapshots.contains_key(&name) => {
                return Err(ClusterRejection::SnapshotNameTaken(name));
            }
            None => {}
        }
        let count = |listing| own.map_or(0, |own| own.values().filter(|s| s.listing == listing).count());
        match snapshot.listing {
            Listing::Listed if count(Listing::Listed) >= SNAPSHOTS_PER_ORGANIZATION_MAX => {
                return Err(ClusterRejection::TooManySnapshots(SNAPSHOTS_PER_ORGANIZATION_MAX as u64));
            }
            Listing::Unlisted if count(Listing::Unlisted) >= UNLISTED_PER_ORGANIZATION_MAX => {
                let oldest = own.and_then(least_used_unlisted);
                let oldest =
                    oldest.ok_or(ClusterRejection::TooManySnapshots(UNLISTED_PER_ORGANIZATION_MAX as u64))?;
                self.remove_own_snapshot(organization_id, &oldest);
            }
            Listing::Listed | Listing::Unlisted => {}
        }
        self.own_snapshots.entry(organization_id).or_default().insert(name, snapshot);
        Ok(())
    }

    pub(super) fn claim_snapshot(
        &mut self,
        key: &SnapshotKey,
        attempt: u64,
        node_id: NodeId,
        now_ms: u64,
    ) -> ApplyResult {
        if !self.nodes.contains_key(&node_id) {
            return Err(ClusterRejection::NodeUnknown);
        }
        let snapshot = self.snapshot_mut(key)?;
        let is_claimable = snapshot.state == SnapshotState::Pending || snapshot.state.is_in_progress();
        if is_claimable && snapshot.attempt == attempt && snapshot.worker == Some(node_id) && attempt > 0 {
            return Ok(());
        }
        if !is_claimable {
            return Err(ClusterRejection::SnapshotIs(snapshot.state.name().to_owned()));
        }
        if snapshot.attempt.checked_add(1) != Some(attempt) {
            return Err(ClusterRejection::StaleAttempt { current: snapshot.attempt });
        }
        snapshot.state = snapshot.in_progress_state();
        snapshot.attempt = attempt;
        snapshot.worker = Some(node_id);
        snapshot.updated_at_ms = now_ms;
        Ok(())
    }

    pub(super) fn report_snapshot(
        &mut self,
        key: &SnapshotKey,
        attempt: u64,
        report: SnapshotReport,
        now_ms: u64,
    ) -> ApplyResult {
        let snapshot = self.snapshot_mut(key)?;
        if snapshot.attempt != attempt {
            return Err(ClusterRejection::StaleAttempt { current: snapshot.attempt });
        }
        let is_repeated = match &report {
            SnapshotReport::Ready { image, .. } => {
                snapshot.state == SnapshotState::Active && snapshot.image == *image
            }
            SnapshotReport::Failed { reason, .. } => snapshot.state.reason() == Some(reason),
        };
        if is_repeated {
            return Ok(());
        }
        if !snapshot.state.is_in_progress() {
            return Err(ClusterRejection::SnapshotIs(snapshot.state.name().to_owned()));
        }
        match report {
            SnapshotReport::Ready { image, size_bytes, user, entrypoint, architecture } => {
                snapshot.architecture = architecture;
                snapshot.state = SnapshotState::Active;
                snapshot.image = image;
                snapshot.size_bytes = Some(size_bytes);
                if snapshot.default_user.is_empty() {
                    snapshot.default_user = user;
                }
                if snapshot.entrypoint.is_empty() {
                    snapshot.entrypoint = entrypoint;
                }
            }
            SnapshotReport::Failed { reason, cause } => {
                snapshot.state = snapshot.failed_state(reason);
                snapshot.reported_cause = cause;
            }
        }
        snapshot.updated_at_ms = now_ms;
        Ok(())
    }

    pub(super) fn retry_snapshot(&mut self, key: &SnapshotKey, attempt: u64, now_ms: u64) -> ApplyResult {
        let snapshot = self.snapshot_mut(key)?;
        if snapshot.state == SnapshotState::Pending && snapshot.attempt == attempt {
            return Ok(());
        }
        if snapshot.attempt != attempt {
            return Err(ClusterRejection::StaleAttempt { current: snapshot.attempt });
        }
        if snapshot.state.reason().is_none() {
            return Err(ClusterRejection::SnapshotIs(snapshot.state.name().to_owned()));
        }
        snapshot.state = SnapshotState::Pending;
        snapshot.attempts_before = attempt;
        snapshot.updated_at_ms = now_ms;
        Ok(())
    }

    pub(super) fn activate_snapshot(
        &mut self,
        key: &SnapshotKey,
        activation: Activation,
        now_ms: u64,
    ) -> ApplyResult {
        let snapshot = self.snapshot_mut(key)?;
        let target = match activation {
            Activation::Active => SnapshotState::Active,
            Activation::Inactive => SnapshotState::Inactive,
        };
        if snapshot.state == target {
            return Ok(());
        }
        if !matches!(snapshot.state, SnapshotState::Active | SnapshotState::Inactive) {
            return Err(ClusterRejection::SnapshotIs(snapshot.state.name().to_owned()));
        }
        snapshot.state = target;
        snapshot.updated_at_ms = now_ms;
        Ok(())
    }

    pub(super) fn touch_snapshot(&mut self, key: &SnapshotKey, now_ms: u64) -> ApplyResult {
        let snapshot = self.snapshot_mut(key)?;
        if snapshot.should_record_use(now_ms) {
            snapshot.last_used_at_ms = Some(now_ms);
        }
        Ok(())
    }

    pub(super) fn tag_snapshot(&mut self, key: &SnapshotKey, change: TagChange) -> ApplyResult {
        let snapshot = self.snapshot_mut(key)?;
        let mut tags = snapshot.tags.clone().unwrap_or(change.implied);
        tags.extend(change.assign);
        tags.retain(|tag, _| !change.remove.contains(tag));
        if tags.len() > TAGS_PER_SNAPSHOT_MAX {
            return Err(ClusterRejection::TooManyTags(TAGS_PER_SNAPSHOT_MAX as u64));
        }
        snapshot.tags = Some(tags);
        Ok(())
    }

    /// Deletes the snapshot, if it exists.
    pub(super) fn remove_snapshot(&mut self, key: &SnapshotKey) -> ApplyResult {
        if self.snapshot_mut(key).is_ok() {
            match key.organization_id {
                Some(organization_id) => self.remove_own_snapshot(organization_id, &key.name),
                None => {
                    self.snapshots.remove(&key.name);
                }
            }
        }
        Ok(())
    }

    fn remove_own_snapshot(&mut self, organization_id: OrganizationId, name: &str) {
        if let Some(own) = self.own_snapshots.get_mut(&organization_id) {
            own.remove(name);
            if own.is_empty() {
                self.own_snapshots.remove(&organization_id);
            }
        }
    }

    fn snapshot_mut(&mut self, key: &SnapshotKey) -> Result<&mut SnapshotRecord, ClusterRejection> {
        let all = match key.organization_id {
            Some(organization_id) => self.own_snapshots.get_mut(&organization_id),
            None => Some(&mut self.snapshots),
        };
        let found = all.and_then(|all| all.get_mut(&key.name));
        found.filter(|snapshot| snapshot.id == key.id).ok_or(ClusterRejection::NotFound)
    }

    /// Looks up a snapshot by name, preferring the organization's own over a global one.
    pub fn snapshot_named(&self, organization_id: OrganizationId, name: &str) -> Option<&SnapshotRecord> {
        let own = self.own_snapshots.get(&organization_id).and_then(|own| own.get(name));
        own.or_else(|| self.snapshots.get(name))
    }

    /// Looks up a snapshot by name or ID, preferring the organization's own over a global one.
    pub fn snapshot(
        &self,
        organization_id: OrganizationId,
        name_or_id: &str,
    ) -> Option<(&String, &SnapshotRecord)> {
        let own = self.own_snapshots.get(&organization_id);
        let all = || own.into_iter().chain([&self.snapshots]);
        if let Some(found) = all().find_map(|all| all.get_key_value(name_or_id)) {
            return Some(found);
        }
        let id = SnapshotId(name_or_id.parse().ok()?);
        all().find_map(|all| all.iter().find(|(_, snapshot)| snapshot.id == id))
    }

    /// Returns the organization's snapshots and the global ones, including unlisted snapshots.
    pub fn snapshots_of(
        &self,
        organization_id: OrganizationId,
    ) -> impl Iterator<Item = (&String, &SnapshotRecord)> {
        self.own_snapshots.get(&organization_id).into_iter().chain([&self.snapshots]).flatten()
    }

    pub fn all_snapshots(&self) -> impl Iterator<Item = (&String, &SnapshotRecord)> {
        self.own_snapshots.values().chain([&self.snapshots]).flatten()
    }

    pub fn snapshot_by_key(&self, key: &SnapshotKey) -> Option<&SnapshotRecord> {
        let all = match key.organization_id {
            Some(organization_id) => self.own_snapshots.get(&organization_id)?,
            None => &self.snapshots,
        };
        all.get(&key.name).filter(|snapshot| snapshot.id == key.id)
    }
}

/// Returns the eviction candidate. Unfinished snapshots are skipped, because sandboxes are waiting for them.
fn least_used_unlisted(own: &OwnSnapshots) -> Option<String> {
    let is_evictable = |(_, snapshot): &(&String, &SnapshotRecord)| {
        snapshot.listing == Listing::Unlisted
            && !snapshot.state.is_in_progress()
            && snapshot.state != SnapshotState::Pending
    };
    let oldest = own.iter().filter(is_evictable).min_by_key(|(name, s)| (s.last_used_ms(), (*name).clone()));
    oldest.map(|(name, _)| name.clone())
}
