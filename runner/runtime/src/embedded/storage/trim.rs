//! Returns the space of deleted files to the host, in batches.
//!
//! Disks are mounted without `discard`, which would make the host punch a hole in the image for every deleted file.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use rustix::fs::statvfs;

use super::disk::{Disks, fs_dir, image};

pub(crate) const TRIM_INTERVAL: Duration = Duration::from_secs(5);
/// A disk is trimmed after this much has been deleted.
const BATCH_BYTES: u64 = 16 << 20;
/// Smaller free extents are left for the sandbox to reuse, which bounds the work on a fragmented disk.
const EXTENT_BYTES_MIN: u64 = 128 << 10;

#[derive(Default)]
pub(crate) struct Trimmer {
    /// The excess that trimming cannot remove, such as inode tables, by disk directory.
    residual_bytes: HashMap<PathBuf, u64>,
}

impl Trimmer {
    /// Trims the disks that need it. Blocking. A disk that fails, for example because it has no image, is
    /// skipped until the next run.
    pub(crate) fn run(&mut self, disks: &Disks, dirs: impl IntoIterator<Item = PathBuf>) {
        let residuals = dirs.into_iter().filter_map(|dir| {
            let residual = self.residual_bytes.get(&dir).copied().unwrap_or_default();
            trim_if_needed(disks, &dir, residual).ok().map(|residual| (dir, residual))
        });
        self.residual_bytes = residuals.collect();
    }
}

/// Returns the new residual excess.
fn trim_if_needed(disks: &Disks, dir: &Path, residual: u64) -> io::Result<u64> {
    let allocated = allocated_bytes(dir)?;
    if residual == 0 && allocated < BATCH_BYTES {
        return Ok(0);
    }
    let used = used_bytes(dir)?;
    let excess = allocated.saturating_sub(used);
    if excess < residual + BATCH_BYTES {
        return Ok(residual.min(excess));
    }
    disks.trim(dir, EXTENT_BYTES_MIN)?;
    // Use the higher usage, so that files deleted during the trim count towards the next batch.
    Ok(allocated_bytes(dir)?.saturating_sub(used.max(used_bytes(dir)?)))
}

/// Returns a disk's usage, or the space that it occupies on the host if a trim is due. A sandbox that replaces
/// files can grow on the host while its usage stays constant.
pub(crate) fn footprint_bytes(dir: &Path, used_bytes: u64) -> u64 {
    used_bytes.max(allocated_bytes(dir).unwrap_or_default().saturating_sub(BATCH_BYTES))
}

/// Returns the space that the disk occupies on the host.
fn allocated_bytes(dir: &Path) -> io::Result<u64> {
    Ok(fs::metadata(image(dir))?.blocks() * 512)
}

fn used_bytes(dir: &Path) -> io::Result<u64> {
    let disk = statvfs(fs_dir(dir))?;
    Ok(disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn space_of_deleted_files_returns_to_the_host() {
        let root = tempfile::tempdir().unwrap();
        let disks = Disks::open(root.path().join("templates")).unwrap();
        let dir = root.path().join("disk");
        disks.create(&dir, 1).unwrap();
        let (kept, deleted) = (fs_dir(&dir).join("kept"), fs_dir(&dir).join("deleted"));
        fs::write(&kept, "kept").unwrap();
        let mut trimmer = Trimmer::default();

        for _ in 0..2 {
            fs::write(&deleted, vec![1; 2 * BATCH_BYTES as usize]).unwrap();
            rustix::fs::syncfs(fs::File::open(&deleted).unwrap()).unwrap();
            assert!(allocated_bytes(&dir).unwrap() >= 2 * BATCH_BYTES);
            fs::File::create(&deleted).unwrap();
            assert!(footprint_bytes(&dir, 0) >= BATCH_BYTES);
            trimmer.run(&disks, [dir.clone()]);
            assert!(allocated_bytes(&dir).unwrap() < BATCH_BYTES);
        }

        rustix::fs::fadvise(fs::File::open(&kept).unwrap(), 0, None, rustix::fs::Advice::DontNeed).unwrap();
        assert_eq!(fs::read(&kept).unwrap(), b"kept");
        disks.destroy(&dir).unwrap();
    }
}
