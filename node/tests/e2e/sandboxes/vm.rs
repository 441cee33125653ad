//! Tests what is specific to the isolation level `vm`, with emulated guests. Each test has its own cluster.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::{Suite, fixture};
use libtest_mimic::{Failed, Trial};
use reqwest::Method;
use serde_json::{Value, json};

use crate::catch_panic;
use crate::clients::e2b;
use crate::harness::world::{TestResponse, TestSandbox, World};

const ATOLL: &str = env!("CARGO_BIN_EXE_atoll");
const FEW_DESCRIPTORS: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/sandboxes/vm/few-descriptors.sh");
const COMPONENTS: &str = "ATOLL_RUNTIME_VM_COMPONENTS";
const NOT_OFFERED: &str = "does not offer virtual machines";
const TIMEOUT: Duration = Duration::from_secs(240);
/// Writes `dirty` through a mapping that stays open, so that only the guest's page cache has it.
const WRITE_MAPPED: &str = r#"echo 0 | sudo tee /proc/sys/vm/dirty_writeback_centisecs
nohup python3 -c '
import mmap, time
file = open("mapped", "w+b")
file.truncate(5)
mapping = mmap.mmap(file.fileno(), 5)
mapping[:] = b"dirty"
print("written", flush=True)
time.sleep(3600)' >mapped.log 2>&1 &
until grep -qs written mapped.log; do sleep 0.2; done"#;

pub fn tests() -> Vec<Trial> {
    vec![
        trial("a_labelled_sandbox_has_its_own_kernel", own_kernel),
        trial("the_class_linux_vm_can_select_the_level", by_class),
        trial("loop_and_fuse_mounts_work", mounts),
        trial("docker_runs_and_keeps_its_volumes", docker),
        trial("a_capture_includes_mapped_pages", captures),
        trial("a_silent_guest_fails_explicit_saves_but_can_be_stopped", silent_guest),
        trial("memory_stays_in_the_guest", memory),
        trial_with(FEW_DESCRIPTORS, "a_guest_can_use_more_files_than_the_host_has_descriptors", many_files),
        trial("a_panic_or_oom_ends_only_its_sandbox_and_gives_the_reason", failures),
        Suite::VmIsolation.test("a_node_whose_guest_does_not_boot_does_not_offer_the_level", || {
            let components = tempfile::tempdir()?;
            std::fs::set_permissions(components.path(), std::fs::Permissions::from_mode(0o755))?;
            std::fs::write(components.path().join("vmlinux"), "")?;
            with_cluster(ATOLL, components.path().display().to_string(), not_offered)
        }),
    ]
}

fn trial(name: &str, body: fn(&World)) -> Trial {
    trial_with(ATOLL, name, body)
}

fn trial_with(program: &'static str, name: &str, body: fn(&World)) -> Trial {
    Suite::VmIsolation.test(name, move || {
        with_cluster(program, fixture(COMPONENTS), |world| {
            world.eventually(TIMEOUT, || {
                let node = world.get(0, "/cluster").expect(200).json()["nodes"][0].clone();
                let logs = world.cluster.logs();
                assert!(!logs.contains(NOT_OFFERED), "the test guest has failed");
                (node["vm"] == true, node)
            });
            body(world);
        })
    })
}

fn with_cluster(program: &str, components: String, body: impl FnOnce(&World)) -> Result<(), Failed> {
    let settings = [
        (COMPONENTS, components),
        ("ATOLL_RUNTIME_VM_INSECURE_EMULATION_FOR_TESTS", "true".to_owned()),
        ("ATOLL_LINUX_VM_CLASS", "vm".to_owned()),
        ("WRAPPED_PROGRAM", ATOLL.to_owned()),
    ];
    let cluster = DevCluster::start_with(Path::new(program), Runtime::Embedded, 1, "eu", &settings);
    let world = World::new(cluster.map_err(|error| format!("{error:#}"))?);
    let result = catch_panic(|| body(&world));
    if result.is_err() {
        eprintln!("{}", world.cluster.logs());
    }
    result
}

fn create(world: &World) -> TestSandbox<'_> {
    world.create_and_wait(0, json!({ "labels": { "atoll/isolation": "vm" } }))
}

#[track_caller]
fn run(world: &World, sandbox: &TestSandbox<'_>, command: &str) -> String {
    let (code, output) = world.exec(0, sandbox, command);
    assert_eq!(code, 0, "{command}: {output}");
    output.trim().to_owned()
}

/// Runs a command that may take longer under emulation than a request is allowed to.
#[track_caller]
fn run_slow(world: &World, sandbox: &TestSandbox<'_>, command: &str) {
    let detached =
        format!("rm -f /tmp/status; ({command}; echo $? >/tmp/status) </dev/null >/tmp/output 2>&1 &");
    run(world, sandbox, &detached);
    let status = world.eventually(TIMEOUT, || {
        let (code, status) = world.exec(0, sandbox, "sleep 2; grep . /tmp/status");
        (code == 0, status)
    });
    assert_eq!(status.trim(), "0", "{command}: {}", run(world, sandbox, "cat /tmp/output"));
}

