//! Named files directly under a bucket's prefix, which is how backups are stored.

use std::fs::File;
use std::io::{Seek, Write};

use anyhow::{Context, Result};
use futures_util::TryStreamExt;
use object_store::{ObjectStore, ObjectStoreExt};

use super::{Bucket, BucketError};

impl Bucket {
    pub async fn list_files(&self) -> Result<Vec<String>> {
        let listing =
            self.0.service.list_with_delimiter(Some(&self.0.root)).await.map_err(BucketError::from)?;
        Ok(listing
            .objects
            .iter()
            .filter_map(|object| object.location.filename())
            .map(str::to_owned)
            .collect())
    }

    /// Uploads the whole file atomically.
    pub async fn upload_file(&self, name: &str, mut file: File) -> Result<()> {
        file.rewind()?;
        let bytes = file.metadata()?.len();
        Ok(self.put_at(self.0.root.clone().join(name), file, bytes).await?)
    }

    /// Writes to `out` with blocking calls.
    pub async fn download_file(&self, name: &str, out: &mut impl Write) -> Result<()> {
        let path = self.0.root.clone().join(name);
        let mut chunks = self.0.service.get(&path).await.map_err(BucketError::from)?.into_stream();
        while let Some(chunk) = chunks.try_next().await.map_err(BucketError::from)? {
            out.write_all(&chunk).context("write the downloaded file")?;
        }
        Ok(())
    }

    pub async fn delete_file(&self, name: &str) -> Result<()> {
        Ok(self.delete(&self.0.root.clone().join(name)).await?)
    }
}
