//! The channel that delivers events to this node's subscribers.

use tokio::sync::broadcast::error::SendError;
use tokio::sync::{broadcast, watch};

use crate::Event;

/// A broadcast channel that announces new subscribers, so that publishers can sleep while there are none.
#[derive(Clone)]
pub struct EventBus {
    events: broadcast::Sender<Event>,
    subscribed: watch::Sender<()>,
}

impl EventBus {
    pub fn new(capacity: usize) -> EventBus {
        EventBus { events: broadcast::Sender::new(capacity), subscribed: watch::Sender::new(()) }
    }

    pub fn subscribe(&self) -> broadcast::Receiver<Event> {
        let receiver = self.events.subscribe();
        self.subscribed.send_replace(());
        receiver
    }

    /// Fails if there are no subscribers.
    pub(crate) fn send(&self, event: Event) -> Result<usize, SendError<Event>> {
        self.events.send(event)
    }

    pub(crate) fn has_subscribers(&self) -> bool {
        self.events.receiver_count() > 0
    }

    pub(crate) async fn wait_for_subscriber(&self) {
        // `self` holds the sender, so the channel cannot close.
        let _ = self.subscribed.subscribe().wait_for(|()| self.has_subscribers()).await;
    }
}
