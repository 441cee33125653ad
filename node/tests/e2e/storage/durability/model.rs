//! Runs random operations on real nodes and compares the sandboxes' files with a model of the manual's failure table.
//!
//! The model allows one kind of loss: when the node of a running sandbox is killed, the writes since its last
//! acknowledged checkpoint may disappear, and the sandbox must then report a failover.
//!
//! `ATOLL_MODEL_SEED` and `ATOLL_MODEL_OPERATIONS` override the seed and the length of a run.

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use reqwest::Method;
use serde_json::{Value, json};

use super::cluster::{Cluster, TIMEOUT};
use super::pulled;

const MAX_SANDBOXES: usize = 6;
const BATCH_SIZE: usize = 2;
const HISTORY_LENGTH: usize = 10;
const CHECKPOINTS_IN_FLIGHT_MAX: usize = 2;

#[derive(Clone, Copy, PartialEq)]
pub enum Setup {
    /// Sandboxes start from the built-in snapshot.
    Plain,
    /// Sandboxes start from a lazily loaded snapshot and keep an automatic history.
    PulledWithHistory,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Operation {
    Write,
    Stop,
    Start,
    Pause,
    Backup,
    Checkpoint,
    RollBack,
    Fork,
    ForkBatch,
    Snapshot,
    CreateFromSnapshot,
    Archive,
    Resize,
    Drain,
    JoinOrLeave,
    Kill,
    StopAndKill,
    AutomaticCheckpoint,
    Undo,
}
use Operation::*;

const SANDBOX_OPERATIONS: [Operation; 16] = [
    Write,
    Write,
    Write,
    Write,
    Stop,
    Start,
    Pause,
    Backup,
    Checkpoint,
    RollBack,
    Fork,
    ForkBatch,
    Snapshot,
    CreateFromSnapshot,
    Archive,
    Resize,
];
const HISTORY_OPERATIONS: [Operation; 2] = [AutomaticCheckpoint, Undo];
const NODE_OPERATIONS: [Operation; 4] = [Drain, JoinOrLeave, Kill, StopAndKill];

struct Sandbox {
    id: String,
    state: &'static str,
    /// One line for each write.
    contents: String,
    /// The length of `contents` at the last acknowledged checkpoint.
    durable: Option<usize>,
    /// The name and the contents of each named checkpoint.
    checkpoints: Vec<(String, String)>,
    /// The listed entry and the contents of some automatic checkpoints.
    automatic: Vec<(Value, String)>,
}

struct Model {
    setup: Setup,
    cluster: Cluster,
    rng: StdRng,
    sandboxes: Vec<Sandbox>,
    /// The name and the contents of each snapshot.
    snapshots: Vec<(String, String)>,
    step: usize,
}

/// Each round has every node operation once and every sandbox operation `repeats` times, in random order.
pub fn run(setup: Setup, repeats: usize, operations: usize) {
    let setting = |name, default| std::env::var(name).map_or(default, |value| value.parse().unwrap());
    let (seed, operations) = (setting("ATOLL_MODEL_SEED", 1), setting("ATOLL_MODEL_OPERATIONS", operations));
    println!("seed {seed}, {operations} operations");
    let (cluster, snapshot, sandbox_operations) = match setup {
        Setup::Plain => (Cluster::start("eu,eu,eu"), None, SANDBOX_OPERATIONS.to_vec()),
        Setup::PulledWithHistory => {
            let cluster = Cluster::start_with_separate_layers(3);
            pulled::create_snapshot(&cluster);
            (cluster, Some(pulled::SNAPSHOT), [&SANDBOX_OPERATIONS[..], &HISTORY_OPERATIONS].concat())
        }
    };
    let rng = StdRng::seed_from_u64(seed as u64);
    let mut model = Model { setup, cluster, rng, sandboxes: Vec::new(), snapshots: Vec::new(), step: 0 };
    for _ in 0..2 {
        let id = model.create(snapshot);
        model.cluster.exec(&id, "mkdir -p data && touch data/0");
        model.add(id, String::new());
    }
    while model.step < operations {
        let mut round = [&sandbox_operations.repeat(repeats)[..], &NODE_OPERATIONS].concat();
        round.shuffle(&mut model.rng);
        for operation in round.into_iter().take(operations - model.step) {
            let index = model.rng.random_range(0..model.sandboxes.len());
            model.step += 1;
            println!(
                "{} {operation:?} {} ({})",
                model.step, model.sandboxes[index].id, model.sandboxes[index].state
            );
            model.apply(operation, index);
        }
    }
    model.replace_all_nodes_and_verify();
}

impl Model {
    /// Performs an operation, after the operations that establish its precondition.
    fn apply(&mut self, operation: Operation, index: usize) {
        let id = self.sandboxes[index].id.clone();
        let must_run = match operation {
            Write | Pause | Resize | Kill | StopAndKill | AutomaticCheckpoint | Undo => true,
            Start | Drain | JoinOrLeave => false,
            // A sandbox whose node has left must be started on another node first.
            _ => self.sandboxes[index].state != "archived" && self.cluster.owner(&id).is_none(),
        };
        if must_run {
            self.apply(Start, index);
        }
        let state = self.sandboxes[index].state;
        match operation {
            Write => self.write(index),
            Start => {
                self.cluster.act(&id, "start");
                self.cluster.wait_for(&id, "started");
                self.sandboxes[index].state = "started";
                assert_eq!(self.read(&id), self.sandboxes[index].contents, "the files of {id}");
            }
            Stop if matches!(state, "started" | "paused") => self.checkpoint(index, "stop", "stopped"),
            Stop | Backup => self.checkpoint(index, "backup", state),
            Checkpoint => {
                let (sandbox, name) = (&mut self.sandboxes[index], format!("checkpoint-{}", self.step));
                self.cluster.post(&format!("/api/sandbox/{id}/checkpoints"), json!({ "name": name }));
                sandbox.checkpoints.push((name, sandbox.contents.clone()));
            }
            RollBack => self.roll_back(index),
            AutomaticCheckpoint => self.automatic_checkpoint(index),
            Undo => self.undo(index),
            Archive if state == "archived" => self.apply(Start, index),
            Archive => {
                self.apply(Stop, index);
                self.checkpoint(index, "archive", "archived");
            }
            Pause => {
                assert_eq!(self.cluster.act(&id, "pause")["state"], "paused");
                self.sandboxes[index].state = "paused";
            }
            Resize => {
                self.apply(Stop, index);
                let memory = 3 - self.cluster.sandbox(&id)["memory"].as_u64().unwrap();
                self.cluster.post(&format!("/api/sandbox/{id}/resize"), json!({ "memory": memory }));
                self.cluster.wait_for(&id, "stopped");
            }
            Fork => {
                let fork = self.cluster.act(&id, "fork")["id"].as_str().unwrap().to_owned();
                self.add(fork, self.sandboxes[index].contents.clone());
            }
            ForkBatch => self.fork_batch(index),
            CreateFromSnapshot if !self.snapshots.is_empty() => {
                let snapshot = self.snapshots.choose(&mut self.rng).unwrap().clone();
                self.create_from(snapshot);
            }
            Snapshot | CreateFromSnapshot => {
                let name = format!("snapshot-{}", self.step);
                self.cluster.post(&format!("/api/sandbox/{id}/snapshot"), json!({ "name": name }));
                self.snapshots.push((name, self.sandboxes[index].contents.clone()));
            }
            Drain => {
                let node = self.random_node();
                self.cluster.atoll(&["node", "drain", &node]);
                self.cluster.atoll(&["node", "uncordon", &node]);
            }
            JoinOrLeave if self.cluster.nodes.len() == 3 => self.cluster.join(),
            JoinOrLeave => {
                let node = self.random_node();
                self.cluster.leave(&node);
            }
            Kill | StopAndKill => {
                self.apply(Backup, index);
                let owner = self.cluster.owner(&id).unwrap();
                self.write(index);
                if operation == StopAndKill {
                    self.checkpoint(index, "stop", "stopped");
                }
                self.kill(&owner);
            }
        }
    }

