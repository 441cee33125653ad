//! Tests a sandbox's isolation from the inside, both as its default user and as root.

use std::time::Duration;

use atoll_testkit::dev::Runtime;
use atoll_wait::TIMEOUT;
use futures_util::{SinkExt, StreamExt};
use reqwest::Method;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::TestCase;
use crate::auth::organizations::Tenant;
use crate::clients::e2b;
use crate::harness::world::{TestResponse, TestSandbox, World};

pub const TESTS: &[TestCase] = &[
    ("sudo_grants_root", sudo),
    ("a_sandbox_has_few_capabilities_and_a_seccomp_filter", capabilities),
    ("nothing_inside_can_kill_the_daemon", daemon_survives),
    ("daemon_port_accepts_only_its_node", daemon_port),
    ("a_sandbox_reaches_neither_its_neighbours_nor_the_node", network),
    ("previews_work_with_the_network_blocked", without_network),
    ("process_and_memory_exhaustion_are_contained", resource_exhaustion),
    ("the_files_api_acts_as_the_user", files_as_user),
];

pub const DOCKER_TESTS: &[TestCase] = &[("gvisor_request_is_rejected_without_gvisor_nodes", |world| {
    let request = json!({ "labels": { "atoll/isolation": "gvisor" } });
    let rejected = world.api(0, Method::POST, "/sandbox", Some(request)).expect(400).body;
    assert!(rejected.contains("requires gVisor because"), "{rejected}");
    let refusal = world.atoll(&["cluster", "isolation", "gvisor"]).unwrap_err();
    assert!(refusal.contains("no reachable node has gVisor"), "{refusal}");
})];

/// Tests for clusters that run both shared-kernel and gVisor sandboxes.
pub const MIXED_ISOLATION_TESTS: &[TestCase] = &[
    ("isolation_label_selects_gvisor_permanently", gvisor_label),
    ("linux_vm_snapshots_run_on_gvisor", by_class),
    ("organization_can_require_gvisor", required),
];

/// Like [`MIXED_ISOLATION_TESTS`], for saving and restoring memory.
pub const MEMORY_TESTS: &[TestCase] = &[
    ("levels::gvisor_pause_frees_memory_and_resume_restores_it", pause_to_disk),
    ("levels::fork_copies_memory_on_gvisor_only", fork_with_memory),
    ("levels::full_snapshot_restores_running_processes", snapshot_with_memory),
    ("levels::snapshot_passes_on_network_policy_and_level", snapshot_restrictions),
];

fn gvisor_label(world: &World) {
    let request = json!({ "labels": { "atoll/isolation": "gvisor", "team": "a" } });
    let sandbox = world.create_with(0, request);
    let kernel = |sandbox: &TestSandbox<'_>| {
        world.exec(1, sandbox, "sudo dmesg | head -n 1; python3 -c 'print(6 * 7)'").1
    };
    let is_gvisor = |output: &str| output.contains("gVisor") && output.ends_with("42\n");
    let output = kernel(&sandbox);
    assert!(is_gvisor(&output), "{output}");
    world.exec(1, &sandbox, "echo kept > note");
    for sandbox in [&sandbox, &world.create(0)] {
        let size = "sh -c 'nproc; grep -c ^processor /proc/cpuinfo; free -m | awk \"/^Mem/ {print \\$2}\"'";
        assert_eq!(world.exec(1, sandbox, size).1, "1\n1\n1024\n");
    }
    let metrics = world.send(world.toolbox(1, &sandbox, Method::GET, "/system/metrics")).expect(200).json();
    assert!(metrics["memUsed"].as_u64().unwrap() > 1 << 20, "{metrics}");

    let path = format!("/sandbox/{}", sandbox.id);
    let relabel = |labels: Value| {
        world.api(2, Method::PUT, &format!("{path}/labels"), Some(json!({ "labels": labels })))
    };
    relabel(json!({ "team": "b" })).expect(200);
    let rejected = relabel(json!({ "atoll/isolation": "shared-kernel" })).expect(400);
    assert!(rejected.body.contains("atoll/isolation"), "{}", rejected.body);

    let fork = world.api(1, Method::POST, &format!("{path}/fork"), Some(json!({}))).expect(200).json();
    let fork = world.track(&fork);
    let output = kernel(&fork);
    assert!(is_gvisor(&output), "{output}");
    assert_eq!(world.exec(2, &fork, "cat note"), (0, "kept\n".into()));
    let unknown = json!({ "labels": { "atoll/isolation": "kata" } });
    world.api(0, Method::POST, "/sandbox", Some(unknown)).expect(400);
}

