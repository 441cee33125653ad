//! `atoll sandbox ssh-token`: creates, lists and revokes a sandbox's SSH tokens.

use anyhow::{Result, ensure};
use atoll_api::percent;
use atoll_api_rest::{SshAccessDto, SshTokenInfo};
use reqwest::Method;

use super::path;
use crate::args::{Output, ShowArgs, SshTokenCommand};
use crate::client::{Client, Received, parse};
use crate::commands::batch;
use crate::output::{Table, print_line, show};
use crate::terminal::{self, Cell};

const HEADINGS: [&str; 5] = ["ID", "CREATED BY", "CREATED", "EXPIRES", "CONCURRENT"];

pub async fn run(command: SshTokenCommand) -> Result<()> {
    match command {
        SshTokenCommand::Create { sandbox, ttl_minutes, api } => {
            let access = create(&Client::new(&api)?, &sandbox, ttl_minutes, Kind::Concurrent).await?;
            print_line(&access.ssh_command);
        }
        SshTokenCommand::List { sandbox, show: ShowArgs { output, api } } => {
            let tokens = Client::new(&api)?.send(Method::GET, &path(&sandbox, "/ssh-access"), None).await?;
            print(&parse(tokens)?, output)?;
        }
        SshTokenCommand::Revoke { sandbox, all: true, api, .. } => {
            Client::new(&api)?.send(Method::DELETE, &path(&sandbox, "/ssh-access"), None).await?;
            terminal::success("Revoked all SSH tokens");
        }
        SshTokenCommand::Revoke { sandbox, ids, api, .. } => {
            let client = Client::new(&api)?;
            batch::for_each(&ids, "Revoked SSH token", async |id| {
                // Without an ID, the path would be that of the route that revokes every token.
                ensure!(id.starts_with(|c: char| c.is_ascii_hexdigit()), "{id:?} is not a token ID");
                let path = path(&sandbox, &format!("/ssh-access/{}", percent::encode(id)));
                client.send(Method::DELETE, &path, None).await.map(drop)
            })
            .await?;
        }
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The sandbox's other tokens stay valid.
    Concurrent,
    /// The token replaces the previous exclusive token.
    Exclusive,
}

pub async fn create(client: &Client, sandbox: &str, ttl_minutes: u32, kind: Kind) -> Result<SshAccessDto> {
    let suffix =
        format!("/ssh-access?expiresInMinutes={ttl_minutes}&concurrent={}", kind == Kind::Concurrent);
    parse(client.send(Method::POST, &path(sandbox, &suffix), None).await?)
}

fn print(tokens: &Received<Vec<SshTokenInfo>>, output: Option<Output>) -> Result<()> {
    if !terminal::wants_view(output) {
        return show(output.unwrap_or(Output::Table), tokens, || {
            Table::new(HEADINGS, tokens.iter().map(row))
        });
    }
    let rows = tokens.iter().map(|token| {
        let [id, created_by, _, _, concurrent] = row(token).map(Cell::new);
        [id, created_by, Cell::time(token.created_at), Cell::time(token.expires_at), concurrent]
    });
    terminal::Table::new(HEADINGS, rows)
        .print_or("No SSH tokens. Create one with `atoll sandbox ssh-token create SANDBOX`.");
    Ok(())
}

fn row(token: &SshTokenInfo) -> [String; 5] {
    [
        token.id.to_string(),
        token.created_by.as_deref().unwrap_or("-").to_owned(),
        token.created_at.to_string(),
        token.expires_at.to_string(),
        if token.concurrent { "yes" } else { "no" }.to_owned(),
    ]
}
