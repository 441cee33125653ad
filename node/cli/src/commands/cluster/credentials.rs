//! `atoll cluster credential list | revoke`.

use anyhow::Result;
use atoll_api::percent;
use atoll_api_rest::ClusterCredential;
use reqwest::Method;

use crate::args::{CredentialCommand, Output, ShowArgs};
use crate::client::{Client, Received, parse};
use crate::commands::batch;
use crate::output::{Table, show, state_name};

pub async fn run(command: CredentialCommand) -> Result<()> {
    match command {
        CredentialCommand::List(ShowArgs { output, api }) => {
            let credentials = fetch(&Client::new(&api)?).await?;
            show(output.unwrap_or(Output::Table), &credentials, || {
                Table::new(["KIND", "ID", "NAME", "ORGANIZATION", "EXPIRES"], credentials.iter().map(row))
            })
        }
        CredentialCommand::Revoke { names, api } => {
            let client = Client::new(&api)?;
            batch::for_each(&names, "Revoked", async |id| revoke(&client, id).await).await
        }
    }
}

fn row(credential: &Received<ClusterCredential>) -> [String; 5] {
    let ClusterCredential { kind, id, name, organization, expires_at, .. } = credential.typed.clone();
    [state_name(kind), id, cell(name), cell(organization), cell(expires_at)]
}

pub(super) fn cell(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

pub(super) async fn fetch(client: &Client) -> Result<Vec<Received<ClusterCredential>>> {
    parse(client.send(Method::GET, "/cluster/credentials", None).await?)
}

pub(super) async fn revoke(client: &Client, id: &str) -> Result<()> {
    let path = format!("/cluster/credentials/{}", percent::encode(id));
    client.send(Method::DELETE, &path, None).await.map(drop)
}
