//! A sandbox's disk: the directory of its writable layer, on a file system of the requested size.
//!
//! ```text
//! <dir>/disk.img    sparse ext4 image; absent if the host cannot create or mount one (no size limit then)
//! <dir>/fs/         the mounted image, or a plain directory
//!     upper/ work/  for overlayfs
//!     etc/          hosts, hostname, resolv.conf and the machine files
//! ```

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{SeekFrom, StatVfsMountFlags, seek, statvfs, syncfs};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MoveMountFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, mount_remount, move_mount, unmount,
};

use super::disk_queue::LoopQueue;
use super::superblock::Superblock;
use super::write_counter::device_name;
use crate::embedded::sys::{self, SYSTEM_PATH};
use crate::keyed_mutex::KeyedMutex;

const GIB: u64 = 1 << 30;
/// Sized for package trees, which have many small files.
const BYTES_PER_INODE: &str = "16384";
/// Holds the metadata of several thousand new files, and is sparse until it is used.
const JOURNAL_SIZE: &str = "size=16";
/// The journal is committed as rarely as the kernel writes back data, because replies take a commit's flush for a
/// program's sync. `dioread_lock` makes a commit wait for the data that it refers to.
const MOUNT_OPTIONS: [(&str, Option<&str>); 2] = [("commit", Some("30")), ("dioread_lock", None)];
/// Maximum attempts to get a free loop device, as others may take it first.
const LOOP_TRIES: u32 = 32;
const DETACH_TIMEOUT: Duration = Duration::from_secs(5);
const DETACH_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) struct Disks {
    /// Formatted images, one per size, that disks are copied from.
    templates: PathBuf,
    /// The reason why this host cannot enforce disk limits, if any.
    unbounded: Option<String>,
    mount_locks: KeyedMutex<PathBuf>,
}

/// Keeps a disk mounted until it is dropped.
#[derive(Debug, Clone, Default)]
pub struct DiskHold(pub(crate) Arc<()>);

impl Disks {
    pub(crate) fn open(templates: PathBuf) -> io::Result<Disks> {
        fs::create_dir_all(&templates)?;
        let mut disks = Disks { templates, unbounded: None, mount_locks: KeyedMutex::default() };
        disks.unbounded = disks.probe().err().map(|error| error.to_string());
        Ok(disks)
    }

    /// Returns why disk limits are not enforced, or `None` if they are.
    pub(crate) fn unbounded(&self) -> Option<&str> {
        self.unbounded.as_deref()
    }

    fn probe(&self) -> io::Result<()> {
        File::open("/dev/loop-control")
            .map_err(|error| io::Error::other(format!("no loop devices (/dev/loop-control: {error})")))?;
        self.template(1).map(drop)
    }

    /// Creates an empty disk in `dir` and mounts it.
    pub(crate) fn create(&self, dir: &Path, gib: u32) -> io::Result<()> {
        let gib = gib.max(1);
        fs::create_dir_all(dir)?;
        if self.unbounded.is_none() {
            copy_sparse(&self.template(gib)?, &image(dir))?;
        }
        self.mount(dir)?;
        create_layout(&fs_dir(dir))
    }

