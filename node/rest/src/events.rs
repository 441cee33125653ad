//! Publishes events for snapshots and this region's sandboxes to subscribed SDKs, by diffing the replicas
//! against the last published state.

mod bus;
pub mod remote;
pub(crate) mod socket_io;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::{RegionName, SandboxId, SnapshotId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::change_log::ChangeCursor;
use atoll_consensus::state::cluster::{ClusterState, Listing, SnapshotRecord};
use atoll_consensus::state::region::RegionState;
use atoll_ops::SandboxView;
use atoll_ops::builds::build_of;
use atoll_ops::public_state::state_of;
use futures_util::future::{BoxFuture, select_all};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{Event, SandboxEvent, SnapshotEvent, snapshot_state};
pub use bus::EventBus;

/// The sandboxes as last published.
#[derive(Default)]
struct PublishedSandboxes {
    views: HashMap<SandboxId, Arc<SandboxView>>,
    /// Sandboxes whose image is still being built.
    unbuilt: BTreeSet<SandboxId>,
    seen: ChangeCursor,
}

/// The snapshots as last published.
struct PublishedSnapshots {
    by_id: NamedSnapshots,
    seen: ChangeCursor,
}

type NamedSnapshots = HashMap<SnapshotId, Arc<(String, SnapshotRecord)>>;

/// How long to keep diffing after the last subscriber leaves. Clients reconnect often, and starting over
/// requires a full scan.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub fn publish_sandboxes(
    home: RegionName,
    region: RegionGroup,
    cluster: ClusterGroup,
    events: EventBus,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        // The progress of a sandbox's build is in the catalogue.
        let changes = [region.changes(), cluster.changes()];
        publish(changes, events, cancel, |published| diff_sandboxes(&home, &region, &cluster, published))
            .await;
    })
}

/// The catalogue belongs to the whole cluster, so every node publishes all snapshots to its own listeners.
pub fn publish_snapshots(
    cluster: ClusterGroup,
    events: EventBus,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let diff = |published| cluster.read(|state| diff_snapshots(state, published));
        publish([cluster.changes()], events, cancel, diff).await;
    })
}

async fn publish<S, const N: usize>(
    mut changes: [watch::Receiver<u64>; N],
    events: EventBus,
    cancel: CancellationToken,
    compare: impl Fn(Option<S>) -> (S, Vec<Event>),
) {
    let mut published: Option<S> = None;
    let mut last_subscribed_at = Instant::now();
    loop {
        // Skip diffing when idle. The next subscriber receives only later changes.
        if events.has_subscribers() {
            last_subscribed_at = Instant::now();
        } else if published.is_none() || last_subscribed_at.elapsed() >= IDLE_TIMEOUT {
            published = None;
            let Some(()) = cancel.run_until_cancelled(events.wait_for_subscriber()).await else { return };
            continue;
        }
        for replica in &mut changes {
            replica.borrow_and_update();
        }
        let (current, new_events) = compare(published.take());
        published = Some(current);
        for event in new_events {
            let _ = events.send(event);
        }
        tokio::select! {
            _ = cancel.cancelled() => return,
            (changed, _, _) = select_all(changes.iter_mut().map(|replica| Box::pin(replica.changed()))) => {
                if changed.is_err() { return }
            }
            _ = tokio::time::sleep(IDLE_TIMEOUT) => {}
        }
    }
}

/// Returns the new baseline and the events since `published`. There are no events if `published` is `None`.
fn diff_sandboxes(
    home: &RegionName,
    region: &RegionGroup,
    cluster: &ClusterGroup,
    published: Option<PublishedSandboxes>,
) -> (PublishedSandboxes, Vec<Event>) {
    cluster.read(|catalogue| {
        region.read(|state| {
            let is_first = published.is_none();
            let PublishedSandboxes { mut views, mut unbuilt, seen } = published.unwrap_or_default();
            // Build progress can change even if the sandbox record does not.
            let ids: BTreeSet<SandboxId> = match state.changed_since(&seen) {
                Some(changed) => changed.chain(unbuilt.iter().copied()).collect(),
                None => {
                    let removed = views.keys().filter(|sandbox_id| !state.sandboxes.contains_key(sandbox_id));
                    removed.chain(state.sandboxes.keys()).copied().collect()
                }
            };
            let mut new_events = Vec::new();
            for sandbox_id in ids {
                let current = published_view(home, state, catalogue, sandbox_id);
                match current
                    .as_ref()
                    .is_some_and(|view| view.record.origin.build.is_some() && view.record.is_disk_awaited())
                {
                    true => unbuilt.insert(sandbox_id),
                    false => unbuilt.remove(&sandbox_id),
                };
                let before = match &current {
                    Some(current) => views.insert(sandbox_id, current.clone()),
                    None => views.remove(&sandbox_id),
                };
                let final_view = |view: &SandboxView| removed_view(state, view);
                new_events.extend(sandbox_event(before, current, final_view));
            }
            let new_events = if is_first { Vec::new() } else { new_events };
            let published = PublishedSandboxes { views, unbuilt, seen: state.change_cursor() };
            (published, new_events.into_iter().map(Event::Sandbox).collect())
        })
    })
}

