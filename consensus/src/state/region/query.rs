//! Queries of a region's state. None changes it, and the current time is always an argument.

use std::collections::BTreeSet;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use atoll_api::access::{NOVNC_PORT, PreviewGrant, SandboxFacts, SshGrant};
use atoll_api::durability::wakes_on_request;
use atoll_api::e2b::DESKTOP_SNAPSHOT;
use atoll_api::ids::{NodeId, OrganizationId, ParseIdError, SandboxId, WarmPoolId};
use atoll_api::isolation::IsolationSet;
use atoll_api::labels::https_ports;
use atoll_api::labels::request_host::REQUEST_HOST;
use atoll_api::sandbox::{Desired, Phase, Resources, SandboxSpec};
use atoll_api::tokens::TokenHash;

use super::index::NodeUsage;
use super::{RegionNode, RegionState, SandboxRecord};

/// A position in the list of an organization's sandboxes, which is sorted newest first (equal ages: greater id first).
/// It stays valid when its sandbox is gone. Cursors are ordered by age, so pages of several regions can be merged.
/// Written as `<created_at_ms>.<sandbox id>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor {
    created_at_ms: u64,
    sandbox_id: SandboxId,
}

impl Cursor {
    /// The position of this sandbox: a page `after` it begins with the next older one.
    pub fn of(sandbox_id: SandboxId, record: &SandboxRecord) -> Cursor {
        Cursor { created_at_ms: record.created_at_ms, sandbox_id }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.created_at_ms, self.sandbox_id)
    }
}

impl FromStr for Cursor {
    type Err = ParseIdError;

    /// Accepts only the canonical form that `Display` produces.
    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        const ERROR: ParseIdError =
            ParseIdError { what: "cursor", expected: "the nextCursor of an earlier response" };
        let (created_at_ms, sandbox_id) = text.split_once('.').ok_or(ERROR)?;
        let cursor = Cursor {
            created_at_ms: created_at_ms.parse().map_err(|_| ERROR)?,
            sandbox_id: sandbox_id.parse().map_err(|_| ERROR)?,
        };
        (cursor.to_string() == text).then_some(cursor).ok_or(ERROR)
    }
}

/// Selects sandboxes for a list. The default selects all that are not marked deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SandboxFilter {
    /// Both prefixes ignore case.
    pub id_prefix: Option<String>,
    pub name_prefix: Option<String>,
    /// The sandbox must have all of these.
    pub labels: BTreeMap<String, String>,
    /// The allowed snapshots. Empty allows any.
    pub snapshots: Vec<String>,
    /// Include sandboxes that are marked deleted and that their owner has not removed yet.
    pub with_deleted: bool,
}

impl SandboxFilter {
    pub fn matches(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> bool {
        (self.with_deleted || record.desired != Desired::Deleted)
            && self.name_prefix.as_ref().is_none_or(|prefix| begins_with(&record.name, prefix))
            && self.id_prefix.as_ref().is_none_or(|prefix| begins_with(&sandbox_id.to_string(), prefix))
            && (self.snapshots.is_empty() || self.snapshots.contains(&record.spec.snapshot))
            && self.labels.iter().all(|(key, value)| record.labels.get(key) == Some(value))
    }
}

fn begins_with(text: &str, prefix: &str) -> bool {
    text.get(..prefix.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(prefix))
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page<'a> {
    pub items: Vec<(SandboxId, &'a SandboxRecord)>,
    /// The `after` of the next page; `None` on the last page.
    pub next: Option<Cursor>,
}

impl SandboxRecord {
    pub fn facts_of(&self, sandbox_id: SandboxId) -> SandboxFacts {
        let mut public_ports = self.access.public_ports.clone();
        public_ports.remove(&NOVNC_PORT);
        if self.spec.snapshot.strip_suffix("-debian13").unwrap_or(&self.spec.snapshot) == DESKTOP_SNAPSHOT {
            public_ports.insert(NOVNC_PORT);
        }
        SandboxFacts {
            sandbox_id,
            organization_id: self.organization_id,
            public: self.access.public,
            preview_token_hash: self.access.preview_token_hash,
            phase: self.phase_for_users().clone(),
            placement: self.placement,
            signing_key_version: self.access.signing_key_version,
            public_ports,
            previews_revoked_at_ms: self.access.previews_revoked_at_ms,
            wakes: wakes_on_request(&self.labels).unwrap_or_default(),
            request_host: self.labels.get(REQUEST_HOST).cloned(),
            https_ports: https_ports::from_labels(&self.labels),
            is_e2b: self.is_e2b(),
        }
    }

    /// Returns whether E2B's API created the sandbox or its parent. Only that API sets both a timeout and this variable.
    pub fn is_e2b(&self) -> bool {
        self.intervals.timeout.is_some() && self.spec.env.contains_key("E2B_SANDBOX")
    }
}

impl RegionState {
    /// Returns the lowest revision of the organization's egress rule sets that owners may enforce.
    pub fn rule_sets_revision(&self, organization_id: OrganizationId) -> u64 {
        self.rule_set_revisions.get(&organization_id).copied().unwrap_or_default()
    }

    /// Returns the data needed for access control and routing. Returns `None` for deleted sandboxes, volumes
    /// and warm pool members, which accept no connections.
    pub fn facts(&self, sandbox_id: SandboxId) -> Option<SandboxFacts> {
        let is_connectable =
            |record: &&SandboxRecord| record.desired != Desired::Deleted && record.is_user_sandbox();
        let record = self.sandboxes.get(&sandbox_id).filter(is_connectable)?;
        Some(record.facts_of(sandbox_id))
    }

    /// Returns all sandboxes placed on the node in any desired state, ordered by ID.
    pub fn assignments(&self, node_id: NodeId) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        self.records_of(self.index.by_node.get(&node_id).map(|on_node| &on_node.sandbox_ids))
    }

    /// Like [`RegionState::assignments`], without the sandboxes [at rest](SandboxRecord::is_at_rest). Periodic tasks use
    /// this, because a node may have thousands of those.
    pub fn active_assignments(&self, node_id: NodeId) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        self.records_of(self.index.by_node.get(&node_id).map(|on_node| &on_node.active))
    }

