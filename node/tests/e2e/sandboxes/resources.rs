//! Tests sandbox settings, resizing, recovery, TTLs and activity tracking.

use std::process::Command;
use std::time::Duration;

use atoll_testkit::dev::Runtime;
use atoll_testkit::host_sandboxes;
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{US, World};
use crate::network::data_path::Ssh;

pub const TESTS: &[TestCase] = &[
    ("sandbox_settings_round_trip", round_trip),
    ("concurrent_partial_updates_are_all_applied", concurrent_updates),
    ("outbound_requests_use_the_configured_proxy", proxied),
    ("wake_on_request_starts_an_inactive_sandbox", wake_on_request),
    ("running_sandbox_is_resized_without_a_restart", resized),
    ("disks_grow_but_never_shrink", larger_disk),
    ("recover_is_idempotent_and_keeps_the_disk", recovered),
    ("sandbox_is_deleted_when_its_ttl_expires", ttl),
    ("last_activity_is_visible_on_every_node", last_activity),
];

fn round_trip(world: &World) {
    let mut settings = json!({
        "name": "Given.as_is-1",
        "labels": { "code-toolbox-language": "python", " odd key ": "ä \"quoted\" \\ 日本 ", "empty": "" },
        "env": { "EMPTY": "", "SPACES": "  a  b ", "LINES": "a\nb\t", "QUOTES": "\"'`$HOME`'\"", "_x": "ü=;&|" },
        "user": "root", "public": true, "cpu": 2, "memory": 3, "disk": 4, "target": "us",
        "autoStopInterval": 0, "autoPauseInterval": 7, "autoArchiveInterval": 60, "autoDeleteInterval": 120,
        "gpu": 0,
    });
    if world.cluster.runtime != Runtime::Docker {
        settings["networkAllowList"] = json!("192.168.1.0/16, 10.0.0.7/24,10.0.0.7/24");
        settings["domainAllowList"] = json!("Example.ORG,*.example.net");
    }
    let sandbox = world.create_with(0, settings.clone());

    let path = format!("/sandbox/{}", sandbox.id);
    let listed = world.get(2, "/sandbox?name=given.as").expect(200).json()["items"][0].clone();
    for (info, has_all_fields) in [(world.get(1, &path).expect(200).json(), true), (listed, false)] {
        for (field, value) in settings.as_object().unwrap() {
            if has_all_fields || field != "env" {
                assert_eq!(&info[field], value, "{field}");
            }
        }
    }
    let inside = world.exec(US, &sandbox, "printf '%s|%s' \"$SPACES\" \"$LINES\"");
    assert_eq!(inside, (0, "  a  b |a\nb\t".to_owned()));

    if world.cluster.runtime != Runtime::Docker {
        let change = json!({ "networkAllowList": " 172.16.9.9/12 " });
        let changed =
            world.api(1, Method::POST, &format!("{path}/network-settings"), Some(change)).expect(200).json();
        assert_eq!(changed["networkAllowList"], " 172.16.9.9/12 ");
        assert_eq!(changed["domainAllowList"], settings["domainAllowList"]);
    }
}

fn concurrent_updates(world: &World) {
    let sandbox = world.create_with(0, json!({}));
    let path = format!("/sandbox/{}", sandbox.id);
    let mut updates = vec![
        ("autostop/101", None, "autoStopInterval", json!(101)),
        ("autoarchive/102", None, "autoArchiveInterval", json!(102)),
        ("autodelete/103", None, "autoDeleteInterval", json!(103)),
    ];
    if world.cluster.runtime != Runtime::Docker {
        for (field, list) in [("networkAllowList", "192.0.2.0/24"), ("domainAllowList", "listed.test")] {
            updates.push(("network-settings", Some(json!({ field: list })), field, json!(list)));
        }
    }

    std::thread::scope(|scope| {
        for (index, (route, body, _, _)) in updates.iter().enumerate() {
            let route = format!("{path}/{route}");
            scope.spawn(move || {
                world.api(index % 2, Method::POST, &route, body.clone()).expect(200);
            });
        }
    });

    let info = world.get(0, &path).expect(200).json();
    for (_, _, field, value) in updates {
        assert_eq!(info[field], value, "{field}");
    }
}

