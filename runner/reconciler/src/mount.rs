//! The directory mounted at `/.atoll` in each sandbox, and the socket for the daemon's hello message.
//!
//! ```text
//! <data>/daemon/<sha256>                      the daemon binary, hard-linked into every mount
//! <data>/sandboxes/<id>/g<generation>/
//!     secret                                  current secret; outside the mount, kept for adoption
//!     parents-secret                          inherited secret, until a fork's daemon gets its own
//!     mount/atoll-daemon                      ┐
//!     mount/run/config.json   0600            │ mounted read-only; the config and socket exist only
//!     mount/run/hello.sock    0600            ┘ between a start and its hello
//! ```

use std::fs;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_api::daemon::{DaemonConfig, Hello, Trust};
use atoll_api::ids::Generation;
use atoll_api::runner::RunnerSpec;
use rand::RngCore;
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};

use atoll_runtime::{Digest, Incarnation, RuntimeError};

/// Maximum length of the hello line.
pub const HELLO_BYTES_MAX: usize = 4096;

const BINARY_NAME: &str = "atoll-daemon";
const SECRET_NAME: &str = "secret";
const PARENT_SECRET_NAME: &str = "parents-secret";

/// A daemon secret of 64 hex digits, generated on each start. The `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub fn generate() -> Secret {
        let mut random = [0u8; 32];
        rand::rng().fill_bytes(&mut random);
        Secret(hex::encode(random))
    }

    pub fn parse(text: &str) -> Option<Secret> {
        let ok = text.len() == 64 && text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
        ok.then(|| Secret(text.to_owned()))
    }

    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Compares in constant time for inputs of the same length.
    fn equals(&self, other: &str) -> bool {
        let (ours, theirs) = (self.0.as_bytes(), other.as_bytes());
        let differing = ours.iter().zip(theirs).fold(0, |bits, (a, b)| bits | (a ^ b));
        ours.len() == theirs.len() && std::hint::black_box(differing) == 0
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// Returns the directory with every daemon that this node has run or fetched, named by their digests.
pub fn daemons_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("daemon")
}

/// The mounts of all sandboxes on this node. Functions block briefly on disk I/O.
#[derive(Debug, Clone)]
pub struct Mounts {
    sandboxes: PathBuf,
    binary: PathBuf,
    /// See [`crate::handle::RunnerConfig`].
    roots_pem: Arc<str>,
}

impl Mounts {
    /// `data_dir` must be absolute. Writes the daemon's binary unless the same one is already there.
    pub fn open(data_dir: &Path, daemon_binary: &[u8]) -> Result<Mounts, RuntimeError> {
        if !data_dir.is_absolute() {
            return Err(RuntimeError::Host(format!(
                "the data directory {} must be an absolute path, because it is mounted into sandboxes",
                data_dir.display()
            )));
        }
        let sandboxes = data_dir.join("sandboxes");
        let binaries = daemons_dir(data_dir);
        let binary = binaries.join(Digest::of(daemon_binary).hex());
        let created = fs::create_dir_all(&sandboxes)
            .and_then(|()| remove_empty_dirs(&sandboxes))
            .and_then(|()| fs::create_dir_all(&binaries))
            .and_then(|()| write_binary_once(&binary, daemon_binary));
        created.map_err(|error| disk_error("prepare", data_dir, error))?;
        Ok(Mounts { sandboxes, binary, roots_pem: "".into() })
    }

    pub fn with_roots(self, roots_pem: Arc<str>) -> Mounts {
        Mounts { roots_pem, ..self }
    }

    /// Returns the CA certificates that the sandbox's programs must trust.
    pub fn trust_of(&self, spec: &RunnerSpec) -> Option<Trust> {
        let authority_pem = spec.egress.authority_pem()?.to_owned();
        Some(Trust { authority_pem, roots_pem: self.roots_pem.to_string() })
    }

    /// Returns the path of a daemon in [`daemons_dir`], which need not exist.
    pub fn daemon_path(&self, digest: &Digest) -> PathBuf {
        self.binary.with_file_name(digest.hex())
    }

    pub fn mount_dir(&self, incarnation: Incarnation) -> PathBuf {
        self.dir(incarnation).join("mount")
    }

    /// Creates the mount directory with the daemon binary, unless it exists.
    pub fn prepare(&self, incarnation: Incarnation) -> Result<PathBuf, RuntimeError> {
        let mount = self.mount_dir(incarnation);
        self.try_prepare(&mount).map_err(|error| disk_error("prepare", &mount, error))?;
        Ok(mount)
    }

