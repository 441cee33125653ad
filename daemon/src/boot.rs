//! Argument parsing, startup and shutdown.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::IntoRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use atoll_api::access::WEB_TERMINAL_PORT;
use atoll_api::daemon::{CONFIG_PATH, DaemonConfig, HELLO_SOCKET_PATH, Hello, Identity};
use atoll_api::e2b::ROOT_WORK_DIR_FILE;
use nix::sys::signal::{SigSet, Signal as NixSignal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::process::{Pid, Signal};
use rustix::thread::CapabilitySet;
use tokio::io::AsyncWriteExt;
use tokio::io::unix::AsyncFd;
use tokio::net::{TcpListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

use crate::child::environment::{ClientUpdates, Layers};
use crate::child::launch::Launcher;
use crate::child::output::write_signals;
use crate::child::output::write_signals::WriteSignals;
use crate::child::reaper::Reaper;
use crate::docker::Docker;
use crate::e2b::E2b;
use crate::sandbox::Sandbox;
use crate::server::features::{Features, States};
use crate::server::identity::Routers;
use crate::server::ports::OwnPorts;
use crate::server::secret::Secret;
use crate::server::{self, identity, info};
use crate::standby;
use crate::state_dir::StateDir;
use crate::sys::accounts::Accounts;
use crate::sys::{async_fd, hostname, inherited_fd, kernel, process_table, user_namespace};
use crate::web_terminal;

const LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 2280);
/// See [`crate::state_dir`].
const STATE_DIR: &str = "/run/atoll-daemon";
/// Grace period between SIGTERM and SIGKILL at shutdown. Shorter than that of any container engine.
const STOP_GRACE: Duration = Duration::from_secs(3);
const SIGHUP_DELAY: Duration = Duration::from_secs(2);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The runner listens before it starts the daemon, so a timeout means that the runner has exited. It then
/// checks on the sandbox itself.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The daemon does not use Tokio's blocking pool directly. This limits its use by libraries.
const BLOCKING_THREADS_MAX: usize = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    pub config: Source,
    /// The socket on which the daemon reports readiness. If it does not exist, no runner is waiting.
    pub hello: Source,
    pub listen: SocketAddr,
    /// The directory that contains `passwd`, `group` and `shells`.
    pub accounts_dir: PathBuf,
    pub state_dir: PathBuf,
}

/// The location of a file or socket: a path, or a file descriptor inherited from the parent (`fd:3`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    Path(PathBuf),
    Inherited(i32),
}

impl Source {
    fn parse(text: &str) -> Result<Source, String> {
        match text.strip_prefix("fd:") {
            None => Ok(Source::Path(text.into())),
            Some(number) => match number.parse() {
                Ok(number @ 3..) => Ok(Source::Inherited(number)),
                _ => Err(format!("not an inheritable file descriptor: {text}")),
            },
        }
    }

    fn open(&self) -> std::io::Result<std::fs::File> {
        match self {
            Source::Path(path) => std::fs::File::open(path),
            Source::Inherited(number) => Ok(inherited_fd::take(*number)?.into()),
        }
    }

    fn read(&self) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let read = self.open().and_then(|mut file| std::io::Read::read_to_end(&mut file, &mut bytes));
        read.with_context(|| format!("read {self}"))?;
        Ok(bytes)
    }

    async fn connect(&self) -> std::io::Result<UnixStream> {
        match self {
            Source::Path(path) => UnixStream::connect(path).await,
            Source::Inherited(number) => {
                let stream = std::os::unix::net::UnixStream::from(inherited_fd::take(*number)?);
                stream.set_nonblocking(true)?;
                UnixStream::from_std(stream)
            }
        }
    }
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Source::Path(path) => path.display().fmt(f),
            Source::Inherited(number) => write!(f, "descriptor {number}"),
        }
    }
}

impl Options {
    pub fn parse(mut args: impl Iterator<Item = String>) -> Result<Options, String> {
        let mut options = Options {
            config: Source::Path(CONFIG_PATH.into()),
            hello: Source::Path(HELLO_SOCKET_PATH.into()),
            listen: LISTEN,
            accounts_dir: "/etc".into(),
            state_dir: STATE_DIR.into(),
        };
        while let Some(flag) = args.next() {
            let value = args.next().ok_or_else(|| format!("{flag} needs a value, or is unknown"))?;
            match flag.as_str() {
                "--config" => options.config = Source::parse(&value)?,
                "--hello" => options.hello = Source::parse(&value)?,
                "--listen" => {
                    options.listen = value.parse().map_err(|_| format!("not an address: {value}"))?
                }
                "--accounts-dir" => options.accounts_dir = value.into(),
                "--state-dir" => options.state_dir = value.into(),
                _ => return Err(format!("unknown flag {flag}")),
            }
        }
        Ok(options)
    }
}

