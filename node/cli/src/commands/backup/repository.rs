//! The directory or bucket that holds scheduled backups.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use atoll_api::backups::BackupLocation;
use atoll_api::backups::names::{self, BackupName};
use atoll_common::config::BucketConfig;
use atoll_store::bucket::Bucket;

use crate::args::BackupBucketArgs;

/// Returns the location that the arguments describe, and its secret access key.
pub fn locate(url: &str, args: &BackupBucketArgs) -> Result<(BackupLocation, Option<String>)> {
    let location = BackupLocation {
        url: url.to_owned(),
        endpoint: args.endpoint.clone(),
        region: args.bucket_region.clone(),
        access_key_id: args.access_key_id.clone(),
    };
    let key = args.secret_key_file.as_ref().map(std::fs::read_to_string).transpose();
    let key = key.context("read --secret-key-file")?.map(|key| key.trim().to_owned());
    ensure!(
        location.bucket().is_none() || key.is_some(),
        "a bucket needs --access-key-id and --secret-key-file"
    );
    Ok((location, key))
}

pub enum Repository {
    Directory(PathBuf),
    Bucket(Bucket),
}

impl Repository {
    pub fn open(location: &BackupLocation, secret_key: Option<String>) -> Result<Repository> {
        let Some(config) = BucketConfig::for_backups(location)? else {
            return Ok(Repository::Directory(PathBuf::from(&location.url)));
        };
        let secret_key = secret_key.context("a bucket needs a secret access key")?;
        Ok(Repository::Bucket(Bucket::with_secret_key(&config, secret_key, "")?))
    }

    pub async fn backups(&self) -> Result<Vec<BackupName>> {
        Ok(self.files().await?.iter().filter_map(|file| BackupName::parse(file)).collect())
    }

    /// Deletes the files of this cluster's interrupted backups.
    pub async fn remove_partial_files(&self, next: &BackupName) -> Result<()> {
        for file in self.files().await? {
            let name = file.strip_suffix(".partial").and_then(BackupName::parse);
            if name.is_some_and(|name| name.cluster_id == next.cluster_id) {
                self.delete(&file).await?;
            }
        }
        Ok(())
    }

    pub async fn apply_retention(&self, written: &BackupName, keep: u32) -> Result<()> {
        for name in names::expired(self.backups().await?, written, keep as usize) {
            self.delete(&name.to_string()).await?;
        }
        Ok(())
    }

    async fn files(&self) -> Result<Vec<String>> {
        match self {
            Repository::Directory(dir) => std::fs::read_dir(dir)
                .with_context(|| format!("list {}", dir.display()))?
                .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
                .collect(),
            Repository::Bucket(bucket) => bucket.list_files().await.context("list the bucket"),
        }
    }

    async fn delete(&self, file: &str) -> Result<()> {
        let result = match self {
            Repository::Directory(dir) => std::fs::remove_file(dir.join(file)).map_err(anyhow::Error::from),
            Repository::Bucket(bucket) => bucket.delete_file(file).await,
        };
        result.with_context(|| format!("delete the old backup {file}"))
    }
}

#[cfg(test)]
mod tests {
    use atoll_testkit::s3::{ACCESS_KEY_ID, BUCKET, S3, SECRET_KEY};

    use super::*;

    #[tokio::test]
    async fn cleaning_up_keeps_recent_backups_and_unrelated_files() {
        atoll_certs::crypto_provider::install();
        let dir = tempfile::tempdir().unwrap();
        let service = S3::start(dir.path()).unwrap();
        let files = dir.path().join(BUCKET).join("nightly");
        std::fs::create_dir(&files).unwrap();
        let [first, second, third] =
            [1, 2, 3].map(|day| BackupName::new(&format!("2027-01-0{day}T00:00:00Z"), Default::default()));
        let kept = [second.to_string(), third.to_string(), "notes".to_owned()];
        let obsolete = [first.to_string(), format!("{second}.partial")];
        for url in [format!("s3://{BUCKET}/nightly/"), files.display().to_string()] {
            for file in kept.iter().chain(&obsolete) {
                std::fs::write(files.join(file), "data").unwrap();
            }
            let (endpoint, access_key_id) = (Some(service.endpoint()), Some(ACCESS_KEY_ID.to_owned()));
            let location = BackupLocation { url, endpoint, region: None, access_key_id };
            let repository = Repository::open(&location, Some(SECRET_KEY.to_owned())).unwrap();

            repository.remove_partial_files(&third).await.unwrap();
            repository.apply_retention(&third, 2).await.unwrap();

            let mut remaining = repository.files().await.unwrap();
            remaining.sort();
            assert_eq!(remaining, kept, "{location:?}");
        }
    }
}