    fn try_prepare(&self, mount: &Path) -> io::Result<()> {
        let run = mount.join("run");
        fs::create_dir_all(&run)?;
        // User processes may run the daemon's binary, which is also their helper, and see nothing else.
        fs::set_permissions(mount, fs::Permissions::from_mode(0o755))?;
        fs::set_permissions(&run, fs::Permissions::from_mode(0o700))?;
        let linked = mount.join(BINARY_NAME);
        match fs::hard_link(&self.binary, &linked) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            // The file system has no hard links, or allows no more of them for this file.
            Err(_) => fs::copy(&self.binary, &linked).map(|_| ()),
        }
    }

    /// Writes the configuration for one start, with a new secret, and listens for the daemon's hello.
    /// Must be called within a Tokio runtime.
    pub fn prepare_start(
        &self,
        incarnation: Incarnation,
        spec: &RunnerSpec,
    ) -> Result<HelloListener, RuntimeError> {
        let mount = self.prepare(incarnation)?;
        let secret = Secret::generate();
        let runs_services = !incarnation.is_build() && !spec.kind.is_volume();
        let config = DaemonConfig {
            sandbox_id: incarnation.sandbox_id.to_string(),
            secret: secret.reveal().to_owned(),
            user: spec.user.clone(),
            env: spec.env.clone(),
            entrypoint: spec.entrypoint.clone(),
            services: runs_services.then(|| spec.services.clone()),
            work_dir: None,
            trust: self.trust_of(spec),
            docker: spec.docker,
            allow_sudo: spec.allow_sudo,
        };
        let json = serde_json::to_vec(&config).expect("strings and maps of strings always serialize");
        let run = mount.join("run");
        self.remove_parent_secret(incarnation)?;
        let result = write_private(&self.dir(incarnation).join(SECRET_NAME), secret.reveal().as_bytes())
            .and_then(|()| write_private(&run.join("config.json"), &json))
            .and_then(|()| listen(&run));
        let listener = result.map_err(|error| disk_error("write", &run, error))?;
        Ok(HelloListener { sandbox_id: config.sandbox_id, secret, run, listener })
    }

    /// Reads the current secret, for adoption.
    pub fn secret(&self, incarnation: Incarnation) -> Option<Secret> {
        self.read_secret(incarnation, SECRET_NAME)
    }

    /// Stores the existing secret of a daemon that resumes on this node.
    pub fn store_secret(&self, incarnation: Incarnation, secret: &Secret) -> Result<(), RuntimeError> {
        self.write_secret(incarnation, SECRET_NAME, secret)
    }

    /// Syncs the secret, without which a daemon in saved memory is unusable after a host crash. A start does not wait
    /// for this, because a daemon that is only running ends with the host.
    pub fn sync_secret(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        let dir = self.dir(incarnation);
        [&dir.join(SECRET_NAME), &dir].into_iter().try_for_each(|path| {
            fs::File::open(path)
                .and_then(|file| file.sync_all())
                .map_err(|error| disk_error("sync", path, error))
        })
    }

    /// Generates a new secret for a fork, and stores the parent's secret until the daemon has switched to the
    /// new one.
    pub fn inherit(&self, incarnation: Incarnation, parent_secret: &Secret) -> Result<(), RuntimeError> {
        self.write_secret(incarnation, PARENT_SECRET_NAME, parent_secret)?;
        self.store_secret(incarnation, &Secret::generate())
    }

    /// Reads a fork's inherited secret. Returns `None` once the daemon has its own.
    pub fn parent_secret(&self, incarnation: Incarnation) -> Option<Secret> {
        self.read_secret(incarnation, PARENT_SECRET_NAME)
    }

    pub fn remove_parent_secret(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        let path = self.dir(incarnation).join(PARENT_SECRET_NAME);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(disk_error("remove", &path, error)),
            _ => Ok(()),
        }
    }

    fn read_secret(&self, incarnation: Incarnation, name: &str) -> Option<Secret> {
        Secret::parse(&fs::read_to_string(self.dir(incarnation).join(name)).ok()?)
    }

    fn write_secret(
        &self,
        incarnation: Incarnation,
        name: &str,
        secret: &Secret,
    ) -> Result<(), RuntimeError> {
        let path = self.dir(incarnation).join(name);
        write_private(&path, secret.reveal().as_bytes()).map_err(|error| disk_error("write", &path, error))
    }

    /// Removes an incarnation's directory, if it exists.
    pub fn remove(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        let dir = self.dir(incarnation);
        match fs::remove_dir_all(&dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(disk_error("remove", &dir, error)),
            _ => {
                // This fails harmlessly while the directory still contains another generation.
                let _ = fs::remove_dir(self.sandboxes.join(incarnation.sandbox_id.to_string()));
                Ok(())
            }
        }
    }

    /// Lists the incarnations that have a directory, ignoring other entries.
    pub fn list(&self) -> Result<Vec<Incarnation>, RuntimeError> {
        self.try_list().map_err(|error| disk_error("read", &self.sandboxes, error))
    }

    fn try_list(&self) -> io::Result<Vec<Incarnation>> {
        let mut found = Vec::new();
        for sandbox in fs::read_dir(&self.sandboxes)? {
            let sandbox = sandbox?;
            let Some(sandbox_id) = sandbox.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            for generation in fs::read_dir(sandbox.path())? {
                let name = generation?.file_name();
                let number = name.to_str().and_then(|name| name.strip_prefix('g')?.parse().ok());
                found.extend(number.map(|number| Incarnation { sandbox_id, generation: Generation(number) }));
            }
        }
        Ok(found)
    }

    fn dir(&self, incarnation: Incarnation) -> PathBuf {
        self.sandboxes.join(incarnation.sandbox_id.to_string()).join(format!("g{}", incarnation.generation))
    }
}

