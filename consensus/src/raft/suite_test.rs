//! openraft's own storage tests, on the real disk and on the simulated one.

use std::sync::Arc;

use openraft::CommittedLeaderId;
use openraft::testing::{StoreBuilder, Suite};

use super::log::LogStore;
use super::machine::{Machine, StateMachine};
use super::saved_snapshot;
use super::types::{LogId, StorageError, TypeConfig};
use crate::disk::journaled::JournaledDisk;
use crate::disk::memory::MemoryDisk;
use crate::disk::{Disk, DiskExecutor};
use crate::state::cluster::ClusterState;

const SPACE: &str = "cluster";

struct OnDisk;

impl StoreBuilder<TypeConfig, LogStore, StateMachine<ClusterState>, tempfile::TempDir> for OnDisk {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, StateMachine<ClusterState>), StorageError> {
        let dir = tempfile::tempdir().unwrap();
        let (log, machine) = store(Arc::new(JournaledDisk::open(dir.path()).unwrap()));
        Ok((dir, log, machine))
    }
}

struct InMemory;

impl StoreBuilder<TypeConfig, LogStore, StateMachine<ClusterState>> for InMemory {
    async fn build(&self) -> Result<((), LogStore, StateMachine<ClusterState>), StorageError> {
        let (log, machine) = store(Arc::new(MemoryDisk::default()));
        Ok(((), log, machine))
    }
}

fn store(disk: Arc<dyn Disk>) -> (LogStore, StateMachine<ClusterState>) {
    // The suite purges entries without taking a snapshot.
    let (_, saved) = saved_snapshot::channel(Some(LogId::new(CommittedLeaderId::new(u64::MAX, 0), u64::MAX)));
    let log = LogStore::new(
        Arc::clone(&disk),
        DiskExecutor::Threads,
        SPACE,
        Default::default(),
        saved,
        Default::default(),
    );
    (log, Machine::open(disk, DiskExecutor::Threads, SPACE).unwrap().connect().0)
}

#[test]
fn the_real_disk_passes_openrafts_storage_suite() {
    Suite::test_all(OnDisk).unwrap();
}

#[test]
fn the_simulated_disk_passes_openrafts_storage_suite() {
    Suite::test_all(InMemory).unwrap();
}
