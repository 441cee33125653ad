//! Tests webhooks with a local receiver that rejects each message twice and verifies signatures with the
//! Standard Webhooks library.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::s3::{ACCESS_KEY_ID, BUCKET, S3, SECRET_KEY};
use libtest_mimic::Trial;
use reqwest::Method;
use reqwest::header::{HeaderMap, HeaderName};
use serde_json::{Value, json};
use standardwebhooks::Webhook;

use crate::caught;
use crate::world::{EU, US, World};

/// How many times the receiver rejects each message, with `Retry-After: 1`.
const REFUSED: usize = 2;
/// Includes time for a leader election.
const HEARD_WITHIN: Duration = Duration::from_secs(60);
/// Includes time for a dead node's sandboxes to fail over.
const SERVES_WITHIN: Duration = Duration::from_secs(60);

pub fn trials() -> Vec<Trial> {
    let name = "webhooks::events_are_delivered_across_leader_failures";
    vec![Suite::Default.test(name, || {
        caught(|| {
            let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
            let cluster =
                DevCluster::start(atoll, Runtime::Embedded, 4, "eu,eu,eu,us").expect("the cluster starts");
            let world = World::new(cluster);
            let played = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| play(&world)));
            if let Err(panic) = played {
                eprintln!("{}", world.cluster.logs());
                std::panic::resume_unwind(panic);
            }
        })
    })]
}

/// The receiver's signing secrets and its records, keyed by message ID.
#[derive(Default)]
struct Heard {
    secrets: Vec<String>,
    asked: BTreeMap<String, usize>,
    taken: BTreeMap<String, Value>,
    wrong: Vec<String>,
}

struct Receiver {
    url: String,
    heard: Arc<Mutex<Heard>>,
}

impl Receiver {
    /// Starts a receiver that runs until the process exits.
    fn start() -> Receiver {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}/hook", listener.local_addr().expect("the listener is bound"));
        let heard = Arc::new(Mutex::new(Heard::default()));
        let receiver = Receiver { url, heard: heard.clone() };
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let heard = heard.clone();
                std::thread::spawn(move || serve(&stream, &heard));
            }
        });
        receiver
    }

    fn heard(&self) -> MutexGuard<'_, Heard> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the accepted events. Events from the same region are in chronological order.
    fn taken(&self) -> Vec<Value> {
        let number = |id: &str| id.split('_').nth(2).and_then(|number| number.parse::<u64>().ok());
        let heard = self.heard();
        let mut taken: Vec<(Option<u64>, &Value)> =
            heard.taken.iter().map(|(id, event)| (number(id), event)).collect();
        taken.sort_by_key(|(number, _)| *number);
        taken.into_iter().map(|(_, event)| event.clone()).collect()
    }

    /// Returns a resource's sequence of states, or `None` if a transition is missing.
    fn story(&self, id: &str) -> Option<Vec<String>> {
        let mut events = self.taken().into_iter().filter(|event| event["id"] == id);
        let mut states = vec![events.next()?["state"].as_str()?.to_owned()];
        for event in events {
            if event["oldState"] != states[states.len() - 1].as_str() {
                return None;
            }
            states.push(event["newState"].as_str()?.to_owned());
        }
        Some(states)
    }
}

fn serve(stream: &TcpStream, heard: &Mutex<Heard>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let (mut headers, mut line) = (HeaderMap::new(), String::new());
    reader.read_line(&mut line).ok()?;
    loop {
        line.clear();
        reader.read_line(&mut line).ok()?;
        let Some((name, value)) = line.trim_end().split_once(": ") else { break };
        headers.insert(name.parse::<HeaderName>().ok()?, value.parse().ok()?);
    }
    let mut body = vec![0; headers.get("content-length")?.to_str().ok()?.parse().ok()?];
    reader.read_exact(&mut body).ok()?;
    let id = headers.get("webhook-id")?.to_str().ok()?.to_owned();
    let mut heard = heard.lock().unwrap_or_else(PoisonError::into_inner);
    for secret in heard.secrets.clone() {
        let judged = Webhook::new(&secret).expect("a secret").verify(&body, &headers);
        if let Err(error) = judged {
            heard.wrong.push(format!("{id}: {error}"));
        }
    }
    let asked = heard.asked.entry(id.clone()).or_default();
    *asked += 1;
    let answer = match *asked > REFUSED {
        false => "HTTP/1.1 503 Not yet\r\nretry-after: 1\r\n",
        true => {
            let event: Value = serde_json::from_slice(&body).ok()?;
            if let Some(earlier) = heard.taken.insert(id.clone(), event.clone()).filter(|it| *it != event) {
                heard.wrong.push(format!("{id} was {earlier} and is {event}"));
            }
            "HTTP/1.1 200 OK\r\n"
        }
    };
    drop(heard);
    let mut stream = stream;
    stream.write_all(format!("{answer}content-length: 0\r\nconnection: close\r\n\r\n").as_bytes()).ok()
}

