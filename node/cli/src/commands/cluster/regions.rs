//! `atoll region list | remove`.

use anyhow::Result;
use atoll_api_rest::Cluster;
use reqwest::Method;
use serde::Serialize;

use crate::args::{Output, RegionCommand, ShowArgs};
use crate::client::Client;
use crate::client::responses::Named;
use crate::output::{Table, print_line, show};

#[derive(Serialize)]
struct RegionSummary {
    name: String,
    nodes: usize,
    ready: usize,
    sandboxes: u32,
}

pub async fn run(command: RegionCommand) -> Result<()> {
    match command {
        RegionCommand::List(args) => list(args).await,
        RegionCommand::Remove { name, api } => {
            Client::new(&api)?.send(Method::DELETE, &format!("/cluster/regions/{name}"), None).await?;
            print_line(format_args!("Removed region {name}"));
            Ok(())
        }
    }
}

async fn list(ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let client = Client::new(&api)?;
    let cluster: Cluster = client.get("/cluster").await?;
    let regions: Vec<Named> = client.get("/regions").await?;
    let mut summaries = Vec::new();
    for region in regions {
        let name = region.name.as_str();
        let nodes = || cluster.nodes.iter().filter(|node| node.region == name);
        summaries.push(RegionSummary {
            name: name.to_owned(),
            nodes: nodes().count(),
            ready: nodes().filter(|node| node.is_ready()).count(),
            sandboxes: nodes().map(|node| node.sandboxes).sum(),
        });
    }
    show(output.unwrap_or(Output::Table), &summaries, || {
        let rows = summaries.iter().map(|RegionSummary { name, nodes, ready, sandboxes }| {
            [name.clone(), nodes.to_string(), ready.to_string(), sandboxes.to_string()]
        });
        Table::new(["REGION", "NODES", "READY", "SANDBOXES"], rows)
    })
}
