//! Mounts S3-compatible buckets in sandboxes. One [`client`] process per bucket serves all of this runtime's
//! sandboxes.
//!
//! ```text
//! <state>/buckets/<id>/control        the client's socket for mount requests
//!                      lock           held while the client runs
//!                      why            the most recent error
//!                      disk.img fs/   the cache disk, sized so that all caches fit on the host's disk
//! ```
//!
//! Credentials are kept only in memory and are passed to the client at startup.

mod client;
mod http_proxy;
mod last_error;
mod mount;
mod providers;
mod proxy;
mod relay;
mod rootfs;
mod write_cache;

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use atoll_api::buckets::{BucketAccess, BucketMount};
use atoll_api::ids::SandboxId;
use ipnet::IpNet;
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, Mode, OFlags, flock, open};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};

use self::client::{ControlRequest, Ready, Setup};
use self::http_proxy::HttpProxy;
use self::mount::{Failure, MountRequest, Mounted};
use self::providers::Provider;
use self::write_cache::{Backlog, has_pending_uploads};
use super::admission;
use super::channel;
use super::isolation::IDS_PER_SANDBOX;
use super::private_dir::ensure_private_dir;
use super::storage::disk::{Disks, fs_dir};
use crate::capabilities::PendingUploads;
use crate::keyed_mutex::KeyedMutex;
use crate::runtime::{Finding, RuntimeError, host};

const DEVICE: &str = "/dev/fuse";
const CONTROL: &str = "control";
const LOCK: &str = "lock";
const LAST_ERROR_FILE: &str = "why";
/// Also the maximum size of a written file, because writes stay in the cache until they are uploaded.
const CACHE_GIB_MAX: u32 = 10;
/// A new cache gets the free space divided by this number, which leaves space for later caches.
const CACHE_SHARE_DIVISOR: u64 = 4;
/// Start of the 65536 host UIDs reserved for bucket clients. No account uses them, and sandbox UIDs start at
/// `1 << 28` or higher.
const FIRST_UID: u32 = 1 << 27;
const READY_TIMEOUT: Duration = Duration::from_secs(20);
/// Includes the service's first response. Shorter than the sandbox create timeout.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(20);
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to keep cached files that could not be uploaded.
const PENDING_UPLOAD_TTL: Duration = Duration::from_secs(7 * 24 * 60 * 60);
const INSTALL_HINT: &str = "it takes /dev/fuse and rclone (`apt install rclone`)";

/// Finds `rclone`, which we use because it is well maintained, widely packaged and supports random writes.
fn rclone() -> Option<PathBuf> {
    ["/usr/local/bin/rclone", "/usr/bin/rclone"].map(PathBuf::from).into_iter().find(|path| path.is_file())
}

/// Returns whether the host has `rclone` and `/dev/fuse`.
pub fn is_client_installed() -> bool {
    rclone().is_some() && Path::new(DEVICE).exists()
}

/// Entry point of the [`super::EmbeddedConfig::bucket_client`] command. The first argument selects the role.
/// The calling process must be single-threaded.
pub fn run(args: &[String]) -> io::Result<()> {
    match args.split_first().map(|(role, rest)| (role.as_str(), rest)) {
        Some(("serve", _)) => client::run(),
        Some(("mount", _)) => mount::run(),
        Some(("fusermount", args)) => client::run_fusermount(args),
        _ => Err(io::Error::other("this command is internal to the runner")),
    }
}

pub(crate) struct Buckets {
    state_dir: PathBuf,
    dir: PathBuf,
    program: Vec<OsString>,
    allow: Vec<IpNet>,
    disks: Arc<Disks>,
    access: Mutex<HashMap<SandboxId, BucketAccess>>,
    /// Serializes the allocation of cache space.
    allocation_lock: Mutex<()>,
    client_locks: KeyedMutex<SandboxId>,
}

impl Buckets {
    pub(super) fn open(
        state_dir: &Path,
        program: Vec<OsString>,
        allow: Vec<IpNet>,
        disks: Arc<Disks>,
    ) -> io::Result<Buckets> {
        let (state_dir, dir) = (state_dir.to_owned(), state_dir.join("buckets"));
        ensure_private_dir(&dir)?;
        let (access, allocation_lock, client_locks) = Default::default();
        Ok(Buckets { state_dir, dir, program, allow, disks, access, allocation_lock, client_locks })
    }