/// An HTTP proxy that runs in the sandbox and responds with its port and the requested URL.
const PROXY: &str = "
import http.server
class Proxy(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f'{self.server.server_port} {self.path}'.encode())
http.server.HTTPServer(('127.0.0.1', PORT), Proxy).serve_forever()";

fn proxied(world: &World) {
    const TARGET_URL: &str = "http://nowhere.invalid/path";
    let url = |port: u16| format!("http://user:word@127.0.0.1:{port}");
    let sandbox = world.create_with(0, json!({ "outboundProxyUrl": url(3128) }));
    for port in [3128, 3129] {
        let program = PROXY.replace("PORT", &port.to_string());
        world.serve(&sandbox, port, &format!("python3 -c \"{program}\""));
    }
    let other = world.non_owner(&sandbox);
    let path = format!("/sandbox/{}", sandbox.id);
    let fetch = || world.exec(other, &sandbox, &format!("curl -s {TARGET_URL}"));
    let change = |url: &str| {
        let body = json!({ "outboundProxyUrl": url });
        world.api(1, Method::POST, &format!("{path}/network-settings"), Some(body))
    };

    assert_eq!(world.get(other, &path).expect(200).json()["outboundProxyUrl"], url(3128));
    assert_eq!(fetch(), (0, format!("3128 {TARGET_URL}")));
    change(&url(3129)).expect(200);
    world.eventually(TIMEOUT, || (fetch().1 == format!("3129 {TARGET_URL}"), fetch()));
    change("").expect(200);
    world.eventually(TIMEOUT, || (fetch().0 != 0, "the proxy is still in use"));
    change("proxy").expect(400);
}

fn wake_on_request(world: &World) {
    let sandbox = world.create_with(0, json!({ "labels": { "atoll/wake-on-request": "true" } }));
    let other = world.non_owner(&sandbox);
    let path = format!("/sandbox/{}", sandbox.id);
    let exec_request = |command: &str| {
        world.toolbox(other, &sandbox, Method::POST, "/process/execute").json(&json!({ "command": command }))
    };
    for action in ["pause", "stop", "archive"] {
        if action == "archive" {
            world.api(1, Method::POST, &format!("{path}/stop"), None).expect(200);
        }
        world.api(1, Method::POST, &format!("{path}/{action}"), None).expect(200);

        // A request that skips the activity update must not wake the sandbox.
        let passive = world.send(exec_request("true").header("x-daytona-skip-last-activity-update", "true"));
        assert!(passive.status >= 400, "{}", passive.body);
        std::thread::scope(|scope| {
            for number in 0..4 {
                let request = exec_request(&format!("echo {number} | tee -a /dev/shm/{action}"));
                scope.spawn(move || {
                    let response = world.send(request).expect(200).json();
                    assert_eq!(response["result"], format!("{number}\n"), "after {action}");
                });
            }
        });
        assert_eq!(world.get(1, &path).expect(200).json()["state"], "started");
        let line_count = world.exec(other, &sandbox, &format!("grep -c . /dev/shm/{action}")).1;
        assert_eq!(line_count, "4\n", "the sandbox must start only once");
    }
    let (token, ssh) = (world.preview_token(&sandbox, 8000), Ssh::new(world, &sandbox, other));
    world.serve(&sandbox, 8000, "python3 -m http.server 8000");
    world.api(1, Method::POST, &format!("{path}/pause"), None).expect(200);
    let page = world.preview(other, &format!("8000-{}", sandbox.id), Method::GET, "/");
    world.send(page.header("x-daytona-preview-token", token)).expect(200);
    world.api(1, Method::POST, &format!("{path}/stop"), None).expect(200);
    let output = ssh.run(&["echo awake"]);
    assert_eq!(output.stdout, b"awake\n", "{}", String::from_utf8_lossy(&output.stderr));

    let body = json!({ "labels": {} });
    world.api(1, Method::PUT, &format!("{path}/labels"), Some(body)).expect(200);
    world.api(1, Method::POST, &format!("{path}/stop"), None).expect(200);
    let rejected = world.send(exec_request("true"));
    assert!(rejected.body.contains("Is the Sandbox started?"), "{}", rejected.body);
}