fn play(world: &World) {
    let receiver = Receiver::start();
    let of = format!("/webhooks/organizations/{}", world.cluster.ready.organization_id);
    let inside = json!({ "url": "http://169.254.169.254/latest" });
    let refused = world.api(EU[0], Method::POST, &format!("{of}/endpoints"), Some(inside)).expect(400);
    assert!(refused.body.contains("[webhooks] allow"), "{}", refused.body);
    let program = json!({ "name": "program", "permissions": ["write:sandboxes", "manage:secrets"] });
    let program = world.api(EU[0], Method::POST, "/api-keys", Some(program)).expect(201).json();
    for path in ["endpoints", "messages", "dead-letters"] {
        let request = world.http.get(format!("{}{of}/{path}", world.cluster.api(EU[1])));
        world.send(request.bearer_auth(program["value"].as_str().expect("a key"))).expect(403);
    }
    let wanted = json!({ "url": receiver.url, "description": "the test" });
    let made = world.api(EU[0], Method::POST, &format!("{of}/endpoints"), Some(wanted)).expect(201).json();
    receiver.heard().secrets.push(made["secret"].as_str().expect("a secret").to_owned());
    let endpoint = format!("{of}/endpoints/{}", made["id"].as_str().expect("an id"));

    everything(world, &receiver);
    failover(world, &receiver);
    looked_after(world, &receiver, &of, &endpoint);
    assert!(receiver.heard().wrong.is_empty(), "{:?}", receiver.heard().wrong);
}

/// Checks the events for sandboxes in both regions, a volume, a bucket and a snapshot.
fn everything(world: &World, receiver: &Receiver) {
    let there = world.create_with(EU[1], json!({ "target": "us" }));
    let here = world.create(EU[1]);
    let id = here.id.clone();
    world.api(EU[0], Method::POST, &format!("/sandbox/{id}/stop"), None).expect(200);
    world.eventually(SERVES_WITHIN, || {
        let state = world.get(EU[0], &format!("/sandbox/{id}")).expect(200).json()["state"].clone();
        (state == "stopped", state)
    });
    world
        .api(EU[0], Method::POST, &format!("/sandbox/{id}/snapshot"), Some(json!({ "name": "kept" })))
        .expect(200);
    let snapshot = world.eventually(SERVES_WITHIN, || {
        let shown = world.get(US, "/snapshots/kept");
        (shown.status == 200 && shown.json()["state"] == "active", shown.body)
    });
    let snapshot: Value = serde_json::from_str(&snapshot).expect("valid JSON");
    let snapshot = snapshot["id"].as_str().expect("an id");
    world.api(EU[2], Method::DELETE, &format!("/snapshots/{snapshot}"), None).expect(200);
    let volume =
        world.api(EU[0], Method::POST, "/volumes", Some(json!({ "name": "data" }))).expect(200).json();
    let volume = volume["id"].as_str().expect("an id");
    world.api(EU[0], Method::DELETE, &format!("/volumes/{volume}"), None).expect(200);
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let service = S3::start(dir.path()).expect("the service starts");
    let bucket = json!({
        "endpoint": service.endpoint(), "bucket": BUCKET, "accessKeyId": ACCESS_KEY_ID, "secretAccessKey": SECRET_KEY,
    });
    let bucket = json!({ "name": "store", "bucket": bucket });
    let bucket = world.api(EU[1], Method::POST, "/volumes", Some(bucket)).expect(200).json();
    let bucket = bucket["id"].as_str().expect("an id");
    world.api(EU[0], Method::DELETE, &format!("/volumes/{bucket}"), None).expect(200);
    world.api(EU[2], Method::DELETE, &format!("/sandbox/{id}"), None).expect(200);

    let ended = |id: &str, last: &str| {
        world.eventually(HEARD_WITHIN, || {
            let story = receiver.story(id);
            let has_ended = story.as_ref().is_some_and(|states| states.last().is_some_and(|it| it == last));
            (has_ended, (story, receiver.taken()))
        })
    };
    let story = ended(&id, "destroyed").0.expect("a complete history");
    assert_eq!(story[..2], ["creating", "started"], "{story:?}");
    assert!(story.contains(&"snapshotting".to_owned()), "{story:?}");
    ended(&there.id, "started");
    ended(volume, "deleted");
    assert_eq!(ended(bucket, "deleted").0.expect("a complete history"), ["ready", "deleted"]);
    world.eventually(HEARD_WITHIN, || {
        let taken = receiver.taken();
        let of_it: BTreeSet<String> =
            taken.iter().filter(|it| it["id"] == snapshot).map(|it| it["event"].to_string()).collect();
        (["\"snapshot.created\"", "\"snapshot.removed\""].iter().all(|it| of_it.contains(*it)), taken)
    });
}

