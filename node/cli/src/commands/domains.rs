//! `atoll domain`: manages custom domains for sandbox ports.

use anyhow::{Context, Result};
use atoll_api_rest::Domain;
use atoll_common::percent::escaped;
use reqwest::Method;
use serde_json::json;

use crate::args::{DomainCommand, Output, ShowArgs};
use crate::client::Client;
use crate::output::{Table, show};

pub async fn run(command: DomainCommand) -> Result<()> {
    let path = |name: &str| format!("/domains/{}", escaped(name.as_bytes()));
    match command {
        DomainCommand::Set { name, sandbox, port, api } => {
            let body = json!({ "sandbox": sandbox, "port": port });
            Client::new(&api)?.send(Method::PUT, &path(&name), Some(body)).await.map(drop)
        }
        DomainCommand::List(ShowArgs { output, api }) => {
            let domains = Client::new(&api)?.send(Method::GET, "/domains", None).await?;
            let domains: Vec<Domain> =
                serde_json::from_value(domains).context("the response is not a list of domains")?;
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
        DomainCommand::Delete { name, api } => {
            Client::new(&api)?.send(Method::DELETE, &path(&name), None).await.map(drop)
        }
    }
}
