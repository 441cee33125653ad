//! Tests that a replica starts again after a crash at any of its durable writes, and loses nothing that it has
//! acknowledged.

mod every_sync;
mod lost_entries;

use std::ops::Range;
use std::time::Duration;

use atoll_api::ids::{NodeId, OrganizationId, UserId};
use atoll_consensus::Compaction;
use atoll_consensus::disk::Disk;
use atoll_consensus::disk::memory::MemoryDisk;
use atoll_consensus::simulation::Simulation;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterState, OrganizationRecord};
use atoll_wait::eventually;
use uuid::Uuid;

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);
const TIMEOUT: Duration = Duration::from_secs(20);
/// A node that misses this many writes needs a snapshot.
const WRITES_UNTIL_PURGE: u128 = 16;

fn simulation(seed: u64) -> Simulation {
    let mut simulation = Simulation::new(seed);
    simulation.compaction = Compaction { snapshot_every_entries: 10, entries_kept: 4 };
    simulation
}

/// Returns a write whose log entry spans two pages.
fn put(number: u128) -> ClusterCommand {
    let organization = OrganizationRecord {
        name: format!("{number:05000}"),
        created_by: UserId(Uuid::nil()),
        created_at_ms: 0,
        default_region: None,
        suspension: None,
        default_queue_minutes: None,
        settings: Default::default(),
    };
    ClusterCommand::PutOrganization { organization_id: OrganizationId(Uuid::from_u128(number)), organization }
}

async fn put_all(simulation: &Simulation, node: NodeId, numbers: Range<u128>) {
    for number in numbers {
        simulation.commit(node, put(number)).await;
    }
}

/// Commits the writes, and gives the leader time to purge them from its log.
async fn put_and_purge(simulation: &Simulation, node: NodeId, numbers: Range<u128>) {
    put_all(simulation, node, numbers).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
}

/// Returns how many consecutive writes the state contains, starting at number 0.
fn writes_in(state: &ClusterState) -> u128 {
    (0..).take_while(|n| state.organizations.contains_key(&OrganizationId(Uuid::from_u128(*n)))).count()
        as u128
}

async fn wait_for_writes(simulation: &Simulation, node: NodeId, writes: u128) {
    let has_writes = async || simulation.node(node).cluster().read(writes_in) >= writes;
    eventually(TIMEOUT, &format!("{node} has {writes} writes"), has_writes).await;
}

#[tokio::test(start_paused = true)]
async fn follower_saves_a_snapshot_before_it_purges_its_log() {
    let mut original = simulation(1);
    original.form_cluster(3).await;
    original.crash(N3).await;
    put_and_purge(&original, N1, 0..WRITES_UNTIL_PURGE).await;
    original.crash(N1).await;
    original.crash(N2).await;
    let purged = |disk: &MemoryDisk| disk.get("cluster", b"meta/purged").unwrap();
    let snapshot = |disk: &MemoryDisk| disk.snapshot("cluster").unwrap().map(|file| file.read_all().unwrap());

    // The seed determines which of two concurrent writes reaches the disk first.
    for seed in 0..4 {
        for durable_writes in 1.. {
            let mut simulation = simulation(seed);
            simulation.disk_jitter = Duration::from_millis(10);
            for node in [N1, N2, N3] {
                simulation.replace_disk(node, original.disk(node).duplicate());
                simulation.start(node).await;
            }
            let disk = simulation.disk(N3);
            disk.lose_power_after(durable_writes);
            eventually(TIMEOUT, "the power fails", async || !disk.has_power()).await;
            simulation.crash(N3).await;

            let (before, after) = (original.disk(N3), simulation.disk(N3));
            let (is_purged, is_saved) =
                (purged(&before) != purged(&after), snapshot(&before) != snapshot(&after));
            assert!(is_saved || !is_purged, "seed {seed}, write {durable_writes}");
            if is_saved {
                simulation.start(N3).await;
                wait_for_writes(&simulation, N3, WRITES_UNTIL_PURGE).await;
            }
            for node in simulation.running_nodes() {
                simulation.crash(node).await;
            }
            if is_saved {
                break;
            }
        }
    }
}
