//! Executes a program as `execvp` does, but without `errno` and `environ`, which the child may share with the daemon.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char};
use std::sync::atomic::{AtomicPtr, Ordering};

use rustix::io::Errno;

use super::syscall;

/// Runs executable files that have no `#!` line.
const SHELL: &CStr = c"/bin/sh";
const DEFAULT_PATH: &[u8] = b"/bin:/usr/bin";
const NAME_BYTES_MAX: usize = 255;

pub struct Exec {
    /// The paths to try, in order.
    paths: Vec<CString>,
    /// [`SHELL`], followed by the program's `argv`.
    shell_argv: Vec<AtomicPtr<c_char>>,
    env: Vec<AtomicPtr<c_char>>,
    /// Owns the strings of both arrays.
    _strings: [Vec<CString>; 2],
}

impl Exec {
    /// A `program` without a slash is looked up in the `PATH` of `env`. `argv` must not be empty.
    pub fn new(program: &CStr, argv: Vec<CString>, env: Vec<CString>) -> Exec {
        let path = env.iter().find_map(|variable| variable.to_bytes().strip_prefix(b"PATH="));
        Exec {
            paths: candidates(program, path.unwrap_or(DEFAULT_PATH)),
            shell_argv: pointers(std::iter::once(SHELL).chain(argv.iter().map(CString::as_c_str))),
            env: pointers(env.iter().map(CString::as_c_str)),
            _strings: [argv, env],
        }
    }

    /// Replaces the calling process, or returns the reason why no path could be executed. Does not allocate.
    pub fn run(&self) -> Errno {
        let (mut error, mut was_denied) = (Errno::NOENT, false);
        for path in &self.paths {
            error = self.run_path(path);
            match error {
                Errno::ACCESS => was_denied = true,
                Errno::NOENT | Errno::NOTDIR | Errno::STALE | Errno::NODEV | Errno::TIMEDOUT => {}
                _ => return error,
            }
        }
        if was_denied { Errno::ACCESS } else { error }
    }

    fn run_path(&self, path: &CStr) -> Errno {
        let [_, argv @ ..] = &self.shell_argv[..] else { return Errno::INVAL };
        let [first, _, ..] = argv else { return Errno::INVAL };
        // SAFETY: the arrays end with a null pointer, and `self` owns their strings.
        let error = unsafe { syscall::execve(path, argv, &self.env) };
        if error != Errno::NOEXEC {
            return error;
        }
        let arg0 = first.swap(path.as_ptr().cast_mut(), Ordering::Relaxed);
        // SAFETY: as above.
        let error = unsafe { syscall::execve(SHELL, &self.shell_argv, &self.env) };
        first.store(arg0, Ordering::Relaxed);
        error
    }
}

fn candidates(program: &CStr, path: &[u8]) -> Vec<CString> {
    let name = program.to_bytes();
    // The kernel rejects an empty or overlong name.
    if name.contains(&b'/') || name.is_empty() || name.len() > NAME_BYTES_MAX {
        return vec![program.to_owned()];
    }
    // An empty entry means the working directory.
    let join = |dir: &[u8]| if dir.is_empty() { name.to_vec() } else { [dir, name].join(&b'/') };
    path.split(|byte| *byte == b':').filter_map(|dir| CString::new(join(dir)).ok()).collect()
}

fn pointers<'a>(strings: impl Iterator<Item = &'a CStr>) -> Vec<AtomicPtr<c_char>> {
    strings.map(|string| AtomicPtr::new(string.as_ptr().cast_mut())).chain([AtomicPtr::default()]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(program: &CStr, env: &[&CStr]) -> Vec<String> {
        let env = env.iter().copied().map(CStr::to_owned).collect();
        let exec = Exec::new(program, vec![program.to_owned()], env);
        exec.paths.iter().map(|path| path.to_string_lossy().into_owned()).collect()
    }

    #[test]
    fn only_a_bare_name_is_looked_up_in_the_childs_path() {
        let env = [c"MANPATH=/man", c"PATH=/a::b"];

        assert_eq!(paths(c"x", &env), ["/a/x", "x", "b/x"]);
        assert_eq!(paths(c"x", &[]), ["/bin/x", "/usr/bin/x"]);
        assert_eq!(paths(c"./x", &env), ["./x"]);
        assert_eq!(paths(c"", &env), [""]);
    }
}
