//! The process that serves one bucket to all sandboxes on this host. Like the sandboxes, it survives a runner
//! restart. It exits a few seconds after the last unmount.
//!
//! ```text
//!  sandbox ─ /dev/fuse ─┐                                    ┌─▶ rclone (own UID, root and network)
//!  sandbox ─ /dev/fuse ─┴─▶ this process ─ relay ─ socket ───┘             │
//!  service ◀───────────────── proxy ◀──────────────────────────────────────┘
//! ```

use std::collections::HashMap;
use std::ffi::{CString, OsStr};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use atoll_api::buckets::BucketAccess;
use ipnet::IpNet;
use rustix::fs::{CWD, Dir, FileType, FlockOperation, Mode, OFlags, ResolveFlags, flock, openat2, statvfs};
use rustix::mount::{OpenTreeFlags, open_tree};
use rustix::net::sockopt::{set_socket_recv_buffer_size_force, set_socket_send_buffer_size_force};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType, accept_with, bind, listen,
    recv, send, socket_with,
};
use rustix::process::{Gid, Pid, Signal, Uid, kill_process, setsid};
use rustix::thread::{
    LinkNameSpaceType, move_into_link_name_space, set_no_new_privs, set_thread_groups, set_thread_res_gid,
    set_thread_res_uid,
};
use serde::{Deserialize, Serialize};

use super::last_error::LastError;
use super::proxy::{self, ServiceProxy};
use super::relay::{Answer, Message, Relay, Request};
use super::rootfs::{self, CACHE, NEW_ROOT, PATH, PLACE};
use super::{CACHE_GIB_MAX, CONTROL, LOCK, WHY};
use crate::embedded::spawn::channel;
use crate::embedded::spawn::zygote::{be_ordinary, leave_mounts};
use crate::embedded::sys;

/// The descriptor on which rclone's `fusermount` helper inherits the relay socket.
const SERVER_FD: i32 = 100;
/// The largest message is a write of 1 MiB.
const MESSAGE_BYTES_MAX: usize = (1 << 20) + 4096;
const SOCKET_BYTES: usize = 4 << 20;
const TICK: Duration = Duration::from_millis(250);
/// Time allowed between connecting and sending a request.
const CALLS_WITHIN: Duration = Duration::from_secs(20);
/// How long to keep running without mounts, so that a restarting sandbox can reuse the client.
const LINGERS_FOR: Duration = Duration::from_secs(10);
/// How long to wait for pending uploads. After that they stay in the cache for the next client.
const UPLOADS_FOR: Duration = Duration::from_secs(60 * 60);
const UPLOADS_HURRIEDLY_FOR: Duration = Duration::from_secs(10);
const ENDS_WITHIN: Duration = Duration::from_secs(5);
/// Size limit for rclone's per-file metadata, which lists the cached ranges.
const NOTE_BYTES_MAX: u64 = 16 << 20;
/// Time for the previous client to finish exiting.
const LOCKED_FOR: Duration = Duration::from_secs(10);

/// Sent by the runner to the client at startup.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) access: BucketAccess,
    /// Private networks in which the service is allowed.
    pub(super) allow: Vec<String>,
    pub(super) rclone: PathBuf,
    /// The UID and GID to run as.
    pub(super) id: u32,
    pub(super) state_dir: PathBuf,
    /// The bucket's state directory, which contains `cache`.
    pub(super) dir: PathBuf,
    pub(super) cache: PathBuf,
    /// The command that runs this binary as rclone's helper.
    pub(super) program: Vec<String>,
}

/// Sent by the client to the runner once it accepts mounts.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Ready {
    pub(super) outcome: Result<(), String>,
}

/// A control request, sent on its own connection. The client may be from an older release than the caller, so
/// changes must be additive.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Call {
    /// Serves the attached `/dev/fuse` descriptor. `owner` is the sandbox UID that owns all files.
    Serve { owner: u32 },
    /// Requests shutdown. No further mounts will follow.
    End,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Taken {}

/// Runs the client until the bucket is no longer in use. Must be called as root in a single-threaded process.
pub(super) fn run() -> io::Result<()> {
    let runner = sys::inherited_fd(0)?;
    let Some((setup, _)) = channel::receive::<Setup>(&runner)? else { return Ok(()) };
    let made = Client::make(&setup);
    let outcome = made.as_ref().map(drop).map_err(ToString::to_string);
    channel::send(&runner, &Ready { outcome }, &[])?;
    drop(runner);
    made?.serve()
}

