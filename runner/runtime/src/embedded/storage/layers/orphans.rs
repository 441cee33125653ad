//! Removes a layer soon after its blob was deleted, regardless of the budget, because it may hold the files of a
//! deleted sandbox.
//!
//! Such a layer gets no grace period, and a holder's claims may be 30 seconds old. A new sandbox therefore has a
//! claim of its own, from before its layers are looked up until its holder's claims include them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::io::retry_on_intr;

use super::{BLOBS, LayerStore, claim_text, remove_tree};
use crate::image::Digest;
use crate::layer_tar::LayerError;

/// Marks a layer whose blob was deleted.
const ORPHANED: &str = "orphaned";
/// No sandbox takes this long to create, so an older claim is left from a crash.
const SANDBOX_CLAIM_MAX_AGE: Duration = Duration::from_secs(2 * 3600);

impl LayerStore {
    /// Marks the layers of these blobs. [`LayerStore::collect`] removes them as soon as no holder claims them.
    pub fn mark_orphaned(&self, blobs: &BTreeSet<Digest>) -> Result<(), LayerError> {
        for layer in self.list()? {
            let verified = fs::read_dir(layer.dir.join(BLOBS)).into_iter().flatten().flatten();
            let verified = verified.filter_map(|blob| super::parse_hex(blob.file_name().to_str()?));
            if verified.chain([layer.diff_id]).any(|blob| blobs.contains(&blob)) {
                let marked =
                    File::create(layer.dir.join(ORPHANED)).and_then(|_| File::open(&layer.dir)?.sync_all());
                ignore_not_found(marked)?;
            }
        }
        Ok(())
    }

    /// Removes a layer that may be corrupt, now or as soon as no holder claims it.
    pub(super) fn remove_when_unclaimed(&self, diff_id: &Digest) -> Result<(), LayerError> {
        let dir = self.layer_dir(diff_id);
        ignore_not_found(File::create(dir.join(ORPHANED)).map(drop))?;
        self.remove_if_orphaned(diff_id, &dir).map(drop)
    }

    /// Claims the layers of a sandbox that is about to be created. The claim is not synced: if it is lost with
    /// a layer, the sandbox's next start imports the layer again.
    pub fn claim_for_sandbox(
        &self,
        holder: &str,
        home: &Path,
        sandbox: &str,
        used: &BTreeSet<Digest>,
    ) -> io::Result<()> {
        let _lock = self.lock_claims(FlockOperation::LockShared)?;
        fs::write(self.sandbox_claim(holder, sandbox), claim_text(home, used))
    }

    /// Drops the claim of a sandbox that no longer exists.
    pub fn release_sandbox(&self, holder: &str, sandbox: &str) -> io::Result<()> {
        ignore_not_found(fs::remove_file(self.sandbox_claim(holder, sandbox)))
    }

    /// Drops the claims of `sandboxes`, whose layers the holder has just passed to [`LayerStore::collect`].
    pub fn merge_sandbox_claims(&self, holder: &str, sandboxes: &BTreeSet<String>) -> io::Result<()> {
        // Otherwise a reader could miss both the holder's new claims and the sandbox's.
        let _lock = self.lock_claims(FlockOperation::LockShared)?;
        let prefix = format!("{}-", hex::encode(holder));
        for claim in fs::read_dir(self.dir.join("holders"))? {
            let claim = claim?;
            let name = claim.file_name();
            let Some(sandbox) = name.to_str().and_then(|name| name.strip_prefix(&prefix)) else { continue };
            let age = || claim.metadata().ok()?.modified().ok()?.elapsed().ok();
            if sandboxes.contains(sandbox) || age().is_some_and(|age| age > SANDBOX_CLAIM_MAX_AGE) {
                self.release_sandbox(holder, sandbox)?;
            }
        }
        Ok(())
    }

    /// Removes the layer if it is marked, and neither claimed nor locked. Returns whether it did.
    pub(super) fn remove_if_orphaned(&self, diff_id: &Digest, dir: &Path) -> Result<bool, LayerError> {
        if !dir.join(ORPHANED).exists() {
            return Ok(false);
        }
        let Ok(_lock) = self.lock(diff_id, FlockOperation::NonBlockingLockExclusive) else {
            return Ok(false);
        };
        let removed = self.removed_dir(diff_id);
        remove_tree(&removed)?;
        let claims_lock = self.lock_claims(FlockOperation::LockExclusive)?;
        let is_unused = dir.join(ORPHANED).exists() && !self.claimed()?.contains(diff_id);
        if is_unused {
            fs::rename(dir, &removed)?;
        }
        drop(claims_lock);
        remove_tree(&removed)?;
        fs::remove_file(self.dir.join("locks").join(diff_id.hex()))?;
        Ok(is_unused)
    }

    fn sandbox_claim(&self, holder: &str, sandbox: &str) -> PathBuf {
        self.dir.join("holders").join(format!("{}-{sandbox}", hex::encode(holder)))
    }

    /// Locks the `holders` directory until the returned guard is dropped.
    fn lock_claims(&self, operation: FlockOperation) -> io::Result<ClaimsLock> {
        let dir = File::open(self.dir.join("holders"))?;
        retry_on_intr(|| flock(&dir, operation))?;
        Ok(ClaimsLock(dir))
    }
}

struct ClaimsLock(File);

impl Drop for ClaimsLock {
    /// Closing the file is not enough, because a child process has a copy of it until its `exec`.
    fn drop(&mut self) {
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
