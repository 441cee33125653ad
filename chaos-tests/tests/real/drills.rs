//! Operator procedures: adding and removing nodes, recovering from quorum loss, and restoring a backup. These
//! change the cluster's membership, so only the sandboxes are checked afterwards.

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_testkit::dev::{free_base_port, process_has_exited};
use atoll_wait::poll_until;
use reqwest::Method;
use serde_json::{Value, json};

use crate::moves::checkpointed_sandbox;
use crate::scenarios::Scenario;
use crate::world::{REGION, Sandbox, World};

pub const ALL: &[(&str, Scenario)] = &[
    ("node_leave_preserves_sandboxes", |world| Box::pin(node_leave(world))),
    ("single_survivor_recovers_all_sandboxes", |world| Box::pin(quorum_recovery(world))),
    ("backup_restores_cluster_and_disks", |world| Box::pin(backup_restore(world))),
    ("concurrent_joins_survive_leader_failure", |world| Box::pin(concurrent_joins(world))),
];

const START_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

async fn node_leave(world: Arc<World>) -> Result<()> {
    let running = checkpointed_sandbox(&world).await?;
    let stopped = stopped_with_file(&world, running.owner).await?;
    let others = world.others(running.owner);
    let node = world.cluster.node(running.owner);

    let output = atoll(&world, &["node", "leave", &node.name], others[0]).await?;

    world.log(&output);
    ensure!(output.contains("has left the cluster"), "{output}");
    world.set_live(running.owner, false);
    assert_has_file(&world, others[1], &running).await?;
    start(&world, others[0], &stopped).await?;
    assert_has_file(&world, others[1], &stopped).await
}

async fn quorum_recovery(world: Arc<World>) -> Result<()> {
    let running = world.create_started_with(world.random_node(), &[("atoll/copies", "2")]).await?;
    let (lost, others) = (running.owner, world.others(running.owner));
    let (survivor, path) = (others[0], format!("/sandbox/{}/backup", running.id));
    world.exec(lost, &running.id, "sh -c 'echo kept > ~/file'").await?;
    let on_all = || async {
        let saved = world.api(survivor, Method::POST, &path, None).await.ok()?;
        (saved.body["backupCopies"] == world.nodes().len()).then_some(())
    };
    poll_until(START_TIMEOUT, "every node has a replica", on_all).await?;
    world.kill(&world.nodes()).await?;
    let config =
        world.cluster.node(survivor).restart_command.last().expect("the last argument is the config path");
    let [first, second] = [lost, others[1]].map(|node| world.cluster.node(node).name.as_str());
    let recover = ["cluster", "recover", "--config", config, "--lost", first, "--lost", second];

    let output = atoll(&world, &recover, survivor).await?;
    ensure!(output.contains("nothing was changed"), "{output}");
    let output = atoll(&world, &[&recover[..], &["--yes"]].concat(), survivor).await?;
    world.log(&output);
    world.restart(&[survivor]).await?;

    assert_has_file(&world, survivor, &running).await?;
    world.create_started(survivor).await?;
    // A node that was declared lost cannot rejoin.
    world.cluster.restart(lost)?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    ensure!(!world.is_ready(lost).await, "a removed node became ready");
    let (task_world, pid) = (Arc::clone(&world), world.cluster.pid(lost));
    tokio::task::spawn_blocking(move || task_world.cluster.kill(lost)).await??;
    ensure!(process_has_exited(pid));
    Ok(())
}

