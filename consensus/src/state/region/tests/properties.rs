//! Property tests over arbitrary command sequences.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{ClaimId, Generation, ImageRef, NodeId, SandboxId, SnapshotId, WarmPoolId};
use atoll_api::sandbox::{Desired, Link, Phase, Placement, RecordKind, Resources};
use atoll_api::wire;
use proptest::collection::vec;
use proptest::prelude::*;

use super::events::{events, watch};
use super::volumes::mount;
use super::world::*;
use crate::state::region::*;

/// A random command. If `informed` is set, its placement, generation and version are filled in from the
/// state, because fully random commands rarely pass validation.
#[derive(Debug, Clone)]
struct Step {
    informed: bool,
    command: RegionCommand,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step =
        (prop::bool::weighted(0.8), any_command()).prop_map(|(informed, command)| Step { informed, command });
    let run = prop_oneof![
        30 => step.prop_map(|step| vec![step]),
        1 => (1..=4u8).prop_map(|n| archiving(sandbox_id(n))),
    ];
    vec(run, 1..40).prop_map(|runs| runs.concat())
}

/// Runs fewer cases than the default, because each is a long history. `PROPTEST_CASES` raises the number.
fn config() -> ProptestConfig {
    let default = ProptestConfig::default();
    ProptestConfig { cases: default.cases / 4, failure_persistence: None, ..default }
}