fn resize(world: &World, node: usize, id: &str, body: Value) -> crate::harness::world::TestResponse {
    world.api(node, Method::POST, &format!("/sandbox/{id}/resize"), Some(body))
}

fn resized(world: &World) {
    let sandbox = world.create_with(0, json!({ "cpu": 1, "memory": 1 }));
    let run = host_sandboxes::current_run(&world.cluster, &sandbox.id).unwrap();

    let info = resize(world, world.non_owner(&sandbox), &sandbox.id, json!({ "cpu": 2, "memory": 2 }));
    let info = info.expect(200).json();
    assert_eq!((&info["cpu"], &info["memory"], &info["state"]), (&json!(2), &json!(2), &json!("started")));
    // Allocate more than the old limit and less than the new one.
    let allocate = "python3 -c 'x = b\"1\" * (1400 << 20); print(len(x) >> 20)'";
    assert_eq!(world.exec(1, &sandbox, allocate), (0, "1400\n".into()));

    if world.cluster.runtime != Runtime::Docker {
        let metrics =
            world.send(world.toolbox(1, &sandbox, Method::GET, "/system/metrics")).expect(200).json();
        assert_eq!((&metrics["cpuCount"], &metrics["memTotal"]), (&json!(2), &json!(2_u64 << 30)));
        // `nproc` reads this variable.
        assert_eq!(world.exec(1, &sandbox, "sh -c 'echo $OMP_NUM_THREADS'"), (0, "2\n".into()));
    }

    for (body, expected) in [
        (json!({ "memory": 1 }), "stop"),
        (json!({ "cpu": 1 }), "stop"),
        (json!({ "disk": 1 }), "grow"),
        (json!({ "cpu": 100_000 }), "cpu"),
    ] {
        let rejected = resize(world, 1, &sandbox.id, body).expect(400).json();
        assert!(rejected["message"].as_str().unwrap().contains(expected), "{rejected}");
    }
    let too_much = resize(world, 1, &sandbox.id, json!({ "memory": 4096 }));
    assert!(too_much.status == 503 && too_much.body.contains("capacity"), "{}", too_much.body);
    resize(world, 2, &sandbox.id, json!({ "cpu": 2, "memory": 2 })).expect(200);
    assert_eq!(
        host_sandboxes::current_run(&world.cluster, &sandbox.id).unwrap(),
        run,
        "the sandbox must not restart"
    );
}

fn larger_disk(world: &World) {
    let sandbox = world.create_with(0, json!({ "disk": 3 }));
    let mib =
        || world.exec(0, &sandbox, "df -m / | tail -1 | awk '{print $2}'").1.trim().parse::<u64>().unwrap();
    world.exec(0, &sandbox, "echo kept > ~/file");
    let before = mib();
    let path = format!("/sandbox/{}", sandbox.id);
    world.api(0, Method::POST, &format!("{path}/stop"), None).expect(200);

    let info = resize(world, world.non_owner(&sandbox), &sandbox.id, json!({ "disk": 5, "memory": 2 }));
    let info = info.expect(200).json();
    assert_eq!((&info["disk"], &info["memory"], &info["state"]), (&json!(5), &json!(2), &json!("stopped")));
    resize(world, 0, &sandbox.id, json!({ "disk": 4 })).expect(400);
    world.api(1, Method::POST, &format!("{path}/start"), None).expect(200);

    assert_eq!(world.exec(1, &sandbox, "cat ~/file"), (0, "kept\n".into()));
    let is_bounded = world.cluster.runtime != Runtime::Docker && before < 4_000;
    assert!(!is_bounded || mib() >= before + 1_800, "{before} {}", mib());
}

