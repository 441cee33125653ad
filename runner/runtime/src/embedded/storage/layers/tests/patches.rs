//! Tests that large files are restored byte for byte from patches. `ATOLL_PATCH_SEED` selects other random changes.

mod deferred_bases;
mod tracked;

use std::os::unix::fs::FileExt;

use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, renameat_with};

use self::tracked::Tracked;
use super::super::blocks::{EDITED_FILE_BYTES_MIN, FILE_BYTES_MIN};
use super::*;
use crate::embedded::storage::test_mount::TestMount;
use crate::image::LayerFormat;
use crate::layer_tar::patch::{BLOCK_BYTES, FilePatch, has_patches};
use crate::layer_tar::{EntryHeader, SparseMap, TarWriter};

const NAMES: [&str; 4] = ["db", ".wh.db", "a/db", "b/db"];
const STATES_PER_SEED: u64 = 50;

/// A directory and its chain of saves.
struct Disk {
    /// Set if the directory is on a loop device, which is unmounted before the fixture is removed.
    tracked: Option<Tracked>,
    fixture: Fixture,
    root: PathBuf,
    /// The unpacked image, if the disk is a fork.
    lowers: Vec<PathBuf>,
    index: Index,
    /// Each tar, with the checkpoint after which it begins.
    layers: Vec<(u32, Layer, Vec<u8>)>,
}

/// Collects a tar, and calls a function whenever the writer has filled its buffer.
struct Interrupted<F>(Vec<u8>, F);

impl<F: FnMut()> Write for Interrupted<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.1)();
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Disk {
    fn new() -> Disk {
        let fixture = Fixture::new();
        Disk {
            tracked: None,
            lowers: Vec::new(),
            root: fixture.subdir("disk"),
            fixture,
            index: Index::default(),
            layers: Vec::new(),
        }
    }

    /// Saves a file of 8 MiB, and then each of `patches` small changes.
    fn with_patches(patches: u64) -> Disk {
        let mut disk = Disk::new();
        fs::write(disk.root.join("db"), vec![7; FILE_BYTES_MIN as usize]).unwrap();
        for block in 0..=patches {
            open(&disk.root.join("db")).write_all_at(b"row", block * BLOCK_BYTES).unwrap();
            disk.save(LayerFormat::Patches, 0, ReadMode::Quiesced, || ()).unwrap();
        }
        disk
    }

    fn dirs(&self) -> OverlayDirs {
        let tracker = self.tracked.as_ref().map(|tracked| tracked.tracker.clone());
        OverlayDirs { tracker, lowers: self.lowers.clone(), ..OverlayDirs::plain(&self.root) }
    }

    /// Adds a layer that replaces the `merged` topmost ones.
    fn save(
        &mut self,
        format: LayerFormat,
        merged: usize,
        mode: ReadMode,
        meanwhile: impl FnMut(),
    ) -> io::Result<()> {
        let retained = self.layers.len().saturating_sub(merged);
        let from = self.layers.get(retained).map_or(self.index.number, |(from, ..)| *from);
        // Every later change gets at least this ctime.
        let now = tempfile::tempfile_in(self.fixture.dir.path())?.metadata()?;
        let racy_since_ns = now.ctime() * 1_000_000_000 + now.ctime_nsec();
        let (dirs, mut out) = (self.dirs(), Interrupted(Vec::new(), meanwhile));
        let index = diff::write_changes_as(format, &dirs, &self.index, from, racy_since_ns, mode, &mut out)?;
        // As after a restart of the runner, only the stored index is left.
        self.index = rmp_serde::from_slice(&rmp_serde::to_vec(&index).unwrap()).unwrap();
        self.layers.truncate(retained);
        self.layers.push((from, layer_of(&out.0), out.0));
        Ok(())
    }

    fn image(&self) -> Image {
        Image { layers: self.layers.iter().map(|(_, layer, _)| *layer).collect(), ..Image::named("disk") }
    }

    fn import(&self) -> Result<(), LayerError> {
        let (store, image) = (&self.fixture.store, self.image());
        let wanted = store.blobs_to_import(&image);
        let layers = self.layers.iter().filter(|(_, layer, _)| wanted.contains(&layer.blob));
        let blobs: BTreeMap<Digest, File> =
            layers.map(|(_, layer, tar)| (layer.blob, file_of(tar))).collect();
        if blobs.is_empty() { Ok(()) } else { store.import_image(&image, &blobs) }
    }

    /// Returns the path and the base of each patch in the top layer.
    fn patches(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut tar = TarReader::with_patches(self.layers.last().unwrap().2.as_slice());
        let entries = std::iter::from_fn(|| tar.next_entry().unwrap());
        entries.filter_map(|entry| Some((entry.path, entry.patch?.base))).collect()
    }

    fn unpacked(&self, level: usize) -> PathBuf {
        self.fixture.store.path(&self.layers[level].1.diff_id).unwrap()
    }

    fn assert_restores(&self, context: &str) {
        self.import().expect(context);
        assert!(self.fixture.store.blobs_to_import(&self.image()).is_empty(), "{context}");
        let mut lowers = vec![self.fixture.subdir("empty")];
        lowers.extend(self.fixture.store.stack(&self.image()).unwrap().unwrap());
        let overlay = Overlay::mount(&self.fixture.subdir("merged"), &lowers, None);
        for name in NAMES {
            let [expected, found] =
                [&self.root, &overlay.merged].map(|root| File::open(root.join(name)).ok());
            let attributes =
                |file: &File| file.metadata().map(|it| (it.len(), it.mode(), it.modified().ok())).ok();
            assert_eq!(
                found.as_ref().map(attributes),
                expected.as_ref().map(attributes),
                "{context}: {name}"
            );
            let (Some(expected), Some(found)) = (expected, found) else { continue };
            let (mut left, mut right) = (vec![0; 1 << 16], vec![0; 1 << 16]);
            for offset in (0..expected.metadata().unwrap().len()).step_by(left.len()) {
                assert_eq!(
                    expected.read_at(&mut left, offset).unwrap(),
                    found.read_at(&mut right, offset).unwrap()
                );
                assert!(left == right, "{context}: {name} differs after offset {offset}");
            }
        }
    }
}

