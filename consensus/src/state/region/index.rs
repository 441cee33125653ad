//! Indexes derived from a region's records. Every command updates them, so that none has to scan all records. They are
//! never stored: decoding a state computes them again.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{NodeId, OrganizationId, SandboxId, WarmPoolId};
use atoll_api::sandbox::{Desired, Resources};
use atoll_api::tokens::TokenHash;
use serde::{Deserialize, Serialize};

use super::query::Cursor;
use super::sandbox::stage::SandboxBefore;
use super::scheduling::queue::expiry_of;
use super::scheduling::queue_classes::QueueClasses;
use super::storage::history_size::HistoryUsage;
use super::usage::footprint::{Footprint, stored_bytes};
use super::usage::itemized::DeletedItems;
use super::{Issuer, PreviewTokenRecord, RegionState, SandboxRecord, SshTokenRecord};
use crate::state::change_log::{ChangeCursor, ChangeLog};

/// Resources that are reserved on a node, for one sandbox or for all, or that an organization uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUsage {
    pub cpu: u64,
    pub memory_gib: u64,
    pub disk_gib: u64,
    pub sandboxes: u64,
}

impl NodeUsage {
    /// A running sandbox uses all its resources. A paused sandbox releases its CPUs, and a stopped sandbox
    /// keeps only its disk. A sandbox that is marked deleted releases everything immediately, which
    /// is safe because its limits still apply until the owner removes it.
    pub fn of(resources: Resources, desired: Desired) -> NodeUsage {
        let Resources { cpu, memory_gib, disk_gib } = resources;
        let stopped = NodeUsage { cpu: 0, memory_gib: 0, disk_gib: u64::from(disk_gib), sandboxes: 1 };
        match desired {
            Desired::Running => {
                NodeUsage { cpu: u64::from(cpu), memory_gib: u64::from(memory_gib), ..stopped }
            }
            Desired::Stopped | Desired::Archived => stopped,
            Desired::Paused => NodeUsage { memory_gib: u64::from(memory_gib), ..stopped },
            Desired::Deleted => NodeUsage::default(),
        }
    }

    /// Returns the resources reserved for the sandbox, which are zero if it has no node.
    pub fn for_record(record: &SandboxRecord) -> NodeUsage {
        match record.has_node() {
            true if record.is_suspended() => NodeUsage::of(record.spec.resources, Desired::Stopped),
            true => NodeUsage::of(record.spec.resources, record.desired),
            false => NodeUsage::default(),
        }
    }

    pub fn plus(self, other: NodeUsage) -> NodeUsage {
        NodeUsage {
            cpu: self.cpu + other.cpu,
            memory_gib: self.memory_gib + other.memory_gib,
            disk_gib: self.disk_gib + other.disk_gib,
            sandboxes: self.sandboxes + other.sandboxes,
        }
    }

    /// Subtracts `part`, but not below zero.
    pub fn saturating_sub(self, part: NodeUsage) -> NodeUsage {
        NodeUsage {
            cpu: self.cpu.saturating_sub(part.cpu),
            memory_gib: self.memory_gib.saturating_sub(part.memory_gib),
            disk_gib: self.disk_gib.saturating_sub(part.disk_gib),
            sandboxes: self.sandboxes.saturating_sub(part.sandboxes),
        }
    }

