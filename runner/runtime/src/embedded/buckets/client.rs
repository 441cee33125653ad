//! The process that serves one bucket to all sandboxes on this host. Like the sandboxes, it survives a runner
//! restart. It exits a few seconds after the last unmount.
//!
//! ```text
//!  sandbox ─ /dev/fuse ─┐                                    ┌─▶ rclone (own UID, root and network)
//!  sandbox ─ /dev/fuse ─┴─▶ this process ─ relay ─ socket ───┘             │
//!  service ◀───────────────── proxy ◀──────────────────────────────────────┘
//! ```

use std::collections::HashMap;
use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use atoll_api::buckets::BucketAccess;
use ipnet::IpNet;
use parking_lot::Mutex;
use rustix::fs::{CWD, FlockOperation, flock, statvfs};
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

use super::http_proxy::HttpProxy;
use super::last_error::LastError;
use super::providers::Provider;
use super::proxy::{self, ServiceProxy};
use super::relay::{Message, Relay, RequestAction, ResponseAction};
use super::rootfs::{self, CACHE, MOUNT_POINT, NEW_ROOT, PATH};
use super::write_cache::has_pending_uploads;
use super::{CACHE_GIB_MAX, CONTROL, LAST_ERROR_FILE, LOCK};
use crate::embedded::channel;
use crate::embedded::spawn::zygote::{detach_runtime_mounts, reset_priority};
use crate::embedded::sys;

/// The descriptor on which rclone's `fusermount` helper inherits the relay socket.
const SERVER_FD: i32 = 100;
/// The largest message is a write of 1 MiB.
const MESSAGE_BYTES_MAX: usize = (1 << 20) + 4096;
const SOCKET_BYTES: usize = 4 << 20;
const TICK: Duration = Duration::from_millis(250);
/// Time allowed between connecting and sending a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to keep running without mounts, so that a restarting sandbox can reuse the client.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for pending uploads. After that they stay in the cache for the next client.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60 * 60);
const SHUTDOWN_UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the previous client to finish exiting.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Sent by the runner to the client at startup.
#[derive(Serialize, Deserialize)]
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
    #[serde(default)]
    pub(super) http_proxy: Option<HttpProxy>,
}

/// Sent by the client to the runner once it accepts mounts.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Ready {
    pub(super) outcome: Result<(), String>,
}

/// A control request, sent on its own connection. The client may be from an older release than the caller, so
/// changes must be additive.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ControlRequest {
    /// Serves the attached `/dev/fuse` descriptor. `owner` is the sandbox UID that owns all files.
    Serve { owner: u32 },
    /// Requests shutdown. No further mounts will follow.
    End,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MountAck {}

/// Runs the client until the bucket is no longer in use. Must be called as root in a single-threaded process.
pub(super) fn run() -> io::Result<()> {
    let runner = sys::inherited_fd(0)?;
    let Some((setup, _)) = channel::receive::<Setup>(&runner)? else { return Ok(()) };
    let client = Client::new(&setup);
    let outcome = client.as_ref().map(drop).map_err(ToString::to_string);
    channel::send(&runner, &Ready { outcome }, &[])?;
    drop(runner);
    client?.serve()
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
    server_closed: bool,
    /// The runner has requested shutdown.
    is_shutting_down: bool,
}