/// Returns `None` if the sandbox does not exist or is not published. Unclaimed warm pool sandboxes are
/// hidden, so a claim appears as a creation.
fn published_view(
    home: &RegionName,
    state: &RegionState,
    catalogue: &ClusterState,
    sandbox_id: SandboxId,
) -> Option<Arc<SandboxView>> {
    let record = state.sandboxes.get(&sandbox_id);
    let record = record.filter(|record| record.is_user_sandbox())?;
    Some(Arc::new(SandboxView {
        sandbox_id,
        region: home.clone(),
        record: record.clone(),
        last_activity_at_ms: record.updated_at_ms,
        awake_reason: None,
        build: build_of(catalogue, record),
        pending_uploads: None,
        is_failing_over: state.is_failing_over(record),
        volumes_without_locks: Vec::new(),
    }))
}

/// Returns the final view of a removed sandbox, given its last published view.
fn removed_view(state: &RegionState, view: &SandboxView) -> SandboxView {
    let organization_id = view.record.organization_id;
    let mut removed = SandboxView { is_failing_over: false, ..view.clone() };
    match state.timed_out(organization_id, view.sandbox_id) {
        Some(record) => removed.record = record.clone(),
        None => {
            removed.record.desired = Desired::Deleted;
            removed.record.phase = Phase::Stopped;
            removed.record.termination = state.terminations.get(organization_id, view.sandbox_id);
        }
    }
    removed
}

/// Returns the event for a change. `final_view` supplies the last record of a removed sandbox.
fn sandbox_event(
    before: Option<Arc<SandboxView>>,
    current: Option<Arc<SandboxView>>,
    final_view: impl Fn(&SandboxView) -> SandboxView,
) -> Option<SandboxEvent> {
    let old = before.as_ref().map(|view| state_of(view));
    match (before, current) {
        (None, Some(sandbox)) => Some(SandboxEvent::Created(sandbox)),
        (Some(_), Some(sandbox)) => {
            let old = old.filter(|old| *old != state_of(&sandbox))?;
            Some(SandboxEvent::StateChanged { old, sandbox })
        }
        (Some(view), None) => {
            Some(SandboxEvent::StateChanged { old: old?, sandbox: Arc::new(final_view(&view)) })
        }
        (None, None) => None,
    }
}

/// Unlisted snapshots are not published.
fn diff_snapshots(
    state: &ClusterState,
    published: Option<PublishedSnapshots>,
) -> (PublishedSnapshots, Vec<Event>) {
    let listed = |(name, snapshot): (&String, &SnapshotRecord)| {
        (snapshot.listing == Listing::Listed)
            .then(|| (snapshot.id, Arc::new((name.clone(), snapshot.clone()))))
    };
    let (all, seen) =
        (|| state.all_snapshots().filter_map(listed).collect(), state.snapshot_changes.cursor());
    let Some(PublishedSnapshots { mut by_id, seen: before }) = published else {
        return (PublishedSnapshots { by_id: all(), seen }, Vec::new());
    };
    let (old, new): (NamedSnapshots, NamedSnapshots) = match state.snapshot_changes.since(&before) {
        Some(keys) => {
            let keys: BTreeSet<_> = keys.collect();
            let old = keys.iter().filter_map(|key| by_id.remove_entry(&key.id)).collect();
            (old, keys.iter().filter_map(|key| listed((&key.name, state.snapshot_by_key(key)?))).collect())
        }
        None => (std::mem::take(&mut by_id), all()),
    };
    let new_events = snapshot_events(&old, &new).into_iter().map(Event::Snapshot).collect();
    by_id.extend(new);
    (PublishedSnapshots { by_id, seen }, new_events)
}

fn snapshot_events(before: &NamedSnapshots, current: &NamedSnapshots) -> Vec<SnapshotEvent> {
    let mut new_events = Vec::new();
    for (id, snapshot) in current {
        match before.get(id).map(|published| snapshot_state(&published.1.state)) {
            None => new_events.push(SnapshotEvent::Created(snapshot.clone())),
            Some(old) if old != snapshot_state(&snapshot.1.state) => {
                new_events.push(SnapshotEvent::StateChanged { old, snapshot: snapshot.clone() });
            }
            Some(_) => {}
        }
    }
    let removed = before.iter().filter(|(id, _)| !current.contains_key(id));
    new_events.extend(removed.map(|(_, snapshot)| SnapshotEvent::Removed(snapshot.clone())));
    new_events
}

#[cfg(test)]
mod tests {
    use atoll_api::sandbox::Resources;
    use atoll_api_rest::SnapshotState;
    use atoll_consensus::state::cluster::SnapshotState as State;

    use super::*;

    #[test]
    fn snapshot_creation_state_change_and_removal_emit_events() {
        let resources = Resources { cpu: 1, memory_gib: 1, disk_gib: 1 };
        let snapshot = |state: State| {
            let base = SnapshotRecord::preloaded(SnapshotId(uuid::Uuid::nil()), "a".into(), resources, 1);
            Arc::new(("s".to_owned(), SnapshotRecord { state, ..base }))
        };
        let none = NamedSnapshots::new();
        let pulling = NamedSnapshots::from([(SnapshotId(uuid::Uuid::nil()), snapshot(State::Pulling))]);
        let active = NamedSnapshots::from([(SnapshotId(uuid::Uuid::nil()), snapshot(State::Active))]);

        let diff = |before, current| snapshot_events(before, current);
        assert!(matches!(diff(&none, &pulling)[..], [SnapshotEvent::Created(_)]));
        assert!(matches!(
            diff(&pulling, &active)[..],
            [SnapshotEvent::StateChanged { old: SnapshotState::Pulling, .. }]
        ));
        assert!(matches!(diff(&active, &none)[..], [SnapshotEvent::Removed(_)]));
        assert!(diff(&active, &active).is_empty());
    }
}
