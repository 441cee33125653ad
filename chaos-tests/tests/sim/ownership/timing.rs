//! Simulates nodes whose lease and failover timeouts differ, and change during faults.

use super::*;

const LONG_LEASE: Duration = Duration::from_secs(12);
const LEASES_MS: [u64; 4] = [2_000, 4_000, 9_000, 30_000];

fn run(seed: u64, size: u64, scenario: impl AsyncFnOnce(&mut Region)) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
    let violations = runtime.expect("build a current-thread runtime").block_on(async {
        let mut region = Region::start(seed, size, None).await;
        scenario(&mut region).await;
        region.settle().await;
        region.observer.violations()
    });
    assert!(violations.is_empty(), "seed {seed}:\n{}", violations.join("\n"));
}

#[test]
fn a_node_with_a_longer_lease_than_its_leader_fails_over_after_that_lease() {
    run(0, 3, async |region: &mut Region| {
        let leader = region.simulation.region_leader().await;
        let owner = |id: SandboxId| region.observer.live(id).first().map(|(_, node)| *node);
        let sandbox = (0..VOLUME).map(sandbox_id).find(|id| owner(*id) != Some(leader)).unwrap();
        let victim = owner(sandbox).unwrap();
        region.machines[&victim].fence_after_ms.store(LONG_LEASE.as_millis() as u64, Ordering::Relaxed);
        // The sandbox also gets a restore point in this time.
        sleep(LONG_LEASE).await;
        let others: Vec<NodeId> =
            region.simulation.nodes().into_iter().filter(|node| *node != victim).collect();

        region.simulation.network.partition(&[victim], &others);

        sleep(LONG_LEASE - 4 * TICK_INTERVAL).await;
        assert_eq!(owner(sandbox), Some(victim));
        sleep(LONG_LEASE).await;
        assert!(owner(sandbox).is_some_and(|node| node != victim));
        region.simulation.network.heal();
    });
}

#[test]
fn no_duplicate_instances_while_every_node_changes_its_timing() {
    let seeds: u64 = std::env::var("ATOLL_SIM_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    for seed in 0..seeds {
        run(seed, default_size(seed), async |region: &mut Region| {
            let mut changes: JoinSet<()> = JoinSet::new();
            for machine in region.machines.values() {
                let (machine, network) = (Arc::clone(machine), region.simulation.network.clone());
                changes.spawn(async move {
                    loop {
                        let lease_ms = LEASES_MS[network.random_below(LEASES_MS.len() as u64) as usize];
                        machine.fence_after_ms.store(lease_ms, Ordering::Relaxed);
                        sleep(Duration::from_millis(100 + network.random_below(20_000))).await;
                    }
                });
            }
            for fault in
                [Some(Fault::Isolated), Some(Fault::Freeze), Some(Fault::OutboundBlocked), None, None]
            {
                region.inject_fault(fault).await;
            }
        });
    }
}
