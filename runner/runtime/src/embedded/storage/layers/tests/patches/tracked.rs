//! Tests of write tracking, on a disk like a sandbox's.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::*;
use crate::embedded::storage::disk::{Disks, fs_dir};
use crate::embedded::storage::write_tracking::{DiskTracker, WriteTracer};

pub(super) struct Tracked {
    disks: Disks,
    dir: PathBuf,
    tracer: WriteTracer,
    pub(super) tracker: Arc<DiskTracker>,
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.tracer.stop();
        let _ = self.disks.destroy(&self.dir);
    }
}

impl Disk {
    pub(super) fn with_tracking() -> Disk {
        let disk = Disk::new();
        let (disks, dir) = (Disks::open(disk.fixture.subdir("templates")).unwrap(), disk.root.clone());
        disks.create(&dir, 1).unwrap();
        let (root, tracer) = (fs_dir(&dir).join("upper"), WriteTracer::default());
        let tracker = Arc::new(DiskTracker::new(tracer.clone()));
        Disk { tracked: Some(Tracked { disks, dir, tracer, tracker }), root, ..disk }
    }

    fn with_tracked_database() -> Disk {
        let mut disk = Disk::with_tracking();
        fs::write(disk.root.join("db"), vec![7; FILE_BYTES_MIN as usize]).unwrap();
        disk.sync();
        disk.save_quiesced();
        disk
    }

    /// Sometimes causes a fault, and usually syncs the disk, as the runner does before a save.
    pub(super) fn disturb_tracking(&self, rng: &mut StdRng) {
        let Some(tracked) = &self.tracked else { return };
        let path = self.root.join(NAMES.choose(rng).unwrap());
        match rng.random_range(0..20) {
            // The runner is killed.
            0 => tracked.tracer.stop(),
            1 | 2 => tracked.tracer.lose_events(|| {
                mutate(rng, &self.root);
                self.sync();
            }),
            // A save fails because the store's disk is full.
            3 | 4 => assert!(self.walk(ReadMode::Quiesced, [0_u8; 512].as_mut_slice()).is_err()),
            // This moves data without writing it.
            5 if path.metadata().is_ok_and(|file| file.len() > BLOCK_BYTES) => {
                fallocate(open(&path), FallocateFlags::INSERT_RANGE, BLOCK_BYTES, BLOCK_BYTES).unwrap()
            }
            6..10 => assert!(!self.has_missed_writes(|| {
                if path.exists() && rng.random_ratio(1, 4) {
                    edit(rng, &path);
                }
            })),
            _ => {}
        }
        if rng.random_ratio(2, 3) {
            self.sync();
        }
    }

    fn has_missed_writes(&self, mut meanwhile: impl FnMut()) -> bool {
        let pace = || {
            meanwhile();
            Ok(())
        };
        self.index.has_missed_writes(0, &self.root, &self.tracked.as_ref().unwrap().tracker, pace).unwrap()
    }

    fn sync(&self) {
        rustix::fs::syncfs(File::open(&self.root).unwrap()).unwrap();
    }

    fn save_quiesced(&mut self) {
        self.save(LayerFormat::Patches, 0, ReadMode::Quiesced, || ()).unwrap();
    }

    fn walk(&self, mode: ReadMode, out: impl Write) -> io::Result<Index> {
        let index = &self.index;
        diff::write_changes_as(LayerFormat::Patches, &self.dirs(), index, index.number, i64::MAX, mode, out)
    }

    fn blocks_to_read(&self) -> u64 {
        self.walk(ReadMode::SizeOnly, io::sink()).unwrap().patch_read_bytes / BLOCK_BYTES
    }

    fn commit_row(&self, block: u64) {
        open(&self.root.join("db")).write_all_at(b"row", block * BLOCK_BYTES).unwrap();
        self.sync();
    }
}

#[test]
#[ignore = "needs root"]
fn only_written_blocks_are_read_except_after_lost_events_or_a_restart() {
    let mut disk = Disk::with_tracked_database();
    let tracer = disk.tracked.as_ref().unwrap().tracer.clone();
    for block in [10, 20] {
        if block == 10 {
            tracer.lose_events(|| disk.commit_row(block));
        } else {
            tracer.stop();
            disk.commit_row(block);
        }
        assert_eq!(disk.blocks_to_read(), FILE_BYTES_MIN / BLOCK_BYTES);
        disk.save_quiesced();

        // This page is still dirty. Its neighbours may be written back with it.
        write_mapped(&open(&disk.root.join("db")), (5 * block * BLOCK_BYTES) as usize, 1);
        let blocks = disk.blocks_to_read();
        assert!((1..=40).contains(&blocks), "{blocks}");
        disk.save_quiesced();
    }
    disk.assert_restores("all saves");
}

#[test]
#[ignore = "needs root"]
fn a_renamed_file_is_not_read_again() {
    let mut disk = Disk::with_tracked_database();
    fs::rename(disk.root.join("db"), disk.root.join(".wh.db")).unwrap();

    assert_eq!(disk.blocks_to_read(), 0);
    disk.save_quiesced();
    assert_eq!(disk.patches().len(), 1);
    disk.assert_restores("the rename");
}

#[test]
#[ignore = "needs root"]
fn a_dropped_write_fails_the_comparison_and_the_background_check() {
    let mut disk = Disk::with_tracked_database();
    disk.commit_row(10);
    disk.save_quiesced();
    assert!(!disk.has_missed_writes(|| ()));

    disk.commit_row(100);
    disk.tracked.as_ref().unwrap().tracer.forget_writes();
    disk.save_quiesced();

    assert!(disk.has_missed_writes(|| ()));
    let failure = catch_unwind(AssertUnwindSafe(|| disk.assert_restores("as expected"))).unwrap_err();
    assert!(failure.downcast_ref::<String>().unwrap().contains("db differs after offset 6553600"));
    (disk.index, disk.layers) = Default::default();
    disk.save_quiesced();
    disk.assert_restores("the repair");
}
