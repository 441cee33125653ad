//! Tests limits, isolation, dialling, adoption and cleanup on a real Docker Engine. The image is an imported
//! BusyBox, so no registry is needed. The daemon is `stand_in_daemon.rs`.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use atoll_api::access::Target;
use atoll_api::ids::{Generation, ImageRef, NodeId};
use atoll_api::runner::{RunnerEgress, RunnerSpec};
use atoll_api::sandbox::{Desired, Phase, Resources};
use atoll_images::EngineImages;
use atoll_images::store::{Reference, Registries, Store, StoreConfig};
use atoll_reconciler::RunnerDialError;
use atoll_runtime::docker::{DockerConfig, DockerRuntime};
use atoll_runtime::{Finding, Runtime, RuntimeError};
use bytes::Bytes;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use super::through;
use crate::namespace::{ECHO, Namespace, ip};
use crate::world::{Harness, TestDir, eventually, incarnation, next_number, sandbox, spec};

const IMAGE: &str = "atoll-runner-test:busybox";

/// A test node. Dropping it removes its containers, network and firewall rules.
struct Host {
    dir: TestDir,
    config: DockerConfig,
    daemon: Bytes,
}

impl Host {
    fn new() -> Host {
        let engine = Command::new("docker").args(["version", "--format", "{{.Server.Version}}"]).output();
        assert!(
            engine.is_ok_and(|output| output.status.success()),
            "this test needs a running Docker Engine"
        );
        assert!(PathBuf::from("/bin/busybox").exists(), "this test needs the package busybox-static");
        let dir = TestDir::new();
        import_image(&dir);
        let daemon = build_stub_daemon(&dir);
        let node_id = NodeId((u64::from(next_number()) << 56) | (u64::from(std::process::id()) << 24));
        Host { dir, config: DockerConfig::for_node(node_id), daemon }
    }

    async fn harness(&self) -> Harness {
        Harness::start(self.dir.config(self.daemon.clone()), self.runtime()).await.unwrap()
    }

    fn runtime(&self) -> Arc<dyn Runtime> {
        self.runtime_with(self.config.clone())
    }

    fn runtime_with(&self, config: DockerConfig) -> Arc<dyn Runtime> {
        through(Arc::new(DockerRuntime::new(config).unwrap()), &self.dir)
    }

    fn container(&self, number: u8, generation: u64) -> String {
        let node = self.config.node_id.to_string();
        format!("atoll-{}-{}-g{generation}", &node[..8], sandbox(number))
    }

    /// Runs a script as root in a sandbox, and returns its stdout and stderr.
    fn run(&self, number: u8, script: &str) -> String {
        docker(&["exec", &self.container(number, 1), "sh", "-c", script])
    }

    fn leftovers(&self) -> Vec<String> {
        let node = format!("label=atoll.node={}", self.config.node_id);
        let mut left = vec![
            docker(&["ps", "-aq", "--filter", &node]),
            docker(&["network", "ls", "-q", "--filter", &node]),
        ];
        for table in ["raw", "mangle"] {
            let rules = Command::new("iptables").args(["-w", "10", "-t", table, "-S"]).output().unwrap();
            let rules = String::from_utf8_lossy(&rules.stdout).into_owned();
            left.extend(rules.lines().filter(|rule| rule.contains(&self.config.bridge)).map(str::to_owned));
        }
        left.retain(|line| !line.is_empty());
        left
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let runtime = DockerRuntime::new(self.config.clone()).unwrap();
        let torn_down = std::thread::spawn(move || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap()
                .block_on(runtime.teardown())
        });
        let torn_down = torn_down.join();
        if !std::thread::panicking() {
            torn_down.unwrap().unwrap();
        }
    }
}

fn docker(arguments: &[&str]) -> String {
    let output = Command::new("docker").args(arguments).output().unwrap();
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    text.trim().to_owned()
}

