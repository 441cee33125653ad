//! The node's client for the daemon in a sandbox: [`Request`] for one HTTP request, and [`channel`] for running a
//! program. The caller dials the daemon and passes the stream, after its preamble.
//!
//! The daemon runs inside an untrusted sandbox, so every response has a size limit and a timeout.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod channel;

mod error;
mod frames;
mod head;
mod request;

use tokio::io::{AsyncRead, AsyncWrite};

pub use error::DaemonError;
pub use request::{Limits, Request, Response};

/// A connection to a daemon.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}
