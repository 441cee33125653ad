//! Computes the commands with which a region's leader enforces TTLs, timeouts and token lifetimes.

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Desired;

use crate::clock::TimerClock;
use crate::state::region::{RegionCommand, RegionState, SandboxRecord};

/// Maximum deletions per plan, applied separately to TTLs, deadlines and queue timeouts; the rest follow on
/// the next tick.
const DELETIONS_MAX: usize = 64;
/// Delay before expired tokens are removed, so that one log entry removes many. Lookups check the expiry
/// themselves.
const EXPIRE_LAG_MS: u64 = 30_000;

/// Returns at most one command for tokens, and three times [`DELETIONS_MAX`] for sandboxes.
pub fn plan_expiry(state: &RegionState, clock: &TimerClock) -> Vec<RegionCommand> {
    let Some(region_now_ms) = clock.region_now_ms() else { return Vec::new() };
    let now_ms = clock.now_ms;
    let has_passed = |deadline_ms: fn(&SandboxRecord) -> Option<u64>| {
        move |sandbox_id: &SandboxId| {
            state.sandboxes.get(sandbox_id).is_some_and(|record| {
                let set_at_ms = record.created_at_ms.min(record.updated_at_ms);
                deadline_ms(record).is_some_and(|deadline_ms| clock.has_passed(deadline_ms, set_at_ms))
            })
        }
    };
    let mut commands = Vec::new();
    if state
        .next_expiry_ms()
        .is_some_and(|expiry_ms| expiry_ms.saturating_add(EXPIRE_LAG_MS) <= region_now_ms)
    {
        commands.push(RegionCommand::ExpireTokens { now_ms: region_now_ms });
    }
    let expired = state.overdue(region_now_ms).filter(has_passed(|record| record.destroy_at_ms));
    let delete = |sandbox_id| RegionCommand::SetDesired {
        sandbox_id,
        desired: Desired::Deleted,
        now_ms,
        reason: None,
    };
    commands.extend(expired.take(DELETIONS_MAX).map(delete));
    let past_deadline = state.past_deadline(region_now_ms).filter(has_passed(SandboxRecord::deadline_ms));
    let enforce = |sandbox_id| RegionCommand::EnforceDeadline { sandbox_id, now_ms };
    commands.extend(past_deadline.take(DELETIONS_MAX).map(enforce));
    let queue_deadline_ms = |record: &SandboxRecord| record.waiting.as_ref().map(|waiting| waiting.until_ms);
    let timed_out = state.past_queue_deadline(region_now_ms).filter(has_passed(queue_deadline_ms));
    let time_out = |sandbox_id| RegionCommand::TimeOutSandbox { sandbox_id, now_ms };
    commands.extend(timed_out.take(DELETIONS_MAX).map(time_out));
    commands
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Skew;
    use crate::state::region::TimeoutChange;
    use crate::state::region::tests::world::{NOW_MS, World, sandbox_id, ssh_token};

    const HOUR_MS: u64 = 3_600_000;

    fn plan_at(world: &World, now_ms: u64) -> Vec<RegionCommand> {
        plan_expiry(&world.state, &TimerClock::synchronized(now_ms))
    }

    fn set_ttl(n: u8, destroy_at_ms: u64) -> RegionCommand {
        RegionCommand::SetDestroyAt {
            sandbox_id: sandbox_id(n),
            destroy_at_ms: Some(destroy_at_ms),
            now_ms: NOW_MS,
        }
    }

    #[test]
    fn token_expiry_is_batched() {
        let mut world = World::with_nodes(1).running(1, 1);
        world.accept(ssh_token(1, 1, NOW_MS));
        let drop_ms = NOW_MS + EXPIRE_LAG_MS;

        assert_eq!(plan_at(&world, drop_ms - 1), []);
        assert_eq!(plan_at(&world, drop_ms), [RegionCommand::ExpireTokens { now_ms: drop_ms }]);
    }

    #[test]
    fn expired_sandbox_is_deleted() {
        let mut world = World::with_nodes(1).running(1, 1).stopped(2, 1);
        world.accept(set_ttl(1, NOW_MS + 1));
        world.accept(set_ttl(2, NOW_MS + 2));
        let deleted = |n, now_ms| RegionCommand::SetDesired {
            sandbox_id: sandbox_id(n),
            desired: Desired::Deleted,
            now_ms,
            reason: None,
        };

        assert_eq!(plan_at(&world, NOW_MS), []);
        assert_eq!(plan_at(&world, NOW_MS + 1), [deleted(1, NOW_MS + 1)]);
        assert_eq!(plan_at(&world, NOW_MS + 2), [1, 2].map(|n| deleted(n, NOW_MS + 2)));
    }

    #[test]
    fn a_clock_that_is_ahead_deletes_nothing_early() {
        let mut world = World::with_nodes(1).running(1, 1).running(2, 1);
        world.accept(set_ttl(1, NOW_MS + 60_000));
        let change = TimeoutChange::Set(60);
        world.accept(RegionCommand::SetTimeout { sandbox_id: sandbox_id(2), change, now_ms: NOW_MS });
        let ahead_ms = NOW_MS + HOUR_MS;
        let ahead = TimerClock::synchronized(ahead_ms);
        let with_peers =
            |peers_ms: &[u64]| TimerClock { skew: Some(Skew::measure(ahead_ms, peers_ms)), ..ahead.clone() };
        let mut stepped = ahead.clone();
        stepped.steps.observe(NOW_MS, 0);
        stepped.steps.observe(ahead_ms, 0);

        for (clock, deletions) in [
            (with_peers(&[ahead_ms, ahead_ms]), 2),
            (with_peers(&[NOW_MS, NOW_MS]), 0),
            (with_peers(&[NOW_MS, ahead_ms]), 0),
            (stepped.clone(), 0),
            (TimerClock { now_ms: ahead_ms + 60_000, ..stepped }, 2),
        ] {
            assert_eq!(plan_expiry(&world.state, &clock).len(), deletions, "{clock:?}");
        }
    }
}
