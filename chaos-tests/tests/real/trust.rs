//! Key rotation in a running cluster, and certificate expiry while a node is offline.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use atoll_certs::ca::{ClusterCa, NODE_CERTIFICATE_VALIDITY};
use atoll_certs::identity::NodeIdentity;
use atoll_certs::join_token::JoinToken;
use atoll_certs::seal::ClusterSecret;
use atoll_consensus::Offline;
use atoll_consensus::state::cluster::ClusterState;
use atoll_mesh::stream::GroupName;
use atoll_wait::poll_until;
use reqwest::Method;
use tokio::process::Command;

use crate::drills::{assert_has_file, atoll};
use crate::moves::checkpointed_sandbox;
use crate::scenarios::{Scenario, join_token};
use crate::world::{CLUSTER, World};

pub const ALL: &[(&str, Scenario)] = &[
    ("all_keys_are_replaced_while_sandboxes_run_and_a_stolen_node_stays_out", |world| {
        Box::pin(rotate_all(world))
    }),
    ("node_with_expired_certificate_rejoins", |world| Box::pin(expired(world))),
];

const ROTATION_TIMEOUT: Duration = Duration::from_secs(30);

async fn rotate_all(world: Arc<World>) -> Result<()> {
    let running = checkpointed_sandbox(&world).await?;
    let (owner, stolen) = (running.owner, world.others(running.owner)[0]);
    let remaining: Vec<usize> = world.live().into_iter().filter(|node| *node != stolen).collect();
    let before = Credentials::load(&world, owner, &running.id).await?;
    ensure!(
        before.preview_accepts_token(&world, owner, &running.id).await?,
        "the preview rejected the initial token"
    );
    let token: JoinToken = join_token(&world, owner).await?.context("a token")?.parse()?;
    let name = world.cluster.node(stolen).name.clone();
    world.kill(&[stolen]).await?;
    world.set_live(stolen, false);
    atoll(&world, &["cluster", "remove-node", "--force", &name], owner).await?;

    let dry = atoll(&world, &["cluster", "rotate", "all", "--dry-run"], owner).await?;
    ensure!(
        dry.contains("would invalidate") && Credentials::load(&world, owner, &running.id).await? == before,
        "{dry}"
    );
    let output = atoll(&world, &["cluster", "rotate", "all"], owner).await?;

    world.log(&output);
    let mut after = Vec::new();
    for node in &remaining {
        let changed = || async {
            let now = Credentials::load(&world, *node, &running.id).await.ok()?;
            now.is_all_new(&before).then_some(now)
        };
        after.push(poll_until(ROTATION_TIMEOUT, "all credentials are rotated", changed).await?);
    }
    ensure!(after[0] == after[1], "the nodes have different credentials");
    assert_token_is_revoked(&world, owner, &token).await?;
    let is_rotated = || async {
        let now = after[0].preview_accepts_token(&world, remaining[1], &running.id).await.ok()?;
        (now && !before.preview_accepts_token(&world, remaining[1], &running.id).await.ok()?).then_some(())
    };
    poll_until(ROTATION_TIMEOUT, "the new token opens the preview and the old one does not", is_rotated)
        .await?;
    assert_has_file(&world, remaining[1], &running).await?;

    // The new keys must survive a restart.
    world.kill(&remaining).await?;
    world.restart(&remaining).await?;
    for node in &remaining {
        assert_has_file(&world, *node, &running).await?;
    }
    ensure!(Credentials::load(&world, owner, &running.id).await? == after[0]);
    atoll(&world, &["cluster", "rotate", "ca"], remaining[1]).await?;
    assert_node_can_join(&world, owner).await?;
    world.create_started(owner).await?;

    world.cluster.restart(stolen)?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    ensure!(!world.is_ready(stolen).await, "the stolen node became ready");
    let task_world = Arc::clone(&world);
    tokio::task::spawn_blocking(move || task_world.cluster.kill(stolen)).await?
}

/// The CA's fingerprint is public, so the holder of an earlier token can replace its pin.
async fn assert_token_is_revoked(world: &World, node: usize, token: &JoinToken) -> Result<()> {
    let current: JoinToken = join_token(world, node).await?.context("a token")?.parse()?;
    let token = JoinToken::new(token.secret().clone(), current.ca_fingerprint()).reveal();
    let dir = tempfile::tempdir()?;
    let joined = Command::new(&world.cluster.ready.join_command[0])
        .args(["node", "join", "--no-start", "--region", "eu", "--name", "revoked", "--base-port", "30540"])
        .args(["--peer", &world.cluster.node(node).mesh, "--token", &token, "--data-dir"])
        .arg(dir.path())
        .output()
        .await?;
    let stderr = String::from_utf8_lossy(&joined.stderr);
    ensure!(!joined.status.success() && stderr.contains("has revoked it"), "{stderr}");
    Ok(())
}

