//! Tests what nodes keep on their own disks: the reserve, the files of deleted sandboxes, and corrupt files.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_wait::TIMEOUT;
use libtest_mimic::{Failed, Trial};
use reqwest::Method;
use serde_json::{Value, json};

use crate::catch_panic;
use crate::harness::small_disk::SmallDisk;
use crate::harness::world::{TestSandbox, World};
use crate::images::catalogue::{ExternalRegistry, wait_for_snapshot};
use crate::storage::checkpoints;

pub fn tests() -> Vec<Trial> {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let separate = move |nodes| DevCluster::start_with_separate_layers(atoll, Runtime::Embedded, nodes, &[]);
    vec![
        Suite::Faults.test("node_disk::checkpoints_leave_the_reserve_and_a_freeze_is_explained", move || {
            let disk = SmallDisk::mount(4);
            run(DevCluster::start_below(&disk.path(), atoll, 1), |world| full_disk(world, &disk))
        }),
        Suite::Faults
            .test("node_disk::a_deleted_sandbox_leaves_no_files_in_any_layer_directory", move || {
                run(separate(2), deleted_sandbox)
            }),
        Suite::Faults.test("node_disk::a_corrupt_deduplicated_file_reaches_no_new_image", move || {
            run(separate(1), corrupt_file)
        }),
        Suite::Slow
            .test("node_disk::a_corrupt_or_missing_base_of_a_patch_is_repaired_or_reported", move || {
                run(separate(2), damaged_base)
            }),
    ]
}

fn run(cluster: anyhow::Result<DevCluster>, scenario: impl FnOnce(&World)) -> Result<(), Failed> {
    let world = World::new(cluster.map_err(|error| format!("{error:#}"))?);
    catch_panic(|| scenario(&world)).inspect_err(|_| eprintln!("{}", world.cluster.logs()))
}

fn post(world: &World, sandbox: &TestSandbox<'_>, action: &str, body: Value) -> Value {
    world.api(0, Method::POST, &format!("/sandbox/{}/{action}", sandbox.id), Some(body)).expect(200).json()
}

fn info(world: &World, sandbox: &TestSandbox<'_>) -> Value {
    world.get(0, &format!("/sandbox/{}", sandbox.id)).json()
}

fn full_disk(world: &World, disk: &SmallDisk) {
    let [large, neighbour, idle] =
        [(); 3].map(|()| world.create_and_wait(0, json!({ "checkpointInterval": 0 })));
    assert_eq!(world.exec(0, &large, "yes | head -c 700M > large && sync large").0, 0);

    // With the larger amount, a part of the checkpoint would fit outside the reserve.
    for free_mib in [620, 1500] {
        disk.leave_free(free_mib << 20);
        let (stopped, lowest) = std::thread::scope(|scope| {
            let stop = scope.spawn(|| post(world, &large, "stop", json!({})));
            let (mut lowest, started_at) = (u64::MAX, Instant::now());
            while !stop.is_finished() || started_at.elapsed() < Duration::from_secs(2) {
                lowest = lowest.min(disk.free_bytes());
                std::thread::sleep(Duration::from_millis(2));
            }
            (stop.join().unwrap(), lowest)
        });
        assert!(lowest >> 20 > free_mib - 32, "only {} of {free_mib} MiB were free", lowest >> 20);
        assert_eq!(stopped["backupState"], "Error", "{stopped}");
        assert!(stopped["backupErrorReason"].as_str().unwrap().contains("cannot store 701 MiB"), "{stopped}");
        assert_eq!(world.exec(0, &neighbour, "echo fine | tee file"), (0, "fine\n".to_owned()));
        post(world, &large, "start", json!({}));
    }
    disk.leave_free(620 << 20);
    assert_eq!(world.exec(0, &idle, "echo small > file").0, 0);
    assert_eq!(post(world, &idle, "stop", json!({}))["backupState"], "Completed");

    world.exec(0, &neighbour, "(sleep 1; yes | head -c 400M > large; echo done > file) > /dev/null 2>&1 &");
    let reason = || info(world, &neighbour)["errorReason"].as_str().map(str::to_owned);
    world.eventually(TIMEOUT, || (reason().is_some_and(|reason| reason.contains("out of disk space")), ()));
    assert_eq!(info(world, &large)["errorReason"], Value::Null);

    disk.clear();
    world.eventually(TIMEOUT, || (reason().is_none(), ()));
    world.eventually(TIMEOUT, || (world.exec(0, &neighbour, "cat file").1 == "done\n", ()));
    assert_eq!(post(world, &large, "stop", json!({}))["backupState"], "Completed");
}

