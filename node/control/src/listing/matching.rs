//! Filters a region's sandboxes for a list request and computes their sort keys. The functions are pure: they
//! depend only on the cluster state, the region state and last-use times.

use std::collections::BTreeSet;

use atoll_api::ids::{OrganizationId, RegionName, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_api_rest::SandboxState;
use atoll_consensus::state::cluster::ClusterState;
use atoll_consensus::state::region::{RegionState, SandboxFilter, SandboxRecord};
use atoll_ops::builds::progress;
use atoll_ops::public_state::{ErrorCase, is_recoverable, state_in_region};
use atoll_ops::{Between, Bounds, ListSandboxes, SortBy, SortKey};
use serde::Deserialize;
use serde::de::IntoDeserializer;

/// Last use of a sandbox, in milliseconds since the epoch.
pub type LastUse<'a> = &'a dyn Fn(SandboxId, &SandboxRecord) -> u64;

/// The filters of a list request, parsed.
pub struct Matcher<'a> {
    filter: SandboxFilter,
    /// The requested states, excluding unknown names.
    states: BTreeSet<SandboxState>,
    /// Whether no states were requested. `states` is also empty if only unknown ones were, and those match nothing.
    any_state: bool,
    bounds: &'a Bounds,
    last_use: LastUse<'a>,
}

impl<'a> Matcher<'a> {
    pub fn new(list: &'a ListSandboxes, last_use: LastUse<'a>) -> Matcher<'a> {
        let filter = SandboxFilter {
            id_prefix: list.id_prefix.clone(),
            name_prefix: list.name_prefix.clone(),
            labels: list.labels.clone(),
            snapshots: list.snapshots.clone(),
            with_deleted: list.bounds.with_failed_deletes,
        };
        let states = list.states.iter().filter_map(|name| state_named(name)).collect();
        Matcher { filter, states, any_state: list.states.is_empty(), bounds: &list.bounds, last_use }
    }

    pub fn matches(
        &self,
        cluster: &ClusterState,
        region: &RegionState,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
    ) -> bool {
        let Bounds {
            id_part,
            name_part,
            cpu,
            memory_gib,
            disk_gib,
            isolation,
            public,
            recoverable,
            error_cases,
            created_at_ms,
            used_at_ms,
            destroy_at_ms,
            with_failed_deletes: _,
            with_warm: _,
        } = self.bounds;
        let resources = record.spec.resources;
        let is_visible = record.desired != Desired::Deleted || matches!(record.phase, Phase::Failed { .. });
        let is_requested = |state: SandboxState| {
            self.states.contains(&state)
                && (state != SandboxState::Error
                    || error_cases.is_empty()
                    || error_cases.contains(&ErrorCase::of(record)))
        };
        is_visible
            && self.filter.matches(sandbox_id, record)
            && cpu.contains(resources.cpu.into())
            && memory_gib.contains(resources.memory_gib.into())
            && disk_gib.contains(resources.disk_gib.into())
            && isolation.is_none_or(|isolation| isolation.class() == record.spec.isolation.class())
            && public.is_none_or(|public| public == record.access.public)
            && created_at_ms.contains(record.created_at_ms)
            && is_within(destroy_at_ms, record.destroy_at_ms)
            && (used_at_ms.is_any() || used_at_ms.contains((self.last_use)(sandbox_id, record)))
            && id_part.as_ref().is_none_or(|part| contains(&sandbox_id.to_string(), part))
            && name_part.as_ref().is_none_or(|part| contains(&record.name, part))
            && recoverable.is_none_or(|recoverable| recoverable == is_recoverable(record))
            && (self.any_state || is_requested(state_in_region(region, record, progress(cluster, record))))
    }
}

/// Returns all matching sandboxes with their sort keys, unsorted.
pub fn sort_keys(
    cluster: &ClusterState,
    region: &RegionState,
    home: &RegionName,
    organization_id: OrganizationId,
    list: &ListSandboxes,
    last_use: LastUse<'_>,
) -> Vec<(SortKey, SandboxId)> {
    let matcher = Matcher::new(list, last_use);
    let pools = region.pools_with_members().filter(|_| list.bounds.with_warm);
    let members = pools
        .flat_map(|pool_id| region.members(pool_id))
        .filter(|(_, record)| record.organization_id == organization_id);
    region
        .organization_sandboxes(organization_id)
        .chain(members)
        .filter(|(sandbox_id, record)| matcher.matches(cluster, region, *sandbox_id, record))
        .map(|(sandbox_id, record)| {
            let key = match list.sort.by {
                SortBy::Created => SortKey::Number(record.created_at_ms),
                SortBy::Updated => SortKey::Number(record.updated_at_ms),
                SortBy::Used => SortKey::Number(last_use(sandbox_id, record)),
                // The id breaks every tie.
                SortBy::Id => SortKey::Number(0),
                SortBy::Name => SortKey::Text(record.name.clone()),
                SortBy::State => SortKey::Text(
                    state_in_region(region, record, progress(cluster, record)).name().to_owned(),
                ),
                SortBy::Snapshot => SortKey::Text(record.spec.snapshot.clone()),
                SortBy::Region => SortKey::Text(home.to_string()),
                SortBy::Cpu => SortKey::Number(record.spec.resources.cpu.into()),
                SortBy::Memory => SortKey::Number(record.spec.resources.memory_gib.into()),
                SortBy::Disk => SortKey::Number(record.spec.resources.disk_gib.into()),
            };
            (key, sandbox_id)
        })
        .collect()
}

