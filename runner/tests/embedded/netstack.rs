//! Tests gVisor's own network stack, and the setting that selects the host's instead.

use std::sync::Arc;

use atoll_api::access::Target;
use atoll_api::ids::Generation;
use atoll_api::sandbox::{Desired, Phase};
use atoll_reconciler::ReportKind;
use atoll_runtime::Runtime;
use atoll_runtime::embedded::gvisor::{GvisorConfig, NetworkMode};
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncReadExt;

use crate::TestCase;
use crate::gvisor::installed;
use crate::host::{Host, run};
use crate::suspending::{assert_resumed, count, on_gvisor, page, pause, start_counter};
use crate::world::{Harness, TIMEOUT, eventually, incarnation, sandbox};

pub const TESTS: &[TestCase] = &[
    ("netstack_is_the_default_and_relays_loopback_ports", relays_ports),
    ("netstack_keeps_loopback_connections_across_suspension", keeps_loopback),
    ("netstack_connections_end_when_gvisor_is_killed", ends_connections),
    ("netstack_with_a_nested_listener_is_frozen_instead_of_saved", nested_listener),
    ("memory_saved_with_the_host_stack_is_restored_with_it", |host| {
        keeps_its_stack(host, NetworkMode::Host, NetworkMode::Netstack)
    }),
    ("memory_saved_with_netstack_is_restored_with_it", |host| {
        keeps_its_stack(host, NetworkMode::Netstack, NetworkMode::Host)
    }),
];

/// Returns the stack of the only sandbox, according to whether the host's kernel has the daemon's listener.
fn stack(host: &Host) -> NetworkMode {
    let table = std::fs::read_to_string(format!("/proc/{}/net/tcp", host.init_pid())).unwrap();
    if table.contains(":08E8 00000000:0000 0A") { NetworkMode::Host } else { NetworkMode::Netstack }
}

async fn start(host: &Host) -> Harness {
    let mut harness = host.harness(host.runtime()).await;
    harness.place(1, on_gvisor());
    harness.until_running(1).await;
    harness
}

async fn resume(harness: &mut Harness) {
    harness.set_desired(1, Desired::Running);
    harness.until_running(1).await;
}

fn relays_ports(host: &Host) {
    host.tokio.block_on(async {
        let harness = start(host).await;
        let servers = "httpd -p 127.0.0.1:3000 > /dev/null 2>&1 && httpd -p '[::1]:3001' > /dev/null 2>&1";
        assert_eq!(run(&harness.runner, 1, servers).await.exit_code, 0);

        assert_eq!(stack(host), NetworkMode::Netstack);
        for (port, is_open) in [(3000, true), (3001, true), (3002, false), (0, false)] {
            let dialled = harness.runner.dial(sandbox(1), Generation(1), Target::Port(port)).await;
            assert_eq!(dialled.is_ok(), is_open, "port {port}");
        }
    });
}

fn keeps_loopback(host: &Host) {
    const CONNECT: &str = "(sleep 1000 | nc -l -p 4000 > /tmp/received) > /dev/null 2>&1 &
        until netstat -ltn | grep -q :4000; do sleep 0.05; done
        (while true; do echo line; sleep 0.05; done | nc 127.0.0.1 4000) > /dev/null 2>&1 &
        until [ -s /tmp/received ]; do sleep 0.05; done";
    const RECEIVES: &str = "lines=$(wc -l < /tmp/received)
        until [ $(wc -l < /tmp/received) -gt $((lines + 5)) ]; do sleep 0.05; done; echo received";
    host.tokio.block_on(async {
        let mut harness = start(host).await;
        run(&harness.runner, 1, CONNECT).await;

        pause(&mut harness).await;
        assert!(host.init_pids().is_empty(), "the sandbox was only frozen");
        resume(&mut harness).await;

        assert_eq!(run(&harness.runner, 1, RECEIVES).await.output, "received\n");
        // The resolver knows the address of the new slot, and is reachable only from that address.
        let device = run(&harness.runner, 1, "ip -4 -o address show eth0").await.output;
        let address = device.split_whitespace().nth(3).unwrap().trim_end_matches("/32");
        let found = run(&harness.runner, 1, &format!("nslookup {}", sandbox(1))).await.output;
        assert!(found.split_whitespace().any(|word| word == address), "{address}: {found}");
    });
}

