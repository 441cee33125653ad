//! Suspends and restores sandboxes. gVisor saves the sandbox's memory to disk and exits; a new gVisor process
//! restores it later.
//!
//! ```text
//! <sandbox>/memory/    complete if the record marks the sandbox as suspended
//!
//! running ──pause──▶ saved, synced ──record──▶ suspended, gVisor exits ──▶ restoring ──record──▶ running
//!            └── on failure: frozen, memory kept ◀──┘                         └── on failure: stopped, memory lost
//! ```
//!
//! The sandbox's processes stay paused from before the save until gVisor exits, so the saved state is
//! complete.
//!
//! For a fork, the memory is saved to a separate directory, and the processes resume once the disk has been
//! captured too.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::DAEMON_PORT;
use rustix::fs::{Mode, OFlags, ResolveFlags, fchmod, mkdirat, openat2, syncfs};
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::Gvisor;
use super::control::{image_path, tell, user_namespace, within};
use crate::embedded::admission;
use crate::embedded::context::HostContext;
use crate::embedded::isolation::cgroup::Limits;
use crate::embedded::kernel::Kernel;
use crate::embedded::runtime::host;
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;
use crate::embedded::sandbox::node_files::NodeFiles;
use crate::embedded::sandbox::record::Programs;
use crate::embedded::sandbox::start::limits;
use crate::embedded::storage::disk::{SYSTEM_PATH, fs_dir};
use crate::embedded::storage::layer_stream::stream;
use crate::embedded::storage::layers::diff::write_layer;
use crate::embedded::storage::mounts::shifted;
use crate::image::{Image, Layer};
use crate::runtime::{LayerTar, RuntimeError};

/// Timeout for commands that normally complete immediately.
const ANSWERED_WITHIN: Duration = Duration::from_secs(10);
/// If saving takes longer, the sandbox is frozen instead.
const WRITTEN_WITHIN: Duration = Duration::from_secs(120);
const AWAKE_WITHIN: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// Extra memory that lets gVisor save a sandbox that is at its limit.
const SPARE_BYTES: u64 = 256 << 20;
/// Metadata stored next to gVisor's files in an exported memory image.
const PROGRAMS: &str = "programs.json";
const PROGRAMS_BYTES_MAX: u64 = 64 << 10;
const DAEMONS_FILES: &str = "daemon";
/// Name prefix of the temporary directories that hold memory images for forks.
const COPY: &str = "memory-copy-";
/// The daemon's session state.
const DAEMONS_PLACE: &str = "run/atoll-daemon";
/// Root in the sandbox may have replaced directories on its disk with symlinks.
const INSIDE: ResolveFlags =
    ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_MAGICLINKS);
const FOLDER: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

pub(crate) fn dir(sandbox: &Path) -> PathBuf {
    sandbox.join("memory")
}

/// Saves a running sandbox's memory to disk, after which gVisor may be killed. On failure, the guest may
/// remain paused; see [`resume_guest`]. Blocks on disk I/O.
pub(crate) fn write(context: &HostContext, sandbox: &Sandbox, live: &Live) -> io::Result<()> {
    let dir = dir(&sandbox.dir);
    let written = write_to(&dir, context, sandbox, live).and_then(|()| {
        for file in files_in(&dir)? {
            open_file(&file)?.sync_all()?;
        }
        File::open(&dir)?.sync_all()?;
        // The disk must be consistent with the saved memory, even after a host crash.
        syncfs(File::open(fs_dir(&sandbox.dir))?)?;
        sandbox.note(|record| record.is_suspended = true)
    });
    if written.is_err() {
        let _ = live.cgroup.limit(&limits(context, &sandbox.record().spec));
        let _ = remove(&dir);
        return written;
    }
    // Otherwise a host crash could revert the record and lose the saved memory.
    sync_record(sandbox);
    Ok(())
}

