use std::collections::BTreeMap;
use std::io::Cursor;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, chown};
use std::process::Command;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use ring::digest::{SHA256, digest as sha256};
use rustix::fs::{XattrFlags, lgetxattr, llistxattr, lsetxattr};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use tar::{EntryType, Header};

use super::diff::ReadMode;
use super::overlay::OverlayDirs;
use super::*;
use crate::image::{Compression, ImageConfig};

mod corruption;
mod crashes;
mod docker;
mod formats;
mod full_disk;
mod indexed;
mod journal;
mod limits;
mod linked_files;
mod orphans;
mod patches;
mod renames;
mod store;

/// An overlay mount that is unmounted on drop.
struct Overlay {
    merged: PathBuf,
}

impl Overlay {
    /// `lowers` lowest first.
    fn mount(merged: &Path, lowers: &[PathBuf], upper: Option<(&Path, &Path)>) -> Overlay {
        Overlay::mount_with("redirect_dir=off", merged, lowers, upper)
    }

    fn mount_with(option: &str, merged: &Path, lowers: &[PathBuf], upper: Option<(&Path, &Path)>) -> Overlay {
        let lowers: Vec<_> = lowers.iter().rev().map(|lower| lower.display().to_string()).collect();
        let mut options = format!("lowerdir={},{option},metacopy=off,index=off", lowers.join(":"));
        if let Some((upper, work)) = upper {
            options += &format!(",upperdir={},workdir={}", upper.display(), work.display());
        }
        let options = std::ffi::CString::new(options).unwrap();
        mount("overlay", merged, "overlay", MountFlags::empty(), options.as_c_str()).unwrap();
        Overlay { merged: merged.to_owned() }
    }
}

impl Drop for Overlay {
    fn drop(&mut self) {
        unmount(&self.merged, UnmountFlags::DETACH).unwrap();
    }
}

fn layer_of(tar: &[u8]) -> Layer {
    let mut hash = [0; 32];
    hash.copy_from_slice(sha256(&SHA256, tar).as_ref());
    let diff_id = Digest::new(hash);
    Layer { diff_id, blob: diff_id, blob_bytes: tar.len() as u64, compression: Compression::None }
}

fn file_of(bytes: &[u8]) -> File {
    use std::io::Seek;
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file.rewind().unwrap();
    file
}

struct Fixture {
    dir: tempfile::TempDir,
    store: LayerStore,
}

impl Fixture {
    fn new() -> Fixture {
        // Prefer tmpfs, because every layer is synced and the disk may be busy.
        let memory = Path::new("/dev/shm");
        let dir = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() }.unwrap();
        let store = LayerStore::open(&dir.path().join("layers")).unwrap();
        Fixture { dir, store }
    }

    fn subdir(&self, name: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        fs::create_dir_all(&path).unwrap();
        path
    }

    fn add(&self, tar: &[u8]) -> Result<PathBuf, LayerError> {
        let layer = layer_of(tar);
        self.store.add(&layer, file_of(tar))?;
        Ok(self.store.path(&layer.diff_id).unwrap())
    }
}

/// Returns the observable content and metadata of every path in a tree.
fn tree(root: &Path) -> BTreeMap<Vec<u8>, String> {
    let mut seen = BTreeMap::new();
    let mut links = BTreeMap::new();
    walk(root, root, &mut seen, &mut links);
    seen
}