    fn write(&mut self, index: usize) {
        let (sandbox, step) = (&mut self.sandboxes[index], self.step);
        // A step can write several times, so the files are named after their position.
        let position = sandbox.contents.len();
        // The padding makes a checkpoint take longer than a kill. The rename makes the write atomic.
        let command = format!(
            "head -c 500000 /dev/urandom > padding && echo {step} > new && mv new data/{position:06}"
        );
        self.cluster.exec(&sandbox.id, &command);
        sandbox.contents += &format!("{step}\n");
    }

    fn fork_batch(&mut self, index: usize) {
        let parent = &self.sandboxes[index];
        let (path, contents) = (format!("/api/sandbox/{}/forks", parent.id), parent.contents.clone());
        let batch = self.cluster.post(&path, json!({ "count": BATCH_SIZE }));
        for position in 0..BATCH_SIZE {
            let fork = batch["results"][position]["sandbox"]["id"].as_str();
            self.add(fork.unwrap_or_else(|| panic!("a fork failed: {batch}")).to_owned(), contents.clone());
        }
    }

    fn roll_back(&mut self, index: usize) {
        if self.sandboxes[index].checkpoints.is_empty() {
            self.apply(Checkpoint, index);
            self.apply(Write, index);
        }
        let (name, contents) = self.sandboxes[index].checkpoints.choose(&mut self.rng).unwrap().clone();
        self.restore(index, &name, contents);
    }

