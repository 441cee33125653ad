//! A simulated machine, with a runner that enforces the lease and a node process that can crash, freeze or be
//! partitioned.
//!
//! Grants, leases, planning and the region's state use production code. The runner and the surrounding loops
//! are models; the tests with real processes cover their implementations.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::ids::{Generation, NodeId, SandboxId};
use atoll_api::sandbox::{Phase, Placement};
use atoll_consensus::lease::{Grant, Grants, Tenant, renew};
use atoll_consensus::plan::{Cordoned, PlanConfig, plan};
use atoll_consensus::queue::Barred;
use atoll_consensus::simulation::Simulation;
use atoll_consensus::state::region::{
    CaptureOutcome, Checkpoint, Disk, FencePromise, NodeHealth, RegionCommand, RegionNode, RegionOutcome,
    SandboxRecord,
};
use atoll_consensus::{Consensus, RegionGroup};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::{Link, StreamHandler};
use atoll_mesh::stream::{StreamHeader, answer, call, read_message};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::Flaw;
use super::witness::Witness;

pub const FENCE_AFTER: Duration = Duration::from_secs(4);
const NODE_DOWN_AFTER_MS: u64 = 6_000;
/// Interval between heartbeats, lease renewals and plans.
pub const EVERY: Duration = Duration::from_millis(500);
const RUNNER_LOOKS_EVERY: Duration = Duration::from_millis(250);
const OWNER_LOOKS_EVERY: Duration = Duration::from_millis(50);
const SAVES_EVERY: Duration = Duration::from_secs(1);
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

pub struct Machine {
    pub id: NodeId,
    /// Clock drift in parts per million. Positive values run fast.
    skew_ppm: i64,
    booted: Instant,
    flaw: Option<Flaw>,
    witness: Witness,
    runner: Mutex<Runner>,
    /// Whether the node process is frozen, as by SIGSTOP.
    pub is_stopped: AtomicBool,
    /// Time of the last heartbeat from each node, on this machine's clock.
    heard: Mutex<BTreeMap<NodeId, Duration>>,
}

#[derive(Default)]
struct Runner {
    until: Duration,
    is_over: bool,
    instances: BTreeMap<SandboxId, Instance>,
}

struct Instance {
    generation: Generation,
    runs: bool,
    work: u64,
}

impl Machine {
    pub fn boot(id: NodeId, skew_ppm: i64, flaw: Option<Flaw>, witness: Witness) -> Arc<Machine> {
        let machine = Arc::new(Machine {
            id,
            skew_ppm,
            booted: Instant::now(),
            flaw,
            witness,
            runner: Mutex::default(),
            is_stopped: AtomicBool::new(false),
            heard: Mutex::default(),
        });
        let runner = Arc::clone(&machine);
        tokio::spawn(async move {
            loop {
                sleep(RUNNER_LOOKS_EVERY).await;
                if runner.flaw != Some(Flaw::RunnerTrustsItsNode) {
                    runner.freeze_if_over();
                }
            }
        });
        machine
    }

    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn uptime(&self) -> Duration {
        let micros = self.booted.elapsed().as_micros() as i64;
        Duration::from_micros((micros + micros / 1_000_000 * self.skew_ppm) as u64)
    }

    fn now_ms(&self) -> u64 {
        self.uptime().as_millis() as u64
    }

    fn freeze_if_over(&self) {
        let (now, mut runner) = (self.uptime(), self.runner());
        if runner.is_over || now < runner.until {
            return;
        }
        for (sandbox_id, instance) in &mut runner.instances {
            instance.runs = false;
            self.witness.stands_still(*sandbox_id, (instance.generation, self.id));
        }
        runner.is_over = true;
    }

    fn lease(&self, left: Duration) -> bool {
        let had_ended = {
            let mut runner = self.runner();
            runner.until = self.uptime() + left;
            std::mem::take(&mut runner.is_over)
        };
        self.freeze_if_over();
        had_ended
    }

    /// Runs the assigned sandboxes and removes all others.
    fn follow(&self, list: &[(SandboxId, SandboxRecord)]) {
        let (now, mut runner) = (self.uptime(), self.runner());
        if runner.is_over || now >= runner.until {
            return;
        }
        let wanted: BTreeMap<SandboxId, &SandboxRecord> =
            list.iter().map(|(id, record)| (*id, record)).collect();
        runner.instances.retain(|sandbox_id, instance| {
            let stays = wanted
                .get(sandbox_id)
                .is_some_and(|record| record.placement.generation == instance.generation);
            if !stays {
                self.witness.stands_still(*sandbox_id, (instance.generation, self.id));
            }
            stays
        });
        for (sandbox_id, record) in wanted {
            let life = (record.placement.generation, self.id);
            let instance = runner.instances.entry(sandbox_id).or_insert_with(|| {
                let work = match &record.storage.disk {
                    Disk::Checkpoint(checkpoint) => checkpoint.bytes,
                    Disk::Image | Disk::Awaited => 0,
                };
                self.witness.made_with(sandbox_id, life, work);
                Instance { generation: life.0, runs: false, work }
            });
            if !std::mem::replace(&mut instance.runs, true) {
                self.witness.runs(sandbox_id, life);
            }
        }
    }

