//! Starts sandboxes from images that are still on other nodes, while sources and the owner fail.

use std::fs;
use std::path::{Path, PathBuf};

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_wait::TIMEOUT;
use libtest_mimic::{Failed, Trial};
use reqwest::Method;
use serde_json::json;

use crate::catch_panic;
use crate::harness::world::{TestSandbox, World};
use crate::images::catalogue::{ExternalRegistry, wait_for_snapshot};

/// Large enough to be indexed, and to affect placement.
const FILLER_BYTES: usize = 8 << 20;

pub fn tests() -> Vec<Trial> {
    const READS: &str = "lazy_images::reads_survive_restarts_and_the_loss_of_sources";
    const REPLICAS: &str =
        "lazy_images::unpacking_nodes_start_a_pulled_image_without_its_registry_and_puller";
    let read_timeout = ("ATOLL_RUNTIME_IMAGE_READ_TIMEOUT_S", "20");
    let unpacking = ("ATOLL_RUNTIME_LAZY_IMAGES", "false");
    vec![
        Suite::Faults.test(READS, move || run(Runtime::Embedded, read_timeout, lazy_reads)),
        Suite::Gvisor.test(READS, move || run(Runtime::Gvisor, read_timeout, lazy_reads)),
        Suite::Faults.test(REPLICAS, move || run(Runtime::Embedded, unpacking, replicas)),
    ]
}

fn run(runtime: Runtime, (setting, value): (&str, &str), scenario: fn(&World)) -> Result<(), Failed> {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let cluster = DevCluster::start_with_separate_layers(atoll, runtime, 3, &[(setting, value.to_owned())]);
    let world = World::new(cluster.map_err(|error| format!("{error:#}"))?);
    catch_panic(|| scenario(&world)).inspect_err(|_| eprintln!("{}", world.cluster.logs()))
}

fn replicas(world: &World) {
    pull_image(world);
    let has_blob = |node: &usize| layer_blob(world, *node).is_some();
    assert_eq!((0..3).filter(has_blob).count(), 2, "an active snapshot has a replica");
    let puller = (0..3).find(|node| node_log(world, *node).contains("snapshot ready")).unwrap();

    world.cluster.kill(puller).unwrap();

    world.eventually(TIMEOUT, || ((0..3).all(|node| has_blob(&node)), "the lost replica is not replaced"));
    let sandbox = world.create_and_wait((puller + 1) % 3, json!({ "snapshot": "lazy" }));
    assert_reads(world, &sandbox, "demand");
    assert!((0..3).all(|node| indexed_layer(world, node).is_none()));
}

fn lazy_reads(world: &World) {
    let cluster = &world.cluster;
    pull_image(world);
    let puller = (0..3).find(|node| indexed_layer(world, *node).is_some());
    let puller = puller.expect("the pull indexes the layer; this test needs Linux 6.8 and FUSE");
    let (warmed, owner) = ((puller + 1) % 3, (puller + 2) % 3);
    let set = |subcommand, node: usize| world.atoll(&["node", subcommand, &cluster.node(node).name]).unwrap();
    let create = || world.create_and_wait(owner, json!({ "snapshot": "lazy" }));

    let first = create();
    assert_eq!(first.owner, puller, "placement prefers the node that has the image");
    assert_reads(world, &first, "profiled");
    drop(first);
    set("cordon", owner);
    world.atoll(&["snapshot", "warm", "lazy"]).unwrap();
    assert!(is_complete(world, warmed) && indexed_layer(world, owner).is_none());

    // Without the blob, the owner's image stays incomplete.
    let blob_path = layer_blob(world, puller).unwrap();
    let blob = fs::read(&blob_path).unwrap();
    (0..3).filter_map(|node| layer_blob(world, node)).for_each(|path| fs::remove_file(path).unwrap());
    set("uncordon", owner);
    set("cordon", puller);
    set("cordon", warmed);
    world.eventually(TIMEOUT, || {
        let response = world.api(owner, Method::POST, "/sandbox", Some(json!({ "snapshot": "lazy" })));
        (response.status == 200 && world.track(&response.json()).owner == owner, response.body)
    });
    let sandbox = create();
    assert_eq!(sandbox.owner, owner);
    assert!(!node_log(world, owner).contains("ImageMissing"), "fetching an image is not a failure");
    assert!(object(world, owner, "demand").is_none());
    assert_reads(world, &sandbox, "demand");
    assert_eq!(
        world.exec(owner, &sandbox, "echo ' more' >> /data/append; cat /data/append"),
        (0, "append more\n".to_owned())
    );

    // One of these reads goes to the corrupt copy first.
    for (node, name) in [(puller, "corrupt1"), (warmed, "corrupt2")] {
        fs::write(object(world, node, name).unwrap(), name.to_uppercase()).unwrap();
        assert_reads(world, &sandbox, name);
    }

    restart(world, &sandbox);
    assert_reads(world, &sandbox, "restart");
    cluster.kill_runner(puller).unwrap();
    assert_reads(world, &sandbox, "failover");
    cluster.kill_runner(warmed).unwrap();
    assert_read_fails(world, &sandbox);
    assert_reads(world, &sandbox, "demand");

    fs::write(blob_path, blob).unwrap();
    [puller, warmed].into_iter().for_each(|node| cluster.restart_runner(node).unwrap());
    world.eventually(TIMEOUT, || (is_complete(world, owner) && !has_gate(world, owner), ()));
    assert_reads(world, &sandbox, "lost");
    assert_reads(world, &sandbox, "filled");
}