/// Pauses the guest and saves its memory to `dir`, which is emptied first. Leaves the cgroup's memory limit
/// raised.
fn write_to(dir: &Path, context: &HostContext, sandbox: &Sandbox, live: &Live) -> io::Result<()> {
    let record = sandbox.record();
    let gvisor = context.kernels.gvisor().filter(|_| live.run.kernel == Kernel::Gvisor);
    let gvisor = gvisor.ok_or_else(|| io::Error::other("it does not run on gVisor"))?;
    if live.run.own_network_stack {
        return Err(io::Error::other("gVisor cannot save the networks of Docker"));
    }
    ensure_fits(gvisor, record.programs.as_ref())?;
    admission::ensure_disk_for(&context.config.state_dir, live.cgroup.memory_bytes()?)?;
    remove(dir)?;
    fs::DirBuilder::new().mode(0o700).create(dir)?;
    let inside = user_namespace(live)?;
    let image = shifted(dir, 0, inside.as_fd())?;
    let limits = limits(context, &record.spec);
    let roomier = limits.memory_bytes + SPARE_BYTES;
    live.cgroup.limit(&Limits { memory_bytes: roomier, ..limits })?;
    sandbox.note(|record| record.hold_programs(true))?;
    live.hold_programs(true);
    tell(gvisor, live, &["pause"], None, within(ANSWERED_WITHIN))?;
    let mut in_time = within(WRITTEN_WITHIN);
    let go_on = || {
        if live.is_unwanted.is_cancelled() {
            return Err(io::Error::other("it is being stopped"));
        }
        // Only a compromised gVisor would write more than its memory limit.
        if bytes_in(dir)? > roomier + SPARE_BYTES {
            live.cgroup.kill()?;
            return Err(io::Error::other(
                "it was terminated, because its saved state exceeded its memory limit",
            ));
        }
        in_time()
    };
    // `--leave-running` lets the sandbox survive a later failure.
    tell(gvisor, live, &["checkpoint", "--leave-running", &image_path(&image)], Some(&image), go_on)
}

/// Captures a running sandbox's memory in the format of [`read`]. The temporary files are deleted when the
/// stream is dropped.
///
/// The guest stays paused until [`resume_guest`], even on failure, because only the caller knows whether it
/// may resume.
pub(crate) fn copy_of(context: &HostContext, sandbox: &Sandbox, live: &Live) -> io::Result<LayerTar> {
    let record = sandbox.record();
    let programs = ensure_can_fork(record.programs)?;
    let copy = Passing(sandbox.dir.join(format!("{COPY}{:016x}", rand::random::<u64>())));
    let written = write_to(&copy.0, context, sandbox, live);
    let _ = live.cgroup.limit(&limits(context, &record.spec));
    written?;
    files_in(&copy.0)?;
    add_rest(sandbox, &copy.0, &programs)?;
    stream(move |out| write_layer(&copy.0, out))
}

/// Deletes a directory on drop.
struct Passing(PathBuf);

impl Drop for Passing {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.0) {
            tracing::error!(dir = %self.0.display(), %error, "cannot remove a memory image; will retry when the runner restarts");
        }
    }
}

