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

use super::{ApplyResult, ClusterCommand, ClusterRejection, ClusterState, OwnSnapshots};

/// Listed snapshots and unlisted ones, which are built from a sandbox's Dockerfile, each have this limit. Beyond it, a
/// listed snapshot is rejected, and an unlisted one evicts the least recently used.
pub const SNAPSHOTS_PER_ORGANIZATION_MAX: usize = 100_000;
/// The same for the [size of their records](SnapshotRecord::text_bytes), which every node keeps in memory.
const TEXT_BYTES_MAX: usize = 512 << 20;
/// The limits of commands that give none.
const FORMER_LISTED_MAX: usize = 1_000;
const FORMER_UNLISTED_MAX: usize = 200;
/// Minimum interval between updates of a snapshot's last-use time.
pub const USE_RESOLUTION_MS: u64 = 60 * 60 * 1_000;
/// The failure message of an abandoned build.
pub const ABANDONED_REASON: &str = "nobody waited for this build any more; create again to have it done";

pub const TAGS_PER_SNAPSHOT_MAX: usize = 64;

/// The tags of a build of an E2B template, each with the time of its assignment.
pub type Tags = BTreeMap<String, u64>;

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

    pub fn is_unfinished(&self) -> bool {
        *self == SnapshotState::Pending || self.is_in_progress()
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
    pub fn last_used_ms(&self) -> u64 {
        self.last_used_at_ms.unwrap_or(self.created_at_ms)
    }

    /// Returns the size of the texts that a user can make long.
    pub(super) fn text_bytes(&self) -> usize {
        let total = |texts: &[String]| texts.iter().map(String::len).sum::<usize>();
        let source = match &self.source {
            SnapshotSource::Build { dockerfile, context_hashes } => dockerfile.len() + total(context_hashes),
            SnapshotSource::Given | SnapshotSource::Image { .. } | SnapshotSource::Sandbox { .. } => 0,
        };
        source + total(&self.entrypoint) + self.state.reason().map_or(0, str::len)
    }

    fn claim(&mut self, attempt: u64, node_id: NodeId, now_ms: u64) -> ApplyResult {
        let is_claimable = self.state.is_unfinished();
        if is_claimable && self.attempt == attempt && self.worker == Some(node_id) && attempt > 0 {
            return Ok(());
        }
        if !is_claimable {
            return Err(ClusterRejection::SnapshotIs(self.state.name().to_owned()));
        }
        if self.attempt.checked_add(1) != Some(attempt) {
            return Err(ClusterRejection::StaleAttempt { current: self.attempt });
        }
        self.state = self.in_progress_state();
        self.attempt = attempt;
        self.worker = Some(node_id);
        self.updated_at_ms = now_ms;
        Ok(())
    }

    pub(super) fn report(&mut self, attempt: u64, report: SnapshotReport, now_ms: u64) -> ApplyResult {
        if self.attempt != attempt {
            return Err(ClusterRejection::StaleAttempt { current: self.attempt });
        }
        let is_repeated = match &report {
            SnapshotReport::Ready { image, .. } => {
                self.state == SnapshotState::Active && self.image == *image
            }
            SnapshotReport::Failed { reason, .. } => self.state.reason() == Some(reason),
        };
        if is_repeated {
            return Ok(());
        }
        if !self.state.is_in_progress() {
            return Err(ClusterRejection::SnapshotIs(self.state.name().to_owned()));
        }
        match report {
            SnapshotReport::Ready { image, size_bytes, user, entrypoint, architecture } => {
                self.architecture = architecture;
                self.state = SnapshotState::Active;
                self.image = image;
                self.size_bytes = Some(size_bytes);
                if self.default_user.is_empty() {
                    self.default_user = user;
                }
                if self.entrypoint.is_empty() {
                    self.entrypoint = entrypoint;
                }
            }
            SnapshotReport::Failed { reason, cause } => {
                self.state = self.failed_state(reason);
                self.reported_cause = cause;
            }
        }
        self.updated_at_ms = now_ms;
        Ok(())
    }

    pub(super) fn retry(&mut self, attempt: u64, now_ms: u64) -> ApplyResult {
        if self.state == SnapshotState::Pending && self.attempt == attempt {
            return Ok(());
        }
        if self.attempt != attempt {
            return Err(ClusterRejection::StaleAttempt { current: self.attempt });
        }
        if self.state.reason().is_none() {
            return Err(ClusterRejection::SnapshotIs(self.state.name().to_owned()));
        }
        self.state = SnapshotState::Pending;
        self.attempts_before = attempt;
        self.updated_at_ms = now_ms;
        Ok(())
    }

    pub(super) fn activate(&mut self, activation: Activation, now_ms: u64) -> ApplyResult {
        let target = match activation {
            Activation::Active => SnapshotState::Active,
            Activation::Inactive => SnapshotState::Inactive,
        };
        if self.state == target {
            return Ok(());
        }
        if !matches!(self.state, SnapshotState::Active | SnapshotState::Inactive) {
            return Err(ClusterRejection::SnapshotIs(self.state.name().to_owned()));
        }
        self.state = target;
        self.updated_at_ms = now_ms;
        Ok(())
    }

    pub(super) fn touch(&mut self, now_ms: u64) -> ApplyResult {
        if self.should_record_use(now_ms) {
            self.last_used_at_ms = Some(now_ms);
        }
        Ok(())
    }

    pub(super) fn tag(&mut self, change: TagChange) -> ApplyResult {
        let mut tags = self.tags.clone().unwrap_or(change.implied);
        tags.extend(change.assign);
        tags.retain(|tag, _| !change.remove.contains(tag));
        if tags.len() > TAGS_PER_SNAPSHOT_MAX {
            return Err(ClusterRejection::TooManyTags(TAGS_PER_SNAPSHOT_MAX as u64));
        }
        self.tags = Some(tags);
        Ok(())
    }
}