fn by_class(world: &World) {
    let dockerfile = format!("FROM {}\nENV CLASS=vm", world.cluster.ready.default_snapshot);
    let snapshot = json!({ "name": "walled", "sandboxClass": "linux-vm", "buildInfo": { "dockerfileContent": dockerfile } });
    world.api(0, Method::POST, "/snapshots", Some(snapshot)).expect(200);
    let info = world.eventually(TIMEOUT, || {
        let info = world.get(1, "/snapshots/walled").expect(200).json();
        (info["state"] == "active", info)
    });
    assert_eq!(info["sandboxClass"], "linux-vm");

    let sandbox = world.create_and_wait(2, json!({ "snapshot": "walled" }));

    assert!(world.exec(1, &sandbox, "sudo dmesg").1.contains("gVisor"));
    assert_eq!(world.get(0, &format!("/sandbox/{}", sandbox.id)).json()["sandboxClass"], "linux-vm");
    let is_listed = |class| {
        world.get(1, &format!("/sandbox?snapshots=walled&sandboxClasses={class}")).body.contains(&sandbox.id)
    };
    assert_eq!(["linux-vm", "container", "android"].map(is_listed), [true, false, false]);
    assert_eq!(world.get(0, "/cluster").json()["nodes"][0]["isolation"], "gvisor");
    let weaker = json!({ "snapshot": "walled", "labels": { "atoll/isolation": "shared-kernel" } });
    assert!(world.api(0, Method::POST, "/sandbox", Some(weaker)).expect(400).body.contains("gVisor"));
    drop(sandbox);
    world.api(0, Method::DELETE, "/snapshots/walled", None);
}

fn required(world: &World) {
    let tenant = Tenant::new(world, "walled");
    let post = |path: &str, body: Value| tenant.request(1, Method::POST, path, Some(body));
    let get = |path: &str| tenant.request(1, Method::GET, path, None).expect(200).json();
    let create = |body: Value| post("/sandbox", body).expect(200).json()["id"].as_str().unwrap().to_owned();
    let assert_gvisor = |id: &str, command: &str| {
        let url = format!("{}/toolbox/{id}/process/execute", world.cluster.node(1).http);
        let output = tenant.send(Method::POST, url, Some(json!({ "command": command }))).expect(200).body;
        assert!(output.contains("gVisor"), "{command}: {output}");
    };
    let wait_until = |path: &str, condition: fn(&Value) -> bool| {
        world.eventually(TIMEOUT, || {
            let info = get(path);
            (condition(&info), info)
        })
    };
    let earlier = create(json!({}));

    world.atoll(&["organization", "isolation", &tenant.name, "gvisor"]).unwrap();

    assert_gvisor(&create(json!({})), "sudo dmesg");
    post("/sandbox", json!({ "labels": { "atoll/isolation": "shared-kernel" } })).expect(403);
    post(&format!("/sandbox/{earlier}/fork"), json!({})).expect(403);
    let weaker = Some(json!({ "isolation": "shared-kernel" }));
    tenant.request(1, Method::PUT, &format!("/organizations/{}/isolation", tenant.id()), weaker).expect(403);

    let snapshot = &world.cluster.ready.default_snapshot;
    let dockerfile = format!("FROM {snapshot}\nUSER root\nRUN dmesg > /built-on");
    let built = create(json!({ "buildInfo": { "dockerfileContent": dockerfile } }));
    wait_until(&format!("/sandbox/{built}"), |info| info["state"] == "started");
    assert_gvisor(&built, "cat /built-on");

    post("/warm-pools", json!({ "snapshot": snapshot, "pool": 1 })).expect(201);
    wait_until("/warm-pools", |pools| pools[0]["currentSize"] == 1);
    let members = get("/sandbox?includeWarm=true").to_string();
    let claimed = create(json!({}));
    assert!(members.contains(&claimed), "the sandbox did not come from the warm pool");
    assert_gvisor(&claimed, "sudo dmesg");
}

