//! One sandbox's egress log and recent DNS answers. Performs no I/O.

use std::collections::VecDeque;
use std::net::Ipv4Addr;

use atoll_api::egress::{Action, EgressEvent, EgressLog};

/// The limit applies to allowed and denied events separately, so that normal traffic cannot evict denials.
const EVENTS_MAX: usize = 500;
const ANSWERS_MAX: usize = 512;
const NAMES_PER_ADDRESS_MAX: usize = 32;

#[derive(Default)]
pub(super) struct History {
    allowed: VecDeque<EgressEvent>,
    denied: VecDeque<EgressEvent>,
    newest_us: u64,
    newest_evicted_us: u64,
    /// Newest first.
    answers: VecDeque<(Ipv4Addr, String)>,
}

impl History {
    pub(super) fn record(&mut self, event: EgressEvent, now_us: u64) {
        let events = match event.action {
            Action::Allow => &mut self.allowed,
            Action::Deny => &mut self.denied,
        };
        if events.len() == EVENTS_MAX
            && let Some(evicted) = events.pop_front()
        {
            self.newest_evicted_us = self.newest_evicted_us.max(evicted.time_us);
        }
        self.newest_us = now_us.max(self.newest_us + 1);
        events.push_back(EgressEvent { time_us: self.newest_us, ..event });
    }

    /// Returns the events after the given time. The caller sets `enabled`.
    pub(super) fn read(&self, after_us: u64) -> EgressLog {
        let all = self.allowed.iter().chain(&self.denied);
        let mut events: Vec<EgressEvent> = all.filter(|event| event.time_us > after_us).cloned().collect();
        events.sort_by_key(|event| event.time_us);
        EgressLog { events, truncated: self.newest_evicted_us > after_us, ..EgressLog::default() }
    }

    pub(super) fn add_answer(&mut self, name: &str, address: Ipv4Addr) {
        self.answers.retain(|known| known.0 != address || known.1 != name);
        self.answers.truncate(ANSWERS_MAX - 1);
        self.answers.push_front((address, name.to_owned()));
    }

    /// Returns the names that resolved to `address`, newest first.
    pub(super) fn names(&self, address: Ipv4Addr) -> impl Iterator<Item = &String> {
        let answers = self.answers.iter().filter(move |(known, _)| *known == address);
        answers.map(|(_, name)| name).take(NAMES_PER_ADDRESS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::egress::{Decision, Protocol};

    use super::*;

    #[test]
    fn log_is_bounded_keeps_denials_and_reports_gaps() {
        let mut history = History::default();
        let denied = EgressEvent::new(Protocol::Tcp, &Decision::NOT_HTTP);
        history.record(denied.clone(), 100);
        for _ in 0..=EVENTS_MAX {
            // The clock has gone backwards.
            history.record(EgressEvent { action: Action::Allow, ..denied.clone() }, 50);
        }

        let all = history.read(0);
        assert_eq!(
            (all.events.len(), all.events[0].action, all.truncated),
            (EVENTS_MAX + 1, Action::Deny, true)
        );
        let rest = history.read(101);
        assert_eq!((rest.events.len(), rest.truncated), (EVENTS_MAX, false));
    }
}