/// Generates commands from small value ranges, so that they interact.
fn any_command() -> impl Strategy<Value = RegionCommand> {
    use RegionCommand::*;
    let a_node = || (1..=3u64).prop_map(NodeId);
    let a_sandbox = || {
        prop_oneof![
            12 => (1..=4u8).prop_map(sandbox_id),
            1 => Just(SandboxId::new(region(1), [1; 14])),
        ]
    };
    let a_placement = || {
        (a_node(), 0..4u64)
            .prop_map(|(node_id, generation)| Placement { node_id, generation: Generation(generation) })
    };
    let a_desired = || {
        prop_oneof![
            Just(Desired::Running),
            Just(Desired::Stopped),
            Just(Desired::Paused),
            Just(Desired::Archived),
            Just(Desired::Deleted)
        ]
    };
    let a_phase = || {
        prop_oneof![
            Just(Phase::Pending),
            Just(Phase::Starting),
            Just(Phase::Running),
            Just(Phase::Stopping),
            Just(Phase::Stopped),
            Just(Phase::Pausing),
            Just(Phase::Paused),
            Just(Phase::Resuming),
            Just(Phase::Archiving),
            Just(Phase::Archived),
            Just(failed("reason")),
            Just(Phase::Lost),
        ]
    };
    let a_health =
        || prop_oneof![Just(NodeHealth::Ready), Just(NodeHealth::Cordoned), Just(NodeHealth::Down)];
    let a_time = || (0..4u64).prop_map(|step| NOW_MS + step * RETRY_WINDOW_MS / 2);
    let a_memory_policy = || {
        prop_oneof![Just(MemoryPolicy::Nothing), Just(MemoryPolicy::BestEffort), Just(MemoryPolicy::Required),]
    };
    let a_token = || (0..6u8).prop_map(token);
    let an_issuer = || prop::option::of((1..=2u128).prop_map(issuer));
    let resources = || {
        (0..3u32, 0..3u32, 0..6u32).prop_map(|(cpu, memory_gib, disk_gib)| Resources {
            cpu,
            memory_gib,
            disk_gib,
        })
    };
    let a_pool = || (1..=2u128).prop_map(|n| WarmPoolId(uuid::Uuid::from_u128(n)));
    let a_claim = || (1..=3u128).prop_map(|n| ClaimId(uuid::Uuid::from_u128(n)));
    let a_new_sandbox = || {
        let a_link = prop::option::weighted(0.3, (1..=4u8).prop_map(sandbox_id));
        let volumes = prop_oneof![
            4 => Just(RecordKind::default()),
            1 => Just(RecordKind::Volume),
            2 => vec(1..=4u8, 1..3).prop_map(|mounted| RecordKind::Sandbox { volumes: mounted.into_iter().map(mount).collect() }),
        ];
        let a_request = prop::option::weighted(0.3, 1..=2u8);
        (1..=2u128, 1..=3u8, resources(), a_node(), -1..2i32, a_link, volumes, a_request).prop_map(
            |(organization_number, name, resources, node_id, auto_delete_minutes, link, volumes, request)| {
                let mut sandbox = new_sandbox(&format!("n{name}"), 0);
                sandbox.organization_id = organization(organization_number);
                sandbox.spec.resources = resources;
                sandbox.node_id = node_id;
                sandbox.intervals.auto_delete_minutes = auto_delete_minutes;
                sandbox.spec.kind = volumes;
                sandbox.request = request.map(|key| IdempotencyKey { key: token(key), content: token(name) });
                sandbox.spec.link =
                    link.map(|to| Link { to, to_name: "to".into(), name: sandbox.name.clone() });
                Box::new(sandbox)
            },
        )
    };
    prop_oneof![
        2 => (0..2u16, prop::option::of(a_time()), prop::option::of(a_time())).prop_map(
            |(ordinal, metered_since_ms, itemized_since_ms)| {
                BootstrapRegion { ordinal: region(ordinal), metered_since_ms, itemized_since_ms, enables_timelines: metered_since_ms.is_some() }
            }
        ),
        2 => (a_node(), resources(), 0..5u32, a_time()).prop_map(|(node_id, total, sandboxes_max, now_ms)| {
            let total = Resources { cpu: total.cpu * 4, memory_gib: total.memory_gib * 4, disk_gib: 30 };
            OfferNode { node_id, total, sandboxes_max, now_ms, fence: None, isolation: None, min_isolation: None, vm: None, architecture: None }
        }),
        3 => (a_node(), a_health(), a_time()).prop_map(|(node_id, health, now_ms)| SetNodeHealth { node_id, health, now_ms }),
        1 => a_node().prop_map(|node_id| WithdrawNode { node_id }),
        1 => a_node().prop_map(|node_id| GiveUpNode { node_id }),
        2 => (a_sandbox(), a_time()).prop_map(|(sandbox_id, now_ms)| ArchiveLost { sandbox_id, now_ms }),
        2 => (a_sandbox(), a_time()).prop_map(|(sandbox_id, now_ms)| CompleteArchive { sandbox_id, now_ms }),
        8 => (a_sandbox(), a_new_sandbox(), a_time())
            .prop_map(|(sandbox_id, sandbox, now_ms)| CreateSandbox { sandbox_id, sandbox, now_ms }),
        4 => (a_sandbox(), a_placement(), a_time())
            .prop_map(|(sandbox_id, placement, now_ms)| PlaceSandbox { sandbox_id, placement, now_ms }),
        2 => (a_sandbox(), a_placement(), a_time())
            .prop_map(|(sandbox_id, placement, now_ms)| FailOver { sandbox_id, placement, now_ms }),
        2 => (a_sandbox(), a_placement(), a_time())
            .prop_map(|(sandbox_id, placement, now_ms)| ResumeOn { sandbox_id, placement, now_ms }),
        2 => (a_sandbox(), a_placement(), 0..4u64).prop_map(|(sandbox_id, placement, desired_version)| {
            Evict { sandbox_id, placement, desired_version, image: "other".into() }
        }),
        2 => (a_sandbox(), a_placement(), 0..4u64, a_time()).prop_map(|(sandbox_id, placement, desired_version, now_ms)| {
            ReportSuspended { sandbox_id, placement, desired_version, memory: Some("memory".into()), now_ms }
        }),
        8 => (a_sandbox(), a_desired(), a_time())
            .prop_map(|(sandbox_id, desired, now_ms)| SetDesired { sandbox_id, desired, now_ms, reason: None }),
        8 => (a_sandbox(), a_placement(), 0..4u64, a_phase(), a_time()).prop_map(
            |(sandbox_id, placement, desired_version, phase, now_ms)| {
                ReportPhase { sandbox_id, placement, desired_version, phase, now_ms, reason: None, is_saved: None }
            }
        ),
        3 => (a_sandbox(), a_placement())
            .prop_map(|(sandbox_id, placement)| ReportDeleted { sandbox_id, placement, now_ms: None }),
        1 => (a_sandbox(), a_time())
            .prop_map(|(sandbox_id, now_ms)| SetLabels { sandbox_id, labels: Default::default(), now_ms }),
        1 => (a_sandbox(), any::<bool>(), a_time()).prop_map(|(sandbox_id, block_all, now_ms)| {
            let egress = atoll_api::sandbox::Egress { block_all, ..Default::default() };
            SetEgress { sandbox_id, egress, expected: None, now_ms }
        }),
        1 => (a_sandbox(), any::<bool>(), a_time())
            .prop_map(|(sandbox_id, public, now_ms)| SetPublic { sandbox_id, public, now_ms }),
        1 => (a_sandbox(), a_time()).prop_map(|(sandbox_id, now_ms)| RevokePreviewTokens { sandbox_id, now_ms }),
        1 => (a_sandbox(), 1..3u16, any::<bool>(), a_time())
            .prop_map(|(sandbox_id, port, public, now_ms)| SetPublicPort { sandbox_id, port, public, now_ms }),
        1 => (a_sandbox(), -1..2i32, a_time()).prop_map(|(sandbox_id, auto_delete_minutes, now_ms)| {
            let intervals = Intervals { auto_stop_minutes: 1, auto_pause_minutes: 0, auto_archive_minutes: 1, auto_delete_minutes, deletes_when_idle: None, timeout: None };
            SetIntervals { sandbox_id, intervals, expected: None, now_ms }
        }),
        1 => (a_sandbox(), 0..3u32, a_time())
            .prop_map(|(sandbox_id, version, now_ms)| RotateSigningKey { sandbox_id, version, now_ms }),
        2 => (a_token(), a_sandbox(), a_time(), an_issuer(), any::<bool>()).prop_map(|(token_hash, sandbox_id, expires_at_ms, issuer, is_concurrent)| {
            IssueSshToken { token_hash, sandbox_id, expires_at_ms, now_ms: NOW_MS, issuer, is_concurrent }
        }),
        1 => (an_issuer(), a_time())
            .prop_map(|(issuer, now_ms)| EndAccess { issuers: issuer.into_iter().collect(), now_ms }),
        1 => (a_sandbox(), prop::option::of(a_token()))
            .prop_map(|(sandbox_id, token_hash)| RevokeSshTokens { sandbox_id, token_hash }),
        2 => (a_token(), a_sandbox(), 1..3u16, a_time(), an_issuer()).prop_map(
            |(token_hash, sandbox_id, port, expires_at_ms, issuer)| {
                IssuePreviewToken { token_hash, sandbox_id, port, expires_at_ms, issuer }
            }
        ),
        1 => (a_sandbox(), 1..3u16, a_token()).prop_map(|(sandbox_id, port, token_hash)| {
            RevokePreviewToken { sandbox_id, port, token_hash }
        }),
        4 => (a_sandbox(), a_sandbox(), a_new_sandbox(), a_time(), a_memory_policy()).prop_map(
            |(parent, sandbox_id, sandbox, now_ms, memory)| {
                ForkSandbox { parent, sandbox_id, sandbox, now_ms, memory, source: Default::default() }
            }
        ),
        4 => (a_sandbox(), 1..=2u128, a_new_sandbox(), a_time()).prop_map(|(sandbox_id, id, sandbox, now_ms)| {
            CreateUnbuilt { sandbox_id, snapshot_id: SnapshotId(uuid::Uuid::from_u128(id)), sandbox, now_ms }
        }),
        4 => (a_sandbox(), prop::option::weighted(0.3, 1..=2u128), 0..3u32, a_new_sandbox(), a_time()).prop_map(
            |(sandbox_id, id, minutes, sandbox, now_ms)| {
                QueueSandbox { sandbox_id, snapshot_id: id.map(uuid::Uuid::from_u128).map(SnapshotId), minutes, waiting_max: None, sandbox, now_ms }
            }
        ),
        2 => (a_sandbox(), a_time()).prop_map(|(sandbox_id, now_ms)| TimeOutSandbox { sandbox_id, now_ms }),
        4 => (a_sandbox(), 1..=2u128, any::<bool>(), a_time()).prop_map(|(sandbox_id, id, built, now_ms)| {
            let outcome = match built {
                true => BuildOutcome::Built { image: "built".into(), user: "u".into(), entrypoint: vec!["e".into()] },
                false => BuildOutcome::Failed { reason: "reason".into() },
            };
            ReportBuild { sandbox_id, snapshot_id: SnapshotId(uuid::Uuid::from_u128(id)), outcome, now_ms }
        }),
        2 => (a_sandbox(), 1..=3u128, a_time(), a_memory_policy()).prop_map(|(sandbox_id, id, now_ms, memory)| {
            let (id, name) = (SnapshotId(uuid::Uuid::from_u128(id)), format!("snapshot{id}"));
            SnapshotSandbox { sandbox_id, id, name, now_ms, memory }
        }),
        6 => (a_sandbox(), a_placement(), 0..4u64, any::<bool>(), a_time(), prop::option::of(any::<bool>())).prop_map(
            |(sandbox_id, placement, number, taken, now_ms, memory)| {
                let outcome = match taken {
                    true => CaptureOutcome::Taken(checkpoint(number as u8)),
                    false => CaptureOutcome::Failed { reason: "reason".into() },
                };
                let memory = memory.map(|taken| match taken {
                    true => MemoryOutcome::Taken { image: "memory".into() },
                    false => MemoryOutcome::Failed { reason: "reason".into() },
                });
                ReportCapture { sandbox_id, placement, kind: number.into(), outcome, refused: Default::default(), now_ms, memory }
            }
        ),
        4 => (a_sandbox(), a_placement(), a_time())
            .prop_map(|(sandbox_id, placement, now_ms)| UnarchiveSandbox { sandbox_id, placement, now_ms }),
        1 => a_time().prop_map(|now_ms| ExpireTokens { now_ms }),
        3 => (1..=2u128).prop_map(watch),
        2 => (1..=2u128, 0..4u32, prop::option::of(0..3u32), any::<bool>()).prop_map(|(n, total, each, pinned)| ChangeQuota {
            organization_id: organization(n),
            change: QuotaChange { total_cpu: Some(total), cpu_per_sandbox: each, ..QuotaChange::default() },
            pinned,
        }),
        1 => (a_sandbox(), 0..3u8).prop_map(|(sandbox_id, n)| ReplacePreviewTokens {
            tokens: [(sandbox_id, TokenHash::of(&n.to_string()))].into(),
        }),
        6 => (a_sandbox(), a_pool(), a_new_sandbox(), a_time())
            .prop_map(|(sandbox_id, pool_id, sandbox, now_ms)| CreateWarm { sandbox_id, pool_id, sandbox, now_ms }),
        6 => (a_sandbox(), a_claim(), a_new_sandbox(), a_time())
            .prop_map(|(sandbox_id, claim_id, sandbox, now_ms)| ClaimWarm { sandbox_id, claim_id, sandbox, now_ms }),
        2 => (a_sandbox(), a_time()).prop_map(|(sandbox_id, now_ms)| RetireWarm { sandbox_id, now_ms }),
        6 => (a_sandbox(), resources(), a_time())
            .prop_map(|(sandbox_id, resources, now_ms)| ResizeSandbox { sandbox_id, resources, now_ms }),
        4 => (a_sandbox(), a_placement(), resources(), any::<bool>(), a_time()).prop_map(
            |(sandbox_id, placement, resources, done, now_ms)| {
                let failure = (!done).then(|| "reason".to_owned());
                ReportResized { sandbox_id, placement, resources, failure, now_ms }
            }
        ),
        2 => (a_sandbox(), prop::option::of(a_time()), a_time()).prop_map(|(sandbox_id, destroy_at_ms, now_ms)| {
            SetDestroyAt { sandbox_id, destroy_at_ms, now_ms }
        }),
        3 => (a_sandbox(), a_placement(), prop::option::weighted(0.8, 0..4u8)).prop_map(|(sandbox_id, placement, n)| {
            let update = match n {
                Some(n) => BucketUpdate::Has(BucketCopy { taken_at_ms: n.into(), ..checkpoint(n).to_bucket_copy() }),
                None => BucketUpdate::Lost { image: checkpoint(1).image },
            };
            NoteBucketCopy { sandbox_id, placement, update }
        }),
    ]
}