impl ClusterState {
    /// Returns the command that creates a snapshot, with the highest limit that all nodes understand.
    pub fn create_snapshot_command(&self, name: String, snapshot: SnapshotRecord) -> ClusterCommand {
        let count_max = self.is_upgraded().then_some(SNAPSHOTS_PER_ORGANIZATION_MAX);
        ClusterCommand::CreateSnapshot { name, snapshot: Box::new(snapshot), count_max }
    }

    pub(super) fn create_snapshot(
        &mut self,
        name: String,
        snapshot: SnapshotRecord,
        count_max: Option<usize>,
    ) -> ApplyResult {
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
        let evicted = own.map_or(Ok(Vec::new()), |own| evictions(own, &snapshot, count_max))?;
        let own = self.own_snapshots.entry(organization_id).or_default();
        for name in evicted {
            self.snapshot_changes.push(own[&name].key(&name));
            own.remove(&name);
        }
        self.snapshot_changes.push(snapshot.key(&name));
        own.insert(name, snapshot);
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
        self.update_snapshot(key, |snapshot| snapshot.claim(attempt, node_id, now_ms))
    }

    /// Deletes the snapshot, if it exists.
    pub(super) fn remove_snapshot(&mut self, key: &SnapshotKey) -> ApplyResult {
        if self.snapshot_by_key(key).is_some() {
            self.snapshot_changes.push(key.clone());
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

    pub(super) fn update_snapshot(
        &mut self,
        key: &SnapshotKey,
        change: impl FnOnce(&mut SnapshotRecord) -> ApplyResult,
    ) -> ApplyResult {
        self.snapshot_by_key(key).ok_or(ClusterRejection::NotFound)?;
        self.snapshot_changes.push(key.clone());
        let result = match key.organization_id {
            Some(id) => self.own_snapshots.get_mut(&id).and_then(|own| own.update(&key.name, change)),
            None => self.snapshots.get_mut(&key.name).map(change),
        };
        result.ok_or(ClusterRejection::NotFound)?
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
        self.visible_snapshots(organization_id).find_map(|all| all.get_key_value(name_or_id)).or_else(|| {
            let id = SnapshotId(name_or_id.parse().ok()?);
            let own = self.own_snapshots.get(&organization_id).and_then(|own| own.by_id(id));
            own.or_else(|| self.snapshots.iter().find(|(_, snapshot)| snapshot.id == id))
        })
    }

    fn visible_snapshots(
        &self,
        organization_id: OrganizationId,
    ) -> impl Iterator<Item = &BTreeMap<String, SnapshotRecord>> {
        self.own_snapshots.get(&organization_id).map(|own| &**own).into_iter().chain([&self.snapshots])
    }

    /// Like [`ClusterState::snapshots_of`], but only those whose names start with `prefix`.
    pub fn snapshots_with_prefix<'a>(
        &'a self,
        organization_id: OrganizationId,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a SnapshotRecord)> {
        self.visible_snapshots(organization_id).flat_map(move |all| {
            all.range(prefix.to_owned()..).take_while(move |(name, _)| name.starts_with(prefix))
        })
    }

    /// Returns the organization's snapshots and the global ones, including unlisted snapshots.
    pub fn snapshots_of(
        &self,
        organization_id: OrganizationId,
    ) -> impl Iterator<Item = (&String, &SnapshotRecord)> {
        self.visible_snapshots(organization_id).flatten()
    }

    pub fn all_snapshots(&self) -> impl Iterator<Item = (&String, &SnapshotRecord)> {
        self.own_snapshots.values().flat_map(|own| own.iter()).chain(&self.snapshots)
    }

    pub fn snapshot_by_key(&self, key: &SnapshotKey) -> Option<&SnapshotRecord> {
        let all = match key.organization_id {
            Some(organization_id) => &**self.own_snapshots.get(&organization_id)?,
            None => &self.snapshots,
        };
        all.get(&key.name).filter(|snapshot| snapshot.id == key.id)
    }
}

/// Returns the cached builds that must be evicted for a new snapshot. Unfinished builds stay, because sandboxes are
/// waiting for them.
fn evictions(
    own: &OwnSnapshots,
    new: &SnapshotRecord,
    count_max: Option<usize>,
) -> Result<Vec<String>, ClusterRejection> {
    let (count_max, bytes_max) = match (count_max, new.listing) {
        (Some(count_max), _) => (count_max, TEXT_BYTES_MAX),
        (None, Listing::Listed) => (FORMER_LISTED_MAX, usize::MAX),
        (None, Listing::Unlisted) => (FORMER_UNLISTED_MAX, usize::MAX),
    };
    let (usage, mut evicted) = (own.usage(new.listing), Vec::new());
    let mut bytes = usage.text_bytes + new.text_bytes();
    let mut candidates = (new.listing == Listing::Unlisted).then(|| own.cached()).into_iter().flatten();
    loop {
        let rejection = match usage.count - evicted.len() >= count_max {
            true => ClusterRejection::TooManySnapshots(count_max as u64),
            false if bytes > bytes_max => ClusterRejection::SnapshotsTooLarge(bytes_max as u64 >> 20),
            false => return Ok(evicted),
        };
        let (name, oldest) = candidates.next().ok_or(rejection)?;
        bytes -= oldest.text_bytes();
        evicted.push(name.clone());
    }
}
