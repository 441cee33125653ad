//! Tests that no blob is written into the disk reserve.

use atoll_runtime::{NoSpace, RuntimeError};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use super::peers::store_with_peers;
use super::*;

/// A file system of 8 MiB, of which 1 MiB is reserved.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount() -> SmallDisk {
        let dir = tempfile::tempdir().unwrap();
        mount("tmpfs", dir.path(), "tmpfs", MountFlags::empty(), c"size=8m").expect("this test needs root");
        SmallDisk(dir)
    }

    fn leftovers(&self) -> usize {
        fs::read_dir(self.0.path().join("ingest")).unwrap().count()
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = unmount(self.0.path(), UnmountFlags::DETACH);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_blob_of_unknown_size_stops_at_the_reserve_and_is_deleted() {
    let disk = SmallDisk::mount();
    let store = store_at(disk.0.path());
    let mut writer = store.writer().unwrap();

    let error = writer.copy_from(tokio::io::repeat(1)).await.unwrap_err();

    writer.flush().await.unwrap();
    assert!(store.free_bytes().unwrap() >= 1 << 20);
    assert!(matches!(&error, StoreError::Io(cause) if NoSpace::of(cause).is_some()), "{error}");
    assert!(matches!(error.into(), RuntimeError::DiskFull(_)));
    drop(writer);
    assert_eq!(disk.leftovers(), 0);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_replica_that_cannot_fit_fails_before_it_is_written() {
    let disk = SmallDisk::mount();
    let (store, peers) = store_with_peers(disk.0.path());
    let blob = vec![1; 7 << 20];
    let digest = Digest::of(&blob);
    fs::write(disk.0.path().join(format!("ingest/{}.partial", digest.hex())), &blob[..100]).unwrap();
    peers.blobs.lock().insert(digest, blob);

    let Err(StoreError::Io(cause)) = store.fetch_by_digest(digest).await else { panic!("the error is lost") };

    assert_eq!(NoSpace::of(&cause).unwrap().bytes, 7 << 20);
    assert_eq!(disk.leftovers(), 0);
}
