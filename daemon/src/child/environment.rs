//! Builds the environment of user processes. Later sources override earlier ones: the image, the account, the
//! sandbox, the request.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;

use parking_lot::Mutex;

use super::shells::Shells;
use crate::sys::accounts::Account;
use crate::sys::resources::{self, LIMIT_VARIABLES};

pub type Variables = BTreeMap<String, String>;

/// Linux's limit for one argument or `NAME=value` string, including the terminating NUL.
pub const ARG_BYTES_MAX: usize = 128 * 1024;

const DEFAULTS: [(&str, &str); 3] = [
    ("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"),
    ("LANG", "C.UTF-8"),
    ("TERM", "xterm-256color"),
];

/// Read by OpenMP, BLAS and `nproc`. Defaults to the sandbox's current CPU count.
const THREADS: &str = "OMP_NUM_THREADS";

pub struct Environment {
    variables: Mutex<Variables>,
    /// The sandbox's variables as the node sent them.
    sandbox: Mutex<Variables>,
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
        variables.extend(sandbox.clone());
        Environment { variables: Mutex::new(variables), sandbox: Mutex::new(sandbox.clone()) }
    }

    /// Returns an environment for `account` without the changes from `POST /env`. Those would let a toolbox
    /// client run code as that account, for example through `LD_PRELOAD`.
    pub fn without_updates(&self, account: &Account, shells: &Shells) -> Environment {
        let sandbox = self.sandbox.lock();
        Environment::for_user(account, shells, &sandbox)
    }

    /// Returns the environment for a new process, with `extra` taking precedence.
    pub fn with(&self, extra: &Variables) -> Variables {
        let mut variables = self.variables.lock().clone();
        variables.extend(extra.clone());
        if !variables.contains_key(THREADS)
            && let Some(cpus) = resources::cpus()
        {
            variables.insert(THREADS.to_owned(), cpus.to_string());
        }
        variables
    }

    /// Returns the environment for a new process, using `defaults` only for variables that the sandbox does
    /// not set.
    pub fn with_defaults(&self, defaults: &Variables) -> Variables {
        let mut variables = defaults.clone();
        variables.extend(self.with(&Variables::new()));
        variables
    }

    /// Applies a change of the sandbox's variables from `before` to `after`. A removed variable reverts to
    /// the image's value, unless the user has changed it.
    pub fn replace_sandbox_variables(&self, before: &Variables, after: &Variables) {
        self.sandbox.lock().clone_from(after);
        let mut variables = self.variables.lock();
        for (name, value) in before.iter().filter(|(name, _)| !after.contains_key(*name)) {
            if variables.get(name) == Some(value) {
                match std::env::var(name) {
                    Ok(image_value) => variables.insert(name.clone(), image_value),
                    Err(_) => variables.remove(name),
                };
            }
        }
        let changed = after.iter().filter(|(name, value)| before.get(*name) != Some(*value));
        variables.extend(changed.map(|(name, value)| (name.clone(), value.clone())));
    }

    /// Applies a change of the user's account, except to variables that have been overridden.
    pub fn replace_account_variables(&self, before: &Variables, after: Variables) {
        let mut variables = self.variables.lock();
        for (name, value) in after {
            if variables.get(&name) == before.get(&name) {
                variables.insert(name, value);
            }
        }
    }

    /// Applies an update. Running processes are not affected.
    pub fn update(&self, update: Update) {
        let mut variables = self.variables.lock();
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
        let variables = environment().with(&[("LANG".to_owned(), "de".to_owned())].into());

        let get = |name: &str| variables[name].as_str();
        assert_eq!((get("PATH"), get("HOME"), get("A"), get("LANG")), ("/image", "/home/u", "sandbox", "de"));
        assert_eq!(variables.get("ATOLL_CPUS"), None);
    }

    #[test]
    fn client_defaults_do_not_override_the_sandbox() {
        let defaults = [("A".to_owned(), "wish".to_owned()), ("LC_TIME".to_owned(), "de".to_owned())].into();

        let variables = environment().with_defaults(&defaults);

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

        let variables = environment.with(&Variables::new());
        assert_eq!(variables.get("S1"), None);
        assert_eq!(variables.get("A"), None);
        assert_eq!(variables["S2"], "secret-3");
    }

    #[test]
    fn other_accounts_get_sandbox_variables_but_not_client_updates() {
        let environment = environment();
        let one = |name: &str| Variables::from([(name.to_owned(), "1".to_owned())]);
        environment.replace_sandbox_variables(&Variables::new(), &one("FROM_NODE"));
        let unset = vec!["FROM_NODE".to_owned()];
        environment.update(Update { set: one("FROM_CLIENT"), unset, unset_value_prefix: None });
        let root = Accounts::default().resolve("root").unwrap();
        let shells = Shells::read(std::path::Path::new("/nonexistent"), &root);

        let variables = environment.without_updates(&root, &shells).with(&Variables::new());

        assert_eq!(variables["FROM_NODE"], "1");
        assert_eq!(variables.get("FROM_CLIENT"), None);
    }

    #[test]
    fn names_are_identifiers() {
        assert!(is_identifier("_A9"));
        for bad in ["", "9A", "A-B", "A=B", "Ä"] {
            assert!(!is_identifier(bad), "{bad}");
        }
    }
}
