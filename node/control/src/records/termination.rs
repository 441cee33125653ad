//! Looks up why a sandbox terminated, also after its deletion.

use atoll_api::access::Caller;
use atoll_api::sandbox::Desired;
use atoll_api::termination::Termination;
use atoll_ops::{OpError, SandboxReference, SandboxView};

use super::Records;

impl Records {
    pub(crate) async fn termination(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<Termination, OpError> {
        self.linearize().await?;
        match self.find(caller, sandbox) {
            // Not `NotFound`, which would make a lookup by name continue in other regions.
            Ok(view) => view
                .record
                .termination
                .ok_or_else(|| OpError::Conflict(format!("sandbox {sandbox} has not terminated"))),
            Err(error) => self.retained_termination(caller, sandbox).ok_or(error),
        }
    }

    /// Adds the termination reason to the `NotFound` error of a deleted sandbox.
    pub(crate) fn explain_deletion(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
        error: OpError,
    ) -> OpError {
        match (error, self.retained_termination(caller, sandbox)) {
            (OpError::NotFound(message), Some(Termination { reason, .. })) => {
                OpError::NotFound(format!("{message} (termination reason: {})", reason.name()))
            }
            (error, _) => error,
        }
    }

    /// Returns the view of a sandbox that has been deleted since.
    pub(crate) fn deleted(&self, caller: &Caller, mut view: SandboxView) -> SandboxView {
        view.record.desired = Desired::Deleted;
        view.record.termination = self.retained_termination(caller, &view.sandbox_id.into());
        view
    }

    pub(crate) fn retained_termination(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Option<Termination> {
        let SandboxReference::Id(sandbox_id) = sandbox else { return None };
        self.group.read(|state| state.terminations.get(caller.organization_id, *sandbox_id))
    }
}