    /// Increments the work counter of every running sandbox and returns the new values.
    fn work(&self) -> Vec<(SandboxId, Generation, u64)> {
        let mut runner = self.runner();
        let running = runner.instances.iter_mut().filter(|(_, instance)| instance.runs);
        running
            .map(|(sandbox_id, instance)| {
                instance.work += 1;
                (*sandbox_id, instance.generation, instance.work)
            })
            .collect()
    }

    async fn while_stopped(&self) {
        while self.is_stopped.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(10)).await;
        }
    }

    fn runner(&self) -> MutexGuard<'_, Runner> {
        self.runner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn heard(&self) -> MutexGuard<'_, BTreeMap<NodeId, Duration>> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Handles streams from other nodes.
pub struct Door {
    pub machine: Arc<Machine>,
    pub consensus: Consensus,
}

#[async_trait]
impl StreamHandler for Door {
    async fn handle(&self, peer: NodeId, header: StreamHeader, mut stream: ByteStream) {
        if header != StreamHeader::Heartbeat {
            return self.consensus.serve(peer, header, stream).await;
        }
        let machine = &self.machine;
        if read_message::<_, ()>(&mut stream, 64).await.is_err() {
            return;
        }
        machine.while_stopped().await;
        machine.heard().insert(peer, machine.uptime());
        let region = self.consensus.region(&Simulation::region()).expect("every node hosts the region");
        let mut grant = Grant::now(&region);
        if machine.has(Flaw::LeaderForgetsItsQuorum)
            && let Some(grant) = &mut grant
        {
            grant.quorum_silent_ms = 0;
        }
        let _ = answer(&mut stream, &grant).await;
    }
}

/// A node process, from its start until it exits.
pub struct Process {
    machine: Arc<Machine>,
    region: RegionGroup,
    link: Arc<dyn Link>,
    peers: Vec<NodeId>,
    grants: Arc<Grants>,
    is_fenced: AtomicBool,
}

impl Process {
    /// Starts the process. Dropping the returned set terminates it.
    pub fn start(machine: &Arc<Machine>, simulation: &Simulation) -> JoinSet<()> {
        let consensus = simulation.node(machine.id);
        machine.heard().clear();
        let fence_after = if machine.has(Flaw::FencesAfterTheMove) { FENCE_AFTER * 3 } else { FENCE_AFTER };
        let process = Arc::new(Process {
            machine: Arc::clone(machine),
            region: consensus.region(&Simulation::region()).expect("every node hosts the region"),
            link: simulation.network.link(machine.id),
            peers: simulation.nodes().into_iter().filter(|node| *node != machine.id).collect(),
            grants: Arc::new(Grants::new(fence_after)),
            is_fenced: AtomicBool::new(true),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&process).send_heartbeats());
        tasks.spawn(Arc::clone(&process).keep_lease());
        tasks.spawn(Arc::clone(&process).own());
        tasks.spawn(Arc::clone(&process).report());
        tasks.spawn(Arc::clone(&process).save());
        tasks.spawn(process.lead());
        tasks
    }

    async fn send_heartbeats(self: Arc<Process>) {
        let mut sending = JoinSet::new();
        loop {
            self.machine.while_stopped().await;
            while sending.try_join_next().is_some() {}
            for peer in self.peers.clone() {
                let process = Arc::clone(&self);
                sending.spawn(async move {
                    let machine = &process.machine;
                    let sent_at = machine.uptime();
                    let from_answer = machine.has(Flaw::CountsFromTheAnswer);
                    let deadline = EVERY * if from_answer { 40 } else { 4 };
                    let asked: Result<Option<Grant>, _> =
                        call(process.link.as_ref(), peer, StreamHeader::Heartbeat, &(), deadline).await;
                    machine.while_stopped().await;
                    if let Ok(Some(grant)) = asked {
                        process.grants.take(grant, if from_answer { machine.uptime() } else { sent_at });
                    }
                });
            }
            sleep(EVERY).await;
        }
    }

    async fn keep_lease(self: Arc<Process>) {
        let mut may_have_promised = false;
        loop {
            self.machine.while_stopped().await;
            if let Some(grant) = Grant::now(&self.region) {
                self.grants.take(grant, self.machine.uptime());
            }
            let was_fenced = self.is_fenced.load(Ordering::Relaxed);
            let has_promised = self.has_promised();
            may_have_promised |= has_promised;
            if may_have_promised {
                let is_fenced = renew(&*self, was_fenced).await;
                if !has_promised && !is_fenced {
                    self.promise().await;
                }
            } else if let Some(left) = self.grants.left(self.machine.uptime()) {
                self.machine.lease(left);
                may_have_promised = true;
                self.promise().await;
            }
            sleep(EVERY).await;
        }
    }

    fn has_promised(&self) -> bool {
        self.region.read(|state| state.nodes.get(&self.machine.id).is_some_and(|node| node.fences))
    }

