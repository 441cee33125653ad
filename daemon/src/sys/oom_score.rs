//! Makes the OOM killer prefer the user's processes to the daemon.
//!
//! Normally a child raises its own score before exec. If the daemon's binary is execute-only, the files in
//! `/proc/self` belong to the host's root until then. The child must instead inherit a score that the daemon
//! raises for the duration of the fork.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

use rustix::process::{DumpableBehavior, Pid, set_dumpable_behavior};

const OWN_SCORE: &str = "/proc/self/oom_score_adj";
const DAEMON: &str = "-999";
pub const USER_PROCESS: &str = "500";
/// Lower than [`USER_PROCESS`], so that running processes are still killed before a daemon that is spawning.
const WHILE_SPAWNING: &str = "480";

/// The open score file and its usual value. Set only if children cannot open their own.
static INHERITED: OnceLock<(File, String)> = OnceLock::new();

/// Lowers the daemon's score, if permitted. Must run before the daemon disables ptrace and before any other
/// process exists, because it may make the daemon dumpable.
pub fn init() -> io::Result<()> {
    let open = || File::options().write(true).open(OWN_SCORE);
    if open().is_ok() {
        return fs::write(OWN_SCORE, DAEMON);
    }
    set_dumpable_behavior(DumpableBehavior::Dumpable)?;
    let _ = INHERITED.set((open()?, fs::read_to_string(OWN_SCORE)?));
    Ok(())
}

/// Calls `fork` with the score that a child must inherit, if it cannot raise its own.
pub fn while_forking<T>(fork: impl FnOnce() -> T) -> T {
    let Some((file, usual)) = INHERITED.get() else { return fork() };
    let _ = file.write_at(WHILE_SPAWNING.as_bytes(), 0);
    let forked = fork();
    let _ = file.write_at(usual.as_bytes(), 0);
    forked
}

/// Raises an inherited score to that of user processes. The child must not have been reaped.
pub fn raise_after_exec(child: Pid) {
    if INHERITED.get().is_some() {
        let _ = fs::write(format!("/proc/{}/oom_score_adj", child.as_raw_nonzero()), USER_PROCESS);
    }
}