pub fn run(mut options: Options) -> Result<()> {
    // Block these signals before spawning any thread, so that all threads inherit the mask. Child processes
    // start with an empty mask.
    let mut handled = SigSet::empty();
    handled.add(NixSignal::SIGTERM);
    handled.add(NixSignal::SIGINT);
    handled.thread_block().context("block signals")?;
    let write_sigset = write_signals::block().context("block the write notification signals")?;

    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).with_target(false).init();
    if let Err(error) = crate::sys::oom_score::init() {
        tracing::debug!(%error, "cannot lower the OOM score");
    }
    if kernel::has_own_priorities()
        && let Err(error) = crate::sys::priority::raise()
    {
        tracing::debug!(%error, "cannot raise the daemon's priority");
    }
    disable_ptrace();
    let mut config = options.config.read()?;
    let is_on_standby = config == atoll_api::daemon::standby::CONFIG;
    if !kernel::has_outer_user_namespace() && std::process::id() == 1 {
        let reserved = if is_on_standby { hostname::CAPABILITY } else { CapabilitySet::empty() };
        user_namespace::grant_ptrace(reserved)
            .context("limit the capabilities in a nested user namespace")?;
    }
    if is_on_standby {
        wait_for_sandbox(&mut options)?;
        config = options.config.read()?;
    }
    let config = serde_json::from_slice(&config).with_context(|| format!("parse {}", options.config))?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))
        .context("become a child subreaper")?;

    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .build()
        .context("start the runtime")?
        .block_on(serve(options, config, handled, write_sigset))
}

/// Waits until the runner assigns a sandbox, takes its host name, and points `options` at its files.
fn wait_for_sandbox(options: &mut Options) -> Result<()> {
    hostname::take_over().context("take over the host name")?;
    let runner = options.hello.open().with_context(|| format!("open {}", options.hello))?;
    let [config, hello] = standby::wait(runner.into()).context("wait for a sandbox")?;
    options.config = Source::Inherited(config.into_raw_fd());
    options.hello = Source::Inherited(hello.into_raw_fd());
    hostname::refresh().context("set the host name")
}

