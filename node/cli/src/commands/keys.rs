//! `atoll key`: manages the API keys of the caller's organization.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use atoll_api::permissions::Permission;
use atoll_api_rest::{ApiKeyList, Timestamp};
use atoll_common::percent::escaped;
use reqwest::Method;
use serde_json::json;

use super::organizations::found;
use crate::args::{KeyCommand, ShowArgs};
use crate::client::{Client, text};
use crate::output::{Table, say, show};

pub async fn run(command: KeyCommand) -> Result<()> {
    match command {
        KeyCommand::Create { name, permissions, days, administrator, organization, api } => {
            let client = Client::new(&api)?;
            let mut body = json!({ "name": name, "administrator": administrator });
            if let Some(organization) = organization {
                body["organizationId"] = json!(found(&client, &organization).await?.id);
            }
            if !permissions.is_empty() {
                body["permissions"] = json!(permissions);
            }
            if let Some(days) = days {
                let end = SystemTime::now() + Duration::from_secs(u64::from(days) * 86_400);
                let end_ms = end.duration_since(SystemTime::UNIX_EPOCH)?.as_millis() as u64;
                body["expiresAt"] = json!(Timestamp(end_ms));
            }
            let key = client.send(Method::POST, "/api-keys", Some(body)).await?;
            say(text(&key, "value")?);
        }
        KeyCommand::List(ShowArgs { output, api }) => {
            let keys = Client::new(&api)?.send(Method::GET, "/api-keys", None).await?;
            let keys: Vec<ApiKeyList> =
                serde_json::from_value(keys).context("the response is not a list of keys")?;
            let ends = |key: &ApiKeyList| key.expires_at.map_or("never".to_owned(), |at| at.to_string());
            if let Some(output) = output {
                let rows = keys
                    .iter()
                    .map(|key| [key.name.clone(), key.value.clone(), ends(key), summary(&key.permissions)]);
                return show(output, &keys, || Table::new(["NAME", "KEY", "ENDS", "MAY DO"], rows));
            }
            for key in keys {
                let (ends, may) = (ends(&key), summary(&key.permissions));
                say(format_args!("{:<24} {:<8} ends {ends:<24} {may}", key.name, key.value));
            }
        }
        KeyCommand::Delete { name, api } => {
            let path = format!("/api-keys/{}", escaped(name.as_bytes()));
            Client::new(&api)?.send(Method::DELETE, &path, None).await?;
        }
    }
    Ok(())
}

/// Abbreviates the full sets of permissions, which are too long for one line.
fn summary(permissions: &[String]) -> String {
    let has = |permission: &Permission| permissions.iter().any(|name| name == permission.name());
    let (administrators, others): (Vec<&Permission>, Vec<&Permission>) =
        Permission::ALL.iter().partition(|permission| Permission::ADMINISTRATORS.contains(permission));
    match (others.into_iter().all(has), administrators.into_iter().all(has)) {
        (true, true) => "everything, also the cluster".to_owned(),
        (true, false) => "everything".to_owned(),
        _ => permissions.join(" "),
    }
}
