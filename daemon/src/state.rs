//! The state that all request handlers share.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use tokio::sync::watch;

use crate::channel::PendingConnections;
use crate::child::environment::{Environment, Variables, account_variables};
use crate::child::launch::{Launch, Launcher};
use crate::child::shells::Shells;
use crate::desktop::Desktop;
use crate::docker::status::EngineState;
use crate::e2b::E2b;
use crate::exec::interpreter::Interpreters;
use crate::exec::jobs::Jobs;
use crate::exec::login_shell::LoginShells;
use crate::exec::pty::Terminals;
use crate::exec::session::Sessions;
use crate::git;
use crate::http::waiters::Waiters;
use crate::http::websocket::SocketLimiter;
use crate::lsp::LanguageServers;
use crate::metrics::Sampler;
use crate::services::Services;
use crate::state_dir::StateDir;
use crate::sys::accounts::{Account, AccountError, Accounts, AccountsVersion, only_root_can_modify};
use crate::sys::workers::Workers;

pub struct Daemon {
    pub launcher: Launcher,
    pub environment: Arc<Environment>,
    pub shells: Shells,
    pub login_shells: LoginShells,
    pub workers: Workers,
    pub sessions: Arc<Sessions>,
    pub state_dir: StateDir,
    pub terminals: Arc<Terminals>,
    pub interpreters: Arc<Interpreters>,
    pub jobs: Arc<Jobs>,
    pub language_servers: Arc<LanguageServers>,
    pub desktop: Arc<Desktop>,
    pub services: Arc<Services>,
    pub docker: watch::Sender<EngineState>,
    pub e2b: Arc<E2b>,
    pub metrics: Arc<Sampler>,
    pub git: Arc<git::Operations>,
    pub sockets: Arc<SocketLimiter>,
    pub waiters: Arc<Waiters>,
    pub pending_connections: Arc<PendingConnections>,
    pub work_dir: PathBuf,
    /// The image's working directory, which takes precedence over the user's home.
    image_work_dir: Option<PathBuf>,
    accounts_dir: PathBuf,
    own_port: AtomicU16,
    web_terminal_port: AtomicU16,
}

impl Daemon {
    #[allow(clippy::too_many_arguments, reason = "called once at startup, with named values")]
    pub fn new(
        launcher: Launcher,
        accounts_dir: PathBuf,
        environment: Environment,
        shells: Shells,
        workers: Workers,
        image_work_dir: Option<PathBuf>,
        own_port: u16,
        state_dir: PathBuf,
    ) -> anyhow::Result<Daemon> {
        use anyhow::Context;
        let state_dir = StateDir::new(state_dir);
        let login_shells = LoginShells::new(&state_dir).context("write the startup file of login shells")?;
        let work_dir = first_existing([image_work_dir.clone(), Some(launcher.account().home.clone())]);
        Ok(Daemon {
            launcher,
            environment: Arc::new(environment),
            shells,
            login_shells,
            workers,
            sessions: Arc::new(Sessions::new(state_dir.clone())),
            state_dir,
            terminals: Arc::default(),
            interpreters: Arc::default(),
            jobs: Arc::default(),
            language_servers: Arc::default(),
            desktop: Arc::default(),
            services: Arc::default(),
            docker: watch::Sender::new(EngineState::Disabled),
            e2b: Arc::default(),
            metrics: Arc::default(),
            git: Arc::default(),
            sockets: Arc::default(),
            waiters: Arc::default(),
            pending_connections: Arc::default(),
            work_dir,
            image_work_dir,
            accounts_dir,
            own_port: AtomicU16::new(own_port),
            web_terminal_port: AtomicU16::new(0),
        })
    }

    /// Returns the state for another user and environment. Running processes are not affected.
    pub fn with_identity(&self, user: &str, variables: &Variables) -> Result<Daemon, IdentityError> {
        let account = self.accounts().resolve(user)?;
        let shells = Shells::read(&self.accounts_dir, &account);
        let environment = Environment::for_user(&account, &shells, variables);
        Ok(self.with_account(account, shells, Arc::new(environment))?)
    }

    /// Returns new state if the account of `user` has changed, for example through `usermod`. A deleted
    /// account remains in use, so that clients can repair the account files.
    pub fn with_reloaded_account(&self, user: &str) -> std::io::Result<Option<Daemon>> {
        // A user who can edit the account files could otherwise become root despite `no_new_privs`.
        if !only_root_can_modify(&self.accounts_dir) {
            return Ok(None);
        }
        let account = self.accounts().resolve(user).ok().filter(|account| account != self.launcher.account());
        let Some(account) = account else { return Ok(None) };
        let shells = self.shells.with_login_of(&self.accounts_dir, &account);
        let reloaded = self.with_account(account, shells, self.environment.clone())?;
        self.environment.replace_account_variables(&self.account_variables(), reloaded.account_variables());
        Ok(Some(reloaded))
    }