fn pause_to_disk(world: &World) {
    let sandbox = world.create_with(0, json!({ "labels": { "atoll/isolation": "gvisor" } }));
    world.serve(&sandbox, 7000, "python3 -m http.server 7000");
    let in_session = |command: &str| {
        let request = world.toolbox(1, &sandbox, Method::POST, "/process/session/memory/exec");
        let result = world.send(request.json(&json!({ "command": command }))).expect(200).json();
        result["output"].as_str().unwrap_or_default().to_owned()
    };
    let session = world.toolbox(1, &sandbox, Method::POST, "/process/session");
    world.send(session.json(&json!({ "sessionId": "memory" }))).expect(201);
    in_session("remembered=42");
    let terminal = world.toolbox(1, &sandbox, Method::POST, "/process/pty");
    world.send(terminal.json(&json!({ "id": "open" }))).expect(201);
    type_into(world, &sandbox, "six=6; echo $six$six", "66");
    let path = format!("/sandbox/{}", sandbox.id);
    let resident = || {
        let found = std::fs::read_dir("/proc").unwrap().filter_map(|entry| {
            let process = entry.unwrap().path();
            let cmdline = std::fs::read(process.join("cmdline")).ok()?;
            // Identify each gVisor process by its sandbox's hostname.
            cmdline
                .starts_with(b"runsc")
                .then(|| std::fs::read_to_string(process.join("root/machine/hostname")).ok())?
        });
        found.filter(|name| name.trim() == sandbox.id).count()
    };
    assert_ne!(resident(), 0);

    let paused = world.pause(2, &sandbox).json();

    assert_eq!((&paused["state"], resident()), (&json!("paused"), 0));
    let started = world.api(0, Method::POST, &format!("{path}/start"), None).expect(200).json();
    assert_eq!((&started["state"], &started["errorReason"]), (&json!("started"), &Value::Null));
    assert!(in_session("echo $remembered").contains("42"));
    type_into(world, &sandbox, "echo =$((six * 7))", "=42");
    let token = world.preview_token(&sandbox, 7000);
    let page = world.preview(1, &format!("7000-{}", sandbox.id), Method::GET, "/");
    world.send(page.header("x-daytona-preview-token", token)).expect(200);
}

/// Sends `line` to the PTY named `open`, and waits until the output contains `expected`.
fn type_into(world: &World, sandbox: &TestSandbox<'_>, line: &str, expected: &str) {
    let base = world.cluster.node(1).http.replace("http://", "ws://");
    let mut request =
        format!("{base}/toolbox/{}/process/pty/open/connect", sandbox.id).into_client_request().unwrap();
    request
        .headers_mut()
        .insert("authorization", format!("Bearer {}", world.cluster.ready.api_key).parse().unwrap());
    world.block_on(async {
        let (mut socket, _) =
            tokio_tungstenite::connect_async(request).await.expect("the upgrade is accepted");
        socket.send(Message::binary(format!("{line}\n"))).await.unwrap();
        let mut output = String::new();
        while !output.contains(expected) {
            let next = tokio::time::timeout(Duration::from_secs(30), socket.next()).await;
            let Ok(Some(Ok(message))) = next else { panic!("{next:?} after {output}") };
            if let Message::Binary(bytes) = message {
                output.push_str(&String::from_utf8_lossy(&bytes));
            }
        }
    });
}

/// Creates a gVisor sandbox with in-memory state: a running server and a shell variable.
fn sandbox_with_state(world: &World) -> TestSandbox<'_> {
    let sandbox = world.create_with(0, json!({ "labels": { "atoll/isolation": "gvisor" } }));
    world.serve(&sandbox, 7000, "python3 -m http.server 7000");
    session(world, &sandbox, "", json!({ "sessionId": "memory" })).expect(201);
    session(world, &sandbox, "/memory/exec", json!({ "command": "remembered=42" })).expect(200);
    sandbox
}

fn session(world: &World, sandbox: &TestSandbox<'_>, path: &str, body: Value) -> TestResponse {
    let request = world.toolbox(1, sandbox, Method::POST, &format!("/process/session{path}"));
    world.send(request.json(&body))
}

fn has_state(world: &World, sandbox: &TestSandbox<'_>) -> bool {
    let output = session(world, sandbox, "/memory/exec", json!({ "command": "echo is $remembered" }));
    output.body.contains("is 42")
}

