//! The desktop's lifecycle: its programs, their startup order and their readiness checks.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::net::TcpStream;
use tokio::task::AbortHandle;

use super::agent::{AgentRequest, Readiness};
use super::helper::{Helper, HelperError};
use super::program::{Program, Role};
use super::recordings::Recordings;
use super::settings;
use super::{DISPLAY, Installed, NOVNC_PAGES, NOVNC_PORT, VNC_PORT, not_installed};
use crate::child::environment::{Layers, ProgramEnv, Update, Variables};
use crate::child::launch::Launch;
use crate::http::errors::ApiError;
use crate::sandbox::Sandbox;

/// Time allowed for each program to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Delay between desktop restarts if a required program keeps exiting.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Timeout for one agent request. Input runs at human speed, and a large screenshot takes about a second.
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);
const DEFAULT_SIZE: (u32, u32) = (1024, 768);
/// Limits the memory that a screenshot needs.
const SIDE_PIXELS_MAX: u32 = 3840;
/// Overrides the screen size, as WIDTHxHEIGHT.
pub const SIZE_VARIABLE: &str = "VNC_RESOLUTION";

/// Variables with which new sandbox processes find the desktop.
const PUBLISHED: [&str; 2] = ["DISPLAY", "DBUS_SESSION_BUS_ADDRESS"];

pub struct Desktop {
    pub programs: [Program; 6],
    pub agent: Helper,
    pub accessibility: Helper,
    pub recordings: Recordings,
    /// Serializes start, stop and restart.
    lifecycle_lock: tokio::sync::Mutex<()>,
    /// The environment of all desktop programs. `None` while the desktop is stopped.
    environment: Mutex<Option<Arc<ProgramEnv>>>,
    /// The task that restarts the desktop when a required program exits.
    watchdog: Mutex<Option<AbortHandle>>,
}

/// Proof that the desktop was started and not stopped since.
pub struct RunningDesktop<'a> {
    pub sandbox: &'a Sandbox,
    pub environment: Arc<ProgramEnv>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ProgramStatus {
    pub running: bool,
    pub priority: u32,
    pub auto_restart: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid: Option<i32>,
}

impl Default for Desktop {
    fn default() -> Desktop {
        Desktop {
            programs: [
                Program::new("xvfb", 100, Role::Required),
                Program::new("dbus", 120, Role::Required),
                // Start this before a client triggers D-Bus activation of a second instance.
                Program::new("atspi", 150, Role::Independent),
                Program::new("xfce4", 200, Role::Independent),
                Program::new("x11vnc", 300, Role::Independent),
                Program::new("novnc", 400, Role::Independent),
            ],
            agent: Helper::default(),
            accessibility: Helper::default(),
            recordings: Recordings::default(),
            lifecycle_lock: tokio::sync::Mutex::default(),
            environment: Mutex::default(),
            watchdog: Mutex::default(),
        }
    }
}

impl Desktop {
    pub fn program(&self, name: &str) -> Result<&Program, ApiError> {
        let names = || self.programs.iter().map(|program| program.name).collect::<Vec<_>>().join(", ");
        self.programs.iter().find(|program| program.name == name).ok_or_else(|| {
            ApiError::process_not_found(format!("unknown process {name:?}; expected one of {}", names()))
        })
    }

