//! Waits until the files that sandboxes have written to bucket mounts are uploaded.

use std::time::Duration;

use atoll_api::ids::SandboxId;
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::EmbeddedRuntime;
use crate::blocking::blocking;
use crate::capabilities::{PendingUploads, UploadScope};
use crate::runtime::{RuntimeError, host};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The kernel closes the files of an exited sandbox asynchronously, so until then they look like files in use.
const CLOSE_DELAY: Duration = Duration::from_secs(1);
const READ_CACHE: &str = "read a bucket's write cache";

impl EmbeddedRuntime {
    pub(super) async fn wait_for_buckets(
        &self,
        scope: &UploadScope,
        timeout: Duration,
    ) -> Result<Vec<PendingUploads>, RuntimeError> {
        self.ensure_loaded().await?;
        let volumes = match scope {
            UploadScope::All => {
                let context = self.shared.context.clone();
                blocking(move || context.buckets.bucket_ids().map_err(host(READ_CACHE))).await?
            }
            UploadScope::ClosedFiles(volumes) => volumes.clone(),
        };
        let waits = volumes.into_iter().map(|volume| self.wait_for_bucket(volume, scope, timeout));
        Ok(try_join_all(waits).await?.into_iter().flatten().collect())
    }

    async fn wait_for_bucket(
        &self,
        volume: SandboxId,
        scope: &UploadScope,
        timeout: Duration,
    ) -> Result<Option<PendingUploads>, RuntimeError> {
        let (started, context) = (Instant::now(), self.shared.context.clone());
        let mut backlog = blocking(move || context.buckets.backlog(volume).map_err(host(READ_CACHE))).await?;
        while !backlog.is_empty() {
            let is_last = started.elapsed() >= timeout;
            let skips_files_in_use =
                *scope != UploadScope::All && started.elapsed() >= CLOSE_DELAY && self.is_mounted(volume);
            let context = self.shared.context.clone();
            let pending;
            (backlog, pending) = blocking(move || {
                backlog.remove_uploaded_files();
                if skips_files_in_use {
                    backlog.remove_files_in_use();
                }
                let pending = context.buckets.describe(volume, &backlog).map_err(host(READ_CACHE))?;
                Ok((backlog, pending))
            })
            .await?;
            match pending {
                Some(pending) if pending.is_retrying && !is_last => sleep(POLL_INTERVAL).await,
                pending => return Ok(pending),
            }
        }
        Ok(None)
    }

    fn is_mounted(&self, volume: SandboxId) -> bool {
        self.shared.all().iter().any(|(_, sandbox)| {
            sandbox.live().is_some()
                && sandbox.record().spec.buckets.iter().any(|bucket| bucket.mount.volume == volume)
        })
    }
}
