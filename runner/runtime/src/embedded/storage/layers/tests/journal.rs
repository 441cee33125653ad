//! Tests that a save with a change journal writes the same layer and index as a scan of the whole disk.

use std::os::unix::fs::FileExt;

use super::*;
use crate::embedded::storage::change_journal::ChangeJournal;
use crate::embedded::storage::disk::{Disks, fs_dir};

/// A shared mapping of a file's first page, whose descriptor is closed.
struct Mapping(*mut u8);

#[allow(unsafe_code, reason = "the standard library has no shared mappings")]
impl Mapping {
    fn new(file: File) -> Mapping {
        // SAFETY: this creates a new mapping.
        let page = unsafe {
            libc::mmap(std::ptr::null_mut(), 1, libc::PROT_WRITE, libc::MAP_SHARED, file.as_raw_fd(), 0)
        };
        assert_ne!(page, libc::MAP_FAILED);
        Mapping(page.cast())
    }

    fn write(&self, byte: u8) {
        // SAFETY: the page is mapped, and no test truncates its file.
        unsafe { self.0.write_volatile(byte) }
    }
}

#[allow(unsafe_code, reason = "the standard library has no shared mappings")]
impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: nothing else refers to the page.
        unsafe { libc::munmap(self.0.cast(), 1) };
    }
}

/// Unmounts a sandbox's disk on drop.
struct Mounted(Disks, PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = self.0.destroy(&self.1);
    }
}

/// Makes the writes that raise no event of their own, in a directory that the [`Mutator`] does not touch.
fn write_silently(rng: &mut StdRng, dir: &Path, mappings: &mut Vec<Mapping>) {
    let path = dir.join(["a", "b", "c"].choose(rng).unwrap());
    let open = || File::options().read(true).write(true).open(&path).unwrap();
    match rng.random_range(0..8) {
        0 | 1 => mappings.push(Mapping::new(open())),
        2 => drop(mappings.pop()),
        3 => drop(rustix::fs::sendfile(open(), File::open("/proc/self/exe").unwrap(), None, 100).unwrap()),
        4 => {
            let flags = rustix::fs::OFlags::TMPFILE | rustix::fs::OFlags::RDWR;
            let Ok(unnamed) = rustix::fs::open(dir, flags, rustix::fs::Mode::RWXU).map(File::from) else {
                return;
            };
            unnamed.write_all_at(b"unnamed", 0).unwrap();
            let (from, to) =
                (format!("/proc/self/fd/{}", unnamed.as_raw_fd()), dir.join(rng.random::<u64>().to_string()));
            rustix::fs::linkat(
                rustix::fs::CWD,
                from,
                rustix::fs::CWD,
                to,
                rustix::fs::AtFlags::SYMLINK_FOLLOW,
            )
            .unwrap();
            mappings.push(Mapping::new(unnamed));
        }
        _ => mappings.iter().for_each(|mapping| mapping.write(rng.random())),
    }
}

