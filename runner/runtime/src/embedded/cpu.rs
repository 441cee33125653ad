//! Divides the host's CPUs among the running sandboxes.

pub(crate) mod affinity;
pub(crate) mod load;
pub(crate) mod shares;
