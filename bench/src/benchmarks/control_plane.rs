//! Measures replicated writes and failover.

pub mod commit;
pub mod failover;
