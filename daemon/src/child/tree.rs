//! Finds and signals all processes of a command.
//!
//! A command is a session, and every session whose leader is a child of one of its processes, as with `setsid`,
//! `su -c` or `script`. A daemon that has left both its session and its parent is no longer part of the command.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::reaper::Reaper;
use crate::sys::process_table::{is_alive, parent_of, pids, session_of};

/// A process may fork between a scan and its signal, so a kill scans again.
const KILL_ROUNDS_MAX: usize = 8;
/// Bounds the search for an ancestor, because parents can form a cycle if a pid is reused during the search.
const ANCESTORS_MAX: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// The processes that existed before a shell started a command.
#[derive(Clone)]
pub struct EarlierProcesses(Arc<HashSet<Pid>>);

impl EarlierProcesses {
    pub fn record() -> EarlierProcesses {
        EarlierProcesses(Arc::new(pids().collect()))
    }

    /// Returns whether `pid` existed, or descends from a process other than `shell` that did.
    fn include(&self, pid: Pid, shell: Pid) -> bool {
        let parent = |pid: &Pid| {
            parent_of(*pid).filter(|parent| *parent != shell && session_of(*parent) == Some(shell))
        };
        std::iter::successors(Some(pid), parent).take(ANCESTORS_MAX).any(|pid| self.0.contains(&pid))
    }
}

pub struct ProcessTree {
    reaper: Reaper,
    /// Sessions are remembered, because a signal ends the parents through which they were found.
    sessions: HashSet<Pid>,
    shell: Option<(Pid, EarlierProcesses)>,
}

impl ProcessTree {
    /// Returns the processes of commands that each lead a session.
    pub fn of_leaders(reaper: &Reaper, leaders: impl IntoIterator<Item = Pid>) -> ProcessTree {
        ProcessTree { reaper: reaper.clone(), sessions: leaders.into_iter().collect(), shell: None }
    }

    /// Returns the processes of a command in a long-lived shell, without the shell and the processes of its earlier
    /// commands.
    pub fn in_shell(reaper: &Reaper, shell: Pid, earlier: EarlierProcesses) -> ProcessTree {
        ProcessTree { shell: Some((shell, earlier)), ..ProcessTree::of_leaders(reaper, [shell]) }
    }

    /// Returns the processes, including zombies. This reads few files in `/proc`, because that is slow on gVisor.
    pub fn members(&mut self) -> Vec<Pid> {
        let table: Vec<(Pid, Pid)> = pids().filter_map(|pid| Some((pid, session_of(pid)?))).collect();
        // The ID of an empty session may be reused.
        self.sessions.retain(|id| table.iter().any(|(_, session)| session == id));
        let mut leaders: Vec<(Pid, Pid)> = table
            .iter()
            .filter(|(pid, session)| {
                pid == session && !self.reaper.has_adopted(*pid) && !self.is_spared(*pid)
            })
            .filter_map(|(pid, _)| Some((*pid, parent_of(*pid)?)))
            .collect();
        while let Some(index) = leaders.iter().position(|(_, parent)| self.owns_children_of(*parent)) {
            self.sessions.insert(leaders.swap_remove(index).0);
        }
        let members = table.into_iter().filter(|(_, session)| self.sessions.contains(session));
        members.map(|(pid, _)| pid).filter(|pid| !self.is_spared(*pid)).collect()
    }

    fn is_spared(&self, pid: Pid) -> bool {
        self.shell.as_ref().is_some_and(|(shell, earlier)| earlier.include(pid, *shell))
    }

    fn is_shell(&self, pid: Pid) -> bool {
        self.shell.as_ref().is_some_and(|(shell, _)| *shell == pid)
    }

    fn owns_children_of(&self, pid: Pid) -> bool {
        session_of(pid).is_some_and(|session| self.sessions.contains(&session))
            && (self.is_shell(pid) || !self.is_spared(pid))
    }

    /// Signals each process once, and returns the recipients.
    pub fn signal(&mut self, signal: Signal) -> Vec<Pid> {
        if signal == Signal::KILL {
            return self.kill();
        }
        let members = self.members();
        signal_each(&members, signal);
        members
    }

    /// Kills the processes, and returns them. It first stops all of them, because a new session can be found only while
    /// its parent is alive.
    pub fn kill(&mut self) -> Vec<Pid> {
        let mut stopped = HashSet::new();
        for _ in 0..KILL_ROUNDS_MAX {
            let found: Vec<Pid> = self.members().into_iter().filter(|pid| stopped.insert(*pid)).collect();
            if found.is_empty() {
                break;
            }
            signal_each(&found, Signal::STOP);
            // Any of them may have created a session since the scan.
            self.sessions.extend(found);
        }
        // A process cannot escape its group's signal by forking.
        for leader in self.sessions.iter().filter(|leader| !self.is_shell(**leader)) {
            let _ = kill_process_group(*leader, Signal::KILL);
        }
        let stopped = Vec::from_iter(stopped);
        signal_each(&stopped, Signal::KILL);
        stopped
    }

    /// Waits until no process remains.
    pub async fn exited(&mut self) {
        poll_until(|| !self.members().into_iter().any(is_alive)).await;
    }
}

/// Ignores processes that have exited.
pub fn signal_each(pids: &[Pid], signal: Signal) {
    for pid in pids {
        let _ = kill_process(*pid, signal);
    }
}

/// Waits for processes to exit, and removes each from `pids` before its pid can be reused.
pub async fn wait_for_each(pids: &mut Vec<Pid>) {
    poll_until(|| {
        pids.retain(|pid| is_alive(*pid));
        pids.is_empty()
    })
    .await;
}

async fn poll_until(mut condition: impl FnMut() -> bool) {
    let mut interval = POLL_INTERVAL;
    while !condition() {
        tokio::time::sleep(interval).await;
        interval = POLL_INTERVAL_MAX.min(interval * 2);
    }
}