    fn account_variables(&self) -> Variables {
        account_variables(self.launcher.account(), &self.shells.login().to_string_lossy())
    }

    fn with_account(
        &self,
        account: Account,
        shells: Shells,
        environment: Arc<Environment>,
    ) -> std::io::Result<Daemon> {
        let current = self.launcher.account();
        let workers = if account == *current { self.workers.clone() } else { Workers::start(&account)? };
        let work_dir = match account.home == current.home {
            true => self.work_dir.clone(),
            false => first_existing([self.image_work_dir.clone(), Some(account.home.clone())]),
        };
        Ok(Daemon {
            launcher: self.launcher.for_account(account),
            environment,
            shells,
            login_shells: self.login_shells.clone(),
            workers,
            sessions: self.sessions.clone(),
            state_dir: self.state_dir.clone(),
            terminals: self.terminals.clone(),
            interpreters: self.interpreters.clone(),
            jobs: self.jobs.clone(),
            language_servers: self.language_servers.clone(),
            desktop: self.desktop.clone(),
            services: self.services.clone(),
            docker: self.docker.clone(),
            e2b: self.e2b.clone(),
            metrics: self.metrics.clone(),
            git: self.git.clone(),
            sockets: self.sockets.clone(),
            waiters: self.waiters.clone(),
            pending_connections: self.pending_connections.clone(),
            work_dir,
            image_work_dir: self.image_work_dir.clone(),
            accounts_dir: self.accounts_dir.clone(),
            own_port: AtomicU16::new(self.own_port()),
            web_terminal_port: AtomicU16::new(self.web_terminal_port()),
        })
    }

    pub fn change_environment(&self, before: &Variables, after: &Variables) {
        self.environment.replace_sandbox_variables(before, after);
    }

    /// Records the bound port, which differs from the configured one if that was 0.
    pub fn set_own_port(&self, port: u16) {
        self.own_port.store(port, Ordering::Relaxed);
    }

    pub fn own_port(&self) -> u16 {
        self.own_port.load(Ordering::Relaxed)
    }

    pub fn set_web_terminal_port(&self, port: u16) {
        self.web_terminal_port.store(port, Ordering::Relaxed);
    }

    /// Returns 0 if the web terminal is not running.
    pub fn web_terminal_port(&self) -> u16 {
        self.web_terminal_port.load(Ordering::Relaxed)
    }

    /// Resolves a path against the working directory. An empty path means the working directory itself.
    pub fn resolve(&self, path: &str) -> PathBuf {
        if path.is_empty() || path == "." {
            self.work_dir.clone()
        } else {
            self.work_dir.join(Path::new(path))
        }
    }

    /// Rereads the account files, because users can be added and removed at any time.
    pub fn accounts(&self) -> Accounts {
        Accounts::read(&self.accounts_dir)
    }

    /// Returns `/etc`, or the directory that replaces it in tests.
    pub fn etc_dir(&self) -> &Path {
        &self.accounts_dir
    }

    pub fn accounts_version(&self) -> AccountsVersion {
        AccountsVersion::read(&self.accounts_dir)
    }

    /// Starts the image's entrypoint. Failure is logged, and the sandbox runs without it.
    pub async fn start_entrypoint(&self, command: &[String]) {
        let Some((program, args)) = command.split_first() else { return };
        let launch = Launch {
            program: program.into(),
            arg0: None,
            args: args.to_vec(),
            env: self.environment.with(&Default::default()),
            cwd: self.resolve(""),
        };
        if let Err(error) =
            self.sessions.start_entrypoint(&self.launcher, launch, command.join(" "), &self.workers)
        {
            tracing::warn!(%error, program, "start the entrypoint");
        }
    }
}

/// The reason why changing the sandbox's user failed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The image has no such user or group.
    #[error("{0}")]
    Account(#[from] AccountError),
    /// The worker threads could not be spawned or could not switch credentials.
    #[error("start file workers as the user: {0}")]
    Workers(#[from] std::io::Error),
}

pub fn first_existing<const N: usize>(candidates: [Option<PathBuf>; N]) -> PathBuf {
    candidates.into_iter().flatten().find(|dir| dir.is_dir()).unwrap_or_else(|| PathBuf::from("/"))
}
