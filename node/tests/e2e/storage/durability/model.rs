//! Runs random operations on real nodes, and compares the files of sandboxes and volumes with a model of the manual's
//! failure table.
//!
//! The model allows one kind of loss: when the node of a running sandbox or a volume is killed, the writes since it was
//! last saved may disappear, and it must then report a failover. No other operation may end a process, unless
//! that is its purpose, or change a setting.
//!
//! `ATOLL_MODEL_SEED` and `ATOLL_MODEL_OPERATIONS` override the seed and the length of a run.

pub mod coverage;
mod faults;
mod files;
mod history;
mod operation;
mod processes;
mod sandboxes;
mod saves;
mod settings;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use self::files::Files;
use self::operation::{Operation, Save};
use self::processes::Process;
use self::settings::Settings;
use super::cluster::Cluster;
use super::pulled;
use crate::harness::small_disk::SmallDisk;

const VOLUME: &str = "shared";
/// A restore replaces the whole cluster, so only some rounds have one.
const ROUNDS_PER_RESTORE: usize = 8;

#[derive(Clone, Copy, PartialEq)]
pub enum Setup {
    /// Sandboxes start from the built-in snapshot.
    Plain,
    /// Sandboxes run on gVisor. Adds processes, open files, settings and overlapping operations.
    Gvisor,
    /// Like `Gvisor`, but paused and stopped sandboxes are evicted.
    Evicting,
    /// Adds imported images, damaged replicas, a disk that fills up, and restores from a backup.
    Full,
    /// Sandboxes start from a lazily loaded snapshot and keep an automatic history.
    PulledWithHistory,
}

impl Setup {
    fn is_gvisor(self) -> bool {
        matches!(self, Setup::Gvisor | Setup::Evicting)
    }
}

struct Sandbox {
    id: String,
    state: &'static str,
    files: Files,
    process: Process,
    settings: Settings,
    has_volume: bool,
    /// Whether the sandbox restarts elsewhere if its node is lost, instead of waiting for the node.
    has_restore_point: bool,
    /// The name and the contents of each named checkpoint.
    checkpoints: Vec<(String, Contents)>,
    /// The listed entry and the contents of some automatic checkpoints.
    automatic: Vec<(Value, String)>,
}

/// What a copy of a sandbox starts with.
#[derive(Clone)]
struct Contents {
    files: String,
    process: Process,
    settings: Settings,
}

impl Contents {
    fn of_files(files: String) -> Contents {
        Contents { files, process: Process::Ended, settings: Settings::default() }
    }
}

impl Sandbox {
    fn contents(&self) -> Contents {
        Contents {
            files: self.files.contents.clone(),
            process: self.process.clone(),
            settings: self.settings.clone(),
        }
    }
}

#[derive(Clone)]
struct Snapshot {
    name: String,
    contents: Contents,
    is_e2b_template: bool,
}

struct Model {
    setup: Setup,
    cluster: Cluster,
    /// The disk of the initial nodes. It is declared after the cluster, which must stop first.
    disk: Option<SmallDisk>,
    rng: StdRng,
    sandboxes: Vec<Sandbox>,
    volume: Files,
    snapshots: Vec<Snapshot>,
    /// The saves that no kill has followed yet. `None` stands for a write that is not saved.
    pending_kills: Vec<Option<Save>>,
    step: usize,
}

fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

/// Each round has every fault once and every other operation `repeats` times, in random order.
pub fn run(setup: Setup, repeats: usize, operations: usize) {
    let operations = setting("ATOLL_MODEL_OPERATIONS", operations);
    let mut model = Model::start(setup);
    for number in 0.. {
        let mut round = Operation::round(setup, repeats);
        if setup == Setup::Full && number % ROUNDS_PER_RESTORE == 1 {
            round.push(Operation::RestoreCluster);
        }
        round.shuffle(&mut model.rng);
        for operation in round.into_iter().take(operations - model.step) {
            let index = model.rng.random_range(0..model.sandboxes.len());
            model.perform(operation, index);
        }
        if model.step == operations {
            break;
        }
    }
    model.replace_all_nodes_and_verify();
}

