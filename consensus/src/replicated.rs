//! Traits for replicated state machines.

use atoll_api::ids::RegionOrdinal;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::state::cluster::{ClusterCommand, ClusterOutcome, ClusterState, WebhookCommand};
use crate::state::outbox::{Outbox, OutboxCommand};
use crate::state::region::{RegionCommand, RegionOutcome, RegionState};

/// A deterministic state machine. Replicas that apply the same commands in the same order must reach the same
/// state.
pub trait Replicated: Default + Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    type Command: Serialize + DeserializeOwned + Send + Sync + 'static;
    type Outcome: Serialize + DeserializeOwned + Send + 'static;

    fn apply(&mut self, command: Self::Command) -> Self::Outcome;
}

impl Replicated for ClusterState {
    type Command = ClusterCommand;
    type Outcome = ClusterOutcome;

    fn apply(&mut self, command: ClusterCommand) -> ClusterOutcome {
        ClusterState::apply(self, command)
    }
}

impl Replicated for RegionState {
    type Command = RegionCommand;
    type Outcome = RegionOutcome;

    fn apply(&mut self, command: RegionCommand) -> RegionOutcome {
        RegionState::apply(self, command)
    }
}

/// A state machine that emits webhook events.
pub trait HasOutbox: Replicated {
    fn outbox(&self) -> &Outbox;
    /// Returns the region's ordinal, or `None` for the cluster state.
    fn region(&self) -> Option<RegionOrdinal>;
    fn wrap_outbox_command(command: OutboxCommand) -> Self::Command;
}

impl HasOutbox for ClusterState {
    fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    fn region(&self) -> Option<RegionOrdinal> {
        None
    }

    fn wrap_outbox_command(command: OutboxCommand) -> ClusterCommand {
        ClusterCommand::Webhook(WebhookCommand::Outbox(command))
    }
}

impl HasOutbox for RegionState {
    fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    fn region(&self) -> Option<RegionOrdinal> {
        self.ordinal
    }

    fn wrap_outbox_command(command: OutboxCommand) -> RegionCommand {
        RegionCommand::Outbox(command)
    }
}
