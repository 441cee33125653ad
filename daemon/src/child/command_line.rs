//! Passes a command and environment of any length to a shell. Linux limits each argument and variable to 128
//! KiB, and clients embed whole files in commands. Longer values are split into arguments that the shell
//! concatenates:
//!
//! ```text
//! sh -c COMMAND   ─▶   sh -c 'atoll_command=${1}${2}; set --; eval "$atoll_command"' sh COMM AND
//! ```
//!
//! The only visible difference is the word `eval` in the shell's error messages (syntax errors in bash, all
//! errors in dash). An oversized variable is set in the shell but not exported, because no shell could pass
//! it to a child process.

use std::borrow::Cow;
use std::path::{Path, PathBuf};

use super::environment::{ARG_BYTES_MAX, ProgramEnv, Variables};
use super::launch::Launch;
use super::shells::Family;
use crate::utf8::floor_char_boundary;

/// Builds the equivalent of `shell -c command`.
pub fn launch(shell: &Path, command: String, mut env: ProgramEnv, cwd: PathBuf) -> Launch {
    let long = env.take_too_long();
    let is_short = command.len() < ARG_BYTES_MAX && long.is_empty();
    let args = match is_short || Family::detect(shell) == Family::Other {
        true => vec!["-c".into(), command],
        false => chunked_args(shell, &command, &long),
    };
    Launch { program: shell.to_owned(), arg0: None, args, env, cwd }
}

/// Replaces the inner `sh -c` with `eval`. Older SDKs wrap every command as `sh -c "echo '<base64>' | base64
/// -d | sh"`, and the inner `sh` would exceed the argument limit.
fn without_inner_shell(command: &str) -> Cow<'_, str> {
    match command.strip_prefix("sh -c ") {
        Some(text) if text.starts_with('"') && text.ends_with("| base64 -d | sh\"") => {
            format!("eval {text}").into()
        }
        _ => command.into(),
    }
}

fn chunked_args(shell: &Path, command: &str, variables: &Variables) -> Vec<String> {
    let mut chunks = Vec::new();
    let mut script = String::new();
    let command = without_inner_shell(command);
    let command_var = ("atoll_command", &*command);
    for (name, text) in
        variables.iter().map(|(name, value)| (name.as_str(), value.as_str())).chain([command_var])
    {
        script += name;
        script.push('=');
        let mut rest = text;
        while !rest.is_empty() {
            let (chunk, after) = rest.split_at(floor_char_boundary(rest, ARG_BYTES_MAX - 1));
            chunks.push(chunk.to_owned());
            script += &format!("${{{}}}", chunks.len());
            rest = after;
        }
        script.push(';');
    }
    script += r#"set --;eval "$atoll_command""#;
    let name = shell.to_string_lossy().into_owned();
    ["-c".to_owned(), script, name].into_iter().chain(chunks).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(variables: Variables) -> ProgramEnv {
        let mut env = ProgramEnv::empty();
        variables.into_iter().for_each(|(name, value)| drop(env.set(&name, value)));
        env
    }

    #[test]
    fn short_command_is_passed_unchanged() {
        let env = environment([("A".to_owned(), "b".to_owned())].into());

        let launch = launch(Path::new("/bin/sh"), "x".repeat(ARG_BYTES_MAX - 1), env.clone(), "/".into());

        assert_eq!((launch.args.len(), &launch.env), (2, &env));
    }

    #[test]
    fn long_command_and_variables_are_reassembled() {
        let shell = Path::new("/bin/sh");
        let long = "ä'\"$x`\\\n".repeat(40_000);
        let env = environment([("LONG".to_owned(), long.clone()), ("A".to_owned(), "b".to_owned())].into());
        let command = format!(
            ": '{}'\nprintf %s \"$LONG\"; printf '|%s|' $# \"$0\" \"$A\"; exit 3",
            "x".repeat(300_000)
        );

        let launch = launch(shell, command, env, "/".into());

        assert!(launch.args.iter().all(|arg| arg.len() < ARG_BYTES_MAX));
        let output = std::process::Command::new(shell)
            .args(&launch.args)
            .env_clear()
            .envs(launch.env.iter())
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(3));
        assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("{long}|0||/bin/sh||b|"));
    }
}
