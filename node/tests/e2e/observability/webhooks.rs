//! Tests webhooks with a local receiver that rejects each message twice and verifies signatures with the
//! Standard Webhooks library.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::s3::{ACCESS_KEY_ID, BUCKET, S3, SECRET_KEY};
use libtest_mimic::Trial;
use parking_lot::Mutex;
use reqwest::Method;
use reqwest::header::{HeaderMap, HeaderName};
use serde_json::{Value, json};
use standardwebhooks::Webhook;

use crate::catch_panic;
use crate::harness::world::{EU, US, World};

/// How many times the receiver rejects each message, with `Retry-After: 1`.
const REJECTIONS: usize = 2;
/// Includes time for a leader election.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Includes time for a dead node's sandboxes to fail over.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

pub fn tests() -> Vec<Trial> {
    let name = "webhooks::events_are_delivered_across_leader_failures";
    vec![Suite::Default.test(name, || {
        catch_panic(|| {
            let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
            let cluster =
                DevCluster::start(atoll, Runtime::Embedded, 4, "eu,eu,eu,us").expect("the cluster starts");
            let world = World::new(cluster);
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run(&world)));
            if let Err(panic) = result {
                eprintln!("{}", world.cluster.logs());
                std::panic::resume_unwind(panic);
            }
        })
    })]
}

/// The receiver's signing secrets and its records, keyed by message ID.
#[derive(Default)]
struct Inbox {
    secrets: Vec<String>,
    attempts: BTreeMap<String, usize>,
    accepted: BTreeMap<String, Value>,
    errors: Vec<String>,
}

struct Receiver {
    url: String,
    inbox: Arc<Mutex<Inbox>>,
}

impl Receiver {
    /// Starts a receiver that runs until the process exits.
    fn start() -> Receiver {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}/hook", listener.local_addr().expect("the listener is bound"));
        let inbox = Arc::new(Mutex::new(Inbox::default()));
        let receiver = Receiver { url, inbox: inbox.clone() };
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let inbox = inbox.clone();
                std::thread::spawn(move || serve(&stream, &inbox));
            }
        });
        receiver
    }

    /// Returns the accepted events. Events from the same region are in chronological order.
    fn accepted(&self) -> Vec<Value> {
        let number = |id: &str| id.split('_').nth(2).and_then(|number| number.parse::<u64>().ok());
        let inbox = self.inbox.lock();
        let mut accepted: Vec<(Option<u64>, &Value)> =
            inbox.accepted.iter().map(|(id, event)| (number(id), event)).collect();
        accepted.sort_by_key(|(number, _)| *number);
        accepted.into_iter().map(|(_, event)| event.clone()).collect()
    }

    /// Returns a resource's sequence of states, or `None` if a transition is missing.
    fn state_history(&self, id: &str) -> Option<Vec<String>> {
        let mut events = self.accepted().into_iter().filter(|event| event["id"] == id);
        let mut states = vec![events.next()?["state"].as_str()?.to_owned()];
        for event in events {
            if event["oldState"] != states[states.len() - 1].as_str() {
                return None;
            }
            if event["newState"] == "destroyed" {
                assert_eq!(event["lastTermination"]["reason"], "deleted", "{event}");
            }
            states.push(event["newState"].as_str()?.to_owned());
        }
        Some(states)
    }
}

fn serve(stream: &TcpStream, inbox: &Mutex<Inbox>) -> Option<()> {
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
    let mut inbox = inbox.lock();
    for secret in inbox.secrets.clone() {
        let verification = Webhook::new(&secret).expect("a secret").verify(&body, &headers);
        if let Err(error) = verification {
            inbox.errors.push(format!("{id}: {error}"));
        }
    }
    let attempt = inbox.attempts.entry(id.clone()).or_default();
    *attempt += 1;
    let response = match *attempt > REJECTIONS {
        false => "HTTP/1.1 503 Not yet\r\nretry-after: 1\r\n",
        true => {
            let event: Value = serde_json::from_slice(&body).ok()?;
            if let Some(earlier) =
                inbox.accepted.insert(id.clone(), event.clone()).filter(|item| *item != event)
            {
                inbox.errors.push(format!("{id} was {earlier} and is {event}"));
            }
            "HTTP/1.1 200 OK\r\n"
        }
    };
    drop(inbox);
    let mut stream = stream;
    stream.write_all(format!("{response}content-length: 0\r\nconnection: close\r\n\r\n").as_bytes()).ok()
}