/// Kills the owner after each kind of save, or only after the one that `ATOLL_MODEL_SAVE` names.
pub fn kill_after_each_save() {
    let selected = std::env::var("ATOLL_MODEL_SAVE").ok();
    let mut model = Model::start(Setup::Plain);
    model.pending_kills = Save::ALL.map(Some).to_vec();
    model
        .pending_kills
        .retain(|save| selected.as_ref().is_none_or(|name| format!("{save:?}") == format!("Some({name})")));
    assert!(!model.pending_kills.is_empty(), "there is no save {selected:?}");
    while !model.pending_kills.is_empty() {
        let index = model.sandboxes.iter().position(|sandbox| sandbox.has_volume).unwrap();
        model.perform(Operation::SaveAndKill, index);
    }
}

impl Model {
    fn start(setup: Setup) -> Model {
        let seed = setting("ATOLL_MODEL_SEED", 1);
        println!("seed {seed}");
        let disk = (setup == Setup::Full).then(|| SmallDisk::mount(16));
        let cluster = match (setup, &disk) {
            (Setup::PulledWithHistory, _) => Cluster::start_with_separate_layers(3),
            (Setup::Gvisor, _) => Cluster::start_on_gvisor(3),
            (Setup::Evicting, _) => Cluster::start_evicting(3),
            (_, Some(disk)) => Cluster::start_on(disk, 3),
            (_, None) => Cluster::start("eu,eu,eu"),
        };
        let snapshot = (setup == Setup::PulledWithHistory).then(|| {
            pulled::create_snapshot(&cluster);
            pulled::SNAPSHOT
        });
        // Periodic checkpoints would hide an operation that forgets the volume.
        cluster
            .post("/api/volumes", json!({ "name": VOLUME, "labels": { "atoll/checkpoint-interval": "0" } }));
        let mut model = Model {
            setup,
            cluster,
            disk,
            rng: StdRng::seed_from_u64(seed as u64),
            sandboxes: Vec::new(),
            volume: Files::default(),
            snapshots: Vec::new(),
            pending_kills: Vec::new(),
            step: 0,
        };
        for has_volume in [true, false] {
            model.create_empty(snapshot, has_volume);
        }
        model
    }

    fn perform(&mut self, operation: Operation, index: usize) {
        self.step += 1;
        let Sandbox { id, state, has_volume, .. } = &self.sandboxes[index];
        println!(
            "{} {operation:?} {id} ({state}{})",
            self.step,
            if *has_volume { ", with the volume" } else { "" }
        );
        match operation {
            Operation::Write => self.write(index),
            Operation::Start => self.start_and_verify(index),
            Operation::Connect => self.connect(index),
            Operation::Save(save) => self.save(save, index),
            Operation::Fork => self.fork(index),
            Operation::ForkBatch => self.fork_batch(index),
            Operation::CreateFromSnapshot => self.create_from_any_snapshot(index),
            Operation::Resize => self.resize(index),
            Operation::AutomaticCheckpoint => self.automatic_checkpoint(index),
            Operation::Undo => self.undo(index),
            Operation::Import => self.import(),
            Operation::Overlap => self.overlap(index),
            Operation::Drain => self.drain(),
            Operation::JoinOrLeave if self.cluster.nodes.len() == 3 => self.cluster.join(),
            Operation::JoinOrLeave => self.leave_any_node(),
            Operation::SaveAndKill => self.save_and_kill(index),
            Operation::DamageReplica => self.damage_replica(index),
            Operation::FillDisk => self.fill_disk(index),
            Operation::RestoreCluster => self.restore_cluster(),
        }
    }

    fn replace_all_nodes_and_verify(&mut self) {
        println!("replacing all nodes");
        self.save(Save::Archive, 0);
        self.cluster.join();
        while self.cluster.nodes.len() > 1 {
            self.leave(&self.cluster.nodes[0].name.clone());
        }
        for index in 0..self.sandboxes.len() {
            self.start_and_verify(index);
            if !self.sandboxes[index].automatic.is_empty() {
                self.undo(index);
            }
            if !self.sandboxes[index].checkpoints.is_empty() {
                self.roll_back(index);
            }
        }
        for snapshot in self.snapshots.clone() {
            self.create_from(snapshot);
        }
    }
}
