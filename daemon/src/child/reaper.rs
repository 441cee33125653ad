//! Reaps the daemon's children and every orphaned process in the sandbox.
//!
//! Correctness rests on the daemon's runtime being single-threaded: forking, [`Reaper::adopt`] and the reap
//! loop all run on that thread. There is no await between a fork and its `adopt`, so a child cannot be reaped
//! before it is registered. A registered pid has not been reaped, so it cannot have been reused. No other
//! code in this process may call `wait`, including through tokio's or std's `Child`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, wait};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::sys::process_table;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The reaper yields after this many children. A fork bomb can leave orphans faster than they are reaped.
const BATCH_SIZE: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Code(i32),
    Signal(i32),
}

impl Exit {
    /// Returns the exit code in shell convention: 128 + n for signal n.
    pub fn shell_code(self) -> i32 {
        match self {
            Exit::Code(code) => code,
            Exit::Signal(number) => 128 + number,
        }
    }
}

#[derive(Clone, Default)]
pub struct Reaper {
    adopted: Arc<Mutex<HashMap<i32, watch::Sender<Option<Exit>>>>>,
    has_children: watch::Sender<bool>,
}

/// Watches one process for its exit status.
#[derive(Debug, Clone)]
pub struct ExitWatch(watch::Receiver<Option<Exit>>);

impl ExitWatch {
    pub async fn exited(&mut self) -> Exit {
        match self.0.wait_for(Option::is_some).await {
            Ok(exit) => exit.expect("waited for Some"),
            // The reaper has been dropped, so the daemon is shutting down.
            Err(_) => Exit::Signal(Signal::KILL.as_raw()),
        }
    }

    pub fn status(&self) -> Option<Exit> {
        *self.0.borrow()
    }
}

impl Reaper {
    /// Registers a child. This must be called right after the fork; see the module docs.
    pub fn adopt(&self, pid: Pid) -> ExitWatch {
        let (sender, receiver) = watch::channel(None);
        self.lock().insert(pid.as_raw_nonzero().get(), sender);
        self.has_children.send_replace(true);
        ExitWatch(receiver)
    }

    /// Returns whether `pid` is a registered child that has not been reaped.
    pub fn has_adopted(&self, pid: Pid) -> bool {
        self.lock().contains_key(&pid.as_raw_nonzero().get())
    }

    /// Watches whether the sandbox has a process other than the daemon.
    pub fn watch_children(&self) -> watch::Receiver<bool> {
        self.has_children.subscribe()
    }

    /// Signals the process group of `leader`. Does nothing if the leader has already been reaped.
    pub fn signal_group(&self, leader: Pid, signal: Signal) {
        if self.has_adopted(leader) {
            // The only possible error is ESRCH, if the leader is a zombie and its group has no live members.
            let _ = rustix::process::kill_process_group(leader, signal);
        }
    }

    /// Signals every process in the session of `leader`. This is safe after the leader exits, because a
    /// session ID is not reused while the session has members.
    pub fn signal_session(&self, leader: Pid, signal: Signal) {
        for pid in process_table::session_members(leader) {
            let _ = rustix::process::kill_process(pid, signal);
        }
    }

    /// Sends SIGTERM to a session, and SIGKILL after `grace`. Waits for all members, because the leader may
    /// exit long before the others finish cleaning up.
    pub async fn terminate_session(&self, leader: Pid, grace: Duration) {
        self.signal_session(leader, Signal::TERM);
        let all_exited = async {
            while !process_table::session_members(leader).is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(grace, all_exited).await.is_err() {
            self.signal_session(leader, Signal::KILL);
        }
    }

    /// Reaps children for the lifetime of the daemon. `SIGCHLD` coalesces, so each signal reaps all exited
    /// children.
    pub async fn run(self) -> std::io::Result<()> {
        let mut children = signal(SignalKind::child())?;
        loop {
            while self.reap_batch() {
                tokio::task::yield_now().await;
            }
            if children.recv().await.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns whether more children may have exited.
    fn reap_batch(&self) -> bool {
        for _ in 0..BATCH_SIZE {
            // Avoid nix's `waitpid`: it reaps a process that a real-time signal killed, then fails to decode
            // the status and loses the pid.
            let (pid, status) = match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => (pid.as_raw_nonzero().get(), status),
                Ok(None) => return false,
                Err(Errno::CHILD) => {
                    self.has_children.send_replace(false);
                    return false;
                }
                Err(Errno::INTR) => continue,
                Err(error) => {
                    tracing::error!(%error, "wait for children");
                    return false;
                }
            };
            let exit = status.exit_status().map(Exit::Code).or(status.terminating_signal().map(Exit::Signal));
            let Some(exit) = exit else { continue };
            match self.lock().remove(&pid) {
                // All watchers may have been dropped.
                Some(sender) => drop(sender.send(Some(exit))),
                None => tracing::trace!(pid, ?exit, "orphan reaped"),
            }
        }
        true
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, HashMap<i32, watch::Sender<Option<Exit>>>> {
        self.adopted.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Instant;

    use super::*;

    #[test]
    #[expect(clippy::zombie_processes, reason = "the reaper waits for them")]
    fn exits_are_reported_for_codes_and_for_standard_and_real_time_signals() {
        // The reaper would also collect the children of other tests, so this test reruns itself alone.
        const ALONE: &str = "ATOLL_REAPER_TEST_ALONE";
        if std::env::var_os(ALONE).is_none() {
            let mut rerun = Command::new(std::env::current_exe().unwrap());
            let output = rerun.arg("reaper::tests::exits_are_reported").env(ALONE, "1").output().unwrap();
            let report = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success() && report.contains(" 1 passed"), "{report}");
            return;
        }
        let reaper = Reaper::default();
        for (script, expected) in
            [("exit 3", Exit::Code(3)), ("kill -9 $$", Exit::Signal(9)), ("kill -40 $$", Exit::Signal(40))]
        {
            let child = Command::new("/bin/sh").args(["-c", script]).spawn().unwrap();
            let exit = reaper.adopt(Pid::from_child(&child));
            let deadline = Instant::now() + Duration::from_secs(10);
            while exit.status().is_none() && Instant::now() < deadline {
                std::thread::sleep(POLL_INTERVAL);
                reaper.reap_batch();
            }
            assert_eq!(exit.status(), Some(expected), "{script}");
        }
    }
}
