//! Moves sandboxes and volumes by the production plans of [`atoll_consensus::moves`].

use std::sync::Arc;
use std::sync::atomic::Ordering;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_consensus::moves::{Drain, Handover, MovePlan};
use atoll_consensus::state::region::{RegionCommand, RegionOutcome, SandboxRecord, SavedDisk};
use tokio::time::{sleep, timeout};

use super::{Process, REQUEST_TIMEOUT, TICK_INTERVAL};

impl Process {
    pub(super) async fn drain_loop(self: Arc<Process>) {
        let mut last = None;
        loop {
            sleep(TICK_INTERVAL).await;
            self.machine.wait_while_stopped().await;
            if !self.machine.is_draining.swap(false, Ordering::Relaxed) {
                continue;
            }
            let loads = self.loads();
            let planned = self.region.read(|state| {
                let mut drain = Drain::of(state, self.machine.id);
                last = drain.next_after(last);
                let plan = drain.take(state, last?)?;
                Some((plan.target(state, &loads)?, plan))
            });
            if let Some((to, plan)) = planned
                && self.transfer(&plan, to).await != Some(RegionOutcome::Applied)
            {
                self.resume_unmoved(&plan).await;
            }
        }
    }

    async fn transfer(&self, plan: &MovePlan, to: NodeId) -> Option<RegionOutcome> {
        let mut moves = Vec::new();
        for (sandbox_id, record) in &plan.members {
            let SavedDisk { image, bytes, .. } = self.release(*sandbox_id, record)?;
            self.hold(to, &image).await.then_some(())?;
            let handover = Handover { disk: Some((image, bytes)), memory: None };
            moves.push(handover.into_move(*sandbox_id, record, to, self.machine.now_ms())?);
        }
        let command = self.region.read(|state| plan.commit(state, moves.clone(), self.machine.now_ms()));
        let outcome = timeout(REQUEST_TIMEOUT, self.region.propose(command)).await.ok()?.ok()?;
        if outcome == RegionOutcome::Applied {
            self.machine.observer.count("Move");
            moves.iter().for_each(|moved| {
                self.machine.observer.record_restore_point(moved.sandbox_id, moved.checkpoint.bytes)
            });
        }
        Some(outcome)
    }

    /// Freezes a running instance and returns the image of its disk.
    fn release(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> Option<SavedDisk> {
        let mut runner = self.machine.runner.lock();
        let instance = runner.instances.get_mut(&sandbox_id)?;
        (instance.is_running && instance.generation == record.placement.generation).then_some(())?;
        (instance.is_running, instance.is_released) = (false, true);
        self.machine.observer.record_stopped(sandbox_id, (instance.generation, self.machine.id));
        Some(self.machine.take_image(sandbox_id, record, instance))
    }

    async fn resume_unmoved(&self, plan: &MovePlan) {
        while self.region.propose_barrier(RegionCommand::Barrier).await.is_err() {
            sleep(TICK_INTERVAL).await;
        }
        self.machine.wait_while_stopped().await;
        for (sandbox_id, _) in plan.members.iter().filter(|(id, record)| self.current(*id, record).is_some())
        {
            if let Some(instance) = self.machine.runner.lock().instances.get_mut(sandbox_id) {
                instance.is_released = false;
            }
        }
    }
}
