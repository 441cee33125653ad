//! Node administration commands: `atoll node cordon | uncordon | drain`, and `atoll cluster status`.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_api::ids::NodeId;
use atoll_api::isolation::Isolation;
use atoll_api_rest::{
    Cluster, ClusterNode, ClusterWarning, DrainNode, DrainStep, MovedSandbox, NodeHealth, ReplicationStatus,
    Severity,
};
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::object_lists::{list_disks_at_risk, list_objects};
use super::releases::Releases;
use crate::args::{ApiArgs, NodeArgs, Output, ShowArgs};
use crate::client::{Client, Received};
use crate::output::{Table, print_line, sanitize, show};
use crate::{terminal, views};

pub async fn cordon(args: &NodeArgs, cordoned: bool) -> Result<()> {
    let client = Client::new(&args.api)?;
    let node = Node::find(&client, &args.node).await?;
    if !args.dry_run {
        let method = if cordoned { Method::PUT } else { Method::DELETE };
        client.send(method, &format!("/cluster/nodes/{}/cordon", node.id), None).await?;
        if terminal::is_attached() {
            terminal::success(format_args!(
                "{} {}",
                if cordoned { "Cordoned" } else { "Uncordoned" },
                node.name
            ));
            return Ok(());
        }
    }
    let action = if args.dry_run { "would take" } else { "takes" };
    let Node { name, sandboxes, .. } = node;
    match cordoned {
        true => print_line(format_args!("{name} {action} no new sandboxes; it has {sandboxes}")),
        false => print_line(format_args!("{name} {action} new sandboxes")),
    }
    Ok(())
}

/// A sandbox that fails to move is retried after the others. A drain tolerates one consecutive failure per
/// remaining sandbox, within these bounds.
const MIN_RETRIES: u32 = 5;
const MAX_RETRIES: u32 = 50;
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub(super) async fn drain_step(client: &Client, node_id: &str, request: DrainNode) -> Result<DrainStep> {
    let path = format!("/cluster/nodes/{node_id}/drain");
    let response = client.send(Method::POST, &path, Some(json!(request))).await?;
    serde_json::from_value(response).context("cannot parse the drain response")
}

fn is_drained(step: &DrainStep) -> bool {
    step.staying == 0 && step.unmovable.is_empty()
}

fn report_unmovable(step: &DrainStep) {
    for description in &step.unmovable {
        eprintln!("warning: cannot move {}", sanitize(description));
    }
    if step.staying as usize > step.unmovable.len() {
        eprintln!("warning: {} running sandboxes cannot move", step.staying);
    }
}

pub async fn drain(args: &NodeArgs, strict: bool) -> Result<()> {
    let last = move_sandboxes(args, strict).await?;
    ensure!(
        !strict || is_drained(&last),
        "{} has sandboxes or volumes that cannot move; stop those sandboxes or wait for those uploads, and drain the node again",
        args.node
    );
    Ok(())
}