    fn records_of<'a>(
        &'a self,
        sandbox_ids: Option<&'a BTreeSet<SandboxId>>,
    ) -> impl Iterator<Item = (SandboxId, &'a SandboxRecord)> {
        sandbox_ids
            .into_iter()
            .flatten()
            .filter_map(|sandbox_id| Some((*sandbox_id, self.sandboxes.get(sandbox_id)?)))
    }

    pub fn by_name(
        &self,
        organization_id: OrganizationId,
        name: &str,
    ) -> Option<(SandboxId, &SandboxRecord)> {
        let sandbox_id = *self.names.get(&organization_id)?.get(name)?;
        Some((sandbox_id, self.sandboxes.get(&sandbox_id)?))
    }

    /// Returns the live sandbox that was created with this idempotency key.
    pub fn created_by(&self, organization_id: OrganizationId, key: TokenHash) -> Option<SandboxId> {
        self.index.requests.get(&(organization_id, key)).copied()
    }

    /// Returns one page of an organization's sandboxes that pass `filter` (see [`SandboxFilter::matches`]),
    /// newest first. `after` is the previous page's `next`. Sandboxes created in the meantime are newer than
    /// any cursor, so pages never overlap.
    pub fn list(
        &self,
        organization_id: OrganizationId,
        filter: impl Fn(SandboxId, &SandboxRecord) -> bool,
        after: Option<Cursor>,
        limit: usize,
    ) -> Page<'_> {
        use std::ops::Bound::{Excluded, Unbounded};
        let older_than = after.map_or(Unbounded, Excluded);
        let mut matches = self
            .index
            .by_age
            .get(&organization_id)
            .into_iter()
            .flat_map(|ages| ages.range((Unbounded, older_than)).rev())
            .filter_map(|cursor| Some((cursor.sandbox_id, self.sandboxes.get(&cursor.sandbox_id)?)))
            .filter(|(sandbox_id, record)| filter(*sandbox_id, record));
        let items: Vec<_> = matches.by_ref().take(limit).collect();
        let last = items.last().map(|(sandbox_id, record)| Cursor::of(*sandbox_id, record));
        let next = last.filter(|_| matches.next().is_some());
        Page { items, next }
    }

    pub fn volumes(
        &self,
        organization_id: OrganizationId,
    ) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        let volumes = self.index.volumes.get(&organization_id).into_iter().flatten();
        volumes.filter_map(|volume| Some((*volume, self.sandboxes.get(volume)?)))
    }

    /// Every sandbox of an organization, newest first, without volumes and members of warm pools.
    pub fn organization_sandboxes(
        &self,
        organization_id: OrganizationId,
    ) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        let ages = self.index.by_age.get(&organization_id).into_iter().flatten().rev();
        ages.filter_map(|cursor| Some((cursor.sandbox_id, self.sandboxes.get(&cursor.sandbox_id)?)))
    }

    /// `None` when the token is unknown, revoked or expired.
    pub fn ssh_grant(&self, token_hash: TokenHash, now_ms: u64) -> Option<SshGrant> {
        let token = self.ssh_tokens.get(&token_hash).filter(|token| now_ms < token.expires_at_ms)?;
        Some(SshGrant { sandbox_id: token.sandbox_id, expires_at_ms: token.expires_at_ms, token_hash })
    }

    /// `None` when the token is unknown, revoked or expired.
    pub fn preview_grant(&self, token_hash: TokenHash, now_ms: u64) -> Option<PreviewGrant> {
        let token = self.preview_tokens.get(&token_hash).filter(|token| now_ms < token.expires_at_ms)?;
        Some(PreviewGrant {
            sandbox_id: token.sandbox_id,
            port: token.port,
            expires_at_ms: token.expires_at_ms,
        })
    }

    /// The members of a warm pool, including those that are marked deleted.
    pub fn members(&self, pool_id: WarmPoolId) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        let sandbox_ids = self.index.members.get(&pool_id);
        sandbox_ids
            .into_iter()
            .flatten()
            .filter_map(|sandbox_id| Some((*sandbox_id, self.sandboxes.get(sandbox_id)?)))
    }

    /// Every warm pool that has members here, even if the pool itself no longer exists.
    pub fn pools_with_members(&self) -> impl Iterator<Item = WarmPoolId> {
        self.index.members.keys().copied()
    }

    /// How many members of the pool can be claimed now.
    pub fn ready_members(&self, pool_id: WarmPoolId) -> usize {
        self.members(pool_id).filter(|(_, record)| record.is_ready()).count()
    }

    /// Resources that are reserved for the node's sandboxes, where `sandboxes` is the number of slots in use.
    pub fn usage(&self, node_id: NodeId) -> NodeUsage {
        let Some(on_node) = self.index.by_node.get(&node_id) else { return NodeUsage::default() };
        // Earlier releases reserve a slot for every sandbox, and their commands must replay unchanged.
        if self.needs_migration() {
            on_node.usage
        } else {
            NodeUsage { sandboxes: on_node.slots, ..on_node.usage }
        }
    }

    /// The number of sandboxes and volumes on the node, including stopped ones.
    pub fn sandbox_count(&self, node_id: NodeId) -> u64 {
        self.index.by_node.get(&node_id).map_or(0, |on_node| on_node.usage.sandboxes)
    }

    /// Sandboxes whose `destroy_at_ms` has passed and that are not marked deleted yet, earliest first.
    pub fn overdue(&self, now_ms: u64) -> impl Iterator<Item = SandboxId> {
        let due = self
            .index
            .scheduled_deletions
            .iter()
            .take_while(move |(destroy_at_ms, _)| *destroy_at_ms <= now_ms);
        due.map(|(_, sandbox_id)| *sandbox_id)
    }

    /// When the next token or tombstone can be dropped.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.index.expiries.first().map(|(expires_at_ms, _)| *expires_at_ms)
    }
}

