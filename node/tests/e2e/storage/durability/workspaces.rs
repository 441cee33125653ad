//! Sandboxes that pause while they are idle, and resume on any node with capacity.

use std::collections::HashMap;
use std::fs;
use std::path::PathBuf;

use atoll_testkit::manual;
use reqwest::Method;
use serde_json::json;

use super::cluster::{Cluster, TIMEOUT};
use crate::harness::internet::{Internet, TestCase};

pub const TESTS: &[TestCase] = &[("only_idle_sandboxes_are_paused_and_requests_wake_them", idle_policy)];

/// Responds with the number of requests that this process has served.
const COUNTER: &str = r#"
import http.server, itertools
numbers = itertools.count(1)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200); self.end_headers(); self.wfile.write(b"%d" % next(numbers))
http.server.HTTPServer.request_queue_size = 64
http.server.ThreadingHTTPServer(("127.0.0.1", 8000), Handler).serve_forever(poll_interval=3600)
"#;
const CONCURRENT_REQUESTS: u32 = 20;

fn spawn(cluster: &Cluster, id: &str, command: &str) {
    cluster.exec(id, &format!("setsid {command} </dev/null >/dev/null 2>&1 &"));
}

fn start_counter(cluster: &Cluster, id: &str) {
    spawn(cluster, id, &format!("python3 -c '{COUNTER}'"));
    cluster.exec(id, "until bash -c ': </dev/tcp/127.0.0.1/8000'; do sleep 0.1; done 2>/dev/null");
}

/// Returns the counter's response through a preview URL.
fn count(cluster: &Cluster, id: &str) -> u32 {
    let host = format!("8000-{id}.{}", cluster.world.cluster.ready.preview_domain);
    // A request that gives up on a slow wake has not reached the counter.
    let response = cluster.world.eventually(TIMEOUT, || {
        let response = cluster.world.send(cluster.request(Method::GET, "/").header("host", &host));
        (response.status != 503, (response.status, response.body))
    });
    response.1.parse().unwrap_or_else(|_| panic!("{response:?}"))
}

pub fn resume_anywhere() {
    let mut cluster = Cluster::start_small_on_gvisor(3, 2);
    let on_first_node = |cluster: &Cluster, action: &str| {
        ["n2", "n3"].iter().for_each(|node| drop(cluster.atoll(&["node", action, node])));
    };
    let small = json!({ "disk": 1, "public": true, "labels": { "atoll/wake-on-request": "true" } });
    on_first_node(&cluster, "cordon");
    let id = cluster.create(small.clone());
    start_counter(&cluster, &id);
    assert_eq!(count(&cluster, &id), 1);
    cluster.act(&id, "pause");

    // The paused sandbox has left both of the node's slots, and all of its memory.
    let others = [(); 2].map(|()| cluster.create(small.clone()));
    let refused = cluster.try_post(&format!("/api/sandbox/{id}/start"), &json!({}));
    assert!(refused.status >= 400 && refused.body.contains("capacity"), "{}", refused.body);
    assert_eq!(cluster.sandbox(&id)["state"], "paused");

    on_first_node(&cluster, "uncordon");
    cluster.world.eventually(TIMEOUT, || {
        let nodes = cluster.get("/api/cluster")["nodes"].take();
        (nodes.as_array().unwrap().iter().all(|node| node["health"] == "ready"), nodes)
    });
    cluster.act(&id, "start");
    assert_eq!(count(&cluster, &id), 2);
    let owner = cluster.owner(&id).unwrap();
    assert_ne!(Some(&owner), cluster.owner(&others[0]).as_ref());

    cluster.exec(&id, "head -c 30M /dev/urandom > /dev/shm/memory && md5sum /dev/shm/memory > sum");
    let first = bytes_stored_by_pause(&cluster, &id, &owner);
    cluster.exec(&id, "echo kept > file");
    let second = bytes_stored_by_pause(&cluster, &id, &owner);
    assert!(first > 30 << 20 && second < first / 4, "{first} bytes, and then {second}");
    cluster.kill(&owner);
    cluster.world.eventually(TIMEOUT, || {
        let nodes = cluster.get("/api/cluster")["nodes"].take();
        (nodes.as_array().unwrap().iter().any(|node| node["health"] == "down"), nodes)
    });
    assert_eq!(cluster.sandbox(&id)["state"], "paused");
    cluster.post(&format!("/e2b/sandboxes/{id}/connect"), json!({ "memory": true }));
    assert_eq!((count(&cluster, &id), cluster.exec(&id, "cat file")), (3, "kept\n".to_owned()));
    cluster.exec(&id, "md5sum --check sum");
    assert!(cluster.sandbox(&id)["lastTermination"].is_null());
}