fn open(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

/// Returns an offset near the start of a file or a size limit of patches, often at the edge of a block.
fn random_offset(rng: &mut StdRng) -> u64 {
    let limit = [0, 0, EDITED_FILE_BYTES_MIN, FILE_BYTES_MIN].choose(rng).unwrap();
    let start = (limit / BLOCK_BYTES).saturating_sub(1) * BLOCK_BYTES;
    let within = [0, 1, BLOCK_BYTES - 1, rng.random_range(0..BLOCK_BYTES)];
    start + rng.random_range(0..6) * BLOCK_BYTES + within.choose(rng).unwrap()
}

#[allow(unsafe_code, reason = "the standard library has no shared mappings")]
fn write_mapped(file: &File, offset: usize, byte: u8) {
    let (length, null) = (offset + 1, std::ptr::null_mut());
    // SAFETY: The offset is within the new mapping, and the caller has checked that it is within the file.
    unsafe {
        let mapping = libc::mmap(null, length, libc::PROT_WRITE, libc::MAP_SHARED, file.as_raw_fd(), 0);
        assert_ne!(mapping, libc::MAP_FAILED);
        mapping.cast::<u8>().add(offset).write(byte);
        libc::munmap(mapping, length);
    }
    // Unlike a sandbox's ext4, tmpfs may not update the timestamps.
    file.set_modified(SystemTime::now()).unwrap();
}

fn edit(rng: &mut StdRng, path: &Path) {
    let (file, offset, length) = (open(path), random_offset(rng), rng.random_range(1..2 * BLOCK_BYTES));
    let size = file.metadata().unwrap().len();
    // With so few values, blocks often return to an earlier content.
    let bytes = vec![rng.random_range(0..3_u8); length as usize];
    match rng.random_range(0..12) {
        0 => file.set_len(offset).unwrap(),
        1 => file.set_len(offset).and_then(|()| file.set_len(size)).unwrap(),
        2 => {
            fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length).unwrap()
        }
        3 => fallocate(&file, FallocateFlags::empty(), offset, length).unwrap(),
        4 => file.write_all_at(&bytes, size).unwrap(),
        5 | 6 if offset < size => write_mapped(&file, offset as usize, rng.random()),
        _ => file.write_all_at(&bytes, offset).unwrap(),
    }
}