fn walk(root: &Path, path: &Path, seen: &mut BTreeMap<Vec<u8>, String>, links: &mut BTreeMap<u64, PathBuf>) {
    let name = path.strip_prefix(root).unwrap().as_os_str().as_bytes().to_vec();
    let metadata = fs::symlink_metadata(path).unwrap();
    let kind = metadata.file_type();
    let content = if kind.is_file() {
        format!("{} {:?}", metadata.len(), sha256(&SHA256, &fs::read(path).unwrap()))
    } else if kind.is_symlink() {
        format!("{:?}", fs::read_link(path).unwrap())
    } else {
        String::new()
    };
    let first = match kind.is_dir() {
        true => path,
        false => links.entry(metadata.ino()).or_insert_with(|| path.to_owned()).as_path(),
    };
    let first = first.strip_prefix(root).unwrap().to_owned();
    let mut list = vec![0; 65536];
    let length = llistxattr(path, list.as_mut_slice()).unwrap();
    let mut xattrs = BTreeMap::new();
    for name in list[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let mut value = vec![0; 65536];
        let length = lgetxattr(path, name, value.as_mut_slice()).unwrap();
        value.truncate(length);
        xattrs.insert(name.escape_ascii().to_string(), value);
    }
    let line = format!(
        "{:o} {}:{} {}.{:09} {kind:?} {content} first={first:?} {xattrs:?}",
        metadata.mode(),
        metadata.uid(),
        metadata.gid(),
        metadata.mtime(),
        metadata.mtime_nsec()
    );
    seen.insert(name, line);
    if kind.is_dir() {
        let mut names: Vec<_> = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()).collect();
        names.sort();
        for path in names {
            walk(root, &path, seen, links);
        }
    }
}

/// Applies random file operations to a tree, ignoring those that fail.
struct Mutator {
    rng: StdRng,
    root: PathBuf,
    names: Vec<String>,
    creates_hard_links: bool,
}

impl Mutator {
    fn new(seed: u64, root: &Path) -> Mutator {
        let names = ["a", "b", "c", "d d", "ü", &"l".repeat(255)].map(str::to_owned).to_vec();
        Mutator { rng: StdRng::seed_from_u64(seed), root: root.to_owned(), names, creates_hard_links: true }
    }

    /// In half of the runs, uses names that have a special meaning in a layer.
    fn with_reserved_names(mut self) -> Mutator {
        if self.rng.random() {
            let longest = format!(".wh.{}", "l".repeat(251));
            let names = ["a", ".wh.a", ".wh.", ".wh..wh..opq", ".wh..wh.atoll.wh.a", &longest];
            self.names = names.map(str::to_owned).to_vec();
        }
        self
    }

    fn random_path(&mut self) -> PathBuf {
        let depth = self.rng.random_range(1..=3);
        let mut path = self.root.clone();
        for _ in 0..depth {
            path.push(self.names.choose(&mut self.rng).unwrap());
        }
        path
    }

