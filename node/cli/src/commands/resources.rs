//! `atoll snapshot`, `atoll volume` and `atoll secret`.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use atoll_api_rest::{
    PaginatedSnapshots, Secret, SnapshotDto, SnapshotState, SnapshotWarming, VolumeBucket, VolumeDto,
};
use atoll_common::percent::escaped;
use reqwest::Method;
use serde_json::{Value, json};

use super::batch;
use super::build_context::build_info;
use crate::args::{BucketArgs, Output, SecretCommand, ShowArgs, SnapshotCommand, VolumeCommand};
use crate::client::{Client, partial, str_field};
use crate::output::{Table, print_line, print_output, show, state_name};
use crate::{input, progress, terminal, views};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn snapshots(command: SnapshotCommand) -> Result<()> {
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
            let created = client.send(Method::POST, "/snapshots", Some(body)).await?;
            let path = format!("/snapshots/{}", str_field(&created, "id")?);
            if is_build && progress::is_visible() {
                // Ignore a broken log stream. The snapshot's state still reports the result.
                let url = client.url(&format!("{path}/build-logs?follow=true"));
                let _ = client.follow(&url, progress::print_build_output).await;
            }
            progress::with_spinner("creating the snapshot", wait_until_active(&client, &path)).await?;
            print_line(str_field(&created, "id")?);
            terminal::success(format_args!("Created snapshot {name}"));
        }
        SnapshotCommand::List(ShowArgs { output, api }) => {
            let (client, mut page, mut items) = (Client::new(&api)?, 1_u64, Vec::new());
            loop {
                let path = format!("/snapshots?page={page}&limit=100");
                let response: PaginatedSnapshots = parse(client.send(Method::GET, &path, None).await?)?;
                items.extend(response.items);
                if page >= response.total_pages {
                    break;
                }
                page += 1;
            }
            if terminal::wants_view(output) {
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
        SnapshotCommand::Info { name, show: ShowArgs { output, api } } => {
            let path = format!("/snapshots/{}", escaped(name.as_bytes()));
            let response = Client::new(&api)?.send(Method::GET, &path, None).await?;
            if terminal::wants_view(output) {
                views::resources::snapshot(&parse(response)?);
                return Ok(());
            }
            show(output.unwrap_or(Output::Json), &response, || Table::from_fields(&response))?;
        }
        SnapshotCommand::Logs { name, follow, api } => {
            let client = Client::new(&api)?;
            let path = format!("/snapshots/{}/build-logs?follow={follow}", escaped(name.as_bytes()));
            client.follow(&client.url(&path), print_output).await?;
        }
        SnapshotCommand::Warm { names, region, api } => {
            let client = Client::new(&api)?;
            let query =
                region.map(|region| format!("?target={}", escaped(region.as_bytes()))).unwrap_or_default();
            batch::for_each(&names, "Warmed snapshot", async |name| {
                warm(&client, &format!("/snapshots/{}/warm{query}", escaped(name.as_bytes()))).await
            })
            .await?;
        }
        SnapshotCommand::Delete { names, api } => {
            let client = Client::new(&api)?;
            batch::for_each(&names, "Deleted snapshot", async |name| {
                let path = format!("/snapshots/{}", escaped(name.as_bytes()));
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

pub async fn volumes(command: VolumeCommand) -> Result<()> {
    match command {
        VolumeCommand::Create { name, size, bucket, api } => {
            let mut body = json!({ "name": name });
            if let Some(size) = size {
                body["size"] = json!(size.round_up("--size"));
            }
            if let Some(bucket) = bucket_from_args(bucket)? {
                body["bucket"] = serde_json::to_value(bucket)?;
            }
            let created = Client::new(&api)?.send(Method::POST, "/volumes", Some(body)).await?;
            print_line(str_field(&created, "id")?);
            terminal::success(format_args!("Created volume {name}"));
        }
        VolumeCommand::List(ShowArgs { output, api }) => {
            let (response, unreachable_regions) = Client::new(&api)?.get_list("/volumes").await?;
            partial::warnings(&unreachable_regions, "volumes").for_each(terminal::warn);
            let volumes: Vec<VolumeDto> = parse(response)?;
            if terminal::wants_view(output) {
                views::resources::volumes(&volumes);
                return Ok(());
            }
            let bucket = |volume: &VolumeDto| {
                let bucket = volume.bucket.as_ref()?;
                Some(format!("{}/{}/{}", bucket.endpoint, bucket.bucket, bucket.prefix))
            };
            if let Some(output) = output {
                let rows = volumes.iter().map(|volume| {
                    let (location, size) = match bucket(volume) {
                        None => (volume.target.clone(), format!("{} GiB", volume.size)),
                        Some(bucket) => (bucket, String::new()),
                    };
                    [volume.id.to_string(), state_name(volume.state), size, location, volume.name.clone()]
                });
                return show(output, &volumes, || Table::new(["ID", "STATE", "SIZE", "PLACE", "NAME"], rows));
            }
            for volume in volumes {
                let location = bucket(&volume);
                let location =
                    location.unwrap_or_else(|| format!("{:<8} {:>5} GiB", volume.target, volume.size));
                print_line(format_args!(
                    "{}  {:<10} {location}  {}",
                    volume.id,
                    state_name(volume.state),
                    volume.name
                ));
            }
        }
        VolumeCommand::Info { name, show: ShowArgs { output, api } } => {
            let path = format!("/volumes/by-name/{}", escaped(name.as_bytes()));
            let response = Client::new(&api)?.send(Method::GET, &path, None).await?;
            if terminal::wants_view(output) {
                views::resources::volume(&parse(response)?);
                return Ok(());
            }
            show(output.unwrap_or(Output::Json), &response, || Table::from_fields(&response))?;
        }
        VolumeCommand::Delete { names, api } => {
            let client = Client::new(&api)?;
            batch::for_each(&names, "Deleted volume", async |name| {
                let path = format!("/volumes/by-name/{}", escaped(name.as_bytes()));
                let volume: VolumeDto = parse(client.send(Method::GET, &path, None).await?)?;
                client.send(Method::DELETE, &format!("/volumes/{}", volume.id), None).await.map(drop)
            })
            .await?;
        }
    }
    Ok(())
}

fn bucket_from_args(args: BucketArgs) -> Result<Option<VolumeBucket>> {
    let BucketArgs { bucket, access_key_id, endpoint, region, prefix, read_only } = args;
    let Some(bucket) = bucket else { return Ok(None) };
    Ok(Some(VolumeBucket {
        endpoint,
        region,
        bucket,
        prefix,
        read_only: read_only.then_some(true),
        access_key_id: access_key_id.unwrap_or_default(),
        secret_access_key: input::read_secret("secret access key")?,
    }))
}

pub async fn secrets(command: SecretCommand) -> Result<()> {
    match command {
        SecretCommand::Set { name, hosts, api } => {
            let client = Client::new(&api)?;
            let value = input::read_secret("value")?;
            let mut body = json!({ "value": value });
            if !hosts.is_empty() {
                body["hosts"] = json!(hosts);
            }
            match find_secret(&client, &name).await? {
                Some(existing) => {
                    client.send(Method::PATCH, &format!("/secret/{}", existing.id), Some(body)).await?;
                }
                None => {
                    body["name"] = json!(name);
                    client.send(Method::POST, "/secret", Some(body)).await?;
                }
            }
            terminal::success(format_args!("Saved secret {name}"));
        }
        SecretCommand::List(ShowArgs { output, api }) => {
            let items = list_secrets(&Client::new(&api)?).await?;
            if terminal::wants_view(output) {
                views::resources::secrets(&items);
                return Ok(());
            }
            let hosts = |secret: &Secret| match secret.hosts.is_empty() {
                true => "any host".to_owned(),
                false => secret.hosts.join(" "),
            };
            if let Some(output) = output {
                let rows = items.iter().map(|secret| [secret.name.clone(), hosts(secret)]);
                return show(output, &items, || Table::new(["NAME", "HOSTS"], rows));
            }
            for secret in items {
                print_line(format_args!("{:<32} {}", secret.name, hosts(&secret)));
            }
        }
        SecretCommand::Delete { names, api } => {
            let client = Client::new(&api)?;
            batch::for_each(&names, "Deleted secret", async |name| {
                let missing = || client.error(format!("there is no secret {name}: see `atoll secret list`"));
                let secret = find_secret(&client, name).await?.ok_or_else(missing)?;
                client.send(Method::DELETE, &format!("/secret/{}", secret.id), None).await.map(drop)
            })
            .await?;
        }
    }
    Ok(())
}

async fn find_secret(client: &Client, name: &str) -> Result<Option<Secret>> {
    Ok(list_secrets(client).await?.into_iter().find(|secret| secret.name == name))
}

async fn list_secrets(client: &Client) -> Result<Vec<Secret>> {
    parse(client.send(Method::GET, "/secret", None).await?)
}

fn parse<T: serde::de::DeserializeOwned>(response: Value) -> Result<T> {
    serde_json::from_value(response).context("this version cannot parse the response")
}
