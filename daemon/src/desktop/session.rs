//! The desktop's lifecycle: its programs, their startup order and their readiness checks.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::Serialize;
use serde_json::value::RawValue;
use tokio::net::TcpStream;
use tokio::task::AbortHandle;

use super::agent::{Ask, Seen};
use super::helper::{Helper, HelperError};
use super::program::{Program, Role};
use super::recordings::Recordings;
use super::settings;
use super::{DISPLAY, Installed, NOVNC_PAGES, NOVNC_PORT, VNC_PORT, not_installed};
use crate::exec::environment::{Update, Variables};
use crate::exec::launch::Launch;
use crate::http::errors::ApiError;
use crate::state::Daemon;

/// Time allowed for each program to become ready.
const READY_DEADLINE: Duration = Duration::from_secs(20);
const READY_POLL: Duration = Duration::from_millis(50);
/// Delay between desktop restarts if a required program keeps exiting.
const REBUILD_PAUSE: Duration = Duration::from_secs(1);
/// Timeout for one agent request. Input runs at human speed, and a large screenshot takes about a second.
const ASK_DEADLINE: Duration = Duration::from_secs(15);
const SIZE: (u32, u32) = (1024, 768);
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
    changing: tokio::sync::Mutex<()>,
    /// The environment of all desktop programs. `None` while the desktop is stopped.
    environment: Mutex<Option<Arc<Variables>>>,
    /// The task that restarts the desktop when a required program exits.
    guard: Mutex<Option<AbortHandle>>,
}

/// Proof that the desktop was started and not stopped since.
pub struct Live<'a> {
    pub daemon: &'a Daemon,
    pub environment: Arc<Variables>,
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
                Program::new("xvfb", 100, Role::Foundation),
                Program::new("dbus", 120, Role::Foundation),
                // Start this before a client triggers D-Bus activation of a second instance.
                Program::new("atspi", 150, Role::Alone),
                Program::new("xfce4", 200, Role::Alone),
                Program::new("x11vnc", 300, Role::Alone),
                Program::new("novnc", 400, Role::Alone),
            ],
            agent: Helper::default(),
            accessibility: Helper::default(),
            recordings: Recordings::default(),
            changing: tokio::sync::Mutex::default(),
            environment: Mutex::default(),
            guard: Mutex::default(),
        }
    }
}

