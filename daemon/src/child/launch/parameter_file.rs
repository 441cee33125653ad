//! Passes a shell's positional parameters in a memfd, for kernels that accept shorter arguments than a
//! [long command](crate::child::command_line) needs:
//!
//! ```text
//! sh -c SCRIPT NAME A B   ─▶   sh -c '. /dev/fd/N || exit;SCRIPT' NAME   with `set -- 'A' 'B'` in the file
//! ```
//!
//! The descriptor stays open in the shell, because dash cannot close descriptors above 9.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;

use rustix::fs::{MemfdFlags, memfd_create};

use super::{LARGE_ARGS_BYTES, Launch};
use crate::child::shells::Family;

/// Moves large parameters of `sh [-l] -c` to a file, which the shell must inherit under the same number. Returns
/// `None` and changes nothing for any other launch.
pub fn extract(launch: &mut Launch) -> io::Result<Option<File>> {
    let start = usize::from(launch.args.first().is_some_and(|arg| arg == "-l"));
    let [option, script, _name, parameters @ ..] = &mut launch.args[start..] else { return Ok(None) };
    let is_script = option.as_str() == "-c" && !script.starts_with(['-', '+']);
    let is_large = parameters.iter().map(String::len).sum::<usize>() as u64 > LARGE_ARGS_BYTES;
    if !is_script || !is_large || Family::detect(&launch.program) == Family::Other {
        return Ok(None);
    }
    // A shell would drop NUL bytes silently. As arguments, they are rejected.
    if parameters.iter().any(|parameter| parameter.contains('\0')) {
        return Ok(None);
    }
    let mut file = File::from(memfd_create("parameters", MemfdFlags::CLOEXEC)?);
    file.write_all(b"set --")?;
    for parameter in parameters.iter() {
        file.write_all(format!(" '{}'", parameter.replace('\'', r"'\''")).as_bytes())?;
    }
    script.insert_str(0, &format!(". /dev/fd/{} || exit;", file.as_raw_fd()));
    launch.args.truncate(start + 3);
    Ok(Some(file))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::child::environment::ProgramEnv;

    fn launch_of(program: &str, args: &[&str]) -> Launch {
        let args = args.iter().map(|arg| (*arg).to_owned()).collect();
        Launch { program: program.into(), arg0: None, args, env: ProgramEnv::empty(), cwd: "/".into() }
    }

    #[test]
    fn large_parameters_reach_the_shell_unchanged() {
        let large = "ä'\"$x`\\\n".repeat(150_000);
        let mut launch = launch_of("/bin/sh", &["-c", r#"printf '%s|' "$0" "$@""#, "name", &large, "", "b"]);

        let file = extract(&mut launch).unwrap().unwrap();

        assert_eq!(launch.args.len(), 3);
        // `Command` can pass only the standard descriptors.
        launch.args[1] = launch.args[1].replace(&format!("/dev/fd/{}", file.as_raw_fd()), "/dev/fd/0");
        let output = std::process::Command::new("/bin/sh").args(&launch.args).stdin(file).output().unwrap();
        assert!(output.stdout == format!("name|{large}||b|").into_bytes());
    }

    #[test]
    fn other_launches_are_unchanged() {
        let large = "x".repeat(2 * LARGE_ARGS_BYTES as usize);
        for mut launch in [
            launch_of("/bin/sh", &[]),
            launch_of("/bin/sh", &["-c", "true", "name", "small"]),
            launch_of("/bin/sh", &["-c", "true", "name", &large, "\0"]),
            launch_of("/bin/sh", &["-c", "-e", "true", "name", &large]),
            launch_of("/bin/sh", &["script", "a", "b", &large]),
            launch_of("/bin/python3", &["-c", "pass", "a", &large]),
        ] {
            let args = launch.args.clone();

            assert!(extract(&mut launch).unwrap().is_none());
            assert!(launch.args == args);
        }
    }
}
