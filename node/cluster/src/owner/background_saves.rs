//! Saves the writes that no reply waits for, about a second after they are made.
//!
//! A disk's next save begins only after the previous one is recorded, so a slow replica delays saves instead of
//! queueing them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::sandbox::Placement;
use atoll_common::clock::now_ms;
use atoll_consensus::state::region::SandboxRecord;
use atoll_runtime::Incarnation;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::Owner;
use super::assignments::restore_point_ms;
use super::disk_saver::Disk;
use crate::ticker::ticker;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// A younger restore point is not replaced, so a disk that keeps changing is saved after every other poll.
const AGE_MS_MIN: u64 = 750;
const SAVE_TIMEOUT: Duration = Duration::from_secs(600);
/// Disks whose saves take longer have their own queue, so that they do not delay the others.
const QUICK_SAVE_MAX: Duration = Duration::from_secs(1);
/// The pause after a save, as a multiple of its duration. It bounds the share of time that saves take.
const PAUSE_FACTOR: u32 = 2;
/// The same after a check that has found no changes, which may have scanned the disk.
const UNCHANGED_PAUSE_FACTOR: u32 = 10;

/// When to save one disk.
#[derive(Debug, Default)]
struct Schedule {
    /// The disk's write stamp before its last successful save.
    saved_stamp: Option<u64>,
    is_saving: bool,
    last_duration: Duration,
    not_before: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Saved,
    Unchanged,
    Failed,
}

/// A save that has ended.
struct Attempt {
    stamp: Option<u64>,
    outcome: Outcome,
    duration: Duration,
}

impl Schedule {
    fn is_ready(&self, now: Instant) -> bool {
        !self.is_saving && self.not_before.is_none_or(|at| at <= now)
    }

    fn may_have_changed(&self, stamp: Option<u64>) -> bool {
        stamp.is_none() || stamp != self.saved_stamp
    }

    fn record(&mut self, Attempt { stamp, outcome, duration }: Attempt, now: Instant) {
        // One slow save, for example during an election, says little about the next.
        let usual = duration.min(std::mem::replace(&mut self.last_duration, duration));
        let factor = if outcome == Outcome::Saved { PAUSE_FACTOR } else { UNCHANGED_PAUSE_FACTOR };
        self.not_before = Some(now + usual * factor);
        self.saved_stamp = stamp.filter(|_| outcome != Outcome::Failed);
    }
}