impl Desktop {
    pub fn program(&self, name: &str) -> Result<&Program, ApiError> {
        let names = || self.programs.iter().map(|program| program.name).collect::<Vec<_>>().join(", ");
        self.programs
            .iter()
            .find(|program| program.name == name)
            .ok_or_else(|| ApiError::process_not_found(format!("no process {name:?}; there are {}", names())))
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
    pub async fn live<'a>(&self, daemon: &'a Daemon) -> Result<Live<'a>, ApiError> {
        match self.environment() {
            Some(environment) => Ok(Live { daemon, environment }),
            None => {
                self.installed(daemon).await?;
                Err(ApiError::conflict("the desktop is not running; start it with POST /computeruse/start"))
            }
        }
    }

    /// Checks that the desktop programs are installed. This error takes precedence over others.
    pub async fn installed(&self, daemon: &Daemon) -> Result<Installed, ApiError> {
        let env = daemon.environment.with(&Variables::new());
        Installed::find(daemon, &env).await.map_err(|missing| not_installed(&missing))
    }

    /// Starts the programs that are not running yet. If one does not become ready, the earlier ones keep
    /// running for inspection.
    pub async fn start(&self, daemon: &Arc<Daemon>) -> Result<(), ApiError> {
        let installed = self.installed(daemon).await?;
        let _changing = self.changing.lock().await;
        let runtime_dir = runtime_dir(daemon).await?;
        let environment = match self.environment() {
            Some(environment) => environment,
            None => {
                let environment = Arc::new(environment(daemon, &runtime_dir));
                *held(&self.environment) = Some(environment.clone());
                environment
            }
        };
        let live = Live { daemon, environment };
        self.start_in_order(&installed, &live, &runtime_dir).await?;
        publish(daemon, &live.environment);
        held(&self.guard).get_or_insert_with(|| tokio::spawn(guard(daemon.clone())).abort_handle());
        Ok(())
    }

    async fn start_in_order(
        &self,
        installed: &Installed,
        live: &Live<'_>,
        runtime_dir: &Path,
    ) -> Result<(), ApiError> {
        make_socket_folder();
        for program in &self.programs {
            self.start_one(program, installed, live, runtime_dir).await?;
        }
        Ok(())
    }

    pub async fn stop(&self, daemon: &Daemon) {
        // Abort the watchdog before locking. Otherwise a restart in progress would have to finish first.
        self.dismiss_guard();
        let _changing = self.changing.lock().await;
        self.dismiss_guard();
        let environment = held(&self.environment).take();
        if let Some(environment) = environment {
            withdraw(daemon, &environment);
        }
        self.recordings.stop_all(daemon).await;
        self.stop_in_order(daemon).await;
    }

    /// Disables restarts during daemon shutdown, which terminates the programs along with all other
    /// processes.
    pub fn let_go(&self) {
        self.dismiss_guard();
        self.programs.iter().for_each(Program::let_go);
    }

    fn dismiss_guard(&self) {
        if let Some(guard) = held(&self.guard).take() {
            guard.abort();
        }
    }

    async fn stop_in_order(&self, daemon: &Daemon) {
        self.accessibility.end().await;
        self.agent.end().await;
        for program in self.programs.iter().rev() {
            program.stop(&daemon.launcher.reaper).await;
        }
    }

    /// Restarts all programs, because they cannot recover from losing the display or the bus.
    async fn rebuild(&self, daemon: &Daemon) -> Result<(), ApiError> {
        let installed = self.installed(daemon).await?;
        let _changing = self.changing.lock().await;
        let live = self.live(daemon).await?;
        let runtime_dir = runtime_dir(daemon).await?;
        self.stop_in_order(daemon).await;
        self.start_in_order(&installed, &live, &runtime_dir).await
    }

    /// Restarts one program, or the whole desktop if others depend on that program.
    pub async fn restart(&self, name: &str, daemon: &Daemon) -> Result<(), ApiError> {
        let program = self.program(name)?;
        let installed = self.installed(daemon).await?;
        if program.role == Role::Foundation {
            return self.rebuild(daemon).await;
        }
        let _changing = self.changing.lock().await;
        let live = self.live(daemon).await?;
        let runtime_dir = runtime_dir(daemon).await?;
        program.stop(&daemon.launcher.reaper).await;
        self.start_one(program, &installed, &live, &runtime_dir).await
    }

    /// Starts a program and waits until it is ready. The start is retried, because a required program exits
    /// if a previous instance still holds its display or socket.
    async fn start_one(
        &self,
        program: &Program,
        installed: &Installed,
        live: &Live<'_>,
        runtime_dir: &Path,
    ) -> Result<(), ApiError> {
        let ready = async {
            loop {
                let launch = launch(program.name, installed, live, runtime_dir);
                program.keep(&live.daemon.launcher, launch);
                if program.pid().is_some() && self.is_ready(program.name, live, runtime_dir).await {
                    return;
                }
                tokio::time::sleep(READY_POLL).await;
            }
        };
        tokio::time::timeout(READY_DEADLINE, ready).await.map_err(|_| {
            let words = program.errors.last_line().or_else(|| program.output.last_line());
            ApiError::unavailable(format!(
                "{} was not ready within {} s{}; see GET /computeruse/process/{}/errors",
                program.name,
                READY_DEADLINE.as_secs(),
                words.map_or_else(String::new, |words| format!("; last output: {words}")),
                program.name,
            ))
        })
    }

    async fn is_ready(&self, name: &str, live: &Live<'_>, runtime_dir: &Path) -> bool {
        let seen = async || {
            let seen = self.ask(live, &Ask::Seen).await.ok()?;
            serde_json::from_str::<Seen>(seen.get()).ok()
        };
        match name {
            "xvfb" => seen().await.is_some(),
            "xfce4" => seen().await.is_some_and(|seen| seen.window_manager),
            "atspi" => seen().await.is_some_and(|seen| seen.accessibility),
            "x11vnc" => listens(VNC_PORT).await,
            "novnc" => listens(NOVNC_PORT).await,
            _ => {
                let socket = runtime_dir.join("bus");
                let connect = move || std::os::unix::net::UnixStream::connect(socket).is_ok();
                live.daemon.workers.run(connect).await
            }
        }
    }

    pub async fn ask(&self, live: &Live<'_>, ask: &Ask) -> Result<Box<RawValue>, ApiError> {
        let launch = || live.launch("/proc/self/exe".into(), &["desktop-agent"]);
        let question = serde_json::to_value(ask).expect("the request is serializable");
        let answer = self.agent.ask(&live.daemon.launcher, launch, &question, ASK_DEADLINE).await;
        answer.map_err(|error| match error {
            HelperError::Refused(why) | HelperError::Unknown(why) => ApiError::bad_request(why),
            HelperError::Unavailable(why) => {
                ApiError::unavailable(format!("the desktop does not respond: {why}"))
            }
        })
    }

    fn environment(&self) -> Option<Arc<Variables>> {
        held(&self.environment).clone()
    }
}