impl Client {
    fn new(setup: &Setup) -> io::Result<Client> {
        let Setup { access, allow, rclone, id, state_dir, dir, cache, program, http_proxy } = setup;
        let allow = allow.iter().map(|network| network.parse().map_err(io::Error::other));
        let allow = allow.collect::<io::Result<Vec<IpNet>>>()?;
        reset_priority()?;
        // Detach from the runner's controlling terminal.
        let _ = setsid();
        let lock = lock(&dir.join(LOCK))?;
        let last_error = Arc::new(LastError::open(&dir.join(LAST_ERROR_FILE))?);
        let control = bind_control(dir)?;
        let (server, child_socket) = channel::pair()?;
        for socket in [&server, &child_socket] {
            set_socket_send_buffer_size_force(socket, SOCKET_BYTES)?;
            set_socket_recv_buffer_size_force(socket, SOCKET_BYTES)?;
        }
        // The working directory stays accessible after the state directory is unmounted.
        std::env::set_current_dir(cache)?;
        let disk = statvfs(".")?;
        let cache_bytes = (disk.f_blocks * disk.f_frsize).min(u64::from(CACHE_GIB_MAX) << 30);

        let host_netns = File::open("/proc/self/ns/net")?;
        sys::unshare(libc::CLONE_NEWNET)?;
        let listener = proxy::listen(access.endpoint.port)?;
        let clone = OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::OPEN_TREE_CLONE;
        let cache = open_tree(CWD, ".", clone)?;
        detach_runtime_mounts(state_dir)?;
        rootfs::populate(&cache, program, &access.endpoint.host)?;
        let mut command = Command::new(rclone);
        configure_rclone(&mut command, access, cache_bytes);
        let root = CString::new(NEW_ROOT)?;
        let mut rclone = sys::confined(&mut command, root, *id, child_socket, SERVER_FD).spawn()?;
        // Close our copy of rclone's socket, or we would not see EOF when rclone exits.
        drop(command);
        move_into_link_name_space(host_netns.as_fd(), Some(LinkNameSpaceType::Network))?;
        drop(host_netns);
        drop_privileges(*id)?;

        if let Some(stderr) = rclone.stderr.take() {
            let last_error = last_error.clone();
            thread::Builder::new().name("why".into()).spawn(move || last_error.follow(stderr))?;
        }
        let proxy = ServiceProxy {
            endpoint: access.endpoint.clone(),
            allow,
            http_proxy: http_proxy.clone(),
            last_error: last_error.clone(),
        };
        let shared = Arc::new(Shared { server, last_error, state: Mutex::default() });
        Ok(Client { control, rclone, shared, proxy, listener, _lock: lock })
    }

    fn serve(self) -> io::Result<()> {
        let Client { control, mut rclone, shared, proxy, listener, _lock } = self;
        thread::Builder::new().name("way".into()).spawn(move || proxy.serve(listener))?;
        let responder = shared.clone();
        thread::Builder::new().name("answers".into()).spawn(move || responder.forward_responses())?;
        channel::set_receive_timeout(&control, TICK)?;
        let mut idle_since = Instant::now();
        loop {
            if let Ok(caller) = accept_with(&control, SocketFlags::CLOEXEC) {
                idle_since = Instant::now();
                // Use a thread, because the caller may not send its request right away.
                let shared = shared.clone();
                let _ =
                    thread::Builder::new().name("call".into()).spawn(move || shared.handle_control(&caller));
            }
            let server_closed = shared.state.lock().server_closed;
            if server_closed || !shared.handle_timeouts() {
                break;
            }
            let (has_mounts, is_busy, is_shutting_down) = {
                let state = shared.state.lock();
                (state.relay.has_mounts(), state.relay.is_busy(), state.is_shutting_down)
            };
            if has_mounts {
                idle_since = Instant::now();
                continue;
            }
            let idle_for = idle_since.elapsed();
            let (idle_timeout, upload_timeout) = match is_shutting_down {
                true => (Duration::ZERO, SHUTDOWN_UPLOAD_TIMEOUT),
                false => (IDLE_TIMEOUT, UPLOAD_TIMEOUT),
            };
            let is_done = || !is_busy && !has_pending_uploads(Path::new("."));
            if idle_for >= idle_timeout && (idle_for >= upload_timeout || is_done()) {
                break;
            }
        }
        // From now on, callers start a new client, which waits for the lock.
        drop(control);
        terminate(&mut rclone);
        Ok(())
    }
}