fn recovered(world: &World) {
    let sandbox = world.create(0);
    world.exec(0, &sandbox, "echo kept > ~/file");
    let path = format!("/sandbox/{}", sandbox.id);
    let crash = || {
        let run = host_sandboxes::current_run(&world.cluster, &sandbox.id).unwrap();
        assert!(Command::new("kill").args(["-9", &run.pid.to_string()]).status().unwrap().success());
        let info = world.eventually(TIMEOUT, || {
            let info = world.get(1, &path).expect(200).json();
            (info["state"] == "error", info)
        });
        assert_eq!(info["recoverable"], true, "{info}");
    };
    let recover = |node, query: &str| {
        world.api(node, Method::POST, &format!("{path}/recover{query}"), None).expect(200).json()["state"]
            .clone()
    };

    crash();
    assert_eq!((recover(1, ""), recover(2, "")), (json!("started"), json!("started")));
    assert_eq!(world.exec(2, &sandbox, "cat ~/file"), (0, "kept\n".into()));

    crash();
    assert_eq!(recover(0, "?skipStart=true"), "stopped");
    assert_eq!(recover(1, "?skipStart=true"), "stopped");
    assert_eq!(recover(2, ""), "started");
    assert_eq!(world.exec(2, &sandbox, "cat ~/file"), (0, "kept\n".into()));
}

fn ttl(world: &World) {
    let running = world.create_with(0, json!({ "ttlMinutes": 1, "autoStopInterval": 0 }));
    let stopped = world.create_with(1, json!({ "target": "us" }));
    let spared = world.create_with(2, json!({ "ttlMinutes": 1 }));
    let path = |sandbox: &crate::harness::world::TestSandbox<'_>, suffix: &str| {
        format!("/sandbox/{}{suffix}", sandbox.id)
    };
    world.api(0, Method::POST, &path(&stopped, "/stop"), None).expect(200);
    let set = world.api(0, Method::POST, &path(&stopped, "/ttl/1"), None).expect(200).json();
    assert!(set["autoDestroyAt"].is_string(), "{set}");
    let cleared = world.api(1, Method::POST, &path(&spared, "/ttl/0"), None).expect(200).json();
    assert!(cleared["autoDestroyAt"].is_null(), "{cleared}");

    for sandbox in [&running, &stopped] {
        world.eventually(Duration::from_secs(75), || {
            // Requests during the wait must not extend the TTL.
            let status = world.get(2, &path(sandbox, "")).status;
            std::thread::sleep(Duration::from_millis(200));
            (status == 404, status)
        });
    }
    world.get(0, &path(&spared, "")).expect(200);
}

fn last_activity(world: &World) {
    let sandbox = world.create(0);
    let last = |node: usize| {
        let info = world.get(node, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
        info["lastActivityAt"].as_str().unwrap().to_owned()
    };
    let assert_advances = |description: &str, action: &dyn Fn()| {
        let before = last(1);
        std::thread::sleep(Duration::from_millis(5));
        action();
        for node in [0, 1, 2, US] {
            world.eventually(TIMEOUT, || (last(node) > before, description.to_owned()));
        }
    };

    assert_advances("a command", &|| drop(world.exec(world.non_owner(&sandbox), &sandbox, "true")));
    let refresh = || {
        world.api(2, Method::POST, &format!("/sandbox/{}/last-activity", sandbox.id), None).expect(201);
    };
    assert_advances("an activity refresh", &refresh);
    let before = last(2);
    std::thread::sleep(Duration::from_millis(5));
    refresh();
    assert!(last(2) > before, "the same node must report the refresh immediately");
    world.api(0, Method::POST, &format!("/sandbox/{}/stop", sandbox.id), None).expect(200);
    assert_advances("an activity refresh while stopped", &refresh);
}
