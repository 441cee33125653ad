//! `atoll sandbox start`, `stop`, `pause`, `archive` and `delete`, for named or selected sandboxes.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use atoll_api::termination::ErrorCause;
use atoll_api_rest::SandboxState::{self, Archived, Paused, Started, Stopped};
use reqwest::Method;

use super::{filter, for_each_sandbox, path};
use crate::args::SandboxesArgs;
use crate::client::responses::{Sandbox, State};
use crate::client::{Client, parse, partial};
use crate::commands::{batch, sandbox_create};
use crate::output::{print_line, sanitize};
use crate::progress::with_spinner;
use crate::{input, terminal};

/// The number of names that a confirmation shows.
const LISTED_NAMES_MAX: usize = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transition {
    Start,
    Stop,
    Pause,
    Archive,
    Delete { is_confirmed: bool },
}

impl Transition {
    /// Returns the request's method and path suffix, and the word that confirms it.
    fn request(self) -> (Method, &'static str, &'static str) {
        match self {
            Transition::Start => (Method::POST, "/start", "Started"),
            Transition::Stop => (Method::POST, "/stop", "Stopped"),
            Transition::Pause => (Method::POST, "/pause", "Paused"),
            Transition::Archive => (Method::POST, "/archive", "Archiving"),
            Transition::Delete { .. } => (Method::DELETE, "", "Deleted"),
        }
    }

    /// Returns whether a selected sandbox in this state needs no request.
    fn is_done(self, state: &State) -> bool {
        match self {
            Transition::Start => state.is(Started),
            Transition::Stop => state.is_any(&[Stopped, Archived]),
            Transition::Pause => state.is_any(&[Paused, Stopped, Archived]),
            Transition::Archive => state.is(Archived),
            Transition::Delete { .. } => false,
        }
    }
}

pub async fn run(args: &SandboxesArgs, transition: Transition) -> Result<()> {
    let (client, query) = (Client::new(&args.api)?, filter::to_query(&args.filter)?);
    let (.., done) = transition.request();
    if query.is_empty() {
        return batch::for_each(&args.sandboxes, done, async |name| apply(&client, name, transition).await)
            .await;
    }
    // The list is newest first, so forks are deleted before their parents.
    let (mut names, mut ids) = (Vec::new(), BTreeMap::<String, String>::new());
    let unreachable_regions = for_each_sandbox(&client, &query, |sandbox| {
        if !transition.is_done(&sandbox.state) {
            let (id, name) = (sandbox.id.as_str(), sandbox.name.as_str());
            // Sandboxes in different regions can have the same name.
            let name = if ids.contains_key(name) { id } else { name };
            names.push(name.to_owned());
            ids.insert(name.to_owned(), id.to_owned());
        }
        Ok(())
    })
    .await?;
    partial::warnings(&unreachable_regions, "sandboxes").for_each(terminal::warn);
    if names.is_empty() {
        terminal::warn("no matching sandbox needs this change");
    } else if transition == (Transition::Delete { is_confirmed: false }) && input::can_prompt() {
        confirm_deletion(&names)?;
    }
    let apply_to_selected = async |name: &str| {
        if matches!(transition, Transition::Delete { .. }) && !args.filter.states.is_empty() {
            ensure_state(&client, &ids[name], &args.filter.states).await?;
        }
        apply(&client, &ids[name], transition).await
    };
    batch::for_each(&names, done, apply_to_selected).await?;
    ensure!(unreachable_regions.is_empty(), "the selection was incomplete; run the command again later");
    Ok(())
}

/// A sandbox may have started during the confirmation, or while earlier ones were being deleted.
async fn ensure_state(client: &Client, id: &str, states: &[String]) -> Result<()> {
    let Sandbox { name, state, error_cause, .. } = client.get(&path(id, "")).await?;
    ensure!(
        error_cause != Some(ErrorCause::NodeLost),
        "{} only waits for its node, so it was kept; to delete it, give its name",
        sanitize(&name)
    );
    ensure!(
        states.iter().any(|selected| selected == state.name()),
        "{} is now {state}, so it was kept",
        sanitize(&name)
    );
    Ok(())
}

fn confirm_deletion(names: &[String]) -> Result<()> {
    for name in names.iter().take(LISTED_NAMES_MAX) {
        eprintln!("  {}", sanitize(name));
    }
    if names.len() > LISTED_NAMES_MAX {
        eprintln!("  and {} more", names.len() - LISTED_NAMES_MAX);
    }
    let noun = if names.len() == 1 { "sandbox" } else { "sandboxes" };
    ensure!(input::confirm(&format!("Delete {} {noun}?", names.len()), false)?, "nothing was deleted");
    Ok(())
}

async fn apply(client: &Client, sandbox: &str, transition: Transition) -> Result<()> {
    let (method, suffix, _) = transition.request();
    let path = path(sandbox, suffix);
    let sandbox = with_spinner("waiting for the sandbox", client.send(method, &path, None)).await?;
    let sandbox: Sandbox = parse(sandbox)?;
    if !terminal::is_attached() {
        print_line(format_args!("{}  {}", sandbox.id, sandbox.state));
    } else if sandbox.state.is(SandboxState::Error) {
        sandbox_create::check_error(client, &sandbox)?;
    }
    Ok(())
}
