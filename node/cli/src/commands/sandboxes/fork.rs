//! `atoll sandbox fork`.

use anyhow::{Context, Result, ensure};
use atoll_api::sandbox::FORK_BATCH_MAX;
use atoll_api_rest::ForkError;
use serde::Deserialize;
use serde_json::json;

use super::path;
use crate::args::ForkArgs;
use crate::client::Client;
use crate::client::responses::Identified;
use crate::commands::sandbox_create::parse_pairs;
use crate::output::print_line;
use crate::progress::with_spinner;

#[derive(Deserialize)]
struct Forks {
    results: Vec<Fork>,
}

#[derive(Deserialize)]
struct Fork {
    sandbox: Option<Identified>,
    error: Option<ForkError>,
}

pub async fn run(args: ForkArgs) -> Result<()> {
    let client = Client::new(&args.api)?;
    if args.count.is_some() || args.memory || !args.labels.is_empty() {
        return fork_many(&client, args).await;
    }
    let (path, mut body) = (path(&args.sandbox, "/fork"), json!({ "name": args.name }));
    if let Some(region) = &args.region {
        body["target"] = json!(region);
    }
    let fork: Identified = with_spinner("copying the disk", client.post(&path, body)).await?;
    print_line(&fork.id);
    Ok(())
}

/// Prints the ID of each fork, and then fails if some were not created.
async fn fork_many(client: &Client, args: ForkArgs) -> Result<()> {
    let count = args.count.unwrap_or(1);
    ensure!((1..=FORK_BATCH_MAX).contains(&count), "count must be from 1 to {FORK_BATCH_MAX}");
    let names: Option<Vec<String>> = args.name.map(|name| match args.count {
        Some(count) => (1..=count).map(|number| format!("{name}-{number}")).collect(),
        None => vec![name],
    });
    let labels = Some(parse_pairs(&args.labels)?).filter(|labels| !labels.is_empty());
    let body = json!({ "count": count, "memory": args.memory, "names": names, "labels": labels });
    let path = path(&args.sandbox, "/forks");
    let forks: Forks = with_spinner("forking", client.post(&path, body)).await?;
    let mut errors = Vec::new();
    for result in forks.results {
        match result.sandbox {
            Some(sandbox) => print_line(sandbox.id),
            None => errors.push(result.error.context("a fork has neither a sandbox nor an error")?.message),
        }
    }
    let Some(first) = errors.first() else { return Ok(()) };
    Err(client.error(format!("{} of {count} forks failed: {first}", errors.len())))
}
