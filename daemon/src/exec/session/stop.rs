//! Stops a session's running command or its shell. Processes that finished commands left in the background keep
//! running.

use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, timeout};

use super::Command;
use super::shell::ABORT_SIGNAL;
use crate::child::reaper::{ExitWatch, Reaper};
use crate::child::tree::{EarlierProcesses, ProcessTree, signal_each};

/// Grace period between SIGTERM and SIGKILL when a session is deleted.
const DELETE_GRACE: Duration = Duration::from_secs(2);
/// The shell is killed too if it still runs a command this long after the command was killed.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const KILL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub struct ShellProcess {
    pub pid: Pid,
    pub exit: ExitWatch,
    pub reaper: Reaper,
}

impl ShellProcess {
    /// Signals the processes of a running command, and returns them.
    pub fn signal_command(&self, command: &Arc<Command>, signal: Signal) -> Vec<Pid> {
        let Some(earlier) = command.earlier_processes() else { return Vec::new() };
        let mut tree = ProcessTree::in_shell(&self.reaper, self.pid, earlier);
        if [Signal::INT, Signal::TERM, Signal::KILL].contains(&signal) {
            self.signal(ABORT_SIGNAL);
        }
        let recipients = tree.signal(signal);
        if signal == Signal::KILL {
            // The task exits with the command.
            tokio::spawn(self.clone().kill_until_finished(command.clone(), tree));
        }
        recipients
    }

    /// The shell may still start other processes, or may be in a loop itself.
    async fn kill_until_finished(self, command: Arc<Command>, mut tree: ProcessTree) {
        let deadline = Instant::now() + KILL_TIMEOUT;
        loop {
            tokio::time::sleep(KILL_INTERVAL).await;
            if command.earlier_processes().is_none() {
                return;
            }
            self.signal(if Instant::now() < deadline { ABORT_SIGNAL } else { Signal::KILL });
            tree.kill();
        }
    }

    /// Terminates the shell, and the command that it started after `earlier`.
    pub async fn terminate(&self, earlier: EarlierProcesses) {
        if self.exit.status().is_some() {
            return;
        }
        let mut tree = ProcessTree::in_shell(&self.reaper, self.pid, earlier);
        // Some processes can only be found while the shell is their parent.
        let members = tree.members();
        self.signal(Signal::TERM);
        signal_each(&members, Signal::TERM);
        let mut exit = self.exit.clone();
        let all_exited = async {
            exit.exited().await;
            tree.exited().await;
        };
        if timeout(DELETE_GRACE, all_exited).await.is_err() {
            self.signal(Signal::KILL);
            tree.kill();
        }
    }

    fn signal(&self, signal: Signal) {
        // A process without a status has not been reaped, so its pid cannot have been reused.
        if self.exit.status().is_none() {
            let _ = kill_process(self.pid, signal);
        }
    }
}