fn run(world: &World) {
    let receiver = Receiver::start();
    let base = format!("/webhooks/organizations/{}", world.cluster.ready.organization_id);
    let private_url = json!({ "url": "http://169.254.169.254/latest" });
    let rejected =
        world.api(EU[0], Method::POST, &format!("{base}/endpoints"), Some(private_url)).expect(400);
    assert!(rejected.body.contains("[webhooks] allow"), "{}", rejected.body);
    let restricted_key = json!({ "name": "program", "permissions": ["write:sandboxes", "manage:secrets"] });
    let restricted_key = world.api(EU[0], Method::POST, "/api-keys", Some(restricted_key)).expect(201).json();
    for path in ["endpoints", "messages", "dead-letters"] {
        let request = world.http.get(format!("{}{base}/{path}", world.cluster.api(EU[1])));
        world.send(request.bearer_auth(restricted_key["value"].as_str().expect("a key"))).expect(403);
    }
    let request = json!({ "url": receiver.url, "description": "the test" });
    let created =
        world.api(EU[0], Method::POST, &format!("{base}/endpoints"), Some(request)).expect(201).json();
    receiver.inbox.lock().secrets.push(created["secret"].as_str().expect("a secret").to_owned());
    let endpoint = format!("{base}/endpoints/{}", created["id"].as_str().expect("an id"));

    all_event_types(world, &receiver);
    failover(world, &receiver);
    management(world, &receiver, &base, &endpoint);
    assert!(receiver.inbox.lock().errors.is_empty(), "{:?}", receiver.inbox.lock().errors);
}

