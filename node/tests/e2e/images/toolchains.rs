//! Installs common toolchains from Debian in the default snapshot, and builds a program with each. Also checks the
//! snapshot's variant on Debian 13.
//! `deploy/test.sh toolchains` downloads the packages, because a test's sandboxes have no internet access.

use std::path::Path;
use std::time::Duration;

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::{Suite, fixture};
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::json;

use crate::catch_panic;
use crate::harness::world::{TestSandbox, World};

const PACKAGES: &str = include_str!("../../toolchains/packages.txt");
const BUILD_SCRIPT: &str = include_str!("../../toolchains/build.sh");
const TOOLCHAINS: [&str; 8] = ["java", "go", "rust", "c", "ruby", "php", "r", "node"];
const TIMEOUT: Duration = Duration::from_secs(25 * 60);

pub fn tests() -> Vec<Trial> {
    let test = |(name, runtime): (&str, Runtime)| {
        Suite::Toolchains.test(&format!("{name}::programs_build_and_detect_their_limits"), move || {
            let packages = fixture("ATOLL_TOOLCHAIN_PACKAGES");
            let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
            let cluster = DevCluster::start(atoll, runtime, 1, "eu").map_err(|error| format!("{error:#}"))?;
            let world = World::new(cluster);
            catch_panic(|| install_and_build(&world, Path::new(&packages)))
        })
    };
    let mut tests =
        Vec::from([("on_shared_kernel", Runtime::Embedded), ("on_gvisor", Runtime::Gvisor)].map(test));
    tests.push(
        Suite::Toolchains
            .test("debian13_snapshot_has_its_versions_and_security_source", || catch_panic(debian13)),
    );
    tests
}

fn debian13() {
    let cluster = DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), Runtime::Embedded, 1, "eu");
    let world = World::new(cluster.unwrap_or_else(|error| panic!("{error:#}")));
    let sandbox = world.create_and_wait(0, json!({ "snapshot": "atoll-base-debian13" }));
    let run = |command: &str| run(&world, &sandbox, command).unwrap_or_else(|error| panic!("{error}"));

    assert_eq!(run(". /etc/os-release && echo $ID $VERSION_ID"), "debian 13\n");
    assert_eq!(run("node --version | cut -d. -f1"), "v20\n");
    let sources = run("apt-get update --print-uris");
    assert!(sources.contains("/dists/trixie-security/InRelease"), "{sources}");
}

fn install_and_build(world: &World, packages: &Path) {
    let labels = json!({ "atoll/checkpoint-interval": "0" });
    let sandbox = world.create_and_wait(0, json!({ "cpu": 1, "memory": 1, "disk": 6, "labels": labels }));
    upload(world, &sandbox, "apt.tar", std::fs::read(packages).unwrap());
    upload(world, &sandbox, "build.sh", BUILD_SCRIPT.into());
    let run = |command: &str| run(world, &sandbox, command).unwrap_or_else(|error| panic!("{error}"));
    run("sudo tar -C /var -xf apt.tar && rm apt.tar");

    assert!(run("apt-cache policy").contains("l=Debian-Security"));
    // With the recommended packages, as most users install it.
    run("sudo apt-get install --yes default-jre-headless");
    let packages = PACKAGES.replace('\n', " ");
    run(&format!(
        "sudo DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends {packages}"
    ));
    run("echo 'de_DE.UTF-8 UTF-8' | sudo tee /etc/locale.gen && sudo locale-gen");
    assert_eq!(run("LANG=de_DE.UTF-8 locale decimal_point"), ",\n");

    let failures: Vec<String> =
        TOOLCHAINS.iter().filter_map(|name| check(world, &sandbox, name).err()).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn check(world: &World, sandbox: &TestSandbox<'_>, toolchain: &str) -> Result<(), String> {
    let output = run(world, sandbox, &format!("bash build.sh {toolchain}"))?;
    match output.lines().last() {
        Some("1 1024") => Ok(()),
        _ => Err(format!("{toolchain} does not detect 1 CPU and 1024 MiB: {output}")),
    }
}

fn upload(world: &World, sandbox: &TestSandbox<'_>, name: &str, content: Vec<u8>) {
    let request = world.toolbox(0, sandbox, Method::POST, &format!("/files/upload-v2?path={name}"));
    world.send(request.body(content).timeout(TIMEOUT)).expect(200);
}

/// Like [`World::exec`], for commands that take minutes.
fn run(world: &World, sandbox: &TestSandbox<'_>, command: &str) -> Result<String, String> {
    let request = world.toolbox(0, sandbox, Method::POST, "/process/execute");
    let body = json!({ "command": command, "timeout": TIMEOUT.as_secs() });
    let response = world.send(request.json(&body).timeout(TIMEOUT)).expect(200).json();
    let output = response["result"].as_str().expect("a result");
    if response["exitCode"] == 0 { Ok(output.to_owned()) } else { Err(format!("{command} failed: {output}")) }
}