    /// Stores the credentials for later mounts.
    pub(super) fn update_credentials(&self, mounts: &[BucketMount]) {
        let mut known = self.access.lock();
        for BucketMount { mount, access } in mounts {
            match access {
                Some(access) => known.insert(mount.volume, access.clone()),
                None => known.remove(&mount.volume),
            };
        }
    }

    /// Creates a detached mount in a sandbox's user namespace, with files owned by `owner`. Blocks until the
    /// service responds.
    pub(super) fn mount(
        &self,
        bucket: &BucketMount,
        owner: u32,
        user_namespace: BorrowedFd<'_>,
    ) -> Result<OwnedFd, RuntimeError> {
        let (bucket_id, name) = (bucket.mount.volume, &bucket.mount.name);
        let access = self.access.lock().get(&bucket_id).cloned().ok_or_else(|| {
            RuntimeError::Host(format!("the volume {name} was deleted, or this node has not heard of it yet"))
        })?;
        let client =
            self.client(bucket_id, &access).map_err(host(&format!("mount the bucket of volume {name}")))?;
        let request = MountRequest {
            sub_path: bucket.mount.sub_path.clone(),
            read_only: bucket.mount.read_only || access.read_only,
            owner: if owner < IDS_PER_SANDBOX { owner } else { 0 },
        };
        let mounted =
            self.run_helper::<Mounted>("mount", &request, &[user_namespace, client.as_fd()], MOUNT_TIMEOUT);
        let last_error = || self.last_error(bucket_id);
        match mounted {
            Ok((Mounted { outcome: Ok(()) }, Some(mount))) => Ok(mount),
            Ok((Mounted { outcome: Err(Failure::NotADirectory) }, _)) => Err(RuntimeError::Spec(format!(
                "{} is not a directory of the volume {name}",
                request.sub_path
            ))),
            Ok((Mounted { outcome: Err(Failure::Unreadable(error)) }, _)) => Err(RuntimeError::Host(
                format!("the bucket of volume {name} cannot be read ({error}): {}", last_error()),
            )),
            Ok((Mounted { outcome: Err(Failure::Host(error)) }, _)) => {
                Err(RuntimeError::Host(format!("cannot mount the bucket of volume {name}: {error}")))
            }
            Ok((Mounted { outcome: Ok(()) }, None)) | Err(_) => Err(RuntimeError::Host(format!(
                "the bucket of volume {name} does not respond: {}",
                last_error()
            ))),
        }
    }

    /// Returns the client's last error. Polls briefly, because the client may record it just after the mount
    /// fails.
    fn last_error(&self, bucket_id: SandboxId) -> String {
        let path = self.bucket_dir(bucket_id).join(LAST_ERROR_FILE);
        for _ in 0..20 {
            match fs::read_to_string(&path) {
                Ok(last_error) if !last_error.is_empty() => return last_error,
                _ => std::thread::sleep(Duration::from_millis(50)),
            }
        }
        "see its service's log".to_owned()
    }

    /// Connects to the bucket's client, starting it if necessary.
    fn client(&self, bucket_id: SandboxId, access: &BucketAccess) -> io::Result<OwnedFd> {
        let _guard = self.client_locks.lock(bucket_id);
        let dir = self.bucket_dir(bucket_id);
        if let Ok(client) = connect_control(&dir) {
            return Ok(client);
        }
        let rclone = rclone().filter(|_| Path::new(DEVICE).exists());
        let rclone = rclone
            .ok_or_else(|| io::Error::other(format!("this node cannot mount buckets: {INSTALL_HINT}")))?;
        Provider::for_host(&access.endpoint.host).check_rclone(&rclone)?;
        if fs_dir(&dir).join("upper").exists() || dir.join("disk.img").exists() {
            self.disks.mount(&dir)?;
        } else {
            let _allocation_guard = self.allocation_lock.lock();
            let gib = self.next_cache_gib().or_else(|_| {
                self.sweep()?;
                self.next_cache_gib()
            });
            self.disks.create(&dir, gib?)?;
        }
        let (id, cache) = (client_uid(bucket_id), fs_dir(&dir).join("upper"));
        chown(&cache, Some(id), Some(id))?;
        let program = self.program.iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
        let setup = Setup {
            access: access.clone(),
            allow: self.allow.iter().map(IpNet::to_string).collect(),
            http_proxy: HttpProxy::from_env(&access.endpoint),
            rclone,
            id,
            state_dir: self.state_dir.clone(),
            dir: dir.clone(),
            cache,
            program,
        };
        let (Ready { outcome }, _) = self.run_helper("serve", &setup, &[], READY_TIMEOUT)?;
        outcome.map_err(io::Error::other)?;
        connect_control(&dir)
    }

