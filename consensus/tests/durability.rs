//! Checks that acknowledged writes survive a power loss, using a FUSE file system that discards unsynced data
//! and directory entries. Requires `/dev/fuse` and permission to mount.

use std::fs::File;
use std::io;
use std::path::Path;

use atoll_consensus::disk::journaled::JournaledDisk;
use atoll_consensus::disk::{Change, Disk, LOG_ENTRY_PREFIX};
use atoll_faulty_disk::FaultyDisk;

const SPACE: &str = "cluster";

#[test]
#[ignore = "needs root"]
fn only_synced_writes_survive_power_loss() {
    let mount = MountedDisk::new();
    let disk = JournaledDisk::open(&mount.path().join("data")).unwrap();
    for number in 0..40u8 {
        disk.write(SPACE, vec![put(number)]).unwrap();
        disk.sync().unwrap();
        if number % 8 == 7 {
            let after = mount.after_power_loss();
            let disk = JournaledDisk::open(&after.path().join("data")).unwrap();
            for written in 0..=number {
                assert_eq!(
                    disk.get(SPACE, &[written]).unwrap(),
                    Some(value(written)),
                    "{written} of {number}"
                );
            }
        }
    }

    disk.write(SPACE, vec![put(40)]).unwrap();

    let after = mount.after_power_loss();
    let disk = JournaledDisk::open(&after.path().join("data")).unwrap();
    assert_eq!(
        disk.get(SPACE, &[40]).unwrap(),
        None,
        "the file system kept an unsynced write, so this test proves nothing"
    );
}

#[test]
#[ignore = "needs root"]
fn synced_writes_survive_journal_rotation() {
    // Test one log that is small enough to carry over to the next segment, and one that is not.
    for retained in [30, 50] {
        check_log_survives_rotation(retained);
    }
}

fn check_log_survives_rotation(retained: u8) {
    let mount = MountedDisk::new();
    let disk = JournaledDisk::open(&mount.path().join("data")).unwrap();
    let key = |number: u8| [LOG_ENTRY_PREFIX, &[number]].concat();
    let pair = |number: u8| (key(number), vec![number; 100_000]);
    // This entry is written only once, three segments before the end.
    disk.write(SPACE, vec![Change::Put { key: key(255), value: pair(255).1 }]).unwrap();
    for number in 0..=250u8 {
        let (removed, (key, value)) = (key(0)..key(number.saturating_sub(retained)), pair(number));
        disk.write(SPACE, vec![Change::RemoveRange(removed), Change::Put { key, value }]).unwrap();
        disk.sync().unwrap();
        // The first segment fills up between entries 82 and 85.
        if number % 50 == 0 || (82..86).contains(&number) {
            let after = mount.after_power_loss();
            let disk = JournaledDisk::open(&after.path().join("data")).unwrap();
            let found = disk.scan(SPACE, vec![0]..vec![0xff], usize::MAX).unwrap();
            let expected = (number.saturating_sub(retained)..=number).chain([255]);
            assert!(found.into_iter().eq(expected.map(pair)), "after {number}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_purge_and_the_snapshot_before_it_survive() {
    let mount = MountedDisk::new();
    let disk = JournaledDisk::open(&mount.path().join("data")).unwrap();
    disk.write(SPACE, (0..20).map(put).collect()).unwrap();
    disk.sync().unwrap();

    disk.save_snapshot(SPACE, "1", b"older").unwrap();
    disk.save_snapshot(SPACE, "2", b"newer").unwrap();
    disk.write(SPACE, vec![Change::RemoveRange(vec![0]..vec![10])]).unwrap();
    disk.sync().unwrap();

    let after = mount.after_power_loss();
    let disk = JournaledDisk::open(&after.path().join("data")).unwrap();
    assert_eq!(disk.snapshot(SPACE).unwrap().unwrap().read_all().unwrap(), b"newer");
    assert_eq!(disk.get(SPACE, &[9]).unwrap(), None);
    assert_eq!(disk.get(SPACE, &[10]).unwrap(), Some(value(10)));
}

#[test]
#[ignore = "needs root"]
fn sled_flush_alone_is_not_durable() {
    let mount = MountedDisk::new();
    let dir = mount.path().join("plain");
    let db = sled::Config::new().path(&dir).flush_every_ms(None).open().unwrap();
    for dir in [dir.as_path(), mount.path()] {
        File::open(dir).unwrap().sync_all().unwrap();
    }
    File::open(dir.join("db")).unwrap().sync_all().unwrap();

    db.insert("key", "value").unwrap();
    db.flush().unwrap();

    let after = mount.after_power_loss();
    let db = sled::Config::new().path(after.path().join("plain")).flush_every_ms(None).open().unwrap();
    assert_eq!(db.get("key").unwrap(), None);
}

fn put(number: u8) -> Change {
    Change::Put { key: vec![number], value: value(number) }
}

/// Returns a test value. The larger ones span several chunks.
fn value(number: u8) -> Vec<u8> {
    vec![number; 1 + usize::from(number) * 3_000]
}

/// A disk that stays mounted on a temporary directory until dropped.
struct MountedDisk {
    // Drop order matters: unmount before removing the mount point.
    disk: FaultyDisk,
    mount_point: tempfile::TempDir,
}

impl MountedDisk {
    fn new() -> MountedDisk {
        MountedDisk::mounted(FaultyDisk::mount).expect("this test needs FUSE")
    }

    fn after_power_loss(&self) -> MountedDisk {
        MountedDisk::mounted(|path| self.disk.after_power_loss(path)).unwrap()
    }

    fn mounted(mount: impl FnOnce(&Path) -> io::Result<FaultyDisk>) -> io::Result<MountedDisk> {
        let mount_point = tempfile::tempdir()?;
        Ok(MountedDisk { disk: mount(mount_point.path())?, mount_point })
    }

    fn path(&self) -> &Path {
        self.mount_point.path()
    }
}
