//! Decides when a store must evict images, and when the blobs of a forgotten image may go. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use atoll_api::ids::ImageRef;
use atoll_consensus::state::change_log::ChangeCursor;

use super::{BUSY_COOLDOWN_FACTOR, COOLDOWN_FACTOR};

/// A create may have read an image's record just before its removal, or wait for a build that has just finished. This
/// outlasts the operation's timeout, so its sandbox exists by then.
const RELEASE_DELAY: Duration = Duration::from_secs(60);
/// The store's own grace period has ended by then.
const FORGOTTEN_TTL: Duration = Duration::from_secs(3600);
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The least and the most of the budget that is kept free, in eighths.
const HEADROOM_EIGHTHS: (u64, u64) = (1, 6);

pub struct Pressure {
    pub(super) budget_bytes: u64,
    pub(super) release_delay: Duration,
    /// The store's size, and its count of added bytes at that time.
    pub(super) measured: Option<(u64, u64)>,
    /// When the last round of eviction ended, and how long it took.
    pub(super) last_round: Option<(Instant, Duration)>,
    /// The catalogue's changes that `catalogued` includes.
    pub(super) seen: Option<ChangeCursor>,
    /// The recent counts of added bytes, oldest first.
    added: VecDeque<(Instant, u64)>,
    /// The pulled and built images in the catalogue.
    catalogued: BTreeSet<ImageRef>,
    /// The images that have left the catalogue, with the time at which this node noticed.
    forgotten: BTreeMap<ImageRef, Instant>,
}

impl Pressure {
    /// Tests shorten the delays with `prune_interval`.
    pub fn new(budget_bytes: u64, prune_interval: Duration) -> Pressure {
        Pressure {
            budget_bytes,
            release_delay: RELEASE_DELAY.min(prune_interval),
            measured: None,
            last_round: None,
            seen: None,
            added: VecDeque::new(),
            catalogued: BTreeSet::new(),
            forgotten: BTreeMap::new(),
        }
    }

    pub(super) fn poll_interval(&self) -> Duration {
        POLL_INTERVAL.min(self.release_delay)
    }

    pub(super) fn record_added(&mut self, added_bytes: u64, now: Instant) {
        self.added.retain(|(at, _)| now.duration_since(*at) <= 2 * self.release_delay);
        self.added.push_back((now, added_bytes));
    }

    /// Returns the size above which the store evicts. It leaves free space for what arrives until an eviction frees its blobs.
    pub(super) fn target_bytes(&self) -> u64 {
        let (eighth, (least, most)) = (self.budget_bytes / 8, HEADROOM_EIGHTHS);
        self.budget_bytes - self.recent_bytes().clamp(least * eighth, most * eighth)
    }

    fn recent_bytes(&self) -> u64 {
        self.added.back().zip(self.added.front()).map_or(0, |((_, new), (_, old))| new - old)
    }

    /// Each round scans the whole store, so the next one waits, and longer if nothing arrives or is about to leave.
    pub(super) fn is_cooling_down(&self, now: Instant) -> bool {
        let (factor, cooldown_max) = match self.recent_bytes() == 0 && self.forgotten.is_empty() {
            true => (COOLDOWN_FACTOR, 2 * self.release_delay),
            false => (BUSY_COOLDOWN_FACTOR, self.release_delay / 3),
        };
        self.last_round.is_some_and(|(ended, took)| now < ended + cooldown_max.min(took * factor))
    }

    pub(super) fn is_filling(&self) -> bool {
        let sizes = self.measured.zip(self.added.back());
        sizes.is_some_and(|((bytes, before), (_, now))| {
            bytes + now.saturating_sub(before) > self.target_bytes()
        })
    }

    pub(super) fn record_catalogue(&mut self, images: BTreeSet<ImageRef>, now: Instant) {
        self.forgotten.retain(|image, at| !images.contains(image) && now.duration_since(*at) < FORGOTTEN_TTL);
        self.forgotten.extend(self.catalogued.difference(&images).map(|image| (image.clone(), now)));
        self.catalogued = images;
    }

    pub(super) fn forgotten(&self) -> impl Iterator<Item = &ImageRef> {
        self.forgotten.keys()
    }

    /// Returns the forgotten images from which a create may still start a sandbox.
    pub(super) fn delayed(&self, now: Instant) -> impl Iterator<Item = &ImageRef> {
        self.forgotten.iter().filter(move |(_, at)| now < **at + self.release_delay).map(|(image, _)| image)
    }

    /// Removes and returns the other forgotten images.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<ImageRef> {
        let is_due = |at: &Instant| now.saturating_duration_since(*at) >= self.release_delay;
        let (due, waiting): (BTreeMap<_, _>, _) =
            std::mem::take(&mut self.forgotten).into_iter().partition(|(_, at)| is_due(at));
        self.forgotten = waiting;
        due.into_keys().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forgotten_image_outlasts_the_creates_that_may_have_found_it() {
        let (mut pressure, start) = (Pressure::new(0, FORGOTTEN_TTL), Instant::now());
        let images = |names: &str| names.split(' ').map(ImageRef::from).collect::<BTreeSet<_>>();
        pressure.record_catalogue(images("evicted kept restored"), start);
        pressure.record_catalogue(images("kept"), start);
        pressure.record_catalogue(images("kept restored"), start);

        assert!(pressure.take_due(start + RELEASE_DELAY / 2).is_empty());
        assert_eq!([start, start + RELEASE_DELAY].map(|now| pressure.delayed(now).count()), [1, 0]);
        assert_eq!(pressure.take_due(start + RELEASE_DELAY), [ImageRef::from("evicted")]);
        assert_eq!(pressure.forgotten().count(), 0);
    }

    #[test]
    fn a_store_that_grows_faster_evicts_earlier() {
        let (mut pressure, start) = (Pressure::new(800, FORGOTTEN_TTL), Instant::now());
        pressure.measured = Some((250, 0));
        let mut after = |minutes: u32, added_bytes| {
            pressure.record_added(added_bytes, start + minutes * RELEASE_DELAY);
            (pressure.target_bytes(), pressure.is_filling())
        };

        assert_eq!(after(0, 0), (700, false));
        assert_eq!(after(1, 300), (500, true));
        assert_eq!(after(5, 300), (700, false));
        assert_eq!(after(6, 9_000), (200, true));
    }
}