struct Client {
    control: OwnedFd,
    rclone: Child,
    shared: Arc<Shared>,
    proxy: ServiceProxy,
    listener: std::net::TcpListener,
    _lock: File,
}

struct Shared {
    server: OwnedFd,
    last_error: Arc<LastError>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    relay: Relay,
    mounts: HashMap<u64, Arc<OwnedFd>>,
    last_mount: u64,
    /// rclone has closed its socket.
    is_over: bool,
    /// The runner has requested shutdown.
    is_ending: bool,
}

impl Client {
    fn make(setup: &Setup) -> io::Result<Client> {
        let Setup { access, allow, rclone, id, state_dir, dir, cache, program } = setup;
        let allow = allow.iter().map(|network| network.parse().map_err(io::Error::other));
        let allow = allow.collect::<io::Result<Vec<IpNet>>>()?;
        be_ordinary()?;
        // Detach from the runner's controlling terminal.
        let _ = setsid();
        let lock = lock(&dir.join(LOCK))?;
        let last_error = Arc::new(LastError::open(&dir.join(WHY))?);
        let control = control(dir)?;
        let (server, theirs) = channel::pair()?;
        for socket in [&server, &theirs] {
            set_socket_send_buffer_size_force(socket, SOCKET_BYTES)?;
            set_socket_recv_buffer_size_force(socket, SOCKET_BYTES)?;
        }
        // The working directory stays accessible after the state directory is unmounted.
        std::env::set_current_dir(cache)?;
        let disk = statvfs(".")?;
        let cache_bytes = (disk.f_blocks * disk.f_frsize).min(u64::from(CACHE_GIB_MAX) << 30);

        let home = File::open("/proc/self/ns/net")?;
        sys::unshare(libc::CLONE_NEWNET)?;
        let listener = proxy::listen(access.endpoint.port)?;
        let clone = OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::OPEN_TREE_CLONE;
        let cache = open_tree(CWD, ".", clone)?;
        leave_mounts(state_dir)?;
        rootfs::furnish(&cache, program, &access.endpoint.host)?;
        let mut command = Command::new(rclone);
        arguments(&mut command, access, cache_bytes);
        let root = CString::new(NEW_ROOT)?;
        let mut rclone = sys::confined(&mut command, root, *id, theirs, SERVER_FD).spawn()?;
        // Close our copy of rclone's socket, or we would not see EOF when rclone exits.
        drop(command);
        move_into_link_name_space(home.as_fd(), Some(LinkNameSpaceType::Network))?;
        drop(home);
        be_nobody(*id)?;

        if let Some(complaints) = rclone.stderr.take() {
            let last_error = last_error.clone();
            thread::Builder::new().name("why".into()).spawn(move || last_error.follow(complaints))?;
        }
        let proxy = ServiceProxy { endpoint: access.endpoint.clone(), allow, last_error: last_error.clone() };
        let shared = Arc::new(Shared { server, last_error, state: Mutex::default() });
        Ok(Client { control, rclone, shared, proxy, listener, _lock: lock })
    }

