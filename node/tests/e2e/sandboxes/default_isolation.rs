//! Tests the cluster's default and minimum isolation levels, and the level that sandboxes report.

use std::path::Path;
use std::process::Command;

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::extra_node::ExtraNode;
use atoll_testkit::s3::{ACCESS_KEY_ID, BUCKET, S3, SECRET_KEY};
use atoll_wait::TIMEOUT;
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::{Value, json};

use crate::auth::organizations::Tenant;
use crate::harness::world::{TestSandbox, World};
use crate::{TestCase, catch_panic};

const ATOLL: &str = env!("CARGO_BIN_EXE_atoll");
const GVISOR: &str = "gvisor";
const SHARED: &str = "shared-kernel";

/// Tests for a shared cluster whose level is gVisor.
pub const GVISOR_TESTS: &[TestCase] = &[
    ("no_api_accepts_a_label_below_the_clusters_level", weaker_label),
    ("a_new_cluster_without_gvisor_fails_with_both_remedies", without_gvisor),
    ("the_binary_installs_the_included_gvisor", install_gvisor),
];

/// Each of these tests has its own cluster.
pub fn tests() -> Vec<Trial> {
    vec![
        trial("applies_only_to_new_sandboxes", Some(Runtime::Embedded), new_sandboxes),
        trial("applies_to_warm_pools_and_builds", Some(Runtime::Embedded), pools_and_builds),
        trial("is_gvisor_after_cluster_init", Some(Runtime::Embedded), init),
        trial("is_gvisor_in_a_development_cluster", None, development_cluster),
        trial("cannot_lower_the_level_of_a_node", Some(Runtime::Gvisor), node_minimum),
    ]
}

fn trial(name: &str, runtime: Option<Runtime>, body: fn(&World)) -> Trial {
    Suite::Gvisor.test(&format!("default_isolation::{name}"), move || {
        let cluster = match runtime {
            Some(runtime) => DevCluster::start(Path::new(ATOLL), runtime, 2, "eu"),
            None => DevCluster::start_with_default_runtime(Path::new(ATOLL), 2),
        };
        let cluster = cluster.map_err(|error| format!("{error:#}"))?;
        let world = World::new(cluster);
        let result = catch_panic(|| body(&world));
        if result.is_err() {
            eprintln!("{}", world.cluster.logs());
        }
        result
    })
}

/// Changes the default and the minimum, and waits until both nodes have the change.
fn set_levels(world: &World, level: &str, minimum: Option<&str>) {
    let mut command = vec!["cluster", "isolation", level];
    command.extend(minimum.into_iter().flat_map(|minimum| ["--minimum", minimum]));
    world.atoll(&command).unwrap();
    for node in 0..2 {
        world.eventually(TIMEOUT, || {
            let cluster = world.get(node, "/cluster").expect(200).json();
            (cluster["defaultIsolation"] == level && cluster["minIsolation"] == json!(minimum), cluster)
        });
    }
}

fn on_shared_kernel() -> Value {
    json!({ "labels": { "atoll/isolation": SHARED } })
}

/// Checks both the level that the API reports and the kernel that the sandbox sees.
#[track_caller]
fn assert_level(world: &World, sandbox: &TestSandbox<'_>, level: &str) {
    let info = world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
    assert_eq!(info["isolation"], level, "{info}");
    let (_, log) = world.exec(0, sandbox, "sudo dmesg | head -n 1");
    assert_eq!(log.contains("gVisor"), level == GVISOR, "{log}");
}

fn post(world: &World, sandbox: &TestSandbox<'_>, action: &str) -> Value {
    let path = format!("/sandbox/{}/{action}", sandbox.id);
    world.api(0, Method::POST, &path, Some(json!({}))).expect(200).json()
}

/// Moves the sandbox to the other node by draining its owner.
fn move_away(world: &World, sandbox: &TestSandbox<'_>) {
    let info = || world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
    let (_, owner) = world.cluster.node_by_id(info()["runnerId"].as_str().unwrap()).unwrap();
    world.atoll(&["node", "drain", &owner.name]).unwrap();
    world.eventually(TIMEOUT, || {
        let info = info();
        (info["state"] == "started" && info["runnerId"] != owner.id.as_str(), info)
    });
    world.atoll(&["node", "uncordon", &owner.name]).unwrap();
}

