//! Tests a region that uploads checkpoints to an external S3 bucket. The region has five nodes, so it can
//! lose two. The tests run sequentially, and each leaves all nodes running.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::s3::{ACCESS_KEY_ID, BUCKET, S3, SECRET_KEY};
use libtest_mimic::Trial;
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::json;

use crate::catch_panic;
use crate::harness::world::{TestSandbox, World};

type TestCase = (&'static str, fn(&Region));

const TESTS: &[TestCase] = &[("doctor_checks_bucket_access", doctor)];
/// Tests in the `faults` suite.
const FAULT_TESTS: &[TestCase] = &[
    ("sandbox_fails_over_after_losing_owner_and_replica", both_killed),
    ("sandbox_fails_over_without_a_replica", never_replicated),
    ("unresponsive_bucket_only_delays_uploads", unresponsive),
    ("sandbox_does_not_start_from_corrupt_blobs", corrupt_blobs),
];

const NODES: usize = 5;
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Covers the 6 s until a node is marked down, plus fetching and starting the sandbox.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The first upload includes the base snapshot (about 750 MB), which the unoptimized test S3 server verifies
/// at 8 MB/s. Blobs that were already present are rechecked after 20 s.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(300);

pub fn tests() -> Vec<Trial> {
    let region = Arc::new(Mutex::new(None));
    let test = |suite: Suite, (name, test_fn): &TestCase| {
        let (region, test_fn) = (Arc::clone(&region), *test_fn);
        suite.test(&format!("bucket::{name}"), move || {
            let mut region = region.lock();
            let region = region.get_or_insert_with(Region::start);
            let result = catch_panic(|| test_fn(region));
            if result.is_err() {
                eprintln!("{}", region.world.cluster.logs());
            }
            result
        })
    };
    let fault_tests = FAULT_TESTS.iter().map(|test_fn| test(Suite::Faults, test_fn));
    TESTS.iter().map(|test_fn| test(Suite::Default, test_fn)).chain(fault_tests).collect()
}

struct Region {
    world: World,
    service: Mutex<S3>,
    dir: tempfile::TempDir,
}

impl Region {
    /// Starts the cluster, then adds the bucket as an operator would: by editing each configuration file and
    /// restarting the node.
    fn start() -> Region {
        let dir = tempfile::tempdir().unwrap();
        let service = S3::start(dir.path()).unwrap();
        let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
        let cluster = DevCluster::start(atoll, Runtime::Embedded, NODES, "eu").expect("the cluster starts");
        let region = Region { world: World::new(cluster), service: Mutex::new(service), dir };
        for node in 0..NODES {
            // The node's user can read the data directory.
            let key_file = region.world.cluster.node(node).data_dir.join("bucket.key");
            fs::write(&key_file, SECRET_KEY).unwrap();
            region.configure(&region.config_path(node), ACCESS_KEY_ID, &key_file);
            region.world.cluster.stop(node).unwrap();
            region.restart_nodes(&[node]);
        }
        region
    }

    fn config_path(&self, node: usize) -> PathBuf {
        self.world.cluster.node(node).restart_command.last().expect("config path").into()
    }

    fn configure(&self, config: &Path, access_key_id: &str, key_file: &Path) {
        let endpoint = self.service.lock().endpoint();
        let mut config = OpenOptions::new().append(true).open(config).unwrap();
        let key_file = key_file.display();
        write!(
            config,
            "\n[bucket]\nname = '{BUCKET}'\nendpoint = '{endpoint}'\nprefix = 'atoll'\naccess_key_id = '{access_key_id}'\n\
             secret_key_file = '{key_file}'\n"
        )
        .unwrap();
    }

    fn restart_nodes(&self, nodes: &[usize]) {
        for node in nodes {
            self.world.cluster.restart(*node).unwrap();
        }
        for node in nodes {
            let _response = self.world.eventually(READY_TIMEOUT, || {
                let request = self.world.http.get(format!("{}/health/ready", self.world.cluster.api(*node)));
                let response = self.world.try_send(request);
                (
                    response.as_ref().is_ok_and(|response| response.status == 200),
                    response.map(|response| response.body),
                )
            });
        }
    }

    /// Creates a sandbox, and writes `contents` to a file.
    fn sandbox_with_file(&self, contents: &str) -> TestSandbox<'_> {
        let sandbox = self.world.create_with(0, json!({ "user": "root" }));
        assert_eq!(
            self.world.exec(sandbox.owner, &sandbox, &format!("sh -c 'echo {contents} > /srv/file'")).0,
            0
        );
        sandbox
    }

    fn checkpointed_sandbox(&self, contents: &str) -> TestSandbox<'_> {
        let sandbox = self.sandbox_with_file(contents);
        self.checkpoint(&sandbox);
        sandbox
    }

    fn checkpoint(&self, sandbox: &TestSandbox<'_>) {
        let path = format!("/sandbox/{}/backup", sandbox.id);
        self.world.api(sandbox.owner, Method::POST, &path, None).expect(200);
    }

    fn wait_for_upload(&self, owner: usize) {
        self.world.eventually(UPLOAD_TIMEOUT, || {
            let behind = self.metric(owner, "atoll_bucket_sandboxes_behind");
            (behind == 0.0, behind)
        });
    }

    fn metric(&self, node: usize, name: &str) -> f64 {
        let url = format!("{}/metrics", self.world.cluster.node(node).http);
        let page = self.world.send(self.world.http.get(url).bearer_auth(&self.world.cluster.ready.api_key));
        let line =
            page.body.lines().find(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(' ')));
        let value = line.and_then(|line| line.rsplit(' ').next()?.parse().ok());
        value.unwrap_or_else(|| panic!("no {name} in {}", page.body))
    }

    fn bucket_blobs(&self) -> BTreeSet<PathBuf> {
        self.service.lock().objects("/blobs/").into_iter().collect()
    }

    /// Returns the nodes, other than the owner, whose local store has any of `objects`.
    fn holders(&self, owner: usize, objects: &BTreeSet<PathBuf>) -> Vec<usize> {
        let names: BTreeSet<OsString> =
            objects.iter().filter_map(|path| Some(path.file_name()?.to_owned())).collect();
        let holds = |node: &usize| {
            let blobs = self.world.cluster.node(*node).data_dir.join("store/blobs/sha256");
            fs::read_dir(blobs).unwrap().flatten().any(|blob| names.contains(&blob.file_name()))
        };
        (0..NODES).filter(|node| *node != owner).filter(holds).collect()
    }

    /// Reads the test file through `entry_node`, once the sandbox responds.
    fn read_file(&self, entry_node: usize, sandbox: &TestSandbox<'_>) -> String {
        let run = json!({ "command": "cat /srv/file" });
        self.world.eventually(FAILOVER_TIMEOUT, || {
            let request =
                self.world.toolbox(entry_node, sandbox, Method::POST, "/process/execute").json(&run);
            let response = self.world.send(request);
            (response.status == 200, response.body)
        });
        self.world.exec(entry_node, sandbox, "cat /srv/file").1
    }

    /// Counts the blobs that all nodes have fetched from the bucket. A replicating node may fetch a blob
    /// before the sandbox's new owner does.
    fn fetch_count(&self) -> usize {
        let nodes = (0..NODES).map(|node| self.world.cluster.node(node).data_dir.join("node.log"));
        let logs = nodes.map(|log| fs::read_to_string(log).unwrap());
        logs.map(|log| log.matches("no node has the blob; fetching it from the bucket").count()).sum()
    }

    fn owner(&self, entry_node: usize, sandbox: &TestSandbox<'_>) -> usize {
        let info = self.sandbox_info(entry_node, sandbox);
        self.world.cluster.node_by_id(info["runnerId"].as_str().unwrap()).unwrap().0
    }

    fn sandbox_info(&self, entry_node: usize, sandbox: &TestSandbox<'_>) -> serde_json::Value {
        self.world.get(entry_node, &format!("/sandbox/{}", sandbox.id)).expect(200).json()
    }
}