async fn backup_restore(world: Arc<World>) -> Result<()> {
    let running = checkpointed_sandbox(&world).await?;
    let stopped = stopped_with_file(&world, running.owner).await?;
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name).to_str().expect("UTF-8").to_owned();
    let (file, passphrase, data) = (path("backup"), path("passphrase"), path("data"));
    std::fs::write(&passphrase, "correct horse\n")?;
    let passphrase_args = ["--passphrase-file", &passphrase];
    let output =
        atoll(&world, &[&["cluster", "backup", &file, "--dry-run"], &passphrase_args[..]].concat(), 0)
            .await?;
    ensure!(output.contains("would contain") && !Path::new(&file).exists(), "{output}");
    let output =
        atoll(&world, &[&["cluster", "backup", &file, "--disks"], &passphrase_args[..]].concat(), 0).await?;
    world.log(&output);
    let nodes = world.live();
    world.kill(&nodes).await?;

    let port = free_base_port(1)?;
    let node_args =
        ["--region", "eu", "--data-dir", &data, "--name", "anew", "--base-port", &port.to_string()];
    let output = atoll(
        &world,
        &[&["cluster", "restore", &file, "--dry-run"], &passphrase_args[..], &node_args].concat(),
        0,
    )
    .await?;
    ensure!(output.contains("The backup is intact") && !Path::new(&data).exists(), "{output}");
    let output =
        atoll(&world, &[&["cluster", "restore", &file], &passphrase_args[..], &node_args].concat(), 0)
            .await?;
    world.log(&output);
    let node = ExtraNode::start(&world, &data, port)?;

    let is_ready =
        || async { (node.request(Method::GET, "/api/health/ready", None).await?.0 == 200).then_some(()) };
    poll_until(START_TIMEOUT, "the new node is ready", is_ready).await?;
    node.assert_has_file(&running).await?;
    let response = node.request(Method::POST, &format!("/api/sandbox/{}/start", stopped.id), None).await;
    ensure!(response.as_ref().is_some_and(|(status, _)| *status == 200), "{response:?}");
    node.assert_has_file(&stopped).await
}

async fn concurrent_joins(world: Arc<World>) -> Result<()> {
    let running = checkpointed_sandbox(&world).await?;
    let (dir, first_port) = (tempfile::tempdir()?, free_base_port(3)?);
    let leader = world.leader(REGION).await?;
    let via = world.others(leader)[0];
    let token = json!({ "ttlSeconds": 60, "uses": 3 });
    let token = world.api(via, Method::POST, "/cluster/tokens", Some(token)).await?.body;
    let token = token["token"].as_str().context("a token")?;
    let join = async |number: u16| {
        let (name, port) = (format!("new-{number}"), first_port + 10 * number);
        let data = dir.path().join(&name).to_str().context("UTF-8")?.to_owned();
        let cluster =
            ["node", "join", "--no-start", "--peer", &world.cluster.node(via).mesh, "--token", token];
        let node_args =
            ["--region", "eu", "--data-dir", &data, "--name", &name, "--base-port", &port.to_string()];
        atoll(&world, &[&cluster[..], &node_args].concat(), via).await?;
        ExtraNode::start(&world, &data, port)
    };

    let joined = <[ExtraNode; 3]>::from(tokio::try_join!(join(0), join(1), join(2))?);
    world.kill(&[leader]).await?;

    for node in &joined {
        node.assert_has_file(&running).await?;
    }
    let all_are_up = || async {
        let (_, cluster) = joined[0].request(Method::GET, "/api/cluster", None).await?;
        let up = cluster["nodes"].as_array()?.iter().filter(|node| node["health"] == "ready");
        (up.count() == 5).then_some(())
    };
    poll_until(START_TIMEOUT, "five nodes are up", all_are_up).await?;
    ensure!(world.label(via, &running.name).await, "the cluster rejects writes");
    Ok(())
}

/// A restored or newly joined node. Its runner removes all sandboxes on exit.
struct ExtraNode {
    shell: Child,
    http: reqwest::Client,
    address: String,
    key: String,
    runner: u32,
}