    fn serve(self) -> io::Result<()> {
        let Client { control, mut rclone, shared, proxy, listener, _lock } = self;
        thread::Builder::new().name("way".into()).spawn(move || proxy.carry(listener))?;
        let answering = shared.clone();
        thread::Builder::new().name("answers".into()).spawn(move || answering.pass_answers())?;
        channel::set_receive_deadline(&control, TICK)?;
        let mut idle_since = Instant::now();
        loop {
            if let Ok(caller) = accept_with(&control, SocketFlags::CLOEXEC) {
                idle_since = Instant::now();
                // Use a thread, because the caller may not send its request right away.
                let shared = shared.clone();
                let _ = thread::Builder::new().name("call".into()).spawn(move || shared.hear(&caller));
            }
            let is_over = shared.state().is_over;
            if is_over || !shared.keep_time() {
                break;
            }
            let (has_mounts, is_busy, is_ending) = {
                let state = shared.state();
                (state.relay.has_mounts(), state.relay.is_busy(), state.is_ending)
            };
            if has_mounts {
                idle_since = Instant::now();
                continue;
            }
            let idle_for = idle_since.elapsed();
            let (lingers_for, uploads_for) = match is_ending {
                true => (Duration::ZERO, UPLOADS_HURRIEDLY_FOR),
                false => (LINGERS_FOR, UPLOADS_FOR),
            };
            let is_done = || !is_busy && !has_unsaved(Path::new("."));
            if idle_for >= lingers_for && (idle_for >= uploads_for || is_done()) {
                break;
            }
        }
        // From now on, callers start a new client, which waits for the lock.
        drop(control);
        end(&mut rclone);
        Ok(())
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn hear(self: &Arc<Shared>, caller: &OwnedFd) -> io::Result<()> {
        channel::set_receive_deadline(caller, CALLS_WITHIN)?;
        let Some((call, mut fds)) = channel::receive::<Call>(caller)? else { return Ok(()) };
        match (call, fds.pop()) {
            (Call::End, _) => self.state().is_ending = true,
            (Call::Serve { owner }, Some(device)) => {
                let device = Arc::new(device);
                let mount = {
                    let mut state = self.state();
                    state.last_mount += 1;
                    let mount = state.last_mount;
                    state.relay.enter(mount, owner);
                    state.mounts.insert(mount, device.clone());
                    mount
                };
                let shared = self.clone();
                let passing = move || shared.pass_requests(mount, &device);
                if let Err(error) = thread::Builder::new().name("requests".into()).spawn(passing) {
                    self.leave(mount);
                    return Err(error);
                }
                channel::send(caller, &Taken {}, &[])?;
            }
            (Call::Serve { .. }, None) => {}
        }
        Ok(())
    }

    /// Forwards kernel requests to rclone until the mount is gone.
    fn pass_requests(&self, mount: u64, device: &OwnedFd) {
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];
        loop {
            let length = match rustix::io::read(device, &mut buffer) {
                Ok(0) => break,
                Ok(length) => length,
                // The request was cancelled, or a signal interrupted the read.
                Err(rustix::io::Errno::NOENT | rustix::io::Errno::INTR | rustix::io::Errno::AGAIN) => {
                    continue;
                }
                Err(_) => break,
            };
            let request = &mut buffer[..length];
            let what = self.state().relay.request(mount, request, Instant::now());
            match what {
                Request::Pass if send(&self.server, request, SendFlags::NOSIGNAL).is_err() => break,
                Request::Pass | Request::Drop => {}
                Request::Answer(answer) => {
                    let _ = rustix::io::write(device, &answer);
                }
            }
        }
        self.leave(mount);
    }

    fn leave(&self, mount: u64) {
        let left = {
            let mut state = self.state();
            state.mounts.remove(&mount);
            state.relay.leave(mount, Instant::now())
        };
        self.pass(left.into_iter().map(Message::ToServer).collect());
    }

    /// Forwards rclone's responses until it exits.
    fn pass_answers(&self) {
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];
        loop {
            let length = match recv(&self.server, &mut buffer[..], RecvFlags::empty()) {
                Ok((0, _)) => break,
                Ok((length, _)) => length,
                Err(rustix::io::Errno::INTR) => continue,
                Err(_) => break,
            };
            let answer = &mut buffer[..length];
            let (what, device) = {
                let mut state = self.state();
                let what = state.relay.answer(answer, Instant::now());
                let device = match &what {
                    Answer::Pass { mount } => state.mounts.get(mount).cloned(),
                    Answer::Messages(_) => None,
                };
                (what, device)
            };
            match (what, device) {
                // Ignore errors: the kernel rejects the response if the requester is gone.
                (Answer::Pass { .. }, Some(device)) => drop(rustix::io::write(&device, answer)),
                (Answer::Pass { .. }, None) => {}
                (Answer::Messages(messages), _) => self.pass(messages),
            }
        }
        self.state().is_over = true;
    }

    fn pass(&self, messages: Vec<Message>) {
        for message in messages {
            match message {
                Message::ToServer(request) => drop(send(&self.server, &request, SendFlags::NOSIGNAL)),
                Message::ToMount(mount, answer) => {
                    let device = self.state().mounts.get(&mount).cloned();
                    device.map(|device| rustix::io::write(&device, &answer));
                }
            }
        }
    }

    /// Handles the relay's timeouts. Returns `false` if rclone is unresponsive.
    fn keep_time(&self) -> bool {
        let overdue = self.state().relay.overdue(Instant::now());
        match overdue {
            Ok(messages) => {
                self.pass(messages);
                true
            }
            Err(_) => {
                self.last_error.set_connect_error(Some("rclone has stopped responding"));
                false
            }
        }
    }
}

