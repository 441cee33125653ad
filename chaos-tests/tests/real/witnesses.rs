//! Canary sandboxes that detect duplicate instances and lost files. Each continuously writes a timestamp, and
//! an instance's last timestamp must precede the start of the next instance.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use atoll_testkit::host_sandboxes;
use reqwest::Method;
use tokio::task::JoinSet;

use crate::world::{Sandbox, World, eventually};

/// Starts the timestamp loop at most once per instance, using a directory in tmpfs as a lock.
const BEAT: &str = "(mkdir /dev/shm/beats && while :; do date +%s%N > ~/beat.new; mv ~/beat.new ~/beat; sleep 0.02; done) \
                    >/dev/null 2>&1 &";
const LOOK_EVERY: Duration = Duration::from_millis(20);
const ANSWERS_WITHIN: Duration = Duration::from_secs(45);
const SAVED_WITHIN: Duration = Duration::from_secs(30);

pub struct Witnesses {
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
    began: SystemTime,
    /// The last timestamp written, on the sandbox's clock.
    last_beat: Option<SystemTime>,
}

impl Witnesses {
    /// Creates a canary through each of the given nodes.
    pub async fn begin(world: &Arc<World>, through: &[usize]) -> Result<Witnesses> {
        let mut sandboxes = Vec::new();
        for node in through {
            sandboxes.push(world.create_started(*node).await.context("create a canary")?);
        }
        let instances = Arc::<Mutex<Instances>>::default();
        let mut watch = JoinSet::new();
        watch.spawn(keep_watch(Arc::clone(world), sandboxes.clone(), Arc::clone(&instances)));
        let mut witnesses =
            Witnesses { world: Arc::clone(world), sandboxes, saved: String::new(), instances, _watch: watch };
        witnesses.save().await?;
        Ok(witnesses)
    }

    /// Writes a new value to each canary and checkpoints it. The value must survive any later failover.
    pub async fn save(&mut self) -> Result<()> {
        self.saved = format!("{}\n", self.world.fresh());
        let node = self.world.live()[0];
        for sandbox in &self.sandboxes {
            let write = format!("sh -c 'echo {} > ~/file; {BEAT}'", self.saved.trim());
            self.world.exec_soon(node, &sandbox.id, &write).await?;
            let path = format!("/sandbox/{}/backup", sandbox.id);
            let saved = || async {
                let answer = self.world.api(node, Method::POST, &path, None).await.ok()?;
                (answer.status == 200 && answer.body["backupCopies"].as_u64() >= Some(2)).then_some(())
            };
            eventually(SAVED_WITHIN, &format!("{} is saved", sandbox.name), saved).await?;
            // A canary without timestamps could not detect duplicates.
            let beats = || async { self.newest(&sandbox.id)?.last_beat };
            eventually(SAVED_WITHIN, &format!("{} writes a timestamp", sandbox.name), beats).await?;
        }
        Ok(())
    }

    fn newest(&self, sandbox_id: &str) -> Option<Instance> {
        let instances = self.instances.lock().unwrap_or_else(PoisonError::into_inner);
        let newest = instances.iter().rfind(|((id, _), _)| id == sandbox_id);
        newest.map(|(_, instance)| *instance)
    }

    /// Returns the canaries as currently reported by `node`.
    pub async fn sandboxes(&self, node: usize) -> Result<Vec<Sandbox>> {
        let mut found = Vec::new();
        for sandbox in &self.sandboxes {
            let now = || async { self.world.read(node, &sandbox.name).await.ok().flatten() };
            found.push(eventually(SAVED_WITHIN, &format!("{} is found", sandbox.name), now).await?);
        }
        Ok(found)
    }

    /// Checks through `node` that each canary has the last saved value and never had two live instances.
    pub async fn agree(&self, node: usize) -> Result<()> {
        for sandbox in &self.sandboxes {
            // A request may fail just before the sandbox moves.
            let answers = || async { self.world.exec(node, &sandbox.id, "sh -c 'cat ~/file'").await.ok() };
            let file = eventually(ANSWERS_WITHIN, &format!("{} responds", sandbox.name), answers).await?;
            ensure!(
                file == self.saved,
                "the file in {} contains {file:?}, expected {:?}",
                sandbox.name,
                self.saved
            );
        }
        let instances = self.instances.lock().unwrap_or_else(PoisonError::into_inner);
        for (old, new) in instances.iter().zip(instances.iter().skip(1)) {
            let ((id, _), (same_id, _)) = (old.0, new.0);
            ensure!(
                id != same_id || old.1.last_beat.is_none_or(|beat| beat < new.1.began),
                "two live instances: {old:?} and {new:?}"
            );
        }
        Ok(())
    }
}

async fn keep_watch(world: Arc<World>, sandboxes: Vec<Sandbox>, instances: Arc<Mutex<Instances>>) {
    loop {
        for node in world.nodes() {
            for (id, generation, dir) in host_sandboxes::instances(&world.cluster, node).unwrap_or_default() {
                if !sandboxes.iter().any(|sandbox| sandbox.id == id) {
                    continue;
                }
                let Ok(began) = host_sandboxes::began(&dir) else { continue };
                let mut instances = instances.lock().unwrap_or_else(PoisonError::into_inner);
                let instance =
                    instances.entry((id, generation)).or_insert(Instance { began, last_beat: None });
                instance.last_beat = host_sandboxes::last_beat(&dir).ok().or(instance.last_beat);
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
