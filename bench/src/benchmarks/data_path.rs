//! Measures traffic into and out of sandboxes.

pub mod preview;
pub mod ssh;
