//! `atoll sandbox egress`, and the `egress-policy` commands of sandboxes and organizations.

use std::io::{self, ErrorKind, Write};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_api::egress::{Action, EgressEvent};
use atoll_api_rest::{EgressPolicyDto, Organization, Timestamp, UpdateEgressPolicy};
use reqwest::Method;
use serde::Deserialize;
use serde_json::json;

use super::rule_sets;
use super::sandboxes::path;
use crate::args::{EgressLogArgs, EgressPolicyArgs};
use crate::client::{Client, Received, error_status, parse};
use crate::output::{print_line, sanitize};
use crate::terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Consecutive server errors that `--follow` tolerates, so that it outlasts a failover.
const RETRIES_MAX: usize = 120;

#[derive(Deserialize)]
struct EgressLog {
    enabled: bool,
    events: Vec<Received<EgressEvent>>,
    truncated: bool,
}

pub async fn log(args: EgressLogArgs) -> Result<()> {
    let (client, mut after_us) = (Client::new(&args.api)?, 0);
    loop {
        let log = read_log(&client, &args, after_us).await?;
        ensure!(
            log.enabled || !log.events.is_empty(),
            "the egress log is off; run `atoll sandbox egress-policy {} --log on`",
            terminal::quote(&args.sandbox)
        );
        if log.truncated {
            terminal::warn("some earlier events have been overwritten");
        }
        for event in log.events.iter().filter(|event| !args.denied || event.action == Action::Deny) {
            let line = if args.json { json!(event).to_string() } else { sanitize(&format_event(event)) };
            // `print_line` ignores a closed pipe, which must end `--follow`.
            match writeln!(io::stdout(), "{line}") {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
                written => written.context("cannot write the egress log")?,
            }
        }
        if !args.follow {
            return Ok(());
        }
        after_us = log.events.last().map_or(after_us, |event| event.time_us);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn read_log(client: &Client, args: &EgressLogArgs, after_us: u64) -> Result<EgressLog> {
    let path = path(&args.sandbox, &format!("/egress-log?after={after_us}"));
    let mut retries = if args.follow { RETRIES_MAX } else { 0 };
    loop {
        match client.send(Method::GET, &path, None).await {
            Err(error) if retries > 0 && error_status(&error).is_some_and(|it| it.is_server_error()) => {
                retries -= 1;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            response => return serde_json::from_value(response?).context("cannot parse the egress log"),
        }
    }
}

fn format_event(event: &EgressEvent) -> String {
    let EgressEvent { action, protocol, source, rule, .. } = event;
    let destination = [
        event.method.as_ref().map(|method| format!("{method} ")),
        event.host.clone().or(event.address.map(|address| address.to_string())),
        event.port.map(|port| format!(":{port}")),
        event.path.clone(),
    ];
    let destination: String = destination.into_iter().flatten().collect();
    format!(
        "{}  {action:<5}  {protocol:<4}  {destination:<40}  {source}: {rule}",
        Timestamp(event.time_us / 1000)
    )
}

pub async fn sandbox_policy(sandbox: &str, args: &EgressPolicyArgs) -> Result<()> {
    let (client, path) = (Client::new(&args.api)?, path(sandbox, "/egress-policy"));
    let current = parse(client.send(Method::GET, &path, None).await?)?;
    let policy = update(&client, &path, current, args).await?;
    print_policy(&policy);
    rule_sets::warn_about_missing(&client, &policy).await;
    Ok(())
}

pub async fn organization_policy(
    client: &Client,
    organization: Organization,
    args: &EgressPolicyArgs,
) -> Result<()> {
    let path = format!("/organizations/{}/egress-policy", organization.id);
    print_policy(&update(client, &path, organization.egress_policy.unwrap_or_default(), args).await?);
    Ok(())
}

/// Applies the options, if there are any, and returns the resulting policy.
async fn update(
    client: &Client,
    path: &str,
    current: EgressPolicyDto,
    args: &EgressPolicyArgs,
) -> Result<EgressPolicyDto> {
    let Some(update) = args.update()? else { return Ok(current) };
    let body = json!(UpdateEgressPolicy::from(&update));
    parse(client.send(Method::PATCH, path, Some(body)).await?)
}

fn print_policy(policy: &EgressPolicyDto) {
    policy.rules.iter().for_each(print_line);
    print_line(format_args!("default {}", policy.default));
    print_line(if policy.log { "log on" } else { "log off" });
}