/// Checks the events for sandboxes in both regions, a volume, a bucket and a snapshot.
fn all_event_types(world: &World, receiver: &Receiver) {
    let us_sandbox = world.create_with(EU[1], json!({ "target": "us" }));
    let eu_sandbox = world.create(EU[1]);
    let id = eu_sandbox.id.clone();
    world.api(EU[0], Method::POST, &format!("/sandbox/{id}/stop"), None).expect(200);
    world.eventually(READY_TIMEOUT, || {
        let state = world.get(EU[0], &format!("/sandbox/{id}")).expect(200).json()["state"].clone();
        (state == "stopped", state)
    });
    world
        .api(EU[0], Method::POST, &format!("/sandbox/{id}/snapshot"), Some(json!({ "name": "kept" })))
        .expect(200);
    let snapshot = world.eventually(READY_TIMEOUT, || {
        let info = world.get(US, "/snapshots/kept");
        (info.status == 200 && info.json()["state"] == "active", info.body)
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

    let wait_for_state = |id: &str, last: &str| {
        world.eventually(DELIVERY_TIMEOUT, || {
            let history = receiver.state_history(id);
            let is_reached =
                history.as_ref().is_some_and(|states| states.last().is_some_and(|item| item == last));
            (is_reached, (history, receiver.accepted()))
        })
    };
    let history = wait_for_state(&id, "destroyed").0.expect("a complete history");
    assert_eq!(history[..2], ["creating", "started"], "{history:?}");
    assert!(history.contains(&"snapshotting".to_owned()), "{history:?}");
    wait_for_state(&us_sandbox.id, "started");
    wait_for_state(volume, "deleted");
    assert_eq!(wait_for_state(bucket, "deleted").0.expect("a complete history"), ["ready", "deleted"]);
    world.eventually(DELIVERY_TIMEOUT, || {
        let accepted = receiver.accepted();
        let event_types: BTreeSet<String> = accepted
            .iter()
            .filter(|item| item["id"] == snapshot)
            .map(|item| item["event"].to_string())
            .collect();
        (
            ["\"snapshot.created\"", "\"snapshot.removed\""].iter().all(|item| event_types.contains(*item)),
            accepted,
        )
    });
}

/// Kills the leader of each Raft group while deliveries are being retried.
fn failover(world: &World, receiver: &Receiver) {
    let leader = |group: &str| {
        let cluster = world.get(EU[0], "/cluster").expect(200).json();
        let groups = cluster["groups"].as_array().expect("groups").iter();
        let leader = groups.filter(|item| item["name"] == group).find_map(|item| item["leader"].as_str());
        leader.and_then(|id| world.cluster.node_by_id(id)).map(|(index, _)| index)
    };
    for group in ["region/eu", "cluster"] {
        let victim = world
            .eventually(READY_TIMEOUT, || (leader(group).is_some(), leader(group)))
            .expect("the group has a leader");
        if victim == US {
            // Killing the only `us` node would take down its region.
            continue;
        }
        let survivor = EU.into_iter().find(|node| *node != victim).expect("three nodes");
        // Find a sandbox that the leader does not own.
        let mut tries = (0..10).map(|_| world.create(survivor));
        let sandbox = tries.find(|created| created.owner != victim).expect("there is more than one node");
        let snapshot = json!({ "name": group.replace('/', "-") });
        world
            .api(survivor, Method::POST, &format!("/sandbox/{}/snapshot", sandbox.id), Some(snapshot))
            .expect(200);

        world.cluster.kill(victim).expect("kill the leader");

        let history = world.eventually(DELIVERY_TIMEOUT, || {
            let history = receiver.state_history(&sandbox.id);
            let is_complete = history
                .as_ref()
                .is_some_and(|item| item.len() > 2 && item.last().is_some_and(|item| item == "started"));
            (is_complete, (history, receiver.accepted()))
        });
        assert_eq!(history.0.expect("a complete history")[..2], ["creating", "started"]);
        world.cluster.restart(victim).expect("restart the node");
        world.eventually(READY_TIMEOUT, || {
            let ready = world.http.get(format!("{}/health/ready", world.cluster.api(victim)));
            let ready = world.try_send(ready).is_ok_and(|response| response.status == 200);
            (ready, ready)
        });
    }
}

/// Tests the endpoint management API through different nodes.
fn management(world: &World, receiver: &Receiver, base: &str, endpoint: &str) {
    let info = world.get(EU[1], &format!("{base}/messages?limit=200")).expect(200).json();
    let all = info["items"].as_array().expect("a list");
    assert_eq!(info["dropped"], 0);
    let delivered = all.iter().filter(|message| message["state"] == "delivered");
    let attempts: Vec<usize> =
        delivered.map(|item| item["deliveries"][0]["attempts"].as_array().expect("a list").len()).collect();
    // A killed leader loses the record of its last attempts, so not every message shows its retries.
    assert!(attempts.iter().any(|count| *count > REJECTIONS), "{info}");

    let secret = world.api(US, Method::POST, &format!("{endpoint}/secret/rotate"), None).expect(200).json();
    assert!(secret["previousSignsUntil"].is_string(), "{secret}");
    // Both signing secrets stay valid after being re-encrypted with a new cluster secret.
    world.api(EU[0], Method::POST, "/cluster/rotate/secret", None).expect(204);
    assert_eq!(world.get(EU[1], &format!("{endpoint}/secret")).expect(200).json(), secret);
    receiver.inbox.lock().secrets.push(secret["secret"].as_str().expect("a secret").to_owned());
    let test = world.api(EU[2], Method::POST, &format!("{endpoint}/test"), None).expect(202).json();
    let id = test["messageId"].as_str().expect("an id").to_owned();
    // A test message is attempted once, and only retried manually.
    for attempt in 1..=REJECTIONS + 1 {
        let state = if attempt > REJECTIONS { "delivered" } else { "failed" };
        world.eventually(DELIVERY_TIMEOUT, || {
            let info = world.get(EU[0], &format!("{base}/messages?limit=200")).expect(200).json();
            let message = info["items"]
                .as_array()
                .expect("a list")
                .iter()
                .find(|item| item["id"] == id.as_str())
                .cloned();
            let attempts =
                message.as_ref().map(|item| item["deliveries"][0]["attempts"].as_array().map_or(0, Vec::len));
            (
                attempts == Some(attempt) && message.as_ref().is_some_and(|item| item["state"] == state),
                message,
            )
        });
        let dead = world.get(US, &format!("{base}/dead-letters")).expect(200).json();
        let is_dead = dead["items"].as_array().expect("a list").iter().any(|item| item["id"] == id.as_str());
        assert_eq!(is_dead, attempt <= REJECTIONS, "{dead}");
        if is_dead {
            world
                .api(EU[1], Method::POST, &format!("{base}/messages/{id}/resend"), Some(json!({})))
                .expect(202);
        }
    }
    assert_eq!(receiver.inbox.lock().accepted[&id]["event"], "webhook.test");
    let resend = |body| world.api(EU[0], Method::POST, &format!("{base}/messages/{id}/resend"), Some(body));
    assert!(resend(json!({})).expect(400).body.contains("endpointId"));
    let attempt = receiver.inbox.lock().attempts[&id];
    let endpoint_id = endpoint.rsplit('/').next();
    resend(json!({ "endpointId": endpoint_id })).expect(202);
    world.eventually(DELIVERY_TIMEOUT, || (receiver.inbox.lock().attempts[&id] > attempt, attempt));

    world.api(EU[2], Method::DELETE, endpoint, None).expect(204);
    assert_eq!(world.get(EU[0], &format!("{base}/endpoints")).expect(200).json(), json!([]));
}
