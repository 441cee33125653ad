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

mod tree_copy;
pub(crate) mod volume_locks;

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::access::DAEMON_PORT;
use futures_util::stream::{FuturesUnordered, StreamExt};
use rustix::fs::{Mode, OFlags, ResolveFlags, fchmod, mkdirat, openat2, syncfs};
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::admission;
use super::context::HostContext;
use super::daemon_binary;
use super::gvisor::control::{fail_after, image_path, poll_interval, run_runsc, user_namespace};
use super::gvisor::release::is_digest;
use super::isolation::cgroup::Limits;
use super::sandbox::kernel::Kernel;
use super::sandbox::live::Live;
use super::sandbox::node_files::{NodeFiles, open_saved_daemon};
use super::sandbox::record::BinaryVersions;
use super::sandbox::{Sandbox, etc_files};
use super::storage::disk::fs_dir;
use super::storage::layer_stream::stream;
use super::storage::layers::LayerStore;
use super::storage::layers::diff::write_layer;
use super::storage::layers::overlay::OverlayDirs;
use super::storage::mounts::idmapped;
use crate::image::{Digest, Image, Layer};
use crate::runtime::{LayerTar, RuntimeError, host};

/// Timeout for commands that normally complete immediately.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// If saving takes longer, the sandbox is frozen instead.
const SAVE_TIMEOUT: Duration = Duration::from_secs(120);
const RESTORE_TIMEOUT: Duration = Duration::from_secs(120);
/// The restores of a batch of forks compete for the CPU with their probes.
const PROBE_INTERVALS: RangeInclusive<Duration> = Duration::from_millis(5)..=Duration::from_millis(250);
/// A SYN is lost if it arrives while gVisor takes over the devices, and TCP would retransmit it only after a
/// second. Probes therefore overlap, and each may take as long as the restore has taken so far.
const PROBE_TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(25)..=COMMAND_TIMEOUT;
/// How long an imported memory image stays unpacked, so that the other forks of a batch can use it.
const DISCARD_DELAY: Duration = Duration::from_secs(5);
/// gVisor still reads the pages when a resume returns. The last close frees them, which would delay the first request.
const PAGES_CLOSE_DELAY: Duration = Duration::from_secs(1);
/// Extra memory that lets gVisor save a sandbox that is at its limit.
const HEADROOM_BYTES: u64 = 256 << 20;
/// The file in which gVisor saves the guest's pages.
const PAGES_FILE: &str = "pages.img";
/// Metadata stored next to gVisor's files in an exported memory image.
const VERSIONS_FILE: &str = "programs.json";
const VERSIONS_BYTES_MAX: u64 = 64 << 10;
const UNKNOWN_BUILD: &str = "it was started by an earlier release of Atoll, on an unknown gVisor build";
const EXPORTED_STATE_DIR: &str = "daemon";
/// Name prefix of the temporary directories that hold memory images for forks.
const COPY_PREFIX: &str = "memory-copy-";
/// The daemon's session state.
const DAEMON_STATE_DIR: &str = "run/atoll-daemon";
/// Root in the sandbox may have replaced directories on its disk with symlinks.
const RESOLVE_FLAGS: ResolveFlags =
    ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_MAGICLINKS);
const DIR_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

pub(crate) fn dir(sandbox: &Path) -> PathBuf {
    sandbox.join("memory")
}

/// Fails if gVisor could save the running sandbox's network, but not restore it. gVisor restores only the
/// sockets of the initial network namespace, and its own stack then waits forever for those of the others.
pub(crate) async fn check_network(context: &HostContext, sandbox: &Sandbox, live: &Live) -> io::Result<()> {
    // The save itself rejects Docker, with a more specific reason.
    let applies = live.run.own_network_stack && !sandbox.record().spec.docker;
    if applies && context.namespaces.has_nested_listeners(&live.handles).await {
        return Err(io::Error::other(
            "gVisor cannot restore a program that listens in a network namespace of its own, such as bwrap creates",
        ));
    }
    Ok(())
}

