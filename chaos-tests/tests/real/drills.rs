//! Operator procedures: adding and removing nodes, recovering from quorum loss, and restoring a backup. These
//! change the cluster's membership, so only the sandboxes are checked afterwards.

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_testkit::dev::{free_base_port, gone};
use reqwest::Method;
use serde_json::{Value, json};

use crate::moves::working;
use crate::scenarios::Scenario;
use crate::world::{REGION, Sandbox, World, eventually};

pub const ALL: &[(&str, Scenario)] = &[
    ("node_leave_preserves_sandboxes", |world| Box::pin(leaves(world))),
    ("single_survivor_recovers_all_sandboxes", |world| Box::pin(recovered(world))),
    ("backup_restores_cluster_and_disks", |world| Box::pin(restored(world))),
    ("concurrent_joins_survive_leader_failure", |world| Box::pin(grows(world))),
];

const STARTED_WITHIN: Duration = Duration::from_secs(30);
const ENDED_WITHIN: Duration = Duration::from_secs(20);

async fn leaves(world: Arc<World>) -> Result<()> {
    let running = working(&world).await?;
    let stopped = stopped_with_file(&world, running.owner).await?;
    let others = world.others(running.owner);
    let node = world.cluster.node(running.owner);

    let said = atoll(&world, &["node", "leave", &node.name], others[0]).await?;

    world.say(&said);
    ensure!(said.contains("has left the cluster"), "{said}");
    world.set_live(running.owner, false);
    has_file(&world, others[1], &running).await?;
    start(&world, others[0], &stopped).await?;
    has_file(&world, others[1], &stopped).await
}

async fn recovered(world: Arc<World>) -> Result<()> {
    let running = working(&world).await?;
    let (lost, left) = (running.owner, world.others(running.owner));
    world.kill(&[lost, left[0], left[1]]).await?;
    let recover = |me: usize, yes: &'static [&'static str]| {
        let other = left.iter().find(|node| **node != me).expect("two nodes survive");
        let names = [lost, *other].map(|node| world.cluster.node(node).name.clone());
        let config = world.cluster.node(me).restart_command.last().expect("the last argument is the config path").clone();
        let world = Arc::clone(&world);
        async move {
            let lost = ["--config", &config, "--lost", &names[0], "--lost", &names[1]];
            atoll(&world, &[&["cluster", "recover"], &lost[..], yes].concat(), me).await
        }
    };

    // Recover on the survivor that has the disk replicas.
    let mut me = left[0];
    let said = recover(me, &[]).await?;
    ensure!(said.contains("Nothing is changed yet"), "{said}");
    if said.contains(": 0 start again") {
        me = left[1];
    }
    let said = recover(me, &["--yes"]).await?;
    world.say(&said);
    world.restart(&[me]).await?;

    has_file(&world, me, &running).await?;
    world.create_started(me).await?;
    // A node that was declared lost cannot rejoin.
    world.cluster.restart(lost)?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    ensure!(!world.serves(lost).await, "a removed node became ready");
    let (world_too, pid) = (Arc::clone(&world), world.cluster.pid(lost));
    tokio::task::spawn_blocking(move || world_too.cluster.kill(lost)).await??;
    ensure!(gone(pid));
    Ok(())
}

async fn restored(world: Arc<World>) -> Result<()> {
    let running = working(&world).await?;
    let stopped = stopped_with_file(&world, running.owner).await?;
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name).to_str().expect("UTF-8").to_owned();
    let (file, passphrase, data) = (path("backup"), path("passphrase"), path("data"));
    std::fs::write(&passphrase, "correct horse\n")?;
    let sealed = ["--passphrase-file", &passphrase];
    let said = atoll(&world, &[&["cluster", "backup", &file, "--dry-run"], &sealed[..]].concat(), 0).await?;
    ensure!(said.contains("would have") && !Path::new(&file).exists(), "{said}");
    let said = atoll(&world, &[&["cluster", "backup", &file, "--disks"], &sealed[..]].concat(), 0).await?;
    world.say(&said);
    let nodes = world.live();
    world.kill(&nodes).await?;

    let port = free_base_port(1)?;
    let make = ["--region", "eu", "--data-dir", &data, "--name", "anew", "--base-port", &port.to_string()];
    let said =
        atoll(&world, &[&["cluster", "restore", &file, "--dry-run"], &sealed[..], &make].concat(), 0).await?;
    ensure!(said.contains("The backup is whole") && !Path::new(&data).exists(), "{said}");
    let said = atoll(&world, &[&["cluster", "restore", &file], &sealed[..], &make].concat(), 0).await?;
    world.say(&said);
    let node = Anew::start(&world, &data, port)?;

    let serves =
        || async { (node.ask(Method::GET, "/api/health/ready", None).await?.0 == 200).then_some(()) };
    eventually(STARTED_WITHIN, "the new node is ready", serves).await?;
    node.has_file(&running).await?;
    let answer = node.ask(Method::POST, &format!("/api/sandbox/{}/start", stopped.id), None).await;
    ensure!(answer.as_ref().is_some_and(|(status, _)| *status == 200), "{answer:?}");
    node.has_file(&stopped).await
}