fn deleted_sandbox(world: &World) {
    let has_file = |node: usize, name: &str| {
        let layers = fs::read_dir(layers_dir(world, node)).unwrap();
        layers.flatten().any(|layer| layer.path().join("root/var/tmp").join(name).exists())
    };
    let [deleted, kept] = ["deleted", "kept"].map(|name| {
        let sandbox = world.create_and_wait(0, json!({}));
        assert_eq!(world.exec(0, &sandbox, &format!("echo {name} > /var/tmp/{name}")).0, 0);
        post(world, &sandbox, "checkpoints", json!({ "name": "first" }));
        post(world, &sandbox, "checkpoints/first/restore", json!({}));
        assert!(has_file(sandbox.owner, name));
        sandbox
    });

    drop(deleted);

    world.eventually(TIMEOUT, || ((0..2).all(|node| !has_file(node, "deleted")), ()));
    assert!(has_file(kept.owner, "kept"));
    assert_eq!(world.exec(0, &kept, "cat /var/tmp/kept"), (0, "kept\n".to_owned()));
}

fn corrupt_file(world: &World) {
    const CONTENT: &str = "a file that two images share";
    let push = |registry: &ExternalRegistry, name: &str| {
        registry.push_compressed(world, name, |root| {
            fs::create_dir_all(root).unwrap();
            fs::write(root.join("shared"), CONTENT).unwrap();
            // Smaller layers are not indexed.
            let mut random = std::io::Read::take(File::open("/dev/urandom").unwrap(), 2 << 20);
            std::io::copy(&mut random, &mut File::create(root.join("filler")).unwrap()).unwrap();
        })
    };
    let pull_and_read = |name: &str, image: &str| {
        world
            .api(0, Method::POST, "/snapshots", Some(json!({ "name": name, "imageName": image })))
            .expect(200);
        assert_eq!(wait_for_snapshot(world, 0, name)["state"], "active");
        let sandbox = world.create_and_wait(0, json!({ "snapshot": name }));
        assert_eq!(world.exec(0, &sandbox, "cat /shared"), (0, CONTENT.to_owned()), "{name}");
    };
    let flip_bit = || {
        let mut objects =
            fs::read_dir(layers_dir(world, 0).join("objects")).unwrap().map(|it| it.unwrap().path());
        let object = objects.find(|path| fs::read(path).unwrap() == CONTENT.as_bytes());
        let object = object.expect("this test needs Linux 6.8 and FUSE");
        File::options().write(true).open(object).unwrap().write_all_at(b"c", 0).unwrap();
    };
    let registries = [(); 2].map(|()| ExternalRegistry::start());
    let (first, second) = (push(&registries[0], "first:1"), push(&registries[1], "second:1"));
    pull_and_read("first", &first);

    flip_bit();
    pull_and_read("another-layer", &second);
    flip_bit();
    pull_and_read("same-layer", &first);
}

fn damaged_base(world: &World) {
    const FILE_BYTES: u64 = 9_000_000;
    let store = |node: usize| world.cluster.node(node).data_dir.join("store");
    for case in ["corrupt", "missing", "without-replica"] {
        let sandbox = world.create_and_wait(0, json!({ "checkpointInterval": 0 }));
        let shell = |command: &str| checkpoints::run(world, &sandbox, command);
        let line = format!("base-{case}");
        shell(&format!("yes {line} | head -c {FILE_BYTES} > db"));
        post(world, &sandbox, "backup", json!({}));
        let expected = shell("printf row | dd of=db conv=notrunc 2> /dev/null && cksum db");
        // A checkpoint with patches is not unpacked before a rollback, so the rollback reads the base's blob.
        post(world, &sandbox, "checkpoints", json!({ "name": "patched", "memory": false }));
        shell("echo later > db");

        let is_base = |path: &PathBuf| {
            path.metadata().is_ok_and(|metadata| metadata.len() / FILE_BYTES == 1)
                && fs::read(path).unwrap().windows(line.len()).any(|window| window == line.as_bytes())
        };
        let blobs = fs::read_dir(store(sandbox.owner).join("blobs/sha256")).unwrap();
        let bases: Vec<PathBuf> = blobs.map(|blob| blob.unwrap().path()).filter(is_base).collect();
        let [base] = &bases[..] else { panic!("{case}: the file should be stored once: {bases:?}") };
        let (intact, digest) = (fs::read(base).unwrap(), base.file_name().unwrap().to_str().unwrap());
        match case {
            "missing" => fs::remove_file(base).unwrap(),
            _ => File::options().write(true).open(base).unwrap().write_all_at(b"rot", 5 << 20).unwrap(),
        }
        if case == "without-replica" {
            let other = store(1 - sandbox.owner);
            let (replica, hidden) = (other.join("blobs/sha256").join(digest), other.join("hidden"));
            fs::rename(&replica, &hidden).unwrap();
            let path = format!("/sandbox/{}/checkpoints/patched/restore", sandbox.id);
            let error = world.api(0, Method::POST, &path, Some(json!({}))).expect(503).body;
            assert!(error.contains("the sandbox is unchanged") && error.contains(digest), "{error}");
            assert_eq!(shell("cat db"), "later\n");
            fs::rename(hidden, replica).unwrap();
        }

        post(world, &sandbox, "checkpoints/patched/restore", json!({}));

        assert_eq!(shell("cksum db"), expected, "{case}");
        assert!(fs::read(base).unwrap() == intact, "{case}: the owner's copy was not repaired");
    }
}

fn layers_dir(world: &World, node: usize) -> PathBuf {
    world.cluster.runner_dir(node).join("layers")
}