/// Creates a sandbox through E2B's API, and checks its level there and in API v1.
fn assert_e2b_level(world: &World, level: &str) {
    let ready = &world.cluster.ready;
    let url = format!("{}/e2b/sandboxes", world.cluster.node(0).http);
    let send = |request: reqwest::RequestBuilder| world.send(request.header("x-api-key", &ready.api_key));
    let body = json!({ "templateID": ready.default_snapshot, "timeout": TIMEOUT.as_secs() });
    let created = send(world.http.post(&url).json(&body)).expect(201).json();
    let id = created["sandboxID"].as_str().unwrap();
    let sandbox = world.track(&world.get(0, &format!("/sandbox/{id}")).expect(200).json());

    assert_eq!(created["isolation"], level);
    assert_eq!(send(world.http.get(format!("{url}/{id}"))).expect(200).json()["isolation"], level);
    assert_level(world, &sandbox, level);
}

fn assert_level_is_kept(world: &World, sandbox: &TestSandbox<'_>, level: &str) {
    move_away(world, sandbox);
    assert_level(world, sandbox, level);
    for (action, state) in [("stop", "stopped"), ("archive", "archived"), ("start", "started")] {
        post(world, sandbox, action);
        world.eventually(TIMEOUT, || {
            let info = world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
            (info["state"] == state, info)
        });
    }
    assert_level(world, sandbox, level);
}

fn new_sandboxes(world: &World) {
    assert_eq!(world.atoll(&["cluster", "isolation"]).unwrap().trim(), SHARED);
    let earlier = world.create(0);
    let tenant = Tenant::new(world, "guest");
    tenant.request(0, Method::PUT, "/cluster/isolation", Some(json!({ "isolation": GVISOR }))).expect(403);
    world.api(0, Method::PUT, "/cluster/isolation", Some(json!({ "isolation": "kata" }))).expect(400);
    let inverted = json!({ "isolation": SHARED, "minimum": GVISOR });
    world.api(0, Method::PUT, "/cluster/isolation", Some(inverted)).expect(400);

    set_levels(world, GVISOR, Some(SHARED));

    let later = world.create(1);
    assert_level(world, &later, GVISOR);
    assert_level(world, &world.create_with(1, on_shared_kernel()), SHARED);
    assert_e2b_level(world, GVISOR);
    assert_level(world, &world.track(&post(world, &earlier, "fork")), SHARED);

    set_levels(world, GVISOR, None);

    world.api(1, Method::POST, "/sandbox", Some(on_shared_kernel())).expect(403);
    world.api(1, Method::POST, &format!("/sandbox/{}/fork", earlier.id), Some(json!({}))).expect(403);
    assert_level_is_kept(world, &earlier, SHARED);

    let url = format!("{}/v2/sandboxes", world.cluster.api(0));
    let created = tenant.send(Method::POST, url.clone(), Some(json!({}))).json();
    let info = tenant.send(Method::GET, format!("{url}/{}", created["id"].as_str().unwrap()), None);
    assert_eq!(info.expect(200).json()["isolation"], GVISOR);

    set_levels(world, SHARED, None);

    assert_level(world, &world.create(1), SHARED);
    assert_e2b_level(world, SHARED);
    assert_level_is_kept(world, &later, GVISOR);
    assert_level(world, &world.track(&post(world, &later, "fork")), GVISOR);
}

fn pools_and_builds(world: &World) {
    let snapshot = &world.cluster.ready.default_snapshot;
    world.api(0, Method::POST, "/warm-pools", Some(json!({ "snapshot": snapshot, "pool": 1 }))).expect(201);
    let member_at = |level: &str| {
        world.eventually(TIMEOUT, || {
            let list = world.get(0, "/sandbox?includeWarm=true").expect(200).json();
            let is_ready = |item: &&Value| item["isolation"] == level && item["state"] == "started";
            let member = list["items"].as_array().unwrap().iter().find(is_ready).cloned();
            (member.is_some(), member.unwrap_or(list))
        })
    };
    member_at(SHARED);

    set_levels(world, GVISOR, None);

    let member = member_at(GVISOR);
    let claimed = world.create(0);
    assert_eq!(member["id"], claimed.id.as_str(), "the sandbox did not come from the warm pool");
    assert_level(world, &claimed, GVISOR);

    let dockerfile = format!("FROM {snapshot}\nUSER root\nRUN dmesg > /built-on");
    let built = world.create_and_wait(0, json!({ "buildInfo": { "dockerfileContent": dockerfile } }));
    assert!(world.exec(0, &built, "cat /built-on").1.contains("gVisor"));
}

fn init(world: &World) {
    let command = ["cluster", "init", "--region", "eu"];
    let first = ExtraNode::create(&world.cluster, "first", &command).unwrap();
    world.eventually(TIMEOUT, || {
        let request =
            world.http.get(format!("{}/api/cluster", first.http())).bearer_auth(first.output.trim());
        let response = world.try_send(request).ok().filter(|response| response.status == 200);
        let cluster = response.map(|response| response.json()).unwrap_or_default();
        (cluster["defaultIsolation"] == GVISOR && cluster["minIsolation"].is_null(), cluster)
    });

    let dir = tempfile::tempdir().unwrap();
    let mut on_docker = Command::new(ATOLL);
    on_docker.args(command).args(["--runtime", "docker", "--data-dir"]).arg(dir.path());
    let refused = on_docker.output().unwrap();
    let message = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && message.contains("does not offer gVisor"), "{message}");
}