impl SandboxRecord {
    /// Returns the sandbox's warm pool, or `None` once it is claimed.
    pub fn warm_pool(&self) -> Option<WarmPoolId> {
        self.origin.warm.filter(|warm| warm.claim_id.is_none()).map(|warm| warm.pool_id)
    }

    /// Returns whether this is a warm pool member that can be claimed now.
    pub fn is_ready(&self) -> bool {
        self.warm_pool().is_some() && self.desired == Desired::Running && self.phase == Phase::Running
    }
}

/// Returns whether a pool member differs from the request only in settings that can change at run time.
pub fn is_claimable_as(member: &SandboxSpec, requested: &SandboxSpec) -> bool {
    let SandboxSpec { user, env, secrets, .. } = member.clone();
    let normalized = SandboxSpec { user, env, secrets, ..requested.clone() };
    // An entrypoint is already running with the member's user and environment.
    let entrypoint_matches = member.entrypoint.is_empty()
        || (member.user == requested.user
            && member.env == requested.env
            && member.secrets == requested.secrets);
    // A policy must cover the entrypoint and the image's services from their first connection.
    let policy_matches = member.egress.policy == requested.egress.policy;
    entrypoint_matches
        && policy_matches
        && *member == SandboxSpec { egress: member.egress.clone(), ..normalized }
}

impl RegionNode {
    /// The isolation levels that a sandbox on this node can ask for.
    pub fn isolation_levels(&self) -> IsolationSet {
        IsolationSet::of_node(self.isolation, self.vm)
    }

    /// Capacity that is not reserved. Zero if the node has shrunk below what is reserved.
    pub fn free(&self, usage: NodeUsage) -> NodeUsage {
        let Resources { cpu, memory_gib, disk_gib } = self.total;
        NodeUsage {
            cpu: u64::from(cpu).saturating_sub(usage.cpu),
            memory_gib: u64::from(memory_gib).saturating_sub(usage.memory_gib),
            disk_gib: u64::from(disk_gib).saturating_sub(usage.disk_gib),
            sandboxes: u64::from(self.sandboxes_max).saturating_sub(usage.sandboxes),
        }
    }
}
