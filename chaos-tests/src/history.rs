//! Records client requests and their outcomes on a single monotonic clock. [`checker`] and [`containers`]
//! verify the results.

pub mod checker;
pub mod containers;

use std::fmt;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A client request and its outcome. Sandboxes are identified by name, because a create that gets no response
/// yields no ID. Names are never reused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// Index of the node that received the request.
    pub node: usize,
    pub sandbox: String,
    pub operation: Operation,
    /// Start time, relative to the start of the history.
    pub started_at: Duration,
    pub ended_at: Duration,
    pub outcome: Outcome,
}

/// A client operation. Every write uses a unique label, so a read identifies the write that it observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Create { label: u64 },
    Label(u64),
    Read,
    Delete,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The write was acknowledged.
    Acknowledged,
    /// The result of a read.
    Observed { id: String, label: u64 },
    /// The sandbox does not exist or is being deleted.
    Missing,
    /// The response was missing or inconclusive. A write may have been applied, or may be applied later.
    Unknown,
    /// A valid request was rejected. Contains the response.
    Rejected(String),
}

/// Records calls from concurrent clients.
#[derive(Debug)]
pub struct Recorder {
    start: Instant,
    calls: Mutex<Vec<Call>>,
}

impl Default for Recorder {
    fn default() -> Self {
        Recorder { start: Instant::now(), calls: Mutex::default() }
    }
}

impl Recorder {
    /// Returns the time since the start of the history.
    pub fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// Records a call that has just completed.
    pub fn end(
        &self,
        node: usize,
        sandbox: &str,
        operation: Operation,
        started_at: Duration,
        outcome: Outcome,
    ) {
        let ended_at = self.now();
        let call = Call { node, sandbox: sandbox.to_owned(), operation, started_at, ended_at, outcome };
        self.calls.lock().push(call);
    }

    pub fn calls(&self) -> Vec<Call> {
        self.calls.lock().clone()
    }

    /// Returns the time by which `count` writes that started after `after` had been acknowledged.
    pub fn acknowledged_after(&self, after: Duration, count: usize) -> Option<Duration> {
        let calls = self.calls.lock();
        let acknowledged =
            calls.iter().filter(|call| call.outcome == Outcome::Acknowledged && call.started_at > after);
        let mut ends: Vec<Duration> = acknowledged.map(|call| call.ended_at).collect();
        ends.sort();
        ends.get(count.saturating_sub(1)).copied()
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (started_at, ended_at) = (self.started_at.as_secs_f64() * 1e3, self.ended_at.as_secs_f64() * 1e3);
        write!(
            f,
            "{started_at:.3}–{ended_at:.3} ms  n{} {} {:?} → {:?}",
            self.node + 1,
            self.sandbox,
            self.operation,
            self.outcome
        )
    }
}