fn import_image(dir: &TestDir) {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        if !docker(&["image", "ls", "-q", IMAGE]).is_empty() {
            return;
        }
        let root = dir.path().join("root");
        for name in ["bin", "tmp", "etc", "proc", "sys"] {
            std::fs::create_dir_all(root.join(name)).unwrap();
        }
        std::fs::copy("/bin/busybox", root.join("bin/busybox")).unwrap();
        for applet in
            ["sh", "nc", "cat", "wget", "grep", "mknod", "id", "ip", "ls", "hostname", "ping", "sleep"]
        {
            std::os::unix::fs::symlink("busybox", root.join("bin").join(applet)).unwrap();
        }
        std::fs::write(root.join("etc/passwd"), "root:x:0:0::/:/bin/sh\n").unwrap();
        let mut tar = Command::new("tar")
            .args(["-C", root.to_str().unwrap(), "-c", "."])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let tarball = tar.stdout.take().unwrap();
        let imported = Command::new("docker")
            .args(["import", "-", IMAGE])
            .stdin(tarball)
            .stdout(Stdio::null())
            .status()
            .unwrap();
        assert!(imported.success() && tar.wait().unwrap().success());
    });
}

/// Builds the stub daemon, or reads the real one from `ATOLL_TEST_DAEMON`. The adoption and lifecycle tests
/// pass with either.
fn build_stub_daemon(dir: &TestDir) -> Bytes {
    if let Some(real) = std::env::var_os("ATOLL_TEST_DAEMON") {
        return Bytes::from(std::fs::read(real).unwrap());
    }
    static BINARY: std::sync::OnceLock<Bytes> = std::sync::OnceLock::new();
    let build = || {
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/all/stand_in_daemon.rs");
        let binary = dir.path().join("stand-in");
        let rustc = std::env::var("RUSTC").unwrap_or_else(|_| "rustc".into());
        let built = Command::new(rustc)
            .args(["--edition=2024", "-Ctarget-feature=+crt-static", "-Copt-level=1", "-o"])
            .args([binary.as_os_str(), source.as_ref()])
            .status()
            .unwrap();
        assert!(built.success());
        Bytes::from(std::fs::read(binary).unwrap())
    };
    BINARY.get_or_init(build).clone()
}

