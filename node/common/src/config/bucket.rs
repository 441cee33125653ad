//! Where copies of disks go besides other nodes.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

/// An S3-compatible bucket that gets a copy of every sandbox's disk. Without this table there is none. The same on every node of a region;
/// regions and clusters may share one. See [A bucket for copies](OPERATING.md#which-failure-loses-what).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BucketConfig {
    /// The bucket's name. It must exist.
    pub name: String,
    /// Base URL of the service, such as `http://minio.lan:9000`. Default: Amazon's for the region.
    #[serde(default)]
    pub endpoint: Option<String>,
    /// As the service calls it.
    #[serde(default = "default_bucket_region")]
    pub region: String,
    /// Folders within the bucket, such as `backups/atoll`. The copies are in a folder of the region's own below it.
    #[serde(default)]
    pub prefix: String,
    /// Whether the bucket's name is in the path of URLs and not in their host name. Default: `true` with an `endpoint`, else `false`.
    #[serde(default)]
    pub path_style: Option<bool>,
    /// The key must allow to list, read, write and delete. Nothing is taken from the environment or from the machine's cloud.
    pub access_key_id: String,
    /// File with the secret of that key. The node's user must be able to read it; nobody else should.
    pub secret_key_file: PathBuf,
}

impl BucketConfig {
    pub(super) fn check(&self) -> Result<()> {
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
        let is_folder = |folder: &str| {
            let is_plain = |c: u8| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'_' | b'.');
            !matches!(folder, "" | "." | "..") && folder.bytes().all(is_plain)
        };
        ensure!(
            self.prefix.is_empty() || self.prefix.split('/').all(is_folder),
            "prefix must be folders of letters, digits, -, _ and . with / between them only, and is {:?}",
            self.prefix
        );
        ensure!(!self.access_key_id.trim().is_empty(), "access_key_id is empty");
        ensure!(self.secret_key_file.is_absolute(), "secret_key_file must be an absolute path");
        Ok(())
    }
}

fn default_bucket_region() -> String {
    "us-east-1".into()
}
