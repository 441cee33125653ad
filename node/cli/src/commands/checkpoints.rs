//! `atoll checkpoint`: saves, compares and restores the states of a sandbox.

mod diff;

use anyhow::{Context, Result, ensure};
use atoll_api::percent;
use atoll_api_rest::Checkpoint;
use reqwest::Method;
use serde_json::json;

use super::{batch, sandbox_create, sandboxes};
use crate::args::{CheckpointCommand, Output, ShowArgs};
use crate::client::{Client, str_field};
use crate::output::{Table, print_line, show};
use crate::progress::with_spinner;
use crate::terminal::{self, Cell};

const HEADINGS: [&str; 4] = ["ID", "CREATED", "CONTENTS", "NAME"];

pub async fn run(command: CheckpointCommand) -> Result<()> {
    match command {
        CheckpointCommand::Create { sandbox, name, no_memory, api } => {
            let (client, path) = (Client::new(&api)?, sandboxes::path(&sandbox, "/checkpoints"));
            let body = json!({ "name": name, "memory": no_memory.then_some(false) });
            let created = with_spinner("saving", client.send(Method::POST, &path, Some(body))).await?;
            print_line(str_field(&created, "id")?);
        }
        CheckpointCommand::List { sandbox, show } => list(&sandbox, show).await?,
        CheckpointCommand::Restore { sandbox, checkpoint, no_memory, api } => {
            let (client, path) = (Client::new(&api)?, path(&sandbox, &checkpoint, "/restore")?);
            let body = json!({ "memory": no_memory.then_some(false) });
            let restored = with_spinner("rolling back", client.send(Method::POST, &path, Some(body))).await?;
            sandbox_create::check_error(&client, &restored)?;
            terminal::success(format_args!("Rolled {sandbox} back to {checkpoint}"));
        }
        CheckpointCommand::Diff(args) => diff::run(args).await?,
        CheckpointCommand::Delete { sandbox, checkpoints, api } => {
            let client = Client::new(&api)?;
            batch::for_each(&checkpoints, "Deleted checkpoint", async |checkpoint| {
                client.send(Method::DELETE, &path(&sandbox, checkpoint, "")?, None).await.map(drop)
            })
            .await?;
        }
    }
    Ok(())
}

fn path(sandbox: &str, checkpoint: &str, suffix: &str) -> Result<String> {
    // URL normalization would turn these into a request about the sandbox itself.
    ensure!(!matches!(checkpoint, "" | "." | ".."), "{checkpoint:?} is not a checkpoint's name or ID");
    Ok(sandboxes::path(sandbox, &format!("/checkpoints/{}{suffix}", percent::encode(checkpoint))))
}

async fn list(sandbox: &str, ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let listed =
        Client::new(&api)?.send(Method::GET, &sandboxes::path(sandbox, "/checkpoints"), None).await?;
    let listed: Vec<Checkpoint> =
        serde_json::from_value(listed).context("the response is not a list of checkpoints")?;
    if terminal::wants_view(output) {
        let rows = listed.iter().map(|checkpoint| {
            let [id, _, contents, name] = row(checkpoint);
            [Cell::new(id), Cell::time(checkpoint.created_at), Cell::new(contents), Cell::new(name)]
        });
        terminal::Table::new(HEADINGS, rows)
            .print_or("No checkpoints. Create one with `atoll checkpoint create SANDBOX NAME`.");
        return Ok(());
    }
    show(output.unwrap_or(Output::Table), &listed, || Table::new(HEADINGS, listed.iter().map(row)))
}

fn row(checkpoint: &Checkpoint) -> [String; 4] {
    let contents = if checkpoint.has_memory { "files,memory" } else { "files" };
    let name = checkpoint.name.as_deref().unwrap_or(if checkpoint.automatic { "(automatic)" } else { "" });
    [checkpoint.id.clone(), checkpoint.created_at.to_string(), contents.to_owned(), name.to_owned()]
}
