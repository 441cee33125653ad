//! Read-only queries of the process table, such as the members of a session and the daemon's descendants.

use std::collections::HashMap;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use super::small_file::read_small;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry {
    pid: i32,
    state: u8,
    parent: i32,
    session: i32,
    has_terminal: bool,
    /// CPU time of the process and its reaped children.
    cpu_ticks: u64,
}

/// `USER_HZ`, the unit of CPU times in `/proc`.
const TICKS_PER_SECOND: u64 = 100;

/// Returns the live processes in the session of `leader`.
pub fn session_members(leader: Pid) -> Vec<Pid> {
    pids().filter(|pid| session_of(*pid) == Some(leader) && is_alive(*pid)).collect()
}

pub fn parent_of(pid: Pid) -> Option<Pid> {
    Pid::from_raw(read_entry(pid.as_raw_nonzero().get())?.parent)
}

/// This is much cheaper than reading `/proc`, especially on gVisor.
pub fn session_of(pid: Pid) -> Option<Pid> {
    // rustix's wrapper does not expect the ID 0, which stands for a session outside the PID namespace.
    let session = nix::unistd::getsid(Some(nix::unistd::Pid::from_raw(pid.as_raw_nonzero().get())));
    Pid::from_raw(session.ok()?.as_raw())
}

/// Returns whether any process has `uid` as its real, effective, saved or file system UID.
pub fn has_process_with_uid(uid: u32) -> bool {
    std::fs::read_dir("/proc").into_iter().flatten().flatten().any(|entry| {
        let is_process = entry.file_name().to_str().is_some_and(|name| name.parse::<i32>().is_ok());
        is_process
            && std::fs::read_to_string(entry.path().join("status")).is_ok_and(|status| has_uid(&status, uid))
    })
}

fn has_uid(status: &str, uid: u32) -> bool {
    let uids = status.lines().find_map(|line| line.strip_prefix("Uid:")).unwrap_or_default();
    uids.split_ascii_whitespace().any(|text| text.parse() == Ok(uid))
}

/// The resource usage of the daemon and its descendants.
pub struct Usage(Vec<Entry>);

impl Usage {
    pub fn read() -> Usage {
        let own_pid = rustix::process::getpid().as_raw_nonzero().get();
        if !has_children() {
            return Usage(read_entry(own_pid).into_iter().collect());
        }
        let entries: Vec<Entry> = table().collect();
        let others = descendants_of(own_pid, &entries).filter(|entry| entry.pid != own_pid);
        Usage(others.chain(entries.iter().find(|entry| entry.pid == own_pid)).copied().collect())
    }

    /// An exited process's time is included in that of the parent that reaped it.
    pub fn cpu_time(&self) -> Duration {
        let ticks: u64 = self.0.iter().map(|entry| entry.cpu_ticks).sum();
        Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND)
    }

    /// Estimates the memory: all private memory, plus shared memory once. Copy-on-write pages count once per
    /// process.
    pub fn memory_bytes(&self) -> u64 {
        let (mut private_kib, mut shared_kib) = (0, 0);
        for entry in self.0.iter().filter(|entry| entry.state != b'Z') {
            let status = read_small(format!("/proc/{}/status", entry.pid)).unwrap_or_default();
            let field = |name| {
                let line = status.lines().find_map(|line| line.strip_prefix(name))?;
                line.split_ascii_whitespace().next()?.parse::<u64>().ok()
            };
            // gVisor does not distinguish anonymous from file-backed pages.
            private_kib += field("RssAnon:").or_else(|| field("VmRSS:")).unwrap_or(0);
            shared_kib = field("RssShmem:").unwrap_or(0).max(shared_kib);
        }
        (private_kib + shared_kib) * 1024
    }
}

/// Returns whether the daemon has a child, without reaping any.
fn has_children() -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    !matches!(waitid(WaitId::All, options), Err(Errno::CHILD))
}

/// Returns the [`descendants`] that lead a terminal session, which are usually shells.
pub fn terminal_session_leaders() -> Vec<Pid> {
    let own_pid = rustix::process::getpid().as_raw_nonzero().get();
    let entries: Vec<Entry> = table().collect();
    descendants_of(own_pid, &entries)
        .filter(|entry| entry.has_terminal && entry.session == entry.pid)
        .filter_map(|entry| Pid::from_raw(entry.pid))
        .collect()
}

