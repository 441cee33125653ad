//! Detects changes to a disk from the statistics of its block device, without examining its files.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

use crate::embedded::sys;

/// The indexes of "write sectors" and "in_flight" in Documentation/block/stat.rst.
const SECTORS_FIELD: usize = 6;
const IN_FLIGHT_FIELD: usize = 8;

/// Returns the sectors written to the disk's block device, or `None` if it has no dedicated device or that
/// device keeps no statistics.
pub(crate) fn sectors_written(mount_point: &Path) -> io::Result<Option<u64>> {
    let device = fs::metadata(mount_point)?.dev();
    if device == fs::metadata(mount_point.parent().unwrap_or(mount_point))?.dev() {
        return Ok(None);
    }
    Ok(statistics(device)?.get(SECTORS_FIELD).copied())
}

/// Returns a number that changes whenever a file on the device does, even if that change is only in the page cache.
///
/// Every change updates a ctime, which ext4 without a journal copies at once to the device's own cache. That cache has
/// only metadata, so writing it back is cheap, and costs nothing on an unchanged disk.
pub(crate) fn stamp(device: u64) -> io::Result<Option<u64>> {
    let name = fs::read_link(sysfs_dir(device))?;
    sys::start_writeback(&File::open(Path::new("/dev").join(name.file_name().unwrap_or_default()))?)?;
    let fields = statistics(device)?;
    Ok(fields.get(SECTORS_FIELD).zip(fields.get(IN_FLIGHT_FIELD)).map(|(done, pending)| done + pending))
}

/// Returns no fields if the device keeps no statistics.
fn statistics(device: u64) -> io::Result<Vec<u64>> {
    let dir = sysfs_dir(device);
    if fs::read_to_string(dir.join("queue/iostats"))?.trim() == "0" {
        return Ok(Vec::new());
    }
    Ok(fs::read_to_string(dir.join("stat"))?
        .split_whitespace()
        .map_while(|field| field.parse().ok())
        .collect())
}

fn sysfs_dir(device: u64) -> PathBuf {
    format!("/sys/dev/block/{}:{}", major(device), minor(device)).into()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, PermissionsExt};
    use std::time::Duration;

    use super::*;
    use crate::embedded::storage::disk::{Disks, device, fs_dir};
    use crate::embedded::storage::test_mount::TestMount;
    use crate::sync_counter::SyncCounter;

    #[test]
    #[ignore = "needs root"]
    fn a_device_without_statistics_has_no_write_counter_but_counts_syncs() {
        let mount = TestMount::format("ext4", 16 << 20);
        let device = fs::metadata(mount.path()).unwrap().dev();
        let switch = format!(
            "/sys/dev/block/{}:{}/queue/iostats",
            rustix::fs::major(device),
            rustix::fs::minor(device)
        );
        let counter = SyncCounter::open(device).unwrap();

        fs::write(&switch, "0").unwrap();
        let (sectors, before) = (sectors_written(&mount.path()), counter.read());
        let synced = fs::File::create(mount.path().join("file")).and_then(|file| file.sync_all());
        let after = counter.read();
        fs::write(&switch, "1").unwrap();

        assert!(sectors.unwrap().is_none() && sectors_written(&mount.path()).unwrap().is_some());
        assert!(synced.is_ok() && before != after);
    }

    #[test]
    #[ignore = "needs root"]
    fn the_stamp_changes_with_every_unsynced_change_and_not_with_reads() {
        let temp = tempfile::tempdir().unwrap();
        let (disks, dir) = (Disks::open(temp.path().join("templates")).unwrap(), temp.path().join("disk"));
        disks.create(&dir, 1).unwrap();
        let (device, path) = (device(&dir).unwrap().unwrap(), fs_dir(&dir).join("file"));
        let changes_stamp = |action: &dyn Fn() -> io::Result<()>| {
            rustix::fs::syncfs(File::open(fs_dir(&dir)).unwrap()).unwrap();
            // File timestamps are coarse.
            std::thread::sleep(Duration::from_millis(20));
            let before = stamp(device).unwrap();
            action().unwrap();
            stamp(device).unwrap() != before
        };

        let results = [
            changes_stamp(&|| fs::write(&path, "content")),
            changes_stamp(&|| File::options().write(true).open(&path)?.write_all_at(b"C", 0)),
            changes_stamp(&|| fs::set_permissions(&path, fs::Permissions::from_mode(0o600))),
            changes_stamp(&|| fs::read(&path).map(drop)),
            changes_stamp(&|| fs::remove_file(&path)),
        ];
        disks.destroy(&dir).unwrap();

        assert_eq!(results, [true, true, true, false, true]);
    }
}
