//! openraft's own storage tests, on the real disk and on the simulated one.

use std::sync::Arc;

use openraft::testing::{StoreBuilder, Suite};

use super::log::LogStore;
use super::machine::Machine;
use super::types::{StorageError, TypeConfig};
use crate::disk::journaled::JournaledDisk;
use crate::disk::memory::MemoryDisk;
use crate::disk::{Disk, DiskExecutor};
use crate::state::cluster::ClusterState;

const SPACE: &str = "cluster";

struct OnDisk;

impl StoreBuilder<TypeConfig, LogStore, Machine<ClusterState>, tempfile::TempDir> for OnDisk {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, Machine<ClusterState>), StorageError> {
        let dir = tempfile::tempdir().unwrap();
        let (log, machine) = store(Arc::new(JournaledDisk::open(dir.path()).unwrap()));
        Ok((dir, log, machine))
    }
}

struct InMemory;

impl StoreBuilder<TypeConfig, LogStore, Machine<ClusterState>> for InMemory {
    async fn build(&self) -> Result<((), LogStore, Machine<ClusterState>), StorageError> {
        let (log, machine) = store(Arc::new(MemoryDisk::default()));
        Ok(((), log, machine))
    }
}

fn store(disk: Arc<dyn Disk>) -> (LogStore, Machine<ClusterState>) {
    let log = LogStore::new(Arc::clone(&disk), DiskExecutor::Threads, SPACE, Default::default());
    (log, Machine::open(disk, DiskExecutor::Threads, SPACE).unwrap())
}

#[test]
fn the_real_disk_passes_openrafts_storage_suite() {
    Suite::test_all(OnDisk).unwrap();
}

#[test]
fn the_simulated_disk_passes_openrafts_storage_suite() {
    Suite::test_all(InMemory).unwrap();
}
