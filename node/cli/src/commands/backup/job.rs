//! The child process of a node that writes one scheduled backup, and then deletes expired backups.

use std::fs::File;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use atoll_api::backups::BackupOutcome;
use atoll_api::backups::names::BackupName;
use atoll_common::backup_job::{BackupJob, BackupReport};
use atoll_consensus::state::cluster::ClusterState;
use atoll_process::{oom_score, parent};
use tokio_util::sync::CancellationToken;

use super::destination::PartialFile;
use super::repository::Repository;
use super::{ensure_complete, write};
use crate::client::Client;
use crate::client::http::Timeout;
use crate::client::local_root::client_config;

/// A backup leaves this much space free, because the node's Raft log may be on the same disk.
const RESERVED_BYTES: u64 = 1 << 30;
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const UNWRITABLE: &str =
    "the node's user must be able to write the directory, which systemd allows only below /var/backups";

pub async fn run() -> Result<()> {
    let job: BackupJob = serde_json::from_reader(std::io::stdin()).context("read the backup job")?;
    oom_score::unprotect();
    let stop = CancellationToken::new();
    parent::watch(Some(job.parent), &stop)?;
    let result = stop.run_until_cancelled(Box::pin(back_up(&job))).await.context("the node has exited")?;
    println!("{}", serde_json::to_string(&result.unwrap_or_else(BackupReport::failed))?);
    Ok(())
}

async fn back_up(job: &BackupJob) -> Result<BackupReport> {
    let mut name = BackupName::parse(&job.name).context("the backup's name is invalid")?;
    let repository = Repository::open(&job.settings.destination, job.secrets.secret_access_key.clone())?;
    // This also detects an unreachable destination before any disk is saved.
    repository.remove_partial_files(&name).await?;
    let omissions = match &repository {
        Repository::Directory(dir) => {
            let partial = PartialFile::create(&dir.join(&job.name)).context(UNWRITABLE)?;
            let omissions = fill(job, &partial.writer()?, &job.settings.destination.url).await?;
            name.is_complete = omissions.is_empty();
            partial.sync()?;
            partial.commit(&dir.join(name.to_string()))?;
            omissions
        }
        Repository::Bucket(bucket) => {
            // The writer rewinds after a corrupt blob, so it needs a file. A file without a name survives no crash.
            let file = tempfile::tempfile_in(".").context("create a temporary file in data_dir")?;
            let omissions = fill(job, &file, "the node's data_dir").await?;
            name.is_complete = omissions.is_empty();
            bucket.upload_file(&name.to_string(), file).await.context("upload the backup")?;
            omissions
        }
    };
    let retention = repository.apply_retention(&name, job.settings.keep).await;
    let outcome = if name.is_complete { BackupOutcome::Complete } else { BackupOutcome::Incomplete };
    Ok(BackupReport::new(outcome, ensure_complete(&omissions).and(retention).err()))
}

/// Writes the backup to a file in `place`, and returns its omissions.
async fn fill(job: &BackupJob, file: &File, place: &str) -> Result<Vec<String>> {
    let client = Client::build(client_config(&job.access), Timeout::Connect)?;
    let writing = Box::pin(write(&client, file.try_clone()?, &job.secrets.passphrase, true));
    let written = tokio::select! {
        biased;
        () = wait_until_nearly_full(file) => bail!("the backup does not fit into {place}; free disk space there"),
        written = writing => written?,
    };
    Ok([regions_without_nodes(&written.backup.cluster), written.omissions].concat())
}

/// Describes the regions that may be lost. Their nodes are removed before they are restored, and until then retention
/// must keep the backups that contain them.
fn regions_without_nodes(cluster: &ClusterState) -> Vec<String> {
    let line = |region| {
        format!("region {region}: it has no nodes; restore it, or run `atoll region remove {region}`")
    };
    cluster.regions.keys().filter(|region| !cluster.has_nodes_in(region)).map(line).collect()
}

async fn wait_until_nearly_full(file: &File) {
    // Some network file systems report no size.
    let is_nearly_full = |disk: rustix::fs::StatVfs| {
        disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < RESERVED_BYTES
    };
    while !rustix::fs::fstatvfs(file).is_ok_and(is_nearly_full) {
        tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{NodeId, RegionOrdinal};
    use atoll_consensus::state::cluster::RegionRecord;

    use super::*;

    #[test]
    fn a_region_without_nodes_makes_a_scheduled_backup_incomplete() {
        let mut cluster = ClusterState::default();
        assert!(regions_without_nodes(&cluster).is_empty());
        let ordinal = RegionOrdinal::new(0).unwrap();
        let region = RegionRecord { ordinal, bootstrap_node: NodeId(1), created_at_ms: 0 };

        cluster.regions.insert("us".parse().unwrap(), region);

        let error = ensure_complete(&regions_without_nodes(&cluster)).unwrap_err().to_string();
        assert!(error.contains("atoll region remove us"), "{error}");
    }
}