/// Cordons a node and moves what can move. Returns the last step, which describes the rest.
pub(super) async fn move_sandboxes(args: &NodeArgs, strict: bool) -> Result<DrainStep> {
    let client = Client::new(&args.api)?;
    let nodes = Node::list(&client).await?;
    let Node { id, name, .. } = Node::find_in(&nodes, &args.node)?;
    let step = async |dry_run: bool| drain_step(&client, id, DrainNode { dry_run, strict }).await;
    let plan = step(true).await?;
    let (mut remaining, volumes) = (plan.left, plan.volumes_left);
    let sandboxes = remaining.saturating_sub(volumes);
    print_line(format_args!("{name} has {sandboxes} running sandboxes and {volumes} volumes to move"));
    for description in &plan.restarting {
        eprintln!("warning: a move ends the processes of {}", sanitize(description));
    }
    if args.dry_run {
        report_unmovable(&plan);
        return Ok(plan);
    }
    client.send(Method::PUT, &format!("/cluster/nodes/{id}/cordon"), None).await?;
    let (mut failures, mut reported) = (0, BTreeSet::new());
    loop {
        match step(false).await {
            Ok(DrainStep { moved: Some(moved), left: still_remaining, .. }) => {
                remaining = still_remaining;
                let MovedSandbox { id, name, runner_id, interruption_ms, restarted } = moved;
                let destination = Node::find_in(&nodes, &runner_id).map_or(&runner_id, |node| &node.name);
                print_line(format_args!(
                    "{name} ({id}) moved to {destination} with {interruption_ms} ms of downtime; {remaining} left"
                ));
                for description in &restarted {
                    eprintln!("warning: the move ended the processes of {}", sanitize(description));
                }
                ensure!(
                    !strict || restarted.is_empty(),
                    "the drain was stopped to protect the other sandboxes, and the node stays cordoned"
                );
                failures = 0;
            }
            Ok(last) => {
                let state = if is_drained(&last) { "drained" } else { "partly drained" };
                print_line(format_args!("{name} is {state} and takes no new sandboxes"));
                report_unmovable(&last);
                return Ok(last);
            }
            Err(error) => {
                if reported.insert(format!("{error:#}")) {
                    terminal::warn(error);
                }
                ensure!(
                    failures < remaining.clamp(MIN_RETRIES, MAX_RETRIES),
                    "{name} is not drained and stays cordoned; fix the error above and drain the node again"
                );
                failures += 1;
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

pub async fn status(ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let client = Client::new(&api)?;
    let (response, replication) = tokio::join!(
        client.send(Method::GET, "/cluster", None),
        client.send(Method::GET, "/cluster/replication", None)
    );
    let mut response = response?;
    // The rest of the status is also available to other users, without a quorum, and while a node waits for an
    // upgrade of the other nodes.
    if let (Some(fields), Ok(replication)) = (response.as_object_mut(), &replication) {
        fields.insert("replication".into(), replication.clone());
    }
    let replication: Option<ReplicationStatus> = replication.ok().map(serde_json::from_value).transpose()?;
    if terminal::wants_view(output) {
        let cluster = serde_json::from_value(response)?;
        views::cluster::status(&client.describe(), &cluster, replication.as_ref());
        print_warnings(&client, &cluster, replication.as_ref());
        return Ok(());
    }
    let output = output.unwrap_or(Output::Json);
    if output != Output::Table {
        return show(output, &response, || unreachable!("table output is handled below"));
    }
    let cluster: Cluster = serde_json::from_value(response)?;
    let name = |id: &NodeId| {
        let node = cluster.nodes.iter().find(|node| node.id == *id);
        node.map_or_else(|| id.to_string(), |node| node.name.clone())
    };
    print_line(Table::new(
        ["NODE", "REGION", "ZONE", "HEALTH", "SANDBOXES", "ADDRESS", "ISOLATION"],
        cluster.nodes.iter().map(|node| {
            let zone = node.zone.clone().unwrap_or_default();
            let sandboxes = node.sandboxes.to_string();
            let isolation = node.strongest_isolation().map_or("", Isolation::name).to_owned();
            let (name, region, health) = (node.name.clone(), node.region.clone(), node.health.to_string());
            [name, region, zone, health, sandboxes, node.http.clone(), isolation]
        }),
    ));
    print_line("");
    print_line(Table::new(
        ["GROUP", "LEADER", "TERM", "VOTERS", "LEARNERS"],
        cluster.groups.iter().map(|group| {
            let names = |ids: &[NodeId]| ids.iter().map(name).collect::<Vec<_>>().join(" ");
            let leader = group.leader.as_ref().map(name).unwrap_or_default();
            let term = group.term.to_string();
            [group.name.clone(), leader, term, names(&group.voters), names(&group.learners)]
        }),
    ));
    print_warnings(&client, &cluster, replication.as_ref());
    Ok(())
}

/// Scripts may parse the status tables, so the warnings go to standard error.
fn print_warnings(client: &Client, cluster: &Cluster, replication: Option<&ReplicationStatus>) {
    if let Some(backups) = &cluster.backups {
        eprintln!("\nLast complete backup: {}", terminal::time_or_never(backups.last_success_at));
    }
    let of_replication = replication.iter().flat_map(|replication| &replication.warnings);
    let mut warnings: Vec<&ClusterWarning> = cluster.warnings.iter().chain(of_replication).collect();
    warnings.sort_by_key(|warning| warning.severity);
    let api = client.url("");
    let root = api.strip_suffix("/api").unwrap_or(&api);
    for ClusterWarning { severity, title, advice, page } in warnings {
        let severity = match severity {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
        };
        eprintln!("\n{}", sanitize(&format!("{severity}: {title}. {advice}\n  See {root}/docs/{page}")));
    }
    let Some(replication) = replication else { return };
    if replication.under_replicated > 0 {
        eprintln!("\nThese objects have too few replicas:{}", list_objects(replication));
    }
    if replication.at_risk > 0 {
        eprintln!("\nThis data is lost unless its node returns:{}", list_disks_at_risk(replication));
    }
}

pub async fn list(ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let client = Client::new(&api)?;
    if terminal::wants_view(output) {
        views::cluster::nodes(&client.get::<Cluster>("/cluster").await?);
        return Ok(());
    }
    let mut cluster: NodeList<Received<ClusterNode>> = client.get("/cluster").await?;
    cluster.nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let rows = cluster.nodes.iter().map(|node| {
        [
            node.name.clone(),
            node.health.to_string(),
            node.region.clone(),
            node.sandboxes.to_string(),
            node.id.to_string(),
        ]
    });
    show(output.unwrap_or(Output::Table), &cluster.nodes, || {
        Table::new(["NODE", "HEALTH", "REGION", "SANDBOXES", "ID"], rows)
    })
}

pub async fn upgrade_status(ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let cluster: Cluster =
        serde_json::from_value(Client::new(&api)?.send(Method::GET, "/cluster", None).await?)?;
    let newest = cluster.nodes.iter().map(|node| node.version).max().unwrap_or_default();
    if terminal::wants_view(output) {
        views::cluster::upgrade_status(&cluster, newest, &Releases::fetch(&Client::new(&api)?).await);
        return Ok(());
    }
    if let Some(output) = output {
        let releases = Releases::fetch(&Client::new(&api)?).await;
        let Cluster { nodes, version, held, .. } = &cluster;
        let nodes: Vec<Value> = nodes
            .iter()
            .map(|node| json!({ "name": node.name, "region": node.region, "health": node.health, "version": node.version, "release": releases.of(node) }))
            .collect();
        let status = json!({ "version": version, "held": held, "nodes": nodes });
        return show(output, &status, || {
            let rows = cluster
                .nodes
                .into_iter()
                .map(|node| [node.name, node.region, node.health.to_string(), node.version.to_string()]);
            Table::new(["NODE", "REGION", "HEALTH", "VERSION"], rows)
        });
    }
    for node in &cluster.nodes {
        let behind = if node.version < newest { ", to be upgraded" } else { "" };
        print_line(format_args!(
            "{:<16} {:<10} {:<8} version {}{behind}",
            node.name, node.region, node.health, node.version
        ));
    }
    let version = cluster.version;
    print_line(match (cluster.held, version < newest) {
        (true, _) => format!(
            "The cluster is held at version {version}, so nodes can be rolled back. Run `atoll cluster upgrade-finish` to release the hold"
        ),
        (false, true) => format!("The cluster uses version {version} until all nodes are upgraded"),
        (false, false) => format!("All nodes are upgraded, and the cluster uses version {version}"),
    });
    Ok(())
}

pub async fn hold(api: &ApiArgs, held: bool) -> Result<()> {
    let method = if held { Method::PUT } else { Method::DELETE };
    Client::new(api)?.send(method, "/cluster/hold", None).await?;
    upgrade_status(ShowArgs { output: None, api: api.clone() }).await
}

#[derive(Deserialize)]
struct NodeList<T> {
    nodes: Vec<T>,
}

#[derive(Clone, Deserialize)]
pub(super) struct Node {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) health: NodeHealth,
    pub(super) sandboxes: u64,
    /// Zero if the node's region is unreachable.
    #[serde(default)]
    pub(super) volumes: u64,
}

impl Node {
    pub(super) async fn find(client: &Client, name_or_id: &str) -> Result<Node> {
        Node::find_in(&Node::list(client).await?, name_or_id).cloned()
    }

    async fn list(client: &Client) -> Result<Vec<Node>> {
        Ok(client.get::<NodeList<Node>>("/cluster").await?.nodes)
    }

    /// Finds a node by its ID or its unique name.
    fn find_in<'a>(nodes: &'a [Node], name_or_id: &str) -> Result<&'a Node> {
        let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        let missing = format!("there is no node {name_or_id}; the cluster has {}", names.join(", "));
        nodes.iter().find(|node| node.id == name_or_id || node.name == name_or_id).context(missing)
    }
}
