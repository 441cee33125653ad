//! Publishes events for snapshots and this region's sandboxes to subscribed SDKs, by diffing the replicas
//! against the last published state.

pub mod remote;
pub(crate) mod socket_io;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::{RegionName, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::cluster::{ClusterState, Listing, SnapshotRecord};
use atoll_consensus::state::region::{RegionState, Seen};
use atoll_ops::SandboxView;
use atoll_ops::builds::build_of;
use atoll_ops::public_state::state_of;
use futures_util::future::{BoxFuture, select_all};
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;

use crate::{Event, SandboxEvent, SnapshotEvent, snapshot_state};

/// The sandboxes as last published.
#[derive(Default)]
struct PublishedSandboxes {
    views: HashMap<SandboxId, Arc<SandboxView>>,
    /// Sandboxes whose image is still being built.
    unbuilt: BTreeSet<SandboxId>,
    seen: Seen,
}

/// The snapshots as last published, by id, with their names.
type PublishedSnapshots = HashMap<uuid::Uuid, Arc<(String, SnapshotRecord)>>;

const LOOK_FOR_LISTENERS_EVERY: Duration = Duration::from_millis(200);
/// How long to keep diffing after the last subscriber leaves. Clients reconnect often, and starting over
/// requires a full scan.
const FOLLOWED_FOR: Duration = Duration::from_secs(60);

pub fn publish_sandboxes(
    home: RegionName,
    region: RegionGroup,
    cluster: ClusterGroup,
    events: broadcast::Sender<Event>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        // The progress of a sandbox's build is in the catalogue.
        let changes = [region.changes(), cluster.changes()];
        publish(changes, events, cancel, |said| compare(&home, &region, &cluster, said)).await;
    })
}

/// The catalogue belongs to the whole cluster, so every node publishes all snapshots to its own listeners.
pub fn publish_snapshots(
    cluster: ClusterGroup,
    events: broadcast::Sender<Event>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        publish([cluster.changes()], events, cancel, |said: Option<PublishedSnapshots>| {
            compare_snapshots(&cluster, said.as_ref())
        })
        .await;
    })
}

async fn publish<S, const N: usize>(
    mut changes: [watch::Receiver<u64>; N],
    events: broadcast::Sender<Event>,
    cancel: CancellationToken,
    compare: impl Fn(Option<S>) -> (S, Vec<Event>),
) {
    let mut said: Option<S> = None;
    let mut heard_at: Option<Instant> = None;
    loop {
        for replica in &mut changes {
            replica.borrow_and_update();
        }
        if events.receiver_count() > 0 {
            heard_at = Some(Instant::now());
        }
        // Skip diffing when idle. The next subscriber receives only later changes.
        if heard_at.is_none_or(|at| at.elapsed() >= FOLLOWED_FOR) {
            (said, heard_at) = (None, None);
        } else {
            let (now, happened) = compare(said.take());
            said = Some(now);
            for event in happened {
                let _ = events.send(event);
            }
        }
        tokio::select! {
            _ = cancel.cancelled() => return,
            (changed, _, _) = select_all(changes.iter_mut().map(|replica| Box::pin(replica.changed()))) => {
                if changed.is_err() { return }
            }
            // Poll for subscribers often, because they receive only changes made after the first diff.
            _ = tokio::time::sleep(if said.is_none() { LOOK_FOR_LISTENERS_EVERY } else { FOLLOWED_FOR }) => {}
        }
    }
}

/// Returns the new baseline and the events since `published`. There are no events if `published` is `None`.
fn compare(
    home: &RegionName,
    region: &RegionGroup,
    cluster: &ClusterGroup,
    said: Option<PublishedSandboxes>,
) -> (PublishedSandboxes, Vec<Event>) {
    cluster.read(|catalogue| {
        region.read(|state| {
            let is_first = said.is_none();
            let PublishedSandboxes { mut views, mut unbuilt, seen } = said.unwrap_or_default();
            // Build progress can change even if the sandbox record does not.
            let ids: BTreeSet<SandboxId> = match state.changed_since(&seen) {
                Some(changed) => changed.chain(unbuilt.iter().copied()).collect(),
                None => {
                    let gone = views.keys().filter(|sandbox_id| !state.sandboxes.contains_key(sandbox_id));
                    gone.chain(state.sandboxes.keys()).copied().collect()
                }
            };
            let mut happened = Vec::new();
            for sandbox_id in ids {
                let now = view_of(home, state, catalogue, sandbox_id);
                match now
                    .as_ref()
                    .is_some_and(|view| view.record.origin.build.is_some() && view.record.is_disk_awaited())
                {
                    true => unbuilt.insert(sandbox_id),
                    false => unbuilt.remove(&sandbox_id),
                };
                let before = match &now {
                    Some(now) => views.insert(sandbox_id, now.clone()),
                    None => views.remove(&sandbox_id),
                };
                let last_seen = |view: &SandboxView| {
                    let timed_out = state.timed_out(view.record.organization_id, view.sandbox_id);
                    timed_out.map(|record| SandboxView { record: record.clone(), ..view.clone() })
                };
                happened.extend(difference(before, now, last_seen));
            }
            let happened = if is_first { Vec::new() } else { happened };
            let said = PublishedSandboxes { views, unbuilt, seen: state.seen() };
            (said, happened.into_iter().map(Event::Sandbox).collect())
        })
    })
}