    /// Spawns a helper process, sends it `request` and returns its response.
    fn run_helper<T: serde::de::DeserializeOwned>(
        &self,
        role: &str,
        request: &impl serde::Serialize,
        fds: &[BorrowedFd<'_>],
        timeout: Duration,
    ) -> io::Result<(T, Option<OwnedFd>)> {
        let (program, args) = self.program.split_first().ok_or(io::ErrorKind::NotFound)?;
        let (socket, child_socket) = channel::pair()?;
        channel::set_receive_timeout(&socket, timeout)?;
        let mut process = Command::new(program)
            .args(args)
            .arg(role)
            .stdin(Stdio::from(child_socket))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .env_clear()
            .spawn()?;
        let response = channel::send(&socket, request, fds).and_then(|()| channel::receive::<T>(&socket));
        if !matches!(response, Ok(Some(_))) {
            let _ = process.kill();
        }
        // Reap in the background: the process may run for days or be briefly stuck in the kernel.
        std::thread::Builder::new().name("bucket".into()).spawn(move || process.wait())?;
        let (response, mut fds) = response?.ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok((response, fds.pop()))
    }

    /// Returns the files that wait for their upload, including those that an exited client has left behind.
    pub(super) fn backlog(&self, bucket_id: SandboxId) -> io::Result<Backlog> {
        let _guard = self.client_locks.lock(bucket_id);
        let dir = self.bucket_dir(bucket_id);
        if !dir.exists() {
            return Ok(Backlog::default());
        }
        self.disks.mount(&dir)?;
        Ok(Backlog::scan(&fs_dir(&dir).join("upper")))
    }

    /// Returns `None` if the backlog is empty.
    pub(super) fn describe(
        &self,
        bucket_id: SandboxId,
        backlog: &Backlog,
    ) -> io::Result<Option<PendingUploads>> {
        if backlog.is_empty() {
            return Ok(None);
        }
        let dir = self.bucket_dir(bucket_id);
        Ok(Some(PendingUploads {
            volume: bucket_id,
            files: backlog.len(),
            is_retrying: !has_exited(&dir)?,
            last_error: fs::read_to_string(dir.join(LAST_ERROR_FILE)).ok().filter(|text| !text.is_empty()),
        }))
    }

    /// Returns the directories of the write caches' disks.
    pub(crate) fn cache_dirs(&self) -> io::Result<Vec<PathBuf>> {
        Ok(self.bucket_ids()?.into_iter().map(|bucket_id| self.bucket_dir(bucket_id)).collect())
    }

    /// Returns the size for a new cache, allowing for the growth of existing caches. Fails if there is no
    /// space.
    fn next_cache_gib(&self) -> io::Result<u32> {
        let growth = |bucket_id| {
            let image = fs::metadata(self.bucket_dir(bucket_id).join("disk.img")).ok()?;
            Some(image.len().saturating_sub(image.blocks() * 512))
        };
        let reserved: u64 = self.bucket_ids()?.into_iter().filter_map(growth).sum();
        let free_bytes = admission::usable_disk_bytes(&self.state_dir)?.saturating_sub(reserved);
        share_gib(free_bytes)
            .ok_or_else(|| io::Error::other("the node has no disk space for the bucket's write cache"))
    }

    /// Removes the caches of exited clients, oldest first.
    pub(super) fn sweep(&self) -> io::Result<()> {
        let mut bucket_ids = self.bucket_ids()?;
        bucket_ids.sort_by_cached_key(|bucket_id| self.client_started_at(&self.bucket_dir(*bucket_id)));
        for bucket_id in bucket_ids {
            let Some(_guard) = self.client_locks.try_lock(bucket_id) else { continue };
            let dir = self.bucket_dir(bucket_id);
            if has_exited(&dir)? && !self.should_keep_cache(&dir) {
                self.disks.destroy(&dir)?;
            }
        }
        Ok(())
    }

    /// Stops all clients. All sandboxes must have been removed. Uploads that do not finish within a few
    /// seconds are lost.
    pub(super) fn teardown(&self) -> io::Result<()> {
        let bucket_ids = self.bucket_ids()?;
        for bucket_id in &bucket_ids {
            if let Ok(client) = connect_control(&self.bucket_dir(*bucket_id)) {
                let _ = channel::send(&client, &ControlRequest::End, &[]);
            }
        }
        let deadline = Instant::now() + EXIT_TIMEOUT;
        for bucket_id in bucket_ids {
            let dir = self.bucket_dir(bucket_id);
            while !has_exited(&dir)? {
                if Instant::now() > deadline {
                    return Err(io::Error::other(format!("the client for bucket {bucket_id} did not exit")));
                }
                std::thread::sleep(Duration::from_millis(50));
            }
            if has_pending_uploads(&fs_dir(&dir).join("upper")) {
                tracing::error!(%bucket_id, "pending uploads to the bucket were lost");
            }
            self.disks.destroy(&dir)?;
        }
        Ok(())
    }

    /// Returns whether to keep a cache so that the next client can resume its uploads. They are discarded
    /// once they expire or the space is needed.
    fn should_keep_cache(&self, dir: &Path) -> bool {
        if self.disks.mount(dir).is_err() || !has_pending_uploads(&fs_dir(dir).join("upper")) {
            return false;
        }
        let age = self
            .client_started_at(dir)
            .map(|started_at| SystemTime::now().duration_since(started_at).unwrap_or_default());
        let keep = age.is_some_and(|age| age < PENDING_UPLOAD_TTL) && self.next_cache_gib().is_ok();
        if !keep {
            tracing::error!(dir = %dir.display(), "discarding pending uploads that the bucket did not accept");
        }
        keep
    }

    /// Returns when the bucket's most recent client started.
    fn client_started_at(&self, dir: &Path) -> Option<SystemTime> {
        fs::metadata(dir.join(LOCK)).and_then(|lock| lock.modified()).ok()
    }

    pub(super) fn bucket_ids(&self) -> io::Result<Vec<SandboxId>> {
        let ids = fs::read_dir(&self.dir)?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        Ok(ids.collect())
    }

    fn bucket_dir(&self, bucket_id: SandboxId) -> PathBuf {
        self.dir.join(bucket_id.to_string())
    }

    pub(super) fn check(&self) -> Option<Finding> {
        let text = format!("no sandbox can mount a bucket: {INSTALL_HINT}");
        (!is_client_installed()).then_some(Finding::Limitation(text))
    }
}

/// Returns a new cache's share of the unallocated space.
fn share_gib(free_bytes: u64) -> Option<u32> {
    let free_gib = free_bytes >> 30;
    (free_gib > 0).then(|| (free_gib / CACHE_SHARE_DIVISOR).clamp(1, u64::from(CACHE_GIB_MAX)) as u32)
}

/// Connects to the client's control socket. Fails if the client is not running or is shutting down.
fn connect_control(dir: &Path) -> io::Result<OwnedFd> {
    // Go through a directory descriptor, because the full path may not fit in `sun_path`.
    let dir = open(dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    let path = format!("/proc/self/fd/{}/{CONTROL}", std::os::fd::AsRawFd::as_raw_fd(&dir));
    connect(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket)
}

fn has_exited(dir: &Path) -> io::Result<bool> {
    match File::open(dir.join(LOCK)) {
        Ok(lock) => Ok(flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

/// Returns the host UID of the bucket's client. Buckets almost always get distinct UIDs, which isolates their
/// clients from each other.
fn client_uid(bucket_id: SandboxId) -> u32 {
    let digits = bucket_id.to_string();
    FIRST_UID + u32::from(u16::from_str_radix(&digits[digits.len() - 4..], 16).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_caches_together_fit_on_the_disk() {
        let mut free_gib: u64 = 60;
        let mut sizes = Vec::new();
        while let Some(gib) = share_gib(free_gib << 30) {
            free_gib = free_gib.checked_sub(u64::from(gib)).unwrap();
            sizes.push(gib);
        }
        assert_eq!(sizes[..5], [10, 10, 10, 7, 5]);
        assert_eq!((sizes.last(), free_gib), (Some(&1), 0));
        assert_eq!(share_gib((1 << 30) - 1), None);
    }
}