fn is_within(between: &Between, value: Option<u64>) -> bool {
    between.is_any() || value.is_some_and(|value| between.contains(value))
}

/// Case-insensitive substring match. Names and IDs are ASCII.
fn contains(text: &str, part: &str) -> bool {
    text.to_ascii_lowercase().contains(&part.to_ascii_lowercase())
}

fn state_named(name: &str) -> Option<SandboxState> {
    SandboxState::deserialize(IntoDeserializer::<serde::de::value::Error>::into_deserializer(name)).ok()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use atoll_api::ids::{NodeId, RegionOrdinal};
    use atoll_api::sandbox::{Resources, SandboxSpec};
    use atoll_api::tokens::TokenHash;
    use atoll_consensus::state::region::{Intervals, NewSandbox, RegionCommand, RegionOutcome};
    use atoll_ops::{Direction, Sort};

    use super::*;

    const COUNT: u32 = 10_000;

    fn organization(n: u128) -> OrganizationId {
        OrganizationId(uuid::Uuid::from_u128(n))
    }

    fn sandbox(n: u32) -> SandboxId {
        let mut random = [0; 14];
        random[..4].copy_from_slice(&n.wrapping_mul(2_654_435_761).to_be_bytes());
        SandboxId::new(RegionOrdinal::new(0).unwrap(), random)
    }

    /// Creates `COUNT` sandboxes. Even numbers belong to organization 1, and odd numbers to organization 2.
    fn region() -> RegionState {
        let mut state = RegionState::default();
        let total = Resources { cpu: u32::MAX, memory_gib: u32::MAX, disk_gib: u32::MAX };
        let ordinal = RegionOrdinal::new(0).unwrap();
        state.apply(RegionCommand::BootstrapRegion {
            ordinal,
            metered_since_ms: None,
            itemized_since_ms: None,
            enables_timelines: false,
        });
        let node_id = NodeId(1);
        state.apply(RegionCommand::OfferNode {
            node_id,
            total,
            sandboxes_max: u32::MAX,
            now_ms: 0,
            fence: None,
            isolation: None,
            min_isolation: None,
            vm: None,
            architecture: None,
        });
        for n in 0..COUNT {
            let new = NewSandbox {
                organization_id: organization(u128::from(n % 2) + 1),
                name: format!("s{n}"),
                spec: SandboxSpec::new(
                    "base",
                    "daytona",
                    Resources { cpu: n % 7 + 1, memory_gib: 1, disk_gib: 1 },
                ),
                labels: Default::default(),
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
                preview_token_hash: TokenHash::of(&n.to_string()),
                node_id,
                destroy_at_ms: None,
                request: None,
                memory: None,
            };
            let create = RegionCommand::CreateSandbox {
                sandbox_id: sandbox(n),
                sandbox: Box::new(new),
                now_ms: n.into(),
            };
            assert_eq!(state.apply(create), RegionOutcome::Applied);
        }
        state
    }

    #[test]
    fn sorting_reads_each_own_sandbox_once() {
        let (state, cluster, home) = (region(), ClusterState::default(), "eu".parse().unwrap());
        let lookups = Cell::new(0);
        let last_use = |_: SandboxId, record: &SandboxRecord| {
            lookups.set(lookups.get() + 1);
            record.updated_at_ms
        };
        let list = ListSandboxes {
            sort: Sort { by: SortBy::Used, direction: Direction::Ascending },
            ..ListSandboxes::default()
        };

        let mut keys = sort_keys(&cluster, &state, &home, organization(1), &list, &last_use);

        assert_eq!(lookups.get(), COUNT / 2);
        keys.sort();
        let expected = (0..COUNT).step_by(2).map(|n| (SortKey::Number(n.into()), sandbox(n)));
        assert!(keys.into_iter().eq(expected));
    }

    #[test]
    fn list_applies_all_filters() {
        let (state, cluster, home) = (region(), ClusterState::default(), "eu".parse().unwrap());
        let last_use = |_: SandboxId, record: &SandboxRecord| record.updated_at_ms;
        let count = |bounds: Bounds| {
            let list = ListSandboxes { bounds, ..ListSandboxes::default() };
            sort_keys(&cluster, &state, &home, organization(1), &list, &last_use).len()
        };
        let between = |from, to| Between { from: Some(from), to: Some(to) };

        assert_eq!(count(Bounds { created_at_ms: between(10, 19), ..Bounds::default() }), 5);
        let both = Bounds { created_at_ms: between(10, 19), cpu: between(4, 6), ..Bounds::default() };
        assert_eq!(count(both), 3);
        assert_eq!(count(Bounds { destroy_at_ms: between(0, u64::MAX), ..Bounds::default() }), 0);
        assert_eq!(count(Bounds { name_part: Some("S4999".into()), ..Bounds::default() }), 0);
        assert_eq!(count(Bounds { name_part: Some("4998".into()), ..Bounds::default() }), 1);
        assert_eq!(count(Bounds { public: Some(true), ..Bounds::default() }), 0);
    }
}