fn post(world: &World, sandbox: &TestSandbox<'_>, action: &str, body: Value) -> TestResponse {
    world.api(0, Method::POST, &format!("/sandbox/{}/{action}", sandbox.id), Some(body))
}

fn wait_for(world: &World, sandbox: &TestSandbox<'_>, state: &str) -> Value {
    world.eventually(TIMEOUT, || {
        let info = world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
        (info["state"] == state, info)
    })
}

fn change_state(world: &World, sandbox: &TestSandbox<'_>, action: &str, state: &str) {
    post(world, sandbox, action, json!({})).expect(200);
    wait_for(world, sandbox, state);
}

fn fork<'w>(world: &'w World, parent: &TestSandbox<'_>) -> TestSandbox<'w> {
    let fork = world.track(&post(world, parent, "fork", json!({})).expect(200).json());
    assert_eq!(wait_for(world, &fork, "started")["isolation"], "vm");
    fork
}

fn upload(world: &World, sandbox: &TestSandbox<'_>, path: &str, contents: Vec<u8>) {
    let request = world.toolbox(0, sandbox, Method::POST, &format!("/files/upload-v2?path={path}"));
    world.send(request.body(contents)).expect(200);
}

fn is_guest(world: &World, sandbox: &TestSandbox<'_>) -> bool {
    run(world, sandbox, "cat /proc/cmdline").contains("atoll.vm")
}

fn own_kernel(world: &World) {
    let sandbox = create(world);

    assert!(is_guest(world, &sandbox));
    assert_eq!(wait_for(world, &sandbox, "started")["isolation"], "vm");
    assert!(world.get(0, "/sandbox?sandboxClasses=linux-vm").body.contains(&sandbox.id));
    assert!(!is_guest(world, &world.create(0)));
    // Field 19 is the nice value.
    assert_eq!(run(world, &sandbox, "cut -d' ' -f19 /proc/1/stat /proc/self/stat"), "-20\n0");

    run(world, &sandbox, "echo kept >file");
    change_state(world, &sandbox, "stop", "stopped");
    change_state(world, &sandbox, "start", "started");
    assert_eq!(run(world, &sandbox, "cat file"), "kept");
}

fn by_class(world: &World) {
    let dockerfile = format!("FROM {}\nENV CLASS=vm", world.cluster.ready.default_snapshot);
    let snapshot = json!({ "name": "guest", "sandboxClass": "linux-vm", "buildInfo": { "dockerfileContent": dockerfile } });
    world.api(0, Method::POST, "/snapshots", Some(snapshot)).expect(200);
    world.eventually(TIMEOUT, || {
        let info = world.get(0, "/snapshots/guest").expect(200).json();
        (info["state"] == "active", info)
    });

    assert!(is_guest(world, &world.create_and_wait(0, json!({ "snapshot": "guest" }))));
    let weaker = json!({ "snapshot": "guest", "labels": { "atoll/isolation": "gvisor" } });
    world.api(0, Method::POST, "/sandbox", Some(weaker)).expect(400);
}

fn many_files(world: &World) {
    let sandbox = create(world);
    // The pauses keep a fast machine from using up the descriptors between two evictions.
    let create_files = "for batch in $(seq 6); do seq -f many/$batch-%g 1000 | xargs touch; sleep 2; done";

    run_slow(world, &sandbox, &format!("mkdir many; {create_files}"));

    assert_eq!(run(world, &sandbox, "ls -U many | wc -l"), "6000");
}

fn mounts(world: &World) {
    let sandbox = create(world);
    upload(world, &sandbox, "/tmp/fuse.py", include_bytes!("vm/fuse.py").to_vec());

    let mount_image =
        "truncate -s 16M disk && sudo mkfs.ext4 -q disk && sudo mount -o loop disk /mnt && ls /mnt";
    assert_eq!(run(world, &sandbox, mount_image), "lost+found");
    assert_eq!(run(world, &sandbox, "sudo python3 /tmp/fuse.py"), "751");
}

fn docker(world: &World) {
    let labels = json!({ "atoll/isolation": "vm", "atoll/docker": "true" });
    let sandbox = world.create_and_wait(0, json!({ "snapshot": "atoll-docker", "labels": labels }));
    upload(world, &sandbox, "/tmp/busybox", std::fs::read("/bin/busybox").expect("busybox-static"));
    // An emulated engine may take longer to start than a request is allowed to.
    let driver = world.eventually(TIMEOUT, || {
        let (code, output) = world.exec(0, &sandbox, "timeout 20 docker info --format '{{.Driver}}' 2>&1");
        (code == 0, output)
    });
    assert_eq!(driver.trim(), "overlay2");

    run_slow(world, &sandbox, "chmod +x /tmp/busybox && tar -C /tmp -c busybox | docker import - small");
    run_slow(world, &sandbox, "docker run --rm -v data:/data small /busybox sh -c 'echo kept >/data/file'");

    let fork = fork(world, &sandbox);
    assert_eq!(run(world, &fork, "sudo cat /var/lib/docker-volumes/data/_data/file"), "kept");
}

