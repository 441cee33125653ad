//! The gate's main loop, which requests missing objects and releases the lookups that wait for them.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use atoll_api::ids::SandboxId;
use fuser::{Config, Session, SessionACL};
use serde::{Deserialize, Serialize};

use super::filesystem::{GateFilesystem, Lookup};
use crate::embedded::channel;
use crate::embedded::storage::event_sender::{EventSender, REPEAT_INTERVAL, poll_interval};
use crate::embedded::storage::layers::indexed::IndexedLayer;
use crate::embedded::sys;
use crate::image::Layer;
use crate::layer_part::{LayerEvent, ObjectId};

/// Objects that are opened within this time after the start are added to the layer's profile.
const PROFILE_WINDOW: Duration = Duration::from_secs(10);
/// A large object gets the additional time that it needs at this transfer rate.
const BYTES_PER_SECOND_MIN: u64 = 4 << 20;
const LOOKUPS_QUEUED_MAX: usize = 256;

/// Sent by the runner with the FUSE device. The gate may be of a newer release, so changes must be additive.
#[derive(Serialize, Deserialize)]
pub(super) struct Setup {
    /// `None` for the gate that probes the host.
    pub(super) sandbox_id: Option<SandboxId>,
    pub(super) layers: Vec<(Layer, IndexedLayer)>,
    pub(super) fifo: PathBuf,
    pub(super) timeout: Duration,
}

/// Serves one sandbox until it stops or its image is complete. The process must exit when this returns.
pub fn run() -> io::Result<()> {
    let Some((setup, mut fds)) = channel::receive::<Setup>(sys::inherited_fd(0)?)? else { return Ok(()) };
    let device = fds.pop().ok_or(io::ErrorKind::InvalidInput)?;
    // Detach from the runner's controlling terminal.
    let _ = rustix::process::setsid();
    let events = EventSender::open(&setup.fifo)?;
    let (sender, lookups) = sync_channel(LOOKUPS_QUEUED_MAX);
    let keys = setup.layers.iter().map(|(_, indexed)| indexed.key().to_owned()).collect();
    let filesystem = GateFilesystem { keys, lookups: sender };
    let _session = Session::from_fd(filesystem, device, SessionACL::All, Config::default())?.spawn()?;
    let profiles =
        setup.layers.iter().map(|(_, indexed)| HashSet::from_iter(indexed.profile().load())).collect();
    Gate { setup, events, profiles, started_at: Instant::now(), waiters: Vec::new() }.serve(&lookups);
    Ok(())
}

struct Gate {
    setup: Setup,
    events: EventSender,
    profiles: Vec<HashSet<ObjectId>>,
    started_at: Instant,
    /// Oldest first. Each is a blocked thread, so the sandbox's process limit bounds their number.
    waiters: Vec<Waiter>,
}

struct Waiter {
    lookup: Lookup,
    since: Instant,
    timeout: Duration,
    next_request: Instant,
}

impl Gate {
    fn serve(&mut self, lookups: &Receiver<Lookup>) {
        if !self.is_complete() {
            self.events.send(&LayerEvent::Mounted);
        }
        while self.is_profiling() || !self.is_complete() {
            match lookups.recv_timeout(self.poll_interval()) {
                Ok(lookup) => self.admit(lookup),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            for waiter in std::mem::take(&mut self.waiters) {
                self.poll(waiter);
            }
        }
    }

    fn is_profiling(&self) -> bool {
        self.started_at.elapsed() < PROFILE_WINDOW
    }

    fn is_complete(&self) -> bool {
        self.setup.layers.iter().all(|(_, indexed)| indexed.is_complete())
    }

    fn poll_interval(&self) -> Duration {
        self.waiters.last().map_or(REPEAT_INTERVAL, |newest| poll_interval(newest.since.elapsed()))
    }

    fn admit(&mut self, lookup: Lookup) {
        let (_, indexed) = &self.setup.layers[lookup.layer];
        if self.is_profiling() && self.profiles[lookup.layer].insert(lookup.object) {
            let _ = indexed.profile().append(&[lookup.object]);
        }
        if indexed.has_object(lookup.object) {
            return lookup.release();
        }
        let bytes = indexed.object(lookup.object).map_or(0, |object| object.bytes);
        let timeout = self.setup.timeout + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
        let now = Instant::now();
        self.waiters.push(Waiter { lookup, since: now, timeout, next_request: now });
    }

    /// Ends the wait or queues the waiter again. Requests the object when that is due.
    fn poll(&mut self, mut waiter: Waiter) {
        let (layer, indexed) = &self.setup.layers[waiter.lookup.layer];
        if indexed.has_object(waiter.lookup.object) {
            return waiter.lookup.release();
        }
        if waiter.since.elapsed() >= waiter.timeout {
            if let Some(sandbox_id) = self.setup.sandbox_id {
                self.events.send(&LayerEvent::TimedOut { sandbox_id, layer: *layer });
            }
            return waiter.lookup.release();
        }
        if Instant::now() >= waiter.next_request {
            waiter.next_request = Instant::now() + REPEAT_INTERVAL;
            self.events.send(&LayerEvent::Miss { layer: *layer, object: waiter.lookup.object });
            if is_killed(waiter.lookup.thread_id) {
                return waiter.lookup.cancel();
            }
        }
        self.waiters.push(waiter);
    }
}

/// A thread cannot exit during a FUSE request, so a waiting thread would delay the stop of its sandbox.
fn is_killed(thread_id: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{thread_id}/status")).unwrap_or_default();
    let pending =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigPnd:")?.trim(), 16).ok());
    pending.is_some_and(|signals| signals & (1 << (libc::SIGKILL - 1)) != 0)
}
