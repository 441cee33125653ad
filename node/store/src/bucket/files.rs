//! Named files directly under a bucket's prefix, which is how backups are stored.

use std::fs::File;
use std::io::{Seek, Write};
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3Builder, Checksum};
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt, RetryConfig};

use super::{Bucket, BucketError};

/// A backup takes long to transfer, so its requests outlast brief errors of the service. The delay between attempts
/// grows to 15 seconds.
const PATIENT_RETRIES: usize = 30;
const PATIENT_TIMEOUT: Duration = Duration::from_secs(300);
/// The header that a bucket with Object Lock names when it rejects an upload without a checksum.
const CHECKSUM_HEADER: &str = "Content-MD5";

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
    pub async fn upload_file(&self, name: &str, file: File) -> Result<()> {
        let upload = async |builder: AmazonS3Builder| -> Result<()> {
            let mut file = file.try_clone()?;
            file.rewind()?;
            let (bucket, bytes) = (Bucket::build(builder, self.0.root.clone())?, file.metadata()?.len());
            Ok(bucket.put_at(self.0.root.clone().join(name), file, bytes).await?)
        };
        // Not every service accepts a checksum.
        match upload(self.patient()).await {
            Err(error) if error.to_string().contains(CHECKSUM_HEADER) => {
                upload(self.patient().with_checksum_algorithm(Checksum::SHA256)).await
            }
            uploaded => uploaded,
        }
    }

    /// Writes to `out` with blocking calls. Resumes after a broken connection, unless that has delivered nothing.
    pub async fn download_file(&self, name: &str, out: &mut impl Write) -> Result<()> {
        let path = self.0.root.clone().join(name);
        let mut object = self.0.service.get(&path).await.map_err(BucketError::from)?;
        let (service, e_tag, mut written) = (self.patient().build()?, object.meta.e_tag.clone(), 0);
        loop {
            let (mut chunks, resumed_at) = (object.into_stream(), written);
            loop {
                match chunks.try_next().await {
                    Ok(Some(chunk)) => {
                        out.write_all(&chunk).context("write the downloaded file")?;
                        written += chunk.len() as u64;
                    }
                    Ok(None) => return Ok(()),
                    Err(_) if written > resumed_at => break,
                    Err(error) => return Err(BucketError::from(error).into()),
                }
            }
            let range = Some(GetRange::Offset(written));
            let rest = GetOptions { range, if_match: e_tag.clone(), ..GetOptions::default() };
            object = service.get_opts(&path, rest).await.map_err(BucketError::from)?;
        }
    }

    fn patient(&self) -> AmazonS3Builder {
        let retry = RetryConfig {
            max_retries: PATIENT_RETRIES,
            retry_timeout: PATIENT_TIMEOUT,
            ..RetryConfig::default()
        };
        self.0.builder.clone().with_retry(retry)
    }

    pub async fn delete_file(&self, name: &str) -> Result<()> {
        Ok(self.delete(&self.0.root.clone().join(name)).await?)
    }
}
