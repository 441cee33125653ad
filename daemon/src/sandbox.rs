//! The sandbox as its user sees it: the context in which processes run and files are accessed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::child::environment::{ClientUpdates, Environment, OtherUser, Variables, account_variables};
use crate::child::launch::Launcher;
use crate::child::shells::Shells;
use crate::sys::accounts::{Account, AccountError, Accounts, AccountsVersion, only_root_can_modify};
use crate::sys::path_lookup::in_path;
use crate::sys::workers::Workers;

/// A change of the user or of the user's account creates a new value, which only later requests get.
pub struct Sandbox {
    pub launcher: Launcher,
    pub environment: Arc<Environment>,
    pub shells: Shells,
    pub workers: Workers,
    pub work_dir: PathBuf,
    /// The image's working directory, which takes precedence over the user's home.
    image_work_dir: Option<PathBuf>,
    accounts_dir: PathBuf,
}

impl Sandbox {
    /// Starts the file workers for the launcher's account. `variables` are the sandbox's own.
    pub fn new(
        launcher: Launcher,
        accounts_dir: PathBuf,
        variables: &Variables,
        image_work_dir: Option<PathBuf>,
    ) -> io::Result<Sandbox> {
        let account = launcher.account();
        let shells = Shells::read(&accounts_dir, account);
        Ok(Sandbox {
            environment: Arc::new(Environment::for_user(account, &shells, variables)),
            shells,
            workers: Workers::start(account)?,
            work_dir: first_existing([image_work_dir.clone(), Some(account.home.clone())]),
            launcher,
            image_work_dir,
            accounts_dir,
        })
    }

    /// Returns the context for another user and environment. Running processes are not affected.
    pub fn with_identity(&self, user: &str, variables: &Variables) -> Result<Sandbox, IdentityError> {
        let account = self.accounts().resolve(user)?;
        let shells = Shells::read(&self.accounts_dir, &account);
        let environment = Environment::for_user(&account, &shells, variables);
        Ok(self.with_account(account, shells, Arc::new(environment))?)
    }

    /// Returns a new context if the account of `user` has changed, for example through `usermod`. A deleted
    /// account remains in use, so that clients can repair the account files.
    pub fn with_reloaded_account(&self, user: &str) -> io::Result<Option<Sandbox>> {
        // A user who can edit the account files could otherwise become root despite `no_new_privs`.
        if !only_root_can_modify(&self.accounts_dir) {
            return Ok(None);
        }
        let account = self.accounts().resolve(user).ok().filter(|account| account != self.launcher.account());
        let Some(account) = account else { return Ok(None) };
        let shells = self.shells.with_login_of(&self.accounts_dir, &account);
        let reloaded = self.with_account(account, shells, self.environment.clone())?;
        self.environment.replace_account_variables(reloaded.account_variables());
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
    ) -> io::Result<Sandbox> {
        let current = self.launcher.account();
        let workers = if account == *current { self.workers.clone() } else { Workers::start(&account)? };
        let work_dir = match account.home == current.home {
            true => self.work_dir.clone(),
            false => first_existing([self.image_work_dir.clone(), Some(account.home.clone())]),
        };
        Ok(Sandbox {
            launcher: self.launcher.for_account(account),
            environment,
            shells,
            workers,
            work_dir,
            image_work_dir: self.image_work_dir.clone(),
            accounts_dir: self.accounts_dir.clone(),
        })
    }

    /// Describes an account other than the sandbox user's, for the environment of its programs.
    pub fn other_user(&self, account: &Account, updates: ClientUpdates) -> OtherUser {
        let shell = self.shells.login_of(account);
        OtherUser { variables: account_variables(account, &shell.to_string_lossy()), updates }
    }

    /// Resolves a path against the working directory. An empty path means the working directory itself.
    pub fn resolve(&self, path: &str) -> PathBuf {
        if path.is_empty() || path == "." {
            self.work_dir.clone()
        } else {
            self.work_dir.join(Path::new(path))
        }
    }

    /// Returns the first of `names` that is in the `PATH` of `env`. Searches as the user, because `PATH` may
    /// contain root-only directories.
    pub async fn first_in_path(
        &self,
        env: &Variables,
        names: &'static [&'static str],
    ) -> Option<(&'static str, PathBuf)> {
        let path = env.get("PATH")?.clone();
        let find = move || names.iter().find_map(|name| Some((*name, in_path(&path, name)?)));
        self.workers.run(find).await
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
}

/// The reason why changing the sandbox's user failed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The image has no such user or group.
    #[error("{0}")]
    Account(#[from] AccountError),
    /// The worker threads could not be spawned or could not switch credentials.
    #[error("start file workers as the user: {0}")]
    Workers(#[from] io::Error),
}

fn first_existing<const N: usize>(candidates: [Option<PathBuf>; N]) -> PathBuf {
    candidates.into_iter().flatten().find(|dir| dir.is_dir()).unwrap_or_else(|| PathBuf::from("/"))
}
