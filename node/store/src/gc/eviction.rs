//! Keeps a filling store within its budget, in two steps. A node first removes cached builds from the catalogue. After
//! a delay, each node whose store is filling frees those that no sandbox has started from in the meantime.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Context, Result};
use atoll_api::ids::ImageRef;
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::{
    ClusterCommand, SnapshotKey, SnapshotRecord, SnapshotSource, USE_RESOLUTION_MS,
};
use atoll_images::store::{LOCAL_HOST, Reference};
use atoll_runtime::Digest;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::task::spawn_blocking;
use tracing::{debug, info};

use super::cached_builds::{self, Candidate, Usage};
use super::{GarbageCollector, other_regions, root_digests};
use crate::retention::manifest_of;

/// Unused builds keep this fraction of the budget, so that a store that is full of other data still has a cache.
const RESERVED_DIVISOR: u64 = 10;
const CONCURRENT_REMOVALS: usize = 16;

impl GarbageCollector {
    /// Scans the store only if it is filling.
    pub(super) async fn poll_eviction(&mut self) {
        let started = Instant::now();
        self.watch_catalogue();
        self.pressure.record_added(self.store.added_bytes(), started);
        if self.pressure.measured.is_none() {
            let (store, added_bytes) = (self.store.clone(), self.store.added_bytes());
            let sizes = spawn_blocking(move || store.blob_sizes().ok()).await.unwrap_or_default();
            self.pressure.measured = sizes.map(|sizes| (sizes.values().sum(), added_bytes));
        }
        if self.pressure.is_cooling_down(started) || !self.pressure.is_filling() {
            return;
        }
        if let Err(error) = self.evict(started).await {
            debug!(%error, "cannot evict images; will retry");
        }
        self.discard_layers().await;
        self.watch_catalogue();
        self.pressure.last_round = Some((Instant::now(), started.elapsed()));
    }

    pub(super) fn watch_catalogue(&mut self) {
        let images = self.cluster.read(|state| {
            let seen = self.pressure.seen.replace(state.snapshot_changes.cursor());
            let changes = seen.and_then(|seen| state.snapshot_changes.since(&seen));
            changes.is_none_or(|mut changes| changes.next().is_some()).then(|| {
                let snapshots = state.all_snapshots().filter(|(_, snapshot)| is_pulled_or_built(snapshot));
                snapshots.map(|(_, snapshot)| snapshot.image.clone()).collect()
            })
        });
        if let Some(images) = images {
            self.pressure.record_catalogue(images, Instant::now());
        }
    }

    /// The state is read after `started`, so it has every sandbox of an image that was due by then.
    async fn evict(&mut self, started: Instant) -> Result<()> {
        let started_ms = now_ms();
        tokio::try_join!(self.region.linearize(), self.cluster.linearize())?;
        let foreign = other_regions::images(&self.cluster, &self.peers, &self.home).await;
        let due = self.pressure.take_due(started);
        // Otherwise the images keep the store's own grace period.
        if let Some(foreign) = foreign.clone().filter(|_| !due.is_empty()) {
            self.release(due, foreign).await?;
        }
        let target_bytes = self.pressure.target_bytes();
        if self.collect(target_bytes).await.context("the collection failed")? <= target_bytes {
            return Ok(());
        }
        let finished_by_ms = started_ms.saturating_sub(self.pressure.release_delay.as_millis() as u64);
        let mut candidates = self.cluster.read(|cluster| {
            self.region.read(|region| cached_builds::candidates(cluster, region, &self.home, finished_by_ms))
        });
        candidates.retain(|build| match &foreign {
            Some(foreign) => !foreign.contains(&build.manifest),
            None => build.used_ms.saturating_add(USE_RESOLUTION_MS) < started_ms,
        });
        let keys = self.select(candidates, target_bytes).await?;
        if !keys.is_empty() {
            info!(builds = keys.len(), "evicting cached builds");
        }
        let cluster = &self.cluster;
        let remove = |key| cluster.propose(ClusterCommand::RemoveSnapshot { key, now_ms: Some(started_ms) });
        stream::iter(keys).map(remove).buffer_unordered(CONCURRENT_REMOVALS).try_collect::<Vec<_>>().await?;
        Ok(())
    }

    async fn release(&self, due: Vec<ImageRef>, foreign: BTreeSet<Digest>) -> Result<()> {
        let due: Vec<Reference> = due.iter().filter_map(|image| image.parse().ok()).collect();
        let (store, images) = (self.store.clone(), self.images_in_use());
        let release = move || store.release_images(&due, &(&root_digests(&store, &images) | &foreign));
        Ok(spawn_blocking(release).await??)
    }

    /// Only builds that this node stores can free its disk.
    async fn select(&self, candidates: Vec<Candidate>, target_bytes: u64) -> Result<Vec<SnapshotKey>> {
        let (store, images) = (self.store.clone(), self.images_in_use());
        let forgotten: BTreeSet<Digest> = self.pressure.forgotten().filter_map(manifest_of).collect();
        let reserved_bytes = self.pressure.budget_bytes / RESERVED_DIVISOR;
        let select = move || {
            let read = |build: Candidate| {
                let (blobs, used_ms) = store.stored_image(build.manifest)?;
                Some(Candidate { blobs, used_ms: used_ms.max(build.used_ms), ..build })
            };
            let stored: Vec<Candidate> = candidates.into_iter().filter_map(read).collect();
            let evictable: BTreeSet<Digest> = stored.iter().map(|build| build.manifest).collect();
            let usage = Usage {
                sizes: store.blob_sizes()?,
                retained: store.blobs_in_use(&(&root_digests(&store, &images) - &evictable)),
                forgotten: store.blobs_in_use(&forgotten),
            };
            Ok(cached_builds::select(stored, &usage, target_bytes, reserved_bytes))
        };
        spawn_blocking(select).await?
    }
}

/// Other images may be the only copy of a user's data, so they keep the store's grace period.
fn is_pulled_or_built(snapshot: &SnapshotRecord) -> bool {
    match snapshot.source {
        SnapshotSource::Build { .. } => !snapshot.image.is_empty(),
        SnapshotSource::Image { .. } => !snapshot.image.is_empty() && !snapshot.image.starts_with(LOCAL_HOST),
        SnapshotSource::Given | SnapshotSource::Sandbox { .. } => false,
    }
}
