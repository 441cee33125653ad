//! A global observer of all sandbox instances, which records invariant violations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_api::ids::{Generation, ImageRef, NodeId, SandboxId};
use atoll_consensus::state::region::SandboxRecord;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Identifies one instance of a sandbox.
pub type InstanceId = (Generation, NodeId);

#[derive(Clone)]
pub struct Observer {
    started_at: Instant,
    observations: Arc<Mutex<Observations>>,
}

#[derive(Default)]
struct Observations {
    live: BTreeMap<SandboxId, BTreeSet<InstanceId>>,
    /// The highest work counter in an acknowledged checkpoint of each sandbox.
    saved: BTreeMap<SandboxId, u64>,
    /// The highest work counter that a reply has acknowledged, for each sandbox.
    acknowledged: BTreeMap<SandboxId, u64>,
    /// The nodes that store each image.
    replicas: BTreeMap<ImageRef, BTreeSet<NodeId>>,
    /// How often each kind of operation has succeeded.
    successes: BTreeMap<String, u64>,
    violations: Vec<String>,
}

impl Observer {
    pub fn new() -> Observer {
        Observer { started_at: Instant::now(), observations: Arc::default() }
    }

    pub fn record_running(&self, sandbox_id: SandboxId, instance: InstanceId) {
        let mut observations = self.observations.lock();
        let live = observations.live.entry(sandbox_id).or_default();
        live.insert(instance);
        if live.len() > 1 {
            let message = format!("two live instances of {sandbox_id}: {live:?}");
            observations.violations.push(self.timestamped(&message));
        }
    }

    pub fn record_stopped(&self, sandbox_id: SandboxId, instance: InstanceId) {
        if let Some(live) = self.observations.lock().live.get_mut(&sandbox_id) {
            live.remove(&instance);
        }
    }

    pub fn record_restore_point(&self, sandbox_id: SandboxId, work: u64) {
        let mut observations = self.observations.lock();
        let newest = observations.saved.entry(sandbox_id).or_default();
        *newest = work.max(*newest);
    }

    /// Checks the durability rule when an operation reports success: the restore point has the user's write, and two
    /// nodes store it.
    pub fn record_saved(&self, operation: &str, sandbox_id: SandboxId, work: u64, record: &SandboxRecord) {
        let found = record.restore_point().map(|last| (last.bytes, self.holders(&last.image)));
        if !found.as_ref().is_some_and(|(saved, holders)| *saved >= work && holders.len() >= 2) {
            self.record_violation(&format!(
                "{operation} has saved write {work} of {sandbox_id}, but its restore point and holders are {found:?}"
            ));
        }
        self.record_restore_point(sandbox_id, work);
        self.count(operation);
    }

    pub fn record_acknowledged(&self, sandbox_id: SandboxId, work: u64) {
        let mut observations = self.observations.lock();
        let newest = observations.acknowledged.entry(sandbox_id).or_default();
        *newest = work.max(*newest);
    }

    pub fn record_replica(&self, image: &ImageRef, node: NodeId) {
        self.observations.lock().replicas.entry(image.to_owned()).or_default().insert(node);
    }

    pub fn holders(&self, image: &ImageRef) -> BTreeSet<NodeId> {
        self.observations.lock().replicas.get(image).cloned().unwrap_or_default()
    }

    pub fn count(&self, operation: &str) {
        *self.observations.lock().successes.entry(operation.to_owned()).or_default() += 1;
    }

    pub fn successes(&self) -> BTreeMap<String, u64> {
        self.observations.lock().successes.clone()
    }

    /// Checks that a new instance starts with all checkpointed and acknowledged work.
    pub fn record_created(&self, sandbox_id: SandboxId, instance: InstanceId, work: u64) {
        let mut observations = self.observations.lock();
        let promises = [("checkpointed", &observations.saved), ("acknowledged", &observations.acknowledged)]
            .map(|(promise, counters)| (promise, counters.get(&sandbox_id).copied().unwrap_or_default()));
        for (promise, promised) in promises.into_iter().filter(|(_, promised)| work < *promised) {
            let message = format!(
                "{sandbox_id} started {instance:?} at work counter {work}, but {promised} was {promise}"
            );
            observations.violations.push(self.timestamped(&message));
        }
    }

    pub fn record_violation(&self, message: &str) {
        let message = self.timestamped(message);
        self.observations.lock().violations.push(message);
    }

    pub fn live(&self, sandbox_id: SandboxId) -> Vec<InstanceId> {
        self.observations.lock().live.get(&sandbox_id).into_iter().flatten().copied().collect()
    }

    pub fn violations(&self) -> Vec<String> {
        self.observations.lock().violations.clone()
    }

    fn timestamped(&self, message: &str) -> String {
        format!("at {:.2} s: {message}", self.started_at.elapsed().as_secs_f64())
    }
}
