//! Decides how many instances wait for each template. This module does no I/O.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::embedded::storage::disk_pool::REFILL_DELAY;

/// The most instances of one template. A boot takes about as long as this many consecutive creates.
pub(super) const DEPTH_MAX: usize = 3;
/// A template is disabled after this many consecutive instances have exited while they booted. One event, such as an
/// OOM kill, can end all the instances that exist at the time.
const EXITS_MAX: usize = DEPTH_MAX + 1;
/// The most templates that are remembered, with or without instances.
const QUEUES_MAX: usize = 64;
/// Lets a sandbox that found no instance finish its own boot first.
const DELAY_AFTER_MISS: Duration = Duration::from_millis(500);
/// Lets a sandbox that took an instance run its first commands before a boot competes for the CPU.
const DELAY_AFTER_HIT: Duration = Duration::from_millis(250);
/// Uses that are closer together than this form a burst, which needs its next instances at once.
const BURST_INTERVAL: Duration = Duration::from_millis(500);
/// A template that was used within this time keeps its share of the instances. Otherwise templates that alternate
/// would evict each other's instances before any is used.
const ACTIVE_PERIOD: Duration = Duration::from_secs(60);
/// An instance waits for at most [`DEPTH_MAX`] of these periods, which must be shorter than the two hours for which
/// its claim on layers lasts.
const EXPIRY: Duration = Duration::from_secs(30 * 60);

/// Whether a template that is seen for the first time is expected to be used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reuse {
    Likely,
    /// The template gets no instances, and no share of them, before its second use.
    Unlikely,
}

pub(super) struct Queues<K, T> {
    instances_max: usize,
    /// Least recently used first.
    queues: Vec<Queue<K, T>>,
}

struct Queue<K, T> {
    template: K,
    /// Oldest first.
    instances: VecDeque<T>,
    /// Grows with each use, so that a template that is used once costs at most one boot.
    depth: usize,
    used_at: Instant,
    /// See [`EXITS_MAX`].
    exits: usize,
}

impl<K: Clone + PartialEq, T> Queues<K, T> {
    pub(super) fn new(instances_max: usize) -> Queues<K, T> {
        Queues { instances_max, queues: Vec::new() }
    }

    /// Takes the template's oldest instance, and refills its queue with `boot`, which gets the delay before the boot.
    /// Also returns the instances that were evicted to stay within the limit.
    pub(super) fn take(
        &mut self,
        template: &K,
        reuse: Reuse,
        now: Instant,
        mut boot: impl FnMut(Duration) -> T,
    ) -> (Option<T>, Vec<T>) {
        let known = self.queues.iter().position(|queue| queue.template == *template);
        let mut queue = match known {
            Some(index) if self.queues[index].exits >= EXITS_MAX => return (None, Vec::new()),
            Some(index) => self.queues.remove(index),
            None => Queue {
                template: template.clone(),
                instances: VecDeque::new(),
                depth: 0,
                used_at: now,
                exits: 0,
            },
        };
        let mut evicted = Vec::new();
        if self.queues.len() >= QUEUES_MAX {
            let forgotten = self.queues.iter().position(|other| other.depth == 0).unwrap_or(0);
            evicted.extend(self.queues.remove(forgotten).instances);
        }
        if known.is_none() && reuse == Reuse::Unlikely {
            self.queues.push(queue);
            return (None, evicted);
        }
        let is_active =
            |queue: &Queue<K, T>| queue.depth > 0 && now.duration_since(queue.used_at) < ACTIVE_PERIOD;
        let active = 1 + self.queues.iter().filter(|other| is_active(other)).count();
        let share = (self.instances_max / active).clamp(1, DEPTH_MAX);
        queue.depth = share.min(queue.depth + 1);
        let is_burst = now.duration_since(queue.used_at) < BURST_INTERVAL;
        queue.used_at = now;

        let taken = queue.instances.pop_front();
        let delay = match taken {
            Some(_) if is_burst => REFILL_DELAY,
            Some(_) => DELAY_AFTER_HIT,
            None => DELAY_AFTER_MISS,
        };
        while queue.instances.len() < queue.depth {
            let others: usize = self.queues.iter().map(|other| other.instances.len()).sum();
            if others + queue.instances.len() >= self.instances_max {
                let protected = |other: &Queue<K, T>| if is_active(other) { share } else { 0 };
                let victim = self.queues.iter().position(|other| other.instances.len() > protected(other));
                let Some(victim) = victim else { break };
                evicted.extend(self.queues[victim].instances.pop_back());
            }
            queue.instances.push_back(boot(delay));
        }
        self.queues.push(queue);
        (taken, evicted)
    }