fn captures(world: &World) {
    let sandbox = create(world);
    run(world, &sandbox, WRITE_MAPPED);
    assert_eq!(run(world, &fork(world, &sandbox), "cat mapped"), "dirty");

    change_state(world, &sandbox, "pause", "paused");
    post(world, &sandbox, "backup", json!({})).expect(200);
    assert_eq!(run(world, &fork(world, &sandbox), "cat mapped"), "dirty");
}

fn silent_guest(world: &World) {
    let sandbox = create(world);
    let assert_fails = |action: &str, body: Value, status: u16| {
        let failed = post(world, &sandbox, action, body).expect(status);
        assert!(failed.body.contains("did not flush its writes"), "{action}: {}", failed.body);
    };
    // Without its console's driver, the guest no longer receives the runner's requests.
    let unbind = "cd /sys/bus/virtio/drivers/virtio_console && echo virtio* | sudo tee unbind";
    run(world, &sandbox, &format!("echo later >file && {unbind}"));

    assert_fails("backup", json!({}), 503);
    assert_fails("checkpoints", json!({}), 409);
    assert_fails("snapshot", json!({ "name": "incomplete" }), 503);
    change_state(world, &sandbox, "pause", "paused");
    assert_fails("backup", json!({}), 503);

    change_state(world, &sandbox, "stop", "stopped");
    assert_eq!(run(world, &fork(world, &sandbox), "cat file"), "later");
}

fn memory(world: &World) {
    let sandbox = create(world);
    run(world, &sandbox, "echo kept >/dev/shm/file");

    let e2b_snapshot = |body: Value| {
        let path = format!("/sandboxes/{}/snapshots", sandbox.id);
        e2b::call(world, &world.cluster.ready.api_key, Method::POST, &path, body)
    };
    let assert_memory_is_rejected = || {
        for response in [
            post(world, &sandbox, "forks", json!({ "count": 1, "memory": true })),
            post(world, &sandbox, "checkpoints", json!({ "memory": true })),
            e2b_snapshot(json!({ "memory": true })),
        ] {
            let rejected = response.expect(409);
            assert!(rejected.body.contains("memory of a virtual machine"), "{}", rejected.body);
        }
    };
    assert_memory_is_rejected();
    // By default, snapshots include memory only where it is available, so they succeed as on the shared kernel.
    e2b_snapshot(json!({})).expect(201);
    let snapshots = format!("/v2/sandboxes/{}/snapshots", sandbox.id);
    world.api(0, Method::POST, &snapshots, Some(json!({ "name": "files" }))).expect(202);
    let rejected = post(world, &sandbox, "resize", json!({ "memory": 2 })).expect(409);
    assert!(rejected.body.contains("stop the sandbox first"), "{}", rejected.body);

    change_state(world, &sandbox, "pause", "paused");
    change_state(world, &sandbox, "start", "started");
    assert_eq!(run(world, &sandbox, "cat /dev/shm/file"), "kept");

    change_state(world, &sandbox, "stop", "stopped");
    assert_memory_is_rejected();
}

fn failures(world: &World) {
    let (sandbox, neighbour) = (create(world), create(world));
    let reason_after = |command: &str| {
        run(world, &sandbox, &format!("sudo nohup sh -c 'sleep 2; {command}' >/dev/null 2>&1 &"));
        let reason = wait_for(world, &sandbox, "error")["errorReason"].to_string();
        assert!(is_guest(world, &neighbour));
        reason
    };

    let reason = reason_after("echo c >/proc/sysrq-trigger");
    assert!(reason.contains("kernel panicked"), "{reason}");

    change_state(world, &sandbox, "start", "started");
    // Killing a process frees none of this memory, so the daemon is killed too.
    // The files are small, because an interrupted allocation is undone.
    let fill =
        "mount -t tmpfs -o size=2g tmpfs /mnt && for n in $(seq 128); do fallocate -l 16M /mnt/$n; done";
    let reason = reason_after(fill);
    assert!(reason.contains("ran out of memory"), "{reason}");
}

fn not_offered(world: &World) {
    world.eventually(TIMEOUT, || {
        let logs = world.cluster.logs();
        (logs.contains(NOT_OFFERED), logs)
    });

    let request = json!({ "labels": { "atoll/isolation": "vm" } });
    let rejected = world.api(0, Method::POST, "/sandbox", Some(request)).expect(400);
    assert!(rejected.body.contains("requires virtual machines because"), "{}", rejected.body);
}