/// Sends a request to API v2.
fn request_v2(world: &World, method: Method, path: &str, body: &Value) -> TestResponse {
    let url = format!("{}/api/v2{path}", world.cluster.node(2).http);
    world.send(world.http.request(method, url).bearer_auth(&world.cluster.ready.api_key).json(body))
}

/// Asserts that an API v2 create started without error, and returns the sandbox.
fn started_sandbox<'w>(world: &'w World, created: &TestResponse) -> TestSandbox<'w> {
    let path = format!("/sandbox/{}", created.json()["id"].as_str().expect("an id"));
    let info = world.get(1, &path).expect(200).json();
    assert_eq!((&info["state"], &info["errorReason"]), (&json!("started"), &Value::Null), "{info}");
    world.track(&info)
}

fn snapshot_with_memory(world: &World) {
    let sandbox = sandbox_with_state(world);
    let snapshots = format!("/sandboxes/{}/snapshots", sandbox.id);
    request_v2(world, Method::POST, &snapshots, &json!({ "name": "remembering" })).expect(202);
    let snapshot = request_v2(world, Method::GET, "/snapshots/remembering", &json!({})).expect(200).json();
    assert_eq!(snapshot["kind"], "full", "{snapshot}");
    assert!(has_state(world, &sandbox));
    world.api(1, Method::DELETE, &format!("/sandbox/{}", sandbox.id), None).expect(200);

    for _ in 0..2 {
        let request = json!({ "snapshot": "remembering" });
        let next = request_v2(world, Method::POST, "/sandboxes/from-snapshot", &request).expect(202);
        let next = started_sandbox(world, &next);
        assert!(has_state(world, &next));
        assert_eq!(world.exec(2, &next, "echo $DAYTONA_SANDBOX_ID").1, format!("{}\n", next.id));
    }
    // API v1 restores only the files, not the memory.
    let cold_started = world.create_with(0, json!({ "snapshot": "remembering" }));
    session(world, &cold_started, "/memory/exec", json!({ "command": "true" })).expect(404);
}

fn snapshot_restrictions(world: &World) {
    let source = json!({ "networkBlockAll": true, "labels": { "atoll/isolation": "gvisor" } });
    let source = world.create_with(0, source);
    let post_v2 = |path: &str, body: Value| request_v2(world, Method::POST, path, &body).expect(202);
    post_v2(&format!("/sandboxes/{}/snapshots", source.id), json!({ "name": "confined" }));
    drop(source);
    let check = |copy: TestSandbox<'_>, is_blocked: bool| {
        let info = world.get(1, &format!("/sandbox/{}", copy.id)).expect(200).json();
        assert_eq!(info["networkBlockAll"], is_blocked, "{info}");
        assert_eq!(info["isolation"], "gvisor", "{info}");
    };

    let resumed = post_v2("/sandboxes/from-snapshot", json!({ "snapshot": "confined" }));
    check(started_sandbox(world, &resumed), true);
    // Clients of API v1 and E2B send these values by default.
    check(world.create_with(0, json!({ "snapshot": "confined", "networkBlockAll": false })), true);
    let request = json!({ "templateID": "confined", "allow_internet_access": true });
    let created = e2b::call(world, &world.cluster.ready.api_key, Method::POST, "/sandboxes", request);
    let path = format!("/sandbox/{}", created.expect(201).json()["sandboxID"].as_str().expect("an id"));
    check(world.track(&world.get(1, &path).expect(200).json()), true);

    let opened =
        post_v2("/sandboxes", json!({ "image": "confined", "network_policy": { "block_all": false } }));
    check(started_sandbox(world, &opened), false);
    let weaker = json!({ "snapshot": "confined", "labels": { "atoll/isolation": "shared-kernel" } });
    let weaker = world.create_with(0, weaker);
    let info = world.get(1, &format!("/sandbox/{}", weaker.id)).expect(200).json();
    assert_eq!(info["isolation"], "shared-kernel", "{info}");
    assert_eq!(info["networkBlockAll"], true, "{info}");
    drop(weaker);
    world.api(0, Method::DELETE, "/snapshots/confined", None);
}

