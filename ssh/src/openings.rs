//! A rendezvous for server-initiated channels. The client's confirmation reaches the session handler and the
//! channel's task in either order, and both need the same channel state.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use russh::ChannelId;
use tokio_util::sync::CancellationToken;

use crate::input::Input;
use crate::memory::Memory;

pub(crate) struct Openings {
    memory: Arc<Memory>,
    connection_ended: CancellationToken,
    /// Channels that only one of the two sides has claimed so far.
    waiting: Mutex<HashMap<ChannelId, Opened>>,
}

#[derive(Clone)]
pub(crate) struct Opened {
    pub(crate) input: Arc<Input>,
    /// Cancelled when the client closes the channel or the channel's task finishes.
    pub(crate) ended: CancellationToken,
}

impl Openings {
    pub(crate) fn new(memory: Arc<Memory>, connection_ended: CancellationToken) -> Openings {
        Openings { memory, connection_ended, waiting: Mutex::default() }
    }

    /// Returns the channel's shared state. Each side calls this once.
    pub(crate) fn meet(&self, channel: ChannelId) -> Opened {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(opened) = waiting.remove(&channel) {
            return opened;
        }
        let opened = self.anew();
        waiting.insert(channel, opened.clone());
        opened
    }

    /// Creates the state for a channel. Used directly for client-initiated channels.
    pub(crate) fn anew(&self) -> Opened {
        Opened {
            input: Arc::new(Input::new(self.memory.clone())),
            ended: self.connection_ended.child_token(),
        }
    }
}
