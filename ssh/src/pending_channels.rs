//! A rendezvous for server-initiated channels. The client's confirmation reaches the session handler and the
//! channel's task in either order, and both need the same channel state.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use russh::ChannelId;
use tokio_util::sync::CancellationToken;

use crate::input::Input;
use crate::memory::MemoryBudget;
use crate::window::{GROWTH_POOL_BYTES, Window};

pub(crate) struct PendingChannels {
    memory: Arc<MemoryBudget>,
    window_pool: Arc<MemoryBudget>,
    connection_ended: CancellationToken,
    /// Channels that only one of the two sides has claimed so far.
    waiting: Mutex<HashMap<ChannelId, ChannelState>>,
}

#[derive(Clone, Copy)]
pub(crate) enum ChannelKind {
    /// A shell, a command or a file transfer.
    Session,
    /// A forwarded connection.
    Tunnel,
}

#[derive(Clone)]
pub(crate) struct ChannelState {
    pub(crate) input: Arc<Input>,
    /// Cancelled when the client closes the channel or the channel's task finishes.
    pub(crate) ended: CancellationToken,
}

impl PendingChannels {
    pub(crate) fn new(memory: Arc<MemoryBudget>, connection_ended: CancellationToken) -> PendingChannels {
        let window_pool = MemoryBudget::new(GROWTH_POOL_BYTES);
        PendingChannels { memory, window_pool, connection_ended, waiting: Mutex::default() }
    }

    /// Returns the channel's shared state. Each side calls this once.
    pub(crate) fn rendezvous(&self, channel: ChannelId) -> ChannelState {
        let mut waiting = self.waiting.lock();
        if let Some(state) = waiting.remove(&channel) {
            return state;
        }
        let state = self.new_channel(ChannelKind::Tunnel);
        waiting.insert(channel, state.clone());
        state
    }

    /// Creates the state for a channel. Used directly for client-initiated channels.
    pub(crate) fn new_channel(&self, kind: ChannelKind) -> ChannelState {
        let window = match kind {
            ChannelKind::Session => Window::for_session(),
            ChannelKind::Tunnel => Window::for_forward(self.window_pool.clone()),
        };
        ChannelState {
            input: Arc::new(Input::new(self.memory.clone(), window)),
            ended: self.connection_ended.child_token(),
        }
    }
}