impl ExtraNode {
    fn start(world: &World, data: &str, port: u16) -> Result<ExtraNode> {
        let script = "\"$0\" runner --config \"$1\" --parent $$ --remove-with-parent & echo $!; \
                      \"$0\" node start --config \"$1\" --parent $$ & wait";
        let log = std::fs::File::create(Path::new(data).join("log"))?;
        let mut shell = Command::new("bash")
            .args(["-c", script, &world.cluster.ready.join_command[0], &format!("{data}/node.toml")])
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()?;
        let mut runner = String::new();
        let output = shell.stdout.take().context("capture stdout")?;
        std::io::BufRead::read_line(&mut std::io::BufReader::new(output), &mut runner)?;
        Ok(ExtraNode {
            shell,
            http: reqwest::Client::builder().no_proxy().timeout(START_TIMEOUT).build()?,
            address: format!("http://127.0.0.1:{port}"),
            key: world.cluster.ready.api_key.clone(),
            runner: runner.trim().parse().context("the runner's pid")?,
        })
    }

    async fn request(&self, method: Method, path: &str, body: Option<Value>) -> Option<(u16, Value)> {
        let request = self.http.request(method, format!("{}{path}", self.address)).bearer_auth(&self.key);
        let response = body.iter().fold(request, |request, body| request.json(body)).send().await.ok()?;
        Some((response.status().as_u16(), response.json().await.unwrap_or_default()))
    }

    async fn assert_has_file(&self, sandbox: &Sandbox) -> Result<()> {
        let path = format!("/toolbox/{}/process/execute", sandbox.id);
        let file_matches = || async {
            let response =
                self.request(Method::POST, &path, Some(json!({ "command": "sh -c 'cat ~/file'" }))).await?;
            (response.1["result"] == "kept\n").then_some(())
        };
        poll_until(START_TIMEOUT, &format!("{} has its file", sandbox.name), file_matches).await
    }
}

impl Drop for ExtraNode {
    fn drop(&mut self) {
        let _ = self.shell.kill();
        let _ = self.shell.wait();
        let deadline = std::time::Instant::now() + EXIT_TIMEOUT;
        while !process_has_exited(self.runner) && std::time::Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

async fn stopped_with_file(world: &World, owner: usize) -> Result<Sandbox> {
    let (sandbox, _) = crate::scenarios::create_on_node(world, owner, &[]).await?.swap_remove(0);
    world.exec(owner, &sandbox.id, "sh -c 'echo kept > ~/file'").await?;
    let response = world.api(owner, Method::POST, &format!("/sandbox/{}/stop", sandbox.id), None).await?;
    ensure!(response.status == 200, "{} {}", response.status, response.body);
    let path = format!("/sandbox/{}", sandbox.id);
    let has_replica = || async {
        let details = world.api(owner, Method::GET, &path, None).await.ok()?.body;
        (details["state"] == "stopped" && details["backupCopies"].as_u64() >= Some(2)).then_some(())
    };
    poll_until(START_TIMEOUT, "the stopped sandbox has a replica", has_replica).await?;
    Ok(sandbox)
}

async fn start(world: &World, node: usize, sandbox: &Sandbox) -> Result<()> {
    let response = world.api(node, Method::POST, &format!("/sandbox/{}/start", sandbox.id), None).await?;
    ensure!(response.status == 200, "{} {}", response.status, response.body);
    Ok(())
}

pub async fn assert_has_file(world: &World, node: usize, sandbox: &Sandbox) -> Result<()> {
    let contents = world.exec_with_retry(node, &sandbox.id, "sh -c 'cat ~/file'").await?;
    ensure!(contents == "kept\n", "unexpected file contents in {}: {contents:?}", sandbox.name);
    Ok(())
}

/// Runs an `atoll` command against the given node and returns its output.
pub async fn atoll(world: &World, arguments: &[&str], node: usize) -> Result<String> {
    let ready = &world.cluster.ready;
    let mut command = tokio::process::Command::new(&ready.join_command[0]);
    command.args(arguments);
    command.env("DAYTONA_API_URL", world.cluster.api(node)).env("DAYTONA_API_KEY", &ready.api_key);
    let Output { status, stdout, stderr } = command.output().await.context("run atoll")?;
    let output = format!("{}{}", String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    ensure!(status.success(), "{arguments:?} failed: {output}");
    Ok(output)
}
