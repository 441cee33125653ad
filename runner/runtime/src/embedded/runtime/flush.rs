//! Makes guest kernels pass their cached writes to the host before a disk is read.
//!
//! [`crate::Runtime::pause`] does not flush, because fencing must not wait for a guest.

use std::time::{Duration, Instant};

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::RecordKind;

use super::Shared;
use crate::capabilities::Flush;
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;
use crate::runtime::{RuntimeError, host};

/// This must stay below the timeout of a request for a checkpoint from another node.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// The minimum time between warnings about one guest, which can fail every flush.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

impl Shared {
    /// Flushes a running sandbox, or the running sandboxes that mount a volume. Blocking.
    pub(super) fn flush_guests(
        &self,
        sandbox_id: SandboxId,
        sandbox: &Sandbox,
        flush: Flush,
    ) -> Result<(), RuntimeError> {
        let guest = |sandbox: &Sandbox| sandbox.live().filter(|live| live.run.kernel.properties().is_guest);
        let writers = match sandbox.record().spec.kind {
            RecordKind::Sandbox { .. } => Vec::from_iter(guest(sandbox).map(|live| (sandbox_id, live))),
            RecordKind::Volume => {
                let mounts = |user: &Sandbox| {
                    user.record().spec.kind.mounts().iter().any(|mount| mount.volume == sandbox_id)
                };
                self.active()
                    .iter()
                    .filter_map(|(incarnation, user)| {
                        guest(user).filter(|_| mounts(user)).map(|live| (incarnation.sandbox_id, live))
                    })
                    .collect()
            }
        };
        // In parallel, so that one guest cannot use up the time of the others.
        let flushed: Result<(), RuntimeError> = std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for (writer_id, live) in &writers {
                let work = move || flush_guest(*writer_id, live, flush);
                threads.push(std::thread::Builder::new().name("flush".into()).spawn_scoped(scope, work));
            }
            threads.into_iter().try_for_each(|thread| {
                let thread = thread.map_err(host("start a thread to flush a virtual machine"))?;
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
        });
        match flush {
            Flush::BestEffort => Ok(()),
            Flush::Required => flushed,
        }
    }
}

/// Flushes one guest, and logs a failure. Blocking.
pub(super) fn flush_guest(sandbox_id: SandboxId, live: &Live, flush: Flush) -> Result<(), RuntimeError> {
    // A required flush waits for a frozen guest, because a checkpoint of its disk or volume freezes it only briefly.
    if !live.needs_flush() || (flush == Flush::BestEffort && live.is_quiesced().unwrap_or(true)) {
        return Ok(());
    }
    let Err(error) = live.run.kernel.flush(live, Instant::now() + FLUSH_TIMEOUT) else { return Ok(()) };
    if claim_warning(&mut live.flush_warned_at.lock(), Instant::now()) {
        tracing::warn!(%sandbox_id, %error, "a guest has not flushed its dirty pages, so its restore points may lack recent writes");
    }
    Err(RuntimeError::Host(format!(
        "the virtual machine of sandbox {sandbox_id} did not flush its writes within {FLUSH_TIMEOUT:?}; start that \
         sandbox if it is paused and try again, or stop it first"
    )))
}

/// Returns whether a warning is due, and records its time if so.
fn claim_warning(warned_at: &mut Option<Instant>, now: Instant) -> bool {
    let is_due = warned_at.is_none_or(|at| now.duration_since(at) >= WARNING_INTERVAL);
    if is_due {
        *warned_at = Some(now);
    }
    is_due
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_causes_one_warning_per_interval() {
        let (start, mut warned_at) = (Instant::now(), None);

        let warned = [0, 1, 2, 3, 4]
            .map(|halves| claim_warning(&mut warned_at, start + WARNING_INTERVAL / 2 * halves));

        assert_eq!(warned, [true, false, true, false, true]);
    }
}