/// Kills the leader of each Raft group while deliveries are being retried.
fn failover(world: &World, receiver: &Receiver) {
    let leader = |group: &str| {
        let cluster = world.get(EU[0], "/cluster").expect(200).json();
        let groups = cluster["groups"].as_array().expect("groups").iter();
        let leader = groups.filter(|it| it["name"] == group).find_map(|it| it["leader"].as_str());
        leader.and_then(|id| world.cluster.node_by_id(id)).map(|(index, _)| index)
    };
    for group in ["region/eu", "cluster"] {
        let dies = world
            .eventually(SERVES_WITHIN, || (leader(group).is_some(), leader(group)))
            .expect("the group has a leader");
        if dies == US {
            // Killing the only `us` node would take down its region.
            continue;
        }
        let stays = EU.into_iter().find(|node| *node != dies).expect("three nodes");
        // Find a sandbox that the leader does not own.
        let mut tries = (0..10).map(|_| world.create(stays));
        let sandbox = tries.find(|made| made.owner != dies).expect("there is more than one node");
        let snapshot = json!({ "name": group.replace('/', "-") });
        world
            .api(stays, Method::POST, &format!("/sandbox/{}/snapshot", sandbox.id), Some(snapshot))
            .expect(200);

        world.cluster.kill(dies).expect("kill the leader");

        let story = world.eventually(HEARD_WITHIN, || {
            let story = receiver.story(&sandbox.id);
            let is_whole =
                story.as_ref().is_some_and(|it| it.len() > 2 && it.last().is_some_and(|it| it == "started"));
            (is_whole, (story, receiver.taken()))
        });
        assert_eq!(story.0.expect("a complete history")[..2], ["creating", "started"]);
        world.cluster.restart(dies).expect("restart the node");
        world.eventually(SERVES_WITHIN, || {
            let ready = world.http.get(format!("{}/health/ready", world.cluster.api(dies)));
            let ready = world.try_send(ready).is_ok_and(|answer| answer.status == 200);
            (ready, ready)
        });
    }
}

/// Tests the endpoint management API through different nodes.
fn looked_after(world: &World, receiver: &Receiver, of: &str, endpoint: &str) {
    let shown = world.get(EU[1], &format!("{of}/messages?limit=200")).expect(200).json();
    let all = shown["items"].as_array().expect("a list");
    assert_eq!(shown["dropped"], 0);
    let delivered = all.iter().filter(|message| message["state"] == "delivered");
    let attempts: Vec<usize> =
        delivered.map(|it| it["deliveries"][0]["attempts"].as_array().expect("a list").len()).collect();
    // A killed leader loses the record of its last attempts, so not every message shows its retries.
    assert!(attempts.iter().any(|count| *count > REFUSED), "{shown}");

    let secret = world.api(US, Method::POST, &format!("{endpoint}/secret/rotate"), None).expect(200).json();
    assert!(secret["previousSignsUntil"].is_string(), "{secret}");
    // Both signing secrets stay valid after being re-encrypted with a new cluster secret.
    world.api(EU[0], Method::POST, "/cluster/rotate/secret", None).expect(204);
    assert_eq!(world.get(EU[1], &format!("{endpoint}/secret")).expect(200).json(), secret);
    receiver.heard().secrets.push(secret["secret"].as_str().expect("a secret").to_owned());
    let test = world.api(EU[2], Method::POST, &format!("{endpoint}/test"), None).expect(202).json();
    let id = test["messageId"].as_str().expect("an id").to_owned();
    // A test message is attempted once, and only retried manually.
    for asked in 1..=REFUSED + 1 {
        let state = if asked > REFUSED { "delivered" } else { "failed" };
        world.eventually(HEARD_WITHIN, || {
            let shown = world.get(EU[0], &format!("{of}/messages?limit=200")).expect(200).json();
            let message =
                shown["items"].as_array().expect("a list").iter().find(|it| it["id"] == id.as_str()).cloned();
            let attempts =
                message.as_ref().map(|it| it["deliveries"][0]["attempts"].as_array().map_or(0, Vec::len));
            (attempts == Some(asked) && message.as_ref().is_some_and(|it| it["state"] == state), message)
        });
        let dead = world.get(US, &format!("{of}/dead-letters")).expect(200).json();
        let is_dead = dead["items"].as_array().expect("a list").iter().any(|it| it["id"] == id.as_str());
        assert_eq!(is_dead, asked <= REFUSED, "{dead}");
        if is_dead {
            world
                .api(EU[1], Method::POST, &format!("{of}/messages/{id}/resend"), Some(json!({})))
                .expect(202);
        }
    }
    assert_eq!(receiver.heard().taken[&id]["event"], "webhook.test");
    let again = |body| world.api(EU[0], Method::POST, &format!("{of}/messages/{id}/resend"), Some(body));
    assert!(again(json!({})).expect(400).body.contains("endpointId"));
    let asked = receiver.heard().asked[&id];
    let endpoint_id = endpoint.rsplit('/').next();
    again(json!({ "endpointId": endpoint_id })).expect(202);
    world.eventually(HEARD_WITHIN, || (receiver.heard().asked[&id] > asked, asked));

    world.api(EU[2], Method::DELETE, endpoint, None).expect(204);
    assert_eq!(world.get(EU[0], &format!("{of}/endpoints")).expect(200).json(), json!([]));
}
