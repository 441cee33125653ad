//! `atoll cluster isolation`: shows or sets the cluster's isolation level.

use anyhow::Result;
use atoll_api::isolation::Isolation;
use atoll_api_rest::{Cluster, DefaultIsolation};
use reqwest::Method;

use crate::args::ApiArgs;
use crate::client::{Client, parse};
use crate::output::print_line;
use crate::terminal;

pub async fn run(level: Option<Isolation>, minimum: Option<Isolation>, api: &ApiArgs) -> Result<()> {
    let client = Client::new(api)?;
    let cluster: Cluster = parse(client.send(Method::GET, "/cluster", None).await?)?;
    let Some(level) = level else {
        print_line(cluster.default_isolation.name());
        return Ok(());
    };
    let body = serde_json::to_value(DefaultIsolation { isolation: level, minimum })?;
    client.send(Method::PUT, "/cluster/isolation", Some(body)).await?;
    let minimum = minimum.unwrap_or(level).name();
    terminal::success(format_args!(
        "New sandboxes run on {} by default. The minimum level is {minimum}",
        level.title()
    ));
    for node in cluster.nodes.iter().filter(|node| node.lacks(level)) {
        terminal::warn(format_args!("{} has no {}, so it cannot run them", node.name, level.title()));
    }
    Ok(())
}