/// Joins a node, which receives the current keys and replays the earlier ones from the log. It has no runner,
/// so it needs no cleanup.
async fn assert_node_can_join(world: &World, node: usize) -> Result<()> {
    const NAME: &str = "late";
    let dir = tempfile::tempdir()?;
    let token = join_token(world, node).await?.context("a token")?;
    let program = &world.cluster.ready.join_command[0];
    let joined = Command::new(program)
        .args(["node", "join", "--no-start", "--region", "eu", "--name", NAME, "--base-port", "30540"])
        .args(["--peer", &world.cluster.node(node).mesh, "--token", &token, "--data-dir"])
        .arg(dir.path())
        .output()
        .await?;
    ensure!(joined.status.success(), "{}", String::from_utf8_lossy(&joined.stderr));
    let log = dir.path().with_extension("log");
    let mut late = Command::new(program)
        .args(["node", "start", "--config"])
        .arg(dir.path().join("node.toml"))
        .stderr(fs::File::create(&log)?)
        .kill_on_drop(true)
        .spawn()?;
    let client = reqwest::Client::builder().no_proxy().build()?;
    let is_ready = || async {
        let response =
            client.get("http://127.0.0.1:30540/api/sandbox").bearer_auth(&world.cluster.ready.api_key);
        response.send().await.is_ok_and(|response| response.status().is_success()).then_some(())
    };
    let served = poll_until(ROTATION_TIMEOUT, "the new node is ready", is_ready).await;
    late.kill().await?;
    let output = fs::read_to_string(&log)?;
    fs::remove_file(log)?;
    served.with_context(|| format!("log of the new node: {output}"))?;
    atoll(world, &["cluster", "remove-node", "--force", NAME], node).await.map(drop)
}

/// The credentials that a rotation must change.
#[derive(Debug, PartialEq)]
struct Credentials {
    secret: String,
    ca: String,
    ssh_host_key: String,
    preview_token: String,
}

impl Credentials {
    async fn load(world: &World, node: usize, sandbox_id: &str) -> Result<Credentials> {
        let dir = &world.cluster.node(node).data_dir;
        let config = world.api(node, Method::GET, "/config", None).await?.body;
        let link = format!("/sandbox/{sandbox_id}/ports/22222/preview-url");
        let link = world.api(node, Method::GET, &link, None).await?.body;
        Ok(Credentials {
            secret: fs::read_to_string(dir.join("identity/cluster.secret"))?,
            ca: fs::read_to_string(dir.join("ca.pem"))?,
            ssh_host_key: config["sshGatewayHostKeys"][0].as_str().context("a host key")?.to_owned(),
            preview_token: link["token"].as_str().context("a token")?.to_owned(),
        })
    }

    fn is_all_new(&self, before: &Credentials) -> bool {
        let texts = |credentials: &Credentials| {
            [&credentials.secret, &credentials.ca, &credentials.ssh_host_key, &credentials.preview_token]
                .map(String::clone)
        };
        texts(self).into_iter().collect::<BTreeSet<_>>().is_disjoint(&texts(before).into())
    }

    /// Returns whether the preview of an unused port accepts the token.
    async fn preview_accepts_token(&self, world: &World, node: usize, sandbox_id: &str) -> Result<bool> {
        let base = &world.cluster.node(node).http;
        let port = base.rsplit(':').next().context("a port")?;
        let host = format!("3000-{sandbox_id}.{}:{port}", world.cluster.ready.preview_domain);
        let request = reqwest::Client::builder().no_proxy().build()?.get(base).header("host", host);
        let status = request.header("x-daytona-preview-token", &self.preview_token).send().await?.status();
        Ok(status != 401 && status != 403)
    }
}

/// Simulates a node that was offline for months.
async fn expired(world: Arc<World>) -> Result<()> {
    let old = world.leader(CLUSTER).await?;
    world.kill(&[old]).await?;
    let dir = world.cluster.node(old).data_dir.clone();
    let renewed_at = tokio::task::spawn_blocking(move || expire(&dir)).await??;

    world.restart(&[old]).await?;

    let identity = NodeIdentity::load(&world.cluster.node(old).data_dir.join("identity"))?;
    ensure!(identity.context("its identity")?.expires_at() > renewed_at + NODE_CERTIFICATE_VALIDITY / 2);
    let others = world.others(old);
    let created = world.create_started(old).await?;
    world.kill(&[others[0]]).await?;
    // The renewed node is now needed for a quorum.
    world.wait_for_leader(others[1], &created).await?;
    world.create_started(others[1]).await?;
    world.restart(&[others[0]]).await
}

/// Replaces the certificate of a stopped node with an expired one.
pub fn expire(dir: &Path) -> Result<SystemTime> {
    let (identity_dir, now) = (dir.join("identity"), SystemTime::now());
    let owner = fs::metadata(&identity_dir)?;
    let secret = ClusterSecret::load(&identity_dir.join("cluster.secret"))?.context("the secret")?;
    let stored = Offline::open(&dir.join("consensus"))?.load::<ClusterState>(&GroupName::Cluster)?;
    let identity = stored.context("a replica")?.state.identity.context("an identity")?;
    let key = String::from_utf8(secret.unseal("ca key", &identity.sealed_ca_key)?)?;
    let ca = ClusterCa::from_pem(&identity.ca_certificate_pem, &key)?;
    let key = NodeIdentity::load(&identity_dir)?.context("a node")?.key().clone();
    let long_ago = now - NODE_CERTIFICATE_VALIDITY * 2;
    let chain = ca.sign_node(&key.csr(), key.node_id(), long_ago)?;
    key.certify(&chain, long_ago)?.save(&identity_dir)?;
    // Restore file ownership, because the test runs as root and the node does not.
    for path in [identity_dir, dir.join("consensus")] {
        for entry in fs::read_dir(path)? {
            chown(entry?.path(), Some(owner.uid()), Some(owner.gid()))?;
        }
    }
    Ok(now)
}
