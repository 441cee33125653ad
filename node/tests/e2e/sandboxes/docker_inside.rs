//! Tests Debian's Docker Engine inside a sandbox, as the default non-root user.

use std::path::Path;

use atoll_testkit::dev::{DevCluster, Runtime, relaxed_timing};
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::json;

use crate::harness::internet::{Internet, TestCase};
use crate::harness::world::{TestSandbox, World};

pub const TESTS: &[TestCase] = &[
    ("docker_runs_inside_a_sandbox_and_stays_isolated", docker_in_sandbox),
    ("docker_data_fails_over_with_the_disk", fails_over),
];

const CONNECT_OUTBOUND: &str = "docker run --rm small nc -w 3 203.0.113.10 443 -e true";

fn docker_in_sandbox(internet: &Internet) {
    let cluster = DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), Runtime::Embedded, 2, "eu,eu");
    let world = World::new(cluster.unwrap_or_else(|error| panic!("{error:#}")));
    let labels = json!({ "atoll/docker": "true" });
    let sandbox = create_with_busybox(&world);

    survives_a_second_engine_and_a_crash(&world, &sandbox);
    runs_builds_and_composes(&world, &sandbox);
    loads_unusual_layers(&world, &sandbox);
    survives_pause_and_stop(&world, &sandbox);
    stays_isolated(internet, &world, &sandbox);

    let rejected = world.api(
        0,
        Method::PUT,
        &format!("/sandbox/{}/labels", sandbox.id),
        Some(json!({ "labels": { "atoll/docker": "false" } })),
    );
    assert!(rejected.expect(400).body.contains("atoll/docker"));
    let without_dockerd = world.create_with(0, json!({ "labels": labels }));
    let output = run(
        &world,
        &without_dockerd,
        "curl -sS --unix-socket /var/run/docker.sock http://docker/_ping; cat /var/log/dockerd.log",
    );
    assert!(output.contains("does not start") && output.contains("has no dockerd"), "{output}");
    wait_for_status(&world, &without_dockerd, "none", "not_present");
    let unlabelled = world.create_and_wait(0, json!({ "snapshot": "atoll-docker" }));
    let (code, output) = world.exec(0, &unlabelled, "docker ps");
    assert!(
        code != 0 && output.contains("gvisor: create the sandbox with the label atoll/docker=true"),
        "{output}"
    );
    wait_for_status(&world, &unlabelled, "none", "unmanaged");
    world.exec(0, &unlabelled, "sudo timeout 30 dockerd");
    world.eventually(TIMEOUT, || {
        let (_, output) = world.exec(0, &unlabelled, "docker ps");
        (output.contains("atoll/docker=true"), output)
    });
    default_label_enables_docker(&world);
}

fn create_with_busybox(world: &World) -> TestSandbox<'_> {
    let sandbox =
        world.create_and_wait(0, json!({ "snapshot": "atoll-docker", "labels": { "atoll/docker": "true" } }));
    let upload =
        world.toolbox(1, &sandbox, Method::POST, "/files/upload-v2?path=/home/daytona/small/bin/busybox");
    world.send(upload.body(std::fs::read("/bin/busybox").expect("busybox-static"))).expect(200);
    run(
        world,
        &sandbox,
        "cd small/bin && chmod +x busybox && for name in sh ls cat mkdir rm touch httpd wget nc true; do ln -s busybox $name; done",
    );
    sandbox
}

fn fails_over(_: &Internet) {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let world =
        World::new(DevCluster::start_with(atoll, Runtime::Gvisor, 3, "eu", &relaxed_timing()).unwrap());
    let sandbox = create_with_busybox(&world);
    let (survivor, path) = (world.non_owner(&sandbox), format!("/sandbox/{}", sandbox.id));
    import(&world, &sandbox);
    let count_runs = "echo run >> /runs; echo kept > /data/note; cat /runs";
    run(
        &world,
        &sandbox,
        &format!("docker run --name counter --volume data:/data small sh -c '{count_runs}'"),
    );
    // On a busy machine, a reply can overtake a slow save, which suspends failover.
    world.api(survivor, Method::POST, &format!("{path}/backup"), None).expect(200);

    world.cluster.kill(sandbox.owner).unwrap();

    world.eventually(TIMEOUT, || {
        let info = world.get(survivor, &path).json();
        (info["state"] == "started" && info["runnerId"] != world.cluster.node(sandbox.owner).id, info)
    });
    let check = "docker start --attach counter && docker run --rm --volume data:/data small cat /data/note";
    assert_eq!(world.exec(survivor, &sandbox, check), (0, "run\nrun\nkept\n".to_owned()));
}