/// A crash in [`Mounts::prepare`] or [`Mounts::remove`] can leave a sandbox's directory without a generation.
fn remove_empty_dirs(sandboxes: &Path) -> io::Result<()> {
    for sandbox in fs::read_dir(sandboxes)? {
        // This fails harmlessly if the directory contains a generation.
        let _ = fs::remove_dir(sandbox?.path());
    }
    Ok(())
}

/// Listens for a starting daemon's hello. Dropping it removes the configuration and the socket.
#[derive(Debug)]
pub struct HelloListener {
    sandbox_id: String,
    secret: Secret,
    run: PathBuf,
    listener: UnixListener,
}

impl HelloListener {
    pub fn secret(&self) -> &Secret {
        &self.secret
    }

    /// Waits for the first valid hello and disconnects anything else. The caller sets the deadline.
    pub async fn hello(&self) -> Result<Hello, RuntimeError> {
        loop {
            let (stream, _) =
                self.listener.accept().await.map_err(|error| {
                    RuntimeError::Host(format!("cannot accept the daemon's hello: {error}"))
                })?;
            // The embedded runtime connects before the sandbox boots, so the line can take the caller's whole deadline.
            if let Some(hello) = read_line(stream).await
                && hello.sandbox_id == self.sandbox_id
                && self.secret.equals(&hello.secret)
            {
                return Ok(hello);
            }
            tracing::warn!(sandbox_id = %self.sandbox_id, "received a hello from a process other than the daemon");
        }
    }
}

impl Drop for HelloListener {
    fn drop(&mut self) {
        for name in ["config.json", "hello.sock"] {
            let _ = fs::remove_file(self.run.join(name));
        }
    }
}

async fn read_line(stream: UnixStream) -> Option<Hello> {
    let mut bytes = Vec::new();
    let mut stream = stream.take(HELLO_BYTES_MAX as u64);
    let mut chunk = [0u8; 512];
    loop {
        let count = stream.read(&mut chunk).await.ok()?;
        bytes.extend_from_slice(&chunk[..count]);
        if let Some(end) = bytes.iter().position(|b| *b == b'\n') {
            return serde_json::from_slice(&bytes[..end]).ok();
        }
        if count == 0 {
            return None;
        }
    }
}

/// Binds through `/proc/self/fd`, because socket paths are limited to 107 bytes and the data directory may be
/// deep.
fn listen(run: &Path) -> io::Result<UnixListener> {
    let path = run.join("hello.sock");
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let dir = fs::File::open(run)?;
    let listener = UnixListener::bind(format!("/proc/self/fd/{}/hello.sock", dir.as_raw_fd()))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let mut file =
        fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temp_path)?;
    file.write_all(bytes)?;
    fs::rename(&temp_path, path)
}

fn write_binary_once(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|metadata| metadata.len() == bytes.len() as u64) {
        return Ok(());
    }
    let temp_path = path.with_extension("new");
    fs::write(&temp_path, bytes)?;
    fs::set_permissions(&temp_path, fs::Permissions::from_mode(0o755))?;
    fs::rename(&temp_path, path)
}

fn disk_error(operation: &str, path: &Path, error: io::Error) -> RuntimeError {
    let hint = match error.kind() {
        io::ErrorKind::StorageFull => "; the disk is full: free some space or move the data directory",
        io::ErrorKind::PermissionDenied => "; it must belong to the user that the node runs as",
        io::ErrorKind::ReadOnlyFilesystem => "; the data directory must be writable",
        _ => "",
    };
    let reason = format!("cannot {operation} {}: {error}{hint}", path.display());
    match error.kind() {
        io::ErrorKind::StorageFull => RuntimeError::DiskFull(reason),
        _ => RuntimeError::Host(reason),
    }
}

#[cfg(test)]
mod tests;