    fn existing(&mut self) -> Option<PathBuf> {
        let mut all = Vec::new();
        let mut dirs = vec![self.root.clone()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
                if entry.file_type().unwrap().is_dir() {
                    dirs.push(entry.path());
                }
                all.push(entry.path());
            }
        }
        all.sort();
        all.choose(&mut self.rng).cloned()
    }

    fn mutate(&mut self) {
        let path = self.random_path();
        // Opening a FIFO would block.
        if fs::metadata(&path).is_ok_and(|metadata| metadata.file_type().is_fifo()) {
            return;
        }
        match self.rng.random_range(0..14) {
            0..3 => drop(fs::create_dir_all(&path)),
            3..6 => {
                let length = self.rng.random_range(0..200_000);
                let bytes: Vec<u8> = (0..length).map(|at| (at * 7 % 251) as u8).collect();
                let _ = fs::write(&path, bytes);
            }
            6 => {
                if let Ok(mut file) = File::create(&path) {
                    use std::io::Seek;
                    file.seek(io::SeekFrom::Start(1 << 20)).unwrap();
                    file.write_all(b"after a hole").unwrap();
                    file.set_len(2 << 20).unwrap();
                }
            }
            7 => drop(std::os::unix::fs::symlink("../somewhere/else", &path)),
            8 if self.creates_hard_links => {
                if let Some(from) = self.existing() {
                    let _ = fs::hard_link(from, &path);
                }
            }
            9 => {
                // On ext4, this failure updates the parent's mtime without an event for the change journal.
                if let Some(from) = self.existing()
                    && fs::rename(&from, &path)
                        .is_err_and(|error| error.kind() == io::ErrorKind::DirectoryNotEmpty)
                {
                    File::open(from.parent().unwrap()).unwrap().set_modified(SystemTime::now()).unwrap();
                }
            }
            10 => drop(rustix::fs::mknodat(
                rustix::fs::CWD,
                &path,
                rustix::fs::FileType::Fifo,
                rustix::fs::Mode::RWXU,
                0,
            )),
            11 => self.randomize_attributes(),
            // A recreated directory must not show its old contents.
            12 => {
                if let Some(path) = self.existing()
                    && path.is_dir()
                    && !path.is_symlink()
                {
                    fs::remove_dir_all(&path).unwrap();
                    fs::create_dir(&path).unwrap();
                    let _ = fs::write(path.join("new"), "new");
                }
            }
            _ => {
                if let Some(path) = self.existing() {
                    let _ = fs::remove_dir_all(&path);
                    let _ = fs::remove_file(&path);
                }
            }
        }
    }

    fn randomize_attributes(&mut self) {
        let Some(path) = self.existing() else { return };
        let (uid, gid) = (self.rng.random_range(0..65536), self.rng.random_range(0..65536));
        std::os::unix::fs::lchown(&path, Some(uid), Some(gid)).unwrap();
        let kind = fs::symlink_metadata(&path).unwrap().file_type();
        if !kind.is_symlink() {
            let mode = self.rng.random_range(0..0o10000);
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        }
        if kind.is_file() || kind.is_dir() {
            lsetxattr(&path, "user.note", b"two\nlines\0and a zero", XattrFlags::empty()).unwrap();
        }
        if kind.is_file() {
            // cap_net_bind_service=ep
            let capability = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
            lsetxattr(&path, "security.capability", &capability, XattrFlags::empty()).unwrap();
        }
        if self.rng.random_bool(0.3) && kind.is_file() {
            let before_1970 = SystemTime::UNIX_EPOCH - Duration::new(5, 250_000_000);
            let times = fs::FileTimes::new().set_modified(before_1970);
            File::open(&path).unwrap().set_times(times).unwrap();
        }
    }
}

fn diff_of(upper: &Path) -> Vec<u8> {
    let mut tar = Vec::new();
    diff::write_layer(&OverlayDirs::plain(upper), &mut tar).unwrap();
    tar
}

#[test]
#[ignore = "needs root"]
fn random_trees_round_trip_through_commit() {
    let mut tars = Vec::new();
    for seed in 0..12 {
        let fixture = Fixture::new();
        let (lower, upper, work, merged) = (
            fixture.subdir("below"),
            fixture.subdir("upper"),
            fixture.subdir("work"),
            fixture.subdir("merged"),
        );
        let mut mutator = Mutator::new(seed, &lower).with_reserved_names();
        (0..60).for_each(|_| mutator.mutate());
        let first = fixture.add(&diff_of(&lower)).unwrap();
        assert_eq!(tree(&first), tree(&lower), "seed {seed}: the lower layer");

        let expected = {
            let _overlay = Overlay::mount(&merged, std::slice::from_ref(&first), Some((&upper, &work)));
            mutator.root = merged.clone();
            (0..60).for_each(|_| mutator.mutate());
            tree(&merged)
        };
        let tar = diff_of(&upper);
        let second = fixture.add(&tar).unwrap();

        let _overlay = Overlay::mount(&merged, &[first, second], None);
        assert_eq!(tree(&merged), expected, "seed {seed}");
        assert_eq!(diff_of(&upper), tar, "seed {seed}: the same tree gives the same bytes");
        tars.extend(tar);
    }
    for mark in [".wh.", ".wh..wh..opq", "GNU.sparse.major", "SCHILY.xattr.security.capability"] {
        assert!(tars.windows(mark.len()).any(|part| part == mark.as_bytes()), "{mark} was never written");
    }
}

