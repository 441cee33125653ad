//! A command to run in a sandbox, with its environment, directory and timeout.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use reqwest::Method;
use serde_json::json;

use super::toolbox_url;
use crate::args::ProcessArgs;
use crate::client::responses::Execution;
use crate::client::{Client, parse};

/// How long `timeout` waits after SIGTERM before it sends SIGKILL.
const KILL_AFTER_S: u32 = 5;

pub struct RemoteCommand {
    pub line: String,
    pub env: BTreeMap<String, String>,
    pub cwd: Option<String>,
    pub timeout_s: Option<u32>,
}

impl RemoteCommand {
    /// A single argument is a shell command line. Several arguments are quoted, so that the shell preserves them.
    pub fn new(
        args: &[String],
        env: BTreeMap<String, String>,
        process: &ProcessArgs,
    ) -> Result<RemoteCommand> {
        if let Some(name) = env.keys().find(|name| !is_identifier(name)) {
            bail!(
                "{name:?} is not a valid variable name; use letters, digits and '_', and do not start with a digit"
            );
        }
        let line = match args {
            [text] => text.clone(),
            args => args.iter().map(String::as_str).map(quote).collect::<Vec<_>>().join(" "),
        };
        let cwd = process.cwd.clone().filter(|cwd| !cwd.is_empty());
        Ok(RemoteCommand { line, env, cwd, timeout_s: process.timeout })
    }

    /// Returns a command line that applies the options itself, because ssh sends nothing else.
    ///
    /// All local users can read the arguments of ssh, so the variables go through a file in the sandbox's memory.
    pub async fn for_ssh(&self, client: &Client, sandbox: &str) -> Result<String> {
        if self.env.is_empty() {
            return Ok(self.script());
        }
        let file = format!("/dev/shm/atoll-env-{}", hex::encode(rand::random::<[u8; 16]>()));
        let write = format!("umask 077 && printf %s \"$ATOLL_EXPORTS\" > {file}");
        let exports = format!("rm -f {file}\n{}", self.exports());
        let body = json!({ "command": write, "envs": { "ATOLL_EXPORTS": exports } });
        let url = toolbox_url(client, sandbox, "/process/execute").await?;
        let written: Execution = parse(client.send_to(Method::POST, &url, Some(body)).await?)?;
        ensure!(written.exit_code == 0, "cannot pass the variables to the sandbox: {:?}", written.result);
        Ok(format!(". {file} || exit\n{}", self.script()))
    }

    fn exports(&self) -> String {
        self.env
            .iter()
            .map(|(name, value)| format!("export {name}={}", quote(value)))
            .collect::<Vec<_>>()
            .join("\n")
    }

    fn script(&self) -> String {
        let line = match self.timeout_s {
            // With `exec`, the command stays in the terminal's foreground process group.
            Some(seconds) => {
                format!(
                    "exec timeout -k {KILL_AFTER_S} {seconds} \"${{SHELL:-sh}}\" -c {}",
                    quote(&self.line)
                )
            }
            None => self.line.clone(),
        };
        match &self.cwd {
            Some(cwd) => format!("cd -- {} || exit\n{line}", quote(cwd)),
            None => line,
        }
    }
}

fn is_identifier(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(args: &[&str], env: &[(&str, &str)], cwd: Option<&str>) -> Result<RemoteCommand> {
        let args: Vec<String> = args.iter().map(ToString::to_string).collect();
        let env = env.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        RemoteCommand::new(&args, env, &ProcessArgs { cwd: cwd.map(str::to_owned), timeout: cwd.map(|_| 60) })
    }

    #[test]
    fn only_multiple_arguments_are_quoted() {
        let script = |args: &[&str]| command(args, &[], None).unwrap().script();
        assert_eq!(script(&["echo $HOME && ls"]), "echo $HOME && ls");
        assert_eq!(script(&["sh", "-c", "exit 7"]), "'sh' '-c' 'exit 7'");
        assert_eq!(script(&["echo", "it's"]), r"'echo' 'it'\''s'");
    }

    #[test]
    fn the_shell_does_not_interpret_variables_or_the_directory() {
        let parent = tempfile::tempdir().unwrap();
        let text = "it's $(echo a) `echo b`";
        let dir = parent.path().canonicalize().unwrap().join(text);
        std::fs::create_dir(&dir).unwrap();
        let remote = command(&["printenv A; pwd"], &[("A", text)], dir.to_str()).unwrap();

        let script = format!("{}\n{}", remote.exports(), remote.script());
        let output =
            std::process::Command::new("sh").args(["-c", &script]).env("SHELL", "sh").output().unwrap();

        assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("{text}\n{}\n", dir.display()));
        for name in ["", "1A", "A;B"] {
            assert!(command(&["true"], &[(name, "")], None).is_err(), "{name}");
        }
    }
}
