//! Per-sandbox reconciler state: the container's state, the in-flight operation, and the results of earlier
//! operations.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use atoll_api::runner::{RunnerEgress, RunnerSpec};
use atoll_api::sandbox::{Desired, Phase, Resources};
use atoll_api::termination::{DISK_GONE, FailureCause, MEMORY_LOST, OUT_OF_MEMORY, TerminationReason};
use atoll_runtime::{Exit, FoundState};

use super::capturing::CaptureState;
use super::checkpointing::CheckpointSchedule;
use super::resizing::ResizeState;
use super::{
    ATTEMPTS_MAX, AfterRestart, BACKOFF_MAX, BACKOFF_MIN, LAUNCH_DEADLINE, OperationId, SHORTAGE_TIMEOUT,
};
use crate::assignment::Assignment;

pub(super) const IMAGE_GONE: &str = "the image was removed from the node while the sandbox was being made";
pub(super) const RESTARTED: &str =
    "the machine that runs this sandbox was restarted; its files are kept, start it again";
const REBOOTED: &str = "the sandbox was restarted from its files, because its machine was restarted";

/// Prefix of the reason reported for a cold start.
pub(super) const MEMORY_GONE: &str =
    "the sandbox was restarted from its files, because its memory could not be restored";

#[derive(Debug)]
pub(super) struct Slot {
    pub(super) container: Container,
    pub(super) operation: Option<InFlight>,
    pub(super) verified_by: Option<OperationId>,
    /// The version of the desired state that `failure`, `attempts` and `launch_since` belong to.
    pub(super) desired_version: Option<u64>,
    pub(super) failure: Option<Failure>,
    pub(super) attempts: u32,
    pub(super) not_before: Instant,
    /// Whether an operation has ever ended because the daemon could not run. Such operations are retried without a
    /// limit, so checkpoints then go first.
    pub(super) was_daemon_starved: bool,
    /// When the launch for the current desired state began.
    pub(super) launch_since: Option<Instant>,
    /// When the launch for the current desired state first had to wait for a resource of the node.
    pub(super) shortage_since: Option<Instant>,
    pub(super) waiting_since: Instant,
    pub(super) ownership: Ownership,
    /// The egress rules that the runtime received last, or `None` if they are unknown.
    pub(super) egress: Option<RunnerEgress>,
    pub(super) image: ImageStatus,
    /// Whether an absent container may have had a disk, as opposed to one that was never created.
    pub(super) may_have_lost_disk: bool,
    pub(super) capturing: CaptureState,
    pub(super) checkpointing: CheckpointSchedule,
    pub(super) resizing: ResizeState,
    /// The user and environment that the daemon received last, or `None` if they are unknown.
    pub(super) identity: Option<Identity>,
    /// Whether the daemon may come from a memory image that is older than the latest change of the identity.
    pub(super) was_evicted: bool,
    /// Why the sandbox was cold-started instead of resumed. Cleared when the desired state changes.
    pub(super) cold_start_reason: Option<(TerminationReason, String)>,
    /// Why the pause did not release the memory. Cleared when the desired state changes.
    pub(super) memory_kept_reason: Option<String>,
    /// The state in which the sandbox was discovered, kept until its first assignment arrives.
    pub(super) found: Option<FoundState>,
}

/// Availability of the sandbox's image on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImageStatus {
    /// Determined by the next create.
    Unknown,
    Missing,
    Fetched,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Container {
    Absent,
    Stopped,
    Unverified,
    Serving,
    Frozen,
    MaybeFrozen,
    MaybeQuiesced,
    Uncertain,
}

#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) operation_id: OperationId,
    pub(super) kind: Kind,
    /// The assignment's egress rules, identity and resources at the start of the operation.
    pub(super) egress: Option<RunnerEgress>,
    pub(super) identity: Option<Identity>,
    pub(super) resources: Option<Resources>,
    /// Whether a create also restores the memory of the sandbox or its parent.
    pub(super) restores_memory: bool,
    pub(super) cancelled: bool,
    /// Whether the node was fenced or unfenced during the operation.
    pub(super) overlapped_fence: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Provide,
    Create,
    Start,
    Adopt,
    Pause,
    Resume,
    SetEgress,
    Resize,
    Capture,
    Checkpoint,
    Identify,
    Stop,
    Remove,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) desired_version: u64,
    pub(super) reason: String,
    pub(super) kind: FailureKind,
    /// `None` for an interruption, and for a failure that was taken from the record.
    pub(super) cause: Option<FailureCause>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureKind {
    Fault,
    /// The machine rebooted. The sandbox is not at fault.
    Interruption,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ownership {
    /// Discovered at `since`, and never assigned during the lifetime of this process.
    Orphan {
        since: Instant,
    },
    Assigned,
}

/// The user, environment and CA certificate sent to a sandbox's daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Identity {
    user: String,
    env: BTreeMap<String, String>,
    authority_pem: Option<String>,
    /// Not compared by [`Identity::matches`], because a sandbox with outdated services stays reachable.
    pub(super) services_revision: u64,
}

