//! `atoll secret`.

use anyhow::{Result, bail};
use atoll_api::secrets::ANY_HOST;
use atoll_api_rest::Secret;
use reqwest::Method;
use serde_json::json;

use super::batch;
use crate::args::{SecretCommand, ShowArgs};
use crate::client::{Client, Received};
use crate::output::{Table, print_line, show};
use crate::{input, terminal, views};

pub async fn run(command: SecretCommand) -> Result<()> {
    match command {
        SecretCommand::Set { name, hosts, api } => {
            let client = Client::new(&api)?;
            let existing = find_secret(&client, &name).await?;
            if existing.is_none() && hosts.is_empty() {
                bail!(
                    "a new secret needs the hosts that may receive it: add --host HOST, or --host '*' for any host"
                );
            }
            let mut body = json!({ "value": input::read_secret("value")? });
            if hosts == [ANY_HOST] {
                body["hosts"] = json!([]);
            } else if !hosts.is_empty() {
                body["hosts"] = json!(hosts);
            }
            match existing {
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
            let hosts = |secret: &Secret| views::resources::secret_hosts(secret, " ");
            if let Some(output) = output {
                let rows = items.iter().map(|secret| [secret.name.clone(), hosts(secret)]);
                return show(output, &items, || Table::new(["NAME", "HOSTS"], rows));
            }
            for secret in items.typed {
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
    Ok(list_secrets(client).await?.typed.into_iter().find(|secret| secret.name == name))
}

async fn list_secrets(client: &Client) -> Result<Received<Vec<Secret>>> {
    client.get("/secret").await
}
