//! `atoll node leave` and `atoll cluster remove-node`. The server decides whether a removal would lose data.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use atoll_api_rest::{Cluster, DrainNode, DrainStep, NodeHealth, ReplicationStatus};
use reqwest::Method;
use serde_json::json;

use super::nodes::{Node, drain_step, move_sandboxes};
use super::object_lists::{list, list_disks_at_risk, list_objects};
use super::releases::MIN_VERSION;
use crate::args::NodeArgs;
use crate::client::Client;
use crate::output::{print_line, sanitize};

/// How long `leave` waits for replication to make progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Drains a node, waits until its data is replicated without it, and removes it.
pub async fn leave(args: &NodeArgs, force: bool) -> Result<()> {
    move_sandboxes(args, !force).await?;
    let client = Client::new(&args.api)?;
    let Node { id, name, .. } = Node::find(&client, &args.node).await?;
    let (mut min_remaining, mut progressed_at) = (usize::MAX, Instant::now());
    loop {
        let step = drain_step(&client, &id, DrainNode { dry_run: true, strict: false }).await?;
        let status = evacuate(&client, &id, args.dry_run).await?;
        let listed = list_unsaved(&step) + &list_objects(&status);
        if args.dry_run {
            let unreplicated = step.only_here;
            print_line(format_args!(
                "{name} would leave the cluster; {unreplicated} of its sandboxes have no replica on another node yet"
            ));
            if !listed.is_empty() {
                eprintln!("These objects would be replicated first:{listed}");
            }
            return Ok(());
        }
        let remaining = step.only_here as usize + status.under_replicated + status.unreachable_regions.len();
        if step.left > 0 {
            // A user has started a sandbox since the drain.
            move_sandboxes(args, !force).await?;
        } else if remaining == 0 {
            break;
        } else if remaining < min_remaining {
            (min_remaining, progressed_at) = (remaining, Instant::now());
            eprintln!("waiting for {remaining} objects to be replicated to other nodes");
        }
        if progressed_at.elapsed() > STALL_TIMEOUT {
            ensure!(
                force,
                "{name} stays cordoned, because these objects still depend on it:{listed}\n\
                 Run the command again to keep waiting, delete the objects, or use --force to remove the node anyway"
            );
            eprintln!("warning: these objects still depend on {name}:{listed}");
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    client.send(Method::DELETE, &format!("/cluster/nodes/{id}?force={force}"), None).await?;
    print_line(format_args!(
        "{name} has left the cluster. To stop its services and erase its data, run `atoll node reset` on that machine"
    ));
    Ok(())
}

pub async fn remove(args: &NodeArgs, force: bool) -> Result<()> {
    let client = Client::new(&args.api)?;
    let Node { id, name, health, sandboxes, volumes } = Node::find(&client, &args.node).await?;
    if !force {
        // An unsupported cluster would remove the node without checking for data loss.
        ensure!(
            client.get::<Cluster>("/cluster").await?.version >= MIN_VERSION,
            "the cluster cannot check what the removal would lose; upgrade it to 0.5.0 or later, or use --force"
        );
    }
    let mut lost = match evacuate(&client, &id, true).await {
        Ok(status) => status,
        // A stolen machine must be removable whatever state the cluster is in.
        Err(error) if force => {
            eprintln!("warning: cannot check what would be lost: {}", sanitize(&format!("{error:#}")));
            ReplicationStatus::default()
        }
        Err(error) => return Err(error),
    };
    lost.objects.retain(|object| object.nodes.is_empty());
    lost.under_replicated = lost.unavailable;
    let listed = list_objects(&lost);
    if !listed.is_empty() {
        eprintln!("warning: no other reachable node has these objects:{listed}");
    }
    if lost.at_risk > 0 {
        eprintln!("warning: removing {name} loses this data:{}", list_disks_at_risk(&lost));
    }
    let contents = describe_contents(health, sandboxes, volumes);
    let may_lose_data = args.dry_run && (lost.at_risk > 0 || !listed.is_empty());
    if !force && (health != NodeHealth::Down || may_lose_data) {
        bail!(
            "{name} is {health} and has {contents}. Use `atoll node leave` while it runs, or --force to \
             remove it now and lose the data that has no other replica"
        );
    }
    if args.dry_run {
        print_line(format_args!("{name} is {health}, has {contents}, and would be removed permanently"));
        return Ok(());
    }
    client.send(Method::DELETE, &format!("/cluster/nodes/{id}?force={force}"), None).await?;
    print_line(format_args!(
        "{name} was removed from the cluster. Its machine needs `atoll node reset` before it can join again"
    ));
    Ok(())
}

/// Only a node's own region can count its sandboxes. The API reports zero when it has no report from that region.
fn describe_contents(health: NodeHealth, sandboxes: u64, volumes: u64) -> String {
    match (health, volumes) {
        (NodeHealth::Unknown, _) => {
            "an unknown number of sandboxes (its region has not reported them)".to_owned()
        }
        (_, 0) => format!("{sandboxes} sandboxes"),
        _ => format!("{sandboxes} sandboxes and {volumes} volumes"),
    }
}

/// Returns the objects that depend on the node, and starts to copy them unless this is a dry run.
async fn evacuate(client: &Client, node_id: &str, dry_run: bool) -> Result<ReplicationStatus> {
    let path = format!("/cluster/nodes/{node_id}/evacuate");
    let response = client.send(Method::POST, &path, Some(json!({ "dryRun": dry_run }))).await?;
    serde_json::from_value(response).context("parse the replication status")
}

fn list_unsaved(step: &DrainStep) -> String {
    let lines = step
        .only_here_names
        .iter()
        .map(|name| format!("sandbox or volume {name}: its latest changes are on this node only"));
    list(lines, step.only_here as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_of_an_unreachable_region_is_not_described_as_empty() {
        assert!(describe_contents(NodeHealth::Unknown, 0, 0).starts_with("an unknown number of sandboxes"));
        assert_eq!(describe_contents(NodeHealth::Down, 0, 0), "0 sandboxes");
        assert_eq!(describe_contents(NodeHealth::Ready, 3, 2), "3 sandboxes and 2 volumes");
    }
}
