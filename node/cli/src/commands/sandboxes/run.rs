//! `atoll run`: runs a command in a sandbox that is deleted afterwards.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Context, Result};
use atoll_api_rest::CreateSandbox;
use reqwest::{Method, StatusCode};
use tokio_util::sync::CancellationToken;

use super::exec::{self, Streams};
use super::remote_command::RemoteCommand;
use super::ssh::{self, HOST, SshConfig};
use super::{path, toolbox_url};
use crate::args::RunArgs;
use crate::client::responses::Sandbox;
use crate::client::{Client, error_status};
use crate::commands::sandbox_create;
use crate::{interrupt, terminal};

/// If this process is killed, the cluster deletes the sandbox after this many idle minutes.
const ABANDONED_AFTER_MINUTES: i64 = 15;

pub async fn run(args: RunArgs) -> Result<ExitCode> {
    let request = CreateSandbox {
        auto_stop_interval: Some(ABANDONED_AFTER_MINUTES),
        auto_delete_interval: Some(0),
        ..sandbox_create::request(&args.options)?
    };
    let client = Client::new(&args.api)?;
    interrupt::with_cleanup(async |cancel| {
        // This request is not cancelled, because the cleanup needs the ID from its response.
        let sandbox = sandbox_create::create(&client, request).await?;
        let result = execute(&client, &sandbox, &args, cancel).await;
        delete(&client, &sandbox.id).await;
        result
    })
    .await
}

async fn execute(
    client: &Client,
    sandbox: &Sandbox,
    args: &RunArgs,
    cancel: &CancellationToken,
) -> Result<ExitCode> {
    let started = sandbox_create::wait_until_started(client, sandbox.clone());
    cancel.run_until_cancelled(started).await.context("interrupted")??;
    // The variables are part of the sandbox.
    let (id, command) =
        (sandbox.id.as_str(), RemoteCommand::new(&args.command, BTreeMap::new(), &args.process)?);
    let Some(options) = ssh::options(args.stdio) else {
        let toolbox = toolbox_url(client, id, "").await?;
        return exec::run(client, &toolbox, &command, Streams::Separate, cancel).await;
    };
    let line = command.for_ssh(client, id).await?;
    let ssh = SshConfig::prepare(client, id).await?.command("ssh", options, &[HOST, &line]);
    // After an interrupt, deleting the sandbox ends ssh, which then restores the terminal.
    let status = cancel.run_until_cancelled(tokio::process::Command::from(ssh).status()).await;
    let status = status.context("interrupted")?.with_context(|| ssh::spawn_error("ssh"))?;
    Ok(exec::exit_code(status.code().map(i64::from)))
}

/// A failure is only a warning, so that it does not replace the command's exit status.
async fn delete(client: &Client, id: &str) {
    if let Err(error) = client.send(Method::DELETE, &path(id, ""), None).await
        && error_status(&error) != Some(StatusCode::NOT_FOUND)
    {
        terminal::warn(error.context(format!("cleanup failed (retry with `atoll sandbox delete {id}`)")));
    }
}
