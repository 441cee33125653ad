//! Measures replicated writes, failover, and nodes under sustained load.

pub mod commit;
pub mod failover;
pub mod keys;
pub mod mixed;
pub mod month;
pub mod records;
