//! Builds the environment of every program that the daemon starts. Later layers override earlier ones:
//!
//! 1. [`Layers::defaults`]
//! 2. [`DEFAULTS`], the image, the user's account, the sandbox, and `POST /env`
//! 3. [`Layers::other_user`]
//! 4. [`Layers::terminal`]
//! 5. [`Layers::overrides`]

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::ops::Deref;

use parking_lot::Mutex;

use super::shells::Shells;
use crate::sys::accounts::Account;
use crate::sys::resources::{self, LIMIT_VARIABLES};

pub type Variables = BTreeMap<String, String>;

/// Linux's limit for one argument or `NAME=value` string, including the terminating NUL.
pub const ARG_BYTES_MAX: usize = 128 * 1024;

/// The terminal type for clients that do not name one.
pub const DEFAULT_TERM: &str = "xterm-256color";

const DEFAULTS: [(&str, &str); 3] = [
    ("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"),
    ("LANG", "C.UTF-8"),
    ("TERM", DEFAULT_TERM),
];

/// Read by OpenMP, BLAS and `nproc`. Defaults to the sandbox's current CPU count.
const THREADS: &str = "OMP_NUM_THREADS";

/// A program's complete environment. Only this module creates one, and a program cannot start without one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProgramEnv(Variables);

impl Deref for ProgramEnv {
    type Target = Variables;

    fn deref(&self) -> &Variables {
        &self.0
    }
}

impl ProgramEnv {
    /// For a check whose result the sandbox's variables must not influence.
    pub fn empty() -> ProgramEnv {
        ProgramEnv(Variables::new())
    }

    /// As in Docker, a build step gets only the variables of the Dockerfile, and `HOME`.
    pub fn for_build_step(mut variables: Variables, account: &Account) -> ProgramEnv {
        variables.entry("HOME".to_owned()).or_insert_with(|| account.home.to_string_lossy().into_owned());
        ProgramEnv(variables)
    }

    /// Sets a variable with which the daemon controls the program, and returns its previous value.
    pub fn set(&mut self, name: &str, value: String) -> Option<String> {
        self.0.insert(name.to_owned(), value)
    }

    /// Removes and returns the variables that are too long for `execve`.
    pub fn take_too_long(&mut self) -> Variables {
        let all = std::mem::take(&mut self.0).into_iter();
        let too_long;
        (too_long, self.0) = all.partition(|(name, value)| is_variable_too_long(name, value));
        too_long
    }
}

/// What one way to start a program changes in the sandbox's environment.
#[derive(Default)]
pub struct Layers<'a> {
    /// Variables that apply unless the sandbox sets them.
    pub defaults: Variables,
    /// Set if the program does not run as the sandbox's user.
    pub other_user: Option<OtherUser>,
    /// Selects variables that the program must not inherit.
    pub removed: Option<fn(&str) -> bool>,
    /// The type of the program's terminal. It describes the client, so the sandbox's `TERM` does not apply.
    pub terminal: Option<&'a str>,
    pub overrides: Variables,
}

pub struct OtherUser {
    /// See [`account_variables`].
    pub variables: Variables,
    pub updates: ClientUpdates,
}

/// Whether another user's program gets the changes from `POST /env`. They let a toolbox client run code as
/// that user, for example through `LD_PRELOAD`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientUpdates {
    /// The client may act as that user anyway.
    Applied,
    Ignored,
}

pub struct Environment(Mutex<Sources>);

struct Sources {
    /// [`DEFAULTS`], the image and the account.
    base: Variables,
    /// The sandbox's variables as the node sent them.
    sandbox: Variables,
    /// Both of the above, with the changes from `POST /env`.
    current: Variables,
}

/// The changes requested by `POST /env`. Removals are applied first.
pub struct Update {
    pub set: Variables,
    pub unset: Vec<String>,
    pub unset_value_prefix: Option<String>,
}

impl Environment {
    /// Calls [`Environment::new`] with the daemon's own environment.
    pub fn for_user(account: &Account, shells: &Shells, sandbox: &Variables) -> Environment {
        Environment::new(std::env::vars_os(), account, &shells.login().to_string_lossy(), sandbox)
    }