async fn grows(world: Arc<World>) -> Result<()> {
    let running = working(&world).await?;
    let (dir, first_port) = (tempfile::tempdir()?, free_base_port(3)?);
    let leader = world.leader(REGION).await?;
    let through = world.others(leader)[0];
    let token = json!({ "ttlSeconds": 60, "uses": 3 });
    let token = world.api(through, Method::POST, "/cluster/tokens", Some(token)).await?.body;
    let token = token["token"].as_str().context("a token")?;
    let join = async |number: u16| {
        let (name, port) = (format!("new-{number}"), first_port + 10 * number);
        let data = dir.path().join(&name).to_str().context("UTF-8")?.to_owned();
        let cluster =
            ["node", "join", "--no-start", "--peer", &world.cluster.node(through).mesh, "--token", token];
        let make = ["--region", "eu", "--data-dir", &data, "--name", &name, "--base-port", &port.to_string()];
        atoll(&world, &[&cluster[..], &make].concat(), through).await?;
        Anew::start(&world, &data, port)
    };

    let joined = <[Anew; 3]>::from(tokio::try_join!(join(0), join(1), join(2))?);
    world.kill(&[leader]).await?;

    for node in &joined {
        node.has_file(&running).await?;
    }
    let all_are_up = || async {
        let (_, cluster) = joined[0].ask(Method::GET, "/api/cluster", None).await?;
        let up = cluster["nodes"].as_array()?.iter().filter(|node| node["health"] == "ready");
        (up.count() == 5).then_some(())
    };
    eventually(STARTED_WITHIN, "five nodes are up", all_are_up).await?;
    ensure!(world.label(through, &running.name).await, "the cluster rejects writes");
    Ok(())
}

/// A restored or newly joined node. Its runner removes all sandboxes on exit.
struct Anew {
    shell: Child,
    http: reqwest::Client,
    address: String,
    key: String,
    runner: u32,
}

impl Anew {
    fn start(world: &World, data: &str, port: u16) -> Result<Anew> {
        let script = "\"$0\" runner --config \"$1\" --parent $$ --remove-with-parent & echo $!; \
                      \"$0\" node start --config \"$1\" --parent $$ & wait";
        let log = std::fs::File::create(Path::new(data).join("log"))?;
        let mut shell = Command::new("bash")
            .args(["-c", script, &world.cluster.ready.join_command[0], &format!("{data}/node.toml")])
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()?;
        let mut runner = String::new();
        let said = shell.stdout.take().context("capture stdout")?;
        std::io::BufRead::read_line(&mut std::io::BufReader::new(said), &mut runner)?;
        Ok(Anew {
            shell,
            http: reqwest::Client::builder().no_proxy().timeout(STARTED_WITHIN).build()?,
            address: format!("http://127.0.0.1:{port}"),
            key: world.cluster.ready.api_key.clone(),
            runner: runner.trim().parse().context("the runner's pid")?,
        })
    }

    async fn ask(&self, method: Method, path: &str, body: Option<Value>) -> Option<(u16, Value)> {
        let request = self.http.request(method, format!("{}{path}", self.address)).bearer_auth(&self.key);
        let answer = body.iter().fold(request, |request, body| request.json(body)).send().await.ok()?;
        Some((answer.status().as_u16(), answer.json().await.unwrap_or_default()))
    }

    async fn has_file(&self, sandbox: &Sandbox) -> Result<()> {
        let path = format!("/toolbox/{}/process/execute", sandbox.id);
        let kept = || async {
            let answer =
                self.ask(Method::POST, &path, Some(json!({ "command": "sh -c 'cat ~/file'" }))).await?;
            (answer.1["result"] == "kept\n").then_some(())
        };
        eventually(STARTED_WITHIN, &format!("{} has its file", sandbox.name), kept).await
    }
}

impl Drop for Anew {
    fn drop(&mut self) {
        let _ = self.shell.kill();
        let _ = self.shell.wait();
        let deadline = std::time::Instant::now() + ENDED_WITHIN;
        while !gone(self.runner) && std::time::Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

async fn stopped_with_file(world: &World, owner: usize) -> Result<Sandbox> {
    let (sandbox, _) = crate::scenarios::owned_by(world, owner, &[]).await?.swap_remove(0);
    world.exec(owner, &sandbox.id, "sh -c 'echo kept > ~/file'").await?;
    let answer = world.api(owner, Method::POST, &format!("/sandbox/{}/stop", sandbox.id), None).await?;
    ensure!(answer.status == 200, "{} {}", answer.status, answer.body);
    let path = format!("/sandbox/{}", sandbox.id);
    let has_copy = || async {
        let shown = world.api(owner, Method::GET, &path, None).await.ok()?.body;
        (shown["state"] == "stopped" && shown["backupCopies"].as_u64() >= Some(2)).then_some(())
    };
    eventually(STARTED_WITHIN, "the stopped sandbox has a replica", has_copy).await?;
    Ok(sandbox)
}

async fn start(world: &World, node: usize, sandbox: &Sandbox) -> Result<()> {
    let answer = world.api(node, Method::POST, &format!("/sandbox/{}/start", sandbox.id), None).await?;
    ensure!(answer.status == 200, "{} {}", answer.status, answer.body);
    Ok(())
}

pub async fn has_file(world: &World, node: usize, sandbox: &Sandbox) -> Result<()> {
    let kept = world.exec_soon(node, &sandbox.id, "sh -c 'cat ~/file'").await?;
    ensure!(kept == "kept\n", "unexpected file contents in {}: {kept:?}", sandbox.name);
    Ok(())
}

/// Runs an `atoll` command against the given node and returns its output.
pub async fn atoll(world: &World, arguments: &[&str], node: usize) -> Result<String> {
    let ready = &world.cluster.ready;
    let mut command = tokio::process::Command::new(&ready.join_command[0]);
    command.args(arguments);
    command.env("DAYTONA_API_URL", world.cluster.api(node)).env("DAYTONA_API_KEY", &ready.api_key);
    let Output { status, stdout, stderr } = command.output().await.context("run atoll")?;
    let said = format!("{}{}", String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    ensure!(status.success(), "{arguments:?} failed: {said}");
    Ok(said)
}