async fn serve(options: Options, config: DaemonConfig, handled: SigSet, write_sigset: SigSet) -> Result<()> {
    let signals = SignalFd::with_flags(&handled, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
        .context("create a signalfd")?;
    let signals = async_fd::signals(signals).context("listen for signals")?;
    // gVisor discards signals for which PID 1 has no handler, even if it reads them from a signalfd. The
    // handler is never called.
    let _handled = signal(SignalKind::terminate()).context("handle signals")?;
    let secret = Secret::new(&config.secret);
    let secret = secret.with_context(|| format!("the secret in {} is not 64 hex digits", options.config))?;
    let secret = Arc::new(secret);
    let accounts = Accounts::read(&options.accounts_dir);
    let account = accounts.resolve(&config.user).context("find the sandbox's user")?;

    let identity = Identity {
        user: config.user.clone(),
        env: config.env.clone(),
        trust: config.trust.clone(),
        services: config.services.clone().unwrap_or_default(),
    };
    let variables = identity::variables(&identity, &accounts);

    let image_work_dir =
        config.work_dir.clone().map(PathBuf::from).or_else(|| initial_work_dir(&options.accounts_dir));
    // Leave the working directory, which otherwise could not be unmounted.
    std::env::set_current_dir("/").context("change to the root directory")?;

    let writes = WriteSignals::open(&write_sigset).context("listen for write notification signals")?;
    let reaper = Reaper::default();
    let mut reaper_task = tokio::spawn(reaper.clone().run());
    let launcher = Launcher::new(account, reaper.clone(), writes.clone());
    let sandbox = Sandbox::new(launcher, options.accounts_dir, &variables, image_work_dir);
    let sandbox = Arc::new(sandbox.context("start file workers as the user")?);

    let listener =
        TcpListener::bind(options.listen).await.with_context(|| format!("listen on {}", options.listen))?;
    // Bind the port before a user process can take it.
    let web_terminal = listen_for_web_terminal(options.listen.ip()).await;
    let ports = OwnPorts {
        // This differs from the configured port if that is 0.
        toolbox: listener.local_addr().context("read the listening address")?.port(),
        web_terminal: web_terminal.is_some().then_some(WEB_TERMINAL_PORT),
    };
    // A daemon with another address is under test, perhaps in a sandbox whose own daemon has the relay's port.
    let relayed = if options.listen == LISTEN {
        server::relay::start(ports.toolbox).await.context("listen for the runner's connections")?
    } else {
        tokio::sync::mpsc::channel(1).1
    };
    let state_dir = StateDir::new(options.state_dir);
    let features = Features::new(state_dir.clone(), ports, E2b::new(config.allow_sudo));
    let features = Arc::new(features.context("write the startup file of login shells")?);
    // These tasks run until the process exits.
    tokio::spawn(crate::metrics::record_history(features.metrics.clone()));
    if !kernel::has_oom_killer() {
        crate::limits::oom_killer::spawn(reaper.watch_children()).context("start the OOM killer")?;
    }
    if config.docker {
        if !kernel::runs_unmodified_docker() {
            crate::limits::task_limit::apply_to_root();
        }
        start_docker(&sandbox, &features, &accounts).await?;
    } else if std::process::id() == 1 {
        tokio::spawn(crate::docker::disabled::serve());
    }
    // The sandbox also runs without its entrypoint.
    if let Err(error) = features.sessions.start_entrypoint(&sandbox, &config.entrypoint).await {
        tracing::warn!(%error, program = config.entrypoint.first(), "start the entrypoint");
    }
    let hello = Hello {
        sandbox_id: config.sandbox_id.clone(),
        secret: config.secret.clone(),
        version: info::VERSION.to_owned(),
    };
    // The bound port already queues connections, so report readiness now and build the routers while the
    // report travels to the region.
    send_hello(&options.hello, &hello).await;
    tracing::info!(sandbox_id = config.sandbox_id, listen = %listener.local_addr()?, "serving");

    let states = States { sandbox: sandbox.clone(), features: features.clone() };
    let routers = Arc::new(Routers::new(states, identity, secret.clone()));
    if let Some(declared) = config.services {
        let routers = Arc::downgrade(&routers);
        let current_sandbox = move || Some(routers.upgrade()?.states().sandbox);
        features.services.start(&sandbox, Arc::new(current_sandbox), declared).await;
    }
    let terminal_server = async {
        match web_terminal {
            Some(listener) => web_terminal::serve(listener, || routers.states().terminals()).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        never = server::listener::serve(listener, relayed, secret, routers.clone()) => match never {},
        never = terminal_server => match never {},
        never = writes.run() => match never {},
        result = &mut reaper_task => result.context("reaper")?.context("wait for children")?,
        signal = wait_for_stop_signal(&signals) => tracing::info!(signal, "stopping"),
    }
    features.desktop.stop_supervising();
    features.services.stop_supervising();
    terminate_descendants().await;
    state_dir.remove();
    features.services.save_logs(&sandbox);
    Ok(())
}

/// Spawns the Docker socket listener, which runs until the process exits.
async fn start_docker(sandbox: &Sandbox, features: &Features, accounts: &Accounts) -> Result<()> {
    let as_root = sandbox.launcher.for_account(accounts.resolve("0").context("find root")?);
    let other_user = Some(sandbox.other_user(as_root.account(), ClientUpdates::Ignored));
    let env = sandbox.environment.build(Layers { other_user, ..Layers::default() });
    let docker =
        Docker::listen(as_root, env, features.docker.clone()).context("listen on Docker's socket")?;
    tokio::spawn(docker.run());
    Ok(())
}

/// Returns the image's working directory, in which the runtime starts this process. `/` means that the image
/// sets none, unless it is an E2B template that says otherwise.
fn initial_work_dir(etc: &Path) -> Option<PathBuf> {
    std::env::current_dir().ok().filter(|dir| dir.parent().is_some() || etc.join(ROOT_WORK_DIR_FILE).exists())
}

/// Binds the web terminal's port. Failure is not fatal.
async fn listen_for_web_terminal(ip: IpAddr) -> Option<TcpListener> {
    let address = SocketAddr::new(ip, WEB_TERMINAL_PORT);
    match TcpListener::bind(address).await {
        Ok(listener) => Some(listener),
        Err(error) => {
            tracing::warn!(%error, %address, "no web terminal");
            None
        }
    }
}

/// Prevents sandbox processes, including root ones, from tracing the daemon or accessing its memory,
/// environment and file descriptors. That now requires CAP_SYS_PTRACE, and on the shared kernel only the
/// host's root has it over the daemon. For gVisor, see [`user_namespace`].
fn disable_ptrace() {
    use rustix::process::{DumpableBehavior, set_dumpable_behavior};
    if let Err(error) = set_dumpable_behavior(DumpableBehavior::NotDumpable) {
        tracing::warn!(%error, "processes of the sandbox may trace the daemon");
    }
}

/// Reports readiness as one line of JSON. Failure is not fatal, because a runner that has adopted a running
/// sandbox no longer listens.
async fn send_hello(socket: &Source, hello: &Hello) {
    let send = tokio::time::timeout(HELLO_TIMEOUT, async {
        let mut stream = socket.connect().await?;
        let mut line = serde_json::to_vec(hello).expect("a struct of strings is always JSON");
        line.push(b'\n');
        stream.write_all(&line).await?;
        stream.shutdown().await
    });
    match send.await {
        Ok(Ok(())) => tracing::info!("sent hello"),
        Ok(Err(error)) => tracing::warn!(%error, %socket, "cannot send hello"),
        Err(_) => tracing::warn!(%socket, "timed out sending hello"),
    }
}

/// Waits for a stop signal. As PID 1, the daemon accepts only signals from outside the sandbox (sender PID
/// 0), so not even a root process inside can stop it.
async fn wait_for_stop_signal(signals: &AsyncFd<SignalFd>) -> u32 {
    let is_init = rustix::process::getpid().is_init();
    loop {
        let Ok(mut ready) = signals.readable().await else { return 0 };
        match signals.get_ref().read_signal() {
            Ok(Some(info)) if !is_init || info.ssi_pid == 0 => return info.ssi_signo,
            Ok(Some(info)) => {
                tracing::warn!(from = info.ssi_pid, "a process in the sandbox asked the daemon to stop")
            }
            Ok(None) | Err(_) => ready.clear_ready(),
        }
    }
}

async fn terminate_descendants() {
    let deadline = Instant::now() + STOP_GRACE;
    let send = |pids: Vec<Pid>, signals: &[Signal]| {
        for (pid, signal) in pids.into_iter().flat_map(|pid| signals.iter().map(move |signal| (pid, *signal)))
        {
            let _ = rustix::process::kill_process(pid, signal);
        }
    };
    // A stopped process handles no signals until it receives SIGCONT.
    send(process_table::descendants(), &[Signal::TERM, Signal::CONT]);
    // Interactive shells ignore SIGTERM, so send them SIGHUP now. Other processes receive it later, because
    // it would interrupt their cleanup.
    send(process_table::terminal_session_leaders(), &[Signal::HUP]);
    let mut hang_up_at = Some(Instant::now() + SIGHUP_DELAY);
    while !process_table::descendants().is_empty() && Instant::now() < deadline {
        if hang_up_at.take_if(|at| *at <= Instant::now()).is_some() {
            send(process_table::descendants(), &[Signal::HUP]);
        }
        tokio::time::sleep(STOP_POLL_INTERVAL).await;
    }
    for pid in process_table::descendants() {
        let _ = rustix::process::kill_process(pid, Signal::KILL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> Result<Options, String> {
        Options::parse(args.iter().map(|arg| (*arg).to_owned()))
    }

    #[test]
    fn defaults_apply_without_flags() {
        let options = parse(&[]).unwrap();

        assert_eq!(options.config, Source::Path(CONFIG_PATH.into()));
        assert_eq!(options.listen.to_string(), "127.0.0.1:2280");
    }

    #[test]
    fn invalid_flags_are_rejected() {
        assert!(parse(&["--config"]).is_err());
        assert!(parse(&["--config", "fd:0"]).is_err());
        assert!(parse(&["--config", "fd:2"]).is_err());
        assert!(parse(&["--config", "fd:x"]).is_err());
        assert!(parse(&["--frobnicate", "1"]).is_err());
        assert!(parse(&["--listen", "nowhere"]).is_err());
    }
}
