//! Updates a backup's disks from the replica bucket of the lost region.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use atoll_api::ids::ImageRef;
use atoll_common::config::Config;
use atoll_images::store::Store;
use atoll_ops::{Backup, BackupObject};
use atoll_store::bucket::Bucket;

use crate::backup_file::{Contents, pinned_digest};
use crate::output::sanitize;

const HINT: &str = "copy restore points from the replica bucket (to use only the backup, remove [bucket] from the configuration)";

/// Downloads the restore points that are newer than the backup's, records them in `contents` and returns their images.
pub async fn fetch_newer_disks(
    config: &Config,
    store: &Store,
    contents: &mut Contents,
) -> Result<BTreeSet<ImageRef>> {
    let Contents { backup, blobs, .. } = contents;
    let mut fetched = BTreeSet::new();
    let region = backup.regions.get_mut(&config.region).context("the backup lacks the region")?;
    let Some(bucket) = Bucket::for_region(config, &backup.cluster).context(HINT)? else {
        if !region.bucket_index().is_empty() {
            eprintln!(
                "warning: the region's replica bucket may have newer disks, but [bucket] is not configured"
            );
        }
        return Ok(fetched);
    };
    let is_intact = |image: &ImageRef| pinned_digest(image).is_some_and(|it| blobs.check_image(it).is_ok());
    let intact: BTreeSet<ImageRef> =
        Backup::region_contents(region).into_values().filter(is_intact).collect();
    let (mut adopted, mut unknown) = (0, 0);
    for (sandbox_id, entry) in bucket.read_index().await.context(HINT)? {
        let Some(record) = region.sandboxes.get(&sandbox_id) else {
            unknown += 1;
            continue;
        };
        if !record.prefers_bucket_copy(&entry.copy, &intact) {
            continue;
        }
        if bucket.download_image(store, &entry.copy.image).await.context(HINT)? {
            fetched.insert(entry.copy.image.clone());
            region.adopt_bucket_copy(sandbox_id, entry);
            adopted += 1;
        } else {
            let object = BackupObject::disk(sandbox_id, record).to_string();
            eprintln!(
                "warning: the bucket's restore point of {} is damaged, and is not used",
                sanitize(&object)
            );
        }
    }
    eprintln!("Copied {adopted} newer restore points from the replica bucket");
    if unknown > 0 {
        eprintln!(
            "warning: {unknown} sandboxes in the bucket were created after the backup, and are not restored"
        );
    }
    Ok(fetched)
}