fn field<'a>(status: &'a str, name: &str) -> &'a str {
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_else(|| panic!("no {name} in {status}")).trim()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test.sh docker"]
async fn sandbox_has_limits_and_no_privileges() {
    let host = Host::new();
    let mut harness = host.harness().await;
    harness.place(1, spec(IMAGE));
    harness.place(2, RunnerSpec { allow_sudo: false, ..spec(IMAGE) });
    harness.until_running(1).await;
    eventually("both run", async || harness.runner.status().counts.serving == 2).await;

    let status = host.run(1, "cat /proc/1/status");
    assert_eq!(field(&status, "Seccomp"), "2");
    assert_eq!(field(&status, "NoNewPrivs"), "0");
    // CHOWN DAC_OVERRIDE FOWNER FSETID KILL SETGID SETUID SETPCAP NET_BIND_SERVICE SYS_CHROOT AUDIT_WRITE
    assert_eq!(u64::from_str_radix(field(&status, "CapBnd"), 16).unwrap(), 0x2004_05fb);
    assert_eq!(field(&host.run(2, "cat /proc/1/status"), "NoNewPrivs"), "1");

    let inspected = docker(&[
        "inspect",
        "-f",
        "{{with .HostConfig}}{{.PidsLimit}} {{.Memory}} {{.MemorySwap}} {{.NanoCpus}} {{.Privileged}}{{end}}",
        &host.container(1, 1),
    ]);
    assert_eq!(inspected, "2048 1073741824 1073741824 1000000000 false");
    let cgroups = "cat /sys/fs/cgroup/pids/pids.max /sys/fs/cgroup/pids.max; \
                  cat /sys/fs/cgroup/memory/memory.limit_in_bytes /sys/fs/cgroup/memory.max";
    let cgroups = host.run(1, cgroups);
    assert!(cgroups.contains("2048") && cgroups.contains("1073741824"), "cgroup limits: {cgroups}");

    assert!(host.run(1, "mknod /tmp/disk b 254 0").contains("not permitted"));
    assert!(host.run(1, "echo > /.atoll/x").contains("Read-only"));
    assert_eq!(host.run(1, "ls /.atoll/run"), "", "no secret stays inside");
    assert_eq!(host.run(1, "hostname"), sandbox(1).to_string());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test.sh docker"]
async fn sandbox_cannot_reach_host_neighbours_or_metadata() {
    let (host, other) = (Host::new(), Host::new());
    let (mut harness, mut other_harness) = (host.harness().await, other.harness().await);
    // Listen on all of the sandbox's addresses, so that only the firewall can block a connection.
    let web = || RunnerSpec { env: [("PUBLIC_PORT".into(), "81".into())].into(), ..spec(IMAGE) };
    for number in [1, 2] {
        harness.place(number, web());
    }
    other_harness.place(3, web());
    eventually("two run", async || harness.runner.status().counts.serving == 2).await;
    other_harness.until_running(3).await;
    // Listen on all host addresses, as the node does.
    let listener = TcpListener::bind("0.0.0.0:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let accepted = Arc::new(AtomicU32::new(0));
    let count = accepted.clone();
    let accepting = tokio::spawn(async move {
        while listener.accept().await.is_ok() {
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    let gateway = host.run(1, "ip route | grep default").split(' ').nth(2).unwrap().to_owned();
    let outside = host_address();
    let address = |host: &Host, number| {
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        docker(&["inspect", "-f", format, &host.container(number, 1)])
    };
    for (host, number) in [(&host, 2), (&other, 3)] {
        assert_eq!(host.run(number, &format!("nc -w 5 {} 81 < /dev/null", address(host, number))), "inside");
    }

    // Control: the same connection succeeds from an unrestricted container.
    let attempt = |address: &str, port| format!("nc -w 2 {address} {port} < /dev/null && echo reached");
    let control = docker(&["run", "--rm", IMAGE, "/bin/sh", "-c", &attempt(&outside, port)]);
    assert_eq!((control.as_str(), accepted.swap(0, Ordering::Relaxed)), ("reached", 1));
    let (_cloud, metadata) = link_local_server();
    assert_eq!(docker(&["run", "--rm", IMAGE, "/bin/sh", "-c", &attempt(&metadata, ECHO)]), "reached");

    let targets = [
        (gateway, port),
        (outside, port),
        (metadata, ECHO),
        (address(&host, 2), 81),
        (address(&other, 3), 81),
    ];
    for (address, port) in targets {
        let output = host.run(1, &attempt(&address, port));
        assert!(output.contains("timed out") && !output.contains("reached"), "{address}:{port}: {output}");
    }
    assert_eq!(accepted.load(Ordering::Relaxed), 0, "a connection reached the host");
    accepting.abort();
}

/// Starts a server on a link-local address to simulate a cloud metadata service.
fn link_local_server() -> (Namespace, String) {
    let number = next_number() % 64;
    let (host, address) =
        (format!("169.254.77.{}", number * 4 + 1), format!("169.254.77.{}", number * 4 + 2));
    let (near, far) = (format!("atltest{number}"), format!("atltest{number}far"));
    let cloud = Namespace::new();
    ip(&format!("link add {near} type veth peer name {far}"));
    cloud.adopt(&far);
    ip(&format!("address add {host}/30 dev {near}"));
    ip(&format!("link set {near} up"));
    cloud.run(|| {
        ip(&format!("address add {address}/30 dev {far}"));
        ip(&format!("link set {far} up"));
        ip(&format!("route add default via {host}"));
    });
    cloud.echo(&address);
    (cloud, address)
}

/// Returns a host address that does not belong to an Atoll bridge.
fn host_address() -> String {
    let addresses = Command::new("hostname").arg("-I").output().unwrap();
    let addresses = String::from_utf8_lossy(&addresses.stdout).into_owned();
    addresses.split_whitespace().next().unwrap_or("127.0.0.1").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test.sh docker"]
async fn dial_reaches_localhost_with_and_without_network() {
    let host = Host::new();
    let mut harness = host.harness().await;
    let listening = || RunnerSpec { env: [("LOCALHOST_PORT".into(), "3000".into())].into(), ..spec(IMAGE) };
    harness.place(1, listening());
    harness.place(
        2,
        RunnerSpec { egress: RunnerEgress { block_all: true, ..RunnerEgress::default() }, ..listening() },
    );
    eventually("both run", async || harness.runner.status().counts.serving == 2).await;
    harness.sync();

    for number in [1, 2] {
        let mut stream =
            harness.runner.dial(sandbox(number), Generation(1), Target::Port(3000)).await.unwrap();
        let mut output = String::new();
        stream.read_to_string(&mut output).await.unwrap();
        assert_eq!(output, "inside");
        let closed = harness.runner.dial(sandbox(number), Generation(1), Target::Port(3001)).await.map(drop);
        assert_eq!(closed, Err(RunnerDialError::PortClosed));
    }
    let interfaces = host.run(2, "ls /sys/class/net");
    assert_eq!(interfaces, "lo");
    // Dialling left no thread in a sandbox's namespace: this process still sees the host's interfaces.
    assert!(std::fs::read_dir("/sys/class/net").unwrap().count() > 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test.sh docker"]
async fn restarted_runner_adopts_current_and_removes_old_generations() {
    let host = Host::new();
    let mut first = host.harness().await;
    first.place(1, spec(IMAGE));
    first.place(2, spec(IMAGE));
    eventually("both run", async || first.runner.status().counts.serving == 2).await;
    first.runner.shutdown().await;
    let started_at = |number| {
        docker(&["inspect", "-f", "{{.State.StartedAt}} {{.State.Running}}", &host.container(number, 1)])
    };
    let before = started_at(1);

    let mut second = host.harness().await;
    second.place_as(1, 1, spec(IMAGE), Desired::Running, Phase::Running);
    second.place_as(2, 2, spec(IMAGE), Desired::Running, Phase::Pending);

    second.until_running(2).await;
    eventually("the adopted sandbox responds", async || {
        second.runner.dial(sandbox(1), Generation(1), Target::Daemon).await.is_ok()
    })
    .await;
    assert_eq!(started_at(1), before);
    assert!(started_at(2).contains("No such"), "the older generation is gone");
    let stale = second.runner.dial(sandbox(2), Generation(1), Target::Daemon).await.map(drop);
    assert_eq!(stale, Err(RunnerDialError::Stale { current: Generation(2) }));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test.sh docker"]
async fn resize_applies_to_running_and_stopped_sandboxes() {
    let host = Host::new();
    let runtime = host.runtime();
    let mut harness = host.harness().await;
    harness.place(1, spec(IMAGE));
    harness.until_running(1).await;
    runtime.prepare().await.unwrap();
    let resources = Resources { cpu: 1, memory_gib: 3, ..spec(IMAGE).resources };

    runtime.resize(incarnation(1, 1), &resources).await.unwrap();
    runtime.resize(incarnation(1, 1), &resources).await.unwrap();

    let limits = || {
        docker(&["inspect", "-f", "{{.HostConfig.Memory}} {{.HostConfig.MemorySwap}}", &host.container(1, 1)])
    };
    assert_eq!(limits(), format!("{0} {0}", 3u64 << 30));
    harness.set_desired(1, Desired::Stopped);
    harness.until_stopped(1).await;
    runtime.resize(incarnation(1, 1), &Resources { memory_gib: 1, ..resources }).await.unwrap();
    harness.set_desired(1, Desired::Running);
    harness.until_running(1).await;
    assert_eq!(limits(), format!("{0} {0}", 1u64 << 30));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test.sh docker"]
async fn sandbox_failure_is_reported_with_reason() {
    let host = Host::new();
    let mut harness = host.harness().await;
    harness.place(1, RunnerSpec { env: [("QUIT".into(), "yes".into())].into(), ..spec(IMAGE) });
    let reason = harness.until_failed(1).await;
    assert!(reason.contains("exit code 3"), "{reason}");

    harness.place(2, spec(IMAGE));
    harness.until_running(2).await;
    docker(&["kill", &host.container(2, 1)]);
    let reason = harness.until_failed(2).await;
    assert!(reason.contains("killed"), "{reason}");

    harness.place(3, spec("atoll-runner-no-such-image:1"));
    let reason = harness.until_failed(3).await;
    assert!(reason.contains("atoll-runner-no-such-image:1"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test.sh docker"]
async fn lifecycle_works_and_destroy_all_cleans_up() {
    let host = Host::new();
    let mut harness = host.harness().await;
    for number in 1..=3 {
        harness.place(number, spec(IMAGE));
    }
    eventually("all run", async || harness.runner.status().counts.serving == 3).await;
    host.run(1, "echo kept > /tmp/file");

    harness.set_desired(1, Desired::Stopped);
    harness.until_stopped(1).await;
    harness.set_desired(1, Desired::Running);
    harness.until_running(1).await;
    assert_eq!(host.run(1, "cat /tmp/file"), "kept");
    harness.set_desired(2, Desired::Deleted);
    harness.until_deleted(2).await;
    assert!(!host.leftovers().is_empty());

    harness.runner.destroy_all().await.unwrap();

    assert_eq!(host.leftovers(), Vec::<String>::new());
    assert_eq!(host.dir.sandbox_dirs(), 0);
}

/// Also covers disk images committed by the engine.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test.sh docker"]
async fn store_image_is_loaded_into_engine_and_removed_on_teardown() {
    let host = Host::new();
    let store = host.dir.path().join("store");
    let store = StoreConfig { dir: store, seeds: vec![], registries: Registries::default() };
    let store = Store::open(store).unwrap();
    let mut save = Command::new("docker").args(["save", IMAGE]).stdout(Stdio::piped()).spawn().unwrap();
    let saved = tokio::process::ChildStdout::from_std(save.stdout.take().unwrap()).unwrap();
    let imported = store.import_archive(saved).await.unwrap();
    assert!(save.wait().unwrap().success());
    let name: Reference = "atoll.internal/test/box:1".parse().unwrap();
    let pinned = ImageRef::from(name.pinned(imported[0].digest).to_string());
    let engine_tag =
        format!("atoll.internal/image:{}", store.resolve(&pinned).await.unwrap().id.unwrap().hex());
    let runtime = host.runtime();
    let images = Arc::new(EngineImages { store: Some(store) });
    let mut harness =
        Harness::start_with(host.dir.config(host.daemon.clone()), runtime.clone(), images).await.unwrap();
    harness.runner.ensure_image(&pinned).await.unwrap();

    harness.place(1, spec(&pinned));
    harness.until_running(1).await;

    assert_eq!(docker(&["inspect", "--format", "{{.Config.Image}}", &host.container(1, 1)]), engine_tag);
    runtime.pause(incarnation(1, 1)).await.unwrap();
    let disk = runtime
        .engine_commits()
        .unwrap()
        .commit_image(incarnation(1, 1), "atoll.internal/test/disk")
        .await
        .unwrap()
        .unwrap();
    runtime.resume(incarnation(1, 1)).await.unwrap();
    let exists = |image: &str| !docker(&["image", "ls", "-q", "--no-trunc", image]).is_empty();
    let ids = || docker(&["image", "ls", "-aq", "--no-trunc"]);
    assert!(exists(&engine_tag) && ids().contains(disk.reference.as_str()));
    let again = tokio::join!(harness.runner.ensure_image(&pinned), harness.runner.ensure_image(&pinned));
    assert_eq!(again, (Ok(()), Ok(())));

    // Use a new runtime with no in-memory state, as after a restart.
    harness.runner.shutdown().await;
    host.runtime().teardown().await.unwrap();

    assert_eq!(host.leftovers(), Vec::<String>::new());
    assert!(!exists(&engine_tag) && !ids().contains(disk.reference.as_str()));
    assert!(exists(IMAGE), "the operator's image is retained");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test.sh docker"]
async fn firewall_rules_are_restored_without_duplicates() {
    let host = Host::new();
    let runtime = host.runtime();
    let rules = || host.leftovers().iter().filter(|line| line.starts_with("-A")).count();
    runtime.prepare().await.unwrap();
    let complete = rules();
    let matching = ["-t", "mangle", "-D", "INPUT", "-i", &host.config.bridge];
    let tail = ["-m", "comment", "--comment", &host.config.network, "-j", "DROP"];
    assert!(Command::new("iptables").arg("-w").args(matching).args(tail).status().unwrap().success());
    assert_eq!(rules(), complete - 1);

    host.runtime().prepare().await.unwrap();
    runtime.prepare().await.unwrap();

    assert_eq!(rules(), complete);
    assert_eq!(complete, 6);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test.sh docker"]
async fn missing_image_and_conflicting_network_are_reported() {
    let host = Host::new();
    let images = vec![IMAGE.to_owned(), "atoll-runner-no-such-image:1".to_owned()];
    let runtime = host.runtime_with(DockerConfig { images, ..host.config.clone() });

    let faults = runtime.check().await.unwrap().into_iter().filter_map(|finding| match finding {
        Finding::Fault(line) => Some(line),
        Finding::Limitation(_) | Finding::NoLazyImages(_) | Finding::NoWriteTracking(_) => None,
    });
    let lines: Vec<String> = faults.collect();

    assert_eq!(lines.iter().filter(|line| line.contains("is not on this node")).count(), 1, "{lines:?}");
    assert!(lines.iter().any(|line| line.contains("atoll-runner-no-such-image:1")), "{lines:?}");
    let name = host.config.network.as_str();
    docker(&["network", "create", name]);
    let result = runtime.prepare().await;
    docker(&["network", "rm", name]);
    assert!(
        matches!(&result, Err(RuntimeError::Host(text)) if text.contains("docker network rm")),
        "{result:?}"
    );
    assert!(runtime.start(incarnation(1, 1)).await.is_err(), "start fails without a firewall or container");
}