    /// `image` is the daemon's own environment, which the container engine took from the image.
    pub fn new(
        image: impl Iterator<Item = (OsString, OsString)>,
        account: &Account,
        shell: &str,
        sandbox: &Variables,
    ) -> Environment {
        let mut variables: Variables =
            DEFAULTS.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        // Skip variables that are not UTF-8, because no client can refer to them.
        variables.extend(
            image.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?))),
        );
        LIMIT_VARIABLES.iter().for_each(|name| drop(variables.remove(*name)));
        variables.extend(account_variables(account, shell));
        for inherited in ["PWD", "OLDPWD", "SHLVL", "_"] {
            variables.remove(inherited);
        }
        let current = variables.clone().into_iter().chain(sandbox.clone()).collect();
        Environment(Mutex::new(Sources { base: variables, sandbox: sandbox.clone(), current }))
    }

    /// Returns the environment for a new program.
    pub fn build(&self, layers: Layers<'_>) -> ProgramEnv {
        let Layers { defaults: mut variables, other_user, removed, terminal, overrides } = layers;
        {
            let sources = self.0.lock();
            match other_user.as_ref().map(|user| user.updates) {
                None | Some(ClientUpdates::Applied) => variables.extend(sources.current.clone()),
                Some(ClientUpdates::Ignored) => {
                    variables.extend(sources.base.clone());
                    variables.extend(sources.sandbox.clone());
                }
            }
        }
        variables.extend(other_user.into_iter().flat_map(|user| user.variables));
        if let Some(is_removed) = removed {
            variables.retain(|name, _| !is_removed(name));
        }
        variables.extend(terminal.map(|term| ("TERM".to_owned(), term.to_owned())));
        variables.extend(overrides);
        if !variables.contains_key(THREADS)
            && let Some(cpus) = resources::cpus()
        {
            variables.insert(THREADS.to_owned(), cpus.to_string());
        }
        ProgramEnv(variables)
    }

    /// Returns the environment for a program that needs no changes.
    pub fn current(&self) -> ProgramEnv {
        self.build(Layers::default())
    }

    /// Returns the environment for a program with a request's variables.
    pub fn with(&self, overrides: Variables) -> ProgramEnv {
        self.build(Layers { overrides, ..Layers::default() })
    }

    /// Like [`Environment::with`], for a program on a terminal of the default type.
    pub fn on_terminal(&self, overrides: Variables) -> ProgramEnv {
        self.build(Layers { terminal: Some(DEFAULT_TERM), overrides, ..Layers::default() })
    }

    /// Applies a change of the sandbox's variables. A removed variable reverts to the value of the image or
    /// the account, unless the user has changed it.
    pub fn replace_sandbox_variables(&self, after: &Variables) {
        let Sources { base, sandbox, current } = &mut *self.0.lock();
        let before = std::mem::replace(sandbox, after.clone());
        for (name, value) in before.iter().filter(|(name, _)| !after.contains_key(*name)) {
            if current.get(name) == Some(value) {
                match base.get(name) {
                    Some(original) => current.insert(name.clone(), original.clone()),
                    None => current.remove(name),
                };
            }
        }
        let changed = after.iter().filter(|(name, value)| before.get(*name) != Some(*value));
        current.extend(changed.map(|(name, value)| (name.clone(), value.clone())));
    }

    /// Applies a change of the user's account, except to variables that have been overridden.
    pub fn replace_account_variables(&self, after: Variables) {
        let Sources { base, current, .. } = &mut *self.0.lock();
        for (name, value) in after {
            if current.get(&name) == base.get(&name) {
                current.insert(name.clone(), value.clone());
            }
            base.insert(name, value);
        }
    }

    /// Applies an update. Running processes are not affected.
    pub fn update(&self, update: Update) {
        let variables = &mut self.0.lock().current;
        for name in &update.unset {
            variables.remove(name);
        }
        if let Some(prefix) = update.unset_value_prefix.filter(|prefix| !prefix.is_empty()) {
            variables.retain(|name, value| update.set.contains_key(name) || !value.starts_with(&prefix));
        }
        variables.extend(update.set);
    }
}