/// Returns `None` if the sandbox does not exist or is not published. Unclaimed warm pool sandboxes are
/// hidden, so a claim appears as a creation.
fn view_of(
    home: &RegionName,
    state: &RegionState,
    catalogue: &ClusterState,
    sandbox_id: SandboxId,
) -> Option<Arc<SandboxView>> {
    let record = state.sandboxes.get(&sandbox_id);
    let record = record.filter(|record| record.member_of().is_none() && !record.is_volume())?;
    Some(Arc::new(SandboxView {
        sandbox_id,
        region: home.clone(),
        record: record.clone(),
        last_activity_at_ms: record.updated_at_ms,
        build: build_of(catalogue, record),
    }))
}

/// Returns the event for a change. `final_view` supplies the last record of a removed sandbox, if one was
/// kept.
fn difference(
    before: Option<Arc<SandboxView>>,
    now: Option<Arc<SandboxView>>,
    last_seen: impl Fn(&SandboxView) -> Option<SandboxView>,
) -> Option<SandboxEvent> {
    let old = before.as_ref().map(|view| state_of(view));
    match (before, now) {
        (None, Some(sandbox)) => Some(SandboxEvent::Created(sandbox)),
        (Some(_), Some(sandbox)) => {
            let old = old.filter(|old| *old != state_of(&sandbox))?;
            Some(SandboxEvent::StateChanged { old, sandbox })
        }
        (Some(view), None) => {
            let gone = last_seen(&view).unwrap_or_else(|| {
                let mut gone = SandboxView::clone(&view);
                gone.record.desired = Desired::Deleted;
                gone.record.phase = Phase::Stopped;
                gone
            });
            Some(SandboxEvent::StateChanged { old: old?, sandbox: Arc::new(gone) })
        }
        (None, None) => None,
    }
}

/// Unlisted snapshots are not published.
fn compare_snapshots(
    cluster: &ClusterGroup,
    said: Option<&PublishedSnapshots>,
) -> (PublishedSnapshots, Vec<Event>) {
    let now: PublishedSnapshots = cluster.read(|state| {
        let listed = state.all_snapshots().filter(|(_, snapshot)| snapshot.listing == Listing::Listed);
        let known = |name: &str, snapshot: &SnapshotRecord| {
            let said = said.and_then(|said| said.get(&snapshot.id));
            said.filter(|said| said.0 == name && said.1 == *snapshot).cloned()
        };
        let noted = |(name, snapshot): (&String, &SnapshotRecord)| {
            let arc = known(name, snapshot).unwrap_or_else(|| Arc::new((name.clone(), snapshot.clone())));
            (snapshot.id, arc)
        };
        listed.map(noted).collect()
    });
    let happened = said.map_or_else(Vec::new, |said| differences_of_snapshots(said, &now));
    (now, happened.into_iter().map(Event::Snapshot).collect())
}

fn differences_of_snapshots(before: &PublishedSnapshots, now: &PublishedSnapshots) -> Vec<SnapshotEvent> {
    let mut happened = Vec::new();
    for (id, snapshot) in now {
        match before.get(id).map(|said| snapshot_state(&said.1.state)) {
            None => happened.push(SnapshotEvent::Created(snapshot.clone())),
            Some(old) if old != snapshot_state(&snapshot.1.state) => {
                happened.push(SnapshotEvent::StateChanged { old, snapshot: snapshot.clone() });
            }
            Some(_) => {}
        }
    }
    let gone = before.iter().filter(|(id, _)| !now.contains_key(id));
    happened.extend(gone.map(|(_, snapshot)| SnapshotEvent::Removed(snapshot.clone())));
    happened
}

#[cfg(test)]
mod tests {
    use atoll_api::sandbox::Resources;
    use atoll_api_rest::SnapshotState;
    use atoll_consensus::state::cluster::SnapshotState as State;

    use super::*;

    #[test]
    fn a_snapshot_is_spoken_of_when_it_comes_changes_its_state_and_goes() {
        let resources = Resources { cpu: 1, memory_gib: 1, disk_gib: 1 };
        let snapshot = |state: State| {
            let given = SnapshotRecord::given(uuid::Uuid::nil(), "a".into(), resources, 1);
            Arc::new(("s".to_owned(), SnapshotRecord { state, ..given }))
        };
        let none = PublishedSnapshots::new();
        let pulling = PublishedSnapshots::from([(uuid::Uuid::nil(), snapshot(State::Pulling))]);
        let active = PublishedSnapshots::from([(uuid::Uuid::nil(), snapshot(State::Active))]);

        let of = |before, now| differences_of_snapshots(before, now);
        assert!(matches!(of(&none, &pulling)[..], [SnapshotEvent::Created(_)]));
        assert!(matches!(
            of(&pulling, &active)[..],
            [SnapshotEvent::StateChanged { old: SnapshotState::Pulling, .. }]
        ));
        assert!(matches!(of(&active, &none)[..], [SnapshotEvent::Removed(_)]));
        assert!(of(&active, &active).is_empty());
    }
}
