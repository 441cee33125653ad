//! A linearizability checker, using the Wing and Gong search with Lowe's memoization. Reads that match the
//! current state are linearized greedily, which is always safe.

use std::collections::{BTreeSet, HashSet};
use std::hash::Hash;

/// Limit on explored states. A larger search would take minutes; reduce the history's concurrency instead.
const MAX_EXPLORED_STATES: usize = 2_000_000;

/// A read or write of a single object, possibly concurrent with others.
pub trait Step {
    type State: Clone;
    /// Memoization key. Equal states must have equal fingerprints.
    type Fingerprint: Hash + Eq;
    type Time: Ord + Copy;

    fn started_at(&self) -> Self::Time;
    /// Returns the time by which the step took effect, or `None` if it may never have.
    fn ended_at(&self) -> Option<Self::Time>;
    /// Returns whether the step leaves the state unchanged.
    fn is_read(&self) -> bool;
    /// Returns the next state, or `None` if the step is impossible in `state`.
    fn apply(&self, state: &Self::State) -> Option<Self::State>;
    fn fingerprint(state: &Self::State) -> Self::Fingerprint;
}

/// Searches for a linearization of `steps`, which must be sorted by start time. On failure, returns the
/// indices of the steps that remained at the deepest point of the search.
pub fn linearize<S: Step>(steps: &[S], initial: S::State) -> Result<(), Vec<usize>> {
    let all_steps: BTreeSet<usize> = (0..steps.len()).collect();
    let mut deepest = all_steps.clone();
    let mut visited = HashSet::new();
    let mut stack = vec![(all_steps, initial)];
    while let Some((mut remaining, state)) = stack.pop() {
        loop {
            let fits = |step: &usize| steps[*step].is_read() && steps[*step].apply(&state).is_some();
            let Some(read) = candidates(steps, &remaining).find(fits) else { break };
            remaining.remove(&read);
        }
        if remaining.iter().all(|step| steps[*step].ended_at().is_none()) {
            return Ok(());
        }
        if remaining.len() < deepest.len() {
            deepest.clone_from(&remaining);
        }
        for write in candidates(steps, &remaining).filter(|step| !steps[*step].is_read()) {
            let Some(next) = steps[write].apply(&state) else { continue };
            let mut remaining = remaining.clone();
            remaining.remove(&write);
            if visited.insert((remaining.clone(), S::fingerprint(&next))) {
                stack.push((remaining, next));
            }
        }
        assert!(visited.len() < MAX_EXPLORED_STATES, "the history has too much concurrency to check");
    }
    Err(deepest.into_iter().collect())
}

/// Returns the steps that can be linearized next: those that started no later than the earliest end of a
/// remaining step.
fn candidates<'a, S: Step>(
    steps: &'a [S],
    remaining: &'a BTreeSet<usize>,
) -> impl Iterator<Item = usize> + 'a {
    let first_end = remaining.iter().filter_map(|step| steps[*step].ended_at()).min();
    remaining
        .iter()
        .copied()
        .take_while(move |step| first_end.is_none_or(|end| steps[*step].started_at() <= end))
}