/// Incremental layers, merged or not, must produce the same tree as one full layer.
#[test]
#[ignore = "needs root"]
fn random_trees_round_trip_through_checkpoints() {
    let (mut incremental_layers, mut merged_layers) = (0, 0);
    for seed in 0..24 {
        let fixture = Fixture::new();
        let [lower, upper, work, merged, restored] =
            ["below", "upper", "work", "merged", "again"].map(|name| fixture.subdir(name));
        let mut mutator = Mutator::new(seed, &lower).with_reserved_names();
        (0..40).for_each(|_| mutator.mutate());
        let first = fixture.add(&diff_of(&lower)).unwrap();
        let _overlay = Overlay::mount(&merged, std::slice::from_ref(&first), Some((&upper, &work)));
        mutator.root = merged.clone();
        let upper = OverlayDirs::plain(&upper);
        let mut index = Index::default();
        // Each layer is paired with the checkpoint that it is relative to.
        let mut layers: Vec<(u32, PathBuf)> = Vec::new();
        for round in 0..8 {
            (0..mutator.rng.random_range(0..20)).for_each(|_| mutator.mutate());
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
            // File timestamps lag by up to 10 ms.
            let unsure_from_ns = now.as_nanos() as i64 - 10_000_000;
            let from = match mutator.rng.random_range(0..3) {
                0 => layers.choose(&mut mutator.rng).map_or(0, |(from, _)| *from),
                _ => index.number,
            };
            let mut tar = Vec::new();
            let written =
                match diff::write_changes(&upper, &index, from, unsure_from_ns, ReadMode::Quiesced, &mut tar)
                {
                    Ok(written) => {
                        incremental_layers += u32::from(from > 0);
                        merged_layers += u32::from(from > 0 && from < index.number);
                        (from, written)
                    }
                    Err(_) if from > 0 => {
                        tar.clear();
                        (
                            0,
                            diff::write_changes(
                                &upper,
                                &Index::default(),
                                0,
                                unsure_from_ns,
                                ReadMode::Quiesced,
                                &mut tar,
                            )
                            .unwrap(),
                        )
                    }
                    Err(error) => panic!("seed {seed}, round {round}: {error}"),
                };
            if tar.len() as u64 == diff::EMPTY_LAYER_BYTES {
                continue;
            }
            index = written.1;
            layers.retain(|(begin, _)| *begin < written.0);
            layers.push((written.0, fixture.add(&tar).unwrap()));

            let mut stack: Vec<PathBuf> = layers.iter().rev().map(|(_, path)| path.clone()).collect();
            stack.push(first.clone());
            // Deduplicate identical layers, as `unique_layers` does.
            let mut seen = BTreeSet::new();
            stack.retain(|path| seen.insert(path.clone()));
            stack.reverse();
            let _restored_overlay = Overlay::mount(&restored, &stack, None);
            assert_eq!(tree(&restored), tree(&merged), "seed {seed}, round {round}, from {from}");
        }
    }
    assert!(
        incremental_layers > 60 && merged_layers > 10,
        "{incremental_layers} incremental layers, {merged_layers} merged"
    );
}

#[test]
#[ignore = "needs root"]
fn owner_outside_the_id_range_becomes_the_overflow_user() {
    let fixture = Fixture::new();
    let layer =
        fixture.add(&Tar::new().entry(EntryType::Regular, b"a", b"", b"", 1_516_583_083).end()).unwrap();

    assert_eq!(fs::metadata(layer.join("a")).unwrap().uid(), 65534);
}