/// Pauses the sandbox, and returns the size of the blobs that this adds to its owner's store.
fn bytes_stored_by_pause(cluster: &Cluster, id: &str, owner: &str) -> u64 {
    let node = cluster.nodes.iter().find(|node| node.name == owner).unwrap();
    let blobs = || {
        let entries = fs::read_dir(node.data_dir.join("store/blobs/sha256")).unwrap().flatten();
        entries.filter_map(|blob| Some((blob.file_name(), blob.metadata().ok()?.len())))
    };
    let before: HashMap<_, _> = blobs().collect();
    cluster.act(id, "pause");
    blobs().filter(|(name, _)| !before.contains_key(name)).map(|(_, bytes)| bytes).sum()
}

pub fn eviction() {
    let cluster = Cluster::start_evicting(2);
    let id = cluster.create(json!({ "public": true, "labels": { "atoll/wake-on-request": "true" } }));
    start_counter(&cluster, &id);
    cluster.exec(&id, "echo paused > file");

    cluster.act(&id, "pause");
    cluster.wait_for_eviction(&id);

    assert_eq!(cluster.sandbox(&id)["state"], "paused");
    assert_eq!((count(&cluster, &id), cluster.exec(&id, "cat file")), (1, "paused\n".to_owned()));
    cluster.exec(&id, "echo stopped >> file");

    cluster.act(&id, "stop");
    cluster.wait_for_eviction(&id);

    assert_eq!(cluster.sandbox(&id)["state"], "stopped");
    assert_eq!(cluster.exec(&id, "cat file"), "paused\nstopped\n");
}

/// Starts the guide's worker, and returns the file that its queue serves.
fn start_worker(cluster: &Cluster, id: &str, internet: &Internet) -> PathBuf {
    let job = internet.path("mirror/job");
    fs::create_dir(internet.path("mirror")).unwrap();
    fs::write(&job, "echo done > result").unwrap();
    let guide = manual::pages().into_iter().find(|page| page.path.ends_with("workspaces.md")).unwrap();
    let worker = guide.examples().into_iter().find(|example| example.language == "sh").unwrap().code;
    cluster.exec(id, &format!("cat > worker.sh <<'END'\n{worker}END"));
    spawn(cluster, id, "env QUEUE_URL=http://203.0.113.10/mirror/job sh worker.sh");
    cluster.exec(id, "until [ -s result ]; do sleep 0.1; done");
    job
}

fn idle_policy(internet: &Internet) {
    let cluster = Cluster::start_on_gvisor(1);
    let [idle, computing, polling, holding] = [(); 4].map(|()| cluster.create(json!({ "public": true })));
    start_counter(&cluster, &idle);
    cluster.exec(&idle, "touch -d '+2 seconds' /dev/shm/atoll-hold");
    let job = start_worker(&cluster, &holding, internet);
    spawn(&cluster, &computing, "sha256sum /dev/zero");
    spawn(&cluster, &polling, "curl --rate 2/s -H x:$(printf %02000d 0) 'http://203.0.113.10/[1-9999]'");
    for id in [&computing, &polling, &holding, &idle] {
        cluster.atoll(&["sandbox", "label", id, "atoll/pause-after-idle=10"]);
    }

    cluster.wait_for(&idle, "paused");
    for (id, reason) in [(&computing, "cpu"), (&polling, "network"), (&holding, "hold")] {
        cluster.world.eventually(TIMEOUT, || {
            let sandbox = cluster.sandbox(id);
            assert_eq!(sandbox["state"], "started");
            (sandbox["awakeReason"] == reason, sandbox)
        });
    }
    cluster.atoll(&["sandbox", "delete", &computing, &polling]);
    cluster.world.eventually(TIMEOUT, || {
        let (info, _) = cluster.atoll(&["sandbox", "info", &holding]);
        (info.contains("hold"), info)
    });
    fs::remove_file(job).unwrap();

    let mut counts: Vec<u32> = std::thread::scope(|scope| {
        let requests: Vec<_> =
            (0..CONCURRENT_REQUESTS).map(|_| scope.spawn(|| count(&cluster, &idle))).collect();
        requests.into_iter().map(|request| request.join().unwrap()).collect()
    });
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(1..=CONCURRENT_REQUESTS));
    cluster.wait_for(&holding, "paused");
}
