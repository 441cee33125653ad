//! How many streams a peer may open on a connection. quinn sets memory aside for each that is allowed, so the number starts low and doubles.
//!
//! QUIC counts a stream until both sides have ended it, so only the peer knows for sure that it has none left. quinn does not send
//! `STREAMS_BLOCKED`; an empty one-way stream says it instead.

use std::future::pending;

use quinn::{Connection, ConnectionError, RecvStream, SendStream};

const AT_FIRST: u32 = 512;

/// Of the side that takes streams.
pub(crate) struct Allowance<'a> {
    connection: &'a Connection,
    allowed: u32,
    max: u32,
}

impl Allowance<'_> {
    pub(crate) fn at_first(max: u32) -> u32 {
        max.min(AT_FIRST)
    }

    pub(crate) fn new(connection: &Connection, max: u32) -> Allowance<'_> {
        Allowance { connection, allowed: Allowance::at_first(max), max }
    }

    /// `handled`: streams that have a handler now.
    pub(crate) async fn accept(&mut self, handled: u32) -> Result<(SendStream, RecvStream), ConnectionError> {
        // Before it has to ask, which costs a round trip, and which earlier releases do not.
        if handled >= self.allowed / 2 {
            self.double();
        }
        loop {
            tokio::select! {
                biased;
                accepted = self.connection.accept_bi() => return accepted,
                Ok(_asked) = self.connection.accept_uni(), if self.allowed < self.max => self.double(),
            }
        }
    }

    fn double(&mut self) {
        if self.allowed < self.max {
            self.allowed = self.allowed.saturating_mul(2).min(self.max);
            self.connection.set_max_concurrent_bi_streams(self.allowed.into());
        }
    }
}

/// Opens a stream, and asks for more if none is left.
pub(crate) async fn open(connection: &Connection) -> Result<(SendStream, RecvStream), ConnectionError> {
    let asking = async {
        drop(connection.open_uni().await);
        pending().await
    };
    tokio::select! {
        biased;
        opened = connection.open_bi() => opened,
        never = asking => never,
    }
}
