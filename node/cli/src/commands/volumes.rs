//! `atoll volume`.

use anyhow::Result;
use atoll_api::percent;
use atoll_api_rest::{VolumeBucket, VolumeDto};
use reqwest::Method;
use serde_json::json;

use super::batch;
use crate::args::{BucketArgs, Output, ShowArgs, VolumeCommand};
use crate::client::responses::Identified;
use crate::client::{Client, Received, parse, partial};
use crate::output::{Table, print_line, show, state_name};
use crate::{input, terminal, views};

pub async fn run(command: VolumeCommand) -> Result<()> {
    match command {
        VolumeCommand::Create { name, size, bucket, api } => {
            let mut body = json!({ "name": name });
            if let Some(size) = size {
                body["size"] = json!(size.round_up("--size"));
            }
            if let Some(bucket) = bucket_from_args(bucket)? {
                body["bucket"] = serde_json::to_value(bucket)?;
            }
            let created: Identified = Client::new(&api)?.post("/volumes", body).await?;
            print_line(created.id);
            terminal::success(format_args!("Created volume {name}"));
        }
        VolumeCommand::List(ShowArgs { output, api }) => {
            let (response, unreachable_regions) = Client::new(&api)?.get_list("/volumes").await?;
            partial::warnings(&unreachable_regions, "volumes").for_each(terminal::warn);
            let volumes: Received<Vec<VolumeDto>> = parse(response)?;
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
            for volume in volumes.typed {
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
            let path = format!("/volumes/by-name/{}", percent::encode(&name));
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
                let path = format!("/volumes/by-name/{}", percent::encode(name));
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
