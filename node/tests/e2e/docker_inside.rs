//! Tests Debian's Docker Engine inside a sandbox, as the default non-root user.

use std::path::Path;
use std::time::Duration;

use atoll_testkit::dev::{DevCluster, Runtime};
use reqwest::Method;
use serde_json::json;

use crate::internet::{Internet, Rule};
use crate::world::{Made, World};

pub const RULES: &[Rule] = &[("docker_runs_inside_a_sandbox_and_stays_isolated", play)];

const SOON: Duration = Duration::from_secs(60);
const OUT: &str = "docker run --rm small nc -w 3 203.0.113.10 443 -e true";

fn play(internet: &Internet) {
    let cluster = DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), Runtime::Embedded, 2, "eu,eu");
    let world = World::new(cluster.unwrap_or_else(|error| panic!("{error:#}")));
    let labels = json!({ "atoll/docker": "true" });
    let sandbox = world.create_of_large(0, json!({ "snapshot": "atoll-docker", "labels": labels }));
    let upload =
        world.toolbox(1, &sandbox, Method::POST, "/files/upload-v2?path=/home/daytona/small/bin/busybox");
    world.send(upload.body(std::fs::read("/bin/busybox").expect("busybox-static"))).expect(200);
    run(
        &world,
        &sandbox,
        "cd small/bin && chmod +x busybox && for name in sh ls cat mkdir rm touch httpd wget nc true; do ln -s busybox $name; done",
    );

    runs_builds_and_composes(&world, &sandbox);
    keeps_what_it_should(&world, &sandbox);
    stays_within_the_walls(internet, &world, &sandbox);

    let refused = world.api(
        0,
        Method::PUT,
        &format!("/sandbox/{}/labels", sandbox.id),
        Some(json!({ "labels": { "atoll/docker": "false" } })),
    );
    assert!(refused.expect(400).body.contains("atoll/docker"));
    let without = world.create_with(0, json!({ "labels": labels }));
    let said = run(
        &world,
        &without,
        "curl -sS --unix-socket /var/run/docker.sock http://docker/_ping; cat /var/log/dockerd.log",
    );
    assert!(said.contains("does not start") && said.contains("has no dockerd"), "{said}");
    let unlabelled = world.create_of_large(0, json!({ "snapshot": "atoll-docker" }));
    let (code, said) = world.exec(0, &unlabelled, "docker ps");
    assert!(
        code != 0 && said.contains("gvisor: create the sandbox with the label atoll/docker=true"),
        "{said}"
    );
}

#[track_caller]
fn run(world: &World, sandbox: &Made<'_>, command: &str) -> String {
    let (code, said) = world.exec(world.other_than(sandbox), sandbox, command);
    assert_eq!(code, 0, "{command}\n{said}\n{}", world.exec(0, sandbox, "tail /var/log/dockerd.log").1);
    said
}

fn import(world: &World, sandbox: &Made<'_>) {
    run(world, sandbox, "tar -C small -c . | docker import - small");
}

fn runs_builds_and_composes(world: &World, sandbox: &Made<'_>) {
    import(world, sandbox);
    let dockerfile = "FROM small\nRUN mkdir /www && touch /www/old\nRUN rm -r /www && mkdir /www && echo built > /www/page";
    run(world, sandbox, &format!("echo '{dockerfile}' | docker build --tag web -"));
    assert_eq!(run(world, sandbox, "docker run --rm web ls /www"), "page\n");

    let services = json!({ "services": {
        "web": { "image": "web", "command": "httpd -f -h /www", "ports": ["127.0.0.1:8080:80"] },
        "client": { "image": "small", "command": "wget -qO- http://web/page" },
    }});
    run(world, sandbox, &format!("echo '{services}' > docker-compose.yml && docker-compose up --detach web"));
    until_previewed(world, sandbox);
    assert!(run(world, sandbox, "docker-compose run -T client").contains("built\n"));
    // Detects duplicated packets, which reset about one connection in 25.
    let often = "n=0; while [ $n -lt 150 ]; do wget -qO- http://web/page || exit; n=$((n + 1)); done";
    run(world, sandbox, &format!("docker-compose run -T client sh -c '{often}'"));
    let address = "docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' $(docker-compose ps -q web)";
    let connect = format!("small nc -w 1 {} 80 -e true", run(world, sandbox, address).trim());
    run(
        world,
        sandbox,
        &format!("docker run --rm --network daytona_default {connect} && ! docker run --rm {connect}"),
    );
    let closed = world.preview(0, &format!("8081-{}", sandbox.id), Method::GET, "/");
    let closed = world.send(closed.header("x-daytona-preview-token", world.preview_token(sandbox, 8081)));
    assert!(closed.body.contains("nothing listens on port 8081"), "{}", closed.body);
}

fn until_previewed(world: &World, sandbox: &Made<'_>) {
    let token = world.preview_token(sandbox, 8080);
    world.eventually(SOON, || {
        let page =
            world.preview(world.other_than(sandbox), &format!("8080-{}", sandbox.id), Method::GET, "/page");
        let page = world.send(page.header("x-daytona-preview-token", &token)).body;
        (page == "built\n", page)
    });
}

/// Containers survive a pause, and volumes survive a stop.
fn keeps_what_it_should(world: &World, sandbox: &Made<'_>) {
    let again_after = |verb: &str| {
        for (verb, state) in [(verb, if verb == "stop" { "stopped" } else { "paused" }), ("start", "started")]
        {
            world.api(0, Method::POST, &format!("/sandbox/{}/{verb}", sandbox.id), None).expect(200);
            world.eventually(SOON, || {
                let shown = world.get(0, &format!("/sandbox/{}", sandbox.id)).json();
                (shown["state"] == state, shown)
            });
        }
    };
    run(world, sandbox, "docker run --rm --volume data:/data small sh -c 'echo kept > /data/note'");

    again_after("pause");
    until_previewed(world, sandbox);

    again_after("stop");
    import(world, sandbox);
    assert_eq!(run(world, sandbox, "docker run --rm --volume data:/data small cat /data/note"), "kept\n");
}

/// Root in the sandbox can choose any source address, so spoofed packets must be dropped.
fn stays_within_the_walls(internet: &Internet, world: &World, sandbox: &Made<'_>) {
    run(world, sandbox, OUT);
    let send_from = |address: &str, times: usize| {
        let send = format!(
            "import socket as s; u = s.socket(s.AF_INET, s.SOCK_DGRAM); u.bind(('{address}', 0)); [u.sendto(b'x', ('203.0.113.10', 9)) for _ in range({times})]"
        );
        run(world, sandbox, &format!("python3 -c \"{send}\""));
    };
    let own = run(world, sandbox, "hostname -i");
    run(
        world,
        sandbox,
        "sudo iptables-legacy -t nat -F POSTROUTING && sudo ip address add 198.51.100.77/32 dev eth0",
    );

    send_from("198.51.100.77", 5);
    send_from(own.split_whitespace().last().expect("an address"), 1);
    assert_eq!(world.eventually(SOON, || (internet.stray_datagrams() > 0, internet.stray_datagrams())), 1);

    run(world, sandbox, "sudo ip address del 198.51.100.77/32 dev eth0");
    let connects = || world.exec(0, sandbox, "small/bin/nc -w 3 203.0.113.10 443 -e true").0 == 0;
    assert!(connects());
    let block = Some(json!({ "networkBlockAll": true }));
    world.api(0, Method::POST, &format!("/sandbox/{}/network-settings", sandbox.id), block).expect(200);
    world.eventually(SOON, || (!connects(), ()));
}