    async fn promise(&self) {
        let node_id = self.machine.id;
        let Some(RegionNode { total, sandboxes_max, .. }) =
            self.region.read(|state| state.nodes.get(&node_id).cloned())
        else {
            return;
        };
        let fence = Some(FencePromise { fences: true, away_ms: 0 });
        let now_ms = self.machine.now_ms();
        let offer =
            RegionCommand::OfferNode { node_id, total, sandboxes_max, now_ms, fence, isolation: None };
        let _ = timeout(ANSWER_WITHIN, self.region.propose(offer)).await;
    }

    async fn own(self: Arc<Process>) {
        loop {
            self.machine.while_stopped().await;
            if !self.is_fenced.load(Ordering::Relaxed) {
                self.machine.follow(&self.list());
            }
            sleep(OWNER_LOOKS_EVERY).await;
        }
    }

    fn list(&self) -> Vec<(SandboxId, SandboxRecord)> {
        self.region.read(|state| {
            let own = state.assignments(self.machine.id);
            own.map(|(sandbox_id, record)| (sandbox_id, record.clone())).collect()
        })
    }

    async fn report(self: Arc<Process>) {
        loop {
            self.machine.while_stopped().await;
            for (sandbox_id, record) in self.list() {
                let life = (record.placement.generation, self.machine.id);
                if record.phase != Phase::Running && self.machine.witness.live(sandbox_id).contains(&life) {
                    let report = RegionCommand::ReportPhase {
                        sandbox_id,
                        placement: record.placement,
                        desired_version: record.desired_version,
                        phase: Phase::Running,
                        now_ms: self.machine.now_ms(),
                        reason: None,
                        is_saved: None,
                    };
                    let _ = timeout(ANSWER_WITHIN, self.region.propose(report)).await;
                }
            }
            sleep(EVERY).await;
        }
    }

    /// Takes periodic checkpoints, each with a replica on the next node.
    async fn save(self: Arc<Process>) {
        loop {
            sleep(SAVES_EVERY).await;
            self.machine.while_stopped().await;
            for (sandbox_id, generation, work) in self.machine.work() {
                let me = self.machine.id;
                let next = self.peers.iter().find(|peer| **peer > me).or(self.peers.first());
                let checkpoint = Checkpoint {
                    image: format!("disk-{work}"),
                    bytes: work,
                    taken_at_ms: self.machine.now_ms(),
                    holders: next.copied().into_iter().chain([me]).collect(),
                    mark: work,
                    in_bucket: None,
                };
                let report = RegionCommand::ReportCapture {
                    sandbox_id,
                    placement: Placement { node_id: me, generation },
                    number: 0,
                    outcome: CaptureOutcome::Taken(checkpoint),
                    refused: Default::default(),
                    now_ms: self.machine.now_ms(),
                    memory: None,
                };
                let saved = timeout(ANSWER_WITHIN, self.region.propose(report)).await;
                if matches!(saved, Ok(Ok(RegionOutcome::Applied))) {
                    self.machine.witness.saved(sandbox_id, work);
                }
            }
        }
    }

    /// Runs the planner while this node leads the region.
    async fn lead(self: Arc<Process>) {
        loop {
            sleep(EVERY).await;
            self.machine.while_stopped().await;
            let Some(leader_since) = self.region.leader_since() else { continue };
            let (uptime, now_ms) = (self.machine.uptime(), self.machine.now_ms());
            let led_for = leader_since.elapsed().as_millis() as u64;
            let config = PlanConfig {
                node_down_after_ms: NODE_DOWN_AFTER_MS,
                leader_since_ms: now_ms.saturating_sub(led_for),
            };
            let decisions = self.region.read(|state| {
                let heard = self.machine.heard();
                let silence = |node: &NodeId| match *node == self.machine.id {
                    true => Some(0),
                    false => heard.get(node).map(|at| (uptime - *at).as_millis() as u64),
                };
                let silences = state.nodes.keys().map(|node| (*node, silence(node))).collect();
                plan(state, &silences, &Cordoned::new(), &Barred::default(), now_ms, &config)
            });
            for decision in decisions {
                if self.region.propose(decision).await.is_err() {
                    break;
                }
            }
        }
    }
}

impl Tenant for Process {
    fn left(&self) -> Option<Duration> {
        self.grants.left(self.machine.uptime())
    }

    async fn lease(&self, left: Duration) -> Result<bool, ()> {
        self.machine.while_stopped().await;
        Ok(self.machine.lease(left))
    }

    fn set_fenced(&self, fenced: bool) {
        self.is_fenced.store(fenced, Ordering::Relaxed);
    }

    async fn catch_up(&self) -> bool {
        let has_read = self.machine.has(Flaw::TrustsAStaleReplica)
            || matches!(timeout(ANSWER_WITHIN, self.region.linearize()).await, Ok(Ok(())));
        self.machine.while_stopped().await;
        has_read
    }

    fn is_down(&self) -> bool {
        let health = self.region.read(|state| state.nodes.get(&self.machine.id).map(|node| node.health));
        health.is_none_or(|health| health == NodeHealth::Down)
    }

    fn take_list(&self) -> bool {
        true
    }
}
