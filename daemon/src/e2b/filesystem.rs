//! The `filesystem.Filesystem` service.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use axum::routing::post;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::caller::Caller;
use super::entry::Entry;
use super::{E2bState, Reply, watch};
use crate::files::is_root;
use crate::files::tree::{self, Recursive};
use crate::files::walk::{WalkControl, WalkOutcome, walk};
use crate::http::errors::{ApiError, JsonBody};
use crate::sys::accounts::Accounts;

/// A longer listing fails, because the response cannot be marked as truncated.
const ENTRIES_MAX: usize = 100_000;

pub fn router() -> Router<Arc<E2bState>> {
    Router::new()
        .route("/Stat", post(stat))
        .route("/ListDir", post(list_dir))
        .route("/MakeDir", post(make_dir))
        .route("/Move", post(rename))
        .route("/Remove", post(remove))
        .route("/WatchDir", post(watch::stream))
        .route("/CreateWatcher", post(watch::create))
        .route("/GetWatcherEvents", post(watch::poll))
        .route("/RemoveWatcher", post(watch::remove))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PathRequest {
    path: String,
    /// Only used by `ListDir`.
    depth: usize,
}

#[derive(Deserialize)]
struct MoveRequest {
    source: String,
    destination: String,
}

#[derive(Serialize)]
struct Listing {
    entries: Vec<Entry>,
}

async fn entry_response(caller: &Caller, path: &str) -> Reply<Json<Value>> {
    let accounts = caller.state.sandbox.accounts();
    let entry = caller.with_path(path, move |path| match Entry::read(path, &accounts) {
        Err(error) if error.kind() == ErrorKind::NotADirectory => Err(ErrorKind::NotFound.into()),
        entry => entry,
    });
    let entry = entry.await?;
    Ok(Json(json!({ "entry": entry })))
}

async fn stat(caller: Caller, JsonBody(request): JsonBody<PathRequest>) -> Reply<Json<Value>> {
    entry_response(&caller, &request.path).await
}

async fn list_dir(caller: Caller, JsonBody(request): JsonBody<PathRequest>) -> Reply<Json<Listing>> {
    let (accounts, depth) = (caller.state.sandbox.accounts(), request.depth.max(1));
    let entries = caller.with_path(&request.path, move |dir| list(dir, depth, &accounts)).await?;
    Ok(Json(Listing { entries }))
}

fn list(dir: &Path, depth: usize, accounts: &Accounts) -> io::Result<Vec<Entry>> {
    // The walk would skip an unreadable directory and accept a file.
    fs::read_dir(dir)?;
    let mut entries = Vec::new();
    let outcome = walk(dir, Some(depth), |path, _| {
        let Ok(metadata) = path.symlink_metadata() else { return WalkControl::Continue };
        entries.push(Entry::new(path, &metadata, accounts));
        if entries.len() > ENTRIES_MAX { WalkControl::Stop } else { WalkControl::Continue }
    });
    if outcome == WalkOutcome::Truncated {
        let message = "the listing is too large; lower the depth or list a subdirectory";
        return Err(io::Error::new(ErrorKind::InvalidInput, message));
    }
    entries.sort_unstable_by(|a, b| a.path().cmp(b.path()));
    Ok(entries)
}

async fn make_dir(caller: Caller, JsonBody(request): JsonBody<PathRequest>) -> Reply<Json<Value>> {
    let created = caller.with_path(&request.path, |path| match fs::metadata(path) {
        Ok(existing) if existing.is_dir() => Err(ErrorKind::AlreadyExists.into()),
        Ok(_) => Err(ErrorKind::NotADirectory.into()),
        Err(_) => fs::create_dir_all(path),
    });
    created.await?;
    entry_response(&caller, &request.path).await
}

async fn rename(caller: Caller, JsonBody(request): JsonBody<MoveRequest>) -> Reply<Json<Value>> {
    // Check the source first, so that an error names the right path and no parent is created in vain.
    let source =
        caller.with_path(&request.source, |path| fs::symlink_metadata(path).map(|_| path.to_owned())).await?;
    let moved = caller.with_path(&request.destination, move |destination| {
        fs::create_dir_all(destination.parent().unwrap_or(destination))?;
        match fs::rename(&source, destination) {
            Err(error) if error.kind() == ErrorKind::CrossesDevices => tree::move_to(&source, destination),
            renamed => renamed,
        }
    });
    moved.await?;
    entry_response(&caller, &request.destination).await
}

async fn remove(caller: Caller, JsonBody(request): JsonBody<PathRequest>) -> Reply<Json<Value>> {
    let path = caller.resolve(&request.path)?;
    if request.path.is_empty() || is_root(&path) || path.ends_with("..") {
        return Err(ApiError::invalid_path(
            "the path to remove must not be empty, be \"/\" or end in \"..\"",
        ));
    }
    let removed = caller.with_path(&request.path, |path| match tree::remove(path, Recursive::Yes) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    });
    removed.await?;
    Ok(Json(json!({})))
}