/// Returns the steps that archive a sandbox, which random commands rarely achieve.
fn archiving(sandbox_id: SandboxId) -> Vec<Step> {
    let (placement, now_ms) = (at(1, 1), NOW_MS);
    let report = |phase| RegionCommand::ReportPhase {
        sandbox_id,
        placement,
        desired_version: 0,
        phase,
        now_ms,
        reason: None,
        is_saved: None,
    };
    let set_desired = |desired| RegionCommand::SetDesired { sandbox_id, desired, now_ms, reason: None };
    let taken = CaptureOutcome::Taken(checkpoint(1));
    let commands = [
        report(Phase::Running),
        set_desired(Desired::Stopped),
        report(Phase::Stopped),
        set_desired(Desired::Archived),
        RegionCommand::ReportCapture {
            sandbox_id,
            placement,
            kind: CaptureKind::Requested(u64::MAX),
            outcome: taken,
            refused: Default::default(),
            now_ms,
            memory: None,
        },
        report(Phase::Archived),
    ];
    commands.into_iter().map(|command| Step { informed: true, command }).collect()
}

impl Step {
    fn command(&self, state: &RegionState) -> RegionCommand {
        let mut command = self.command.clone();
        if !self.informed {
            return command;
        }
        match &mut command {
            RegionCommand::PlaceSandbox { sandbox_id, placement, .. }
            | RegionCommand::FailOver { sandbox_id, placement, .. }
            | RegionCommand::ResumeOn { sandbox_id, placement, .. }
            | RegionCommand::UnarchiveSandbox { sandbox_id, placement, .. } => {
                if let Some(record) = state.sandboxes.get(sandbox_id) {
                    placement.generation = record.placement.generation.next();
                }
            }
            RegionCommand::CreateSandbox { sandbox, .. }
            | RegionCommand::CreateUnbuilt { sandbox, .. }
            | RegionCommand::ForkSandbox { sandbox, .. } => {
                let link = sandbox.spec.link.as_ref();
                if let Some(record) = link.and_then(|link| state.sandboxes.get(&link.to)) {
                    sandbox.organization_id = record.organization_id;
                    sandbox.node_id = record.placement.node_id;
                    sandbox.intervals.auto_delete_minutes = 0;
                }
                let mounted = sandbox.spec.kind.mounts().first();
                if let Some(record) = mounted.and_then(|mounted| state.sandboxes.get(&mounted.volume)) {
                    sandbox.organization_id = record.organization_id;
                    sandbox.node_id = record.placement.node_id;
                }
            }
            RegionCommand::ReportPhase { sandbox_id, placement, desired_version, .. }
            | RegionCommand::ReportSuspended { sandbox_id, placement, desired_version, .. } => {
                if let Some(record) = state.sandboxes.get(sandbox_id) {
                    *placement = record.placement;
                    *desired_version = record.desired_version;
                }
            }
            RegionCommand::Evict { sandbox_id, placement, desired_version, image } => {
                if let Some(record) = state.sandboxes.get(sandbox_id)
                    && let Some(last) = record.restore_point()
                {
                    (*placement, *desired_version) = (record.placement, record.desired_version);
                    image.clone_from(&last.image);
                }
            }
            RegionCommand::ReportDeleted { sandbox_id, placement, .. }
            | RegionCommand::ReportCapture { sandbox_id, placement, .. }
            | RegionCommand::NoteBucketCopy { sandbox_id, placement, .. } => {
                if let Some(record) = state.sandboxes.get(sandbox_id) {
                    *placement = record.placement;
                }
            }
            RegionCommand::ReportResized { sandbox_id, placement, resources, .. } => {
                if let Some(record) = state.sandboxes.get(sandbox_id) {
                    (*placement, *resources) = (record.placement, record.spec.resources);
                }
            }
            RegionCommand::ReportBuild { sandbox_id, snapshot_id, .. } => {
                if let Some(build) = state.sandboxes.get(sandbox_id).and_then(|record| record.origin.build) {
                    *snapshot_id = build;
                }
            }
            RegionCommand::ClaimWarm { sandbox_id, sandbox, .. } => {
                if let Some(record) = state.sandboxes.get(sandbox_id) {
                    sandbox.organization_id = record.organization_id;
                    sandbox.spec = record.spec.clone();
                    sandbox.preview_token_hash = record.access.preview_token_hash;
                    sandbox.node_id = record.placement.node_id;
                }
            }
            _ => {}
        }
        command
    }
}