/// Returns the variables that describe an account.
pub fn account_variables(account: &Account, shell: &str) -> Variables {
    let home = account.home.to_string_lossy();
    let variables = [("HOME", &*home), ("USER", &account.name), ("LOGNAME", &account.name), ("SHELL", shell)];
    variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

/// Returns the first variable with an invalid name or value.
pub fn first_invalid(variables: &HashMap<String, String>) -> Option<&str> {
    variables
        .iter()
        .find(|(name, value)| !is_identifier(name) || value.contains('\0'))
        .map(|(name, _)| name.as_str())
}

/// Returns the first variable that is too long for `execve`. A command's shell can still receive it (see
/// `command_line`).
pub fn first_too_long(variables: &Variables) -> Option<&str> {
    variables.iter().find(|(name, value)| is_variable_too_long(name, value)).map(|(name, _)| name.as_str())
}

/// Returns whether a variable exceeds the limit. Such variables are omitted when a process is spawned.
pub fn is_variable_too_long(name: &str, value: &str) -> bool {
    name.len() + "=".len() + value.len() >= ARG_BYTES_MAX
}

pub fn is_identifier(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes.next().is_some_and(|first| first.is_ascii_alphabetic() || first == b'_')
        && bytes.all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::accounts::Accounts;

    fn environment() -> Environment {
        let account = Account {
            name: "u".into(),
            uid: 1,
            gid: 1,
            groups: vec![1],
            home: "/home/u".into(),
            shell: None,
        };
        let image = [("PATH", "/image"), ("HOME", "/root"), ("A", "image"), ("ATOLL_CPUS", "1")]
            .map(|(n, v)| (n.into(), v.into()));
        let sandbox = [("A".to_owned(), "sandbox".to_owned())].into();
        Environment::new(image.into_iter(), &account, "/bin/sh", &sandbox)
    }

    #[test]
    fn later_layers_win() {
        let variables = environment().with([("LANG".to_owned(), "de".to_owned())].into());

        let get = |name: &str| variables[name].as_str();
        assert_eq!((get("PATH"), get("HOME"), get("A"), get("LANG")), ("/image", "/home/u", "sandbox", "de"));
        assert_eq!(variables.get("ATOLL_CPUS"), None);
    }

    #[test]
    fn client_defaults_do_not_override_the_sandbox() {
        let defaults = [("A".to_owned(), "wish".to_owned()), ("LC_TIME".to_owned(), "de".to_owned())].into();

        let variables = environment().build(Layers { defaults, ..Layers::default() });

        assert_eq!((variables["A"].as_str(), variables["LC_TIME"].as_str()), ("sandbox", "de"));
    }

    #[test]
    fn update_applies_removals_first() {
        let environment = environment();
        let set: Variables =
            [("S1".to_owned(), "secret-1".to_owned()), ("S2".to_owned(), "secret-2".to_owned())].into();
        environment.update(Update { set, unset: vec![], unset_value_prefix: None });

        environment.update(Update {
            set: [("S2".to_owned(), "secret-3".to_owned())].into(),
            unset: vec!["A".into()],
            unset_value_prefix: Some("secret-".into()),
        });

        let variables = environment.current();
        assert_eq!(variables.get("S1"), None);
        assert_eq!(variables.get("A"), None);
        assert_eq!(variables["S2"], "secret-3");
    }

    #[test]
    fn other_accounts_get_sandbox_variables_but_not_client_updates() {
        let environment = environment();
        let one = |name: &str| Variables::from([(name.to_owned(), "1".to_owned())]);
        environment.replace_sandbox_variables(&one("FROM_NODE"));
        let unset = vec!["FROM_NODE".to_owned()];
        environment.update(Update { set: one("FROM_CLIENT"), unset, unset_value_prefix: None });
        let root = Accounts::default().resolve("root").unwrap();
        let user =
            OtherUser { variables: account_variables(&root, "/bin/sh"), updates: ClientUpdates::Ignored };

        let variables = environment.build(Layers { other_user: Some(user), ..Layers::default() });

        assert_eq!(variables["USER"], root.name);
        assert_eq!(variables["FROM_NODE"], "1");
        assert_eq!(variables.get("FROM_CLIENT"), None);
    }

    #[test]
    fn removed_sandbox_variable_reverts_to_the_default_image_or_account() {
        let environment = environment();
        let names = ["LANG", "PATH", "HOME", "NEW"];
        environment.replace_sandbox_variables(&names.map(|name| (name.to_owned(), "x".to_owned())).into());

        environment.replace_sandbox_variables(&Variables::new());

        let variables = environment.current();
        let values = names.map(|name| variables.get(name).map(String::as_str));
        assert_eq!(values, [Some("C.UTF-8"), Some("/image"), Some("/home/u"), None]);
    }

    #[test]
    fn names_are_identifiers() {
        assert!(is_identifier("_A9"));
        for bad in ["", "9A", "A-B", "A=B", "Ä"] {
            assert!(!is_identifier(bad), "{bad}");
        }
    }
}
