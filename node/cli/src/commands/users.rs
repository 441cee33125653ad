//! `atoll user`: invites, creates, lists and removes users.

mod invite;
mod members;

use anyhow::Result;
use serde_json::json;

use crate::args::{ApiArgs, UserCommand};
use crate::client::Client;
use crate::client::responses::NewUser;
use crate::output::print_line;
use crate::terminal;

pub async fn run(command: UserCommand) -> Result<()> {
    match command {
        UserCommand::Invite { email, roles, owner, organization, api } => {
            let access = if owner { invite::Access::Owner } else { invite::Access::Roles(roles) };
            invite::run(&Client::new(&api)?, organization, email, access).await
        }
        UserCommand::List { all: true, show, .. } => members::list_all(show).await,
        UserCommand::List { organization, show, .. } => members::list(organization, show).await,
        UserCommand::Remove { names, organization, api } => {
            members::remove(&Client::new(&api)?, organization, &names).await
        }
        UserCommand::Create { email, name, api } => create(email, name, api).await,
    }
}

async fn create(email: String, name: Option<String>, api: ApiArgs) -> Result<()> {
    let body = json!({ "name": name.as_ref().unwrap_or(&email), "email": email });
    let client = Client::new(&api)?;
    let user: NewUser = client.post("/users", body).await?;
    print_line(user.api_key);
    terminal::success("Created the user. Copy their API key now; it is shown only once.");
    super::cluster::login_command::suggest(&client).await;
    Ok(())
}