/// Makes one random change. A rename or a link does nothing if its target is unsuitable.
fn mutate(rng: &mut StdRng, root: &Path) {
    let [path, other] = [(); 2].map(|()| root.join(NAMES.choose(rng).unwrap()));
    match rng.random_range(0..20) {
        _ if !path.exists() => {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, rng.random::<[u8; 31]>().repeat(12_000)).unwrap();
            open(&path)
                .set_len(if rng.random_ratio(1, 4) { EDITED_FILE_BYTES_MIN } else { FILE_BYTES_MIN })
                .unwrap();
        }
        0 | 4 | 5 => drop(fs::rename(path, other)),
        6 => drop(renameat_with(CWD, path, CWD, other, RenameFlags::EXCHANGE)),
        1 => drop(fs::remove_file(&other).and_then(|()| fs::hard_link(path, other))),
        2 => fs::remove_file(path).unwrap(),
        3 => drop(remove_tree(&root.join("b")).and_then(|()| fs::rename(root.join("a"), root.join("b")))),
        _ => edit(rng, &path),
    }
}

fn check_random_states(states: u64) {
    let first: u64 = std::env::var("ATOLL_PATCH_SEED").map_or(0, |seed| seed.parse().unwrap());
    let (mut patched, mut renamed) = (0, 0);
    for seed in first..first + states / STATES_PER_SEED {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut disk = if seed % 4 == 1 { Disk::new() } else { Disk::with_tracking() };
        let root = disk.root.clone();
        for state in 0..STATES_PER_SEED {
            (0..rng.random_range(1..5)).for_each(|_| mutate(&mut rng, &root));
            disk.disturb_tracking(&mut rng);
            if rng.random_ratio(1, 3) {
                let mut racer = StdRng::seed_from_u64(rng.random());
                // A read-ahead may fail, and then leaves no trace.
                let _ = disk.save(LayerFormat::Patches, rng.random_range(0..3), ReadMode::Live, || {
                    let path = root.join(NAMES.choose(&mut racer).unwrap());
                    if path.exists() {
                        edit(&mut racer, &path);
                    }
                });
            }
            let format = if rng.random_ratio(1, 20) { LayerFormat::Oci } else { LayerFormat::Patches };
            let merged = if disk.layers.len() > 16 { 12 } else { *[0, 0, 0, 1, 3].choose(&mut rng).unwrap() };
            if let Err(error) = disk.save(format, merged, ReadMode::Quiesced, || ()) {
                assert!(error.to_string().contains("hard links"), "seed {seed}: {error}");
                (disk.index, disk.layers) = Default::default();
                disk.save(format, 0, ReadMode::Quiesced, || ()).unwrap();
            }
            let is_patched = has_patches(&file_of(&disk.layers.last().unwrap().2)).unwrap();
            assert!(!is_patched || format == LayerFormat::Patches);
            patched += u64::from(is_patched);
            renamed += u64::from(disk.patches().iter().any(|(path, base)| path != base));
            // Sometimes restore on a new node. This also bounds the size of the store.
            if state % 8 == 0 {
                remove_tree(&disk.fixture.store.dir).unwrap();
                LayerStore::open(&disk.fixture.store.dir).unwrap();
            }
            disk.assert_restores(&format!("seed {seed}, state {state}"));
        }
    }
    assert!(patched > states / 4, "only {patched} of {states} saves had patches");
    assert!(renamed > states / 20, "only {renamed} of {states} saves had patches of renamed files");
}