/// Removes temporary memory images left by a previous runner.
pub(crate) fn forget_copies(sandbox: &Path) -> io::Result<()> {
    for entry in fs::read_dir(sandbox)? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(COPY.as_bytes()) {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

fn ensure_can_fork(programs: Option<Programs>) -> io::Result<Programs> {
    let programs = programs.filter(|programs| programs.can_fork);
    programs.ok_or_else(|| {
        io::Error::other("it was started by an earlier release of Atoll: stop it and start it again once")
    })
}

/// Fsyncs the record. Errors are only logged, because the update has already taken effect.
fn sync_record(sandbox: &Sandbox) {
    for path in [&sandbox.dir.join("record.json"), &sandbox.dir] {
        if let Err(error) = File::open(path).and_then(|file| file.sync_all()) {
            tracing::warn!(path = %path.display(), %error, "cannot sync a sandbox's saved memory; a host crash may lose it");
        }
    }
}

/// Returns why a suspended sandbox's memory can never be restored, or `None` if it can be. An error leaves
/// the memory intact, so that the caller can retry.
pub(crate) fn restore_obstacle(
    context: &HostContext,
    sandbox: &Sandbox,
) -> Result<Option<String>, RuntimeError> {
    let gvisor = context.kernels.gvisor();
    let gvisor = gvisor.ok_or_else(|| RuntimeError::Host("this node has no gVisor any more".into()))?;
    Ok(ensure_fits(gvisor, sandbox.record().programs.as_ref()).err().map(|reason| reason.to_string()))
}

/// Checks that the installed gVisor supports restore and is the release that started or suspended the
/// sandbox.
fn ensure_fits(gvisor: &Gvisor, programs: Option<&Programs>) -> io::Result<()> {
    let release = gvisor.release()?;
    if !release.brings_back {
        return Err(io::Error::other("this release of gVisor cannot restore memory from disk"));
    }
    match programs {
        Some(programs) if programs.gvisor == release.id => Ok(()),
        _ => Err(io::Error::other("gVisor was replaced by another release meanwhile")),
    }
}

/// Returns the descriptors that a restore passes in place of a new daemon's configuration and hello pipe.
pub(crate) fn files(sandbox: &Path, user_namespace: BorrowedFd<'_>) -> Result<NodeFiles, RuntimeError> {
    let read_only = u64::from(MountAttrFlags::MOUNT_ATTR_RDONLY.bits());
    let config =
        shifted(&dir(sandbox), read_only, user_namespace).map_err(host("open a sandbox's memory"))?;
    let hello = File::open("/dev/null").map_err(host("open /dev/null"))?.into();
    Ok(NodeFiles { config, hello })
}

/// Resumes a guest that was paused for a save but not suspended. The cgroup must be thawed first.
pub(crate) fn let_go(context: &HostContext, sandbox: &Sandbox, live: &Live) -> io::Result<()> {
    if !live.holds_programs() {
        return Ok(());
    }
    let gvisor =
        context.kernels.gvisor().ok_or_else(|| io::Error::other("this node has no gVisor any more"))?;
    match tell(gvisor, live, &["resume"], None, within(ANSWERED_WITHIN)) {
        // The earlier pause command failed, so there is nothing to resume.
        Err(error) if error.to_string().contains("in state running") => {}
        told => told?,
    }
    live.hold_programs(false);
    sandbox.note(|record| record.hold_programs(false))
}

/// Streams a suspended sandbox's memory for a fork.
pub(crate) fn read_for_fork(context: &HostContext, sandbox: &Sandbox) -> io::Result<Option<LayerTar>> {
    ensure_can_fork(sandbox.record().programs)?;
    read(context, sandbox)
}

/// Streams a suspended sandbox's memory image, along with its binary versions and the daemon state that disk
/// layers exclude.
pub(crate) fn read(context: &HostContext, sandbox: &Sandbox) -> io::Result<Option<LayerTar>> {
    let record = sandbox.record();
    let Some(programs) = record.programs.filter(|_| record.is_suspended) else { return Ok(None) };
    if sandbox.live().is_some() {
        return Err(io::Error::other("the process that saved it has not exited yet"));
    }
    let dir = dir(&sandbox.dir);
    context.disks.mount(&sandbox.dir)?;
    let (files, names) = (dir.join(DAEMONS_FILES), dir.join(PROGRAMS));
    // Remove leftovers from an earlier call.
    remove(&files)?;
    match fs::remove_file(&names) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    files_in(&dir)?;
    add_rest(sandbox, &dir, &programs)?;
    stream(move |out| write_layer(&dir, out)).map(Some)
}

/// Adds the daemon's state and the binary versions to a memory image.
fn add_rest(sandbox: &Sandbox, dir: &Path, programs: &Programs) -> io::Result<()> {
    let upper = File::open(fs_dir(&sandbox.dir).join("upper"))?;
    if let Ok(of_daemon) = openat2(&upper, DAEMONS_PLACE, FOLDER, Mode::empty(), INSIDE) {
        copy(&path_of(&of_daemon), &dir.join(DAEMONS_FILES))?;
    }
    File::create_new(dir.join(PROGRAMS))?.write_all(&serde_json::to_vec(programs)?)
}

/// Imports a memory image that [`read`] produced on another node. The sandbox must never have been started
/// here.
pub(crate) fn recall(context: &HostContext, sandbox: &Sandbox, memory: &Image) -> Result<(), RuntimeError> {
    let [layer] = &memory.layers[..] else {
        return Err(RuntimeError::MemoryLost("there is something else in its place".into()));
    };
    let recalled = match sandbox.record().is_suspended {
        true => Ok(()),
        false => recall_from(context, sandbox, layer),
    };
    // The layer is as large as the memory, so discard it unless the import will be retried.
    if !matches!(recalled, Err(RuntimeError::Host(_)))
        && let Err(error) = context.layers.discard(&layer.diff_id)
    {
        tracing::warn!(%error, "cannot remove a memory image; garbage collection will remove it");
    }
    recalled
}

fn recall_from(context: &HostContext, sandbox: &Sandbox, layer: &Layer) -> Result<(), RuntimeError> {
    if sandbox.live().is_some() || sandbox.last_exit().is_some() {
        return Err(RuntimeError::MemoryLost("the sandbox has run here already".into()));
    }
    let cannot = || host("import a sandbox's memory");
    // Other sandboxes may be importing the same layer, and the first to finish discards it.
    let _stays = context.layers.hold(&layer.diff_id).map_err(|error| cannot()(io::Error::other(error)))?;
    let unpacked = context.layers.path(&layer.diff_id);
    let unpacked = unpacked.ok_or_else(|| cannot()(io::Error::other("it is not unpacked here")))?;
    if context.kernels.select(&sandbox.record().spec)? == Kernel::Host {
        return Err(RuntimeError::MemoryLost("the sandbox shares this node's kernel".into()));
    }
    let programs =
        fitting(context, &unpacked).map_err(|error| RuntimeError::MemoryLost(error.to_string()))?;
    take(context, sandbox, &unpacked, programs).map_err(cannot())
}

/// Returns the binary versions that an unpacked memory image requires. Fails if this node lacks them.
fn fitting(context: &HostContext, layer: &Path) -> io::Result<Programs> {
    let mut names = Vec::new();
    open_file(&layer.join(PROGRAMS))?.take(PROGRAMS_BYTES_MAX).read_to_end(&mut names)?;
    let programs: Programs = serde_json::from_slice(&names)?;
    let gvisor = context.kernels.gvisor().ok_or_else(|| io::Error::other("this node has no gVisor"))?;
    ensure_fits(gvisor, Some(&programs))?;
    let is_name = programs.daemon.len() == 64 && programs.daemon.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_name || !context.daemon_dir(&programs.daemon).is_dir() {
        return Err(io::Error::other("this node has another release of Atoll"));
    }
    Ok(programs)
}

fn take(context: &HostContext, sandbox: &Sandbox, layer: &Path, programs: Programs) -> io::Result<()> {
    let mut images = Vec::new();
    for entry in fs::read_dir(layer)? {
        let path = entry?.path();
        if path.extension().is_some_and(|kind| kind == "img") {
            images.push((open_file(&path)?, path));
        }
    }
    let sizes = images.iter().map(|(image, _)| Ok(image.metadata()?.len()));
    admission::ensure_disk_for(&context.config.state_dir, sizes.sum::<io::Result<u64>>()?)?;
    let dir = dir(&sandbox.dir);
    remove(&dir)?;
    fs::DirBuilder::new().mode(0o700).create(&dir)?;
    for (mut image, path) in images {
        let copied = File::create_new(dir.join(path.file_name().unwrap_or_default()));
        io::copy(&mut image, &mut copied?)?;
    }
    let files = layer.join(DAEMONS_FILES);
    if fs::symlink_metadata(&files).is_ok_and(|found| found.is_dir()) {
        context.disks.mount(&sandbox.dir)?;
        let place = make_folder(&fs_dir(&sandbox.dir).join("upper"), DAEMONS_PLACE)?;
        copy(&files, &path_of(&place))?;
    }
    sandbox.note(|record| {
        record.programs = Some(programs);
        record.is_suspended = true;
    })
}

/// Creates a directory and its parents on a sandbox's disk, without following symlinks.
fn make_folder(disk: &Path, place: &str) -> io::Result<OwnedFd> {
    let mut at = OwnedFd::from(File::open(disk)?);
    for name in place.split('/') {
        let mode = Mode::from_raw_mode(0o755);
        match mkdirat(&at, name, mode) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        at = openat2(&at, name, FOLDER, Mode::empty(), INSIDE)?;
        // The mode given to `mkdirat` is subject to the umask.
        fchmod(&at, mode)?;
    }
    Ok(at)
}

/// Returns a path that another process can use while the descriptor stays open.
fn path_of(folder: &OwnedFd) -> PathBuf {
    format!("/proc/{}/fd/{}", std::process::id(), folder.as_raw_fd()).into()
}

/// Copies a directory recursively, preserving attributes.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    let mut command = Command::new("cp");
    command.env_clear().env("PATH", SYSTEM_PATH).args(["-a", "--"]).arg(from.join(".")).arg(to);
    let output = command.stdin(Stdio::null()).output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!("cp: {}", String::from_utf8_lossy(&output.stderr).trim()))),
    }
}

