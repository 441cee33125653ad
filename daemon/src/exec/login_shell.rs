//! Starts login shells on a terminal or a pipe. They read `startup.sh` instead of their default startup
//! files, so that they find the same executables as commands do.

use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::environment::Variables;
use super::launch::Launch;
use super::shells::Family;

const STARTUP: &str = include_str!("login_shell/startup.sh");

#[derive(Clone)]
pub struct LoginShells {
    startup: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShellInput {
    /// An interactive terminal.
    Terminal,
    /// Commands piped to stdin.
    Pipe,
}

impl LoginShells {
    /// Writes the startup script to `dir`, which the daemon owns and users may traverse.
    pub fn new(dir: &Path) -> io::Result<LoginShells> {
        let startup = dir.join("login.sh");
        let mut file =
            std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o644).open(&startup)?;
        file.write_all(STARTUP.as_bytes())?;
        Ok(LoginShells { startup })
    }

    pub fn launch(&self, shell: &Path, input: ShellInput, mut env: Variables, cwd: PathBuf) -> Launch {
        let family = Family::detect(shell);
        let (arg0, args): (Option<String>, Vec<&str>) = match (family, input) {
            // This is the only way to make bash a login shell that reads a custom startup file and no other.
            (Family::Bash, ShellInput::Terminal) => {
                (Some("-bash".into()), vec!["--posix", "--noprofile", "--login", "-i"])
            }
            (Family::Posix, ShellInput::Terminal) => (None, vec!["-i"]),
            (Family::Bash | Family::Posix, ShellInput::Pipe) => (None, vec!["-c", r#". "$ENV"; exec "$0""#]),
            // The profiles of these shells usually leave PATH unchanged.
            (Family::Zsh | Family::Other, ShellInput::Terminal) => (None, vec!["-i", "-l"]),
            (Family::Zsh | Family::Other, ShellInput::Pipe) => (None, vec!["-l"]),
        };
        if matches!(family, Family::Bash | Family::Posix) {
            let path = env.get("PATH").cloned().unwrap_or_default();
            let startup = self.startup.to_string_lossy().into_owned();
            if let Some(user_env) = env.insert("ENV".into(), startup) {
                env.insert("ATOLL_ENV".into(), user_env);
            }
            env.insert("ATOLL_PATH".into(), path);
        }
        let args = args.into_iter().map(str::to_owned).collect();
        Launch { program: shell.to_owned(), arg0, args, env, cwd }
    }
}
