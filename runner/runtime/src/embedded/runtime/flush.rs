//! Makes guest kernels pass their cached writes to the host before a disk is read.
//!
//! A pause does not flush, because fencing must not wait for a guest.

use std::time::{Duration, Instant};

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Volumes;

use super::Shared;
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;

/// The limit for all guests that write to one disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// The minimum time between warnings about one guest, which can fail every flush.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

impl Shared {
    /// Flushes a running sandbox, or the running sandboxes that mount a volume. Blocking.
    pub(super) fn flush_guests(&self, sandbox_id: SandboxId, sandbox: &Sandbox) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        let guest = |sandbox: &Sandbox| sandbox.live().filter(|live| live.run.kernel.properties().is_guest);
        let writers = match sandbox.record().spec.volumes {
            Volumes::None | Volumes::Mounted(_) => {
                Vec::from_iter(guest(sandbox).map(|live| (sandbox_id, live)))
            }
            Volumes::Itself => {
                let mounts = |user: &Sandbox| {
                    user.record().spec.volumes.mounted().iter().any(|mount| mount.volume == sandbox_id)
                };
                self.all()
                    .iter()
                    .filter_map(|(incarnation, user)| {
                        guest(user).filter(|_| mounts(user)).map(|live| (incarnation.sandbox_id, live))
                    })
                    .collect()
            }
        };
        // In parallel, so that one guest cannot use up the time of the others.
        std::thread::scope(|scope| {
            for (writer_id, live) in &writers {
                let flush = move || flush_guest(*writer_id, live, deadline);
                if let Err(error) =
                    std::thread::Builder::new().name("flush".into()).spawn_scoped(scope, flush)
                {
                    tracing::warn!(%error, "cannot flush a guest's dirty pages");
                }
            }
        });
    }
}

fn flush_guest(sandbox_id: SandboxId, live: &Live, deadline: Instant) {
    if let Err(error) = live.run.kernel.flush(live, deadline)
        && claim_warning(&mut live.flush_warned_at.lock(), Instant::now())
    {
        tracing::warn!(%sandbox_id, %error, "a guest has not flushed its dirty pages, so the capture may lack recent writes");
    }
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