impl Owner {
    pub fn save_in_background(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            cancel.run_until_cancelled(self.poll_and_save()).await;
        })
    }

    async fn poll_and_save(&self) {
        // Together, the queues leave a quarter of the runner's requested checkpoints to replies.
        let captures_max = self.runner.captures_max();
        let (quick, slow) = (Semaphore::new(2 * captures_max), Semaphore::new(captures_max));
        let (mut schedules, mut in_flight) =
            (HashMap::<Incarnation, Schedule>::new(), FuturesUnordered::new());
        let mut tick = ticker(POLL_INTERVAL);
        loop {
            tokio::select! {
                Some((disk, attempt)) = in_flight.next() => {
                    let schedule = schedules.entry(disk).or_default();
                    schedule.is_saving = false;
                    if let Some(attempt) = attempt {
                        schedule.record(attempt, Instant::now());
                    }
                }
                _ = tick.tick() => {
                    for (disk, stamp) in self.poll_disks(&mut schedules).await {
                        let schedule = schedules.entry(disk).or_default();
                        if schedule.may_have_changed(stamp) {
                            schedule.is_saving = true;
                            let queue = if schedule.last_duration > QUICK_SAVE_MAX { &slow } else { &quick };
                            in_flight.push(async move { (disk, self.save_in_turn(disk, stamp, queue).await) });
                        }
                    }
                }
            }
        }
    }

    /// Returns the write stamps of the disks that may be saved now, and forgets the disks that need no saves.
    async fn poll_disks(
        &self,
        schedules: &mut HashMap<Incarnation, Schedule>,
    ) -> Vec<(Incarnation, Option<u64>)> {
        let (now, mut previous, mut ready) = (Instant::now(), std::mem::take(schedules), Vec::new());
        self.region.read(|state| {
            for (sandbox_id, record) in
                state.active_assignments(self.me).filter(|(_, it)| state.saves_continuously(it))
            {
                let disk = Incarnation { sandbox_id, generation: record.placement.generation };
                let schedule = previous.remove(&disk).unwrap_or_default();
                ready.extend((schedule.is_ready(now) && is_due(record)).then_some(disk));
                schedules.insert(disk, schedule);
            }
        });
        if ready.is_empty() || self.runner.is_fenced() || !self.disks.can_replicate() {
            return Vec::new();
        }
        let stamps = timeout(POLL_TIMEOUT, self.runner.write_stamps(ready.clone())).await;
        ready.into_iter().zip(stamps.ok().and_then(Result::ok).unwrap_or_default()).collect()
    }

    /// Returns `None` if the disk is no longer due when its turn comes.
    async fn save_in_turn(
        &self,
        disk: Incarnation,
        stamp: Option<u64>,
        queue: &Semaphore,
    ) -> Option<Attempt> {
        let _turn = queue.acquire().await.ok()?;
        let Incarnation { sandbox_id, generation } = disk;
        let record = || {
            let is_current =
                |record: &&SandboxRecord| record.placement == Placement { node_id: self.me, generation };
            self.region.read(|state| state.sandboxes.get(&sandbox_id).filter(is_current).cloned())
        };
        let (before, began) = (record().filter(is_due)?, Instant::now());
        let saved =
            self.disks.save_for_reply(&Disk::for_reply(sandbox_id, &before), began + SAVE_TIMEOUT).await;
        let outcome = match saved {
            Ok(()) if restore_point_ms(&record()?) == restore_point_ms(&before) => Outcome::Unchanged,
            Ok(()) => Outcome::Saved,
            Err(unsaved) => {
                debug!(%sandbox_id, %unsaved, "a background save has failed");
                Outcome::Failed
            }
        };
        Some(Attempt { stamp, outcome, duration: began.elapsed() })
    }
}

/// The reply gate retries the saves of a disk that is ahead of its restore point or has failed to save.
fn is_due(record: &SandboxRecord) -> bool {
    !record.is_ahead()
        && record.storage.restore_point_failure.is_none()
        && now_ms().abs_diff(restore_point_ms(record)) >= AGE_MS_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records an attempt, and returns the pause after it in seconds.
    fn pause_s(schedule: &mut Schedule, outcome: Outcome, seconds: u64) -> u64 {
        let now = Instant::now();
        schedule.record(Attempt { stamp: Some(1), outcome, duration: Duration::from_secs(seconds) }, now);
        (schedule.not_before.unwrap() - now).as_secs()
    }

    #[test]
    fn only_repeated_slow_saves_cause_a_pause() {
        let schedule = &mut Schedule::default();

        let pauses = [0, 10, 0, 8, 9].map(|seconds| pause_s(schedule, Outcome::Saved, seconds));

        assert_eq!(pauses, [0, 0, 0, 0, 16]);
        assert_eq!(pause_s(schedule, Outcome::Unchanged, 1), 10);
    }

    #[test]
    fn a_disk_is_checked_until_a_save_with_its_stamp_succeeds() {
        let schedule = &mut Schedule::default();
        assert!(schedule.may_have_changed(Some(1)));

        pause_s(schedule, Outcome::Failed, 0);
        assert!(schedule.may_have_changed(Some(1)));

        pause_s(schedule, Outcome::Saved, 0);
        assert_eq!(
            [Some(1), Some(2), None].map(|stamp| schedule.may_have_changed(stamp)),
            [false, true, true]
        );
    }
}
