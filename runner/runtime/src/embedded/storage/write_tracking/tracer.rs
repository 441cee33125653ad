//! Distributes the traced writes to the logs of their disks. Nothing is traced while no disk has a large file.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fs, io, thread};

use parking_lot::Mutex;
use rustix::fs::{major, minor};

use super::tracefs::{self, Instance};
use super::write_log::{Counters, Epoch, WriteLog};
use crate::layer_tar::patch::Region;

const DRAIN_INTERVAL: Duration = Duration::from_millis(100);

/// Clones share state. Calls block.
#[derive(Debug, Clone, Default)]
pub(crate) struct WriteTracer(Arc<Mutex<Option<Trace>>>);

#[derive(Debug)]
struct Trace {
    instance: Instance,
    /// The devices that the instance traces, with their subscriptions.
    devices: BTreeMap<u64, Weak<()>>,
    /// A log is removed as soon as it may lack a write, which invalidates its epochs.
    logs: BTreeMap<u64, WriteLog>,
}

impl WriteTracer {
    /// Begins an epoch, and traces the device for as long as `subscription` lives.
    pub(super) fn begin_epoch(&self, device: u64, subscription: Weak<()>) -> io::Result<Epoch> {
        let mut slot = self.0.lock();
        if slot.is_none() {
            let (instance, shared) = (Instance::create()?, Arc::downgrade(&self.0));
            thread::Builder::new().name("write-trace".into()).spawn(move || drain_periodically(&shared))?;
            *slot = Some(Trace { instance, devices: BTreeMap::new(), logs: BTreeMap::new() });
        }
        let trace = slot.as_mut().expect("the trace has been started");
        if !trace.devices.contains_key(&device) {
            let devices: Vec<u64> = trace.devices.keys().copied().chain([device]).collect();
            trace.instance.select(&devices)?;
        }
        trace.devices.insert(device, subscription);
        let counters = trace.catch_up(device)?;
        Ok(trace.logs.entry(device).or_insert_with(|| WriteLog::new(rand::random(), counters)).begin_epoch())
    }

    /// Returns the regions of all writes that have completed since `epoch` began, or `None` if they are unknown.
    pub(super) fn written_since(&self, device: u64, epoch: Epoch) -> Option<Vec<Region>> {
        let mut slot = self.0.lock();
        let trace = slot.as_mut()?;
        trace.catch_up(device).ok()?;
        trace.logs.get(&device)?.written_since(epoch)
    }

    /// Stops tracing, and removes the instances of earlier processes.
    pub(crate) fn stop(&self) {
        *self.0.lock() = None;
        // A host without tracefs has nothing to remove.
        let _ = tracefs::remove_unused();
    }
}

impl Trace {
    fn drain(&mut self) {
        let logs = &mut self.logs;
        let is_complete = self.instance.drain(|event| {
            if let Some(log) = logs.get_mut(&event.device) {
                log.record(event.sector, event.sectors);
            }
        });
        if !is_complete && !logs.is_empty() {
            tracing::info!("the write trace has lost events; the next saves will hash their changed files");
            logs.clear();
        }
    }

    /// Brings the device's log up to date or removes it, and returns the device's counters.
    fn catch_up(&mut self, device: u64) -> io::Result<Counters> {
        let before = read_counters(device)?;
        self.drain();
        let after = read_counters(device)?;
        if self.logs.get_mut(&device).is_some_and(|log| !log.reconcile(before, after)) {
            tracing::debug!(device, "the write trace does not match a disk's counters");
            self.logs.remove(&device);
        }
        Ok(after)
    }
}

/// Keeps the kernel's buffers from overflowing, and ends the trace after the last subscription.
fn drain_periodically(shared: &Weak<Mutex<Option<Trace>>>) {
    loop {
        thread::sleep(DRAIN_INTERVAL);
        let Some(shared) = shared.upgrade() else { return };
        let mut slot = shared.lock();
        let Some(trace) = slot.as_mut() else { return };
        trace.drain();
        let Trace { devices, logs, .. } = trace;
        devices.retain(|_, subscription| subscription.strong_count() > 0);
        logs.retain(|device, _| devices.contains_key(device));
        if devices.is_empty() {
            *slot = None;
            return;
        }
    }
}

fn read_counters(device: u64) -> io::Result<Counters> {
    let field = |name: &str, index: usize| -> io::Result<u64> {
        let text = fs::read_to_string(format!("/sys/dev/block/{}:{}/{name}", major(device), minor(device)))?;
        text.split_whitespace().nth(index).unwrap_or_default().parse::<u64>().map_err(io::Error::other)
    };
    Ok(Counters { disk_sequence: field("diskseq", 0)?, sectors_written: field("stat", 6)? })
}

#[cfg(test)]
impl WriteTracer {
    /// Forgets all writes so far, in a way that the counters do not reveal.
    pub(crate) fn forget_writes(&self) {
        if let Some(trace) = self.0.lock().as_mut() {
            trace.drain();
            trace.logs.values_mut().for_each(WriteLog::forget);
        }
    }

    /// Runs `write`, and loses its events.
    pub(crate) fn lose_events(&self, write: impl FnOnce()) {
        let mut slot = self.0.lock();
        write();
        if let Some(trace) = slot.as_mut() {
            trace.instance.drain(drop);
        }
    }
}