impl Identity {
    pub(super) fn from_spec(spec: &RunnerSpec) -> Identity {
        Identity {
            user: spec.user.clone(),
            env: spec.env.clone(),
            authority_pem: spec.egress.authority_pem().map(str::to_owned),
            services_revision: spec.services.revision,
        }
    }

    pub(super) fn matches(&self, spec: &RunnerSpec) -> bool {
        self.user == spec.user
            && self.env == spec.env
            && self.authority_pem.as_deref() == spec.egress.authority_pem()
    }
}

impl Kind {
    /// Lower ranks go first.
    pub(super) fn rank(self) -> u8 {
        match self {
            Kind::Identify => 0,
            Kind::Remove | Kind::Stop | Kind::SetEgress | Kind::Resize => 1,
            Kind::Provide | Kind::Create | Kind::Start | Kind::Adopt | Kind::Pause | Kind::Resume => 2,
            Kind::Capture => 3,
            Kind::Checkpoint => 4,
        }
    }
}

impl Slot {
    pub(super) fn new(container: Container, ownership: Ownership, now: Instant) -> Slot {
        Slot {
            container,
            operation: None,
            verified_by: None,
            desired_version: None,
            failure: None,
            attempts: 0,
            not_before: now,
            was_daemon_starved: false,
            launch_since: None,
            shortage_since: None,
            waiting_since: now,
            ownership,
            egress: None,
            image: ImageStatus::Unknown,
            may_have_lost_disk: false,
            capturing: CaptureState::default(),
            checkpointing: CheckpointSchedule::default(),
            resizing: ResizeState::default(),
            identity: None,
            was_evicted: false,
            cold_start_reason: None,
            memory_kept_reason: None,
            found: None,
        }
    }

    pub(super) fn from_found(state: FoundState, now: Instant) -> Slot {
        let container = match state {
            FoundState::Running => Container::Unverified,
            FoundState::Paused => Container::Frozen,
            FoundState::Stopped { .. } => Container::Stopped,
        };
        Slot { found: Some(state), ..Slot::new(container, Ownership::Orphan { since: now }, now) }
    }

    /// Creates the slot for a sandbox that the runtime does not have at startup. If the record shows that it
    /// existed here, its disk is lost. A failed sandbox stays failed, and any other is treated as new.
    pub(super) fn missing_at_start(assignment: &Assignment, now: Instant) -> Slot {
        let mut slot = Slot::new(Container::Absent, Ownership::Assigned, now);
        slot.desired_version = Some(assignment.desired_version);
        if assignment.is_evicted && !matches!(assignment.phase, Phase::Failed { .. }) {
            return slot;
        }
        slot.may_have_lost_disk =
            !assignment.is_evicted && !matches!(assignment.phase, Phase::Pending | Phase::Starting);
        match &assignment.phase {
            Phase::Running
            | Phase::Stopping
            | Phase::Stopped
            | Phase::Pausing
            | Phase::Paused
            | Phase::Resuming
            | Phase::Lost => slot.fail_without_disk(Some(assignment.desired_version)),
            // Its checkpoint exists by now, or the capture will fail, which is reported separately.
            Phase::Archiving | Phase::Archived => {}
            // This is a restart, so the sandbox had a disk. Do not replace the missing disk with an empty
            // one.
            Phase::Starting if assignment.desired_version > assignment.created_at_version => {
                slot.fail_without_disk(Some(assignment.desired_version))
            }
            // A checkpoint with a mark was read from a disk of this generation.
            Phase::Failed { .. }
                if assignment.checkpoint.as_ref().is_some_and(|policy| policy.last.is_some()) =>
            {
                slot.fail_without_disk(Some(assignment.desired_version))
            }
            Phase::Failed { reason } => slot.fail_with_cause(Some(assignment.desired_version), reason, None),
            Phase::Pending | Phase::Starting => {}
        }
        slot
    }