    pub(super) fn has_instances(&self) -> bool {
        self.queues.iter().any(|queue| !queue.instances.is_empty())
    }

    pub(super) fn record_boot(&mut self, template: &K) {
        if let Some(queue) = self.queues.iter_mut().find(|queue| queue.template == *template) {
            queue.exits = 0;
        }
    }

    /// Records that an instance has exited while it booted. If that disables the template until it expires, returns
    /// its instances.
    pub(super) fn record_exit(&mut self, template: &K) -> Option<Vec<T>> {
        let queue = self.queues.iter_mut().find(|queue| queue.template == *template)?;
        queue.exits += 1;
        (queue.exits == EXITS_MAX).then(|| queue.instances.drain(..).collect())
    }

    /// Forgets the templates that have not been used for [`EXPIRY`], and returns their instances.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<T> {
        let expired = self.queues.extract_if(.., |queue| now.duration_since(queue.used_at) >= EXPIRY);
        expired.flat_map(|queue| queue.instances).collect()
    }

    /// Forgets the matching templates, and returns their instances.
    pub(super) fn remove_if(&mut self, matches: impl Fn(&K) -> bool) -> Vec<T> {
        self.queues
            .extract_if(.., |queue| matches(&queue.template))
            .flat_map(|queue| queue.instances)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Instances are numbered from 1, in the order of their boots.
    struct Fixture {
        queues: Queues<usize, usize>,
        now: Instant,
        delays: Vec<Duration>,
    }

    impl Fixture {
        fn new(instances_max: usize) -> Fixture {
            Fixture { queues: Queues::new(instances_max), now: Instant::now(), delays: Vec::new() }
        }

        fn take(&mut self, template: usize) -> (Option<usize>, Vec<usize>) {
            self.take_with(template, Reuse::Likely)
        }

        fn take_with(&mut self, template: usize, reuse: Reuse) -> (Option<usize>, Vec<usize>) {
            self.queues.take(&template, reuse, self.now, |delay| {
                self.delays.push(delay);
                self.delays.len()
            })
        }

        fn held(&self) -> usize {
            self.queues.queues.iter().map(|queue| queue.instances.len()).sum()
        }
    }

    #[test]
    fn depth_grows_with_use_and_each_instance_is_taken_once() {
        let mut fixture = Fixture::new(8);

        let steps = [(); 5].map(|()| (fixture.take(0).0, fixture.held()));

        assert_eq!(steps, [(None, 1), (Some(1), 2), (Some(2), 3), (Some(3), 3), (Some(4), 3)]);
        assert_eq!(fixture.delays[..2], [DELAY_AFTER_MISS, REFILL_DELAY]);
    }

    #[test]
    fn refill_waits_for_the_first_commands_except_in_a_burst() {
        let mut fixture = Fixture::new(1);

        for pause in [Duration::ZERO, BURST_INTERVAL, BURST_INTERVAL / 2, BURST_INTERVAL] {
            fixture.now += pause;
            fixture.take(0);
        }

        assert_eq!(fixture.delays, [DELAY_AFTER_MISS, DELAY_AFTER_HIT, REFILL_DELAY, DELAY_AFTER_HIT]);
    }

    #[test]
    fn limit_of_zero_boots_nothing() {
        let mut fixture = Fixture::new(0);

        assert_eq!([fixture.take(0), fixture.take(0)], [(None, vec![]), (None, vec![])]);
        assert!(fixture.delays.is_empty());
    }

    #[test]
    fn busy_template_yields_instances_above_its_share() {
        let mut fixture = Fixture::new(4);
        for template in [0, 0, 0, 1] {
            fixture.take(template);
        }

        assert_eq!(fixture.take(1), (Some(6), vec![5]));
        assert_eq!(fixture.held(), 4);
    }

    #[test]
    fn more_templates_than_instances_waste_no_boots() {
        let mut fixture = Fixture::new(2);

        for template in (0..5).cycle().take(50) {
            assert!(fixture.take(template).1.is_empty());
            assert!(fixture.held() <= 2);
        }
        assert_eq!(fixture.delays.len(), 20);
    }

    #[test]
    fn inactive_template_is_evicted_for_a_new_one() {
        let mut fixture = Fixture::new(1);
        fixture.take(0);
        fixture.now += ACTIVE_PERIOD;

        assert_eq!(fixture.take(1), (None, vec![1]));
        assert_eq!(fixture.take(1).0, Some(2));
    }

    #[test]
    fn many_restores_neither_boot_nor_displace_instances() {
        let mut fixture = Fixture::new(4);
        fixture.take(0);

        for template in 1..=2 * QUEUES_MAX {
            assert_eq!(fixture.take_with(template, Reuse::Unlikely), (None, vec![]));
        }

        assert_eq!((fixture.delays.len(), fixture.queues.queues.len()), (1, QUEUES_MAX));
        assert_eq!((fixture.take(0).0, fixture.held()), (Some(1), 2));
    }

    #[test]
    fn unlikely_template_gets_instances_after_its_second_use() {
        let mut fixture = Fixture::new(4);

        let steps = [(); 3].map(|()| (fixture.take_with(0, Reuse::Unlikely).0, fixture.held()));

        assert_eq!(steps, [(None, 0), (None, 1), (Some(1), 2)]);
    }

    #[test]
    fn unused_instances_expire() {
        let mut fixture = Fixture::new(4);
        fixture.take(0);
        fixture.now += EXPIRY / 2;
        fixture.take(1);

        assert!(fixture.queues.expire(fixture.now).is_empty());
        assert_eq!(fixture.queues.expire(fixture.now + EXPIRY / 2), [1]);
        assert_eq!(fixture.queues.remove_if(|template| *template == 1), [2]);
    }

    #[test]
    fn occasional_exits_do_not_disable_a_template() {
        let mut fixture = Fixture::new(4);
        fixture.take(0);

        for _ in 0..2 {
            for _ in 0..DEPTH_MAX {
                assert_eq!(fixture.queues.record_exit(&0), None);
            }
            assert!(fixture.take(0).0.is_some());
            fixture.queues.record_boot(&0);
        }
    }

    #[test]
    fn disabled_template_is_retried_after_it_expires() {
        let mut fixture = Fixture::new(4);
        fixture.take(0);
        let removed = [(); EXITS_MAX + 1].map(|()| fixture.queues.record_exit(&0));
        assert_eq!(removed, [None, None, None, Some(vec![1]), None]);

        fixture.now += EXPIRY;
        fixture.take(0);
        assert_eq!(fixture.held(), 0);

        fixture.queues.expire(fixture.now);
        fixture.take(0);
        assert_eq!(fixture.held(), 1);
    }

    #[test]
    fn number_of_templates_is_bounded() {
        let mut fixture = Fixture::new(1);

        let evicted: Vec<usize> = (0..=QUEUES_MAX).flat_map(|template| fixture.take(template).1).collect();

        assert_eq!((evicted, fixture.queues.queues.len()), (vec![1], QUEUES_MAX));
    }
}
