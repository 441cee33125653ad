//! Tests that a program that reaches the memory or process limit on gVisor fails alone, and that its sandbox survives.

use atoll_api::sandbox::{Desired, Resources};
use atoll_reconciler::RunnerHandle;
use atoll_runtime::Runtime;

use crate::TestCase;
use crate::host::{Host, run};
use crate::suspending::{on_gvisor, pause};
use crate::world::{Harness, incarnation};

pub const TESTS: &[TestCase] = &[
    ("gvisor_survives_the_process_limit", |host| assert_survives(host, &FORKS)),
    ("gvisor_survives_the_thread_limit", |host| assert_survives(host, &THREADS)),
    ("gvisor_survives_a_fast_allocation", |host| assert_survives(host, &ALLOCATION)),
    ("gvisor_survives_parallel_allocations", |host| assert_survives(host, &PARALLEL_ALLOCATIONS)),
    ("gvisor_survives_full_shared_memory", |host| assert_survives(host, &SHARED_MEMORY)),
    ("gvisor_survives_a_full_tmp", |host| assert_survives(host, &TMP)),
    ("gvisor_limits_hold_after_resize_runner_restart_and_restore", limits_persist),
];

const ROUNDS: usize = 20;
/// Starts a process that must outlive every stressor.
const START_BYSTANDER: &str = "sleep 9999 > /dev/null 2>&1 & echo $! > /root/bystander";
const CHECK_BYSTANDER: &str = "grep State /proc/$(cat /root/bystander)/status";

struct Stressor {
    /// Leaves no processes or files behind.
    script: &'static str,
    /// Output that shows that the script reached its limit.
    expected: &'static str,
}

/// The subshell exits when a fork fails. The script waits for the orphans to be reaped with builtins only.
const FORKS: Stressor = Stressor {
    script: "(while :; do sleep 9999 > /dev/null 2>&1 & echo $!; done > /root/pids) 2>&1
        while read pid; do kill -9 $pid; done < /root/pids
        while read pid; do while [ -e /proc/$pid ]; do :; done; done < /root/pids",
    expected: "can't fork",
};
const THREADS: Stressor = Stressor {
    script: ": > /root/held; probe -hold threads 100000 >> /root/held &
        until [ -s /root/held ]; do :; done; kill -9 $!; wait; cat /root/held",
    expected: "EAGAIN",
};
const ALLOCATION: Stressor = Stressor { script: "probe -hold gibibytes 8", expected: "was OOM-killed" };
const PARALLEL_ALLOCATIONS: Stressor = Stressor {
    script: "for i in 1 2 3 4; do (probe -hold gibibytes 8; echo $?) 2> /dev/null & done | xargs",
    expected: "137 137 137 137",
};
const SHARED_MEMORY: Stressor = Stressor {
    script: "dd if=/dev/zero of=/dev/shm/big bs=1M 2>&1 | grep -o 'No space left'
        { probe -hold gibibytes 8; echo $?; } 2> /dev/null; rm /dev/shm/big",
    expected: "No space left\n137\n",
};
const TMP: Stressor =
    Stressor { script: "dd if=/dev/zero of=/tmp/big bs=1M; rm /tmp/big", expected: "No space left" };

async fn start(harness: &mut Harness) {
    harness.place(1, on_gvisor());
    harness.until_running(1).await;
    run(&harness.runner, 1, START_BYSTANDER).await;
}

async fn run_stressor(runner: &RunnerHandle, stressor: &Stressor, when: &str) {
    let output = run(runner, 1, stressor.script).await.output;
    assert!(output.contains(stressor.expected), "{when}: {:?} is not in {output:?}", stressor.expected);
    let bystander = run(runner, 1, CHECK_BYSTANDER).await.output;
    assert!(bystander.contains("sleeping") || bystander.contains("running"), "{when}: {bystander}");
}

fn assert_survives(host: &Host, stressor: &Stressor) {
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        start(&mut harness).await;

        for round in 1..=ROUNDS {
            run_stressor(&harness.runner, stressor, &format!("round {round}")).await;
        }
    });
}

fn limits_persist(host: &Host) {
    let assert_limits = async |runner: &RunnerHandle, when: &str| {
        run_stressor(runner, &FORKS, when).await;
        run_stressor(runner, &PARALLEL_ALLOCATIONS, when).await;
        // This fits only into the resized sandbox.
        let fits = run(runner, 1, "dd if=/dev/zero of=/dev/null bs=1200M count=1").await;
        assert_eq!(fits.exit_code, 0, "{when}: {}", fits.output);
    };
    let mut larger = on_gvisor();
    larger.resources = Resources { memory_gib: 2, ..larger.resources };
    let first = tokio::runtime::Runtime::new().unwrap();
    first.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        start(&mut harness).await;
        runtime.resize(incarnation(1, 1), &larger.resources).await.unwrap();
        assert_limits(&harness.runner, "after a resize").await;
        harness.runner.shutdown().await;
    });
    drop(first);

    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        harness.place(1, larger);
        harness.until_running(1).await;
        assert_limits(&harness.runner, "after a runner restart").await;

        pause(&mut harness).await;
        assert!(host.init_pids().is_empty(), "the sandbox was only frozen");
        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;
        assert_limits(&harness.runner, "after a restore").await;
    });
}