/// Applies the steps to a three-node region, calling `check` with each previous state, command, outcome and
/// new state.
fn run_steps(
    steps: &[Step],
    mut check: impl FnMut(&RegionState, &RegionCommand, &RegionOutcome, &RegionState),
) {
    let mut state = World::with_nodes(3).state;
    for step in steps {
        let before = state.clone();
        let command = step.command(&before);
        let outcome = state.apply(command.clone());
        check(&before, &command, &outcome, &state);
    }
}

fn had_no_node(state: &RegionState, sandbox_id: &SandboxId) -> bool {
    state.sandboxes.get(sandbox_id).is_some_and(|record| !record.has_node())
}

fn image(record: &SandboxRecord) -> Option<&ImageRef> {
    match &record.storage.disk {
        Disk::Saved(checkpoint) => Some(&checkpoint.image),
        _ => None,
    }
}

/// Returns the live sandboxes except warm pool members, which have no name and are not listed.
fn named(state: &RegionState) -> impl Iterator<Item = (&SandboxId, &SandboxRecord)> {
    live(state).filter(|(_, record)| record.warm_pool().is_none())
}

fn live(state: &RegionState) -> impl Iterator<Item = (&SandboxId, &SandboxRecord)> {
    state.sandboxes.iter().filter(|(_, record)| record.desired != Desired::Deleted)
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn invariants_hold_and_state_round_trips(steps in steps()) {
        run_steps(&steps, |_, command, _, after| {
            after.check_invariants();
            let stored = wire::encode(after).unwrap();
            let read: RegionState = wire::decode(&stored).unwrap();
            assert_eq!(&read, after);
            assert_eq!(wire::encode(&read).unwrap(), stored, "byte for byte");
            let decoded: RegionCommand = wire::decode(&wire::encode(command).unwrap()).unwrap();
            assert_eq!(&decoded, command);
        });
    }

    #[test]
    fn commands_are_atomic_and_idempotent(steps in steps()) {
        run_steps(&steps, |before, command, outcome, after| {
            if *outcome != APPLIED {
                assert_eq!(before, after, "{command:?}");
            }
            let mut again = after.clone();
            let second = again.apply(command.clone());
            assert_eq!(&again, after, "{command:?}");
            // The first stop report marked the ephemeral sandbox as deleted.
            let marked_deleted = matches!(command, RegionCommand::ReportPhase { phase: Phase::Stopped, .. })
                && second == rejected(RegionRejection::Deleting);
            // The first delete has removed the record of a sandbox without a node.
            let removed_it = matches!(command, RegionCommand::SetDesired { sandbox_id, .. } if had_no_node(before, sandbox_id))
                && second == rejected(RegionRejection::NotFound);
            assert!(second == *outcome || marked_deleted || removed_it, "{command:?}: {outcome:?}, then {second:?}");
        });
    }

    #[test]
    fn replicas_that_apply_the_same_bytes_are_equal(steps in steps()) {
        let mut log = Vec::new();
        let mut last = RegionState::default();
        run_steps(&steps, |_, command, _, after| {
            log.push(wire::encode(command).unwrap());
            last = after.clone();
        });
        // Compare with a replica that is restored from a snapshot halfway through.
        let mut replica = World::with_nodes(3).state;
        for (position, entry) in log.iter().enumerate() {
            if position == log.len() / 2 {
                replica = wire::decode(&wire::encode(&replica).unwrap()).unwrap();
            }
            replica.apply(wire::decode(entry).unwrap());
        }
        prop_assert_eq!(wire::encode(&replica).unwrap(), wire::encode(&last).unwrap());
        prop_assert_eq!(replica, last);
    }

    #[test]
    fn every_stage_change_emits_an_event(steps in steps()) {
        let seen = |state: &RegionState, sandbox_id: &SandboxId, n: u128| {
            let record = state.sandboxes.get(sandbox_id).filter(|record| record.organization_id == organization(n));
            record.filter(|record| record.warm_pool().is_none()).map(SandboxRecord::stage)
        };
        run_steps(&steps, |before, command, _, after| {
            for n in (1..=2).filter(|n| before.outbox.watches(organization(*n))) {
                let known = events(before, n).len();
                let new: BTreeMap<SandboxId, _> = events(after, n)
                    .into_iter()
                    .skip(known)
                    .map(|(_, change)| (change.sandbox_id, (change.before, change.after)))
                    .collect();
                let all: BTreeSet<&SandboxId> = before.sandboxes.keys().chain(after.sandboxes.keys()).collect();
                let changes = all.into_iter().map(|id| (*id, (seen(before, id, n), seen(after, id, n))));
                let changes: BTreeMap<SandboxId, _> = changes.filter(|(_, (old, new))| old != new).collect();
                assert_eq!(new, changes, "{command:?}");
            }
        });
    }

    #[test]
    fn a_selection_finds_what_a_scan_finds(steps in steps()) {
        let mut selection = Selection::default();
        let matches = |record: &SandboxRecord| record.has_node() && !record.is_at_rest();
        run_steps(&steps, |_, command, _, after| {
            let scanned = after.sandboxes.iter().map(|(id, record)| (*id, record)).filter(|(_, record)| matches(record));
            assert_eq!(selection.update(after, matches), Vec::from_iter(scanned), "{command:?}");
        });
    }

    #[test]
    fn change_log_includes_every_change(steps in steps()) {
        run_steps(&steps, |before, command, _, after| {
            let changed: BTreeSet<SandboxId> = after.changed_since(&before.change_cursor()).unwrap().collect();
            for id in before.sandboxes.keys().chain(after.sandboxes.keys()) {
                let is_same = before.sandboxes.get(id) == after.sandboxes.get(id);
                assert!(changed.contains(id) || is_same, "{command:?}: {id}");
            }
            let restored: RegionState = wire::decode(&wire::encode(after).unwrap()).unwrap();
            assert!(restored.changed_since(&before.change_cursor()).is_none(), "a snapshot invalidates change cursors");
        });
    }

    #[test]
    fn a_generation_has_one_owner_and_never_decreases(steps in steps()) {
        let mut owners: BTreeMap<(SandboxId, Generation), NodeId> = BTreeMap::new();
        run_steps(&steps, |before, command, _, after| {
            for (sandbox_id, record) in &after.sandboxes {
                let Placement { node_id, generation } = record.placement;
                match before.sandboxes.get(sandbox_id) {
                    Some(earlier) => assert!(generation >= earlier.placement.generation, "{command:?}"),
                    // The ID was reused after its tombstone expired, so forget the earlier owners.
                    None => owners.retain(|(owned, _), _| owned != sandbox_id),
                }
                let owner = *owners.entry((*sandbox_id, generation)).or_insert(node_id);
                assert_eq!(owner, node_id, "{sandbox_id} generation {generation} after {command:?}");
            }
        });
    }

    #[test]
    fn a_delete_always_wins(steps in steps()) {
        run_steps(&steps, |before, command, _, after| {
            for (sandbox_id, record) in &before.sandboxes {
                if record.desired == Desired::Deleted {
                    let still = after.sandboxes.get(sandbox_id).map(|record| record.desired);
                    assert!(matches!(still, None | Some(Desired::Deleted)), "{command:?}");
                }
                if let RegionCommand::SetDesired { sandbox_id: target, desired: Desired::Deleted, .. } = command
                    && target == sandbox_id
                {
                    let still = after.sandboxes.get(sandbox_id).map(|record| record.desired);
                    assert!(still == Some(Desired::Deleted) || !record.has_node() && still.is_none());
                }
            }
        });
    }

    #[test]
    fn an_archived_sandbox_keeps_its_checkpoint_until_it_is_deleted(steps in steps()) {
        run_steps(&steps, |before, command, _, after| {
            for (sandbox_id, record) in live(before).filter(|(_, record)| record.is_archived()) {
                let Some(later) = after.sandboxes.get(sandbox_id) else { continue };
                assert_eq!(image(later), image(record), "{command:?}");
                let restored = later.desired == Desired::Running
                    && later.placement.generation == record.placement.generation.next();
                assert!(later.is_archived() && later.placement == record.placement || restored, "{command:?}");
            }
        });
    }

    #[test]
    fn captures_are_never_dropped(steps in steps()) {
        run_steps(&steps, |before, command, _, after| {
            for (sandbox_id, record) in &before.sandboxes {
                let Some(later) = after.sandboxes.get(sandbox_id) else { continue };
                for (number, purpose) in record.storage.captures.iter().filter(|(n, _)| !later.storage.captures.contains_key(n)) {
                    match purpose {
                        CapturePurpose::Snapshot { .. } => assert!(later.storage.snapshot_taken.is_some()),
                        CapturePurpose::Checkpoint { .. } => assert!(!later.storage.history.is_empty()),
                        CapturePurpose::Fork { .. } | CapturePurpose::Forks { .. } => {
                            let mut children = purpose.forks().iter().filter_map(|child| after.sandboxes.get(child));
                            let waits = children.any(|child| {
                                child.is_disk_awaited() && !matches!(child.phase, Phase::Failed { .. })
                            });
                            assert!(!waits, "capture {number}, {command:?}");
                        }
                        CapturePurpose::Archive => {
                            let settled = later.desired != Desired::Archived || later.storage.disk != Disk::Image;
                            assert!(settled, "capture {number}, {command:?}");
                        }
                    }
                }
            }
        });
    }

    #[test]
    fn record_is_removed_only_after_delete(steps in steps()) {
        run_steps(&steps, |before, command, _, after| {
            for (sandbox_id, record) in live(before) {
                // Stopping an ephemeral sandbox deletes it.
                let ends = |desired: &Desired| *desired == Desired::Deleted || *desired == Desired::Stopped && record.is_ephemeral();
                let is_requested = matches!(command, RegionCommand::SetDesired { sandbox_id: target, desired, .. } if target == sandbox_id && ends(desired));
                // A record without an owner is removed immediately.
                let is_given_up = matches!(command, RegionCommand::TimeOutSandbox { sandbox_id: given_up, .. } if given_up == sandbox_id);
                let deleted = !record.has_node() && (is_requested || is_given_up);
                assert!(deleted || after.sandboxes.contains_key(sandbox_id), "{command:?} lost {sandbox_id}");
            }
        });
    }

    #[test]
    fn names_of_living_sandboxes_are_unique(steps in steps()) {
        run_steps(&steps, |_, command, _, after| {
            let mut names = BTreeSet::new();
            for (_, record) in named(after) {
                assert!(names.insert((record.organization_id, &record.name)), "{command:?}");
            }
            assert_eq!(after.names.values().map(BTreeMap::len).sum::<usize>(), names.len());
        });
    }

    #[test]
    fn claim_is_exclusive_and_permanent(steps in steps()) {
        run_steps(&steps, |before, command, outcome, after| {
            for (sandbox_id, earlier) in &before.sandboxes {
                let (Some(earlier), Some(later)) = (earlier.origin.warm, after.sandboxes.get(sandbox_id)) else { continue };
                let later = later.origin.warm.expect("the warm pool origin is never cleared");
                assert_eq!(later.pool_id, earlier.pool_id);
                let claimed_now = later.claim_id != earlier.claim_id;
                let by_this = matches!(command, RegionCommand::ClaimWarm { sandbox_id: claimed, claim_id, .. }
                    if claimed == sandbox_id && later.claim_id == Some(*claim_id));
                assert!(!claimed_now || (earlier.claim_id.is_none() && by_this && *outcome == APPLIED), "{command:?}");
            }
        });
    }

    #[test]
    fn no_command_overcommits_a_node(steps in steps()) {
        run_steps(&steps, |before, command, _, after| {
            for (node_id, node) in &after.nodes {
                let mut reserved = NodeUsage::default();
                for (_, record) in after.sandboxes.iter().filter(|(_, r)| r.placement.node_id == *node_id) {
                    reserved = reserved.plus(NodeUsage::for_record(record));
                }
                assert_eq!(after.usage(*node_id), reserved);
                let grew = reserved.cpu > before.usage(*node_id).cpu
                    || reserved.memory_gib > before.usage(*node_id).memory_gib;
                let fits = reserved.cpu <= u64::from(node.total.cpu)
                    && reserved.memory_gib <= u64::from(node.total.memory_gib);
                // A node that shrank may be overcommitted, but its usage of that resource must not grow.
                if grew && node == &before.nodes[node_id] {
                    let cpu_ok = reserved.cpu <= u64::from(node.total.cpu).max(before.usage(*node_id).cpu);
                    let memory_ok =
                        reserved.memory_gib <= u64::from(node.total.memory_gib).max(before.usage(*node_id).memory_gib);
                    assert!(fits || (cpu_ok && memory_ok), "{command:?}");
                }
            }
        });
    }

    #[test]
    fn no_command_gives_an_organization_more_than_its_quota(steps in steps()) {
        run_steps(&steps, |before, command, _, after| {
            for organization_id in (1..=2).map(organization) {
                let [was, is] = [before, after].map(|state| state.quota_usage(organization_id).cpu);
                let quota = before.quota(organization_id).total.cpu;
                assert!(is <= was || quota == 0 || is <= u64::from(quota), "{command:?}: {is} of {quota}");
            }
        });
    }

    #[test]
    fn pages_concatenate_to_full_list(steps in steps(), limit in 1..5usize) {
        let mut last = RegionState::default();
        run_steps(&steps, |_, _, _, after| last = after.clone());
        for number in 1..=2 {
            let whole = last.list(organization(number), |_, _| true, None, usize::MAX).items;
            let of_organization =
                last.sandboxes.values().filter(|record| {
                    record.organization_id == organization(number) && record.is_user_sandbox()
                }).count();
            prop_assert_eq!(whole.len(), of_organization);
            let mut joined = Vec::new();
            let mut after = None;
            loop {
                let page = last.list(organization(number), |_, _| true, after, limit);
                joined.extend(page.items);
                let Some(next) = page.next else { break };
                after = Some(next.to_string().parse().unwrap());
            }
            prop_assert_eq!(joined, whole);
        }
    }
}