    /// Succeeds if it is already mounted.
    pub(crate) fn mount(&self, dir: &Path) -> io::Result<()> {
        // The lock prevents a double mount, and running fsck on a mounted file system.
        let _guard = self.mount_locks.lock(dir.to_owned());
        let (image, mount_point) = (image(dir), fs_dir(dir));
        // A cancelled operation may get here after the sandbox's removal, and must not create its directory again.
        match fs::create_dir(&mount_point) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        if !image.exists() {
            return Ok(());
        }
        if is_mounted(&mount_point)? {
            // Undo an interrupted release. A disk that an error has made read-only is not clean.
            if statvfs(&mount_point)?.f_flag.contains(StatVfsMountFlags::RDONLY)
                && Superblock::read(&image)?.is_clean()
            {
                mount_remount(&mount_point, MountFlags::NODEV | MountFlags::NOATIME, "")?;
            }
            return Ok(());
        }
        let superblock = Superblock::read(&image)?;
        if !superblock.is_clean() {
            if stays_attached(&image)? {
                return Err(io::Error::other(format!(
                    "{} is in use, but its mount is hidden; reboot the host",
                    image.display()
                )));
            }
            tracing::warn!(disk = %image.display(), "the disk was in use when the host went down; checking it");
            run("e2fsck", &["-y"], &image)?;
        }
        // Disks of 0.5.0 and earlier have no journal. One without space for it still works.
        if !superblock.has_journal()
            && let Err(error) = run("tune2fs", &["-J", JOURNAL_SIZE], &image)
        {
            tracing::warn!(disk = %image.display(), %error, "cannot add a journal; a power cut may damage files");
        }
        let has_journal = superblock.has_journal() || Superblock::read(&image)?.has_journal();
        let (device, _until_mounted) = attach_loop(&image)?;
        let context = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_set_string(&context, "source", &device)?;
        for (name, value) in MOUNT_OPTIONS.into_iter().filter(|_| has_journal) {
            value.map_or_else(
                || fsconfig_set_flag(&context, name),
                |value| fsconfig_set_string(&context, name, value),
            )?;
        }
        fsconfig_create(&context)?;
        let attributes = MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOATIME;
        let mounted = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
        Ok(move_mount(&mounted, "", rustix::fs::CWD, &mount_point, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
    }

    /// Succeeds if it is not mounted. Its loop device is freed with the last user.
    pub(crate) fn unmount(&self, dir: &Path) -> io::Result<()> {
        match unmount(fs_dir(dir), UnmountFlags::DETACH) {
            // Not a mount point, or nothing there.
            Ok(()) | Err(Errno::INVAL | Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Unmounts a disk that will be mounted again, and frees its loop device. Fails if a file is open for writing.
    pub(crate) fn release(&self, dir: &Path) -> io::Result<()> {
        let _guard = self.mount_locks.lock(dir.to_owned());
        self.release_locked(dir)
    }

    fn release_locked(&self, dir: &Path) -> io::Result<()> {
        let mount_point = fs_dir(dir);
        if !is_mounted(&mount_point)? {
            return Ok(());
        }
        if !has_failed(dir) {
            // Unlike an unmount, this reports failed writes.
            syncfs(File::open(&mount_point)?)?;
            // The file system may outlive this mount. Remounting it read-only marks it clean and stops all writes.
            mount_remount(&mount_point, MountFlags::RDONLY | MountFlags::NODEV | MountFlags::NOATIME, "")?;
        }
        self.unmount(dir)?;
        // Newer mount namespaces, such as that of the node's service, have copies of the mount. Removing the mount point
        // detaches them. It is created again now, because the host's disk may be full later.
        fs::remove_dir(&mount_point)?;
        fs::create_dir(&mount_point)
    }

    /// The sandbox must be stopped. Changes nothing if the disk is large enough already, or has no limit.
    pub(crate) fn grow(&self, dir: &Path, gib: u32) -> io::Result<()> {
        let image = image(dir);
        if !image.exists() {
            return Ok(());
        }
        // A concurrent trim would discard blocks that resize2fs has written.
        let guard = self.mount_locks.lock(dir.to_owned());
        self.release_locked(dir)?;
        let file = File::options().write(true).open(&image)?;
        let bytes = u64::from(gib) * GIB;
        if file.metadata()?.len() < bytes {
            file.set_len(bytes)?;
        }
        // After an unclean shutdown, resize2fs requires an e2fsck first.
        if run("resize2fs", &[], &image).is_err() {
            run("e2fsck", &["-f", "-p"], &image)?;
            run("resize2fs", &[], &image)?;
        }
        drop(guard);
        self.mount(dir)
    }

    /// Returns the disk's free extents of at least `extent_bytes_min` to the host, if it is mounted.
    pub(crate) fn trim(&self, dir: &Path, extent_bytes_min: u64) -> io::Result<()> {
        let _guard = self.mount_locks.lock(dir.to_owned());
        let root = File::open(fs_dir(dir))?;
        let is_host_file_system = root.metadata()?.dev() == fs::metadata(dir)?.dev();
        if is_host_file_system {
            return Ok(());
        }
        // Blocks are free only once the journal is committed.
        root.sync_all()?;
        sys::trim(&root, extent_bytes_min)
    }

    /// Unmounts and deletes a sandbox's directory. Idempotent.
    pub(crate) fn destroy(&self, dir: &Path) -> io::Result<()> {
        self.unmount(dir)?;
        match fs::remove_dir_all(dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Like [`Disks::destroy`], for a disk that is never used again, even after a crash. Skips the unmount's
    /// flushes of the loop device, each of which is an fsync on the host.
    pub(crate) fn destroy_without_flush(&self, dir: &Path) -> io::Result<()> {
        // This fails harmlessly if the disk is not mounted.
        let _ = mount_remount(fs_dir(dir), MountFlags::NODEV | MountFlags::NOATIME, "nobarrier");
        self.destroy(dir)
    }

    /// Returns the formatted image for this size, creating it on first use.
    fn template(&self, gib: u32) -> io::Result<PathBuf> {
        let path = self.templates.join(format!("ext4-journal-{gib}g.img"));
        if path.exists() {
            return Ok(path);
        }
        // A new disk is not synced, so directories that were not in its template might not survive a power cut.
        let layout = self.templates.join("layout");
        create_layout(&layout)?;
        let partial = self.templates.join(format!("ext4-{gib}g.{}.partial", rand::random::<u64>()));
        let file = File::options().write(true).create_new(true).mode(0o600).open(&partial);
        file?.set_len(u64::from(gib) * GIB)?;
        let output = Command::new("mkfs.ext4")
            .env("PATH", SYSTEM_PATH)
            .args(["-q", "-F", "-m", "0", "-O", "^resize_inode,sparse_super2", "-i", BYTES_PER_INODE])
            .args([
                "-J",
                JOURNAL_SIZE,
                "-E",
                "lazy_itable_init=1,lazy_journal_init=1,nodiscard,root_owner=0:0",
            ])
            .arg("-d")
            .args([&layout, &partial])
            .stdin(Stdio::null())
            .output()
            .map_err(|error| {
                io::Error::other(format!("cannot run mkfs.ext4 (package e2fsprogs): {error}"))
            })?;
        if !output.status.success() {
            let _ = fs::remove_file(&partial);
            return Err(io::Error::other(format!(
                "mkfs.ext4: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            )));
        }
        fs::rename(&partial, &path)?;
        Ok(path)
    }
}

fn create_layout(root: &Path) -> io::Result<()> {
    for name in ["upper", "work", "etc"] {
        let path = root.join(name);
        fs::create_dir_all(&path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

pub(crate) fn fs_dir(dir: &Path) -> PathBuf {
    dir.join("fs")
}

/// Returns the number of the loop device, or `None` if no disk image is mounted.
pub(crate) fn device(dir: &Path) -> io::Result<Option<u64>> {
    let mount_point = fs_dir(dir);
    is_mounted(&mount_point)?.then(|| Ok(fs::metadata(&mount_point)?.dev())).transpose()
}

pub(super) fn image(dir: &Path) -> PathBuf {
    dir.join("disk.img")
}

/// Makes the device receive every change within a second, until the disk is unmounted.
pub(crate) fn commit_every_second(dir: &Path) -> io::Result<()> {
    Ok(mount_remount(fs_dir(dir), MountFlags::NODEV | MountFlags::NOATIME, "commit=1")?)
}

/// Returns whether the mounted disk has had an error, for example because the host's disk was full.
pub(crate) fn has_failed(dir: &Path) -> bool {
    let errors = || {
        let name = device_name(device(dir).ok()??).ok()?;
        fs::read_to_string(Path::new("/sys/fs/ext4").join(name).join("errors_count")).ok()
    };
    errors().is_some_and(|count| count.trim() != "0")
}

/// A failed disk is unmounted lazily, and its loop device remains until the last user has closed it.
fn stays_attached(image: &Path) -> io::Result<bool> {
    let deadline = Instant::now() + DETACH_TIMEOUT;
    while is_attached(image)? {
        if Instant::now() > deadline {
            return Ok(true);
        }
        std::thread::sleep(DETACH_POLL_INTERVAL);
    }
    Ok(false)
}

/// Returns whether a loop device has this image as its backing file.
fn is_attached(image: &Path) -> io::Result<bool> {
    let line = [image.canonicalize()?.as_os_str().as_encoded_bytes(), b"\n"].concat();
    let mut devices = fs::read_dir("/sys/block").into_iter().flatten().flatten();
    Ok(devices.any(|device| fs::read(device.path().join("loop/backing_file")).is_ok_and(|path| path == line)))
}

/// Runs a program of e2fsprogs. `e2fsck` exits with 1 after it has repaired something.
fn run(program: &str, arguments: &[&str], image: &Path) -> io::Result<()> {
    let output = Command::new(program)
        .env("PATH", SYSTEM_PATH)
        .args(arguments)
        .arg(image)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| io::Error::other(format!("cannot run {program} (package e2fsprogs): {error}")))?;
    match output.status.code() {
        Some(0) => Ok(()),
        Some(1) if program == "e2fsck" => Ok(()),
        _ => Err(io::Error::other(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim()))),
    }
}

fn is_mounted(mount_point: &Path) -> io::Result<bool> {
    let parent = mount_point.parent().unwrap_or(mount_point);
    Ok(mount_point.try_exists()? && fs::metadata(mount_point)?.dev() != fs::metadata(parent)?.dev())
}

/// Copies a file without filling its holes.
pub(super) fn copy_sparse(from: &Path, to: &Path) -> io::Result<()> {
    let source = File::open(from)?;
    let target = File::options().write(true).create_new(true).mode(0o600).open(to)?;
    let bytes = source.metadata()?.len();
    target.set_len(bytes)?;
    let mut position = 0;
    while position < bytes {
        let data = match seek(&source, SeekFrom::Data(position)) {
            Ok(data) => data,
            Err(Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        };
        let hole = seek(&source, SeekFrom::Hole(data))?;
        let (mut read_at, mut write_at) = (data, data);
        while read_at < hole {
            let length = usize::try_from(hole - read_at).unwrap_or(usize::MAX);
            let copied = rustix::fs::copy_file_range(
                &source,
                Some(&mut read_at),
                &target,
                Some(&mut write_at),
                length,
            )?;
            if copied == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        position = hole;
    }
    Ok(())
}

/// Before Linux 6.15, btrfs stores a wrong checksum if a page changes during a direct write, as a sandbox's pages do
/// during writeback. NOCOW would disable the checksums, but cannot be set on an existing disk.
fn is_on_btrfs(file: &File) -> io::Result<bool> {
    const BTRFS_SUPER_MAGIC: u32 = 0x9123_683e;
    Ok(rustix::fs::fstatfs(file)?.f_type as u32 == BTRFS_SUPER_MAGIC)
}

/// Returns the device's path, and a descriptor to keep open until the device is mounted: without users, it detaches
/// from the image.
fn attach_loop(image: &Path) -> io::Result<(String, File)> {
    let file = File::options().read(true).write(true).open(image)?;
    let control = File::options().read(true).write(true).open("/dev/loop-control")?;
    let direct_io = !is_on_btrfs(&file)?;
    for _ in 0..LOOP_TRIES {
        let path = format!("/dev/loop{}", sys::loop_get_free(&control)?);
        let device = match File::options().read(true).write(true).open(&path) {
            Ok(device) => device,
            Err(error) if error.raw_os_error() == Some(libc::ENXIO) => continue,
            Err(error) => return Err(error),
        };
        if !device.metadata()?.file_type().is_block_device() {
            return Err(io::Error::other(format!("{path} is not a device")));
        }
        // Direct I/O avoids caching everything twice, but not every file system supports it.
        let configured = sys::loop_configure(&device, &file, direct_io).or_else(|error| {
            if error.raw_os_error() == Some(libc::EINVAL) {
                sys::loop_configure(&device, &file, false)
            } else {
                Err(error)
            }
        });
        match configured {
            Ok(()) => {
                // The device keeps the settings of its previous disk.
                let _ = LoopQueue::new(device.metadata()?.rdev()).restore();
                return Ok((path, device));
            }
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => continue,
            Err(error) => return Err(error),
        }
    }
    Err(io::Error::other("no free loop device"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::embedded::storage::test_mount::{TestMount, after_power_cut};

    /// Replaces synced files, and returns their contents after a power cut that only their directory has reached.
    fn replace_files_and_cut_power(disks: &Disks, disk: &Path) -> Vec<Option<String>> {
        let upper = fs_dir(disk).join("upper");
        let names = || (0..64).map(|number| number.to_string());
        names().for_each(|name| fs::write(upper.join(name), "old").unwrap());
        syncfs(File::open(&upper).unwrap()).unwrap();
        for name in names() {
            fs::write(upper.join("staged"), "new").unwrap();
            fs::rename(upper.join("staged"), upper.join(name)).unwrap();
        }
        File::open(&upper).unwrap().sync_all().unwrap();

        after_power_cut(disks, disk, |copy| {
            names().map(|name| fs::read_to_string(fs_dir(copy).join("upper").join(name)).ok()).collect()
        })
    }

    #[test]
    #[ignore = "needs root"]
    fn a_new_disk_has_its_directories_after_a_power_cut() {
        let dir = tempfile::tempdir().unwrap();
        let (disks, disk) = (Disks::open(dir.path().join("templates")).unwrap(), dir.path().join("disk"));
        disks.create(&disk, 1).unwrap();

        let found = after_power_cut(&disks, &disk, |copy| {
            ["upper", "work", "etc"].map(|name| fs_dir(copy).join(name).is_dir())
        });

        disks.destroy(&disk).unwrap();
        assert_eq!(found, [true; 3]);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_power_cut_damages_no_file_of_a_new_or_an_old_disk() {
        let dir = tempfile::tempdir().unwrap();
        let (disks, disk) = (Disks::open(dir.path().join("templates")).unwrap(), dir.path().join("disk"));
        disks.create(&disk, 1).unwrap();

        let new = replace_files_and_cut_power(&disks, &disk);
        disks.release(&disk).unwrap();
        run("tune2fs", &["-O", "^has_journal"], &image(&disk)).unwrap();
        disks.mount(&disk).unwrap();
        let old = replace_files_and_cut_power(&disks, &disk);

        disks.destroy(&disk).unwrap();
        assert_eq!([new, old].concat(), vec![Some("new".to_owned()); 128]);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_disk_works_again_after_the_host_was_full() {
        let host = TestMount::format("ext4", 32 << 20);
        let (disks, disk) = (Disks::open(host.path().join("templates")).unwrap(), host.path().join("disk"));
        let (kept, filler) = (fs_dir(&disk).join("upper/kept"), host.path().join("filler"));
        let write = |path: &Path| fs::write(path, "kept").and_then(|()| File::open(path)?.sync_all());
        disks.create(&disk, 1).unwrap();
        write(&kept).unwrap();

        let mut filling = File::create(&filler).unwrap();
        assert!(io::copy(&mut io::repeat(1), &mut filling).is_err());
        let is_failed = (0..1000).any(|number| {
            fs::create_dir(fs_dir(&disk).join(number.to_string())).is_err() && has_failed(&disk)
                || File::open(fs_dir(&disk)).and_then(|root| root.sync_all()).is_err() && has_failed(&disk)
        });
        filling.set_len(0).unwrap();
        filling.sync_all().unwrap();
        disks.release(&disk).unwrap();
        disks.mount(&disk).unwrap();

        let (content, written) = (fs::read(&kept), write(&kept.with_extension("new")));
        assert!(is_failed && !has_failed(&disk));
        disks.destroy(&disk).unwrap();
        assert_eq!((content.unwrap(), written.unwrap()), (b"kept".to_vec(), ()));
    }

    #[test]
    fn mounting_a_removed_disk_creates_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (disks, removed) =
            (Disks::open(dir.path().join("templates")).unwrap(), dir.path().join("removed"));

        assert_eq!(disks.mount(&removed).unwrap_err().kind(), io::ErrorKind::NotFound);

        assert!(!removed.exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn unclean_disk_is_repaired_before_mounting() {
        let dir = tempfile::tempdir().unwrap();
        let disks = Disks::open(dir.path().join("templates")).unwrap();
        let disk = dir.path().join("disk");
        disks.create(&disk, 1).unwrap();
        fs::write(fs_dir(&disk).join("upper/kept"), "kept").unwrap();
        fs::write(fs_dir(&disk).join("upper/damaged"), "damaged").unwrap();
        disks.unmount(&disk).unwrap();
        assert!(Superblock::read(&image(&disk)).unwrap().is_clean());
        for damage in ["unlink upper/damaged", "set_super_value state 0"] {
            run("debugfs", &["-w", "-R", damage], &image(&disk)).unwrap();
        }

        disks.mount(&disk).unwrap();

        assert_eq!(fs::read(fs_dir(&disk).join("upper/kept")).unwrap(), b"kept");
        disks.unmount(&disk).unwrap();
        run("e2fsck", &["-f", "-n"], &image(&disk)).unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn disk_with_a_hidden_mount_is_not_checked_or_mounted_again() {
        let dir = tempfile::tempdir().unwrap();
        let (disks, disk) = (Disks::open(dir.path().join("templates")).unwrap(), dir.path().join("a disk"));
        disks.create(&disk, 1).unwrap();
        rustix::mount::mount_bind(&disk, &disk).unwrap();

        let mounted = disks.mount(&disk);

        let was_checked = Superblock::read(&image(&disk)).unwrap().is_clean();
        unmount(&disk, UnmountFlags::DETACH).unwrap();
        disks.destroy(&disk).unwrap();
        assert!(mounted.unwrap_err().to_string().contains("is in use"));
        assert!(!was_checked);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_release_spares_writers_and_can_be_interrupted() {
        let dir = tempfile::tempdir().unwrap();
        let (disks, disk) = (Disks::open(dir.path().join("templates")).unwrap(), dir.path().join("disk"));
        let file = fs_dir(&disk).join("upper/file");
        disks.create(&disk, 1).unwrap();
        mount_remount(fs_dir(&disk), MountFlags::RDONLY, "").unwrap();

        disks.mount(&disk).unwrap();
        let writer = File::create(&file).unwrap();
        assert!(disks.release(&disk).is_err());
        writer.write_all_at(b"kept", 0).unwrap();
        drop(writer);

        assert_eq!(fs::read(&file).unwrap(), b"kept");
        disks.destroy(&disk).unwrap();
    }

    mod faults {
        use super::*;

        #[test]
        #[ignore = "needs btrfs-progs; deploy/test.sh faults"]
        fn disks_use_direct_io_except_on_btrfs() {
            for (file_system, direct_io) in [("ext4", "1\n"), ("btrfs", "0\n")] {
                let host = TestMount::format(file_system, 256 << 20);
                let disks = Disks::open(host.path().join("templates")).unwrap();
                let (disk, content) = (host.path().join("disk"), vec![7; 8 << 20]);
                let file = fs_dir(&disk).join("upper/file");
                disks.create(&disk, 1).unwrap();
                fs::write(&file, &content).unwrap();
                disks.unmount(&disk).unwrap();
                disks.mount(&disk).unwrap();

                let device = fs::metadata(&file).unwrap().dev();
                let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
                let found = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/loop/dio")).unwrap();
                let is_intact = fs::read(&file).unwrap() == content;
                disks.destroy(&disk).unwrap();
                assert_eq!((found.as_str(), is_intact), (direct_io, true), "{file_system}");
            }
        }
    }
}
