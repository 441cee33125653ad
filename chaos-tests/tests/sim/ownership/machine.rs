//! A simulated machine, with a runner that enforces the lease and a node process that can crash, freeze or be
//! partitioned.
//!
//! Grants, leases, the region's state and all plans use production code. The runner and the loops that execute the
//! plans are models; the tests with real processes cover their implementations.

mod captures;
mod gate;
mod moves;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::ids::{Generation, NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_consensus::lease::{Grant, Grants, LeaseHolder, heartbeat_relays, leads_with_quorum, renew};
use atoll_consensus::place::NodeLoadView;
use atoll_consensus::plan::{Cordoned, Loads, PlanConfig, plan};
use atoll_consensus::simulation::Simulation;
use atoll_consensus::state::region::{
    Disk, FencePromise, LeaseTerms, NodeHealth, RegionCommand, RegionNode, SandboxRecord,
};
use atoll_consensus::{Consensus, RegionGroup, Timings};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::{Link, StreamHandler};
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::observer::Observer;
use super::{GATED, InjectedBug};

pub const FENCE_AFTER: Duration = Duration::from_secs(4);
/// How far a node's `node_down_after_ms` exceeds its `self_fence_after_ms`.
const DOWN_MARGIN_MS: u64 = 2_000;
/// Interval between heartbeats, lease renewals and plans.
pub const TICK_INTERVAL: Duration = Duration::from_millis(500);
const RUNNER_POLL_INTERVAL: Duration = Duration::from_millis(250);
const RECONCILE_INTERVAL: Duration = Duration::from_millis(50);
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

pub struct Machine {
    pub id: NodeId,
    /// Clock drift in parts per million. Positive values run fast.
    skew_ppm: i64,
    booted: Instant,
    bug: Option<InjectedBug>,
    observer: Observer,
    runner: Mutex<Runner>,
    /// This node's `self_fence_after_ms`.
    pub fence_after_ms: AtomicU64,
    /// Whether the node process is frozen, as by SIGSTOP.
    pub is_stopped: AtomicBool,
    /// Whether the image store refuses new replicas.
    pub is_full: AtomicBool,
    /// Whether an operator has asked for the next sandbox to be moved away.
    pub is_draining: AtomicBool,
    /// Time of the last heartbeat from each node, on this machine's clock.
    last_heartbeats: Mutex<BTreeMap<NodeId, Duration>>,
}

#[derive(Default)]
struct Runner {
    lease_expires_at: Duration,
    is_expired: bool,
    instances: BTreeMap<SandboxId, Instance>,
}

struct Instance {
    generation: Generation,
    /// The version of the desired state that the instance has reached.
    desired_version: u64,
    is_running: bool,
    /// Whether the instance is frozen for a move.
    is_released: bool,
    /// The number of writes to the disk.
    work: u64,
    schedule: captures::Schedule,
}

impl Machine {
    pub fn boot(id: NodeId, skew_ppm: i64, bug: Option<InjectedBug>, observer: Observer) -> Arc<Machine> {
        let machine = Arc::new(Machine {
            id,
            skew_ppm,
            booted: Instant::now(),
            bug,
            observer,
            runner: Mutex::default(),
            fence_after_ms: AtomicU64::new(FENCE_AFTER.as_millis() as u64),
            is_stopped: AtomicBool::new(false),
            is_full: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            last_heartbeats: Mutex::default(),
        });
        let runner = Arc::clone(&machine);
        tokio::spawn(async move {
            loop {
                sleep(RUNNER_POLL_INTERVAL).await;
                if runner.bug != Some(InjectedBug::RunnerIgnoresExpiry) {
                    runner.freeze_if_expired();
                }
            }
        });
        machine
    }

    fn has_bug(&self, bug: InjectedBug) -> bool {
        self.bug == Some(bug)
    }

    fn uptime(&self) -> Duration {
        let micros = self.booted.elapsed().as_micros() as i64;
        Duration::from_micros((micros + micros / 1_000_000 * self.skew_ppm) as u64)
    }

    fn now_ms(&self) -> u64 {
        self.uptime().as_millis() as u64
    }

    fn freeze_if_expired(&self) {
        let (now, mut runner) = (self.uptime(), self.runner.lock());
        if runner.is_expired || now < runner.lease_expires_at {
            return;
        }
        for (sandbox_id, instance) in &mut runner.instances {
            instance.is_running = false;
            self.observer.record_stopped(*sandbox_id, (instance.generation, self.id));
        }
        runner.is_expired = true;
    }

    fn extend_lease(&self, remaining: Duration) -> bool {
        let had_expired = {
            let mut runner = self.runner.lock();
            runner.lease_expires_at = self.uptime() + remaining;
            std::mem::take(&mut runner.is_expired)
        };
        self.freeze_if_expired();
        had_expired
    }