/// Creates the snapshot `lazy`, in which each file in `/data` contains its name. The registry then stops.
pub fn pull_image(world: &World) {
    let registry = ExternalRegistry::start();
    let image = registry.push_compressed(world, "lazy:1", |root| {
        use std::os::unix::fs::PermissionsExt;
        let data = root.join("data");
        fs::create_dir_all(&data).unwrap();
        for name in "profiled demand append corrupt1 corrupt2 restart failover lost filled".split(' ') {
            fs::write(data.join(name), name).unwrap();
            fs::set_permissions(data.join(name), fs::Permissions::from_mode(0o666)).unwrap();
        }
        fs::create_dir_all(root.join("home/user")).unwrap();
        fs::set_permissions(root.join("home/user"), fs::Permissions::from_mode(0o777)).unwrap();
        let mut random = std::io::Read::take(fs::File::open("/dev/urandom").unwrap(), FILLER_BYTES as u64);
        std::io::copy(&mut random, &mut fs::File::create(root.join("filler")).unwrap()).unwrap();
    });
    world.api(0, Method::POST, "/snapshots", Some(json!({ "name": "lazy", "imageName": image }))).expect(200);
    let snapshot = wait_for_snapshot(world, 0, "lazy");
    assert_eq!(snapshot["state"], "active", "{snapshot}");
}

fn restart(world: &World, sandbox: &TestSandbox<'_>) {
    let (cluster, owner) = (&world.cluster, sandbox.owner);
    cluster.stop(owner).unwrap();
    cluster.kill_runner(owner).unwrap();
    cluster.restart_runner(owner).unwrap();
    cluster.restart(owner).unwrap();
    world.eventually(TIMEOUT, || {
        let status = world
            .try_send(world.toolbox(owner, sandbox, Method::GET, "/version"))
            .map(|response| response.status);
        (matches!(status, Ok(200)), status.ok())
    });
}

#[track_caller]
fn assert_reads(world: &World, sandbox: &TestSandbox<'_>, name: &str) {
    assert_eq!(world.exec(sandbox.owner, sandbox, &format!("cat /data/{name}")), (0, name.to_owned()));
}

fn assert_read_fails(world: &World, sandbox: &TestSandbox<'_>) {
    assert!(has_gate(world, sandbox.owner));
    let (code, output) = world.exec(sandbox.owner, sandbox, "cat /data/lost 2>&1");
    assert!(code != 0 && output.contains("Input/output error"), "{output}");
    world.eventually(TIMEOUT, || {
        let info = world.get(sandbox.owner, &format!("/sandbox/{}", sandbox.id)).json();
        (info["errorReason"].as_str().is_some_and(|reason| reason.contains("could not be read")), info)
    });
}

fn node_log(world: &World, node: usize) -> String {
    fs::read_to_string(world.cluster.node(node).data_dir.join("node.log")).unwrap()
}

fn entries(dir: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn indexed_layer(world: &World, node: usize) -> Option<PathBuf> {
    entries(world.cluster.runner_dir(node).join("layers"))
        .find(|dir| dir.extension() == Some("indexed".as_ref()))
}

fn is_complete(world: &World, node: usize) -> bool {
    indexed_layer(world, node).is_some_and(|dir| !dir.join("incomplete").exists())
}

fn object(world: &World, node: usize, content: &str) -> Option<PathBuf> {
    entries(indexed_layer(world, node)?.join("data"))
        .find(|path| fs::read(path).unwrap() == content.as_bytes())
}

/// The layer is the only large blob, because the built-in snapshots are seeds.
pub fn layer_blob(world: &World, node: usize) -> Option<PathBuf> {
    entries(world.cluster.node(node).data_dir.join("store/blobs/sha256"))
        .find(|path| fs::metadata(path).is_ok_and(|blob| blob.len() >= FILLER_BYTES as u64))
}

fn has_gate(world: &World, node: usize) -> bool {
    let is_gate = |process: &PathBuf| {
        fs::read(process.join("cmdline")).is_ok_and(|line| line.ends_with(b"image-gate\0"))
    };
    let mut files = entries("/proc".into()).filter(is_gate).flat_map(|process| entries(process.join("fd")));
    files.any(|fd| fs::read_link(fd).is_ok_and(|path| path.starts_with(world.cluster.runner_dir(node))))
}