/// Restarts the desktop when a required program exits. Runs until the desktop is stopped.
async fn guard(daemon: Arc<Daemon>) {
    let desktop = &daemon.desktop;
    let foundations = || desktop.programs.iter().filter(|program| program.role == Role::Foundation);
    loop {
        let ends = foundations().map(|program| Box::pin(program.ended()));
        futures_util::future::select_all(ends).await;
        // The exit may be part of a requested restart. Wait for that to finish, then check again.
        let _ = desktop.changing.lock().await;
        if foundations().all(|program| program.pid().is_some()) {
            continue;
        }
        tracing::warn!("a required desktop process exited; restarting the desktop");
        if let Err(error) = desktop.rebuild(&daemon).await {
            tracing::warn!(%error, "cannot restart the desktop");
        }
        tokio::time::sleep(REBUILD_PAUSE).await;
    }
}

fn held<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Live<'_> {
    pub fn launch(&self, program: PathBuf, args: &[&str]) -> Launch {
        Launch {
            program,
            arg0: None,
            args: args.iter().map(|arg| (*arg).to_owned()).collect(),
            env: (*self.environment).clone(),
            cwd: self.daemon.resolve(""),
        }
    }
}

fn launch(name: &str, installed: &Installed, live: &Live<'_>, runtime_dir: &Path) -> Launch {
    let (width, height) = size(&live.environment);
    let (screen, vnc) = (format!("{width}x{height}x24"), VNC_PORT.to_string());
    let (door, target) = (format!("127.0.0.1:{NOVNC_PORT}"), format!("127.0.0.1:{VNC_PORT}"));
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
        _ => live.launch(installed.websockify.clone(), &["--web", NOVNC_PAGES, &door, &target]),
    }
}

/// Builds the environment of the desktop programs.
fn environment(daemon: &Daemon, runtime_dir: &Path) -> Variables {
    let bus = format!("unix:path={}/bus", runtime_dir.display());
    let own = [
        ("DISPLAY", DISPLAY.to_owned()),
        ("DBUS_SESSION_BUS_ADDRESS", bus),
        ("XDG_RUNTIME_DIR", runtime_dir.display().to_string()),
        ("XDG_CONFIG_DIRS", format!("{}/{}:/etc/xdg", runtime_dir.display(), settings::FOLDER)),
        ("XDG_SESSION_TYPE", "x11".into()),
        ("XDG_CURRENT_DESKTOP", "XFCE".into()),
        ("GDK_BACKEND", "x11".into()),
        ("QT_ACCESSIBILITY", "1".into()),
        ("QT_LINUX_ACCESSIBILITY_ALWAYS_ON", "1".into()),
    ];
    let mut environment =
        daemon.environment.with(&own.map(|(name, value)| (name.to_owned(), value)).into_iter().collect());
    for of_another in ["WAYLAND_DISPLAY", "XAUTHORITY", "SESSION_MANAGER", "NO_AT_BRIDGE"] {
        environment.remove(of_another);
    }
    environment
}