#[test]
fn runtime_files_are_excluded() {
    let fixture = Fixture::new();
    let upper = fixture.subdir("upper");
    for dir in [".atoll/x", "etc/hosts.d", "run/atoll-daemon/0", "home/.atoll"] {
        fs::create_dir_all(upper.join(dir)).unwrap();
    }
    for file in ["etc/hosts", "etc/hostname", "etc/resolv.conf", "etc/passwd", "run/atoll-daemon/0/log"] {
        fs::write(upper.join(file), "").unwrap();
    }

    let layer = fixture.add(&diff_of(&upper)).unwrap();

    let paths: Vec<String> = tree(&layer).into_keys().map(|path| String::from_utf8(path).unwrap()).collect();
    assert_eq!(paths, ["", "etc", "etc/hosts.d", "etc/passwd", "home", "home/.atoll", "run"]);
}

#[test]
fn sparse_files_round_trip_and_work_with_gnu_tar() {
    let fixture = Fixture::new();
    let upper = fixture.subdir("upper");
    let file = File::create(upper.join("sparse")).unwrap();
    file.set_len(200 << 20).unwrap();
    rustix::io::pwrite(&file, b"middle", 90 << 20).unwrap();

    let tar = diff_of(&upper);
    let unpacked = fs::metadata(fixture.add(&tar).unwrap().join("sparse")).unwrap();

    assert!(tar.len() < 64 * 1024, "{} bytes", tar.len());
    assert_eq!(unpacked.len(), 200 << 20);
    assert!(unpacked.blocks() * 512 < 1 << 20, "{} blocks", unpacked.blocks());
    let by_gnu = fixture.subdir("gnu");
    fs::write(fixture.dir.path().join("layer.tar"), &tar).unwrap();
    run("tar", &["-xpSf", "layer.tar", "-C", "gnu"], fixture.dir.path());
    assert_eq!(tree(&by_gnu), tree(&upper));
}

