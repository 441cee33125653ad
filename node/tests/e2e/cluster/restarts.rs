//! Restarts a node under load with reverse proxy settings, on a dedicated three-node cluster.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_wait::TIMEOUT;
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::{Value, json};

use crate::catch_panic;
use crate::harness::world::{TestSandbox, World};

const ACCESS_LOG: &str = "access.log";

pub fn tests() -> Vec<Trial> {
    vec![Suite::Default.test(
        "restarts::no_request_is_lost_when_a_node_is_restarted_with_other_settings",
        || {
            let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
            let cluster =
                DevCluster::start(atoll, Runtime::Embedded, 3, "eu").map_err(|error| format!("{error:#}"))?;
            let world = World::new(cluster);
            let result = catch_panic(|| {
                let sandbox = world.create_with(0, json!({ "public": true }));
                world.serve(&sandbox, 8000, "python3 -m http.server 8000");
                let node = world.non_owner(&sandbox);
                configure(&world, node);
                restart_under_traffic(&world, &sandbox, node);
                check_settings(&world, &sandbox, node);
            });
            if result.is_err() {
                eprintln!("{}", world.cluster.logs());
            }
            result
        },
    )]
}

fn configure(world: &World, node: usize) {
    let node = world.cluster.node(node);
    let file = node.restart_command.iter().skip_while(|arg| *arg != "--config").nth(1).expect("config path");
    let mut config: toml::Table = std::fs::read_to_string(file).unwrap().parse().unwrap();
    let access_log = node.data_dir.join(ACCESS_LOG).display().to_string();
    assert_eq!(
        config.insert("access_log".into(), access_log.into()),
        None,
        "the access log is off by default"
    );
    config.insert("trusted_proxies".into(), vec!["127.0.0.1"].into());
    config.insert("trust_forwarded_host".into(), true.into());
    config.insert("preview_tcp".into(), true.into());
    std::fs::write(file, config.to_string()).unwrap();
}

fn restart_under_traffic(world: &World, sandbox: &TestSandbox<'_>, node: usize) {
    let page = |node| world.preview(node, &format!("8000-{}", sandbox.id), Method::GET, "/");
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // Like a load balancer, fall back to another node only if there is no response at all.
        let traffic = scope.spawn(|| {
            let mut fallbacks = 0;
            while !is_done.load(Ordering::Relaxed) {
                let response = world.try_send(page(node)).unwrap_or_else(|_| {
                    fallbacks += 1;
                    world.send(page(sandbox.owner))
                });
                response.expect(200);
                std::thread::sleep(Duration::from_millis(10));
            }
            fallbacks
        });
        let restarting = scope.spawn(|| {
            let blocking_command = "touch begun; until [ -e go-on ]; do sleep 0.05; done; echo finished";
            let in_flight = scope.spawn(move || world.exec(node, sandbox, blocking_command));
            world.eventually(TIMEOUT, || (world.exec(sandbox.owner, sandbox, "test -e begun").0 == 0, ()));
            let stopping = scope.spawn(move || world.cluster.stop(node).unwrap());
            world.eventually(TIMEOUT, || (world.try_send(page(node)).is_err(), ()));

            world.exec(sandbox.owner, sandbox, "touch go-on");

            assert_eq!(in_flight.join().unwrap(), (0, "finished\n".to_owned()));
            stopping.join().unwrap();
            world.cluster.restart(node).unwrap();
            world.eventually(TIMEOUT, || {
                (world.try_send(page(node)).is_ok_and(|response| response.status == 200), ())
            });
        });
        let restarted = restarting.join();
        is_done.store(true, Ordering::Relaxed);
        restarted.unwrap();
        assert!(traffic.join().unwrap() > 0, "the node was never unavailable");
    });
}

fn check_settings(world: &World, sandbox: &TestSandbox<'_>, node: usize) {
    let link_through = |node| {
        let url = format!("{}/sandbox/{}/ports/8000/signed-preview-url", world.cluster.api(node), sandbox.id);
        let request = world.http.get(url).bearer_auth(&world.cluster.ready.api_key);
        world
            .send(request.header("x-forwarded-proto", "https").header("x-forwarded-for", "192.0.2.7"))
            .expect(200)
            .json()
    };
    let link = link_through(node);
    assert!(link["url"].as_str().unwrap().starts_with("https://"), "{link}");
    assert!(
        link_through(sandbox.owner)["url"].as_str().unwrap().starts_with("http://"),
        "a node without trusted proxies must ignore forwarded headers"
    );
    let toolbox_through = |node| {
        let url = format!("{}/sandbox/{}/toolbox-proxy-url", world.cluster.api(node), sandbox.id);
        let request = world.http.get(url).bearer_auth(&world.cluster.ready.api_key);
        world.send(request.header("x-forwarded-host", "front.example")).expect(200).json().to_string()
    };
    assert!(toolbox_through(node).contains("//front.example/"));
    assert!(!toolbox_through(sandbox.owner).contains("front.example"));

    let log_entry = world.eventually(TIMEOUT, || {
        let log =
            std::fs::read_to_string(world.cluster.node(node).data_dir.join(ACCESS_LOG)).unwrap_or_default();
        assert!(!log.contains(&world.cluster.ready.api_key));
        let line = log.lines().find(|line| line.contains("signed-preview-url"));
        let line = line.and_then(|line| serde_json::from_str::<Value>(line).ok());
        (line.is_some(), line)
    });
    assert!(log_entry.unwrap().to_string().contains("192.0.2.7"));

    let name = format!("tcp-8000-{}.{}", link["token"].as_str().unwrap(), world.cluster.ready.preview_domain);
    let address = world.cluster.node(node).https.trim_start_matches("https://");
    let mut client = Command::new("timeout");
    client.args(["60", "openssl", "s_client", "-quiet", "-servername", &name, "-connect", address]);
    let mut client =
        client.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    // The edge would not route HTTP without a `Host` header, so success proves that this is raw TCP.
    client.stdin.take().unwrap().write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    let response = String::from_utf8_lossy(&client.wait_with_output().unwrap().stdout).into_owned();
    assert!(response.starts_with("HTTP/1.0 200"), "{response}");
}
