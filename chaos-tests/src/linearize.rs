//! A linearizability checker, using the Wing and Gong search with Lowe's memoization. Reads that match the
//! current state are linearized greedily, which is always safe.

use std::collections::{BTreeSet, HashSet};
use std::hash::Hash;

/// Limit on explored states. A larger search would take minutes; reduce the history's concurrency instead.
const TRIED_MAX: usize = 2_000_000;

/// A read or write of a single object, possibly concurrent with others.
pub trait Step {
    type State: Clone;
    /// Memoization key. Equal states must have equal fingerprints.
    type Fingerprint: Hash + Eq;
    type Moment: Ord + Copy;

    fn began(&self) -> Self::Moment;
    /// Returns the time by which the step took effect, or `None` if it may never have.
    fn ended(&self) -> Option<Self::Moment>;
    /// Returns whether the step leaves the state unchanged.
    fn is_read(&self) -> bool;
    /// Returns the next state, or `None` if the step is impossible in `state`.
    fn on(&self, state: &Self::State) -> Option<Self::State>;
    fn fingerprint(state: &Self::State) -> Self::Fingerprint;
}

/// Searches for a linearization of `steps`, which must be sorted by start time. On failure, returns the
/// indices of the steps that remained at the deepest point of the search.
pub fn linearize<S: Step>(steps: &[S], initial: S::State) -> Result<(), Vec<usize>> {
    let everything: BTreeSet<usize> = (0..steps.len()).collect();
    let mut deepest = everything.clone();
    let mut tried = HashSet::new();
    let mut open = vec![(everything, initial)];
    while let Some((mut left, state)) = open.pop() {
        loop {
            let fits = |step: &usize| steps[*step].is_read() && steps[*step].on(&state).is_some();
            let Some(read) = candidates(steps, &left).find(fits) else { break };
            left.remove(&read);
        }
        if left.iter().all(|step| steps[*step].ended().is_none()) {
            return Ok(());
        }
        if left.len() < deepest.len() {
            deepest.clone_from(&left);
        }
        for write in candidates(steps, &left).filter(|step| !steps[*step].is_read()) {
            let Some(next) = steps[write].on(&state) else { continue };
            let mut left = left.clone();
            left.remove(&write);
            if tried.insert((left.clone(), S::fingerprint(&next))) {
                open.push((left, next));
            }
        }
        assert!(tried.len() < TRIED_MAX, "the history has too much concurrency to check");
    }
    Err(deepest.into_iter().collect())
}

/// Returns the steps that can be linearized next: those that started no later than the earliest end of a
/// remaining step.
fn candidates<'a, S: Step>(steps: &'a [S], left: &'a BTreeSet<usize>) -> impl Iterator<Item = usize> + 'a {
    let first_end = left.iter().filter_map(|step| steps[*step].ended()).min();
    left.iter().copied().take_while(move |step| first_end.is_none_or(|end| steps[*step].began() <= end))
}
