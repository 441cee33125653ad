//! `atoll user`: creates users in a cluster without an identity provider.

use anyhow::Result;
use serde_json::json;

use crate::args::UserCommand;
use crate::client::Client;
use crate::client::responses::NewUser;
use crate::output::print_line;
use crate::terminal;

pub async fn run(UserCommand::Create { email, name, api }: UserCommand) -> Result<()> {
    let body = json!({ "name": name.as_ref().unwrap_or(&email), "email": email });
    let client = Client::new(&api)?;
    let user: NewUser = client.post("/users", body).await?;
    print_line(user.api_key);
    terminal::success("Created the user. Copy their API key now; it is shown only once.");
    super::cluster::login_command::suggest(&client).await;
    Ok(())
}