/// Adds the desktop's variables to the sandbox environment, unless the user has set them.
fn publish(daemon: &Daemon, environment: &Variables) {
    let present = daemon.environment.with(&Variables::new());
    let set = PUBLISHED.into_iter().filter(|name| !present.contains_key(*name));
    let set = set.filter_map(|name| Some((name.to_owned(), environment.get(name)?.clone()))).collect();
    daemon.environment.update(Update { set, unset: Vec::new(), unset_value_prefix: None });
}

fn withdraw(daemon: &Daemon, environment: &Variables) {
    let present = daemon.environment.with(&Variables::new());
    let is_ours = |name: &&str| present.get(*name) == environment.get(*name);
    let unset = PUBLISHED.into_iter().filter(is_ours).map(str::to_owned).collect();
    daemon.environment.update(Update { set: Variables::new(), unset, unset_value_prefix: None });
}

/// Returns the screen size in pixels for the next desktop start.
pub fn size(environment: &Variables) -> (u32, u32) {
    let parse = |text: &str| {
        let (width, height) = text.split_once('x')?;
        let side = |text: &str| text.trim().parse().ok().filter(|side| (64..=SIDE_PIXELS_MAX).contains(side));
        Some((side(width)?, side(height)?))
    };
    environment.get(SIZE_VARIABLE).and_then(|text| parse(text)).unwrap_or(SIZE)
}

/// Creates the user's private runtime directory for sockets, and verifies its owner and mode.
async fn runtime_dir(daemon: &Daemon) -> Result<PathBuf, ApiError> {
    use std::os::unix::fs::{DirBuilderExt, MetadataExt};
    let uid = daemon.launcher.account().uid;
    let dir = std::env::temp_dir().join(format!("atoll-desktop-{uid}"));
    let made = dir.clone();
    let make = move || {
        match std::fs::DirBuilder::new().mode(0o700).create(&made) {
            Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let metadata = std::fs::symlink_metadata(&made)?;
        let is_own = metadata.is_dir() && metadata.uid() == uid && metadata.mode() & 0o077 == 0;
        if !is_own {
            return Err(std::io::ErrorKind::PermissionDenied.into());
        }
        settings::write(&made.join(settings::FOLDER))
    };
    let made = daemon.workers.run(make).await;
    made.map_err(|error| ApiError::unavailable(format!("cannot create {}: {error}", dir.display())))?;
    Ok(dir)
}

/// Creates `/tmp/.X11-unix`. A non-root X server does not create it, and then listens where some clients do
/// not look.
fn make_socket_folder() {
    use rustix::fs::{Mode, OFlags};
    const FOLDER: &std::ffi::CStr = c"/tmp/.X11-unix";
    // Only the last component is created. An existing entry of any type is left alone.
    if rustix::fs::mkdir(FOLDER, Mode::from_raw_mode(0o755)).is_err() {
        return;
    }
    // The daemon owns the directory and `/tmp` has the sticky bit, so the user cannot have replaced it.
    let opened =
        rustix::fs::open(FOLDER, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
    let opened = opened.and_then(|folder| rustix::fs::fchmod(folder, Mode::from_raw_mode(0o1777)));
    if let Err(error) = opened {
        tracing::warn!(%error, "cannot set up /tmp/.X11-unix");
    }
}

async fn listens(port: u16) -> bool {
    let connect = TcpStream::connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    matches!(tokio::time::timeout(Duration::from_secs(1), connect).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_that_makes_no_sense_is_not_taken() {
        let of = |text: &str| size(&[(SIZE_VARIABLE.to_owned(), text.to_owned())].into());

        assert_eq!(of("1280x720"), (1280, 720));
        for odd in ["", "1280", "0x0", "99999x720", "-1x5", "ax5"] {
            assert_eq!(of(odd), SIZE, "{odd}");
        }
    }
}
