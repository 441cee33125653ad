//! `atoll checkpoint restore`: rolls a sandbox back, after saving its current state if the user wants that.

use anyhow::{Context, Result};
use atoll_api_rest::{Checkpoint, Timestamp};
use atoll_portable::clock::now_ms;
use reqwest::Method;
use serde_json::json;

use crate::args::RestoreArgs;
use crate::client::{Client, parse};
use crate::commands::{sandbox_create, sandboxes};
use crate::output::print_line;
use crate::progress::with_spinner;
use crate::{input, terminal};

pub async fn run(args: RestoreArgs) -> Result<()> {
    let RestoreArgs { sandbox, checkpoint, .. } = &args;
    let (client, path) = (Client::new(&args.api)?, super::path(sandbox, checkpoint, "/restore")?);
    if should_save(&client, &args).await? {
        let saved = save(&client, sandbox, checkpoint).await;
        print_line(
            saved.context(
                "the sandbox was not rolled back, because saving it failed (--no-save skips that)",
            )?,
        );
    }
    let body = json!({ "memory": (args.memory || args.no_memory).then_some(args.memory) });
    let restored = with_spinner("rolling back", client.send(Method::POST, &path, Some(body))).await?;
    sandbox_create::check_error(&client, &parse(restored)?)?;
    terminal::success(format_args!("Rolled {sandbox} back to {checkpoint}"));
    Ok(())
}

async fn should_save(client: &Client, args: &RestoreArgs) -> Result<bool> {
    if args.no_save || !(args.save || input::can_prompt()) {
        return Ok(false);
    }
    let is_target = |checkpoint: &Checkpoint| {
        checkpoint.id.eq_ignore_ascii_case(&args.checkpoint)
            || checkpoint.name.as_ref() == Some(&args.checkpoint)
    };
    // The rollback reports an unknown checkpoint, and nothing needs to be saved for that.
    if !super::fetch_all(client, &args.sandbox).await?.iter().any(is_target) {
        return Ok(false);
    }
    Ok(args.save || input::confirm("Save the current state as a checkpoint first?", true)?)
}

/// Creates a checkpoint without evicting `target`, and returns its name.
async fn save(client: &Client, sandbox: &str, target: &str) -> Result<String> {
    let name = format!("before-rollback-{}", Timestamp(now_ms()).to_string().replace(['-', ':'], ""));
    let (path, body) = (sandboxes::path(sandbox, "/checkpoints"), json!({ "name": name, "keep": target }));
    with_spinner("saving", client.send(Method::POST, &path, Some(body))).await?;
    Ok(name)
}