    pub fn statuses(&self) -> BTreeMap<&'static str, ProgramStatus> {
        let status = |program: &Program| ProgramStatus {
            running: program.pid().is_some(),
            priority: program.priority,
            auto_restart: true,
            pid: program.pid().map(|pid| pid.as_raw_nonzero().get()),
        };
        self.programs.iter().map(|program| (program.name, status(program))).collect()
    }

    /// Returns the overall status: `active`, `partial` or `inactive`.
    pub fn status(&self) -> &'static str {
        match self.programs.iter().filter(|program| program.pid().is_some()).count() {
            0 => "inactive",
            running if running == self.programs.len() => "active",
            _ => "partial",
        }
    }

    /// Returns the running desktop, or an error that explains how to start it.
    pub async fn require_running<'a>(&self, sandbox: &'a Sandbox) -> Result<RunningDesktop<'a>, ApiError> {
        match self.environment() {
            Some(environment) => Ok(RunningDesktop { sandbox, environment }),
            None => {
                self.installed(sandbox).await?;
                Err(ApiError::conflict("the desktop is not running; start it with POST /computeruse/start"))
            }
        }
    }

    /// Checks that the desktop programs are installed. This error takes precedence over others.
    pub async fn installed(&self, sandbox: &Sandbox) -> Result<Installed, ApiError> {
        let env = sandbox.environment.current();
        Installed::find(sandbox, &env).await.map_err(|missing| not_installed(&missing))
    }

    /// Starts the programs that are not running yet. If one does not become ready, the earlier ones keep
    /// running for inspection.
    pub async fn start(self: &Arc<Self>, sandbox: &Arc<Sandbox>) -> Result<(), ApiError> {
        let installed = self.installed(sandbox).await?;
        let _guard = self.lifecycle_lock.lock().await;
        let runtime_dir = runtime_dir(sandbox).await?;
        let environment = match self.environment() {
            Some(environment) => environment,
            None => {
                let environment = Arc::new(environment(sandbox, &runtime_dir));
                *lock(&self.environment) = Some(environment.clone());
                environment
            }
        };
        let live = RunningDesktop { sandbox, environment };
        self.start_in_order(&installed, &live, &runtime_dir).await?;
        publish(sandbox, &live.environment);
        lock(&self.watchdog)
            .get_or_insert_with(|| tokio::spawn(watchdog(self.clone(), sandbox.clone())).abort_handle());
        Ok(())
    }

    async fn start_in_order(
        &self,
        installed: &Installed,
        live: &RunningDesktop<'_>,
        runtime_dir: &Path,
    ) -> Result<(), ApiError> {
        create_x11_socket_dir();
        for program in &self.programs {
            self.start_one(program, installed, live, runtime_dir).await?;
        }
        Ok(())
    }

    pub async fn stop(&self, sandbox: &Sandbox) {
        // Abort the watchdog before locking. Otherwise a restart in progress would have to finish first.
        self.abort_watchdog();
        let _guard = self.lifecycle_lock.lock().await;
        self.abort_watchdog();
        let environment = lock(&self.environment).take();
        if let Some(environment) = environment {
            unpublish(sandbox, &environment);
        }
        self.recordings.stop_all(sandbox).await;
        self.stop_in_order(sandbox).await;
    }

    /// Disables restarts during daemon shutdown, which terminates the programs along with all other
    /// processes.
    pub fn stop_supervising(&self) {
        self.abort_watchdog();
        self.programs.iter().for_each(Program::stop_supervising);
    }

    fn abort_watchdog(&self) {
        if let Some(watchdog) = lock(&self.watchdog).take() {
            watchdog.abort();
        }
    }

    async fn stop_in_order(&self, sandbox: &Sandbox) {
        self.accessibility.stop().await;
        self.agent.stop().await;
        for program in self.programs.iter().rev() {
            program.stop(&sandbox.launcher.reaper).await;
        }
    }

    /// Restarts all programs, because they cannot recover from losing the display or the bus.
    async fn restart_all(&self, sandbox: &Sandbox) -> Result<(), ApiError> {
        let installed = self.installed(sandbox).await?;
        let _guard = self.lifecycle_lock.lock().await;
        let live = self.require_running(sandbox).await?;
        let runtime_dir = runtime_dir(sandbox).await?;
        self.stop_in_order(sandbox).await;
        self.start_in_order(&installed, &live, &runtime_dir).await
    }

    /// Restarts one program, or the whole desktop if others depend on that program.
    pub async fn restart(&self, name: &str, sandbox: &Sandbox) -> Result<(), ApiError> {
        let program = self.program(name)?;
        let installed = self.installed(sandbox).await?;
        if program.role == Role::Required {
            return self.restart_all(sandbox).await;
        }
        let _guard = self.lifecycle_lock.lock().await;
        let live = self.require_running(sandbox).await?;
        let runtime_dir = runtime_dir(sandbox).await?;
        program.stop(&sandbox.launcher.reaper).await;
        self.start_one(program, &installed, &live, &runtime_dir).await
    }

    /// Starts a program and waits until it is ready. The start is retried, because a required program exits
    /// if a previous instance still holds its display or socket.
    async fn start_one(
        &self,
        program: &Program,
        installed: &Installed,
        live: &RunningDesktop<'_>,
        runtime_dir: &Path,
    ) -> Result<(), ApiError> {
        let ready = async {
            loop {
                let launch = launch(program.name, installed, live, runtime_dir);
                program.ensure_running(&live.sandbox.launcher, launch);
                if program.pid().is_some() && self.is_ready(program.name, live, runtime_dir).await {
                    return;
                }
                tokio::time::sleep(READY_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(READY_TIMEOUT, ready).await.map_err(|_| {
            let line = program.errors.last_line().or_else(|| program.output.last_line());
            ApiError::unavailable(format!(
                "{} was not ready within {} s{}; see GET /computeruse/process/{}/errors",
                program.name,
                READY_TIMEOUT.as_secs(),
                line.map_or_else(String::new, |line| format!("; last output: {line}")),
                program.name,
            ))
        })
    }

    async fn is_ready(&self, name: &str, live: &RunningDesktop<'_>, runtime_dir: &Path) -> bool {
        let readiness = async || {
            let readiness = self.call_agent(live, &AgentRequest::Readiness).await.ok()?;
            serde_json::from_str::<Readiness>(readiness.get()).ok()
        };
        match name {
            "xvfb" => readiness().await.is_some(),
            "xfce4" => readiness().await.is_some_and(|readiness| readiness.window_manager),
            "atspi" => readiness().await.is_some_and(|readiness| readiness.accessibility),
            "x11vnc" => is_listening(VNC_PORT).await,
            "novnc" => is_listening(NOVNC_PORT).await,
            _ => {
                let socket = runtime_dir.join("bus");
                let connect = move || std::os::unix::net::UnixStream::connect(socket).is_ok();
                live.sandbox.workers.run(connect).await
            }
        }
    }

    pub async fn call_agent(
        &self,
        live: &RunningDesktop<'_>,
        request: &AgentRequest,
    ) -> Result<Box<RawValue>, ApiError> {
        let launch = || live.launch("/proc/self/exe".into(), &["desktop-agent"]);
        let payload = serde_json::to_value(request).expect("the request is serializable");
        let response = self.agent.call(&live.sandbox.launcher, launch, &payload, AGENT_TIMEOUT).await;
        response.map_err(|error| match error {
            HelperError::Refused(message) | HelperError::Unknown(message) => ApiError::bad_request(message),
            HelperError::Unavailable(message) => {
                ApiError::unavailable(format!("the desktop does not respond: {message}"))
            }
        })
    }

    fn environment(&self) -> Option<Arc<ProgramEnv>> {
        lock(&self.environment).clone()
    }
}

/// Restarts the desktop when a required program exits. Runs until the desktop is stopped.
async fn watchdog(desktop: Arc<Desktop>, sandbox: Arc<Sandbox>) {
    let required = || desktop.programs.iter().filter(|program| program.role == Role::Required);
    loop {
        let exits = required().map(|program| Box::pin(program.exited()));
        futures_util::future::select_all(exits).await;
        // The exit may be part of a requested restart. Wait for that to finish, then check again.
        let _ = desktop.lifecycle_lock.lock().await;
        if required().all(|program| program.pid().is_some()) {
            continue;
        }
        tracing::warn!("a required desktop process exited; restarting the desktop");
        if let Err(error) = desktop.restart_all(&sandbox).await {
            tracing::warn!(%error, "cannot restart the desktop");
        }
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl RunningDesktop<'_> {
    pub fn launch(&self, program: PathBuf, args: &[&str]) -> Launch {
        Launch {
            program,
            arg0: None,
            args: args.iter().map(|arg| (*arg).to_owned()).collect(),
            env: (*self.environment).clone(),
            cwd: self.sandbox.resolve(""),
        }
    }
}

fn launch(name: &str, installed: &Installed, live: &RunningDesktop<'_>, runtime_dir: &Path) -> Launch {
    let (width, height) = size(&live.environment);
    let (screen, vnc) = (format!("{width}x{height}x24"), VNC_PORT.to_string());
    let (listen_addr, target) = (format!("127.0.0.1:{NOVNC_PORT}"), format!("127.0.0.1:{VNC_PORT}"));
    let bus = format!("--address=unix:path={}/bus", runtime_dir.display());
    match name {
        // Any process in the sandbox may connect. The server is unreachable from outside.
        "xvfb" => live.launch(
            installed.xvfb.clone(),
            &[DISPLAY, "-screen", "0", &screen, "-ac", "-nolisten", "tcp", "-noreset"],
        ),
        "dbus" => live.launch(installed.dbus.clone(), &["--session", "--nofork", "--nopidfile", &bus]),
        "xfce4" => live.launch(installed.session.clone(), &[]),
        // Advertise accessibility as enabled. Otherwise browsers do not expose their contents.
        "atspi" => live.launch(installed.atspi.clone(), &["--launch-immediately", "--a11y=1"]),
        "x11vnc" => {
            let args = [
                "-display",
                DISPLAY,
                "-rfbport",
                &vnc,
                "-localhost",
                "-forever",
                "-shared",
                "-nopw",
                "-noxrecord",
                "-noipv6",
                "-quiet",
            ];
            live.launch(installed.x11vnc.clone(), &args)
        }
        _ => live.launch(installed.websockify.clone(), &["--web", NOVNC_PAGES, &listen_addr, &target]),
    }
}

/// Builds the environment of the desktop programs.
fn environment(sandbox: &Sandbox, runtime_dir: &Path) -> ProgramEnv {
    let bus = format!("unix:path={}/bus", runtime_dir.display());
    let overrides = [
        ("DISPLAY", DISPLAY.to_owned()),
        ("DBUS_SESSION_BUS_ADDRESS", bus),
        ("XDG_RUNTIME_DIR", runtime_dir.display().to_string()),
        ("XDG_CONFIG_DIRS", format!("{}/{}:/etc/xdg", runtime_dir.display(), settings::CONFIG_DIR)),
        ("XDG_SESSION_TYPE", "x11".into()),
        ("XDG_CURRENT_DESKTOP", "XFCE".into()),
        ("GDK_BACKEND", "x11".into()),
        ("QT_ACCESSIBILITY", "1".into()),
        ("QT_LINUX_ACCESSIBILITY_ALWAYS_ON", "1".into()),
    ];
    sandbox.environment.build(Layers {
        removed: Some(|name| {
            ["WAYLAND_DISPLAY", "XAUTHORITY", "SESSION_MANAGER", "NO_AT_BRIDGE"].contains(&name)
        }),
        overrides: overrides.map(|(name, value)| (name.to_owned(), value)).into(),
        ..Layers::default()
    })
}

/// Adds the desktop's variables to the sandbox environment, unless the user has set them.
fn publish(sandbox: &Sandbox, environment: &Variables) {
    let present = sandbox.environment.current();
    let set = PUBLISHED.into_iter().filter(|name| !present.contains_key(*name));
    let set = set.filter_map(|name| Some((name.to_owned(), environment.get(name)?.clone()))).collect();
    sandbox.environment.update(Update { set, unset: Vec::new(), unset_value_prefix: None });
}

fn unpublish(sandbox: &Sandbox, environment: &Variables) {
    let present = sandbox.environment.current();
    let is_unchanged = |name: &&str| present.get(*name) == environment.get(*name);
    let unset = PUBLISHED.into_iter().filter(is_unchanged).map(str::to_owned).collect();
    sandbox.environment.update(Update { set: Variables::new(), unset, unset_value_prefix: None });
}

/// Returns the screen size in pixels for the next desktop start.
pub fn size(environment: &Variables) -> (u32, u32) {
    let parse = |text: &str| {
        let (width, height) = text.split_once('x')?;
        let side = |text: &str| text.trim().parse().ok().filter(|side| (64..=SIDE_PIXELS_MAX).contains(side));
        Some((side(width)?, side(height)?))
    };
    environment.get(SIZE_VARIABLE).and_then(|text| parse(text)).unwrap_or(DEFAULT_SIZE)
}

/// Creates the user's private runtime directory for sockets, and verifies its owner and mode.
async fn runtime_dir(sandbox: &Sandbox) -> Result<PathBuf, ApiError> {
    use std::os::unix::fs::{DirBuilderExt, MetadataExt};
    let uid = sandbox.launcher.account().uid;
    let dir = std::env::temp_dir().join(format!("atoll-desktop-{uid}"));
    let created = dir.clone();
    let create = move || {
        match std::fs::DirBuilder::new().mode(0o700).create(&created) {
            Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let metadata = std::fs::symlink_metadata(&created)?;
        let is_private = metadata.is_dir() && metadata.uid() == uid && metadata.mode() & 0o077 == 0;
        if !is_private {
            return Err(std::io::ErrorKind::PermissionDenied.into());
        }
        settings::write(&created.join(settings::CONFIG_DIR))
    };
    let created = sandbox.workers.run(create).await;
    created.map_err(|error| ApiError::unavailable(format!("cannot create {}: {error}", dir.display())))?;
    Ok(dir)
}

/// Creates `/tmp/.X11-unix`. A non-root X server does not create it, and then listens where some clients do
/// not look.
fn create_x11_socket_dir() {
    use rustix::fs::{Mode, OFlags};
    const DIR: &std::ffi::CStr = c"/tmp/.X11-unix";
    // Only the last component is created. An existing entry of any type is left alone.
    if rustix::fs::mkdir(DIR, Mode::from_raw_mode(0o755)).is_err() {
        return;
    }
    // The daemon owns the directory and `/tmp` has the sticky bit, so the user cannot have replaced it.
    let opened = rustix::fs::open(DIR, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
    let opened = opened.and_then(|dir| rustix::fs::fchmod(dir, Mode::from_raw_mode(0o1777)));
    if let Err(error) = opened {
        tracing::warn!(%error, "cannot set up /tmp/.X11-unix");
    }
}

async fn is_listening(port: u16) -> bool {
    let connect = TcpStream::connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    matches!(tokio::time::timeout(Duration::from_secs(1), connect).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_size_falls_back_to_the_default() {
        let size_for = |text: &str| size(&[(SIZE_VARIABLE.to_owned(), text.to_owned())].into());

        assert_eq!(size_for("1280x720"), (1280, 720));
        for invalid in ["", "1280", "0x0", "99999x720", "-1x5", "ax5"] {
            assert_eq!(size_for(invalid), DEFAULT_SIZE, "{invalid}");
        }
    }
}
