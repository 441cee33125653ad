//! `atoll domain`: manages custom domains for sandbox ports.

use std::collections::HashMap;

use anyhow::Result;
use atoll_api::percent;
use atoll_api_rest::Domain;
use futures_util::{StreamExt, stream};
use reqwest::Method;
use serde_json::json;

use super::{batch, sandboxes};
use crate::args::{DomainCommand, Output, ShowArgs};
use crate::client::responses::Named;
use crate::client::{Client, Received};
use crate::output::{Table, show};
use crate::{terminal, views};

const MAX_CONCURRENT_REQUESTS: usize = 16;

pub async fn run(command: DomainCommand) -> Result<()> {
    let path = |name: &str| format!("/domains/{}", percent::encode(name));
    match command {
        DomainCommand::Set { name, sandbox, port, api } => {
            let client = Client::new(&api)?;
            let body = json!({ "sandbox": client.resolve_sandbox(&sandbox).await?, "port": port });
            client.send(Method::PUT, &path(&name), Some(body)).await?;
            terminal::success(format_args!("Routed {name} to {sandbox}:{port}"));
            Ok(())
        }
        DomainCommand::List(ShowArgs { output, api }) => {
            let client = Client::new(&api)?;
            let domains: Received<Vec<Domain>> = client.get("/domains").await?;
            if terminal::wants_view(output) {
                views::resources::domains(&domains, &sandbox_names(&client, &domains).await);
                return Ok(());
            }
            let rows = domains.iter().cloned().map(|domain| {
                let state = if domain.certified { "issued" } else { "none" };
                [
                    domain.name,
                    domain.sandbox_id,
                    domain.port.to_string(),
                    domain.error_reason.unwrap_or(state.into()),
                ]
            });
            show(output.unwrap_or(Output::Table), &domains, || {
                Table::new(["NAME", "SANDBOX", "PORT", "CERTIFICATE"], rows)
            })
        }
        DomainCommand::Delete { names, api } => {
            let client = Client::new(&api)?;
            batch::for_each(&names, "Removed domain", async |name| {
                client.send(Method::DELETE, &path(name), None).await.map(drop)
            })
            .await
        }
    }
}

/// Maps sandbox IDs to names, skipping sandboxes that cannot be fetched.
async fn sandbox_names<'a>(client: &Client, domains: &'a [Domain]) -> HashMap<&'a str, String> {
    let lookups = stream::iter(domains).map(async |domain| {
        let sandbox: Named = client.get(&sandboxes::path(&domain.sandbox_id, "")).await.ok()?;
        Some((domain.sandbox_id.as_str(), sandbox.name))
    });
    lookups.buffer_unordered(MAX_CONCURRENT_REQUESTS).filter_map(std::future::ready).collect().await
}
