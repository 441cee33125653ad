//! Chooses the cached builds to forget while a store is filling. The next sandbox with the same Dockerfile builds its
//! image again. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::RegionName;
use atoll_consensus::state::cluster::{ClusterState, SnapshotKey};
use atoll_consensus::state::region::RegionState;
use atoll_runtime::Digest;

use crate::retention::manifest_of;

/// Each eviction is a Raft command.
const EVICTED_MAX: usize = 1_000;

#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub key: SnapshotKey,
    pub manifest: Digest,
    pub used_ms: u64,
    /// The image's blobs. Empty until they are read from the store.
    pub blobs: BTreeSet<Digest>,
}

/// Returns the region's cached builds that had finished by `finished_by_ms`, and that none of its sandboxes has or
/// waits for.
pub(super) fn candidates(
    cluster: &ClusterState,
    region: &RegionState,
    home: &RegionName,
    finished_by_ms: u64,
) -> Vec<Candidate> {
    let awaited: BTreeSet<_> = region.sandboxes.values().filter_map(|sandbox| sandbox.origin.build).collect();
    let used: BTreeSet<_> = region.sandboxes.values().map(|sandbox| &sandbox.spec.image).collect();
    let builds = cluster.own_snapshots.values().flat_map(|own| own.cached());
    builds
        .filter(|(_, build)| build.made_in.as_ref() == Some(home) && build.updated_at_ms <= finished_by_ms)
        .filter(|(_, build)| !awaited.contains(&build.id) && !used.contains(&build.image))
        .filter_map(|(name, build)| {
            let (manifest, used_ms) = (manifest_of(&build.image)?, build.last_used_ms());
            Some(Candidate { key: build.key(name), manifest, used_ms, blobs: BTreeSet::new() })
        })
        .collect()
}

/// The blobs of a store.
pub(super) struct Usage {
    pub sizes: BTreeMap<Digest, u64>,
    /// The blobs that stay even if all candidates are evicted.
    pub retained: BTreeSet<Digest>,
    /// The blobs of images that are already forgotten.
    pub forgotten: BTreeSet<Digest>,
}

/// Returns the least recently used candidates without which the store fits in `target_bytes`. The candidates may take
/// `reserved_bytes` in any case. A shared layer is freed only with its last image.
pub(super) fn select(
    mut candidates: Vec<Candidate>,
    usage: &Usage,
    target_bytes: u64,
    reserved_bytes: u64,
) -> Vec<SnapshotKey> {
    let size = |blob: &Digest| usage.sizes.get(blob).copied().unwrap_or(0);
    let mut users: BTreeMap<Digest, usize> = BTreeMap::new();
    for blob in candidates.iter().flat_map(|build| build.blobs.difference(&usage.retained)) {
        *users.entry(*blob).or_default() += 1;
    }
    let leaving = usage.forgotten.difference(&usage.retained).filter(|blob| !users.contains_key(blob));
    let mut cached_bytes: u64 = users.keys().map(size).sum();
    let other_bytes = usage.sizes.values().sum::<u64>() - leaving.map(size).sum::<u64>() - cached_bytes;
    let allowed_bytes = target_bytes.saturating_sub(other_bytes).max(reserved_bytes);
    candidates.sort_by_key(|build| build.used_ms);
    let mut evicted = Vec::new();
    for build in candidates.into_iter().take(EVICTED_MAX) {
        if cached_bytes <= allowed_bytes {
            break;
        }
        for blob in &build.blobs {
            if let Some(count) = users.get_mut(blob) {
                *count -= 1;
                cached_bytes -= if *count == 0 { size(blob) } else { 0 };
            }
        }
        evicted.push(build.key);
    }
    evicted
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{OrganizationId, SnapshotId};
    use atoll_consensus::state::cluster::{Listing, SnapshotRecord};
    use uuid::Uuid;

    use super::*;

    fn blobs(names: &str) -> BTreeSet<Digest> {
        names.bytes().map(|name| Digest::of(&[name])).collect()
    }

    /// Returns the evicted builds. Each letter is a blob of 10 bytes, and the builds are listed newest first.
    fn evicted(builds: &str, retained: &str, forgotten: &str, target: u64, reserved: u64) -> Vec<String> {
        let candidate = |(name, age): (&str, u64)| Candidate {
            key: SnapshotKey { organization_id: None, name: name.to_owned(), id: SnapshotId(Uuid::nil()) },
            manifest: Digest::of(b""),
            used_ms: 100 - age,
            blobs: blobs(name),
        };
        let stored = blobs(&[&builds.replace(' ', ""), retained, forgotten].concat());
        let sizes = stored.into_iter().map(|blob| (blob, 10)).collect();
        let usage = Usage { sizes, retained: blobs(retained), forgotten: blobs(forgotten) };
        let keys = select(builds.split(' ').zip(0..).map(candidate).collect(), &usage, target, reserved);
        keys.into_iter().map(|key| key.name).collect()
    }

    #[test]
    fn the_oldest_builds_are_evicted_until_the_store_fits() {
        assert!(evicted("Aa Ab Ac", "", "", 40, 0).is_empty());
        assert_eq!(evicted("Aa Ab Ac", "", "", 20, 0), ["Ac", "Ab"]);
        assert_eq!(evicted("Aa Ab Bc", "", "", 30, 0), ["Bc"]);
        assert_eq!(evicted("Aa Ab Bc", "B", "", 30, 0), ["Bc", "Ab"]);
    }

    #[test]
    fn earlier_evictions_count_before_their_blobs_are_gone() {
        assert!(evicted("Aa Ab", "", "Acd", 30, 0).is_empty());
        assert_eq!(evicted("Aa Ab", "", "Acd", 20, 0), ["Ab"]);
    }

    #[test]
    fn a_store_that_is_full_of_other_data_keeps_its_latest_builds() {
        assert_eq!(evicted("a b c", "UVWXYZ", "", 40, 10), ["c", "b"]);
    }

    #[test]
    fn only_finished_unlisted_builds_of_the_region_are_candidates() {
        let (eu, mut state) = ("eu".parse::<RegionName>().unwrap(), ClusterState::default());
        let own = state.own_snapshots.entry(OrganizationId(Uuid::nil())).or_default();
        for n in 0..4 {
            let image = format!("atoll.internal/org/build@{}", Digest::of(&[n])).into();
            let base = SnapshotRecord::preloaded(
                SnapshotId(Uuid::from_u128(n.into())),
                image,
                Default::default(),
                0,
            );
            let listing = if n == 0 { Listing::Listed } else { Listing::Unlisted };
            let made_in = (n != 1).then(|| eu.clone());
            own.insert(n.to_string(), SnapshotRecord { listing, made_in, updated_at_ms: n.into(), ..base });
        }

        let found = candidates(&state, &RegionState::default(), &eu, 2);

        assert_eq!(Vec::from_iter(found.into_iter().map(|build| build.key.name)), ["2"]);
    }
}