/// Returns the daemon's live descendants. Because it adopts orphans, these are all sandbox processes except
/// those that a container engine started from outside.
pub fn descendants() -> Vec<Pid> {
    let own_pid = rustix::process::getpid().as_raw_nonzero().get();
    let entries: Vec<Entry> = table().collect();
    descendants_of(own_pid, &entries)
        .filter(|entry| entry.state != b'Z')
        .filter_map(|entry| Pid::from_raw(entry.pid))
        .collect()
}

fn descendants_of(ancestor: i32, entries: &[Entry]) -> impl Iterator<Item = &Entry> {
    let mut children: HashMap<i32, Vec<&Entry>> = HashMap::new();
    for entry in entries {
        children.entry(entry.parent).or_default().push(entry);
    }
    let mut found = Vec::new();
    let mut parents = vec![ancestor];
    while let Some(parent) = parents.pop() {
        // `remove` also breaks cycles, which can appear if the table changes while it is read.
        for child in children.remove(&parent).unwrap_or_default() {
            parents.push(child.pid);
            found.push(child);
        }
    }
    found.into_iter()
}

/// Lists all processes, including zombies, without reading their files.
pub fn pids() -> impl Iterator<Item = Pid> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
}

/// Returns whether the process exists and is not a zombie.
pub fn is_alive(pid: Pid) -> bool {
    read_entry(pid.as_raw_nonzero().get()).is_some_and(|entry| entry.state != b'Z')
}

fn table() -> impl Iterator<Item = Entry> {
    pids().filter_map(|pid| read_entry(pid.as_raw_nonzero().get()))
}

fn read_entry(pid: i32) -> Option<Entry> {
    parse_stat(&read_small(format!("/proc/{pid}/stat"))?)
}

/// Parses `pid (name) state ppid pgrp session …`, with the CPU times from field 14. The name may contain
/// anything, including `) `.
fn parse_stat(stat: &str) -> Option<Entry> {
    let (pid, rest) = stat.split_once(" (")?;
    let mut fields = rest.rsplit_once(") ")?.1.split(' ');
    let state = *fields.next()?.as_bytes().first()?;
    let parent = fields.next()?.parse().ok()?;
    let session = fields.nth(1)?.parse().ok()?;
    let has_terminal = fields.next()? != "0";
    // According to proc(5), the times of reaped children are signed.
    let times = fields.skip(6).take(4).map(|ticks| ticks.parse::<u64>().unwrap_or(0));
    Some(Entry { pid: pid.parse().ok()?, state, parent, session, has_terminal, cpu_ticks: times.sum() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_name_cannot_spoof_stat_fields() {
        let entry =
            parse_stat("12 (a) S 1 1 1 (b) R 7 8 9 0 -1 4194304 1 2 3 4 10 20 300 4000 20 0 1").unwrap();

        assert_eq!(
            entry,
            Entry { pid: 12, state: b'R', parent: 7, session: 9, has_terminal: false, cpu_ticks: 4330 }
        );
    }

    #[test]
    fn all_four_uids_are_checked() {
        let status = "Name:\tUid: 7\nUid:\t0\t0\t1000\t0\n";

        assert!(has_uid(status, 1000) && has_uid(status, 0));
        assert!(!has_uid(status, 7) && !has_uid("", 0));
    }

    #[test]
    fn descendant_search_handles_zombies_and_cycles() {
        let entry =
            |pid, parent, state| Entry { pid, state, parent, session: 0, has_terminal: false, cpu_ticks: 0 };
        let table =
            [entry(2, 1, b'S'), entry(3, 2, b'Z'), entry(4, 3, b'S'), entry(5, 9, b'S'), entry(1, 4, b'S')];

        let mut found: Vec<i32> = descendants_of(1, &table).map(|entry| entry.pid).collect();
        found.sort();

        assert_eq!(found, [1, 2, 3, 4]);
    }

    #[test]
    fn usage_counts_this_process_once() {
        let usage = Usage::read();

        assert_eq!(usage.0.iter().filter(|entry| entry.pid as u32 == std::process::id()).count(), 1);
        assert!(usage.memory_bytes() > 0);
    }
}
