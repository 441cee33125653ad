//! The index of each sandbox's newest restore point in the bucket. Otherwise only the region's state says which image
//! belongs to which sandbox, and that state is lost with the region.

use std::time::Duration;

use anyhow::Result;
use atoll_api::ids::ImageRef;
use atoll_consensus::RegionGroup;
use atoll_consensus::state::region::{BucketIndex, RegionState};
use atoll_images::store::{Store, StoreError};
use atoll_runtime::Digest;
use futures_util::future::BoxFuture;
use object_store::path::Path;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::upload::{digest_of, parts};
use super::{Bucket, BucketError};

const PUBLISH_INTERVAL: Duration = Duration::from_secs(10);

impl Bucket {
    /// Keeps the index current while this node leads the region.
    pub fn publish_index(self, region: RegionGroup, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut published: Option<BucketIndex> = None;
            while cancel.run_until_cancelled(tokio::time::sleep(PUBLISH_INTERVAL)).await.is_some() {
                // A deposed leader must not overwrite its successor's index.
                if !region.is_leader() || region.linearize().await.is_err() {
                    published = None;
                    continue;
                }
                let index = region.read(RegionState::bucket_index);
                if published.as_ref() == Some(&index) {
                    continue;
                }
                let Some(written) = cancel.run_until_cancelled(self.write_index(&index)).await else {
                    return;
                };
                if let Err(error) = &written {
                    warn!(%error, "cannot update the bucket's index; will retry");
                }
                published = written.is_ok().then_some(index);
            }
        })
    }

    pub(super) async fn write_index(&self, index: &BucketIndex) -> Result<(), BucketError> {
        let json = serde_json::to_vec(index).map_err(|error| BucketError::Transient(error.to_string()))?;
        self.put_small(&self.index_path(), json.into()).await
    }

    /// Returns an empty index if the region has never written one.
    pub async fn read_index(&self) -> Result<BucketIndex, BucketError> {
        match self.get_small(&self.index_path()).await {
            Ok(json) => serde_json::from_slice(&json).map_err(|error| {
                BucketError::Transient(format!("{} is damaged: {error}", self.index_path()))
            }),
            Err(BucketError::Missing(_)) => Ok(BucketIndex::new()),
            Err(error) => Err(error),
        }
    }

    /// Copies an image into `store`. Returns false if a part of it is missing or corrupt.
    pub async fn download_image(&self, store: &Store, image: &ImageRef) -> Result<bool> {
        let manifest = digest_of(image)?;
        let json = match self.get_small(&self.blob_path(&manifest)).await {
            Ok(json) if Digest::of(&json) == manifest => json,
            Ok(_) | Err(BucketError::Missing(_)) => return Ok(false),
            Err(error) => return Err(error.into()),
        };
        for part in parts(&json)? {
            if store.open_local(&part).is_some() {
                continue;
            }
            let blob = match self.get(&part, 0).await {
                Err(BucketError::Missing(_)) => return Ok(false),
                opened => opened?,
            };
            let mut writer = store.writer()?;
            writer.copy_from(blob.content).await?;
            match writer.finish(Some(&part)).await {
                Ok(_) => {}
                Err(StoreError::Invalid(_)) => return Ok(false),
                Err(error) => return Err(error.into()),
            }
        }
        store.put_manifest(&json).await?;
        Ok(true)
    }

    fn index_path(&self) -> Path {
        self.0.root.clone().join("restore-points.json")
    }
}