fn lock(path: &Path) -> io::Result<File> {
    let file = File::create(path)?;
    let until = Instant::now() + LOCKED_FOR;
    loop {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(file),
            Err(_) if Instant::now() < until => thread::sleep(Duration::from_millis(50)),
            Err(_) => return Err(io::Error::other("the previous client for the bucket did not exit")),
        }
    }
}

/// Binds the control socket by a relative path, because the full path may not fit in `sun_path`.
fn control(dir: &Path) -> io::Result<OwnedFd> {
    let _ = fs::remove_file(dir.join(CONTROL));
    std::env::set_current_dir(dir)?;
    let control = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    bind(&control, &SocketAddrUnix::new(CONTROL)?)?;
    listen(&control, 16)?;
    Ok(control)
}

fn be_nobody(id: u32) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(id), Gid::from_raw(id));
    set_thread_groups(&[])?;
    set_thread_res_gid(gid, gid, gid)?;
    set_thread_res_uid(uid, uid, uid)?;
    Ok(set_no_new_privs(true)?)
}

/// Sets rclone's arguments and environment. To prevent option injection, user input appears only as a whole
/// environment value, or after the remote's colon, where it is parsed as a path.
fn arguments(command: &mut Command, access: &BucketAccess, cache_bytes: u64) {
    let BucketAccess { endpoint, region, bucket, prefix, read_only, access_key_id, secret_access_key } =
        access;
    let provider = if endpoint.host.ends_with(".amazonaws.com") { "AWS" } else { "Other" };
    let endpoint = endpoint.to_string();
    let config = [
        ("TYPE", "s3"),
        ("PROVIDER", provider),
        ("ENV_AUTH", "false"),
        ("ENDPOINT", &endpoint),
        ("REGION", region),
        ("ACCESS_KEY_ID", access_key_id),
        ("SECRET_ACCESS_KEY", secret_access_key),
        ("FORCE_PATH_STYLE", "true"),
        ("NO_CHECK_BUCKET", "true"),
    ];
    command.env_clear().envs(config.map(|(name, value)| (format!("RCLONE_CONFIG_BUCKET_{name}"), value)));
    command.env("PATH", PATH).env("HOME", CACHE).env("TMPDIR", CACHE).env("GOMEMLIMIT", "512MiB");
    // The trailing slash keeps rclone from treating the prefix as a file.
    let slash = if prefix.is_empty() { "" } else { "/" };
    command.args(["mount", &format!("bucket:{bucket}/{prefix}{slash}"), PLACE]);
    command.args(["--config", "", "--cache-dir", CACHE, "--log-format", "", "--allow-non-empty"]);
    let kept = format!("{}M", (cache_bytes >> 20) * 3 / 4);
    command.args(["--vfs-cache-mode", "full", "--vfs-cache-max-size", &kept]);
    // The buffer size is per open file.
    command.args(["--buffer-size", "1M"]);
    command.args(["--vfs-cache-poll-interval", "10s", "--vfs-write-back", "1s", "--dir-cache-time", "5s"]);
    // Objects have no executable bit, so mark all files executable.
    command.args(["--use-server-modtime", "--umask", "022", "--file-perms", "0755"]);
    command.args(["--contimeout", "10s", "--timeout", "30s", "--low-level-retries", "3", "--retries", "1"]);
    if *read_only {
        command.arg("--read-only");
    }
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
}

fn end(rclone: &mut Child) {
    if let Some(pid) = Pid::from_raw(rclone.id() as i32) {
        let _ = kill_process(pid, Signal::TERM);
    }
    let until = Instant::now() + ENDS_WITHIN;
    while matches!(rclone.try_wait(), Ok(None)) && Instant::now() < until {
        thread::sleep(Duration::from_millis(20));
    }
    let _ = rclone.kill();
    let _ = rclone.wait();
}

