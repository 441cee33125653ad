//! Protects the node and the runner from the OOM killer.

use std::fs;

const OWN_SCORE: &str = "/proc/self/oom_score_adj";
/// Sandboxes have at least 0. Unlike -1000, this lets the kernel kill a process that has itself leaked nearly all of
/// the host's memory. The systemd units set the same value.
const PROTECTED: i32 = -900;

/// Lowers this process's OOM score, unless its supervisor already has. Requires `CAP_SYS_RESOURCE`.
pub fn protect() {
    let current = fs::read_to_string(OWN_SCORE).ok().and_then(|score| score.trim().parse::<i32>().ok());
    if current.is_none_or(|score| score > PROTECTED)
        && let Err(error) = fs::write(OWN_SCORE, PROTECTED.to_string())
    {
        tracing::info!(%error, "cannot lower the OOM score; grant CAP_SYS_RESOURCE to protect this process");
    }
}

/// Gives up the protection that a child process has inherited.
pub fn unprotect() {
    if let Err(error) = fs::write(OWN_SCORE, "0") {
        tracing::info!(%error, "cannot reset the OOM score");
    }
}