    /// Lists a sandbox's automatic checkpoints, oldest first.
    fn history(&self, index: usize) -> Vec<Value> {
        let listed = self.cluster.get(&format!("/api/sandbox/{}/checkpoints", self.sandboxes[index].id));
        listed.as_array().unwrap().iter().filter(|entry| entry["automatic"] == true).cloned().collect()
    }

    fn automatic_checkpoint(&mut self, index: usize) {
        self.write(index);
        let saved = self.cluster.act(&self.sandboxes[index].id, "backup");
        let saved_at = saved["backupCreatedAt"].as_str().unwrap();
        let entry = self.cluster.world.eventually(TIMEOUT, || {
            let newest = self.history(index).pop().unwrap_or_default();
            let is_current = newest["createdAt"].as_str() >= Some(saved_at);
            (is_current, newest)
        });
        let sandbox = &mut self.sandboxes[index];
        sandbox.durable = Some(sandbox.contents.len());
        sandbox.automatic.push((entry, sandbox.contents.clone()));
    }

    /// Rolls back to an automatic checkpoint. Only a full history may have dropped any, starting with the oldest.
    fn undo(&mut self, index: usize) {
        self.write(index);
        let history = self.history(index);
        assert!(history.len() <= HISTORY_LENGTH, "{history:?}");
        // Checkpoints that are still being recorded may evict the oldest entries.
        let is_evictable = |entry: &Value| {
            let newer =
                history.iter().filter(|other| other["createdAt"].as_str() > entry["createdAt"].as_str());
            newer.count() + CHECKPOINTS_IN_FLIGHT_MAX >= HISTORY_LENGTH
        };
        self.sandboxes[index].automatic.retain(|(entry, _)| !is_evictable(entry));
        for (entry, _) in &self.sandboxes[index].automatic {
            assert!(history.iter().any(|other| other["id"] == entry["id"]), "{entry} is lost: {history:?}");
        }
        if self.sandboxes[index].automatic.is_empty() {
            self.automatic_checkpoint(index);
            self.write(index);
        }
        let (entry, contents) = self.sandboxes[index].automatic.choose(&mut self.rng).unwrap().clone();
        self.restore(index, entry["id"].as_str().unwrap(), contents);
    }

    fn restore(&mut self, index: usize, name: &str, contents: String) {
        let sandbox = &mut self.sandboxes[index];
        self.cluster.act(&sandbox.id, &format!("checkpoints/{name}/restore"));
        (sandbox.durable, sandbox.contents) = (Some(contents.len()), contents);
        self.apply(Start, index);
    }

    fn read(&self, id: &str) -> String {
        if self.setup == Setup::PulledWithHistory {
            pulled::assert_readable(&self.cluster, id, self.step);
        }
        self.cluster.exec(id, "cat data/*")
    }

