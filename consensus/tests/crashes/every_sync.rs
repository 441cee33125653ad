//! Crashes a node at every sync of its journal, sled database and snapshots. Requires `/dev/fuse` and permission to
//! mount.
//!
//! The third node of a simulated cluster runs on the real storage code, in a file system that records its state at
//! each sync. The node is then started from each of those states, after each kind of crash.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use atoll_consensus::Offline;
use atoll_consensus::disk::journaled::JournaledDisk;
use atoll_consensus::disk::sled::SledDisk;
use atoll_consensus::simulation::Simulation;
use atoll_consensus::state::cluster::ClusterState;
use atoll_faulty_disk::{Crash, CrashPoint, FaultyDisk};
use atoll_mesh::stream::GroupName;
use atoll_wait::eventually;

use crate::{
    N1, N2, N3, TIMEOUT, WRITES_UNTIL_PURGE, put, put_all, put_and_purge, simulation, wait_for_writes,
    writes_in,
};

/// Small enough that the workload fills several segments.
const SEGMENT_BYTES: u64 = 32 * 1024;
const DATA_DIR: &str = "data";

/// What the node had acknowledged before a crash point.
#[derive(Debug, Clone, Copy, Default)]
struct Acknowledged {
    before_point: usize,
    writes: u128,
    term: u64,
}

struct Workload {
    simulation: Simulation,
    files: FaultyDisk,
    disk: Option<Arc<JournaledDisk>>,
    writes: u128,
    acknowledged: Vec<Acknowledged>,
}

impl Workload {
    /// Makes the node join, append, compact, vote, lead, truncate, restart and install a snapshot.
    async fn run(&mut self) {
        self.simulation.bootstrap(N1).await;
        self.start().await;
        self.simulation.join(vec![N2, N3]).await;
        self.simulation.wait_for_voters(3, TIMEOUT).await;

        // Each commit now depends on the node, first as a follower and then as the leader.
        self.simulation.crash(N2).await;
        self.write(10).await;
        self.simulation.crash(N1).await;
        self.simulation.start(N2).await;
        eventually(TIMEOUT, "the node leads", async || self.simulation.node(N3).cluster().is_leader()).await;
        self.write(3).await;
        self.simulation.start(N1).await;
        wait_for_writes(&self.simulation, N1, self.writes).await;

        // The next leader overwrites an entry that only this node has.
        self.simulation.network.partition(&[N3], &[N1, N2]);
        self.simulation.node(N3).cluster().propose(put(u128::MAX)).await.unwrap_err();
        put_all(&self.simulation, N1, self.writes..self.writes + 1).await;
        self.simulation.network.heal();
        self.catch_up(1).await;

        stop(&mut self.simulation, self.disk.take().unwrap()).await;
        put_and_purge(&self.simulation, N1, self.writes..self.writes + WRITES_UNTIL_PURGE).await;
        self.start().await;
        self.catch_up(WRITES_UNTIL_PURGE).await;
        self.write(2).await;
        stop(&mut self.simulation, self.disk.take().unwrap()).await;
        self.simulation.crash(N1).await;
        self.simulation.crash(N2).await;
    }

    async fn start(&mut self) {
        let disk = open(self.files.path());
        self.simulation.start_on(N3, disk.clone()).await;
        self.disk = Some(disk);
    }

    async fn write(&mut self, count: usize) {
        for _ in 0..count {
            self.simulation.commit(N3, put(self.writes)).await;
            self.catch_up(1).await;
        }
    }

    async fn catch_up(&mut self, new_writes: u128) {
        self.writes += new_writes;
        wait_for_writes(&self.simulation, N3, self.writes).await;
        let term = self.simulation.node(N3).cluster().status().term;
        let before_point = self.files.crash_point_count();
        self.acknowledged.push(Acknowledged { before_point, writes: self.writes, term });
    }

    async fn check(&self, number: usize, point: &CrashPoint, crash: Crash) {
        let acknowledged = self.acknowledged.iter().rfind(|it| it.before_point <= number);
        let acknowledged = acknowledged.copied().unwrap_or_default();
        // The test harness shows this only after a failure.
        println!("{crash:?} at sync {number}, after {acknowledged:?}");
        let (first_dir, second_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut simulation = simulation(number as u64);

        // The node starts without peers, and then loses power. Its recovery must not depend on unsynced data.
        let files = point.mount(crash, first_dir.path()).unwrap();
        let disk = open(files.path());
        simulation.start_on(N3, disk.clone()).await;
        stop(&mut simulation, disk).await;
        let files = files.after_power_loss(second_dir.path()).unwrap();

        let disk = open(files.path());
        let stored = Offline::with_disk(disk.clone()).load::<ClusterState>(&GroupName::Cluster).unwrap();
        let writes = stored.map_or(0, |stored| writes_in(&stored.state));
        assert!(writes >= acknowledged.writes, "only {writes} writes are left");
        let cluster = simulation.start_on(N3, disk.clone()).await.cluster();
        eventually(Duration::from_millis(50), "the vote is restored", async || {
            cluster.status().term >= acknowledged.term
        })
        .await;
        drop(cluster);

        for peer in [N1, N2] {
            simulation.replace_disk(peer, self.simulation.disk(peer).duplicate());
            simulation.start(peer).await;
        }
        wait_for_writes(&simulation, N3, self.writes).await;
        let organizations = simulation.node(N3).cluster().read(|state| state.organizations.len());
        assert_eq!(organizations as u128, self.writes, "the overwritten entry was applied");
        simulation.crash(N1).await;
        simulation.crash(N2).await;
        stop(&mut simulation, disk).await;
    }
}

fn open(mount_point: &Path) -> Arc<JournaledDisk> {
    Arc::new(JournaledDisk::open_with_segment_size(SEGMENT_BYTES, &mount_point.join(DATA_DIR)).unwrap())
}

/// Stops the third node and closes its disk.
async fn stop(simulation: &mut Simulation, disk: Arc<JournaledDisk>) {
    simulation.crash(N3).await;
    eventually(TIMEOUT, "the node has released its disk", async || Arc::strong_count(&disk) == 1).await;
}

/// `prepare` receives the empty data directory.
async fn crash_at_every_sync(crash: Crash, prepare: impl FnOnce(&Path)) {
    let mount_point = tempfile::tempdir().unwrap();
    let files = FaultyDisk::mount(mount_point.path()).expect("this test needs FUSE");
    prepare(&files.path().join(DATA_DIR));
    files.record_crash_points();
    let mut workload =
        Workload { simulation: simulation(1), files, disk: None, writes: 0, acknowledged: Vec::new() };
    workload.run().await;

    let points = workload.files.take_crash_points();
    assert!(points.len() > 50, "the workload made only {} syncs", points.len());
    for (number, point) in points.iter().enumerate() {
        workload.check(number, point, crash).await;
    }
}

mod faults {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "deploy/test.sh faults"]
    async fn node_survives_being_killed() {
        crash_at_every_sync(Crash::Kill, |_| {}).await;
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "deploy/test.sh faults"]
    async fn node_survives_a_power_loss() {
        crash_at_every_sync(Crash::PowerLoss, |_| {}).await;
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "deploy/test.sh faults"]
    async fn node_survives_a_torn_write() {
        crash_at_every_sync(Crash::TornWrite, |_| {}).await;
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "deploy/test.sh faults"]
    async fn node_survives_a_power_loss_before_and_during_the_upgrade_to_a_journal() {
        crash_at_every_sync(Crash::PowerLoss, |dir| drop(SledDisk::open(dir).unwrap())).await;
    }
}