/// Discards a suspended sandbox's saved memory.
pub(crate) fn forget(sandbox: &Sandbox) -> io::Result<()> {
    if sandbox.record().is_suspended {
        sandbox.note(|record| record.is_suspended = false)?;
        // Otherwise a host crash could revert the record and pair stale memory with a newer disk.
        sync_record(sandbox);
        remove(&dir(&sandbox.dir))?;
    }
    Ok(())
}

/// Waits for a restored sandbox's daemon to respond. Returns `false` on exit, timeout or cancellation.
pub(crate) async fn is_awake(context: &HostContext, live: &Arc<Live>) -> bool {
    let answers = async {
        while !answers(context, live).await {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    tokio::select! {
        biased;
        _ = live.ended_within(AWAKE_WITHIN) => false,
        () = live.is_unwanted.cancelled() => false,
        () = answers => true,
    }
}

/// Probes the daemon, which closes a connection that sends no data. Connecting is not enough, because gVisor
/// may listen before the guest resumes.
async fn answers(context: &HostContext, live: &Arc<Live>) -> bool {
    let Ok(mut stream) = context.namespaces.connect(&live.inside, DAEMON_PORT).await else { return false };
    let closed = async {
        stream.shutdown().await?;
        stream.read(&mut [0]).await
    };
    matches!(tokio::time::timeout(ANSWERED_WITHIN, closed).await, Ok(Ok(0)))
}

fn bytes_in(dir: &Path) -> io::Result<u64> {
    files_in(dir)?.iter().map(|file| Ok(fs::symlink_metadata(file)?.blocks() * 512)).sum()
}

/// Lists the files that gVisor wrote. Fails on symlinks, FIFOs and directories, which a compromised gVisor
/// may have planted.
fn files_in(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let file = |entry: io::Result<fs::DirEntry>| {
        let entry = entry?;
        match entry.file_type()?.is_file() {
            true => Ok(entry.path()),
            false => Err(io::Error::other(format!("{} is not a file", entry.path().display()))),
        }
    };
    fs::read_dir(dir)?.map(file).collect()
}

/// Opens a regular file without following a symlink or blocking on a FIFO.
fn open_file(path: &Path) -> io::Result<File> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32;
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    match file.metadata()?.is_file() {
        true => Ok(file),
        false => Err(io::Error::other(format!("{} is not a file", path.display()))),
    }
}

fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn only_files_count_as_memory() {
        let world = tempfile::tempdir().unwrap();
        let (dir, secret) = (world.path().join("memory"), world.path().join("secret"));
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("pages.img"), "pages").unwrap();
        fs::write(&secret, "of the host").unwrap();
        assert_eq!(files_in(&dir).unwrap(), [dir.join("pages.img")]);

        let planted = dir.join("x.img");
        symlink(&secret, &planted).unwrap();
        assert!(files_in(&dir).is_err() && bytes_in(&dir).is_err() && open_file(&planted).is_err());
        fs::remove_file(&planted).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, &planted, Mode::RUSR).unwrap();
        assert!(files_in(&dir).is_err() && open_file(&planted).is_err(), "a FIFO must be rejected without blocking");
        fs::remove_file(&planted).unwrap();
        fs::create_dir(&planted).unwrap();
        assert!(files_in(&dir).is_err() && open_file(&planted).is_err());
    }

    #[test]
    fn what_the_daemon_kept_is_put_where_no_link_leads() {
        let world = tempfile::tempdir().unwrap();
        let [disk, outside, kept] = ["disk", "outside", "kept"].map(|name| world.path().join(name));
        for dir in [&disk, &outside, &kept] {
            fs::create_dir(dir).unwrap();
        }
        fs::write(kept.join("sessions"), "two").unwrap();
        fs::set_permissions(&kept, fs::Permissions::from_mode(0o700)).unwrap();

        copy(&kept, &path_of(&make_folder(&disk, DAEMONS_PLACE).unwrap())).unwrap();
        let place = disk.join(DAEMONS_PLACE);
        assert_eq!(fs::read(place.join("sessions")).unwrap(), b"two");
        assert_eq!(fs::metadata(&place).unwrap().permissions().mode() & 0o777, 0o700);

        for link in [place, disk.join("run")] {
            fs::remove_dir_all(&link).unwrap();
            symlink(&outside, &link).unwrap();
            assert!(make_folder(&disk, DAEMONS_PLACE).is_err());
            assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
            fs::remove_file(&link).unwrap();
            fs::create_dir(&link).unwrap();
        }
    }
}
