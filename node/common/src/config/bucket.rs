//! Settings for the S3 bucket that stores replicas of restore points.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use atoll_api::backups::BackupLocation;
use serde::{Deserialize, Serialize};

/// An optional S3 bucket for [replicas of restore points](../operate/replica-bucket.md). It must match on all
/// nodes of a region.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BucketConfig {
    /// The bucket's name. It must exist.
    pub name: String,
    /// The service's URL, such as `http://minio.lan:9000`. Default: Amazon S3.
    #[serde(default)]
    pub endpoint: Option<String>,
    /// The bucket's region.
    #[serde(default = "default_bucket_region")]
    pub region: String,
    /// A key prefix, such as `backups/atoll`. Each region uses its own directory under it.
    #[serde(default)]
    pub prefix: String,
    /// Use path-style URLs instead of virtual hosts. Default: `true` if `endpoint` is set.
    #[serde(default)]
    pub path_style: Option<bool>,
    /// Delete objects one at a time, for services without `DeleteObjects`, such as Alibaba Cloud OSS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disable_bulk_delete: bool,
    /// The ID of a key that can list, read, write and delete. Environment and instance credentials are never used.
    pub access_key_id: String,
    /// A file with the secret access key, readable only by the node's user.
    pub secret_key_file: PathBuf,
}

impl BucketConfig {
    /// Returns the validated bucket of a backup location, without a key file. A directory has none.
    pub fn for_backups(location: &BackupLocation) -> Result<Option<BucketConfig>> {
        let Some((name, prefix)) = location.bucket() else { return Ok(None) };
        let config = BucketConfig {
            name: name.to_owned(),
            endpoint: location.endpoint.clone(),
            region: location.region.clone().unwrap_or_else(default_bucket_region),
            prefix: prefix.to_owned(),
            path_style: None,
            disable_bulk_delete: true,
            access_key_id: location.access_key_id.clone().context("a bucket needs an access key ID")?,
            secret_key_file: PathBuf::new(),
        };
        config.check_service().context("invalid bucket")?;
        Ok(Some(config))
    }

    pub(super) fn check(&self) -> Result<()> {
        self.check_service()?;
        ensure!(self.secret_key_file.is_absolute(), "secret_key_file must be an absolute path");
        Ok(())
    }

    fn check_service(&self) -> Result<()> {
        let is_label = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, b'-' | b'.');
        ensure!(
            (3..=63).contains(&self.name.len()) && self.name.bytes().all(is_label),
            "name must be 3 to 63 of a-z, 0-9, - and ."
        );
        if let Some(endpoint) = &self.endpoint {
            let rest = endpoint.strip_prefix("https://").or_else(|| endpoint.strip_prefix("http://"));
            ensure!(
                rest.is_some_and(|host| !host.is_empty() && !host.contains(['/', '?', '#', '@'])),
                "endpoint must be http:// or https:// with a host and maybe a port, without a path, and is {endpoint:?}"
            );
        }
        let is_region = |c: u8| c.is_ascii_alphanumeric() || c == b'-';
        ensure!(
            !self.region.is_empty() && self.region.bytes().all(is_region),
            "region must be letters, digits and -"
        );
        let is_dir = |dir: &str| {
            let is_plain = |c: u8| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'_' | b'.');
            !matches!(dir, "" | "." | "..") && dir.bytes().all(is_plain)
        };
        ensure!(
            self.prefix.is_empty() || self.prefix.split('/').all(is_dir),
            "prefix must be directories of letters, digits, -, _ and . with / between them only, and is {:?}",
            self.prefix
        );
        ensure!(!self.access_key_id.trim().is_empty(), "access_key_id is empty");
        Ok(())
    }
}

fn default_bucket_region() -> String {
    "us-east-1".into()
}
