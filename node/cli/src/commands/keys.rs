//! `atoll key`: manages the API keys of the caller's organization.

use std::time::{Duration, SystemTime};

use anyhow::Result;
use atoll_api::percent;
use atoll_api::permissions::Permission;
use atoll_api_rest::{ApiKeyList, Timestamp};
use reqwest::Method;
use serde_json::json;

use super::batch;
use super::organizations::find;
use crate::args::{KeyCommand, ShowArgs};
use crate::client::responses::NewKey;
use crate::client::{Client, Received};
use crate::output::{Table, print_line, show};
use crate::{terminal, views};

pub async fn run(command: KeyCommand) -> Result<()> {
    match command {
        KeyCommand::Create { name, permissions, days, administrator, organization, api } => {
            let client = Client::new(&api)?;
            let mut body = json!({ "name": name, "administrator": administrator });
            if let Some(organization) = organization {
                body["organizationId"] = json!(find(&client, &organization).await?.id);
            }
            if !permissions.is_empty() {
                body["permissions"] = json!(permissions);
            }
            if let Some(days) = days {
                let expires_at = SystemTime::now() + Duration::from_secs(u64::from(days) * 86_400);
                let expires_at_ms = expires_at.duration_since(SystemTime::UNIX_EPOCH)?.as_millis() as u64;
                body["expiresAt"] = json!(Timestamp(expires_at_ms));
            }
            let key: NewKey = client.post("/api-keys", body).await?;
            print_line(key.value);
            terminal::success("Created the key. Copy it now; it is shown only once.");
            super::cluster::login_command::suggest(&client).await;
        }
        KeyCommand::List(ShowArgs { output, api }) => {
            let keys: Received<Vec<ApiKeyList>> = Client::new(&api)?.get("/api-keys").await?;
            if terminal::wants_view(output) {
                views::access::keys(&keys);
                return Ok(());
            }
            let expiry = |key: &ApiKeyList| key.expires_at.map_or("never".to_owned(), |at| at.to_string());
            if let Some(output) = output {
                let rows =
                    keys.iter().map(|key| [key.name.clone(), key.value.clone(), expiry(key), summary(key)]);
                return show(output, &keys, || Table::new(["NAME", "KEY", "ENDS", "MAY DO"], rows));
            }
            for key in keys.typed {
                let (expiry, permissions) = (expiry(&key), summary(&key));
                print_line(format_args!("{:<24} {:<8} ends {expiry:<24} {permissions}", key.name, key.value));
            }
        }
        KeyCommand::Delete { names, api } => {
            let client = Client::new(&api)?;
            batch::for_each(&names, "Deleted key", async |name| {
                let path = format!("/api-keys/{}", percent::encode(name));
                client.send(Method::DELETE, &path, None).await.map(drop)
            })
            .await?;
        }
    }
    Ok(())
}

/// Abbreviates the full sets of permissions, which are too long for one line.
fn summary(ApiKeyList { permissions, administrator, .. }: &ApiKeyList) -> String {
    let has = |permission: &Permission| permissions.iter().any(|name| name == permission.name());
    let mut others = Permission::ALL.iter().filter(|permission| !Permission::ADMIN_ONLY.contains(permission));
    match (others.all(has), *administrator) {
        (true, true) => "everything, also the cluster".to_owned(),
        (true, false) => "everything".to_owned(),
        _ => permissions.join(" "),
    }
}
