//! `atoll sandbox resize`, `label` and `snapshot`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_api::percent;
use atoll_api_rest::{SandboxLabels, SandboxState};
use reqwest::Method;
use serde_json::{Value, json};

use super::path;
use crate::args::{LabelArgs, ResizeArgs, SandboxSnapshotArgs};
use crate::client::responses::{Identified, Sandbox};
use crate::client::{Client, parse};
use crate::commands::sandbox_create::parse_pairs;
use crate::output::print_line;
use crate::progress::with_spinner;
use crate::terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Long enough to read and replicate a large disk.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60 * 60);

pub async fn resize(ResizeArgs { sandbox, cpu, memory, disk, api }: ResizeArgs) -> Result<()> {
    let memory = memory.map(|size| size.round_up("--memory"));
    let disk = disk.map(|size| size.round_up("--disk"));
    let (client, body) = (Client::new(&api)?, json!({ "cpu": cpu, "memory": memory, "disk": disk }));
    let resized = change(&client, &path(&sandbox, "/resize"), body, SandboxState::Resizing).await?;
    let size = format!("{} CPU, {} GiB memory, {} GiB disk", resized.cpu, resized.memory, resized.disk);
    // A resize that fails after the response restores the previous size.
    let requested = [(resized.cpu, cpu), (resized.memory, memory), (resized.disk, disk)];
    if requested.iter().any(|(actual, value)| value.is_some_and(|value| *actual != value)) {
        return Err(client.error(format!("the sandbox was not resized and has {size}; try again")));
    }
    terminal::success(format_args!("Resized {sandbox} to {size}"));
    Ok(())
}

pub async fn label(LabelArgs { sandbox, labels, remove, api }: LabelArgs) -> Result<()> {
    let added = parse_pairs(&labels)?;
    ensure!(!remove.iter().any(|key| added.contains_key(key)), "a label cannot be both set and removed");
    let client = Client::new(&api)?;
    let Sandbox { id, labels: current, .. } = client.get(&path(&sandbox, "")).await?;
    let mut labels = current.clone();
    for key in &remove {
        if labels.remove(key).is_none() {
            terminal::warn(format_args!("{sandbox} has no label {key}"));
        }
    }
    let update = json!({ "set": added, "remove": remove });
    labels.extend(added);
    if labels != current {
        let updated = client.send(Method::PATCH, &path(&id, "/labels"), Some(update)).await?;
        labels = parse::<SandboxLabels>(updated)?.labels;
    }
    for (key, value) in labels {
        print_line(format!("{key}={value}").replace('\n', " "));
    }
    Ok(())
}

pub async fn snapshot(SandboxSnapshotArgs { sandbox, name, api }: SandboxSnapshotArgs) -> Result<()> {
    let client = Client::new(&api)?;
    change(&client, &path(&sandbox, "/snapshot"), json!({ "name": name }), SandboxState::Snapshotting)
        .await?;
    let snapshot = client.get::<Identified>(&format!("/snapshots/{}", percent::encode(&name))).await;
    print_line(snapshot.context("find the new snapshot")?.id);
    let name = terminal::quote(&name);
    terminal::success(format_args!(
        "Created the snapshot. Use it with `atoll sandbox create --snapshot {name}`."
    ));
    Ok(())
}

/// Requests a change, and returns the sandbox once it has left `state`. The API itself waits for only 30 seconds.
async fn change(client: &Client, route: &str, body: Value, state: SandboxState) -> Result<Sandbox> {
    let changing = async {
        let mut sandbox: Sandbox = client.post(route, body).await?;
        while sandbox.state.is(state) {
            tokio::time::sleep(POLL_INTERVAL).await;
            let path = path(&sandbox.id, "");
            sandbox = client.get(&path).await?;
        }
        anyhow::Ok(sandbox)
    };
    let changed = with_spinner(state.name(), tokio::time::timeout(CHANGE_TIMEOUT, changing)).await;
    changed.with_context(|| format!("the sandbox is still {}", state.name()))?
}