impl Shared {
    fn handle_control(self: &Arc<Shared>, caller: &OwnedFd) -> io::Result<()> {
        channel::set_receive_timeout(caller, REQUEST_TIMEOUT)?;
        let Some((call, mut fds)) = channel::receive::<ControlRequest>(caller)? else { return Ok(()) };
        match (call, fds.pop()) {
            (ControlRequest::End, _) => self.state.lock().is_shutting_down = true,
            (ControlRequest::Serve { owner }, Some(device)) => {
                let device = Arc::new(device);
                let mount = {
                    let mut state = self.state.lock();
                    state.last_mount += 1;
                    let mount = state.last_mount;
                    state.relay.add_mount(mount, owner);
                    state.mounts.insert(mount, device.clone());
                    mount
                };
                let shared = self.clone();
                let forward = move || shared.forward_requests(mount, &device);
                if let Err(error) = thread::Builder::new().name("requests".into()).spawn(forward) {
                    self.remove_mount(mount);
                    return Err(error);
                }
                channel::send(caller, &MountAck {}, &[])?;
            }
            (ControlRequest::Serve { .. }, None) => {}
        }
        Ok(())
    }

    /// Forwards kernel requests to rclone until the mount is gone.
    fn forward_requests(&self, mount: u64, device: &OwnedFd) {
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
            let action = self.state.lock().relay.handle_request(mount, request, Instant::now());
            match action {
                RequestAction::Forward if send(&self.server, request, SendFlags::NOSIGNAL).is_err() => break,
                RequestAction::Forward | RequestAction::Drop => {}
                RequestAction::Respond(response) => {
                    let _ = rustix::io::write(device, &response);
                }
            }
        }
        self.remove_mount(mount);
    }

    fn remove_mount(&self, mount: u64) {
        let cleanup = {
            let mut state = self.state.lock();
            state.mounts.remove(&mount);
            state.relay.remove_mount(mount, Instant::now())
        };
        self.send_all(cleanup.into_iter().map(Message::ToServer).collect());
    }

    /// Forwards rclone's responses until it exits.
    fn forward_responses(&self) {
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];
        loop {
            let length = match recv(&self.server, &mut buffer[..], RecvFlags::empty()) {
                Ok((0, _)) => break,
                Ok((length, _)) => length,
                Err(rustix::io::Errno::INTR) => continue,
                Err(_) => break,
            };
            let response = &mut buffer[..length];
            let (action, device) = {
                let mut state = self.state.lock();
                let action = state.relay.handle_response(response, Instant::now());
                let device = match &action {
                    ResponseAction::Forward { mount } => state.mounts.get(mount).cloned(),
                    ResponseAction::Messages(_) => None,
                };
                (action, device)
            };
            match (action, device) {
                // Ignore errors: the kernel rejects the response if the requester is gone.
                (ResponseAction::Forward { .. }, Some(device)) => drop(rustix::io::write(&device, response)),
                (ResponseAction::Forward { .. }, None) => {}
                (ResponseAction::Messages(messages), _) => self.send_all(messages),
            }
        }
        self.state.lock().server_closed = true;
    }

    fn send_all(&self, messages: Vec<Message>) {
        for message in messages {
            match message {
                Message::ToServer(request) => drop(send(&self.server, &request, SendFlags::NOSIGNAL)),
                Message::ToMount(mount, response) => {
                    let device = self.state.lock().mounts.get(&mount).cloned();
                    device.map(|device| rustix::io::write(&device, &response));
                }
            }
        }
    }

    /// Handles the relay's timeouts. Returns `false` if rclone is unresponsive.
    fn handle_timeouts(&self) -> bool {
        let overdue = self.state.lock().relay.tick(Instant::now());
        match overdue {
            Ok(messages) => {
                self.send_all(messages);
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
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(file),
            Err(_) if Instant::now() < deadline => thread::sleep(Duration::from_millis(50)),
            Err(_) => return Err(io::Error::other("the previous client for the bucket did not exit")),
        }
    }
}

/// Binds the control socket by a relative path, because the full path may not fit in `sun_path`.
fn bind_control(dir: &Path) -> io::Result<OwnedFd> {
    let _ = fs::remove_file(dir.join(CONTROL));
    std::env::set_current_dir(dir)?;
    let control = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    bind(&control, &SocketAddrUnix::new(CONTROL)?)?;
    listen(&control, 16)?;
    Ok(control)
}