fn default_label_enables_docker(world: &World) {
    let path = world.cluster.node(0).restart_command.last().expect("config path");
    let rule = "\n[[default_labels]]\nimage = '*-docker'\nlabels = { 'atoll/docker' = 'true' }\n";
    std::fs::write(path, std::fs::read_to_string(path).unwrap() + rule).unwrap();
    world.cluster.stop(0).unwrap();
    world.cluster.restart(0).unwrap();
    world.eventually(TIMEOUT, || {
        let response = world.try_send(world.http.get(format!("{}/health/ready", world.cluster.api(0))));
        (response.is_ok_and(|response| response.status == 200), ())
    });

    let sandbox = world.create_and_wait(0, json!({ "snapshot": "atoll-docker" }));

    wait_for_status(world, &sandbox, "daemon", "ready");
}

fn wait_for_status(world: &World, sandbox: &TestSandbox<'_>, owner: &str, state: &str) {
    world.eventually(TIMEOUT, || {
        let request = world.toolbox(0, sandbox, Method::GET, "/v2/docker/status?waitMs=1000");
        let status = world.send(request).expect(200).json();
        (status["owner"] == owner && status["state"] == state, status)
    });
}

fn survives_a_second_engine_and_a_crash(world: &World, sandbox: &TestSandbox<'_>) {
    wait_for_status(world, sandbox, "daemon", "ready");
    run(world, sandbox, "sudo rm -f /var/run/docker.pid; sudo timeout 30 dockerd; docker ps");

    run(world, sandbox, "sudo kill -KILL $(cat /var/run/atoll-dockerd.pid)");
    wait_for_status(world, sandbox, "daemon", "failed");
    run(world, sandbox, "docker ps");
    wait_for_status(world, sandbox, "daemon", "ready");
}

#[track_caller]
fn run(world: &World, sandbox: &TestSandbox<'_>, command: &str) -> String {
    let (code, output) = world.exec(world.non_owner(sandbox), sandbox, command);
    assert_eq!(code, 0, "{command}\n{output}\n{}", world.exec(0, sandbox, "tail /var/log/dockerd.log").1);
    output
}

fn import(world: &World, sandbox: &TestSandbox<'_>) {
    run(world, sandbox, "tar -C small -c . | docker import - small");
}

