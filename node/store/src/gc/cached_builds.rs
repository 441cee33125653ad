//! Chooses the cached builds to forget while a store exceeds its budget. The next sandbox with the same Dockerfile
//! builds its image again, and existing sandboxes keep theirs.

use atoll_api::ids::{ImageRef, RegionName};
use atoll_consensus::state::cluster::{ClusterState, SnapshotKey, SnapshotRecord, USE_RESOLUTION_MS};

/// An organization keeps this many of its most recently used builds in any case.
const KEPT_BUILDS: usize = 200;
/// Builds share layers, so only the next collection shows how much space was freed.
const EVICTED_DIVISOR: usize = 4;
/// Each eviction is a Raft command.
const EVICTED_MAX: usize = 1_000;

/// Returns the region's idle builds, least recently used first.
pub(super) fn candidates(
    state: &ClusterState,
    home: &RegionName,
    now_ms: u64,
) -> Vec<(SnapshotKey, ImageRef)> {
    let surplus = state
        .own_snapshots
        .values()
        .flat_map(|own| own.cached().take(own.cached().len().saturating_sub(KEPT_BUILDS)));
    let mut builds: Vec<_> =
        surplus.filter(|(_, build)| build.made_in.as_ref() == Some(home) && is_idle(build, now_ms)).collect();
    builds.sort_by_key(|(_, build)| build.last_used_ms());
    builds.into_iter().map(|(name, build)| (build.key(name), build.image.clone())).collect()
}

pub(super) fn is_idle(build: &SnapshotRecord, now_ms: u64) -> bool {
    let used_at_ms = build.last_used_ms().max(build.updated_at_ms);
    !build.state.is_unfinished() && used_at_ms.saturating_add(USE_RESOLUTION_MS) < now_ms
}

/// Returns the candidates to evict in one round. Only those that this node stores can free its disk.
pub(super) fn select(
    candidates: Vec<(SnapshotKey, ImageRef)>,
    is_stored: impl Fn(&ImageRef) -> bool,
) -> Vec<SnapshotKey> {
    let count = candidates.len().div_ceil(EVICTED_DIVISOR).min(EVICTED_MAX);
    candidates.into_iter().filter(|(_, image)| is_stored(image)).take(count).map(|(key, _)| key).collect()
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{OrganizationId, SnapshotId};
    use atoll_consensus::state::cluster::Listing;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn only_the_oldest_idle_builds_on_this_node_are_evicted() {
        let (eu, mut state) = ("eu".parse::<RegionName>().unwrap(), ClusterState::default());
        let own = state.own_snapshots.entry(OrganizationId(Uuid::nil())).or_default();
        for n in 0..KEPT_BUILDS as u64 + 9 {
            let listing = if n == 0 { Listing::Listed } else { Listing::Unlisted };
            let base = SnapshotRecord::preloaded(
                SnapshotId(Uuid::from_u128(n.into())),
                n.to_string().into(),
                Default::default(),
                n,
            );
            own.insert(n.to_string(), SnapshotRecord { listing, made_in: Some(eu.clone()), ..base });
        }
        let names = |home, now_ms| {
            let keys = select(candidates(&state, home, now_ms), |image| *image != "2");
            Vec::from_iter(keys.into_iter().map(|key| key.name))
        };

        let us = "us".parse().unwrap();
        assert_eq!(names(&eu, 2 * USE_RESOLUTION_MS), ["1", "3"]);
        assert!(names(&eu, USE_RESOLUTION_MS).is_empty() && names(&us, 2 * USE_RESOLUTION_MS).is_empty());
    }
}