/// A minimal reference model of IDs, names and deletion, with unlimited capacity.
#[derive(Default)]
struct Model {
    sandboxes: Vec<ModelSandbox>,
}

struct ModelSandbox {
    n: u8,
    name: u8,
    status: Status,
}

#[derive(PartialEq)]
enum Status {
    Alive,
    Deleting,
    Purged,
}

#[derive(Debug, Clone, Copy)]
enum Action {
    Create { n: u8, name: u8 },
    Delete { n: u8 },
    Removed { n: u8 },
}

impl Model {
    fn expect(&mut self, action: Action) -> RegionOutcome {
        let name_taken = |name| self.sandboxes.iter().any(|s| s.name == name && s.status == Status::Alive);
        let (Action::Create { n, .. } | Action::Delete { n } | Action::Removed { n }) = action;
        let taken = if let Action::Create { name, .. } = action { name_taken(name) } else { false };
        let known = self.sandboxes.iter_mut().find(|s| s.n == n);
        match (action, known) {
            (Action::Create { name, .. }, Some(s)) if s.status != Status::Purged && s.name == name => APPLIED,
            (Action::Create { .. }, Some(s)) if s.status != Status::Purged => {
                rejected(RegionRejection::IdTaken)
            }
            (Action::Create { .. }, Some(_)) => rejected(RegionRejection::Deleting),
            (Action::Create { name, .. }, None) if taken => {
                rejected(RegionRejection::NameTaken(format!("n{name}")))
            }
            (Action::Create { name, .. }, None) => {
                self.sandboxes.push(ModelSandbox { n, name, status: Status::Alive });
                APPLIED
            }
            (Action::Delete { .. }, Some(s)) if s.status != Status::Purged => {
                s.status = Status::Deleting;
                APPLIED
            }
            (Action::Delete { .. }, _) => rejected(RegionRejection::NotFound),
            (Action::Removed { .. }, Some(s)) if s.status == Status::Alive => {
                rejected(RegionRejection::StaleReport)
            }
            (Action::Removed { .. }, Some(s)) => {
                s.status = Status::Purged;
                APPLIED
            }
            (Action::Removed { .. }, None) => APPLIED,
        }
    }
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let action = prop_oneof![
        3 => (1..=6u8, 1..=3u8).prop_map(|(n, name)| Action::Create { n, name }),
        2 => (1..=6u8).prop_map(|n| Action::Delete { n }),
        1 => (1..=6u8).prop_map(|n| Action::Removed { n }),
    ];
    vec(action, 1..60)
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn create_and_delete_match_reference_model(actions in actions()) {
        let mut world = World::with_nodes(1);
        let total = Resources { cpu: 1_000, memory_gib: 1_000, disk_gib: 1_000 };
        world.accept(RegionCommand::OfferNode { node_id: NodeId(1), total, sandboxes_max: 1_000, now_ms: NOW_MS, fence: None, isolation: None, min_isolation: None, vm: None, architecture: None });
        let mut model = Model::default();
        for action in actions {
            let command = match action {
                Action::Create { n, name } => create(n, new_sandbox(&format!("n{name}"), 1)),
                Action::Delete { n } => world.set_desired(n, Desired::Deleted),
                Action::Removed { n } => report_deleted(n, at(1, 1)),
            };

            let outcome = world.apply(command);

            prop_assert_eq!(outcome, model.expect(action), "{:?}", action);
            for modelled in &model.sandboxes {
                let holder = world.state.by_name(organization(1), &format!("n{}", modelled.name));
                let holds = holder.is_some_and(|(sandbox_id, _)| sandbox_id == super::world::sandbox_id(modelled.n));
                prop_assert_eq!(holds, modelled.status == Status::Alive);
            }
        }
    }
}

