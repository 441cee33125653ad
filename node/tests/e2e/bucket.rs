//! Tests a region that uploads checkpoints to an external S3 bucket. The region has five nodes, so it can
//! lose two. The tests run sequentially, and each leaves all nodes running.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::s3::{ACCESS_KEY_ID, BUCKET, S3, SECRET_KEY};
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::json;

use crate::caught;
use crate::world::{Made, World};

type Rule = (&'static str, fn(&Region));

const RULES: &[Rule] = &[("doctor_checks_bucket_access", doctor)];
/// Tests in the `faults` suite.
const LONG: &[Rule] = &[
    ("sandbox_fails_over_after_losing_owner_and_replica", both_killed),
    ("sandbox_fails_over_without_a_replica", never_copied),
    ("unresponsive_bucket_only_delays_uploads", silent),
    ("sandbox_does_not_start_from_corrupt_blobs", damaged),
];

const NODES: usize = 5;
const SERVES_WITHIN: Duration = Duration::from_secs(60);
/// Covers the 6 s until a node is marked down, plus fetching and starting the sandbox.
const GOES_ON_WITHIN: Duration = Duration::from_secs(60);
/// The first upload includes the base snapshot (about 750 MB), which the unoptimized test S3 server verifies
/// at 8 MB/s. Blobs that were already present are rechecked after 20 s.
const UPLOADED_WITHIN: Duration = Duration::from_secs(300);

pub fn trials() -> Vec<Trial> {
    let region = Arc::new(Mutex::new(None));
    let trial = |suite: Suite, (name, rule): &Rule| {
        let (region, rule) = (Arc::clone(&region), *rule);
        suite.test(&format!("bucket::{name}"), move || {
            let mut region = region.lock().unwrap_or_else(PoisonError::into_inner);
            let region = region.get_or_insert_with(Region::start);
            let ended = caught(|| rule(region));
            if ended.is_err() {
                eprintln!("{}", region.world.cluster.logs());
            }
            ended
        })
    };
    let long = LONG.iter().map(|rule| trial(Suite::Faults, rule));
    RULES.iter().map(|rule| trial(Suite::Default, rule)).chain(long).collect()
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
            region.configure(&region.config_of(node), ACCESS_KEY_ID, &key_file);
            region.world.cluster.stop(node).unwrap();
            region.bring_back(&[node]);
        }
        region
    }

    fn config_of(&self, node: usize) -> PathBuf {
        self.world.cluster.node(node).restart_command.last().expect("config path").into()
    }

    fn configure(&self, config: &Path, access_key_id: &str, key_file: &Path) {
        let endpoint = self.service.lock().unwrap().endpoint();
        let mut config = OpenOptions::new().append(true).open(config).unwrap();
        let key_file = key_file.display();
        write!(
            config,
            "\n[bucket]\nname = '{BUCKET}'\nendpoint = '{endpoint}'\nprefix = 'atoll'\naccess_key_id = '{access_key_id}'\n\
             secret_key_file = '{key_file}'\n"
        )
        .unwrap();
    }

    fn bring_back(&self, nodes: &[usize]) {
        for node in nodes {
            self.world.cluster.restart(*node).unwrap();
        }
        for node in nodes {
            let _answer = self.world.eventually(SERVES_WITHIN, || {
                let request = self.world.http.get(format!("{}/health/ready", self.world.cluster.api(*node)));
                let answer = self.world.try_send(request);
                (answer.as_ref().is_ok_and(|answer| answer.status == 200), answer.map(|answer| answer.body))
            });
        }
    }

    /// Creates a sandbox, writes `contents` to a file and takes a checkpoint.
    fn working(&self, says: &str) -> Made<'_> {
        let made = self.world.create_with(0, json!({ "user": "root" }));
        assert_eq!(self.world.exec(made.owner, &made, &format!("sh -c 'echo {says} > /srv/file'")).0, 0);
        self.save(&made);
        made
    }

    fn save(&self, sandbox: &Made<'_>) {
        let path = format!("/sandbox/{}/backup", sandbox.id);
        self.world.api(sandbox.owner, Method::POST, &path, None).expect(200);
    }

    fn until_uploaded(&self, owner: usize) {
        self.world.eventually(UPLOADED_WITHIN, || {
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

    fn in_bucket(&self) -> BTreeSet<PathBuf> {
        self.service.lock().unwrap().objects("/blobs/").into_iter().collect()
    }

    /// Returns the nodes, other than the owner, whose local store has any of `objects`.
    fn holders(&self, owner: usize, objects: &BTreeSet<PathBuf>) -> Vec<usize> {
        let there: BTreeSet<OsString> =
            objects.iter().filter_map(|path| Some(path.file_name()?.to_owned())).collect();
        let holds = |node: &usize| {
            let blobs = self.world.cluster.node(*node).data_dir.join("store/blobs/sha256");
            fs::read_dir(blobs).unwrap().flatten().any(|blob| there.contains(&blob.file_name()))
        };
        (0..NODES).filter(|node| *node != owner).filter(holds).collect()
    }

    /// Reads the test file through `entry_node`, once the sandbox responds.
    fn file(&self, door: usize, sandbox: &Made<'_>) -> String {
        let run = json!({ "command": "cat /srv/file" });
        self.world.eventually(GOES_ON_WITHIN, || {
            let request = self.world.toolbox(door, sandbox, Method::POST, "/process/execute").json(&run);
            let answer = self.world.send(request);
            (answer.status == 200, answer.body)
        });
        self.world.exec(door, sandbox, "cat /srv/file").1
    }

    /// Counts the blobs that all nodes have fetched from the bucket. A replicating node may fetch a blob
    /// before the sandbox's new owner does.
    fn fetched(&self) -> usize {
        let nodes = (0..NODES).map(|node| self.world.cluster.node(node).data_dir.join("node.log"));
        let logs = nodes.map(|log| fs::read_to_string(log).unwrap());
        logs.map(|log| log.matches("no node has the blob; fetching it from the bucket").count()).sum()
    }

    fn owner(&self, door: usize, sandbox: &Made<'_>) -> usize {
        let shown = self.shown(door, sandbox);
        self.world.cluster.node_by_id(shown["runnerId"].as_str().unwrap()).unwrap().0
    }

    fn shown(&self, door: usize, sandbox: &Made<'_>) -> serde_json::Value {
        self.world.get(door, &format!("/sandbox/{}", sandbox.id)).expect(200).json()
    }
}

fn doctor(region: &Region) {
    let said = |config: &Path| {
        let output = Command::new(env!("CARGO_BIN_EXE_atoll"))
            .args(["doctor", "--config"])
            .arg(config)
            .output()
            .expect("atoll runs");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let well = said(&region.config_of(0));
    assert!(well.contains("the bucket copies can be written and read"), "{well}");

    let with_other_key = region.dir.path().join("node.toml");
    let config = fs::read_to_string(region.config_of(0)).unwrap();
    fs::write(&with_other_key, config.replace(ACCESS_KEY_ID, "somebody")).unwrap();
    let refused = said(&with_other_key);
    assert!(refused.contains("wrong   the bucket copies: the bucket refuses this key"), "{refused}");
}

fn both_killed(region: &Region) {
    let (before, fetched) = (region.in_bucket(), region.fetched());
    let sandbox = region.working("kept");
    region.until_uploaded(sandbox.owner);
    let mut lost = region.holders(sandbox.owner, &(&region.in_bucket() - &before));
    assert_eq!(lost.len(), 1, "expected one replica node: {lost:?}");
    lost.push(sandbox.owner);
    let door = (0..NODES).find(|node| !lost.contains(node)).unwrap();

    region.world.cluster.kill_all(&lost).unwrap();

    assert_eq!(region.file(door, &sandbox), "kept\n");
    assert!(region.owner(door, &sandbox) != sandbox.owner && region.fetched() > fetched);
    region.bring_back(&lost);
}

fn never_copied(region: &Region) {
    let others = [1, 2, 3, 4];
    let cordon = |door: usize, method: &Method| {
        for node in others {
            let path = format!("/cluster/nodes/{}/cordon", region.world.cluster.node(node).id);
            region.world.eventually(GOES_ON_WITHIN, || {
                let answer = region.world.api(door, method.clone(), &path, None);
                (answer.status < 300, answer.body)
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
    region.world.eventually(GOES_ON_WITHIN, || (health() == 4.0, health()));
    let sandbox = region.working("alone");
    assert_eq!(sandbox.owner, 0);
    region.until_uploaded(0);
    assert!(region.metric(0, "atoll_sandboxes_without_copy") >= 1.0);
    region.service.lock().unwrap().stop();
    let fetched = region.fetched();
    region.world.cluster.kill(0).unwrap();
    accept_replicas(true);
    cordon(1, &Method::DELETE);
    // The new owner waits for the bucket.
    region.world.eventually(GOES_ON_WITHIN, || {
        let owner = region.owner(1, &sandbox);
        (owner != 0 && region.metric(owner, "atoll_bucket_up") == 0.0, owner)
    });
    region.service.lock().unwrap().resume().unwrap();

    assert_eq!(region.file(1, &sandbox), "alone\n");
    assert!(region.owner(1, &sandbox) != sandbox.owner && region.fetched() > fetched);
    region.bring_back(&[0]);
}

fn silent(region: &Region) {
    let sandbox = region.working("first");
    region.until_uploaded(sandbox.owner);
    region.service.lock().unwrap().fall_silent().unwrap();

    let began = Instant::now();
    region.world.exec(sandbox.owner, &sandbox, "sh -c 'echo second > /srv/file'");
    region.save(&sandbox);
    let path = format!("/sandbox/{}/stop", sandbox.id);
    region.world.api(sandbox.owner, Method::POST, &path, None).expect(200);
    region.world.eventually(GOES_ON_WITHIN, || {
        let state = region.shown(sandbox.owner, &sandbox)["state"].clone();
        (state == "stopped", state)
    });
    let took = began.elapsed();
    assert!(took < Duration::from_secs(20), "{took:?}");
    assert!(region.metric(sandbox.owner, "atoll_bucket_sandboxes_behind") >= 1.0);

    region.service.lock().unwrap().resume().unwrap();
    // Pending S3 requests time out after a minute.
    region.world.eventually(UPLOADED_WITHIN, || {
        let behind = region.metric(sandbox.owner, "atoll_bucket_sandboxes_behind");
        (behind == 0.0, behind)
    });
}

fn damaged(region: &Region) {
    let before = region.in_bucket();
    let sandbox = region.working("whole");
    region.until_uploaded(sandbox.owner);
    let its_own = &region.in_bucket() - &before;
    let mut lost = region.holders(sandbox.owner, &its_own);
    lost.push(sandbox.owner);
    let door = (0..NODES).find(|node| !lost.contains(node)).unwrap();
    for path in its_own {
        let mut content = fs::read(&path).unwrap();
        *content.last_mut().unwrap() ^= 1;
        fs::write(&path, content).unwrap();
    }

    region.world.cluster.kill_all(&lost).unwrap();

    region.world.eventually(GOES_ON_WITHIN, || {
        let shown = region.shown(door, &sandbox);
        let reason = shown["errorReason"].as_str().unwrap_or_default();
        (shown["state"] == "error" && reason.starts_with("the only copy that is left is damaged"), shown)
    });
    region.bring_back(&lost);
    let path = format!("/sandbox/{}/start", sandbox.id);
    region.world.eventually(GOES_ON_WITHIN, || {
        let answer = region.world.api(door, Method::POST, &path, None);
        (answer.json()["state"] == "started", answer.body)
    });
    assert_eq!(region.file(door, &sandbox), "whole\n");
}