fn fork_with_memory(world: &World) {
    let sandbox = sandbox_with_state(world);
    let fork = |parent_id: &str, body: Value| {
        request_v2(world, Method::POST, &format!("/sandboxes/{parent_id}/fork"), &body)
    };

    let child = started_sandbox(world, &fork(&sandbox.id, json!({})).expect(202));

    assert!(has_state(world, &sandbox) && has_state(world, &child));
    for sandbox in [&sandbox, &child] {
        let token = world.preview_token(sandbox, 7000);
        let page = world.preview(1, &format!("7000-{}", sandbox.id), Method::GET, "/");
        world.send(page.header("x-daytona-preview-token", token)).expect(200);
        let output = world.exec(2, sandbox, "echo $DAYTONA_SANDBOX_ID; hostname").1;
        assert_eq!(output, format!("{0}\n{0}\n", sandbox.id));
    }
    let fresh = started_sandbox(world, &fork(&sandbox.id, json!({ "memory": false })).expect(202));
    session(world, &fresh, "/memory/exec", json!({ "command": "true" })).expect(404);

    let shared = world.create(0);
    let rejected = fork(&shared.id, json!({ "memory": true })).expect(409);
    assert!(rejected.body.contains("omit memory"), "{}", rejected.body);
    assert_eq!(world.get(1, &format!("/sandbox/{}/forks", shared.id)).expect(200).json(), json!([]));
    started_sandbox(world, &fork(&shared.id, json!({})).expect(202));
}

fn sudo(world: &World) {
    let sandbox = world.create(0);
    assert_eq!(
        world.exec(1, &sandbox, "sudo whoami && sudo touch /etc/made && ls /etc/made"),
        (0, "root\n/etc/made\n".into())
    );
}

fn capabilities(world: &World) {
    let sandbox = world.create(0);
    let status = |prefix: &str| {
        world.exec(1, &sandbox, &format!("sudo grep -h {prefix} /proc/self/status | cut -f2")).1
    };
    assert_eq!(status("Seccomp:"), "2\n");
    let bounding = u64::from_str_radix(status("CapBnd").trim(), 16).expect("a mask");
    // From capabilities(7): DAC_READ_SEARCH, NET_ADMIN, SYS_MODULE, SYS_ADMIN, SYS_BOOT,
    // MKNOD, SYSLOG, BPF.
    for dangerous in [2, 12, 16, 21, 22, 27, 34, 39] {
        assert_eq!(bounding & (1 << dangerous), 0, "capability {dangerous} of {bounding:x}");
    }
    for command in [
        "mount -t tmpfs none /mnt",
        "mknod /tmp/disk b 8 0",
        "sh -c 'echo 1 > /proc/sys/kernel/sysrq'",
        "dmesg",
        "chroot /proc/1/root /bin/true && unshare -m true",
        "insmod /dev/null",
        "cat /proc/1/environ",
        "python3 -c 'from socket import *; socket(AF_INET, SOCK_RAW, IPPROTO_TCP)'",
    ] {
        let (code, output) = world.exec(1, &sandbox, &format!("sudo {command} 2>&1"));
        assert_ne!(code, 0, "{command}: {output}");
    }
}

fn daemon_survives(world: &World) {
    let sandbox = world.create(0);
    world.exec(1, &sandbox, "sudo kill -9 1; sudo kill -TERM 1; kill -9 1");
    // This kills every visible process, possibly including the command itself, so ignore the result.
    let all = world
        .toolbox(1, &sandbox, Method::POST, "/process/execute")
        .json(&json!({ "command": "sudo kill -9 -1" }));
    world.send(all);
    assert_eq!(world.exec(1, &sandbox, "echo alive"), (0, "alive\n".into()));
    assert_eq!(world.get(2, &format!("/sandbox/{}", sandbox.id)).expect(200).json()["state"], "started");
}

fn daemon_port(world: &World) {
    let sandbox = world.create(0);
    let command = "curl -sS -m 5 http://127.0.0.1:2280/version; echo code $?";
    let (_, output) = world.exec(1, &sandbox, command);
    assert!(!output.contains("version\"") && !output.contains("code 0"), "{output}");
    // The secret must be gone after startup.
    let (_, remnants) = world.exec(
        1,
        &sandbox,
        "sudo ls -A /.atoll/run; sudo tr '\\0' '\\n' < /proc/1/environ; sudo cat /proc/1/cmdline",
    );
    assert!(!remnants.contains("config.json") && !remnants.to_lowercase().contains("secret"), "{remnants}");
}