    fn checkpoint(&mut self, index: usize, action: &str, state: &'static str) {
        let sandbox = &mut self.sandboxes[index];
        assert_eq!(self.cluster.act(&sandbox.id, action)["state"], state);
        (sandbox.state, sandbox.durable) = (state, Some(sandbox.contents.len()));
    }

    fn create(&self, snapshot: Option<&str>) -> String {
        let mut body = json!({ "autoStopInterval": 0 });
        if let Some(name) = snapshot {
            body["snapshot"] = json!(name);
        }
        if self.setup == Setup::PulledWithHistory {
            body["labels"] = json!({ "atoll/checkpoint-history": HISTORY_LENGTH.to_string() });
        }
        self.cluster.create(body)
    }

    fn create_from(&mut self, (name, contents): (String, String)) {
        self.add(self.create(Some(name.as_str())), contents);
    }

    fn add(&mut self, id: String, contents: String) {
        self.cluster.wait_for(&id, "started");
        assert_eq!(self.read(&id), contents, "the files of the new sandbox {id}");
        self.sandboxes.push(Sandbox {
            id,
            state: "started",
            contents,
            durable: None,
            checkpoints: Vec::new(),
            automatic: Vec::new(),
        });
        if self.sandboxes.len() > MAX_SANDBOXES {
            // A sandbox that has forks cannot be deleted.
            let is_deleted = |sandbox: &Sandbox| {
                self.cluster
                    .world
                    .send(self.cluster.request(Method::DELETE, &format!("/api/sandbox/{}", sandbox.id)))
                    .status
                    == 200
            };
            self.sandboxes.remove(self.sandboxes.iter().position(is_deleted).unwrap());
        }
    }

    fn random_node(&mut self) -> String {
        self.cluster.nodes.choose(&mut self.rng).unwrap().name.clone()
    }

    /// Kills a node, and restarts it once all of its sandboxes with an acknowledged checkpoint run elsewhere.
    fn kill(&mut self, name: &str) {
        let node = self.cluster.kill(name);
        let is_on_node = |cluster: &Cluster, id: &str| cluster.owner(id).as_deref() == Some(name);
        for index in 0..self.sandboxes.len() {
            let Sandbox { ref id, state, durable, .. } = self.sandboxes[index];
            if state == "stopped" && is_on_node(&self.cluster, id) {
                self.apply(Start, index);
            } else if state == "started" && durable.is_some() {
                self.cluster
                    .world
                    .eventually(TIMEOUT, || (!is_on_node(&self.cluster, id), self.cluster.sandbox(id)));
            }
        }
        self.cluster.restart(node);
        for index in 0..self.sandboxes.len() {
            self.accept_rollback(index);
        }
    }

    fn accept_rollback(&mut self, index: usize) {
        let Sandbox { id, state, contents, durable, .. } = &self.sandboxes[index];
        if self.cluster.owner(id).is_none() && *state != "started" {
            return;
        }
        let record = self.cluster.wait_for(id, state);
        if *state != "started" {
            return;
        }
        let found = self.read(id);
        if found != *contents {
            assert!(
                contents.starts_with(&found) && Some(found.len()) >= *durable,
                "{id} has {found:?} of {contents:?}"
            );
            assert!(record["lastFailover"]["checkpoint"].is_string(), "a silent rollback: {record}");
            self.sandboxes[index].contents = found;
        }
    }

    fn replace_all_nodes_and_verify(&mut self) {
        println!("replacing all nodes");
        self.apply(Archive, 0);
        self.cluster.join();
        while self.cluster.nodes.len() > 1 {
            self.cluster.leave(&self.cluster.nodes[0].name.clone());
        }
        for index in 0..self.sandboxes.len() {
            self.apply(Start, index);
            if !self.sandboxes[index].automatic.is_empty() {
                self.undo(index);
            }
            if !self.sandboxes[index].checkpoints.is_empty() {
                self.roll_back(index);
            }
        }
        for snapshot in std::mem::take(&mut self.snapshots) {
            self.create_from(snapshot);
        }
    }
}
