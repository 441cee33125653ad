//! A rendezvous for server-initiated channels. The client's confirmation reaches the session handler and the
//! channel's task in either order, and both need the same channel state.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use russh::ChannelId;
use tokio_util::sync::CancellationToken;

use crate::input::Input;
use crate::memory::MemoryBudget;

pub(crate) struct PendingChannels {
    memory: Arc<MemoryBudget>,
    connection_ended: CancellationToken,
    /// Channels that only one of the two sides has claimed so far.
    waiting: Mutex<HashMap<ChannelId, ChannelState>>,
}

#[derive(Clone)]
pub(crate) struct ChannelState {
    pub(crate) input: Arc<Input>,
    /// Cancelled when the client closes the channel or the channel's task finishes.
    pub(crate) ended: CancellationToken,
}

impl PendingChannels {
    pub(crate) fn new(memory: Arc<MemoryBudget>, connection_ended: CancellationToken) -> PendingChannels {
        PendingChannels { memory, connection_ended, waiting: Mutex::default() }
    }

    /// Returns the channel's shared state. Each side calls this once.
    pub(crate) fn rendezvous(&self, channel: ChannelId) -> ChannelState {
        let mut waiting = self.waiting.lock();
        if let Some(state) = waiting.remove(&channel) {
            return state;
        }
        let state = self.new_channel();
        waiting.insert(channel, state.clone());
        state
    }

    /// Creates the state for a channel. Used directly for client-initiated channels.
    pub(crate) fn new_channel(&self) -> ChannelState {
        ChannelState {
            input: Arc::new(Input::new(self.memory.clone())),
            ended: self.connection_ended.child_token(),
        }
    }
}
