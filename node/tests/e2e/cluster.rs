//! Tests cluster operation: membership, failures, restarts and hosted services.

pub mod clock_skew;
pub mod credentials;
pub mod idle;
pub mod leave;
pub mod membership;
pub mod processes;
pub mod providers;
pub mod quorum;
pub mod raft_snapshots;
pub mod restarts;
pub mod shutdown;
