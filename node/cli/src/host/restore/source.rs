//! Finds and opens the backup that a restore names.

use std::fs::File;
use std::io::Seek;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use atoll_api::backups::names::{BackupName, newest};
use atoll_api::ids::RegionName;
use atoll_ops::Backup;

use crate::args::BackupBucketArgs;
use crate::commands::backup::repository::{Repository, locate};

/// `/tmp` is often too small, because it is kept in memory.
const DEFAULT_TEMP_DIR: &str = "/var/tmp";

/// Leaves no threads behind, so that the process can drop its privileges afterwards.
pub fn open(source: &Path, bucket: &BackupBucketArgs) -> Result<File> {
    let url = source.to_string_lossy();
    let file = if url.starts_with("s3://") || source.is_dir() {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(fetch(&url, bucket))
    } else {
        File::open(source).map_err(anyhow::Error::from)
    };
    file.with_context(|| format!("read {url}"))
}

async fn fetch(url: &str, bucket: &BackupBucketArgs) -> Result<File> {
    let named = url.rsplit_once('/').filter(|(_, name)| BackupName::parse(name).is_some());
    let (location, secret_key) = locate(named.map_or(url, |(parent, _)| parent), bucket)?;
    let repository = Repository::open(&location, secret_key)?;
    let name = match named {
        Some((_, name)) => name.to_owned(),
        None => newest(&repository.backups().await?).map_err(|reason| anyhow!(reason))?.to_string(),
    };
    eprintln!("Reading {name}");
    match repository {
        Repository::Directory(dir) => Ok(File::open(dir.join(name))?),
        Repository::Bucket(bucket) => {
            let dir = std::env::var_os("TMPDIR").map_or_else(|| DEFAULT_TEMP_DIR.into(), PathBuf::from);
            let action =
                || format!("download the backup to {} (TMPDIR selects this directory)", dir.display());
            let mut file = tempfile::tempfile_in(&dir).with_context(action)?;
            bucket.download_file(&name, &mut file).await.with_context(action)?;
            file.rewind()?;
            Ok(file)
        }
    }
}

pub fn choose_region(backup: &Backup, requested: Option<&RegionName>) -> Result<RegionName> {
    let only = backup.regions.keys().next().filter(|_| backup.regions.len() == 1);
    let Some(region) = requested.or(only) else {
        let names: Vec<&str> = backup.regions.keys().map(RegionName::as_str).collect();
        bail!("choose the region to restore with --region; the backup has {}", names.join(", "));
    };
    super::ensure_has_region(backup, region)?;
    Ok(region.clone())
}