/// Returns how many of the saves used a list from the journal.
fn check_saves(seed: u64, saves: u64) -> u64 {
    let fixture = Fixture::new();
    let [lower, merged, dir] = ["below", "merged", "disk"].map(|name| fixture.subdir(name));
    let mut mutator = Mutator::new(seed, &lower.join("tree"));
    for name in ["tree", "silent"] {
        fs::create_dir(lower.join(name)).unwrap();
    }
    for name in ["a", "b", "c"] {
        fs::write(lower.join("silent").join(name), name).unwrap();
    }
    (0..40).for_each(|_| mutator.mutate());
    let disk = Mounted(Disks::open(fixture.subdir("templates")).unwrap(), dir);
    disk.0.create(&disk.1, 1).unwrap();
    let (root, lowers) = (fs_dir(&disk.1), vec![lower]);
    let (upper, work) = (root.join("upper"), root.join("work"));
    let _overlay = Overlay::mount_with("redirect_dir=on", &merged, &lowers, Some((&upper, &work)));
    mutator.root = merged.join("tree");
    let start = || ChangeJournal::start(&root).unwrap().with_own_opens();
    let (mut journal, mut index, mut mappings, mut listed) = (start(), Index::default(), Vec::new(), 0);
    for mark in 1..=saves {
        for _ in 0..mutator.rng.random_range(0..4) {
            mutator.mutate();
            write_silently(&mut mutator.rng, &merged.join("silent"), &mut mappings);
        }
        match mutator.rng.random_range(0..40) {
            // The runner is killed.
            0 => journal = start(),
            1 => journal.overflow(),
            // An entry in the current tick is examined in any case, which would hide a missed event.
            _ => std::thread::sleep(Duration::from_millis(5)),
        }
        let (position, changed_inodes) = journal.changes_since(Some(mark - 1));
        listed += u64::from(changed_inodes.is_some());
        let (now_ns, from) = (file_clock_ns(), index.number.saturating_sub(mutator.rng.random_range(0..2)));
        let save = |changed_inodes, before: &Index, from| {
            let overlay =
                OverlayDirs { lowers: lowers.clone(), changed_inodes, ..OverlayDirs::plain(&upper) };
            let mut tar = Vec::new();
            Some((
                diff::write_changes(&overlay, before, from, now_ns, ReadMode::Quiesced, &mut tar).ok()?,
                tar,
            ))
        };
        let saved = save(changed_inodes, &index, from);
        let scanned = save(None, &index, from);
        if let (Some((saved, _)), Some((scanned, _))) = (&saved, &scanned) {
            for path in saved.dirs.keys().chain(scanned.dirs.keys()) {
                let context = format!("seed {seed}, save {mark}, /{}", path.escape_ascii());
                assert_eq!(saved.dirs.get(path), scanned.dirs.get(path), "{context}");
            }
        }
        assert_eq!(saved.is_some(), scanned.is_some(), "seed {seed}, save {mark}");
        assert!(saved == scanned, "seed {seed}, save {mark}");
        index = saved.or_else(|| save(None, &Index::default(), 0)).unwrap().0;
        journal.retain_checkpoints(&[]);
        journal.record_checkpoint(mark, position, index.inodes());
    }
    listed
}

fn check_seeds(seeds: u64) {
    if ChangeJournal::is_supported() {
        let listed: u64 = (0..seeds).map(|seed| check_saves(seed, 50)).sum();
        assert!(listed > 43 * seeds, "only {listed} saves used the journal");
    } else {
        assert!(ChangeJournal::start(Path::new("/")).is_err());
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn random_changes_give_the_same_layers_as_a_scan() {
    check_seeds(8);
}

#[tokio::test]
#[ignore = "deploy/test.sh faults"]
async fn two_thousand_saves_give_the_same_layers_as_a_scan() {
    check_seeds(40);
}

#[tokio::test]
#[ignore = "needs root"]
async fn every_write_to_a_mapping_after_a_save_is_a_change() {
    let fixture = Fixture::new();
    let disk = Mounted(Disks::open(fixture.subdir("templates")).unwrap(), fixture.subdir("disk"));
    disk.0.create(&disk.1, 1).unwrap();
    let upper = fs_dir(&disk.1).join("upper");
    fs::write(upper.join("db"), "0").unwrap();
    let mapping = Mapping::new(File::options().read(true).write(true).open(upper.join("db")).unwrap());
    let mut index = Index::default();
    for byte in 1..4 {
        mapping.write(byte);
        std::thread::sleep(Duration::from_millis(20));
        let (overlay, mut tar) = (OverlayDirs::plain(&upper), Vec::new());
        index = diff::write_changes(
            &overlay,
            &index,
            index.number,
            file_clock_ns(),
            ReadMode::Quiesced,
            &mut tar,
        )
        .unwrap();
        assert_eq!(fs::read(fixture.add(&tar).unwrap().join("db")).unwrap(), [byte]);
    }
}
