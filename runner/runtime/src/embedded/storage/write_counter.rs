//! Detects changes to a disk from the statistics of its block device, without examining its files.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{major, minor};

/// The index of "write sectors" in Documentation/block/stat.rst.
const SECTORS_FIELD: usize = 6;

/// Returns the sectors written to the disk's block device, or `None` if it has no dedicated device or that
/// device keeps no statistics.
pub(crate) fn sectors_written(mount_point: &Path) -> io::Result<Option<u64>> {
    let device = fs::metadata(mount_point)?.dev();
    if device == fs::metadata(mount_point.parent().unwrap_or(mount_point))?.dev() {
        return Ok(None);
    }
    stamp(device)
}

/// Returns a number that changes whenever the device is written. Every change to a file updates a ctime, so a disk that
/// [commits every second](super::disk::commit_every_second) shows it within that time.
pub(crate) fn stamp(device: u64) -> io::Result<Option<u64>> {
    Ok(statistics(device)?.get(SECTORS_FIELD).copied())
}

pub(super) fn device_name(device: u64) -> io::Result<OsString> {
    Ok(fs::read_link(sysfs_dir(device))?.file_name().unwrap_or_default().to_owned())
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
    use std::time::{Duration, Instant};

    use super::*;
    use crate::embedded::storage::disk::{Disks, commit_every_second, device, fs_dir};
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
    fn the_stamp_soon_shows_an_unsynced_change_in_place() {
        let temp = tempfile::tempdir().unwrap();
        let (disks, dir) = (Disks::open(temp.path().join("templates")).unwrap(), temp.path().join("disk"));
        disks.create(&dir, 1).unwrap();
        let (device, path) = (device(&dir).unwrap().unwrap(), fs_dir(&dir).join("file"));
        fs::write(&path, "content").unwrap();
        commit_every_second(&dir).unwrap();
        rustix::fs::syncfs(fs::File::open(&path).unwrap()).unwrap();
        let before = stamp(device).unwrap();

        fs::File::options().write(true).open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();

        // The default interval is 30 seconds.
        let deadline = Instant::now() + Duration::from_secs(20);
        while stamp(device).unwrap() == before && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
        }
        let after = stamp(device).unwrap();
        disks.destroy(&dir).unwrap();
        assert_ne!(before, after);
    }
}
