//! `atoll snapshot`.

#[cfg(feature = "node")]
mod built_in;

use std::time::Duration;

use anyhow::{Result, bail};
use atoll_api::percent;
use atoll_api_rest::{SnapshotDto, SnapshotState, SnapshotWarming};
use reqwest::Method;
use serde::Deserialize;
use serde_json::json;

use super::batch;
use super::build_context::build_info;
use crate::args::{Output, ShowArgs, SnapshotCommand};
use crate::client::responses::Identified;
use crate::client::{Client, Received, parse};
use crate::output::{Table, print_line, print_output, show, state_name};
use crate::{progress, terminal, views};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SnapshotPage {
    items: Vec<Received<SnapshotDto>>,
    total_pages: u64,
}

pub async fn run(command: SnapshotCommand) -> Result<()> {
    match command {
        SnapshotCommand::Create { name, image, build, api } => {
            let client = Client::new(&api)?;
            let mut body = json!({ "name": name });
            let is_build = build.dockerfile.is_some();
            match build.dockerfile {
                Some(dockerfile) => {
                    body["buildInfo"] = build_info(&client, &dockerfile, build.context).await?;
                }
                None => body["imageName"] = json!(image),
            }
            let created: Identified = client.post("/snapshots", body).await?;
            let path = format!("/snapshots/{}", created.id);
            if is_build && progress::is_visible() {
                // Ignore a broken log stream. The snapshot's state still reports the result.
                let url = client.url(&format!("{path}/build-logs?follow=true"));
                let _ = client.follow(&url, progress::print_build_output).await;
            }
            progress::with_spinner("creating the snapshot", wait_until_active(&client, &path)).await?;
            print_line(created.id);
            terminal::success(format_args!("Created snapshot {name}"));
        }
        #[cfg(feature = "node")]
        SnapshotCommand::Add { snapshot, cache_dir, api } => {
            built_in::add(&snapshot, &cache_dir, &api).await?
        }
        SnapshotCommand::List(ShowArgs { output, api }) => {
            let (client, mut page, mut items) =
                (Client::new(&api)?, 1_u64, Vec::<Received<SnapshotDto>>::new());
            loop {
                let path = format!("/snapshots?page={page}&limit=100");
                let response: SnapshotPage = client.get(&path).await?;
                items.extend(response.items);
                if page >= response.total_pages {
                    break;
                }
                page += 1;
            }
            if terminal::wants_view(output) {
                let items: Vec<SnapshotDto> = items.into_iter().map(|item| item.typed).collect();
                views::resources::snapshots(&items);
                return Ok(());
            }
            if let Some(output) = output {
                let rows = items.iter().map(|snapshot| {
                    let image = snapshot.image_name.clone().unwrap_or_default();
                    [snapshot.id.to_string(), state_name(snapshot.state), snapshot.name.clone(), image]
                });
                return show(output, &items, || Table::new(["ID", "STATE", "NAME", "IMAGE"], rows));
            }
            for snapshot in items {
                let image = snapshot.image_name.as_deref().unwrap_or_default();
                let (id, state, name) = (snapshot.id, state_name(snapshot.state), &snapshot.name);
                print_line(format_args!("{id}  {state:<10} {name:<32} {image}"));
            }
        }
        SnapshotCommand::Info { name, locate, show: ShowArgs { output, api } } => {
            let query = if locate { "?locate=true" } else { "" };
            let path = format!("/snapshots/{}{query}", percent::encode(&name));
            let response = Client::new(&api)?.send(Method::GET, &path, None).await?;
            if terminal::wants_view(output) {
                views::resources::snapshot(&parse(response)?);
                return Ok(());
            }
            show(output.unwrap_or(Output::Json), &response, || Table::from_fields(&response))?;
        }
        SnapshotCommand::Logs { name, follow, api } => {
            let client = Client::new(&api)?;
            let path = format!("/snapshots/{}/build-logs?follow={follow}", percent::encode(&name));
            client.follow(&client.url(&path), print_output).await?;
        }
        SnapshotCommand::Warm { names, region, api } => {
            let client = Client::new(&api)?;
            let query =
                region.map(|region| format!("?target={}", percent::encode(&region))).unwrap_or_default();
            batch::for_each(&names, "Warmed snapshot", async |name| {
                warm(&client, &format!("/snapshots/{}/warm{query}", percent::encode(name))).await
            })
            .await?;
        }
        SnapshotCommand::Delete { names, api } => {
            let client = Client::new(&api)?;
            batch::for_each(&names, "Deleted snapshot", async |name| {
                let path = format!("/snapshots/{}", percent::encode(name));
                client.send(Method::DELETE, &path, None).await.map(drop)
            })
            .await?;
        }
    }
    Ok(())
}

async fn warm(client: &Client, path: &str) -> Result<()> {
    loop {
        let SnapshotWarming { ready, pending, failures } =
            parse(client.send(Method::POST, path, None).await?)?;
        match (pending, failures.first()) {
            (_, Some(first)) => bail!(
                "warming failed on node {}: {} ({ready} ready, {pending} pending, {} failed)",
                first.runner_id,
                first.reason,
                failures.len()
            ),
            (0, None) => return Ok(()),
            (_, None) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

async fn wait_until_active(client: &Client, path: &str) -> Result<()> {
    loop {
        let snapshot: SnapshotDto = parse(client.send(Method::GET, path, None).await?)?;
        match (snapshot.state, snapshot.error_reason) {
            (SnapshotState::Active, _) => return Ok(()),
            (state, Some(reason)) => bail!("the snapshot is in state {}: {reason}", state_name(state)),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
