//! Tests the gVisor instances that are booted before their sandboxes are created.

use std::process::Command;
use std::sync::Arc;

use atoll_api::runner::{RunnerEgress, RunnerSpec};
use atoll_api::sandbox::{Desired, Link, Phase, Resources};
use atoll_images::ImageSource;
use atoll_images::store::{Store, StoreConfig};
use atoll_reconciler::{Assignment, CaptureRequest, Captured, ReportKind};
use atoll_runtime::embedded::gvisor::GvisorConfig;
use atoll_runtime::embedded::network::Layout;
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};
use atoll_runtime::{HostMemory, LayerFormat, Runtime};
use atoll_testkit::dev::process_has_exited;
use rustix::process::{Pid, Signal, kill_process};

use crate::TestCase;
use crate::builds::{BASE, add_base};
use crate::gvisor::installed;
use crate::host::{Host, IMAGE, run, try_run};
use crate::suspending::{assert_resumed, count, on_gvisor, pause, start_counter};
use crate::world::{Harness, eventually, sandbox, spec};

pub const TESTS: &[TestCase] = &[
    ("standby_instance_gets_the_identity_and_disk_of_one_sandbox", serves_one_sandbox),
    ("standby_instance_gets_the_links_of_its_sandbox", gets_links),
    ("standby_instance_has_no_egress_until_it_gets_a_sandbox", has_no_egress),
    ("standby_instance_is_not_used_for_another_size_or_kernel", must_match),
    ("standby_instance_can_be_suspended_and_forked", is_suspended_and_forked),
    ("standby_instances_exit_with_their_runner", exit_with_the_runner),
    ("standby_instance_that_has_died_is_skipped", has_died),
    ("standby_instances_yield_their_slots", yield_slots),
    ("standby_instances_yield_their_memory", yield_memory),
    ("standby_instances_are_released_for_a_drain_and_return_with_the_next_create", are_released),
    ("standby_instances_release_a_deleted_image", release_layers),
];

/// The sandbox that causes the first instance to boot.
const FIRST: u8 = 100;

fn config(host: &Host) -> EmbeddedConfig {
    EmbeddedConfig { gvisor: Some(GvisorConfig { standby: 4, ..installed(false) }), ..host.config.clone() }
}

fn open(config: EmbeddedConfig) -> Arc<EmbeddedRuntime> {
    Arc::new(EmbeddedRuntime::open(config).unwrap())
}

/// Returns the host PIDs of the instances' first processes.
fn instances(host: &Host) -> Vec<i64> {
    run_fields(host, "pid")
}

/// Returns one number from the recorded run of each instance.
fn run_fields(host: &Host, name: &str) -> Vec<i64> {
    let field = |dir: std::fs::DirEntry| {
        let record = std::fs::read(dir.path().join("record.json")).ok()?;
        serde_json::from_slice::<serde_json::Value>(&record).ok()?["run"][name].as_i64()
    };
    std::fs::read_dir(host.config.state_dir.join("standby")).unwrap().flatten().filter_map(field).collect()
}

fn has_exited(pid: i64) -> bool {
    process_has_exited(pid.try_into().unwrap())
}

async fn start(harness: &mut Harness, number: u8, spec: RunnerSpec) {
    harness.place(number, spec);
    harness.until_running(number).await;
}

/// Starts [`FIRST`], and returns the PID of the instance that waits for the next sandbox.
async fn boot_instance(host: &Host, harness: &mut Harness, spec: RunnerSpec) -> i64 {
    start(harness, FIRST, spec).await;
    eventually("an instance boots", async || !instances(host).is_empty()).await;
    instances(host)[0]
}

fn serves_one_sandbox(host: &Host) {
    const IDENTITY: &str = "hostname other 2> /dev/null; hostname; cat /etc/hostname; grep -c $(hostname) /etc/hosts
        echo $WHO $FROM_IMAGE; grep -E 'Cap(Prm|Eff|Bnd)' /proc/self/status; ls /root; cat /proc/1/environ 2> /dev/null";
    host.tokio.block_on(async {
        let mut harness = host.harness(open(config(host))).await;
        let named = || RunnerSpec { env: [("WHO".to_owned(), "me".to_owned())].into(), ..on_gvisor() };
        let instance = boot_instance(host, &mut harness, named()).await;
        let expected = run(&harness.runner, FIRST, IDENTITY).await.output;
        assert!(expected.contains("me yes\nCapPrm"), "{expected}");

        for number in 1..=5 {
            start(&mut harness, number, named()).await;
            let output = run(&harness.runner, number, IDENTITY).await.output;
            assert_eq!(output, expected.replace(&sandbox(FIRST).to_string(), &sandbox(number).to_string()));
            run(&harness.runner, number, &format!("echo {number} > /root/mine")).await;
        }

        assert!(host.init_pids().contains(&instance));
        assert!(instances(host).len() <= 4);
        harness.set_desired(1, Desired::Stopped);
        harness.until_stopped(1).await;
        assert!(has_exited(instance));
        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;
        assert_eq!(run(&harness.runner, 1, "cat /root/mine").await.output, "1\n");
        harness.runner.destroy_all().await.unwrap();
    });
    assert_eq!(host.leftovers(), Vec::<String>::new());
}

