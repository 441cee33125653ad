//! Tests isolation between sandboxes, and between a sandbox and its node: files, networks and shared kernel
//! limits.

use std::net::{TcpListener, UdpSocket};

use atoll_api::runner::{RunnerEgress, RunnerSpec};
use atoll_api::sandbox::Link;

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::isolation::start_sandbox;
use crate::world::{Harness, sandbox, spec};

pub const TESTS: &[TestCase] = &[
    ("other_sandbox_files_are_invisible", other_files),
    ("other_sandbox_and_node_sockets_are_unreachable", other_sockets),
    ("only_linked_sandboxes_connect_across_runner_restart", links),
    ("ipv6_and_raw_frames_are_blocked", raw_networking),
    ("per_user_kernel_limits_apply_per_sandbox", per_user_limits),
];

async fn start_two_sandboxes(host: &Host) -> Harness {
    let mut harness = start_sandbox(host, spec(IMAGE)).await;
    harness.place(2, spec(IMAGE));
    harness.until_running(2).await;
    harness
}

fn other_files(host: &Host) {
    host.tokio.block_on(async {
        let harness = start_two_sandboxes(host).await;
        run(&harness.runner, 2, "echo theirs > /root/of-the-neighbour; echo theirs > /dev/shm/of-the-neighbour").await;
        run(&harness.runner, 2, "probe -hold queues 1 > /dev/null & ipcs -m; echo x > /tmp/of-the-neighbour").await;

        let found = run(&harness.runner, 1, "find / -name '*of-the-neighbour*' 2>/dev/null; ls /dev/mqueue /dev/shm /tmp; ipcs -m | grep -c 0x; echo end").await;
        assert!(!found.output.contains("of-the-neighbour") && !found.output.contains("q0"), "{found:?}");
        // Changes to files of the shared image are also private.
        run(&harness.runner, 1, "echo changed > /etc/group; rm /bin/vi").await;
        let theirs = run(&harness.runner, 2, "head -1 /etc/group; test -e /bin/vi && echo there").await.output;
        assert_eq!(theirs, "root:x:0:\nthere\n");
    });
}

/// Returns whether a connection succeeds. Refusals and timeouts both return `false`.
async fn reaches(harness: &Harness, number: u8, address: &str, port: u16) -> bool {
    run(&harness.runner, number, &format!("probe -connect {address} {port}")).await.output == "OK\n"
}

async fn address(harness: &Harness, number: u8) -> String {
    let output = run(&harness.runner, number, "ip -4 -o address show eth0").await.output;
    output.split_whitespace().nth(3).unwrap().split('/').next().unwrap().to_owned()
}

fn other_sockets(host: &Host) {
    host.tokio.block_on(async {
        let harness = start_two_sandboxes(host).await;
        let (one, two) = (address(&harness, 1).await, address(&harness, 2).await);
        run(&harness.runner, 2, &listen_command("0.0.0.0 7000")).await;
        run(&harness.runner, 2, &listen_command("of-the-neighbour")).await;
        // Control: the listener is reachable from its own sandbox.
        assert!(reaches(&harness, 2, &two, 7000).await && reaches(&harness, 2, "127.0.0.1", 7000).await);
        assert_eq!(run(&harness.runner, 2, "probe -connect of-the-neighbour").await.output, "OK\n");

        assert!(!reaches(&harness, 1, &two, 7000).await);
        assert_eq!(run(&harness.runner, 1, "probe -connect of-the-neighbour").await.output, "ECONNREFUSED\n");

        // The node's ports must be unreachable on every address, including loopback.
        let everywhere = TcpListener::bind("0.0.0.0:0").unwrap();
        let loopback = TcpListener::bind("127.0.0.1:0").unwrap();
        let gateway = run(&harness.runner, 1, "ip route | grep default | cut -d' ' -f3").await.output;
        let gateway = gateway.trim();
        let port = |listener: &TcpListener| listener.local_addr().unwrap().port();
        assert!(std::net::TcpStream::connect((gateway, port(&everywhere))).is_ok());
        let outward = UdpSocket::bind("0.0.0.0:0").unwrap();
        // Connecting a UDP socket looks up the route without sending anything.
        let own = outward
            .connect("192.0.2.1:9")
            .and_then(|()| outward.local_addr())
            .map(|own| own.ip().to_string());
        let mut addresses = vec![gateway.to_owned(), "127.0.0.1".into(), "0.0.0.0".into(), one.clone()];
        addresses.extend(own);
        for address in &addresses {
            for port in [port(&everywhere), port(&loopback)] {
                assert!(!reaches(&harness, 1, address, port).await, "{address} {port}");
            }
        }
        // Abstract Unix sockets of the host, the node's among them, belong to its network namespace.
        let listed =
            run(&harness.runner, 1, "wc -l < /proc/net/unix; cat /proc/net/tcp /proc/net/udp").await.output;
        let (unix, ports) = listed.split_once('\n').unwrap();
        assert!(unix.parse::<u32>().unwrap() <= 8, "{listed}");
        for port in [port(&everywhere), port(&loopback), outward.local_addr().unwrap().port()] {
            assert!(!ports.contains(&format!(":{port:04X} 00000000:0000")), "{listed}");
        }
    });
}