fn ends_connections(host: &Host) {
    host.tokio.block_on(async {
        let harness = start(host).await;
        run(&harness.runner, 1, "httpd -p 3000 > /dev/null 2>&1").await;
        let mut open = harness.runner.dial(sandbox(1), Generation(1), Target::Port(3000)).await.unwrap();

        kill_process(Pid::from_raw(host.init_pid().try_into().unwrap()).unwrap(), Signal::KILL).unwrap();

        // The server itself would respond to an idle connection after a minute.
        let ended = tokio::time::timeout(TIMEOUT / 2, open.read(&mut [0])).await.is_ok();
        assert!(ended, "the connection stayed open");
    });
}

fn nested_listener(host: &Host) {
    const SERVE: &str = "echo nested > /tmp/page
        unshare -rn sh -c 'ip link set lo up && httpd -p 5000 -h /tmp > /dev/null 2>&1 && wget -qO- http://127.0.0.1:5000/page'";
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, on_gvisor());
        harness.until_running(1).await;
        assert_eq!(run(&harness.runner, 1, SERVE).await.output, "nested\n");

        let copied = runtime.memory_images().unwrap().copy_memory(incarnation(1, 1)).await.map(drop);
        assert!(copied.unwrap_err().to_string().contains("network namespace"));
        harness.set_desired(1, Desired::Paused);
        let paused = harness.until(1, |kind| matches!(kind, ReportKind::OnlyFrozen { .. })).await;
        assert!(format!("{paused:?}").contains("network namespace"), "{paused:?}");

        resume(&mut harness).await;
        run(
            &harness.runner,
            1,
            "killall httpd; echo here > /root/index.html; httpd -p 3000 -h /root > /dev/null 2>&1",
        )
        .await;
        let is_closed = async || !run(&harness.runner, 1, "netstat -ltn").await.output.contains(":5000");
        eventually("the listener closes", is_closed).await;
        pause(&mut harness).await;
        assert!(host.init_pids().is_empty(), "the sandbox was only frozen");
        resume(&mut harness).await;
        assert!(page(&harness.runner).await.ends_with("here\n"));
    });
}

/// Changes the setting while a sandbox is suspended.
fn keeps_its_stack(host: &Host, saved: NetworkMode, configured: NetworkMode) {
    let runtime = |network: NetworkMode| {
        let gvisor = Some(GvisorConfig { network: Some(network), ..installed(false) });
        Arc::new(EmbeddedRuntime::open(EmbeddedConfig { gvisor, ..host.config.clone() }).unwrap())
    };
    let first = tokio::runtime::Runtime::new().unwrap();
    let before = first.block_on(async {
        let mut harness = host.harness(runtime(saved)).await;
        start_counter(&mut harness).await;
        assert_eq!(stack(host), saved);
        let before = count(&harness.runner).await;
        pause(&mut harness).await;
        harness.runner.shutdown().await;
        before
    });
    drop(first);

    host.tokio.block_on(async {
        let mut harness = host.harness(runtime(configured)).await;
        harness.place_as(1, 1, on_gvisor(), Desired::Paused, Phase::Paused);
        resume(&mut harness).await;
        assert_resumed(&harness.runner, before).await;
        assert!(page(&harness.runner).await.ends_with("here\n"));
        assert_eq!(stack(host), saved);

        harness.set_desired(1, Desired::Stopped);
        harness.until_stopped(1).await;
        resume(&mut harness).await;
        assert_eq!(stack(host), configured);
    });
}