    pub(super) fn minus(self, other: NodeUsage) -> NodeUsage {
        NodeUsage {
            cpu: self.cpu - other.cpu,
            memory_gib: self.memory_gib - other.memory_gib,
            disk_gib: self.disk_gib - other.disk_gib,
            sandboxes: self.sandboxes - other.sandboxes,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Index {
    /// Organizations without records have no entry.
    pub(super) footprints: BTreeMap<OrganizationId, Footprint>,
    /// Organizations whose checkpoints retain no layers have no entry.
    pub(super) histories: BTreeMap<OrganizationId, HistoryUsage>,
    /// Nodes without sandboxes have no entry. Excludes archived and queued sandboxes.
    pub(super) by_node: BTreeMap<NodeId, NodeIndex>,
    /// Usage per organization, excluding warm pool members. Organizations without usage have no entry.
    pub(super) by_organization: BTreeMap<OrganizationId, NodeUsage>,
    /// Usage of each organization's warm pool members.
    pub(super) warm: BTreeMap<OrganizationId, NodeUsage>,
    /// Resources requested by each organization's queued sandboxes.
    pub(super) waiting: BTreeMap<OrganizationId, NodeUsage>,
    /// Queued sandboxes, by sequence number.
    pub(super) queue: BTreeMap<u64, SandboxId>,
    pub(super) queue_classes: QueueClasses,
    /// Queued sandboxes, by deadline.
    pub(super) queue_deadlines: BTreeSet<(u64, SandboxId)>,
    pub(super) forks: Dependents,
    pub(super) linked: Dependents,
    /// Sandboxes, by the volume that they mount.
    pub(super) users: Dependents,
    pub(super) volumes: BTreeMap<OrganizationId, BTreeSet<SandboxId>>,
    /// Excludes volumes, and members of warm pools.
    pub(super) by_age: BTreeMap<OrganizationId, BTreeSet<Cursor>>,
    /// Pools without a member have no entry.
    pub(super) members: BTreeMap<WarmPoolId, BTreeSet<SandboxId>>,
    pub(super) ssh_tokens: BTreeMap<SandboxId, BTreeSet<TokenHash>>,
    pub(super) preview_tokens: BTreeMap<SandboxId, BTreeSet<TokenHash>>,
    /// Number of existing tokens per issuer.
    pub(super) issuers: BTreeMap<Issuer, u64>,
    pub(super) expiries: BTreeSet<(u64, Expiring)>,
    /// Scheduled deletions, excluding sandboxes that are already marked deleted.
    pub(super) scheduled_deletions: BTreeSet<(u64, SandboxId)>,
    /// See [`SandboxRecord::enforceable_deadline_ms`].
    pub(super) deadlines: BTreeSet<(u64, SandboxId)>,
    /// Sandboxes by idempotency key, excluding those marked deleted.
    pub(super) requests: BTreeMap<(OrganizationId, TokenHash), SandboxId>,
    pub(super) deleted_items: DeletedItems,
    /// Previous states of the sandboxes changed by the current command. Empty between commands.
    pub(super) previous_states: BTreeMap<SandboxId, SandboxBefore>,
    pub(super) changes: ChangeLog<SandboxId>,
}

/// Maps a record to the sandboxes that were forked from it, are linked to it or mount it. Empty sets are
/// removed.
pub(super) type Dependents = BTreeMap<SandboxId, BTreeSet<SandboxId>>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NodeIndex {
    pub(super) sandbox_ids: BTreeSet<SandboxId>,
    /// The subset of `sandbox_ids` that is not [at rest](SandboxRecord::is_at_rest).
    pub(super) active: BTreeSet<SandboxId>,
    /// The subset of `sandbox_ids` whose image comes from a build.
    pub(super) from_builds: BTreeSet<SandboxId>,
    pub(super) usage: NodeUsage,
    /// The number of sandboxes that [use memory](SandboxRecord::uses_memory).
    pub(super) slots: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Expiring {
    SshToken(TokenHash),
    PreviewToken(TokenHash),
    Tombstone(SandboxId),
    TimedOut(OrganizationId, SandboxId),
    /// The usage records of an organization's sandboxes that were deleted on the same day.
    Items(OrganizationId),
}

impl Index {
    pub(super) fn build(state: &RegionState) -> Index {
        let mut index = Index::default();
        for (sandbox_id, record) in &state.sandboxes {
            index.add_sandbox(*sandbox_id, record);
        }
        for (token_hash, token) in &state.ssh_tokens {
            index.add_ssh_token(*token_hash, token);
        }
        for (token_hash, token) in &state.preview_tokens {
            index.add_preview_token(*token_hash, token);
        }
        for (sandbox_id, expires_at_ms) in &state.tombstones {
            index.expiries.insert((*expires_at_ms, Expiring::Tombstone(*sandbox_id)));
        }
        for (sandbox_id, record) in state.timed_out.values().flatten() {
            index.expiries.extend(expiry_of(*sandbox_id, record));
        }
        index.add_items(&state.itemized);
        index
    }

    pub(super) fn add_sandbox(&mut self, sandbox_id: SandboxId, record: &SandboxRecord) {
        let footprint = self.footprints.entry(record.organization_id).or_default();
        footprint.records += 1;
        footprint.bytes += stored_bytes(record);
        if record.storage.history.has_layers() {
            self.histories.entry(record.organization_id).or_default().add(&record.storage.history);
        }
        if let Some(waiting) = record.waiting {
            self.queue.insert(waiting.number, sandbox_id);
            self.queue_classes.insert(waiting.number, sandbox_id, record);
            self.queue_deadlines.insert((waiting.until_ms, sandbox_id));
            let requested = self.waiting.entry(record.organization_id).or_default();
            *requested = requested.plus(NodeUsage::of(record.spec.resources, Desired::Running));
        }
        if record.has_node() {
            let on_node = self.by_node.entry(record.placement.node_id).or_default();
            on_node.sandbox_ids.insert(sandbox_id);
            on_node.active.extend((!record.is_at_rest()).then_some(sandbox_id));
            on_node.from_builds.extend(record.origin.build.map(|_| sandbox_id));
            on_node.usage = on_node.usage.plus(NodeUsage::for_record(record));
            on_node.slots += u64::from(record.uses_memory());
        }
        let used = self.usage_map(record).entry(record.organization_id).or_default();
        *used = used.plus(NodeUsage::for_record(record));
        if *used == NodeUsage::default() {
            self.usage_map(record).remove(&record.organization_id);
        }
        if let Some(deletion) = scheduled_deletion(sandbox_id, record) {
            self.scheduled_deletions.insert(deletion);
        }
        if let Some(deadline_ms) = record.enforceable_deadline_ms() {
            self.deadlines.insert((deadline_ms, sandbox_id));
        }
        if let Some(request) = request_of(record) {
            self.requests.insert(request, sandbox_id);
        }
        if let Some(parent) = record.origin.parent {
            self.forks.entry(parent).or_default().insert(sandbox_id);
        }
        if let Some(link) = &record.spec.link {
            self.linked.entry(link.to).or_default().insert(sandbox_id);
        }
        for mounted in record.spec.kind.mounts() {
            self.users.entry(mounted.volume).or_default().insert(sandbox_id);
        }
        match record.warm_pool() {
            None if record.is_volume() => {
                self.volumes.entry(record.organization_id).or_default().insert(sandbox_id);
            }
            None => {
                self.by_age.entry(record.organization_id).or_default().insert(Cursor::of(sandbox_id, record));
            }
            Some(pool_id) => {
                self.members.entry(pool_id).or_default().insert(sandbox_id);
            }
        }
    }

    /// Removes a sandbox from the index. `record` must be unchanged since it was added.
    pub(super) fn drop_sandbox(&mut self, sandbox_id: SandboxId, record: &SandboxRecord) {
        if let Some(Footprint { records: records @ 2.., bytes }) =
            self.footprints.remove(&record.organization_id)
        {
            let bytes = bytes.saturating_sub(stored_bytes(record));
            self.footprints.insert(record.organization_id, Footprint { records: records - 1, bytes });
        }
        if let Some(usage) = self.histories.get_mut(&record.organization_id) {
            usage.remove(&record.storage.history);
            if usage.is_empty() {
                self.histories.remove(&record.organization_id);
            }
        }
        let node_id = record.placement.node_id;
        if let Some(waiting) = record.waiting {
            self.queue.remove(&waiting.number);
            self.queue_classes.remove(waiting.number, record);
            self.queue_deadlines.remove(&(waiting.until_ms, sandbox_id));
            if let Some(requested) = self.waiting.get_mut(&record.organization_id) {
                *requested = requested.minus(NodeUsage::of(record.spec.resources, Desired::Running));
                if *requested == NodeUsage::default() {
                    self.waiting.remove(&record.organization_id);
                }
            }
        }
        if record.has_node()
            && let Some(on_node) = self.by_node.get_mut(&node_id)
        {
            on_node.sandbox_ids.remove(&sandbox_id);
            on_node.active.remove(&sandbox_id);
            on_node.from_builds.remove(&sandbox_id);
            on_node.usage = on_node.usage.minus(NodeUsage::for_record(record));
            on_node.slots -= u64::from(record.uses_memory());
            if on_node.sandbox_ids.is_empty() {
                self.by_node.remove(&node_id);
            }
        }
        if let Some(used) = self.usage_map(record).get_mut(&record.organization_id) {
            *used = used.minus(NodeUsage::for_record(record));
            if *used == NodeUsage::default() {
                self.usage_map(record).remove(&record.organization_id);
            }
        }
        if let Some(deletion) = scheduled_deletion(sandbox_id, record) {
            self.scheduled_deletions.remove(&deletion);
        }
        if let Some(deadline_ms) = record.enforceable_deadline_ms() {
            self.deadlines.remove(&(deadline_ms, sandbox_id));
        }
        if let Some(request) = request_of(record) {
            self.requests.remove(&request);
        }
        if let Some(parent) = record.origin.parent {
            remove_dependent(&mut self.forks, parent, sandbox_id);
        }
        if let Some(link) = &record.spec.link {
            remove_dependent(&mut self.linked, link.to, sandbox_id);
        }
        for mounted in record.spec.kind.mounts() {
            remove_dependent(&mut self.users, mounted.volume, sandbox_id);
        }
        if record.is_volume() {
            if let Some(volumes) = self.volumes.get_mut(&record.organization_id) {
                volumes.remove(&sandbox_id);
                if volumes.is_empty() {
                    self.volumes.remove(&record.organization_id);
                }
            }
        } else if let Some(pool_id) = record.warm_pool() {
            if let Some(members) = self.members.get_mut(&pool_id) {
                members.remove(&sandbox_id);
                if members.is_empty() {
                    self.members.remove(&pool_id);
                }
            }
        } else if let Some(ages) = self.by_age.get_mut(&record.organization_id) {
            ages.remove(&Cursor::of(sandbox_id, record));
            if ages.is_empty() {
                self.by_age.remove(&record.organization_id);
            }
        }
    }

    /// Returns the usage map that accounts for this sandbox.
    fn usage_map(&mut self, record: &SandboxRecord) -> &mut BTreeMap<OrganizationId, NodeUsage> {
        if record.warm_pool().is_some() { &mut self.warm } else { &mut self.by_organization }
    }

    pub(super) fn add_ssh_token(&mut self, token_hash: TokenHash, token: &SshTokenRecord) {
        self.ssh_tokens.entry(token.sandbox_id).or_default().insert(token_hash);
        self.add_issuer(token.issuer);
        self.expiries.insert((token.expires_at_ms, Expiring::SshToken(token_hash)));
    }

    pub(super) fn drop_ssh_token(&mut self, token_hash: TokenHash, token: &SshTokenRecord) {
        if let Some(hashes) = self.ssh_tokens.get_mut(&token.sandbox_id) {
            hashes.remove(&token_hash);
            if hashes.is_empty() {
                self.ssh_tokens.remove(&token.sandbox_id);
            }
        }
        self.drop_issuer(token.issuer);
        self.expiries.remove(&(token.expires_at_ms, Expiring::SshToken(token_hash)));
    }

    pub(super) fn add_preview_token(&mut self, token_hash: TokenHash, token: &PreviewTokenRecord) {
        self.preview_tokens.entry(token.sandbox_id).or_default().insert(token_hash);
        self.add_issuer(token.issuer);
        self.expiries.insert((token.expires_at_ms, Expiring::PreviewToken(token_hash)));
    }

    pub(super) fn drop_preview_token(&mut self, token_hash: TokenHash, token: &PreviewTokenRecord) {
        if let Some(hashes) = self.preview_tokens.get_mut(&token.sandbox_id) {
            hashes.remove(&token_hash);
            if hashes.is_empty() {
                self.preview_tokens.remove(&token.sandbox_id);
            }
        }
        self.expiries.remove(&(token.expires_at_ms, Expiring::PreviewToken(token_hash)));
        self.drop_issuer(token.issuer);
    }

    fn add_issuer(&mut self, issuer: Option<Issuer>) {
        if let Some(issuer) = issuer {
            *self.issuers.entry(issuer).or_default() += 1;
        }
    }

    fn drop_issuer(&mut self, issuer: Option<Issuer>) {
        if let Some(issuer) = issuer
            && let Some(tokens) = self.issuers.get_mut(&issuer)
        {
            *tokens -= 1;
            if *tokens == 0 {
                self.issuers.remove(&issuer);
            }
        }
    }
}

fn remove_dependent(dependents: &mut Dependents, parent: SandboxId, sandbox_id: SandboxId) {
    if let Some(others) = dependents.get_mut(&parent) {
        others.remove(&sandbox_id);
        if others.is_empty() {
            dependents.remove(&parent);
        }
    }
}

fn request_of(record: &SandboxRecord) -> Option<(OrganizationId, TokenHash)> {
    let request = record.origin.request.filter(|_| record.desired != Desired::Deleted)?;
    Some((record.organization_id, request.key))
}

fn scheduled_deletion(sandbox_id: SandboxId, record: &SandboxRecord) -> Option<(u64, SandboxId)> {
    let destroy_at_ms = record.destroy_at_ms.filter(|_| record.desired != Desired::Deleted)?;
    Some((destroy_at_ms, sandbox_id))
}

impl RegionState {
    pub fn change_cursor(&self) -> ChangeCursor {
        self.index.changes.cursor()
    }

    /// Returns the sandboxes that have changed. See [`ChangeLog::since`].
    pub fn changed_since(&self, cursor: &ChangeCursor) -> Option<impl Iterator<Item = SandboxId>> {
        Some(self.index.changes.since(cursor)?.copied())
    }
}