    pub(super) fn apply_assignment(&mut self, assignment: &Assignment, restarted: Option<AfterRestart>) {
        self.ownership = Ownership::Assigned;
        if self.desired_version != Some(assignment.desired_version) {
            self.desired_version = Some(assignment.desired_version);
            self.failure = None;
            self.attempts = 0;
            self.launch_since = None;
            self.shortage_since = None;
            self.cold_start_reason = None;
            self.memory_kept_reason = None;
        }
        self.was_evicted |= assignment.is_evicted;
        let Some(FoundState::Stopped { exit_code }) = self.found.take() else { return };
        // Its creation was interrupted before it had its memory.
        if assignment.is_evicted && assignment.memory.is_some() {
            self.container = Container::Absent;
            return;
        }
        let did_run =
            matches!(assignment.phase, Phase::Running | Phase::Pausing | Phase::Paused | Phase::Resuming);
        let is_lost = assignment.phase == Phase::Lost;
        match (restarted, assignment.desired) {
            (Some(policy), Desired::Running) if did_run && policy.restarts(&assignment.spec) || is_lost => {
                self.cold_start_reason = Some((TerminationReason::NodeRestarted, REBOOTED.to_owned()));
                return;
            }
            (Some(_), Desired::Running | Desired::Paused) if did_run || is_lost => {
                let reason = if assignment.phase == Phase::Running { RESTARTED } else { MEMORY_LOST };
                return self.interrupt(assignment.desired_version, reason);
            }
            _ => {}
        }
        // The sandbox exited while the runner was down. That is a failure if the record still shows it as
        // running.
        if assignment.desired == Desired::Running {
            match &assignment.phase {
                Phase::Resuming => {
                    let cause = Some(FailureCause::MemoryLost);
                    self.fail_with_cause(Some(assignment.desired_version), MEMORY_LOST, cause);
                }
                Phase::Running => {
                    let exit = Exit { code: exit_code, out_of_memory: false, kernel_panic: false };
                    self.fail(Some(assignment.desired_version), &describe_exit(&exit));
                }
                Phase::Failed { reason } => {
                    self.fail_with_cause(Some(assignment.desired_version), reason, None)
                }
                Phase::Pending
                | Phase::Starting
                | Phase::Stopping
                | Phase::Stopped
                | Phase::Pausing
                | Phase::Paused
                | Phase::Archiving
                | Phase::Archived
                | Phase::Lost => {}
            }
        }
    }

    /// Returns whether an operation is changing the container, which makes its known state stale. Captures
    /// and checkpoints are excluded, because they only delay new connections briefly.
    pub(super) fn is_transitioning(&self) -> bool {
        let changes = |running: &InFlight| {
            !matches!(
                running.kind,
                Kind::SetEgress | Kind::Resize | Kind::Identify | Kind::Capture | Kind::Checkpoint
            )
        };
        self.operation.as_ref().is_some_and(changes)
    }

    /// Marks the sandbox as failed. `desired_version` is `None` if the sandbox should not be running, in
    /// which case no failure is recorded.
    pub(super) fn fail(&mut self, desired_version: Option<u64>, reason: &str) {
        self.fail_with_cause(desired_version, reason, Some(FailureCause::Other));
    }

    pub(super) fn fail_without_disk(&mut self, desired_version: Option<u64>) {
        self.may_have_lost_disk = true;
        self.fail_with_cause(desired_version, DISK_GONE, Some(FailureCause::DiskGone));
    }

    pub(super) fn fail_with_cause(
        &mut self,
        desired_version: Option<u64>,
        reason: &str,
        cause: Option<FailureCause>,
    ) {
        let kind = FailureKind::Fault;
        self.failure = desired_version.map(|desired_version| Failure {
            desired_version,
            reason: reason.to_owned(),
            kind,
            cause,
        });
        self.launch_since = None;
    }

    pub(super) fn interrupt(&mut self, desired_version: u64, reason: &str) {
        let kind = FailureKind::Interruption;
        self.failure = Some(Failure { desired_version, reason: reason.to_owned(), kind, cause: None });
    }