fn doctor(region: &Region) {
    let run_doctor = |config: &Path| {
        let output = Command::new(env!("CARGO_BIN_EXE_atoll"))
            .args(["doctor", "--config"])
            .arg(config)
            .output()
            .expect("atoll runs");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let healthy = run_doctor(&region.config_path(0));
    assert!(healthy.contains("the bucket copies can be written and read"), "{healthy}");
    assert!(healthy.contains("started and resolved a name"), "{healthy}");

    let with_other_key = region.dir.path().join("node.toml");
    let config = fs::read_to_string(region.config_path(0)).unwrap();
    fs::write(&with_other_key, config.replace(ACCESS_KEY_ID, "somebody")).unwrap();
    let rejected = run_doctor(&with_other_key);
    assert!(rejected.contains("wrong   the bucket copies: the bucket refuses this key"), "{rejected}");
}

fn both_killed(region: &Region) {
    let (before, fetched) = (region.bucket_blobs(), region.fetch_count());
    let sandbox = region.checkpointed_sandbox("kept");
    region.wait_for_upload(sandbox.owner);
    let mut lost = region.holders(sandbox.owner, &(&region.bucket_blobs() - &before));
    assert_eq!(lost.len(), 1, "expected one replica node: {lost:?}");
    lost.push(sandbox.owner);
    let entry_node = (0..NODES).find(|node| !lost.contains(node)).unwrap();

    region.world.cluster.kill_all(&lost).unwrap();

    assert_eq!(region.read_file(entry_node, &sandbox), "kept\n");
    assert!(region.owner(entry_node, &sandbox) != sandbox.owner && region.fetch_count() > fetched);
    region.restart_nodes(&lost);
}

fn never_replicated(region: &Region) {
    let others = [1, 2, 3, 4];
    let cordon = |entry_node: usize, method: &Method| {
        for node in others {
            let path = format!("/cluster/nodes/{}/cordon", region.world.cluster.node(node).id);
            region.world.eventually(FAILOVER_TIMEOUT, || {
                let response = region.world.api(entry_node, method.clone(), &path, None);
                (response.status < 300, response.body)
            });
        }
    };
    let accept_replicas = |accept| {
        for node in others {
            region.world.cluster.set_store_writable(node, accept).unwrap();
        }
    };
    accept_replicas(false);
    cordon(0, &Method::PUT);
    let health = || region.metric(0, "atoll_region_nodes{health=\"cordoned\"}");
    region.world.eventually(FAILOVER_TIMEOUT, || (health() == 4.0, health()));
    let sandbox = region.sandbox_with_file("alone");
    assert_eq!(sandbox.owner, 0);
    // Only the bucket can save the checkpoint, and a node's first upload takes longer than other requests wait.
    let world = &region.world;
    let url = format!("{}/api/sandbox/{}/backup", world.cluster.node(0).http, sandbox.id);
    let request = world.http.post(url).bearer_auth(&world.cluster.ready.api_key);
    world.send(request.timeout(UPLOAD_TIMEOUT)).expect(200);
    assert!(region.metric(0, "atoll_sandboxes_without_copy") >= 1.0);
    region.service.lock().stop();
    let fetched = region.fetch_count();
    region.world.cluster.kill(0).unwrap();
    accept_replicas(true);
    cordon(1, &Method::DELETE);
    // The new owner waits for the bucket.
    region.world.eventually(FAILOVER_TIMEOUT, || {
        let owner = region.owner(1, &sandbox);
        (owner != 0 && region.metric(owner, "atoll_bucket_up") == 0.0, owner)
    });
    region.service.lock().resume().unwrap();

    assert_eq!(region.read_file(1, &sandbox), "alone\n");
    assert!(region.owner(1, &sandbox) != sandbox.owner && region.fetch_count() > fetched);
    region.restart_nodes(&[0]);
}

fn unresponsive(region: &Region) {
    let sandbox = region.checkpointed_sandbox("first");
    region.wait_for_upload(sandbox.owner);
    region.service.lock().hang().unwrap();

    let start = Instant::now();
    region.world.exec(sandbox.owner, &sandbox, "sh -c 'echo second > /srv/file'");
    region.checkpoint(&sandbox);
    let path = format!("/sandbox/{}/stop", sandbox.id);
    region.world.api(sandbox.owner, Method::POST, &path, None).expect(200);
    region.world.eventually(FAILOVER_TIMEOUT, || {
        let state = region.sandbox_info(sandbox.owner, &sandbox)["state"].clone();
        (state == "stopped", state)
    });
    let elapsed = start.elapsed();
    assert!(elapsed < Duration::from_secs(20), "{elapsed:?}");
    assert!(region.metric(sandbox.owner, "atoll_bucket_sandboxes_behind") >= 1.0);

    region.service.lock().resume().unwrap();
    // Pending S3 requests time out after a minute.
    region.world.eventually(UPLOAD_TIMEOUT, || {
        let behind = region.metric(sandbox.owner, "atoll_bucket_sandboxes_behind");
        (behind == 0.0, behind)
    });
}

fn corrupt_blobs(region: &Region) {
    let before = region.bucket_blobs();
    let sandbox = region.checkpointed_sandbox("whole");
    region.wait_for_upload(sandbox.owner);
    let new_blobs = &region.bucket_blobs() - &before;
    let mut lost = region.holders(sandbox.owner, &new_blobs);
    lost.push(sandbox.owner);
    let entry_node = (0..NODES).find(|node| !lost.contains(node)).unwrap();
    for path in new_blobs {
        let mut content = fs::read(&path).unwrap();
        *content.last_mut().unwrap() ^= 1;
        fs::write(&path, content).unwrap();
    }

    region.world.cluster.kill_all(&lost).unwrap();

    region.world.eventually(FAILOVER_TIMEOUT, || {
        let info = region.sandbox_info(entry_node, &sandbox);
        let reason = info["errorReason"].as_str().unwrap_or_default();
        (info["state"] == "error" && reason.starts_with("the only remaining copy is damaged"), info)
    });
    region.restart_nodes(&lost);
    let path = format!("/sandbox/{}/start", sandbox.id);
    region.world.eventually(FAILOVER_TIMEOUT, || {
        let response = region.world.api(entry_node, Method::POST, &path, None);
        (response.json()["state"] == "started", response.body)
    });
    assert_eq!(region.read_file(entry_node, &sandbox), "whole\n");
}
