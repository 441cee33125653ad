use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;

use super::*;

fn disk() -> (FaultyDisk, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    (FaultyDisk::mount(dir.path()).expect("this test needs FUSE"), dir)
}

#[test]
#[ignore = "needs root"]
fn power_loss_discards_unsynced_changes() {
    let (disk, dir) = disk();
    let path = dir.path().join("file");
    let mut file = File::create(&path).unwrap();
    file.write_all(&[1; 10_000]).unwrap();
    file.sync_all().unwrap();
    File::open(dir.path()).unwrap().sync_all().unwrap();
    file.write_all_at(&[2; 5_000], 3_000).unwrap();
    file.set_len(9_000).unwrap();
    fs::write(dir.path().join("other"), "unsynced").unwrap();
    assert_eq!(fs::read(&path).unwrap(), [vec![1; 3_000], vec![2; 5_000], vec![1; 1_000]].concat());
    drop(file);

    disk.lose_power();

    assert_eq!(fs::read(&path).unwrap(), [1; 10_000]);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
#[ignore = "needs root"]
fn full_disk_rejects_growth_until_freed() {
    let (disk, dir) = disk();
    let path = dir.path().join("file");
    fs::write(&path, [1; 5_000]).unwrap();

    disk.fill();

    let file = File::options().write(true).open(&path).unwrap();
    file.write_all_at(&[2; 100], 0).unwrap();
    assert_eq!(file.write_all_at(&[2; 5_000], 5_000).unwrap_err().kind(), ErrorKind::StorageFull);
    // The write fills the last allocated page before it fails.
    assert_eq!(fs::metadata(&path).unwrap().len(), 8_192);
    disk.free_space();
    file.write_all_at(&[2; 5_000], 5_000).unwrap();
}

#[test]
#[ignore = "needs root"]
fn directory_operations_work() {
    let (_disk, dir) = disk();
    let path = |name: &str| dir.path().join(name);
    fs::create_dir_all(path("a/b")).unwrap();
    for number in 0..300 {
        fs::write(path(&format!("a/b/{number}")), "x").unwrap();
    }
    fs::hard_link(path("a/b/1"), path("linked")).unwrap();
    fs::rename(path("a/b/2"), path("linked")).unwrap();
    std::os::unix::fs::symlink("linked", path("soft")).unwrap();
    assert_eq!(fs::read(path("soft")).unwrap(), b"x");
    assert_eq!(fs::remove_dir(path("a/b")).unwrap_err().kind(), ErrorKind::DirectoryNotEmpty);

    fs::remove_dir_all(path("a")).unwrap();

    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
}