fn gets_links(host: &Host) {
    let linked = RunnerSpec {
        link: Some(Link { to: sandbox(FIRST), to_name: "app".into(), name: "db".into() }),
        egress: RunnerEgress { block_all: true, ..RunnerEgress::default() },
        ..on_gvisor()
    };
    host.tokio.block_on(async {
        let mut harness = host.harness(open(config(host))).await;
        let instance = boot_instance(host, &mut harness, on_gvisor()).await;

        start(&mut harness, 1, linked).await;

        assert!(host.init_pids().contains(&instance));
        for (from, name, to) in [(1, "app", FIRST), (FIRST, "db", 1)] {
            let address = run(&harness.runner, to, "tail -n 1 /etc/hosts | cut -f 1").await.output;
            let found = run(&harness.runner, from, &format!("nslookup {name}")).await.output;
            assert!(address.starts_with("10.") && found.contains(address.trim()), "{address}: {found}");
        }
    });
}

fn has_no_egress(host: &Host) {
    let layout = Layout::new(host.config.node_id, host.config.network.range).unwrap();
    let is_restricted = |address: &str| {
        let arguments = ["list", "set", "inet", &layout.table(), "restricted1"];
        let listed = Command::new("nft").args(arguments).output().unwrap();
        assert!(listed.status.success(), "{listed:?}");
        String::from_utf8(listed.stdout).unwrap().split([' ', ',', '\n', '\t']).any(|word| word == address)
    };
    host.tokio.block_on(async {
        let mut harness = host.harness(open(config(host))).await;
        let instance = boot_instance(host, &mut harness, on_gvisor()).await;
        let slot = u16::try_from(run_fields(host, "slot")[0]).unwrap();
        let address = layout.address(slot).unwrap().to_string();
        assert!(is_restricted(&address));

        start(&mut harness, 1, on_gvisor()).await;

        assert!(host.init_pids().contains(&instance));
        assert!(!is_restricted(&address));
    });
}

fn must_match(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = host.harness(open(config(host))).await;
        start(&mut harness, 1, spec(IMAGE)).await;
        let instance = boot_instance(host, &mut harness, on_gvisor()).await;
        assert_eq!(instances(host), [instance], "the shared kernel needs no instance");

        start(&mut harness, 2, spec(IMAGE)).await;
        let resources = Resources { memory_gib: 2, ..spec(IMAGE).resources };
        start(&mut harness, 3, RunnerSpec { resources, ..on_gvisor() }).await;
        start(&mut harness, 4, RunnerSpec { allow_sudo: false, ..on_gvisor() }).await;

        assert!(instances(host).contains(&instance));
    });
}

fn is_suspended_and_forked(host: &Host) {
    host.tokio.block_on(async {
        let dir = host.dir.path().join("store");
        let store = Store::open(StoreConfig { dir, ..StoreConfig::default() }).unwrap();
        add_base(&store, host).await;
        let runner_config = host.dir.config(host.daemon.clone());
        let mut harness =
            Harness::start_with(runner_config, open(config(host)), Arc::new(store)).await.unwrap();
        let of_image = |image: &str| RunnerSpec { image: image.into(), ..on_gvisor() };
        let instance = boot_instance(host, &mut harness, of_image(BASE)).await;
        start(&mut harness, 1, of_image(BASE)).await;
        assert!(host.init_pids().contains(&instance));
        run(&harness.runner, 1, "sleep 1000 > /dev/null 2>&1 &").await;

        pause(&mut harness).await;
        assert!(has_exited(instance), "the sandbox was only frozen");
        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;
        let name = "atoll.internal/o/s".to_owned();
        harness.assignments.get_mut(&1).unwrap().capture = Some(CaptureRequest {
            number: 1,
            name,
            with_memory: true,
            last: None,
            restore_point_ms: 0,
            format: LayerFormat::Patches,
        });
        harness.sync();
        let report = harness.until(1, |kind| matches!(kind, ReportKind::Captured { .. })).await;
        let ReportKind::Captured { result: Ok(Captured { disk, memory: Some(Ok(memory)), .. }), .. } = report
        else {
            panic!("{report:?}");
        };
        let fork = Assignment {
            sandbox_id: sandbox(2),
            spec: Arc::new(of_image(&disk.reference)),
            phase: Phase::Pending,
            capture: None,
            memory: Some(memory.reference),
            ..harness.assignments[&1].clone()
        };
        harness.assignments.insert(2, fork);
        harness.sync();
        harness.until_running(2).await;

        for number in [1, 2] {
            let output = run(&harness.runner, number, "hostname; ps | grep -c '[s]leep 1000'").await.output;
            assert_eq!(output, format!("{}\n1\n", sandbox(number)));
        }
    });
}