    /// Runs the assigned sandboxes and removes all others.
    fn reconcile(&self, assignments: &[(SandboxId, SandboxRecord)]) {
        let (now, mut runner) = (self.uptime(), self.runner.lock());
        if runner.is_expired || now >= runner.lease_expires_at {
            return;
        }
        let desired: BTreeMap<SandboxId, &SandboxRecord> =
            assignments.iter().map(|(id, record)| (*id, record)).collect();
        runner.instances.retain(|sandbox_id, instance| {
            let stays = desired
                .get(sandbox_id)
                .is_some_and(|record| record.placement.generation == instance.generation);
            if !stays {
                self.observer.record_stopped(*sandbox_id, (instance.generation, self.id));
            }
            stays
        });
        for (sandbox_id, record) in desired {
            let instance_id = (record.placement.generation, self.id);
            let instance = runner.instances.entry(sandbox_id).or_insert_with(|| {
                let work = match &record.storage.disk {
                    Disk::Saved(checkpoint) => checkpoint.bytes,
                    Disk::Image | Disk::Awaited => 0,
                };
                self.observer.record_created(sandbox_id, instance_id, work);
                Instance {
                    generation: instance_id.0,
                    desired_version: 0,
                    is_running: false,
                    is_released: false,
                    work,
                    schedule: Default::default(),
                }
            });
            instance.desired_version = record.desired_version;
            let should_run = record.desired == Desired::Running && !instance.is_released;
            match (std::mem::replace(&mut instance.is_running, should_run), should_run) {
                (false, true) => self.observer.record_running(sandbox_id, instance_id),
                (true, false) => self.observer.record_stopped(sandbox_id, instance_id),
                _ => {}
            }
        }
    }

    /// Writes to the disk of a running sandbox or volume. Returns the instance's generation and its number of writes.
    pub fn write(&self, sandbox_id: SandboxId) -> Option<(Generation, u64)> {
        let mut runner = self.runner.lock();
        let instance = runner.instances.get_mut(&sandbox_id).filter(|instance| instance.is_running)?;
        instance.work += 1;
        Some((instance.generation, instance.work))
    }

    /// Returns the time since this machine received a heartbeat from `node`, if it has.
    pub fn heartbeat_age_ms(&self, node: NodeId) -> Option<u64> {
        let received =
            if node == self.id { self.uptime() } else { *self.last_heartbeats.lock().get(&node)? };
        Some(self.uptime().saturating_sub(received).as_millis() as u64)
    }

