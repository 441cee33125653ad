//! Finds running and recently ended processes by pid or tag. The newest match wins.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use parking_lot::{Mutex, MutexGuard};

use super::child::Child;
use super::fanout::Events;
use super::messages::Selector;
use crate::child::reservations::{Reservation, Reservations};
use crate::e2b::Reply;
use crate::http::errors::ApiError;

const PROCESSES_MAX: usize = 1024;
/// Number of exit statuses that are kept for clients that connect late.
const ENDED_MAX: usize = 256;

#[derive(Default)]
pub struct ProcessTable {
    entries: Mutex<Entries>,
    starting: Reservations,
}

#[derive(Default)]
struct Entries {
    /// Oldest first. Includes processes that have exited while their output is still open.
    active: Vec<Arc<Child>>,
    /// Newest first.
    ended: VecDeque<Ended>,
}

struct Ended {
    pid: i32,
    tag: Option<String>,
    event: Bytes,
}

impl ProcessTable {
    /// Reserves a place for a process that is about to start.
    pub(super) async fn reserve(&self) -> Reply<Reservation<'_>> {
        let reservation = self.starting.reserve(None).await;
        if self.lock().active.len() + reservation.others() >= PROCESSES_MAX {
            return Err(ApiError::too_many(format!(
                "a sandbox can run at most {PROCESSES_MAX} commands; kill one first"
            )));
        }
        Ok(reservation)
    }

    pub(super) fn insert(&self, child: Arc<Child>) {
        self.lock().active.push(child);
    }

    /// Sends a process's end event to its clients, and keeps the event for later ones.
    pub(super) fn finish(&self, child: &Arc<Child>, event: Bytes) {
        let mut entries = self.lock();
        child.events.close(&event);
        entries.active.retain(|other| !Arc::ptr_eq(other, child));
        entries.ended.push_front(Ended { pid: child.pid(), tag: child.tag.clone(), event });
        entries.ended.truncate(ENDED_MAX);
    }

    pub(super) fn running(&self) -> Vec<Arc<Child>> {
        self.lock().active.iter().filter(|child| child.is_running()).cloned().collect()
    }

    pub(super) fn get(&self, selector: &Selector) -> Reply<Arc<Child>> {
        let found =
            self.running().into_iter().rfind(|child| selector.matches(child.pid(), child.tag.as_deref()));
        found.ok_or_else(|| selector.not_found())
    }

    /// Returns a process's pid and its events from now on.
    pub(super) fn subscribe(&self, selector: &Selector) -> Reply<(i32, Events)> {
        let entries = self.lock();
        if let Some(child) =
            entries.active.iter().rfind(|child| selector.matches(child.pid(), child.tag.as_deref()))
        {
            return Ok((child.pid(), child.events.subscribe()?));
        }
        let ended = entries.ended.iter().find(|ended| selector.matches(ended.pid, ended.tag.as_deref()));
        let ended = ended.ok_or_else(|| selector.not_found())?;
        Ok((ended.pid, stream::iter([Ok(ended.event.clone())]).boxed()))
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock()
    }
}

impl Selector {
    fn matches(&self, pid: i32, tag: Option<&str>) -> bool {
        match self {
            Selector::Pid(wanted) => *wanted == i64::from(pid),
            Selector::Tag(wanted) => tag == Some(wanted.as_str()),
        }
    }

    fn not_found(&self) -> ApiError {
        ApiError::process_not_found(match self {
            Selector::Pid(pid) => format!("no running process has the pid {pid}"),
            Selector::Tag(tag) => format!("no running process has the tag {tag:?}"),
        })
    }
}
