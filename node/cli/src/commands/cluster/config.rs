//! Shows and changes the cluster-wide settings.

use anyhow::{Result, ensure};
use atoll_api_rest::{ClusterSetting, UpdateClusterConfig};
use atoll_cluster::settings::needs_restart;
use atoll_common::config::stored::{SECRET_KEYS, section};
use reqwest::Method;

use crate::args::{ApiArgs, ClusterConfigCommand, Output, ShowArgs};
use crate::client::{Client, parse};
use crate::input::read_secret;
use crate::output::{Table, print_line, show};
use crate::terminal;

const PATH: &str = "/cluster/config";

pub async fn run(command: ClusterConfigCommand) -> Result<()> {
    match command {
        ClusterConfigCommand::Get { setting, show: args } => get(setting.as_deref(), &args).await,
        ClusterConfigCommand::Set { settings, api } => {
            let set = settings.iter().map(String::as_str).map(key_and_value).collect::<Result<_>>()?;
            update(UpdateClusterConfig { set, ..Default::default() }, &api).await
        }
        ClusterConfigCommand::Unset { settings, api } => {
            update(UpdateClusterConfig { unset: settings, ..Default::default() }, &api).await
        }
    }
}

fn key_and_value(argument: &str) -> Result<(String, String)> {
    if let Some((key, value)) = argument.split_once('=') {
        return Ok((key.to_owned(), value.to_owned()));
    }
    ensure!(SECRET_KEYS.contains(&argument), "{argument} has no value; write {argument}=VALUE");
    Ok((argument.to_owned(), read_secret(&format!("value of {argument}"))?))
}

async fn get(name: Option<&str>, args: &ShowArgs) -> Result<()> {
    let mut settings: Vec<ClusterSetting> =
        parse(Client::new(&args.api)?.send(Method::GET, PATH, None).await?)?;
    if let Some(name) = name {
        settings.retain(|setting| setting.key == name || section(&setting.key) == name);
        ensure!(!settings.is_empty(), "{name} is not a cluster-wide setting; see `atoll cluster config get`");
        if args.output.is_none() && settings[0].key == name {
            print_line(settings[0].value.as_deref().unwrap_or_default());
            return Ok(());
        }
    }
    let rows = settings.iter().map(|setting| {
        let source = if setting.stored { "cluster" } else { "node" };
        [setting.key.clone(), source.to_owned(), setting.value.clone().unwrap_or_else(|| "-".into())]
    });
    show(args.output.unwrap_or(Output::Table), &settings, || Table::new(["KEY", "SOURCE", "VALUE"], rows))
}

async fn update(change: UpdateClusterConfig, api: &ApiArgs) -> Result<()> {
    Client::new(api)?.send(Method::PATCH, PATH, Some(serde_json::to_value(&change)?)).await?;
    terminal::success("Updated the cluster-wide settings");
    for key in change.set.keys().chain(&change.unset).filter(|key| needs_restart(key)) {
        terminal::warn(format_args!("{key} takes effect when a node restarts; restart one node at a time"));
    }
    Ok(())
}
