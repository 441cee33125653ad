//! Selects the command shell and the login shell. The order of preference is zsh, bash, the account's shell,
//! sh.

use std::path::{Path, PathBuf};

use crate::sys::accounts::Account;

const FALLBACK: &str = "/bin/sh";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shells {
    command: PathBuf,
    login: PathBuf,
}

impl Shells {
    pub fn read(etc: &Path, account: &Account) -> Shells {
        let listed = std::fs::read_to_string(etc.join("shells")).unwrap_or_default();
        Shells::choose(&listed, account.shell.as_deref(), |path| path.exists())
    }

    /// Rereads the login shell. The command shell is kept, because clients depend on its syntax.
    pub fn with_login_of(&self, etc: &Path, account: &Account) -> Shells {
        Shells { command: self.command.clone(), ..Shells::read(etc, account) }
    }

    fn choose(listed: &str, account: Option<&Path>, exists: impl Fn(&Path) -> bool) -> Shells {
        let account = account.filter(|shell| allows_login(shell) && exists(shell));
        let named = |name: &str| {
            let lines = listed.lines().map(str::trim).filter(|line| line.starts_with('/'));
            lines.map(Path::new).find(|shell| shell.ends_with(name) && exists(shell))
        };
        let command =
            named("zsh").or_else(|| named("bash")).or(account).unwrap_or(Path::new(FALLBACK)).to_owned();
        Shells { login: account.map_or_else(|| command.clone(), Path::to_owned), command }
    }

    /// Returns the shell for toolbox commands.
    pub fn command(&self) -> &Path {
        &self.command
    }

    /// Returns the account's login shell, for terminals and SSH.
    pub fn login(&self) -> &Path {
        &self.login
    }

    /// Returns the login shell of another account.
    pub fn login_of<'a>(&'a self, account: &'a Account) -> &'a Path {
        account
            .shell
            .as_deref()
            .filter(|shell| allows_login(shell) && shell.exists())
            .unwrap_or(&self.command)
    }
}

/// An account with logins disabled may still run commands, in another shell, because the client is already authorized.
fn allows_login(shell: &Path) -> bool {
    !shell.ends_with("nologin") && !shell.ends_with("false")
}

/// A group of shells with the same options and syntax.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    Bash,
    Zsh,
    /// A minimal POSIX shell.
    Posix,
    /// An unknown shell, which may not use POSIX syntax.
    Other,
}

impl Family {
    pub fn detect(shell: &Path) -> Family {
        match shell.file_name().and_then(|name| name.to_str()) {
            Some("bash") => Family::Bash,
            Some("zsh") => Family::Zsh,
            Some("sh" | "dash" | "ash" | "ksh" | "mksh") => Family::Posix,
            _ => Family::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(listed: &str, account: &str, existing: &[&str]) -> (String, String) {
        let exists = |path: &Path| existing.iter().any(|existing| Path::new(existing) == path);
        let shells = Shells::choose(listed, Some(Path::new(account)), exists);
        (shells.command.display().to_string(), shells.login.display().to_string())
    }

    #[test]
    fn command_shell_follows_the_preference_order() {
        let listed = "# shells\n/bin/sh\n/bin/bash\n/usr/bin/zsh\n";

        assert_eq!(choose(listed, "/bin/sh", &["/bin/sh", "/bin/bash", "/usr/bin/zsh"]).0, "/usr/bin/zsh");
        assert_eq!(choose(listed, "/bin/sh", &["/bin/sh", "/bin/bash"]).0, "/bin/bash");
        assert_eq!(choose("", "/bin/fish", &["/bin/fish"]).0, "/bin/fish");
        assert_eq!(choose("", "/bin/fish", &[]).0, "/bin/sh");
    }

    #[test]
    fn login_shell_falls_back_for_nologin_accounts() {
        let listed = "/bin/bash\n";

        assert_eq!(choose(listed, "/bin/sh", &["/bin/sh", "/bin/bash"]).1, "/bin/sh");
        assert_eq!(choose(listed, "/usr/sbin/nologin", &["/usr/sbin/nologin", "/bin/bash"]).1, "/bin/bash");
    }
}