fn runs_builds_and_composes(world: &World, sandbox: &TestSandbox<'_>) {
    import(world, sandbox);
    let dockerfile = "FROM small\nRUN mkdir /www && touch /www/old\nRUN rm -r /www && mkdir /www && echo built > /www/page";
    run(world, sandbox, &format!("echo '{dockerfile}' | docker build --tag web -"));
    assert_eq!(run(world, sandbox, "docker run --rm web ls /www"), "page\n");
    run(
        world,
        sandbox,
        "docker run --rm --privileged web true && docker run --rm --cap-add SYS_NICE web true",
    );

    let services = json!({ "services": {
        "web": { "image": "web", "command": "httpd -f -h /www", "ports": ["127.0.0.1:8080:80"] },
        "client": { "image": "small", "command": "wget -qO- http://web/page" },
    }});
    run(world, sandbox, &format!("echo '{services}' > docker-compose.yml && docker-compose up --detach web"));
    wait_for_preview(world, sandbox);
    // Detects duplicated packets, which reset about one connection in 25. All requests use one container:
    // a second would get the same address, and gVisor stalls its connections from ports still in TIME_WAIT.
    let request_loop = "n=0; while [ $n -lt 150 ]; do wget -qO- http://web/page || exit; n=$((n + 1)); done";
    let pages = run(world, sandbox, &format!("docker-compose run -T client sh -c '{request_loop}'"));
    assert!(pages.contains("built\n"), "{pages}");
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

fn wait_for_preview(world: &World, sandbox: &TestSandbox<'_>) {
    let token = world.preview_token(sandbox, 8080);
    world.eventually(TIMEOUT, || {
        let page =
            world.preview(world.non_owner(sandbox), &format!("8080-{}", sandbox.id), Method::GET, "/page");
        let page = world.send(page.header("x-daytona-preview-token", &token)).body;
        (page == "built\n", page)
    });
}

/// Running containers survive a pause. Images, containers and volumes survive a stop, and a fork has them too.
fn survives_pause_and_stop(world: &World, sandbox: &TestSandbox<'_>) {
    let restart_after = |operation: &str| {
        for (operation, state) in
            [(operation, if operation == "stop" { "stopped" } else { "paused" }), ("start", "started")]
        {
            world.api(0, Method::POST, &format!("/sandbox/{}/{operation}", sandbox.id), None).expect(200);
            world.eventually(TIMEOUT, || {
                let info = world.get(0, &format!("/sandbox/{}", sandbox.id)).json();
                (info["state"] == state, info)
            });
        }
    };
    run(world, sandbox, "docker run --rm --volume data:/data small sh -c 'echo kept > /data/note'");
    let change_once =
        "[ -e /changed ] || { rm /www/page /bin/nc && touch /changed; }; ls /www /bin/nc; ls /changed";
    run(world, sandbox, &format!("docker run --name changed web sh -c '{change_once}' 2>/dev/null"));

    restart_after("pause");
    wait_for_preview(world, sandbox);

    restart_after("stop");
    let fork = world.api(0, Method::POST, &format!("/sandbox/{}/fork", sandbox.id), Some(json!({})));
    let fork = world.track(&fork.expect(200).json());
    for sandbox in [sandbox, &fork] {
        assert_eq!(run(world, sandbox, "docker run --rm --volume data:/data small cat /data/note"), "kept\n");
        assert_eq!(run(world, sandbox, "docker run --rm web ls /www"), "page\n");
        assert_eq!(run(world, sandbox, "docker start --attach changed 2>/dev/null"), "/www:\n/changed\n");
    }
}

/// Docker unpacks a layer's whiteouts, opaque directories, devices and file capabilities itself.
fn loads_unusual_layers(world: &World, sandbox: &TestSandbox<'_>) {
    let script = r#"
import io, struct, sys, tarfile
with tarfile.open(fileobj=sys.stdout.buffer, mode="w|", format=tarfile.PAX_FORMAT) as tar:
    tar.add("small/bin", "bin")
    device, program = tarfile.TarInfo("dev/null"), tarfile.TarInfo("program")
    device.type, device.devmajor, device.devminor = tarfile.CHRTYPE, 1, 3
    program.pax_headers["SCHILY.xattr.security.capability"] = struct.pack("<5I", 0x2000001, 1, 0, 0, 0).decode()
    for entry in device, program:
        tar.addfile(entry, io.BytesIO())
"#;
    run(world, sandbox, &format!("python3 -c '{script}' | docker import - unusual"));
    run(world, sandbox, "docker run --rm unusual sh -c 'touch /program && [ -c /dev/null ]'");
    run(world, sandbox, "docker save unusual | grep -qa security.capability");

    let dockerfile =
        "FROM small\nRUN mkdir /a && touch /a/old /b\nRUN rm -r /a /b && mkdir /a && touch /a/new";
    run(world, sandbox, &format!("echo '{dockerfile}' | docker build --tag layered -"));
    run(world, sandbox, "docker save layered > image.tar && docker rmi layered && docker load < image.tar");
    assert_eq!(run(world, sandbox, "docker run --rm layered sh -c '[ ! -e /b ] && ls /a'"), "new\n");
}

/// Root in the sandbox can choose any source address, so spoofed packets must be dropped.
fn stays_isolated(internet: &Internet, world: &World, sandbox: &TestSandbox<'_>) {
    run(world, sandbox, CONNECT_OUTBOUND);
    let send_from = |address: &str, times: usize| {
        let send = format!(
            "import socket as s; u = s.socket(s.AF_INET, s.SOCK_DGRAM); u.bind(('{address}', 0)); [u.sendto(b'x', ('203.0.113.10', 9)) for _ in range({times})]"
        );
        run(world, sandbox, &format!("python3 -c \"{send}\""));
    };
    let own_addresses = run(world, sandbox, "hostname -i");
    run(
        world,
        sandbox,
        "sudo iptables-legacy -t nat -F POSTROUTING && sudo ip address add 198.51.100.77/32 dev eth0",
    );

    send_from("198.51.100.77", 5);
    send_from(own_addresses.split_whitespace().last().expect("an address"), 1);
    assert_eq!(world.eventually(TIMEOUT, || (internet.stray_datagrams() > 0, internet.stray_datagrams())), 1);

    run(world, sandbox, "sudo ip address del 198.51.100.77/32 dev eth0");
    let connects = || world.exec(0, sandbox, "small/bin/nc -w 3 203.0.113.10 443 -e true").0 == 0;
    assert!(connects());
    let block = Some(json!({ "networkBlockAll": true }));
    world.api(0, Method::POST, &format!("/sandbox/{}/network-settings", sandbox.id), block).expect(200);
    world.eventually(TIMEOUT, || (!connects(), ()));
}