#[test]
#[ignore = "needs root"]
fn random_states_are_restored_byte_for_byte() {
    check_random_states(100);
}

#[test]
#[ignore = "needs root"]
fn two_thousand_random_states_are_restored_byte_for_byte() {
    check_random_states(2000);
}

#[test]
#[ignore = "needs root"]
fn a_small_change_stores_one_block_and_a_chain_is_assembled_once() {
    let disk = Disk::with_patches(3);
    assert!(disk.layers[1..].iter().all(|(_, layer, _)| layer.blob_bytes < BLOCK_BYTES + 8192));

    disk.assert_restores("the chain");

    let copied = [1, 2, 3].map(|level| assembly::assembled_bytes(disk.unpacked(level).parent().unwrap()));
    assert_eq!(copied, [0, 0, FILE_BYTES_MIN - BLOCK_BYTES]);
}

#[test]
#[ignore = "needs root"]
fn a_log_is_patched_from_its_second_edit_above_one_mebibyte() {
    let mut disk = Disk::new();
    let log = File::create(disk.root.join("db")).unwrap();
    log.write_all_at(&vec![7; (1 << 20) - 2], 0).unwrap();
    for edit in 0..6 {
        log.write_all_at(b"x", (1 << 20) - 2 + edit).unwrap();

        disk.save(LayerFormat::Patches, 0, ReadMode::Quiesced, || ()).unwrap();

        assert_eq!(disk.layers.last().unwrap().1.blob_bytes < BLOCK_BYTES, edit >= 3, "edit {edit}");
        disk.assert_restores(&format!("edit {edit}"));
    }
}

#[test]
#[ignore = "needs root"]
fn a_renamed_file_refers_to_its_path_in_the_retained_layers() {
    let mut disk = Disk::with_patches(0);
    fs::create_dir(disk.root.join("a")).unwrap();
    // Each step has the file's new path, the number of layers to merge, and whether the file is stored whole.
    let steps = [
        (".wh.db", 0, false),
        (".wh.db", 1, false),
        (".wh.db", 0, false),
        ("a/db", 0, false),
        ("a/db", 2, false),
        ("a/db", 2, true),
    ];
    let mut old_path = "db";
    for (step, (path, merged, is_whole)) in steps.into_iter().enumerate() {
        fs::rename(disk.root.join(old_path), disk.root.join(path)).unwrap();
        old_path = path;
        open(&disk.root.join(path)).write_all_at(&[step as u8], 0).unwrap();

        disk.save(LayerFormat::Patches, merged, ReadMode::Quiesced, || ()).unwrap();

        assert_eq!(disk.layers.last().unwrap().1.blob_bytes > 2 * BLOCK_BYTES, is_whole, "step {step}");
        disk.assert_restores(&format!("step {step}"));
    }
}

#[test]
#[ignore = "needs root"]
fn a_fork_patches_its_parents_file_unless_that_is_hidden_or_corrupt() {
    for case in ["first save", "later save", "hidden", "corrupt"] {
        let mut disk = Disk::with_patches(1);
        let save = |disk: &mut Disk, merged: usize| {
            disk.save(LayerFormat::Patches, merged, ReadMode::Quiesced, || ()).unwrap();
            disk.layers.last().unwrap().1.blob_bytes / BLOCK_BYTES
        };
        disk.import().unwrap();
        disk.lowers = vec![disk.unpacked(0), disk.unpacked(1)];
        (disk.root, disk.index) = (disk.fixture.subdir("fork"), Index::default());
        let (lower, upper) = (disk.unpacked(1).join("db"), disk.root.join("db"));
        match case {
            "hidden" => fs::write(&upper, "small").unwrap(),
            "corrupt" => open(&lower).write_all_at(b"rot", 5 << 20).unwrap(),
            _ => {}
        }
        if case != "first save" {
            save(&mut disk, 0);
        }
        fs::copy(lower, &upper).unwrap();
        open(&upper).write_all_at(b"fork", 1 << 20).unwrap();

        let expected = if case.ends_with("save") { 1 } else { FILE_BYTES_MIN / BLOCK_BYTES };
        assert_eq!([save(&mut disk, 0), save(&mut disk, 1)], [expected; 2], "{case}");
        disk.assert_restores(case);
    }
}