/// Saves a running sandbox's memory to disk, after which gVisor may be killed. On failure, the guest may
/// remain paused; see [`resume_guest`]. Blocks on disk I/O. `check_locks` runs once the guest is paused.
pub(crate) fn write(
    context: &HostContext,
    sandbox: &Sandbox,
    live: &Live,
    check_locks: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let dir = dir(&sandbox.dir);
    let written = write_to(&dir, context, sandbox, live, check_locks).and_then(|()| {
        if fs::symlink_metadata(dir.join(VERSIONS_FILE)).is_ok() {
            return Err(io::Error::other("gVisor has written a file that only the runner may write"));
        }
        for file in files_in(&dir)? {
            open_file(&file)?.sync_all()?;
        }
        File::open(&dir)?.sync_all()?;
        // The disk must be consistent with the saved memory, even after a host crash.
        syncfs(File::open(fs_dir(&sandbox.dir))?)?;
        sandbox.update_record(|record| record.is_suspended = true)
    });
    if written.is_err() {
        let _ = live.cgroup.limit(&live.run.kernel.cgroup_limits(context.limits(&sandbox.record().spec)));
        let _ = remove(&dir);
    }
    written
}

/// Pauses the guest and saves its memory to `dir`, which is emptied first. Leaves the cgroup's memory limit
/// raised.
fn write_to(
    dir: &Path,
    context: &HostContext,
    sandbox: &Sandbox,
    live: &Live,
    check_locks: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let record = sandbox.record();
    let gvisor = context.kernels.gvisor().filter(|_| live.run.kernel == Kernel::Gvisor);
    let gvisor = gvisor.ok_or_else(|| io::Error::other("it does not run on gVisor"))?;
    if record.spec.docker {
        return Err(io::Error::other("gVisor cannot save the networks of Docker"));
    }
    let versions = record.programs.as_ref().ok_or_else(|| io::Error::other(UNKNOWN_BUILD))?;
    if let Some(reason) = gvisor.restore_blocker(&versions.gvisor)? {
        return Err(io::Error::other(reason));
    }
    admission::ensure_disk_for(&context.config.state_dir, live.cgroup.memory_and_swap_bytes()?)?;
    remove(dir)?;
    fs::DirBuilder::new().mode(0o700).create(dir)?;
    let userns = user_namespace(live)?;
    let image = idmapped(dir, 0, userns.as_fd())?;
    let limits = live.run.kernel.cgroup_limits(context.limits(&record.spec));
    let raised_limit = limits.memory_bytes + HEADROOM_BYTES;
    live.cgroup.limit(&Limits { memory_bytes: raised_limit, ..limits })?;
    sandbox.update_record(|record| record.set_guest_paused(true))?;
    live.set_guest_paused(true);
    run_runsc(live, &["pause"], None, fail_after(COMMAND_TIMEOUT))?;
    check_locks()?;
    let mut check_timeout = fail_after(SAVE_TIMEOUT);
    let check_continue = || {
        if live.stop_requested.is_cancelled() {
            return Err(io::Error::other("it is being stopped"));
        }
        // Only a compromised gVisor would write more than its memory limit.
        if bytes_in(dir)? > raised_limit + HEADROOM_BYTES {
            live.kill()?;
            return Err(io::Error::other(
                "it was terminated, because its saved state exceeded its memory limit",
            ));
        }
        check_timeout()
    };
    // `--leave-running` lets the sandbox survive a later failure.
    run_runsc(live, &["checkpoint", "--leave-running", &image_path(&image)], Some(&image), check_continue)
}

/// Captures a running sandbox's memory in the format of [`read`]. The temporary files are deleted when the
/// stream is dropped.
///
/// The guest stays paused until [`resume_guest`], even on failure, because only the caller knows whether it
/// may resume.
pub(crate) fn capture(
    context: &HostContext,
    sandbox: &Sandbox,
    live: &Live,
    volumes: &[Arc<Sandbox>],
) -> io::Result<LayerTar> {
    let record = sandbox.record();
    let versions = ensure_can_fork(record.programs)?;
    let copy = DirGuard(sandbox.dir.join(format!("{COPY_PREFIX}{:016x}", rand::random::<u64>())));
    let written =
        write_to(&copy.0, context, sandbox, live, || volume_locks::ensure_none(sandbox, live, volumes));
    let _ = live.cgroup.limit(&live.run.kernel.cgroup_limits(context.limits(&record.spec)));
    written?;
    files_in(&copy.0)?;
    add_metadata(sandbox, &copy.0, &versions)?;
    stream(move |out| write_layer(&OverlayDirs::plain(&copy.0), out))
}