#[test]
#[ignore = "needs root"]
fn reads_gnu_tar_pax_and_gnu_formats() {
    let fixture = Fixture::new();
    let from = fixture.subdir("from");
    let mut mutator = Mutator::new(7, &from);
    (0..80).for_each(|_| mutator.mutate());
    let whole_seconds = |tree: BTreeMap<Vec<u8>, String>| -> Vec<String> {
        tree.into_values().map(|line| line.split('.').next().unwrap().to_owned()).collect()
    };

    for options in [["--format=pax", "--xattrs"], ["--format=gnu", "--no-xattrs"]] {
        run(
            "tar",
            &[options[0], options[1], "--xattrs-include=*", "-cSf", "x.tar", "-C", "from", "."],
            fixture.dir.path(),
        );
        let tar = fs::read(fixture.dir.path().join("x.tar")).unwrap();
        let unpacked = fixture.add(&tar).unwrap();

        if options[1] == "--xattrs" {
            assert_eq!(tree(&unpacked), tree(&from), "{options:?}");
        } else {
            assert_eq!(whole_seconds(tree(&unpacked)), whole_seconds(tree(&from)), "{options:?}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn compressed_layer_is_verified_against_diff_id() {
    let fixture = Fixture::new();
    let tar = Tar::new().file("hello", b"hello").end();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&tar).unwrap();
    let gzip = gzip.finish().unwrap();
    let zstd = zstd::encode_all(Cursor::new(&tar), 3).unwrap();
    let layer = layer_of(&tar);

    for (compression, blob) in [(Compression::Gzip, gzip), (Compression::Zstd, zstd)] {
        let layer = Layer { compression, ..layer };
        fixture.store.add(&layer, file_of(&blob)).unwrap();
        fs::remove_dir_all(fixture.store.path(&layer.diff_id).unwrap().parent().unwrap()).unwrap();

        let broken = fixture.store.add(&layer, file_of(&blob[..blob.len() / 2]));
        assert!(matches!(broken, Err(LayerError::Bad(_))), "{broken:?}");
        let other = Layer { diff_id: Digest::new([1; 32]), ..layer };
        assert!(matches!(fixture.store.add(&other, file_of(&blob)), Err(LayerError::Bad(_))));
    }
    let remaining: Vec<_> =
        fs::read_dir(fixture.dir.path().join("layers")).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(remaining.len(), 2, "partial layers were left behind: {remaining:?}");
}

/// Builds raw tar archives, including malformed and malicious ones.
struct Tar(Vec<u8>);

impl Tar {
    fn new() -> Tar {
        Tar(Vec::new())
    }

    fn entry(mut self, kind: EntryType, path: &[u8], link: &[u8], content: &[u8], id: u64) -> Tar {
        let mut header = Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(0o644);
        header.set_uid(id);
        header.set_gid(0);
        header.set_mtime(1);
        header.set_size(content.len() as u64);
        header.as_mut_bytes()[..path.len()].copy_from_slice(path);
        header.as_mut_bytes()[157..157 + link.len()].copy_from_slice(link);
        header.set_cksum();
        self.0.extend_from_slice(header.as_bytes());
        self.0.extend_from_slice(content);
        self.0.resize(self.0.len().next_multiple_of(512), 0);
        self
    }

    fn file(self, path: &str, content: &[u8]) -> Tar {
        self.entry(EntryType::Regular, path.as_bytes(), b"", content, 0)
    }

    fn link(self, kind: EntryType, path: &str, to: &str) -> Tar {
        self.entry(kind, path.as_bytes(), to.as_bytes(), b"", 0)
    }

    fn pax(self, records: &[u8]) -> Tar {
        self.entry(EntryType::XHeader, b"pax", b"", records, 0)
    }

    fn end(mut self) -> Vec<u8> {
        self.0.extend_from_slice(&[0; 1024]);
        self.0
    }
}

#[test]
#[ignore = "needs root"]
fn malicious_tars_are_rejected_without_escaping() {
    let outside = tempfile::tempdir().unwrap();
    let target = outside.path().to_str().unwrap();
    fs::write(outside.path().join("secret"), "secret").unwrap();
    let mut oversized = Header::new_ustar();
    oversized.set_entry_type(EntryType::XHeader);
    oversized.set_size(5 << 30);
    oversized.set_cksum();
    let hostile: Vec<(&str, Vec<u8>)> = vec![
        ("dots", Tar::new().file("../evil", b"x").end()),
        ("dots inside", Tar::new().file("a/../../evil", b"x").end()),
        ("a loop of links", Tar::new().link(EntryType::Symlink, "a", "a").file("a/evil", b"x").end()),
        ("hard link in place of its target's directory", {
            Tar::new().file("a/b", b"x").link(EntryType::Link, "a", "a/b").end()
        }),
        ("hard link outside", Tar::new().link(EntryType::Link, "a", "../../../../etc/passwd").end()),
        ("hard link through a link", {
            Tar::new().link(EntryType::Symlink, "d", target).link(EntryType::Link, "a", "d/secret").end()
        }),
        ("hard link to nothing", Tar::new().link(EntryType::Link, "a", "nothing").end()),
        ("hard link to a whiteout", Tar::new().file(".wh.a", b"").link(EntryType::Link, "b", "a").end()),
        ("whiteout of the parent", Tar::new().file("a/.wh...", b"").end()),
        (
            "a long name",
            Tar::new().pax(format!("266 path={}\n", "x".repeat(256)).as_bytes()).file("a", b"").end(),
        ),
        ("an endless header", [oversized.as_bytes().as_slice(), &[0; 4096]].concat()),
        ("cut short", Tar::new().file("a", &[1; 4096]).0[..1024].to_vec()),
        ("no tar at all", vec![b'x'; 2048]),
    ];

    for (name, tar) in hostile {
        let fixture = Fixture::new();
        let result = fixture.add(&tar);
        assert!(matches!(result, Err(LayerError::Bad(_))), "{name}: {result:?}");
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 1, "{name}");
        assert!(!fixture.dir.path().join("evil").exists() && !Path::new("/evil").exists(), "{name}");
    }
}

#[test]
#[ignore = "needs root"]
fn paths_through_symlinks_stay_inside_the_layer() {
    let outside = tempfile::tempdir().unwrap();
    let target = outside.path().to_str().unwrap();
    fs::write(outside.path().join("secret"), "secret").unwrap();
    let before = tree(outside.path());

    for link in [target.to_owned(), format!("../../../../../../../..{target}")] {
        let fixture = Fixture::new();
        let tar = Tar::new()
            .link(EntryType::Symlink, "a", &link)
            .file("a/evil", b"x")
            .file("a/.wh.secret", b"")
            .file("a/.wh..wh..opq", b"")
            // Replacing a directory must not remove what its links point to.
            .link(EntryType::Symlink, "b/link", &link)
            .file("b", b"")
            .end();

        let inside = fixture.add(&tar).unwrap().join(target.trim_start_matches('/'));

        assert_eq!(fs::read(inside.join("evil")).unwrap(), b"x", "{link}");
        assert!(fs::symlink_metadata(inside.join("secret")).unwrap().file_type().is_char_device(), "{link}");
        assert_eq!(tree(outside.path()), before, "{link}");
        assert!(lgetxattr(outside.path(), unpack::OPAQUE_XATTR, &mut [0; 4]).is_err(), "{link}");
    }
}

#[test]
#[ignore = "needs root"]
fn overlay_metadata_cannot_be_forged() {
    let fixture = Fixture::new();
    let forged = b"44 SCHILY.xattr.trusted.overlay.redirect=/x\n";
    let tar = Tar::new().pax(forged).file("file", b"").pax(forged).file("dir/", b"");
    let tar = tar.pax(forged).link(EntryType::Symlink, "link", "file").end();

    let root = fixture.add(&tar).unwrap();

    for name in ["file", "dir", "link"] {
        let forged = lgetxattr(root.join(name), "trusted.overlay.redirect", &mut [0; 4]);
        assert_eq!(forged, Err(rustix::io::Errno::NODATA), "{name}");
    }
}

#[test]
#[ignore = "needs root"]
fn absolute_paths_are_confined_and_devices_skipped() {
    let fixture = Fixture::new();

    let tar = Tar::new()
        .file("/etc/inside", b"x")
        .entry(EntryType::Block, b"dev/sda", b"", b"", 0)
        .entry(EntryType::Char, b"dev/null", b"", b"", 0)
        .link(EntryType::Symlink, "b", "/etc/passwd")
        .file("b", b"in place of the link")
        .end();
    let root = fixture.add(&tar).unwrap();

    assert_eq!(fs::read(root.join("etc/inside")).unwrap(), b"x");
    assert!(!root.join("dev").exists());
    assert_eq!(fs::read(root.join("b")).unwrap(), b"in place of the link");
    assert_ne!(fs::read("/etc/passwd").unwrap(), b"in place of the link");
}

#[test]
#[ignore = "needs root"]
fn whiteouts_do_not_affect_their_own_layer() {
    let fixture = Fixture::new();

    let tar = Tar::new()
        .file("file", b"new")
        .file(".wh.file", b"")
        .file(".wh.dir", b"")
        .file("dir/x", b"new")
        .file("gone/.wh.it", b"")
        .file("empty/.wh..wh..opq", b"")
        .end();
    let root = fixture.add(&tar).unwrap();

    assert_eq!(fs::read(root.join("file")).unwrap(), b"new");
    assert_eq!(fs::read(root.join("dir/x")).unwrap(), b"new");
    let whiteout = fs::symlink_metadata(root.join("gone/it")).unwrap();
    assert!(whiteout.file_type().is_char_device() && whiteout.rdev() == 0);
    for dir in ["dir", "empty"] {
        let mut value = [0; 4];
        assert_eq!(lgetxattr(root.join(dir), unpack::OPAQUE_XATTR, &mut value), Ok(1), "{dir}");
    }
}

fn run(program: &str, arguments: &[&str], dir: &Path) {
    let output = Command::new(program).args(arguments).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}
