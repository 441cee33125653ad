//! `atoll sandbox create`, and the steps that `atoll run` shares with it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_api_rest::{CreateBuildInfo, CreateSandbox, SandboxState, SandboxVolume};

use super::sandboxes::path;
use crate::args::{CreateArgs, EnvArgs, SandboxOptions};
use crate::client::Client;
use crate::client::responses::{Sandbox, State};
use crate::input::env_file;
use crate::output::print_line;
use crate::progress::with_spinner;
use crate::terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Long enough to pull a large image.
const START_TIMEOUT: Duration = Duration::from_secs(60 * 60);

pub async fn run(CreateArgs { name, name_flag, options, auto_stop, api }: CreateArgs) -> Result<()> {
    let request = CreateSandbox {
        name: name.or(name_flag),
        auto_stop_interval: auto_stop.map(i64::from),
        ..request(&options)?
    };
    let client = Client::new(&api)?;
    let sandbox = create(&client, request).await?;
    print_line(&sandbox.id);
    check_error(&client, &sandbox)?;
    if options.image.is_some() {
        wait_until_started(&client, sandbox.clone()).await?;
    }
    let name = terminal::quote(&sandbox.name);
    terminal::success(format_args!("Created the sandbox. Open a shell with `atoll sandbox ssh {name}`."));
    Ok(())
}

pub async fn create(client: &Client, request: CreateSandbox) -> Result<Sandbox> {
    let body = serde_json::to_value(request)?;
    with_spinner("creating the sandbox", client.post("/sandbox", body)).await
}

pub async fn wait_until_started(client: &Client, mut sandbox: Sandbox) -> Result<()> {
    let path = path(&sandbox.id, "");
    let poll = async {
        loop {
            check_error(client, &sandbox)?;
            match &sandbox.state {
                State::Known(SandboxState::Started) => return Ok(()),
                state @ State::Known(SandboxState::Stopped | SandboxState::Destroyed) => {
                    return Err(client.error(format!("the sandbox was {state} while starting")));
                }
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
            sandbox = client.get(&path).await?;
        }
    };
    let started = with_spinner("starting the sandbox", tokio::time::timeout(START_TIMEOUT, poll)).await;
    started.context("wait for the sandbox to start")?
}

pub fn check_error(client: &Client, sandbox: &Sandbox) -> Result<()> {
    let Some(reason) = &sandbox.error_reason else { return Ok(()) };
    Err(client.error(format!("the sandbox is in state {}: {reason}", sandbox.state)))
}

pub fn request(options: &SandboxOptions) -> Result<CreateSandbox> {
    let env = read_env(&options.environment)?;
    let secrets = parse_pairs(&options.secrets)?;
    Ok(CreateSandbox {
        snapshot: options.snapshot.clone(),
        build_info: options.image.as_deref().map(build_from_image).transpose()?,
        target: options.region.clone(),
        env: Some(env),
        labels: Some(parse_pairs(&options.labels)?),
        volumes: Some(options.volumes.iter().map(|volume| parse_mount(volume)).collect::<Result<_>>()?),
        secrets: (!secrets.is_empty()).then(|| vec![secrets]),
        egress_policy: options.egress.policy()?,
        cpu: options.cpu.map(i64::from),
        memory: options.memory.map(|size| size.round_up("--memory").into()),
        disk: options.disk.map(|size| size.round_up("--disk").into()),
        public: options.public.then_some(true),
        ..CreateSandbox::default()
    })
}

pub(super) fn read_env(args: &EnvArgs) -> Result<BTreeMap<String, String>> {
    let mut env = BTreeMap::new();
    for path in &args.env_files {
        env.extend(env_file::read(path)?);
    }
    env.extend(parse_pairs(&args.env)?);
    Ok(env)
}

/// The API accepts an image as a one-line Dockerfile.
fn build_from_image(image: &str) -> Result<CreateBuildInfo> {
    ensure!(
        image.split_whitespace().count() == 1,
        "invalid image {image:?}; expected a name such as python:3.12"
    );
    Ok(CreateBuildInfo { dockerfile_content: format!("FROM {}\n", image.trim()), context_hashes: None })
}

fn parse_mount(volume: &str) -> Result<SandboxVolume> {
    let (spec, read_only) = match volume.strip_suffix(":ro") {
        Some(spec) => (spec, Some(true)),
        None => (volume, None),
    };
    let (name, path) = spec.split_once(':').with_context(|| format!("{volume}: expected VOLUME:/PATH"))?;
    Ok(SandboxVolume { volume_id: name.to_owned(), mount_path: path.to_owned(), subpath: None, read_only })
}

pub(super) fn parse_pairs(arguments: &[String]) -> Result<BTreeMap<String, String>> {
    let split = |argument: &String| {
        let (key, value) =
            argument.split_once('=').with_context(|| format!("{argument}: expected KEY=VALUE"))?;
        Ok((key.to_owned(), value.to_owned()))
    };
    arguments.iter().map(split).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_argument_parses_name_path_and_read_only_flag() {
        let parse = |text: &str| {
            parse_mount(text).map(|volume| (volume.volume_id, volume.mount_path, volume.read_only))
        };
        assert_eq!(parse("data:/mnt/data").unwrap(), ("data".into(), "/mnt/data".into(), None));
        assert_eq!(parse("data:/mnt:ro").unwrap(), ("data".into(), "/mnt".into(), Some(true)));
        assert!(parse("data").is_err());
    }
}