    /// Schedules a retry, or gives up after too many attempts.
    pub(super) fn on_transient_failure(
        &mut self,
        kind: Kind,
        desired_version: Option<u64>,
        reason: &str,
        now: Instant,
    ) {
        self.container = self.state_after_failure(kind);
        self.attempts += 1;
        self.not_before = now + backoff(self.attempts);
        let launch_timed_out = self.launch_since.is_some_and(|since| now >= since + LAUNCH_DEADLINE);
        let exhausted = match kind {
            Kind::Create | Kind::Start => launch_timed_out || self.attempts >= ATTEMPTS_MAX,
            Kind::Provide
            | Kind::Adopt
            | Kind::Pause
            | Kind::Resume
            | Kind::SetEgress
            | Kind::Identify
            | Kind::Stop => self.attempts >= ATTEMPTS_MAX,
            Kind::Remove | Kind::Capture | Kind::Checkpoint | Kind::Resize => false,
        };
        // Keep the first reason, because later cleanup failures would hide the root cause.
        if exhausted && self.failure.is_none() {
            self.fail(desired_version, reason);
        }
    }

    pub(super) fn on_shortage(
        &mut self,
        kind: Kind,
        desired_version: Option<u64>,
        reason: &str,
        now: Instant,
    ) {
        if now >= *self.shortage_since.get_or_insert(now) + SHORTAGE_TIMEOUT {
            return self.on_transient_failure(kind, desired_version, reason, now);
        }
        self.container = self.state_after_failure(kind);
        self.launch_since = None;
        self.not_before = now + BACKOFF_MIN;
    }

    pub(super) fn failed_at(&self, desired_version: u64) -> Option<&Failure> {
        self.failure.as_ref().filter(|failure| failure.desired_version == desired_version)
    }

    /// Returns whether the sandbox may still be resumable. If it repeatedly cannot be refrozen, it may have
    /// exited, and is stopped so that it can start again.
    pub(super) fn may_have_memory(&self) -> bool {
        match self.container {
            Container::Frozen => true,
            Container::MaybeFrozen => self.attempts < ATTEMPTS_MAX * 2,
            Container::Absent
            | Container::Stopped
            | Container::Unverified
            | Container::Serving
            | Container::MaybeQuiesced
            | Container::Uncertain => false,
        }
    }

    /// Assumes that a running sandbox was frozen externally. This is safe, because resuming a running sandbox
    /// is a no-op.
    pub(super) fn assume_frozen(&mut self, desired: Option<Desired>) {
        if matches!(self.container, Container::Serving | Container::Unverified) {
            // A requested pause must still be performed.
            let should_pause = desired == Some(Desired::Paused);
            self.container = if should_pause { Container::MaybeQuiesced } else { Container::Frozen };
        }
    }

    /// Returns the container's state after a lease error. The runtime has frozen all sandboxes or is about
    /// to.
    pub(super) fn state_after_lease_error(&self, kind: Kind) -> Container {
        match self.state_after_failure(kind) {
            Container::MaybeFrozen | Container::MaybeQuiesced if kind != Kind::Pause => Container::Frozen,
            container => container,
        }
    }

    pub(super) fn state_after_failure(&self, kind: Kind) -> Container {
        match kind {
            Kind::Provide | Kind::Create => Container::Absent,
            Kind::Start | Kind::Stop | Kind::Remove => Container::Uncertain,
            Kind::Adopt => Container::Unverified,
            Kind::Pause | Kind::Resume => Container::MaybeFrozen,
            Kind::SetEgress | Kind::Resize | Kind::Identify => self.container,
            // The sandbox was frozen for the read and may still be, unless it has exited.
            Kind::Capture | Kind::Checkpoint if self.container == Container::Serving => {
                Container::MaybeQuiesced
            }
            Kind::Capture | Kind::Checkpoint => self.container,
        }
    }
}

pub(super) fn backoff(attempts: u32) -> Duration {
    BACKOFF_MIN.saturating_mul(1 << attempts.saturating_sub(1).min(16)).min(BACKOFF_MAX)
}

/// Returns a user-facing description of an unexpected exit.
pub(crate) fn describe_exit(exit: &Exit) -> String {
    match exit {
        Exit { out_of_memory: true, .. } => OUT_OF_MEMORY.to_owned(),
        Exit { kernel_panic: true, .. } => "the sandbox's kernel panicked; start it again".to_owned(),
        Exit { code: Some(137), .. } => "the sandbox was killed (exit code 137)".to_owned(),
        Exit { code: Some(code), .. } => format!("the sandbox exited unexpectedly (exit code {code})"),
        Exit { code: None, .. } => "the sandbox exited unexpectedly".to_owned(),
    }
}
