//! Canary sandboxes that detect duplicate instances and lost files. Each continuously writes a timestamp, and
//! an instance's last timestamp must precede the start of the next instance.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use atoll_testkit::host_sandboxes;
use atoll_wait::poll_until;
use parking_lot::Mutex;
use reqwest::Method;
use tokio::task::JoinSet;

use crate::world::{Sandbox, World};

/// Starts the timestamp loop at most once per instance, using a directory in tmpfs as a lock.
const HEARTBEAT_SCRIPT: &str = "(mkdir /dev/shm/beats && while :; do date +%s%N > ~/beat.new; mv ~/beat.new ~/beat; sleep 0.02; done) \
                    >/dev/null 2>&1 &";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(45);
const RESTORE_POINT_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Canaries {
    world: Arc<World>,
    sandboxes: Vec<Sandbox>,
    /// Contents of each canary's file at the last checkpoint.
    saved: String,
    instances: Arc<Mutex<Instances>>,
    _watch: JoinSet<()>,
}

/// Instances by sandbox ID and generation.
type Instances = BTreeMap<(String, u64), Instance>;

#[derive(Debug, Clone, Copy)]
struct Instance {
    started_at: SystemTime,
    /// The last timestamp written, on the sandbox's clock.
    last_heartbeat: Option<SystemTime>,
}

impl Canaries {
    /// Creates a canary through each of the given nodes.
    pub async fn start(world: &Arc<World>, via: &[usize]) -> Result<Canaries> {
        let mut sandboxes = Vec::new();
        for node in via {
            sandboxes.push(world.create_started(*node).await.context("create a canary")?);
        }
        let instances = Arc::<Mutex<Instances>>::default();
        let mut watch = JoinSet::new();
        watch.spawn(watch_instances(Arc::clone(world), sandboxes.clone(), Arc::clone(&instances)));
        let mut canaries =
            Canaries { world: Arc::clone(world), sandboxes, saved: String::new(), instances, _watch: watch };
        canaries.save().await?;
        Ok(canaries)
    }

    /// Writes a new value to each canary and checkpoints it. The value must survive any later failover.
    pub async fn save(&mut self) -> Result<()> {
        self.saved = format!("{}\n", self.world.unique_number());
        let node = self.world.live()[0];
        for sandbox in &self.sandboxes {
            let write = format!("sh -c 'echo {} > ~/file; {HEARTBEAT_SCRIPT}'", self.saved.trim());
            self.world.exec_with_retry(node, &sandbox.id, &write).await?;
            let path = format!("/sandbox/{}/backup", sandbox.id);
            let saved = || async {
                let response = self.world.api(node, Method::POST, &path, None).await.ok()?;
                (response.status == 200 && response.body["backupCopies"].as_u64() >= Some(2)).then_some(())
            };
            poll_until(RESTORE_POINT_TIMEOUT, &format!("{} is saved", sandbox.name), saved).await?;
            // A canary without timestamps could not detect duplicates.
            let has_heartbeat = || async { self.newest(&sandbox.id)?.last_heartbeat };
            poll_until(RESTORE_POINT_TIMEOUT, &format!("{} writes a timestamp", sandbox.name), has_heartbeat)
                .await?;
        }
        Ok(())
    }

    fn newest(&self, sandbox_id: &str) -> Option<Instance> {
        let instances = self.instances.lock();
        let newest = instances.iter().rfind(|((id, _), _)| id == sandbox_id);
        newest.map(|(_, instance)| *instance)
    }

    /// Returns the canaries as currently reported by `node`.
    pub async fn sandboxes(&self, node: usize) -> Result<Vec<Sandbox>> {
        let mut found = Vec::new();
        for sandbox in &self.sandboxes {
            let lookup = || async { self.world.read(node, &sandbox.name).await.ok().flatten() };
            found.push(
                poll_until(RESTORE_POINT_TIMEOUT, &format!("{} is found", sandbox.name), lookup).await?,
            );
        }
        Ok(found)
    }

    /// Checks through `node` that each canary has the last saved value and never had two live instances.
    pub async fn verify(&self, node: usize) -> Result<()> {
        for sandbox in &self.sandboxes {
            // A request may fail just before the sandbox moves.
            let read_file = || async { self.world.exec(node, &sandbox.id, "sh -c 'cat ~/file'").await.ok() };
            let file = poll_until(RESPONSE_TIMEOUT, &format!("{} responds", sandbox.name), read_file).await?;
            ensure!(
                file == self.saved,
                "the file in {} contains {file:?}, expected {:?}",
                sandbox.name,
                self.saved
            );
        }
        let instances = self.instances.lock();
        for (old, new) in instances.iter().zip(instances.iter().skip(1)) {
            let ((id, _), (same_id, _)) = (old.0, new.0);
            ensure!(
                id != same_id || old.1.last_heartbeat.is_none_or(|beat| beat < new.1.started_at),
                "two live instances: {old:?} and {new:?}"
            );
        }
        Ok(())
    }
}

async fn watch_instances(world: Arc<World>, sandboxes: Vec<Sandbox>, instances: Arc<Mutex<Instances>>) {
    loop {
        for node in world.nodes() {
            for (id, generation, dir) in host_sandboxes::instances(&world.cluster, node).unwrap_or_default() {
                if !sandboxes.iter().any(|sandbox| sandbox.id == id) {
                    continue;
                }
                let Ok(started_at) = host_sandboxes::start_time(&dir) else { continue };
                let mut instances = instances.lock();
                let instance = instances
                    .entry((id, generation))
                    .or_insert(Instance { started_at, last_heartbeat: None });
                instance.last_heartbeat =
                    host_sandboxes::last_heartbeat(&dir).ok().or(instance.last_heartbeat);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
