//! A failover keeps every write that a reply has acknowledged. `ATOLL_SEED` selects other moments for the kills.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use reqwest::Method;
use serde_json::json;

use super::cluster::{Cluster, TIMEOUT};
use super::scenarios::MAKE_LONG_PATH;

/// Commits the number in the request's path, and writes a log that it never syncs.
const SERVER: &str = r#"
import http.server, sqlite3
database, log = sqlite3.connect("rows.db"), open("access.log", "a", buffering=1)
database.execute("pragma journal_mode = wal")
database.execute("create table if not exists rows (number)")
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        print(self.path, file=log)
        if self.path != "/":
            with database:
                database.execute("insert into rows values (?)", [int(self.path[1:])])
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()
http.server.HTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
"#;

#[derive(Debug, Clone, Copy)]
enum Client {
    Command,
    Upload,
    Volume,
    Database,
}

impl Client {
    const ALL: [Client; 4] = [Client::Command, Client::Upload, Client::Volume, Client::Database];

    /// Returns whether the write was acknowledged.
    fn write(self, target: &Target, number: u64) -> bool {
        let append = |path: &str| json!({ "command": format!("echo {number} >> {path}") });
        let request = match self {
            Client::Command => target.toolbox("process/execute").json(&append("lines")),
            Client::Volume => target.toolbox("process/execute").json(&append("/mnt/data/lines")),
            Client::Upload => target
                .toolbox(&format!("files/upload?path=uploads/{number}"))
                .header("content-type", "multipart/form-data; boundary=b")
                .body(format!("--b\r\ncontent-disposition: form-data; name=\"file\"; filename=\"file\"\r\n\r\n{number}\n\r\n--b--\r\n")),
            Client::Database => target.preview(&format!("/{number}")),
        };
        target.cluster.world.try_send(request.timeout(Duration::from_secs(10))).is_ok_and(|response| {
            let is_command = matches!(self, Client::Command | Client::Volume);
            response.status == 200 && (!is_command || response.json()["exitCode"] == 0)
        })
    }

    fn read(self, cluster: &Cluster, id: &str) -> BTreeSet<u64> {
        let command = match self {
            Client::Command => "cat lines",
            Client::Volume => "cat /mnt/data/lines",
            Client::Upload => "cat uploads/*",
            Client::Database => {
                r#"python3 -c 'import sqlite3; [print(n) for n, in sqlite3.connect("rows.db").execute("select * from rows")]'"#
            }
        };
        cluster.exec(id, command).lines().map(|line| line.parse().unwrap()).collect()
    }
}

/// A sandbox, reached through one node.
struct Target<'a> {
    cluster: &'a Cluster,
    node: usize,
    id: &'a str,
}

impl Target<'_> {
    fn toolbox(&self, path: &str) -> reqwest::RequestBuilder {
        let world = &self.cluster.world;
        let url = format!("{}/toolbox/{}/{path}", world.cluster.node(self.node).http, self.id);
        world.http.post(url).bearer_auth(&world.cluster.ready.api_key)
    }

    fn preview(&self, path: &str) -> reqwest::RequestBuilder {
        self.cluster.world.preview(self.node, &format!("8000-{}", self.id), Method::GET, path)
    }

    fn start_server(&self) {
        let command = format!("setsid python3 -c '{SERVER}' </dev/null >/dev/null 2>&1 &");
        self.cluster.exec(self.id, &command);
        let world = &self.cluster.world;
        world.eventually(TIMEOUT, || (world.send(self.preview("/")).status == 200, ()));
    }
}