#[test]
#[ignore = "needs root"]
fn a_dropped_range_or_base_is_an_error() {
    for (dropped, message) in [(1, "/db does not match its checksum"), (0, "the image lacks its base")] {
        let mut disk = Disk::with_patches(2);
        disk.layers.remove(dropped);

        let error = disk.import().unwrap_err().to_string();

        assert!(error.contains(message), "{error}");
        assert!(!matches!(disk.fixture.store.stack(&disk.image()), Ok(Some(_))));
    }
}

#[test]
#[ignore = "needs root"]
fn a_corrupt_base_is_unpacked_again() {
    let disk = Disk::with_patches(1);
    let base = disk.fixture.add(&disk.layers[0].2).unwrap();
    open(&base.join("db")).write_all_at(b"rot", 5 << 20).unwrap();

    assert!(matches!(disk.import(), Err(LayerError::Io(_))));
    disk.assert_restores("the second attempt");
}

#[test]
#[ignore = "needs root"]
fn assembly_is_repeated_after_a_full_disk_or_a_crash() {
    let mount = TestMount::new(Path::new("tmpfs"), &["-t", "tmpfs", "-o", "size=24m"]);
    let mut disk = Disk::with_patches(1);
    disk.fixture.store = LayerStore::open(&mount.path()).unwrap();
    disk.fixture.add(&disk.layers[0].2).unwrap();
    fs::write(mount.path().join("filler"), vec![1; 8 << 20]).unwrap();

    assert!(
        matches!(disk.import(), Err(LayerError::Io(error)) if error.kind() == io::ErrorKind::StorageFull)
    );

    fs::remove_file(mount.path().join("filler")).unwrap();
    open(&disk.unpacked(1).join("db")).write_all_at(b"torn", 5 << 20).unwrap();
    disk.assert_restores("the second attempt");
}

#[test]
#[ignore = "needs root"]
fn a_base_must_be_a_regular_file_in_the_image() {
    for base in ["link", "link/file", "../outside/file", "."] {
        let mut disk = Disk::new();
        let outside = disk.fixture.subdir("outside");
        fs::write(outside.join("file"), "data").unwrap();
        std::os::unix::fs::symlink(outside, disk.root.join("link")).unwrap();
        disk.save(LayerFormat::Patches, 0, ReadMode::Quiesced, || ()).unwrap();
        let patch = Some(FilePatch { base: base.into(), inherited: SparseMap(vec![(0, 4)]) });
        let head =
            EntryHeader { size: 4, sparse: Some(SparseMap::default()), patch, ..EntryHeader::marker(b"db") };
        let mut tar = Vec::new();
        let mut writer = TarWriter::new(&mut tar);
        writer.append_stored(&head, io::repeat(0)).unwrap();
        writer.finish().unwrap();
        assert!(TarReader::new(tar.as_slice()).next_entry().is_err(), "only some readers handle patches");
        disk.layers.push((1, layer_of(&tar), tar));

        assert!(matches!(disk.import(), Err(LayerError::Bad(_))), "{base}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_compressed_copy_of_a_patch_is_not_assembled() {
    let mut disk = Disk::with_patches(1);
    let (_, layer, tar) = &mut disk.layers[1];
    disk.fixture.add(tar).unwrap();
    *tar = zstd::encode_all(tar.as_slice(), 3).unwrap();
    *layer = Layer { diff_id: layer.diff_id, compression: Compression::Zstd, ..layer_of(tar) };

    assert!(matches!(disk.import(), Err(LayerError::Bad(_))));
    assert_eq!(assembly::assembled_bytes(disk.unpacked(1).parent().unwrap()), 0);
}