#[test]
fn create_time_does_not_grow_with_record_count() {
    let mut state = World::with_nodes(0).state;
    let total = Resources { cpu: u32::MAX, memory_gib: u32::MAX, disk_gib: u32::MAX };
    for node in 1..=10 {
        state.apply(RegionCommand::OfferNode {
            node_id: NodeId(node),
            total,
            sandboxes_max: u32::MAX,
            now_ms: NOW_MS,
            fence: None,
            isolation: None,
            min_isolation: None,
            vm: None,
            architecture: None,
        });
    }
    let mut create = |n: u32| {
        let mut random = [0u8; 14];
        random[8..12].copy_from_slice(&n.to_be_bytes());
        let command = RegionCommand::CreateSandbox {
            sandbox_id: SandboxId::new(region(0), random),
            sandbox: Box::new(new_sandbox(&format!("n{n}"), u64::from(n) % 10 + 1)),
            now_ms: NOW_MS + u64::from(n),
        };
        let start = std::time::Instant::now();
        assert_eq!(state.apply(command), APPLIED);
        start.elapsed()
    };
    // Use the fastest of many creates, which filters out noise but not the cost of a full scan.
    const BATCH: u32 = 200;
    const RECORDS: u32 = 40_000;
    let early = (0..BATCH).map(&mut create).min().unwrap();
    for n in BATCH..RECORDS - BATCH {
        create(n);
    }
    let late = (RECORDS - BATCH..RECORDS).map(&mut create).min().unwrap();

    // A full scan would be about a hundred times slower than a few tree lookups.
    assert!(late < early * 20, "early {early:?}, late {late:?}");
}