pub fn kills(rounds: u64) {
    let seed = std::env::var("ATOLL_SEED").map_or(0, |seed| seed.parse().unwrap());
    let (mut cluster, mut rng) = (Cluster::start_on_gvisor(3), StdRng::seed_from_u64(seed));
    cluster.post("/api/volumes", json!({ "name": "data" }));
    let volumes = json!([{ "volumeId": "data", "mountPath": "/mnt/data" }]);
    let id = cluster.create(json!({ "public": true, "volumes": volumes }));
    cluster.exec(&id, "mkdir uploads");
    let (numbers, mut acknowledged) = (AtomicU64::new(0), Client::ALL.map(|_| BTreeSet::new()));
    for round in 0..rounds {
        let owner = cluster.owner(&id).unwrap();
        let owner_index =
            cluster.world.cluster.ready.nodes.iter().position(|node| node.name == owner).unwrap();
        let target = Target { cluster: &cluster, node: rng.random_range(0..3), id: &id };
        target.start_server();
        // One client's save would hide a missing wait of the others, so some rounds have only one.
        let only = Some(rng.random_range(0..8)).filter(|index| round > 0 && *index < Client::ALL.len());
        let (is_done, counts) = (AtomicBool::new(false), Client::ALL.map(|_| AtomicU64::new(0)));
        let is_active = |index: &usize| only.is_none_or(|only| only == *index);
        thread::scope(|scope| {
            for (index, acknowledged) in
                acknowledged.iter_mut().enumerate().filter(|(index, _)| is_active(index))
            {
                let (target, numbers, is_done, count) = (&target, &numbers, &is_done, &counts[index]);
                let running = Instant::now();
                scope.spawn(move || {
                    while !is_done.load(Ordering::Relaxed) && running.elapsed() < TIMEOUT {
                        let number = numbers.fetch_add(1, Ordering::Relaxed);
                        if Client::ALL[index].write(target, number) {
                            acknowledged.insert(number);
                            count.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                });
            }
            cluster.world.eventually(TIMEOUT, || {
                let counts = counts.iter().map(|count| count.load(Ordering::Relaxed));
                let fewest =
                    counts.enumerate().filter(|(index, _)| is_active(index)).map(|(_, count)| count).min();
                (fewest >= Some(3), fewest)
            });
            thread::sleep(Duration::from_millis(rng.random_range(0..500)));
            cluster.world.cluster.kill(owner_index).unwrap();
            is_done.store(true, Ordering::Relaxed);
        });
        let node = cluster.kill(&owner);

        cluster
            .world
            .eventually(TIMEOUT, || (cluster.owner(&id).as_ref() != Some(&owner), cluster.sandbox(&id)));
        cluster.wait_for(&id, "started");
        for (client, acknowledged) in Client::ALL.iter().zip(&acknowledged) {
            let lost: Vec<u64> = acknowledged.difference(&client.read(&cluster, &id)).copied().collect();
            assert!(
                lost.is_empty(),
                "seed {seed}, round {round}: {client:?} lost {lost:?} of {acknowledged:?}"
            );
        }
        cluster.restart(node);
    }
    unsaved_changes_suspend_failover(&mut cluster);
}

fn unsaved_changes_suspend_failover(cluster: &mut Cluster) {
    let id = cluster.create(json!({}));
    let backup_state = |cluster: &Cluster| cluster.sandbox(&id)["backupState"].clone();
    cluster.exec(&id, MAKE_LONG_PATH);
    assert_eq!(backup_state(cluster), "Error");
    cluster.exec(&id, "rm -r xxx* && echo saved > file");
    cluster.world.eventually(TIMEOUT, || (backup_state(cluster) == "Completed", cluster.sandbox(&id)));

    cluster.exec(&id, &format!("{MAKE_LONG_PATH} && echo unsaved > file"));
    cluster.kill(&cluster.owner(&id).unwrap());
    let waiting = cluster.wait_for(&id, "error");
    assert!(waiting["errorReason"].as_str().unwrap().contains("atoll/save-before-reply=false"), "{waiting}");

    cluster.atoll(&["sandbox", "label", &id, "atoll/save-before-reply=false"]);
    cluster.wait_for(&id, "started");
    assert_eq!(cluster.exec(&id, "cat file"), "saved\n");
}