/// Deletes a directory on drop.
struct DirGuard(PathBuf);

impl Drop for DirGuard {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.0) {
            tracing::error!(dir = %self.0.display(), %error, "cannot remove a memory image; will retry when the runner restarts");
        }
    }
}

/// Removes temporary memory images left by a previous runner.
pub(crate) fn remove_stale_copies(sandbox: &Path) -> io::Result<()> {
    for entry in fs::read_dir(sandbox)? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(COPY_PREFIX.as_bytes()) {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

fn ensure_can_fork(versions: Option<BinaryVersions>) -> io::Result<BinaryVersions> {
    let versions = versions.filter(|versions| versions.can_fork);
    versions.ok_or_else(|| {
        io::Error::other("it was started by an earlier release of Atoll: stop it and start it again once")
    })
}

/// Returns why a suspended sandbox's memory can never be restored, or `None` if it can be. An error leaves
/// the memory intact, so that the caller can retry.
pub(crate) fn restore_blocker(
    context: &HostContext,
    sandbox: &Sandbox,
) -> Result<Option<String>, RuntimeError> {
    let gvisor = context.kernels.gvisor();
    let gvisor = gvisor.ok_or_else(|| RuntimeError::Host("this node has no gVisor any more".into()))?;
    let Some(versions) = sandbox.record().programs else { return Ok(Some(UNKNOWN_BUILD.to_owned())) };
    gvisor.restore_blocker(&versions.gvisor).map_err(host("prepare gVisor's binaries"))
}

/// Returns the descriptors that a restore passes in place of a new daemon's configuration and hello pipe.
pub(crate) fn files(sandbox: &Path, user_namespace: BorrowedFd<'_>) -> Result<NodeFiles, RuntimeError> {
    let read_only = u64::from(MountAttrFlags::MOUNT_ATTR_RDONLY.bits());
    let config =
        idmapped(&dir(sandbox), read_only, user_namespace).map_err(host("open a sandbox's memory"))?;
    let hello = File::open("/dev/null").map_err(host("open /dev/null"))?.into();
    Ok(NodeFiles { config, hello })
}

/// Resumes a guest that was paused for a save but not suspended. The cgroup must be thawed first.
pub(crate) fn resume_guest(sandbox: &Sandbox, live: &Live) -> io::Result<()> {
    if !live.is_guest_paused() {
        return Ok(());
    }
    match run_runsc(live, &["resume"], None, fail_after(COMMAND_TIMEOUT)) {
        // The earlier pause command failed, so there is nothing to resume.
        Err(error) if error.to_string().contains("in state running") => {}
        result => result?,
    }
    live.set_guest_paused(false);
    sandbox.update_record(|record| record.set_guest_paused(false))
}

/// Streams a suspended sandbox's memory for a fork.
pub(crate) fn read_for_fork(context: &HostContext, sandbox: &Sandbox) -> io::Result<Option<LayerTar>> {
    ensure_can_fork(sandbox.record().programs)?;
    if volume_locks::are_saved(sandbox) {
        return Err(io::Error::other("a process holds a file lock on a volume"));
    }
    read(context, sandbox)
}

/// Streams a suspended sandbox's memory image, along with its binary versions and the daemon state that disk
/// layers exclude.
pub(crate) fn read(context: &HostContext, sandbox: &Sandbox) -> io::Result<Option<LayerTar>> {
    let record = sandbox.record();
    let Some(versions) = record.programs.filter(|_| record.is_suspended) else { return Ok(None) };
    if sandbox.live().is_some() {
        return Err(io::Error::other("the process that saved it has not exited yet"));
    }
    let dir = dir(&sandbox.dir);
    let versions_path = dir.join(VERSIONS_FILE);
    // An earlier call has added the metadata if it has written the last file. Its stream may still be reading them.
    if fs::read(&versions_path).ok() != Some(serde_json::to_vec(&versions)?) {
        let _hold = sandbox.mount_disk(&context.disks)?;
        remove(&dir.join(EXPORTED_STATE_DIR))?;
        match fs::remove_file(&versions_path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        files_in(&dir)?;
        add_metadata(sandbox, &dir, &versions)?;
    }
    stream(move |out| write_layer(&OverlayDirs::plain(&dir), out)).map(Some)
}

/// Adds the daemon's state, the mounted files of `/etc` and the binary versions to a memory image.
fn add_metadata(sandbox: &Sandbox, dir: &Path, versions: &BinaryVersions) -> io::Result<()> {
    let upper = File::open(fs_dir(&sandbox.dir).join("upper"))?;
    if let Ok(daemon_state) = openat2(&upper, DAEMON_STATE_DIR, DIR_FLAGS, Mode::empty(), RESOLVE_FLAGS) {
        tree_copy::copy(daemon_state, create_dir_beneath(dir, EXPORTED_STATE_DIR)?)?;
    }
    etc_files::copy(&fs_dir(&sandbox.dir).join("etc"), dir)?;
    File::create_new(dir.join(VERSIONS_FILE))?.write_all(&serde_json::to_vec(versions)?)
}

/// Imports a memory image that [`read`] produced on another node. The sandbox must never have been started
/// here.
pub(crate) fn import(context: &HostContext, sandbox: &Sandbox, memory: &Image) -> Result<(), RuntimeError> {
    let [layer] = &memory.layers[..] else {
        return Err(RuntimeError::MemoryLost("there is something else in its place".into()));
    };
    let result = match sandbox.record().is_suspended {
        true => Ok(()),
        false => import_layer(context, sandbox, layer),
    };
    // The layer is as large as the memory, so discard it unless the import will be retried.
    if !matches!(result, Err(RuntimeError::Host(_))) {
        tokio::spawn(discard_when_idle(context.layers.clone(), layer.diff_id));
    }
    result
}

/// Each import starts this task, and the task of the last import removes the layer.
async fn discard_when_idle(layers: LayerStore, diff_id: Digest) {
    tokio::time::sleep(DISCARD_DELAY).await;
    if let Err(error) = crate::blocking(move || Ok(layers.discard(&diff_id, DISCARD_DELAY)?)).await {
        tracing::warn!(%error, "cannot remove a memory image; garbage collection will remove it");
    }
}

fn import_layer(context: &HostContext, sandbox: &Sandbox, layer: &Layer) -> Result<(), RuntimeError> {
    if sandbox.live().is_some() || sandbox.last_exit().is_some() {
        return Err(RuntimeError::MemoryLost("the sandbox has run here already".into()));
    }
    let host_error = || host("import a sandbox's memory");
    // An earlier import of the same layer may be about to discard it.
    let _guard =
        context.layers.hold(&layer.diff_id).map_err(|error| host_error()(io::Error::other(error)))?;
    let unpacked = context.layers.path(&layer.diff_id);
    let unpacked = unpacked.ok_or_else(|| host_error()(io::Error::other("it is not unpacked here")))?;
    if context.kernels.select(&sandbox.record().spec)? != Kernel::Gvisor {
        return Err(RuntimeError::MemoryLost("the sandbox does not run on gVisor".into()));
    }
    let versions = compatible_versions(context, &unpacked)
        .map_err(|error| RuntimeError::MemoryLost(error.to_string()))?;
    if sandbox.record().spec.docker {
        return Err(RuntimeError::MemoryLost("it was saved without the privileges that Docker needs".into()));
    }
    let offered = open_saved_daemon(&sandbox.record().mount_dir).ok();
    let has_daemon = daemon_binary::ensure_installed(&context.config.state_dir, &versions.daemon, offered);
    if !has_daemon.map_err(host_error())? {
        let reason = "this node has never run the release of Atoll that started the processes";
        return Err(RuntimeError::MemoryLost(reason.into()));
    }
    install(context, sandbox, &unpacked, versions).map_err(host_error())
}

/// Returns the binary versions that an unpacked memory image requires. Fails if this node lacks its gVisor.
fn compatible_versions(context: &HostContext, layer: &Path) -> io::Result<BinaryVersions> {
    let mut json = Vec::new();
    open_file(&layer.join(VERSIONS_FILE))?.take(VERSIONS_BYTES_MAX).read_to_end(&mut json)?;
    let versions: BinaryVersions = serde_json::from_slice(&json)?;
    let gvisor = context.kernels.gvisor().ok_or_else(|| io::Error::other("this node has no gVisor"))?;
    if let Some(reason) = gvisor.restore_blocker(&versions.gvisor)? {
        return Err(io::Error::other(reason));
    }
    if !is_digest(&versions.daemon) {
        return Err(io::Error::other("it names no valid daemon"));
    }
    Ok(versions)
}

fn install(
    context: &HostContext,
    sandbox: &Sandbox,
    layer: &Path,
    versions: BinaryVersions,
) -> io::Result<()> {
    share_images(layer, &dir(&sandbox.dir), &context.config.state_dir)?;
    let _hold = sandbox.mount_disk(&context.disks)?;
    etc_files::copy(layer, &fs_dir(&sandbox.dir).join("etc"))?;
    let files = layer.join(EXPORTED_STATE_DIR);
    if fs::symlink_metadata(&files).is_ok_and(|metadata| metadata.is_dir()) {
        let state_dir = create_dir_beneath(&fs_dir(&sandbox.dir).join("upper"), DAEMON_STATE_DIR)?;
        tree_copy::copy(File::open(&files)?.into(), state_dir)?;
    }
    // After a power cut, the processes must not resume without these files.
    syncfs(File::open(fs_dir(&sandbox.dir))?)?;
    sandbox.update_record(|record| {
        record.programs = Some(versions);
        record.is_suspended = true;
    })
}

/// Replaces `dir` with hard links to gVisor's files in `layer`, so that the forks of a batch share their disk space and
/// page cache. The files never change: a restore mounts them read-only, and a save creates new ones.
fn share_images(layer: &Path, dir: &Path, state_dir: &Path) -> io::Result<()> {
    remove(dir)?;
    fs::DirBuilder::new().mode(0o700).create(dir)?;
    for entry in fs::read_dir(layer)? {
        let entry = entry?;
        let (source, target) = (entry.path(), dir.join(entry.file_name()));
        if source.extension().is_none_or(|kind| kind != "img" && kind != volume_locks::EXTENSION) {
            continue;
        }
        let mut image = open_file(&source)?;
        // The layers may be on another file system.
        if fs::hard_link(&source, &target).is_err() {
            admission::ensure_disk_for(state_dir, image.metadata()?.len())?;
            io::copy(&mut image, &mut File::create_new(target)?)?;
        }
    }
    Ok(())
}

/// Creates a directory and its parents on a sandbox's disk or in a memory image, without following symlinks.
fn create_dir_beneath(disk: &Path, path: &str) -> io::Result<OwnedFd> {
    let mut current = OwnedFd::from(File::open(disk)?);
    for name in path.split('/') {
        let mode = Mode::from_raw_mode(0o755);
        match mkdirat(&current, name, mode) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        current = openat2(&current, name, DIR_FLAGS, Mode::empty(), RESOLVE_FLAGS)?;
        // The mode given to `mkdirat` is subject to the umask.
        fchmod(&current, mode)?;
    }
    Ok(current)
}

/// Discards a suspended sandbox's saved memory.
pub(crate) fn discard(sandbox: &Sandbox) -> io::Result<()> {
    if sandbox.record().is_suspended {
        sandbox.update_record(|record| record.is_suspended = false)?;
        let pages = open_file(&dir(&sandbox.dir).join(PAGES_FILE));
        remove(&dir(&sandbox.dir))?;
        let _ = std::thread::Builder::new().spawn(move || {
            std::thread::sleep(PAGES_CLOSE_DELAY);
            drop(pages);
        });
    }
    Ok(())
}

/// Waits for a restored sandbox's daemon to respond. Returns `false` on exit, timeout or cancellation.
pub(crate) async fn wait_for_restore(context: &HostContext, live: &Arc<Live>) -> bool {
    let ready = async {
        let (start, mut probes) = (Instant::now(), FuturesUnordered::new());
        let mut next_probe = tokio::time::Instant::now();
        loop {
            tokio::select! {
                Some(probed) = probes.next() => if probed == Ok(true) { break },
                () = tokio::time::sleep_until(next_probe) => {
                    let waited = start.elapsed();
                    let timeout = waited.clamp(*PROBE_TIMEOUTS.start(), *PROBE_TIMEOUTS.end());
                    probes.push(tokio::time::timeout(timeout, probe_daemon(context, live)));
                    next_probe = tokio::time::Instant::now() + poll_interval(waited, PROBE_INTERVALS);
                }
            }
        }
    };
    tokio::select! {
        biased;
        _ = live.wait_for_exit(RESTORE_TIMEOUT) => false,
        () = live.stop_requested.cancelled() => false,
        () = ready => true,
    }
}

/// Probes the daemon, which closes a connection that sends no data. Connecting is not enough, because gVisor
/// may listen before the guest resumes.
async fn probe_daemon(context: &HostContext, live: &Arc<Live>) -> bool {
    let Ok(mut stream) = live.connect(&context.namespaces, DAEMON_PORT).await else { return false };
    stream.shutdown().await.is_ok() && matches!(stream.read(&mut [0]).await, Ok(0))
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
    fn non_regular_files_are_rejected() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, secret) = (temp.path().join("memory"), temp.path().join("secret"));
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("pages.img"), "pages").unwrap();
        fs::write(&secret, "of the host").unwrap();
        assert_eq!(files_in(&dir).unwrap(), [dir.join("pages.img")]);

        let planted = dir.join("x.img");
        symlink(&secret, &planted).unwrap();
        assert!(files_in(&dir).is_err() && bytes_in(&dir).is_err() && open_file(&planted).is_err());
        fs::remove_file(&planted).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, &planted, Mode::RUSR).unwrap();
        assert!(
            files_in(&dir).is_err() && open_file(&planted).is_err(),
            "a FIFO must be rejected without blocking"
        );
        fs::remove_file(&planted).unwrap();
        fs::create_dir(&planted).unwrap();
        assert!(files_in(&dir).is_err() && open_file(&planted).is_err());
    }

    #[test]
    fn forks_share_one_image_that_outlives_its_layer() {
        let temp = tempfile::tempdir().unwrap();
        let [layer, first, second] = ["layer", "first", "second"].map(|name| temp.path().join(name));
        fs::create_dir(&layer).unwrap();
        fs::write(layer.join("pages.img"), "pages").unwrap();
        fs::write(layer.join("secret"), "of the parent").unwrap();

        for fork in [&first, &second] {
            share_images(&layer, fork, temp.path()).unwrap();
        }
        remove(&layer).unwrap();

        assert_eq!(files_in(&first).unwrap(), [first.join("pages.img")]);
        assert_eq!(fs::metadata(second.join("pages.img")).unwrap().nlink(), 2);
    }

    #[test]
    fn daemon_state_import_does_not_follow_symlinks() {
        let temp = tempfile::tempdir().unwrap();
        let [disk, outside, state] = ["disk", "outside", "kept"].map(|name| temp.path().join(name));
        for dir in [&disk, &outside, &state] {
            fs::create_dir(dir).unwrap();
        }
        fs::write(state.join("sessions"), "two").unwrap();
        fs::set_permissions(&state, fs::Permissions::from_mode(0o700)).unwrap();

        let target = create_dir_beneath(&disk, DAEMON_STATE_DIR).unwrap();
        tree_copy::copy(File::open(&state).unwrap().into(), target).unwrap();
        let path = disk.join(DAEMON_STATE_DIR);
        assert_eq!(fs::read(path.join("sessions")).unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);

        for link in [path, disk.join("run")] {
            fs::remove_dir_all(&link).unwrap();
            symlink(&outside, &link).unwrap();
            assert!(create_dir_beneath(&disk, DAEMON_STATE_DIR).is_err());
            assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
            fs::remove_file(&link).unwrap();
            fs::create_dir(&link).unwrap();
        }
    }
}
