//! `atoll whoami`: shows the cluster and identity that commands use.

use anyhow::Result;
use atoll_api_rest::{ApiKeyList, User};
use serde_json::json;

use crate::args::{Output, ShowArgs};
use crate::client::Client;
use crate::client::responses::Named;
use crate::output::{self, show};
use crate::terminal::{self, Cell, Table};
use crate::views;

pub async fn run(ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let client = Client::new(&api)?;
    let key: ApiKeyList = client.get("/api-keys/current").await?;
    let path = format!("/organizations/{}", key.organization_id);
    let (user, organization) = tokio::try_join!(client.get::<User>("/users/me"), client.get::<Named>(&path))?;
    let (email, organization) = (user.email, organization.name);
    if terminal::wants_view(output) {
        Table::details([
            ("Cluster", Cell::new(client.describe())),
            ("Organization", Cell::new(organization)),
            ("User", Cell::new(email)),
            ("API key", Cell::new(format!("{} ({})", key.name, key.value))),
            ("Permissions", views::access::permissions(&key)),
            ("Expires", Cell::time(key.expires_at)),
        ])
        .print();
        return Ok(());
    }
    let identity = json!({
        "apiUrl": client.url(""),
        "organization": organization,
        "organizationId": key.organization_id,
        "email": email,
        "key": key.name,
        "administrator": key.administrator,
    });
    show(output.unwrap_or(Output::Json), &identity, || output::Table::from_fields(&identity))
}