fn weaker_label(world: &World) {
    let (ready, base) = (&world.cluster.ready, &world.cluster.node(1).http);
    let labels = &on_shared_kernel()["labels"];
    let build = json!({ "dockerfileContent": format!("FROM {}", ready.default_snapshot) });
    for (path, body) in [
        ("api/sandbox", json!({ "labels": labels })),
        ("api/sandbox", json!({ "labels": labels, "buildInfo": build })),
        ("api/v2/sandboxes", json!({ "labels": labels })),
        ("e2b/sandboxes", json!({ "templateID": ready.default_snapshot, "metadata": labels })),
    ] {
        let request = world.http.post(format!("{base}/{path}")).json(&body);
        let request = match path.starts_with("e2b") {
            true => request.header("x-api-key", &ready.api_key),
            false => request.bearer_auth(&ready.api_key),
        };
        let refusal = world.send(request).expect(403).body;
        assert!(refusal.contains("requires gVisor"), "{path}: {refusal}");
    }
}

fn without_gvisor(_: &World) {
    const HIDE_RUNSC: &str = r#"
        for runsc in /usr/{,local/}{bin,lib/atoll/gvisor}/runsc; do
            [ ! -e $runsc ] || mount --bind /dev/null $runsc
        done
        exec timeout 60 env PATH=/nowhere "$@""#;
    let init = ["cluster", "init", "--region", "eu"];
    for (command, opt_out) in [(&init[..], "--isolation shared-kernel"), (&["dev"], "--runtime embedded")] {
        let dir = tempfile::tempdir().unwrap();
        let mut atoll = Command::new("unshare");
        atoll.args(["--mount", "bash", "-ec", HIDE_RUNSC, "bash", ATOLL]).args(command);

        let output = atoll.arg("--data-dir").arg(dir.path()).output().unwrap();

        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{message}");
        assert!(message.contains("atoll node install-gvisor") && message.contains(opt_out), "{message}");
        assert!(!dir.path().join("identity").exists(), "{command:?} created a node");
    }
}

/// The embedded scripts equal those of the checkout, so they find the suite's build in the cache.
fn install_gvisor(_: &World) {
    let dir = tempfile::tempdir().unwrap();
    let mut atoll = Command::new(ATOLL);

    let output = atoll.args(["node", "install-gvisor", "gvisor"]).current_dir(dir.path()).output().unwrap();

    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !log.contains("building gVisor"), "{log}");
    let version = Command::new(dir.path().join("gvisor/runsc")).arg("--version").output().unwrap().stdout;
    assert!(String::from_utf8_lossy(&version).contains("+atoll."), "{version:?}");
}

/// The nodes also offer the shared kernel, so only the cluster's level keeps anything on gVisor.
fn development_cluster(world: &World) {
    let dir = tempfile::tempdir().unwrap();
    let s3 = S3::start(dir.path()).unwrap();
    let bucket = json!({
        "endpoint": s3.endpoint(), "bucket": BUCKET, "accessKeyId": ACCESS_KEY_ID, "secretAccessKey": SECRET_KEY,
    });
    for volume in [json!({ "name": "disk" }), json!({ "name": "bucket", "bucket": bucket })] {
        world.api(0, Method::POST, "/volumes", Some(volume.clone())).expect(200);
        let mut request = json!({ "volumes": [{ "volumeId": volume["name"], "mountPath": "/data" }] });
        assert_level(world, &world.create_with(0, request.clone()), GVISOR);
        request["labels"] = on_shared_kernel()["labels"].take();
        world.api(0, Method::POST, "/sandbox", Some(request)).expect(403);
    }
    assert_level(world, &world.create(1), GVISOR);
    weaker_label(world);

    set_levels(world, GVISOR, Some(SHARED));

    assert_level(world, &world.create_with(1, on_shared_kernel()), SHARED);
}

fn node_minimum(world: &World) {
    set_levels(world, SHARED, None);
    let sandbox = world.create(0);
    assert_level(world, &sandbox, GVISOR);
    let info = world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
    assert_eq!(info["sandboxClass"], "container", "the class must not depend on the node");
    assert_e2b_level(world, GVISOR);
    assert_level(world, &world.create_with(0, on_shared_kernel()), GVISOR);
}