fn drop_privileges(id: u32) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(id), Gid::from_raw(id));
    set_thread_groups(&[])?;
    set_thread_res_gid(gid, gid, gid)?;
    set_thread_res_uid(uid, uid, uid)?;
    Ok(set_no_new_privs(true)?)
}

/// Sets rclone's arguments and environment. To prevent option injection, user input appears only as a whole
/// environment value, or after the remote's colon, where it is parsed as a path.
fn configure_rclone(command: &mut Command, access: &BucketAccess, cache_bytes: u64) {
    let BucketAccess { endpoint, region, bucket, prefix, read_only, access_key_id, secret_access_key } =
        access;
    let provider = Provider::for_host(&endpoint.host);
    let endpoint = endpoint.to_string();
    let config = [
        ("TYPE", "s3"),
        ("PROVIDER", "Other"),
        ("ENV_AUTH", "false"),
        ("ENDPOINT", &endpoint),
        ("REGION", region),
        ("ACCESS_KEY_ID", access_key_id),
        ("SECRET_ACCESS_KEY", secret_access_key),
        ("FORCE_PATH_STYLE", "true"),
        ("NO_CHECK_BUCKET", "true"),
    ];
    let config = config.iter().chain(provider.rclone_options());
    command.env_clear().envs(config.map(|(name, value)| (format!("RCLONE_CONFIG_BUCKET_{name}"), value)));
    command.env("PATH", PATH).env("HOME", CACHE).env("TMPDIR", CACHE).env("GOMEMLIMIT", "512MiB");
    // The trailing slash keeps rclone from treating the prefix as a file.
    let slash = if prefix.is_empty() { "" } else { "/" };
    command.args(["mount", &format!("bucket:{bucket}/{prefix}{slash}"), MOUNT_POINT]);
    command.args(["--config", "", "--cache-dir", CACHE, "--log-format", "", "--allow-non-empty"]);
    let max_cache_size = format!("{}M", (cache_bytes >> 20) * 3 / 4);
    command.args(["--vfs-cache-mode", "full", "--vfs-cache-max-size", &max_cache_size]);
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

fn terminate(rclone: &mut Child) {
    if let Some(pid) = Pid::from_raw(rclone.id() as i32) {
        let _ = kill_process(pid, Signal::TERM);
    }
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while matches!(rclone.try_wait(), Ok(None)) && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(20));
    }
    let _ = rclone.kill();
    let _ = rclone.wait();
}

/// Acts as rclone's `fusermount`, passing it the relay socket instead of a FUSE device. Unmounting is a
/// no-op.
pub(super) fn run_fusermount(args: &[String]) -> io::Result<()> {
    let comm_fd = std::env::var("_FUSE_COMMFD").ok().and_then(|number| number.parse().ok());
    let Some(comm_fd) = comm_fd.filter(|_| !args.iter().any(|arg| arg == "-u")) else { return Ok(()) };
    let (rclone, server) = (sys::inherited_fd(comm_fd)?, sys::inherited_fd(SERVER_FD)?);
    channel::send_fd(&rclone, server.as_fd())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_input_cannot_inject_options() {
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
        configure_rclone(&mut command, &access, 1 << 30);

        let args: Vec<&str> = command.get_args().map(|arg| arg.to_str().unwrap()).collect();
        assert_eq!(args[..3], ["mount", "bucket:b/--rc , a:b $(x)\"/", MOUNT_POINT]);
        assert!(!args.iter().any(|arg| arg.contains("k\"'; x") || arg.contains("a,b=c")), "{args:?}");
        let value = |name: &str| command.get_envs().find(|(key, _)| *key == name).unwrap().1.unwrap();
        assert_eq!(value("RCLONE_CONFIG_BUCKET_SECRET_ACCESS_KEY"), "k\"'; x");
        assert_eq!(value("RCLONE_CONFIG_BUCKET_REGION"), "--config=x");
    }
}
