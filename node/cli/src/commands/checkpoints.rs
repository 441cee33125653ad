//! `atoll checkpoint`: saves, compares and restores the states of a sandbox.

mod diff;
mod restore;

use anyhow::{Result, ensure};
use atoll_api::percent;
use atoll_api_rest::{Checkpoint, Rollback};
use reqwest::Method;
use serde_json::json;

use super::{batch, sandboxes};
use crate::args::{CheckpointCommand, Output, ShowArgs};
use crate::client::responses::Identified;
use crate::client::{Client, Received};
use crate::output::{Table, print_line, show};
use crate::progress::with_spinner;
use crate::terminal::{self, Cell};

const HEADINGS: [&str; 4] = ["ID", "CREATED", "CONTENTS", "NAME"];

pub async fn run(command: CheckpointCommand) -> Result<()> {
    match command {
        CheckpointCommand::Create { sandbox, name, no_memory, api } => {
            let (client, path) = (Client::new(&api)?, sandboxes::path(&sandbox, "/checkpoints"));
            let body = json!({ "name": name, "memory": no_memory.then_some(false) });
            let created: Identified = with_spinner("saving", client.post(&path, body)).await?;
            print_line(created.id);
        }
        CheckpointCommand::List { sandbox, show } => list(&sandbox, show).await?,
        CheckpointCommand::Restore(args) => restore::run(args).await?,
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

async fn fetch_all(client: &Client, sandbox: &str) -> Result<Received<Vec<Checkpoint>>> {
    client.get(&sandboxes::path(sandbox, "/checkpoints")).await
}

/// Prints the checkpoints and rollbacks in the order of their times.
async fn print_timeline(client: &Client, sandbox: &str, checkpoints: &[Checkpoint]) -> Result<()> {
    let rollbacks: Vec<Rollback> = client.get(&sandboxes::path(sandbox, "/rollbacks")).await?;
    let checkpoints = checkpoints.iter().map(|checkpoint| {
        let ([id, _, contents, name], at) = (row(checkpoint), checkpoint.created_at);
        (at.0, [Cell::new(id), Cell::time(at), Cell::new(contents), Cell::new(name)])
    });
    let rollbacks = rollbacks.into_iter().map(|Rollback { checkpoint_id, checkpoint_name, created_at }| {
        let mark = Cell::dim(format!("(rolled back to {})", checkpoint_name.unwrap_or(checkpoint_id)));
        (created_at.0, [Cell::new(""), Cell::time(created_at), Cell::new(""), mark])
    });
    let mut rows: Vec<_> = checkpoints.chain(rollbacks).collect();
    rows.sort_by_key(|(at_ms, _)| *at_ms);
    terminal::Table::new(HEADINGS, rows.into_iter().map(|(_, row)| row))
        .print_or("No checkpoints. Create one with `atoll checkpoint create SANDBOX NAME`.");
    Ok(())
}

async fn list(sandbox: &str, ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let client = Client::new(&api)?;
    let listed = fetch_all(&client, sandbox).await?;
    if terminal::wants_view(output) {
        return print_timeline(&client, sandbox, &listed).await;
    }
    show(output.unwrap_or(Output::Table), &listed, || Table::new(HEADINGS, listed.iter().map(row)))
}

fn row(checkpoint: &Checkpoint) -> [String; 4] {
    let contents = if checkpoint.has_memory { "files,memory" } else { "files" };
    let name = checkpoint.name.as_deref().unwrap_or(if checkpoint.automatic { "(automatic)" } else { "" });
    [checkpoint.id.clone(), checkpoint.created_at.to_string(), contents.to_owned(), name.to_owned()]
}
