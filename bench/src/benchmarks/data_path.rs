//! Measures traffic into and out of sandboxes.

pub mod connections;
pub mod exec;
pub mod files;
pub mod hostile;
pub mod preview;
pub mod secrets;
pub mod ssh;
pub mod streaming;