fn address(world: &World, sandbox: &TestSandbox<'_>) -> String {
    world
        .exec(sandbox.owner, sandbox, "hostname -I")
        .1
        .split_whitespace()
        .next()
        .expect("an address")
        .to_owned()
}

fn network(world: &World) {
    let (first, second) = (world.create(0), world.create(0));
    for neighbour in [&first, &second] {
        world.serve(neighbour, 7000, "python3 -m http.server 7000");
    }
    let gateway = world.exec(0, &first, "ip route | awk '/default/ { print $3 }'").1.trim().to_owned();
    let port = |address: &str| address.rsplit(':').next().unwrap().to_owned();
    let (http, ssh) = (port(&world.cluster.node(0).http), port(&world.cluster.node(0).ssh));
    let assert_unreachable = |target: &str| {
        let probe =
            format!("timeout 3 bash -c 'exec 3<>/dev/tcp/{}' 2>/dev/null; echo $?", target.replace(':', "/"));
        let (_, code) = world.exec(1, &first, &probe);
        assert_ne!(code.trim(), "0", "{target} was reached");
    };
    assert_unreachable(&format!("{}:7000", address(world, &second)));
    assert_unreachable(&format!("{gateway}:{http}"));
    assert_unreachable(&format!("{gateway}:{ssh}"));
    // Control: the same probe reaches the sandbox itself, so the failures above are due to isolation.
    let self_probe = format!("bash -c 'exec 3<>/dev/tcp/{}/7000'; echo $?", address(world, &first));
    assert_eq!(world.exec(1, &first, &self_probe).1.trim(), "0");
}

fn without_network(world: &World) {
    let sandbox = world.create_with(0, json!({ "networkBlockAll": true }));
    world.serve(&sandbox, 7000, "python3 -m http.server 7000 --bind 127.0.0.1");
    let token = world.preview_token(&sandbox, 7000);
    let preview = world.preview(world.non_owner(&sandbox), &format!("7000-{}", sandbox.id), Method::GET, "/");
    world.send(preview.header("x-daytona-preview-token", token)).expect(200);
    // An embedded sandbox keeps its veth pair, with traffic blocked. runner/tests/network tests that.
    if world.cluster.runtime == Runtime::Docker {
        assert_eq!(world.exec(1, &sandbox, "ls /sys/class/net"), (0, "lo\n".into()));
    }
    let name = "getent hosts example.org; echo $?";
    assert_eq!(world.exec(1, &sandbox, name), (0, "2\n".into()));
}

fn resource_exhaustion(world: &World) {
    let (overloaded, neighbour) = (world.create(0), world.create(0));
    let fork = ":(){ :|:& };: ";
    let detached = |command: &str| {
        let body = json!({ "command": format!("bash -c '{command}' >/dev/null 2>&1 &"), "timeout": 10 });
        world.send(world.toolbox(0, &overloaded, Method::POST, "/process/execute").json(&body));
    };
    detached(fork);
    detached("python3 -c \"a = []\nwhile True: a.append(bytearray(1 << 24))\"");
    assert_eq!(world.exec(1, &neighbour, "echo fine"), (0, "fine\n".into()));
    world.eventually(TIMEOUT, || {
        let request = world.toolbox(1, &overloaded, Method::GET, "/version");
        let status = world.send(request).status;
        (status == 200, status)
    });
    world.api(0, Method::DELETE, &format!("/sandbox/{}", overloaded.id), None).expect(200);
}

fn files_as_user(world: &World) {
    let sandbox = world.create(0);
    world.exec(0, &sandbox, "ln -s /etc/shadow ~/innocent");
    let read = |path: &str| {
        world.send(world.toolbox(1, &sandbox, Method::GET, &format!("/files/download?path={path}"))).status
    };
    assert_eq!((read("/home/daytona/innocent"), read("/etc/shadow"), read("/etc/passwd")), (403, 403, 200));
    let write = world.toolbox(1, &sandbox, Method::POST, "/files/upload-v2?path=/etc/mine").body("x");
    assert_eq!(world.send(write).status, 403);
}