/// 1 and 2 are linked, 3 is not.
fn links(host: &Host) {
    let linked = RunnerSpec {
        link: Some(Link { to: sandbox(1), to_name: "app".into(), name: "db".into() }),
        egress: RunnerEgress { block_all: true, ..RunnerEgress::default() },
        ..spec(IMAGE)
    };
    let specs = [(1, spec(IMAGE)), (2, linked), (3, spec(IMAGE))];
    let start = async || {
        let mut harness = host.harness(host.runtime()).await;
        for (number, spec) in specs.clone() {
            harness.place(number, spec);
            harness.until_running(number).await;
        }
        harness
    };
    let reached = async |harness: &Harness| {
        let mut reached = Vec::new();
        for (from, to) in [(1, 2), (2, 1), (1, 3), (2, 3), (3, 1), (3, 2)] {
            if reaches(harness, from, &address(harness, to).await, 7000).await {
                reached.push((from, to));
            }
        }
        reached
    };
    let first = tokio::runtime::Runtime::new().unwrap();
    first.block_on(async {
        let harness = start().await;
        for number in 1..=3 {
            run(&harness.runner, number, &listen_command("0.0.0.0 7000")).await;
        }
        assert_eq!(reached(&harness).await, [(1, 2), (2, 1)]);
        for (from, name, to) in [(2, "app", 1), (1, "db", 2), (2, &*sandbox(1).to_string(), 1)] {
            let found = run(&harness.runner, from, &format!("nslookup {name}")).await.output;
            assert!(found.contains(&address(&harness, to).await), "{name}: {found}");
        }
        harness.runner.shutdown().await;
    });
    // Dropping the Tokio runtime discards the runner's in-memory state.
    drop(first);

    host.tokio.block_on(async { assert_eq!(reached(&start().await).await, [(1, 2), (2, 1)]) });
}

/// Tries to bypass the host's firewall with IPv6, raw and packet sockets, and ARP.
fn raw_networking(host: &Host) {
    host.tokio.block_on(async {
        let harness = start_two_sandboxes(host).await;
        let output = run(
            &harness.runner,
            1,
            "grep -v ' lo$' /proc/net/if_inet6; cat /proc/sys/net/ipv6/conf/eth0/disable_ipv6; ip -6 neigh; ip -6 route; \
             ping -6 -c1 -W1 -I eth0 ff02::1 2>&1 | grep -c 'bytes from'; arping -c1 -w1 -I eth0 10.200.0.3 2>&1 | grep -c 'Received 1'; \
             ip link set eth0 address 02:00:00:00:00:01 2>&1; ip address add 10.0.0.9/8 dev eth0 2>&1; ip link add d0 type dummy 2>&1; \
             ip route add 169.254.0.0/16 dev eth0 2>&1; ip rule add from all table 7 2>&1; \
             ip link | grep -c '^[0-9]'; echo end",
        )
        .await
        .output;
        assert!(output.starts_with("1\n0\n0\n"), "{output}");
        assert_eq!(output.matches("Operation not permitted").count(), 5, "{output}");
        // `lo` and `eth0`.
        assert!(output.contains("\n2\n"), "{output}");
    });
}

/// Inotify instances, pending signals, message queues and locked memory also count against the owner of a
/// user namespace, and PTYs are limited per host. When one sandbox exhausts its share, other sandboxes and
/// the host's root must still be able to allocate.
fn per_user_limits(host: &Host) {
    host.tokio.block_on(async {
        let harness = start_two_sandboxes(host).await;
        for (kind, count) in [("inotify", 100_000), ("queues", 1000), ("signals", 1_000_000), ("locked", 1000), ("terminals", 5000)] {
            let all = format!("touch /tmp/{kind}; (ulimit -n $(ulimit -Hn); probe -hold {kind} {count}) > /tmp/{kind} 2>&1 & for i in $(seq 300); do \
                               grep -q held /tmp/{kind} && break; sleep 0.1; done; cat /tmp/{kind}");
            let greedy = run(&harness.runner, 1, &all).await.output;
            println!("{kind}: {}", greedy.trim());
            let held: u64 = greedy.split_whitespace().nth(1).and_then(|word| word.parse().ok()).unwrap_or_else(|| panic!("{greedy}"));
            assert!(held < count, "{kind} has no limit: {greedy}");

            let some = format!("touch /tmp/{kind}; probe -hold {kind} 3 > /tmp/{kind} 2>&1 & for i in $(seq 100); do grep -q held /tmp/{kind} && break; \
                                sleep 0.1; done; cat /tmp/{kind}");
            assert_eq!(run(&harness.runner, 2, &some).await.output, "held 3 all\n", "{kind}");
            if kind == "inotify" {
                rustix::fs::inotify::init(rustix::fs::inotify::CreateFlags::CLOEXEC).unwrap();
            }
            run(&harness.runner, 1, "kill -9 -1").await;
        }
    });
}

/// Returns a command that starts a listener and waits until it is ready.
fn listen_command(address: &str) -> String {
    format!("probe -listen {address} > /tmp/said$$ 2>&1 & until grep -qs OK /tmp/said$$; do sleep 0.05; done")
}