/// Returns whether rclone's metadata marks any cached file as not yet uploaded. A compromised rclone may have
/// planted symlinks or FIFOs in the cache.
pub(super) fn has_unsaved(cache: &Path) -> bool {
    let Ok(cache) = File::open(cache) else { return false };
    let open = |path: &Path, flags: OFlags| {
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
        let flags = flags | OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        openat2(&cache, path, flags, Mode::empty(), resolve).map(File::from)
    };
    let is_unsaved = |path: &Path| {
        let note =
            open(path, OFlags::empty()).ok().filter(|note| note.metadata().is_ok_and(|of| of.is_file()));
        let mut text = Vec::new();
        let read = note.map(|note| note.take(NOTE_BYTES_MAX).read_to_end(&mut text));
        matches!(read, Some(Ok(_))) && serde_json::from_slice(&text).is_ok_and(|Note { dirty }| dirty)
    };
    let mut folders = vec![PathBuf::from("vfsMeta")];
    while let Some(folder) = folders.pop() {
        let entries = open(&folder, OFlags::DIRECTORY).and_then(Dir::new);
        for entry in entries.into_iter().flatten().flatten() {
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            let path = folder.join(name);
            match entry.file_type() {
                FileType::Directory if name != "." && name != ".." => folders.push(path),
                FileType::RegularFile if is_unsaved(&path) => return true,
                _ => {}
            }
        }
    }
    false
}

#[derive(Deserialize)]
struct Note {
    #[serde(rename = "Dirty", default)]
    dirty: bool,
}

/// Acts as rclone's `fusermount`, passing it the relay socket instead of a FUSE device. Unmounting is a
/// no-op.
pub(super) fn be_fusermount(words: &[String]) -> io::Result<()> {
    let asked = std::env::var("_FUSE_COMMFD").ok().and_then(|number| number.parse().ok());
    let Some(asked) = asked.filter(|_| !words.iter().any(|word| word == "-u")) else { return Ok(()) };
    let (rclone, server) = (sys::inherited_fd(asked)?, sys::inherited_fd(SERVER_FD)?);
    channel::send_fd(&rclone, server.as_fd())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_users_have_chosen_stays_text() {
        let access = BucketAccess {
            endpoint: "http://10.0.0.5:9000".parse().unwrap(),
            region: "--config=x".into(),
            bucket: "b".into(),
            prefix: "--rc , a:b $(x)\"".into(),
            read_only: true,
            access_key_id: "a,b=c".into(),
            secret_access_key: "k\"'; x".into(),
        };
        let mut command = Command::new("rclone");
        arguments(&mut command, &access, 1 << 30);

        let words: Vec<&str> = command.get_args().map(|word| word.to_str().unwrap()).collect();
        assert_eq!(words[..3], ["mount", "bucket:b/--rc , a:b $(x)\"/", PLACE]);
        assert!(!words.iter().any(|word| word.contains("k\"'; x") || word.contains("a,b=c")), "{words:?}");
        let value = |name: &str| command.get_envs().find(|(key, _)| *key == name).unwrap().1.unwrap();
        assert_eq!(value("RCLONE_CONFIG_BUCKET_SECRET_ACCESS_KEY"), "k\"'; x");
        assert_eq!(value("RCLONE_CONFIG_BUCKET_REGION"), "--config=x");
    }

    #[test]
    fn a_cache_with_files_to_upload_is_known() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!has_unsaved(dir.path()));
        let notes = dir.path().join("vfsMeta/bucket/b/deep");
        fs::create_dir_all(&notes).unwrap();
        fs::write(notes.join("saved"), "{\n\t\"Size\": 6,\n\t\"Dirty\": false\n}").unwrap();
        fs::write(notes.join("odd"), "\"Dirty\": true").unwrap();
        assert!(!has_unsaved(dir.path()));
        let outside = tempfile::tempdir().unwrap();
        fs::write(outside.path().join("note"), "{\"Dirty\": true}").unwrap();
        std::os::unix::fs::symlink(outside.path().join("note"), notes.join("link")).unwrap();
        std::os::unix::fs::symlink(outside.path(), notes.join("folder")).unwrap();
        rustix::fs::mkfifoat(CWD, notes.join("pipe"), Mode::RUSR).unwrap();
        assert!(!has_unsaved(dir.path()));
        fs::write(notes.join("new"), "{\n\t\"Size\": 6,\n\t\"Dirty\": true\n}").unwrap();
        assert!(has_unsaved(dir.path()));
    }
}
