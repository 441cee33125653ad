//! Observes or delays the daemon's system calls.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};

use crate::world::{World, eventually, require_programs};

/// Traces the daemon until it is dropped.
pub struct Strace {
    child: Child,
    log: PathBuf,
}

impl Strace {
    pub async fn attach(world: &World, options: &[&str]) -> Strace {
        require_programs(&["strace"]);
        let log = world.dir.path().join("strace.log");
        let child = Command::new("strace")
            .args(options)
            .args(["-p", &world.pid().to_string()])
            .stderr(File::create(&log).unwrap())
            .spawn()
            .unwrap();
        let strace = Strace { child, log };
        eventually("strace has attached to the daemon", async || strace.count(" attached") > 0).await;
        strace
    }

    /// Counts the occurrences of `text` in the trace so far.
    pub fn count(&self, text: &str) -> usize {
        std::fs::read_to_string(&self.log).unwrap().matches(text).count()
    }
}

impl Drop for Strace {
    fn drop(&mut self) {
        // With SIGKILL, strace could not pass on a signal that it has intercepted.
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        self.child.wait().unwrap();
    }
}