fn exit_with_the_runner(host: &Host) {
    let first = tokio::runtime::Runtime::new().unwrap();
    let (before, waiting) = first.block_on(async {
        let mut harness = host.harness(open(config(host))).await;
        let instance = boot_instance(host, &mut harness, on_gvisor()).await;
        start_counter(&mut harness).await;
        assert!(host.init_pids().contains(&instance));
        eventually("the next instances boot", async || instances(host).len() == 2).await;
        let before = count(&harness.runner).await;
        harness.runner.shutdown().await;
        (before, instances(host))
    });
    drop(first);

    host.tokio.block_on(async {
        eventually("the instances exit", async || waiting.iter().copied().all(has_exited)).await;
        let mut harness = host.harness(open(config(host))).await;
        assert!(instances(host).is_empty());
        harness.place_as(1, 1, on_gvisor(), Desired::Running, Phase::Running);
        eventually("the sandbox is adopted", async || try_run(&harness.runner, 1, "true").await.is_ok())
            .await;
        assert_resumed(&harness.runner, before).await;
        harness.runner.destroy_all().await.unwrap();
    });
    assert_eq!(host.leftovers(), Vec::<String>::new());
}

fn has_died(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = host.harness(open(config(host))).await;
        let instance = boot_instance(host, &mut harness, on_gvisor()).await;
        kill_process(Pid::from_raw(i32::try_from(instance).unwrap()).unwrap(), Signal::KILL).unwrap();
        eventually("the instance exits", async || has_exited(instance)).await;

        start(&mut harness, 1, on_gvisor()).await;

        assert_eq!(run(&harness.runner, 1, "hostname").await.output, format!("{}\n", sandbox(1)));
        assert!(!instances(host).contains(&instance));
    });
}

fn yield_slots(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = host.harness(open(EmbeddedConfig { slots_max: 8, ..config(host) })).await;
        let instance = boot_instance(host, &mut harness, on_gvisor()).await;

        for number in 1..=7 {
            start(&mut harness, number, spec(IMAGE)).await;
        }

        assert!(has_exited(instance));
        assert_eq!(host.init_pids().len(), 8);
    });
}

fn yield_memory(host: &Host) {
    host.tokio.block_on(async {
        let runtime = open(config(host));
        let mut harness = host.harness(runtime.clone()).await;
        let instance = boot_instance(host, &mut harness, on_gvisor()).await;
        start(&mut harness, 1, spec(IMAGE)).await;
        run(&harness.runner, 1, "dd if=/dev/zero of=/dev/shm/file bs=1M count=400").await;
        let cgroup = runtime.memory_cgroup().unwrap();
        let files = ["memory.max", "memory.limit_in_bytes"].map(|name| cgroup.join(name));
        let limit = files.iter().find(|file| file.exists()).unwrap();
        std::fs::write(limit, "1G").unwrap();
        let memory = HostMemory::read().unwrap().within(cgroup);
        assert!(!has_exited(instance));

        // Memory is low when less than an eighth is available.
        std::fs::write(limit, (memory.total - memory.available + (40 << 20)).to_string()).unwrap();

        eventually("the instance exits", async || has_exited(instance)).await;
        for number in [FIRST, 1] {
            assert_eq!(run(&harness.runner, number, "echo alive").await.output, "alive\n");
        }
    });
}

fn are_released(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = host.harness(open(config(host))).await;
        let instance = boot_instance(host, &mut harness, on_gvisor()).await;

        harness.runner.release_standby().await.unwrap();

        assert!(has_exited(instance));
        assert!(instances(host).is_empty());
        start(&mut harness, 1, on_gvisor()).await;
        eventually("another instance boots", async || !instances(host).is_empty()).await;
    });
}

fn release_layers(host: &Host) {
    host.tokio.block_on(async {
        let runtime = open(config(host));
        let mut harness = host.harness(runtime.clone()).await;
        let instance = boot_instance(host, &mut harness, on_gvisor()).await;
        harness.set_desired(FIRST, Desired::Deleted);
        harness.until_deleted(FIRST).await;
        let image = host.images.resolve(IMAGE).await.unwrap();
        let blobs = vec![image.layers[0].blob];

        runtime.discard_layers(blobs.clone()).await.unwrap();

        assert!(has_exited(instance));
        assert_eq!(runtime.missing_blobs(&image).await.unwrap(), blobs);
    });
}
