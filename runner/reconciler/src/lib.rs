//! Reconciles the desired and actual state of this node's sandboxes, and reports their phases. It needs no
//! privileges and is independent of Raft.
//!
//! [`Runner::start`] returns a [`RunnerHandle`]. Pass the full list of assignments to
//! [`RunnerHandle::set_assignments`] on every change. [`Report`]s arrive on the channel given to `start`, and
//! [`RunnerHandle::dial`] opens connections.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod build_host;

mod actor;
mod assignment;
mod breaker;
mod dialing;
mod durations;
mod handle;
mod identity;
mod last_boot;
mod late_accept;
mod liveness;
mod memory_image;
mod mount;
mod operations;
mod parent_spans;
mod probe;
mod reconcile;
mod saved_daemon;

pub use assignment::{
    Assignment, Assignments, CaptureRequest, Captured, CheckpointPolicy, CheckpointTaken, Origin, Report,
    ReportKind,
};
pub use dialing::ReadyError;
pub use durations::OperationMetrics;
pub use handle::{
    MigrationScope, Released, Runner, RunnerConfig, RunnerDialError, RunnerHandle, RunnerStatus,
};
pub use mount::daemons_dir;
pub use operations::import_image;
pub use parent_spans::{ParentSpanGuard, ParentSpans};
pub use reconcile::{AfterRestart, Counts};