    async fn wait_while_stopped(&self) {
        while self.is_stopped.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Handles streams from other nodes.
pub struct PeerHandler {
    pub machine: Arc<Machine>,
    pub consensus: Consensus,
}

#[async_trait]
impl StreamHandler for PeerHandler {
    async fn handle(&self, peer: NodeId, header: StreamHeader, mut stream: ByteStream) {
        let machine = &self.machine;
        match header {
            StreamHeader::Heartbeat => {}
            StreamHeader::Hold => return machine.serve_hold(stream).await,
            StreamHeader::RestorePoint => return machine.serve_restore_point_request(stream).await,
            _ => return self.consensus.serve(peer, header, stream).await,
        }
        if read_message::<_, ()>(&mut stream, 64).await.is_err() {
            return;
        }
        machine.wait_while_stopped().await;
        machine.last_heartbeats.lock().insert(peer, machine.uptime());
        let region = self.consensus.region(&Simulation::region()).expect("every node hosts the region");
        let mut grant = Grant::issue(&region);
        if machine.has_bug(InjectedBug::GrantsWithoutQuorum)
            && let Some(grant) = &mut grant
        {
            grant.quorum_silent_ms = 0;
        }
        let _ = respond(&mut stream, &grant).await;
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
    was_granted: AtomicBool,
    /// The sandboxes whose requested capture is being completed.
    completing: Mutex<BTreeSet<SandboxId>>,
}

impl Process {
    /// Starts the process. Dropping the returned set terminates it.
    pub fn start(machine: &Arc<Machine>, simulation: &Simulation) -> JoinSet<()> {
        let consensus = simulation.node(machine.id);
        machine.last_heartbeats.lock().clear();
        for instance in machine.runner.lock().instances.values_mut() {
            (instance.is_released, instance.schedule) = (false, Default::default());
        }
        let configured = Duration::from_millis(machine.fence_after_ms.load(Ordering::Relaxed));
        let fence_after =
            if machine.has_bug(InjectedBug::LateFencing) { FENCE_AFTER * 3 } else { configured };
        let process = Arc::new(Process {
            machine: Arc::clone(machine),
            region: consensus.region(&Simulation::region()).expect("every node hosts the region"),
            link: simulation.network.link(machine.id),
            peers: simulation.nodes().into_iter().filter(|node| *node != machine.id).collect(),
            grants: Arc::new(Grants::new(fence_after)),
            is_fenced: AtomicBool::new(true),
            was_granted: AtomicBool::new(false),
            completing: Mutex::default(),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&process).send_heartbeats());
        tasks.spawn(Arc::clone(&process).lease_loop());
        tasks.spawn(Arc::clone(&process).reconcile_loop());
        tasks.spawn(Arc::clone(&process).report_loop());
        tasks.spawn(Arc::clone(&process).capture_loop());
        tasks.spawn(Arc::clone(&process).drain_loop());
        for sandbox in GATED {
            tasks.spawn(Arc::clone(&process).reply_loop(crate::clients::sandbox_id(sandbox)));
        }
        tasks.spawn(process.leader_loop());
        tasks
    }

    async fn send_heartbeats(self: Arc<Process>) {
        let mut sending = JoinSet::new();
        loop {
            self.machine.wait_while_stopped().await;
            while sending.try_join_next().is_some() {}
            let relays = heartbeat_relays(&self.region, self.was_granted.swap(false, Ordering::Relaxed));
            let receivers = relays.unwrap_or_else(|| self.peers.clone());
            for peer in receivers.into_iter().filter(|peer| *peer != self.machine.id) {
                let process = Arc::clone(&self);
                sending.spawn(async move {
                    let machine = &process.machine;
                    let sent_at = machine.uptime();
                    let from_response = machine.has_bug(InjectedBug::LeaseStartsAtResponse);
                    let deadline = TICK_INTERVAL * if from_response { 40 } else { 4 };
                    let response: Result<Option<Grant>, _> =
                        call(process.link.as_ref(), peer, StreamHeader::Heartbeat, &(), deadline).await;
                    machine.wait_while_stopped().await;
                    if let Ok(Some(grant)) = response {
                        process.was_granted.fetch_or(grant.has_recent_quorum(), Ordering::Relaxed);
                        process.grants.record(grant, if from_response { machine.uptime() } else { sent_at });
                    }
                });
            }
            sleep(TICK_INTERVAL).await;
        }
    }

    async fn lease_loop(self: Arc<Process>) {
        // A real node reads its registration before it renews a lease.
        while self.region.linearize().await.is_err() {
            sleep(RECONCILE_INTERVAL).await;
        }
        let mut may_have_declared = false;
        loop {
            self.machine.wait_while_stopped().await;
            self.update_terms();
            if let Some(grant) = Grant::issue(&self.region) {
                self.grants.record(grant, self.machine.uptime());
            }
            let was_fenced = self.is_fenced.load(Ordering::Relaxed);
            let has_declared_fencing = self.has_declared_fencing();
            may_have_declared |= has_declared_fencing;
            if may_have_declared {
                let is_fenced = renew(&*self, was_fenced).await;
                if !is_fenced && (!has_declared_fencing || self.grants.undeclared_terms().is_some()) {
                    self.declare_fencing().await;
                }
            } else if let Some(remaining) = self.grants.remaining(self.machine.uptime()) {
                self.machine.extend_lease(remaining);
                self.grants.mark_enforced();
                may_have_declared = true;
                self.declare_fencing().await;
            }
            sleep(TICK_INTERVAL).await;
        }
    }

    fn update_terms(&self) {
        let serial = *self.region.changes().borrow();
        let duration_ms = self.machine.fence_after_ms.load(Ordering::Relaxed);
        let wanted = LeaseTerms { serial, duration_ms, raft_heartbeat_ms: Timings::default().heartbeat_ms };
        let recorded = self.region.read(|state| state.nodes.get(&self.machine.id)?.lease);
        if !self.machine.has_bug(InjectedBug::LateFencing) {
            self.grants.update_terms(wanted, recorded);
        }
    }

    fn has_declared_fencing(&self) -> bool {
        self.region.read(|state| state.nodes.get(&self.machine.id).is_some_and(|node| node.fences))
    }

    async fn declare_fencing(&self) {
        let node_id = self.machine.id;
        let Some(RegionNode { total, sandboxes_max, .. }) =
            self.region.read(|state| state.nodes.get(&node_id).cloned())
        else {
            return;
        };
        let fence = Some(FencePromise { fences: true, away_ms: 0, lease: self.grants.undeclared_terms() });
        let now_ms = self.machine.now_ms();
        let offer = RegionCommand::OfferNode {
            node_id,
            total,
            sandboxes_max,
            now_ms,
            fence,
            isolation: None,
            min_isolation: None,
            vm: None,
            architecture: None,
        };
        let _ = timeout(REQUEST_TIMEOUT, self.region.propose(offer)).await;
    }

    async fn reconcile_loop(self: Arc<Process>) {
        loop {
            self.machine.wait_while_stopped().await;
            if !self.is_fenced.load(Ordering::Relaxed) {
                self.machine.reconcile(&self.assignments());
            }
            sleep(RECONCILE_INTERVAL).await;
        }
    }

    fn assignments(&self) -> Vec<(SandboxId, SandboxRecord)> {
        self.region.read(|state| {
            let own = state.assignments(self.machine.id);
            own.map(|(sandbox_id, record)| (sandbox_id, record.clone())).collect()
        })
    }

    async fn report_loop(self: Arc<Process>) {
        loop {
            self.machine.wait_while_stopped().await;
            for (sandbox_id, record) in self.assignments() {
                let Some(phase) = self.phase_of(sandbox_id, &record).filter(|phase| *phase != record.phase)
                else {
                    continue;
                };
                let is_saved = (phase == Phase::Stopped).then_some(false);
                let report = self.phase_report(sandbox_id, &record, phase, is_saved);
                let _ = timeout(REQUEST_TIMEOUT, self.region.propose(report)).await;
            }
            sleep(TICK_INTERVAL).await;
        }
    }

    /// Returns the phase that the instance has reached, unless it is fenced or in transition.
    fn phase_of(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> Option<Phase> {
        let runner = self.machine.runner.lock();
        let instance = runner.instances.get(&sandbox_id).filter(|instance| {
            (instance.generation, instance.desired_version)
                == (record.placement.generation, record.desired_version)
        })?;
        match record.desired {
            _ if self.is_fenced.load(Ordering::Relaxed) => None,
            Desired::Running => instance.is_running.then_some(Phase::Running),
            Desired::Stopped => Some(Phase::Stopped),
            Desired::Paused => Some(Phase::Paused),
            Desired::Archived | Desired::Deleted => None,
        }
    }

    fn phase_report(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        phase: Phase,
        is_saved: Option<bool>,
    ) -> RegionCommand {
        let SandboxRecord { placement, desired_version, .. } = *record;
        let now_ms = self.machine.now_ms();
        RegionCommand::ReportPhase {
            sandbox_id,
            placement,
            desired_version,
            phase,
            now_ms,
            reason: None,
            is_saved,
        }
    }

    fn loads(&self) -> Loads {
        let load = |node| NodeLoadView {
            heartbeat_age_ms: self.machine.heartbeat_age_ms(node),
            ..NodeLoadView::default()
        };
        self.peers.iter().chain([&self.machine.id]).map(|node| (*node, load(*node))).collect()
    }

    /// Runs the planner while this node leads the region.
    async fn leader_loop(self: Arc<Process>) {
        loop {
            sleep(TICK_INTERVAL).await;
            self.machine.wait_while_stopped().await;
            let leader_since = self.region.leader_since().filter(|_| leads_with_quorum(&self.region));
            let Some(leader_since) = leader_since else { continue };
            let (loads, now_ms) = (self.loads(), self.machine.now_ms());
            let led_for = leader_since.elapsed().as_millis() as u64;
            let config = PlanConfig {
                node_down_after_ms: self.machine.fence_after_ms.load(Ordering::Relaxed) + DOWN_MARGIN_MS,
                leader_since_ms: now_ms.saturating_sub(led_for),
            };
            let decisions = self.region.read(|state| plan(state, &loads, &Cordoned::new(), now_ms, &config));
            for decision in decisions {
                if self.region.propose_promptly(decision).await.is_err() {
                    break;
                }
            }
        }
    }
}

impl LeaseHolder for Process {
    fn remaining(&self) -> Option<Duration> {
        self.grants.remaining(self.machine.uptime())
    }

    async fn extend_lease(&self, remaining: Duration) -> Result<bool, ()> {
        self.machine.wait_while_stopped().await;
        self.grants.mark_enforced();
        Ok(self.machine.extend_lease(remaining))
    }

    fn set_fenced(&self, fenced: bool) {
        self.is_fenced.store(fenced, Ordering::Relaxed);
    }

    async fn catch_up(&self) -> bool {
        let has_read = self.machine.has_bug(InjectedBug::ResumesFromStaleReplica)
            || matches!(timeout(REQUEST_TIMEOUT, self.region.linearize()).await, Ok(Ok(())));
        self.machine.wait_while_stopped().await;
        has_read
    }

    fn is_down(&self) -> bool {
        let health = self.region.read(|state| state.nodes.get(&self.machine.id).map(|node| node.health));
        health.is_none_or(|health| health == NodeHealth::Down)
    }

    fn refresh_assignments(&self) -> bool {
        true
    }
}
