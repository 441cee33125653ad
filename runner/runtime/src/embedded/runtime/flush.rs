//! Makes guest kernels pass their cached writes to the host before a disk is read.
//!
//! A pause does not flush, because fencing must not wait for a guest.

use std::time::{Duration, Instant};

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Volumes;

use super::Shared;
use crate::embedded::sandbox::Sandbox;

/// The limit for all guests that write to one disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

impl Shared {
    /// Flushes a running sandbox, or the running sandboxes that mount a volume. Blocking.
    pub(super) fn flush_guests(&self, sandbox_id: SandboxId, sandbox: &Sandbox) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        let guest = |sandbox: &Sandbox| sandbox.live().filter(|live| live.run.kernel.properties().is_guest);
        let writers = match sandbox.record().spec.volumes {
            Volumes::None | Volumes::Mounted(_) => Vec::from_iter(guest(sandbox)),
            Volumes::Itself => {
                let mounts = |user: &Sandbox| {
                    user.record().spec.volumes.mounted().iter().any(|mount| mount.volume == sandbox_id)
                };
                self.all().iter().filter_map(|(_, user)| guest(user).filter(|_| mounts(user))).collect()
            }
        };
        // In parallel, so that one guest cannot use up the time of the others.
        std::thread::scope(|scope| {
            for live in &writers {
                let flush = move || live.run.kernel.flush(live, deadline);
                if let Err(error) =
                    std::thread::Builder::new().name("flush".into()).spawn_scoped(scope, flush)
                {
                    tracing::warn!(%error, "cannot flush a guest's dirty pages");
                }
            }
        });
    }
}
