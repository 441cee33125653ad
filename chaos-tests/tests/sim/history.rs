//! Records client requests and their outcomes in order.

use std::fmt::Write;
use std::sync::Arc;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_consensus::state::region::{RegionCommand, RegionOutcome, SandboxRecord};
use parking_lot::Mutex;
use tokio::time::Instant;

#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "histories are short, and half of their operations are writes")]
pub enum Operation {
    Write(RegionCommand),
    Read,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Wrote(RegionOutcome),
    Read(Option<Box<SandboxRecord>>),
    /// No response arrived. A write may have been applied, or may be applied later.
    Unknown,
}

/// A client request and its outcome.
#[derive(Debug, Clone)]
pub struct Call {
    pub client: u64,
    pub node: NodeId,
    pub sandbox: SandboxId,
    pub operation: Operation,
    /// Logical timestamp, which orders the starts and ends of all calls.
    pub started_at: u64,
    pub ended_at: u64,
    pub outcome: Outcome,
}

#[derive(Default)]
pub struct History {
    pub calls: Vec<Call>,
    /// A text log of the calls and injected faults, with virtual timestamps.
    pub lines: String,
}

/// Records calls. Clones share the same history.
#[derive(Clone)]
pub struct Recorder {
    start: Instant,
    record: Arc<Mutex<Record>>,
}

#[derive(Default)]
struct Record {
    clock: u64,
    history: History,
}

impl Recorder {
    pub fn new() -> Recorder {
        Recorder { start: Instant::now(), record: Arc::default() }
    }

    pub fn begin(&self, client: u64, node: NodeId, sandbox: SandboxId, operation: Operation) -> Call {
        let started_at = self.log(&format!("{client}@{node} requests {sandbox} {operation:?}"));
        Call { client, node, sandbox, operation, started_at, ended_at: u64::MAX, outcome: Outcome::Unknown }
    }

    pub fn end(&self, mut call: Call, outcome: Outcome) {
        let now = self.log(&format!("{}@{} receives {outcome:?}", call.client, call.node));
        call.ended_at = if outcome == Outcome::Unknown { u64::MAX } else { now };
        call.outcome = outcome;
        self.record.lock().history.calls.push(call);
    }

    pub fn log(&self, message: &str) -> u64 {
        let mut record = self.record.lock();
        record.clock += 1;
        let (clock, at_ms) = (record.clock, self.start.elapsed().as_millis());
        writeln!(record.history.lines, "{clock} {at_ms}ms {message}")
            .expect("text can be written to a string");
        clock
    }

    pub fn finish(self) -> History {
        std::mem::take(&mut self.record.lock().history)
    }
}

impl History {
    pub fn completed_calls(&self) -> usize {
        self.calls.iter().filter(|call| call.outcome != Outcome::Unknown).count()
    }
}
