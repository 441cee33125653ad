//! Operations that modify a local repository: init, add, commit, reset and restore.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};

use super::names::{Branch, Files, Revision, check_identity, unless_empty};
use super::program::{Call, Git};
use super::{GitState, Kind};
use crate::files::parse_path;
use crate::http::errors::{ApiError, JsonBody};

/// Disables pathspec globbing. It precedes the subcommand, and is used only where needed because hooks
/// inherit it.
const LITERAL_PATHSPECS: &str = "--literal-pathspecs";
const FILES_FROM_INPUT: [&str; 2] = ["--pathspec-from-file=-", "--pathspec-file-nul"];

#[derive(Deserialize)]
pub struct Init {
    path: String,
    bare: Option<bool>,
    #[serde(default, deserialize_with = "unless_empty")]
    initial_branch: Option<Branch>,
}

#[derive(Deserialize)]
pub struct Add {
    path: String,
    files: Files,
}

#[derive(Deserialize)]
pub struct Commit {
    path: String,
    message: String,
    author: String,
    email: String,
    allow_empty: Option<bool>,
}

#[derive(Serialize)]
pub struct Committed {
    hash: String,
}

#[derive(Deserialize)]
pub struct Reset {
    path: String,
    #[serde(default, deserialize_with = "unless_empty")]
    mode: Option<Mode>,
    #[serde(default, deserialize_with = "unless_empty")]
    target: Option<Revision>,
    files: Option<Vec<String>>,
}

/// A valid `git reset` mode.
struct Mode(&'static str);

impl TryFrom<String> for Mode {
    type Error = &'static str;

    fn try_from(mode: String) -> Result<Mode, &'static str> {
        const MODES: [&str; 5] = ["soft", "mixed", "hard", "merge", "keep"];
        let known = MODES.into_iter().find(|known| *known == mode);
        known.map(Mode).ok_or("mode must be one of soft, mixed, hard, merge, keep")
    }
}

#[derive(Deserialize)]
pub struct Restore {
    path: String,
    files: Files,
    staged: Option<bool>,
    worktree: Option<bool>,
    #[serde(default, deserialize_with = "unless_empty")]
    source: Option<Revision>,
}

pub async fn init(
    State(state): State<Arc<GitState>>,
    JsonBody(request): JsonBody<Init>,
) -> Result<StatusCode, ApiError> {
    let dir = parse_path(&state.sandbox, &request.path)?;
    let sandbox = state.sandbox.clone();
    let work = async move {
        let git = Git::at(&sandbox, "/".into(), Kind::Local).await?;
        let mut call = Call::new(["init", "--quiet"]);
        if request.bare == Some(true) {
            call = call.arg("--bare");
        }
        if let Some(branch) = &request.initial_branch {
            call = call.arg(format!("--initial-branch={}", branch.as_str()));
        }
        git.run(call.arg("--").arg(dir.to_string_lossy())).await?;
        Ok(StatusCode::CREATED)
    };
    state.operations.run(Kind::Local, work).await
}

pub async fn add(
    State(state): State<Arc<GitState>>,
    JsonBody(request): JsonBody<Add>,
) -> Result<(), ApiError> {
    let sandbox = state.sandbox.clone();
    let work = async move {
        let git = Git::open(&sandbox, &request.path, Kind::Local).await?;
        let call = Call::new([LITERAL_PATHSPECS, "add"].into_iter().chain(FILES_FROM_INPUT));
        git.run(call.input(request.files.to_input())).await?;
        Ok(())
    };
    state.operations.run(Kind::Local, work).await
}

pub async fn commit(
    State(state): State<Arc<GitState>>,
    JsonBody(request): JsonBody<Commit>,
) -> Result<Json<Committed>, ApiError> {
    let Commit { path, message, author, email, allow_empty } = request;
    check_identity(&author, &email)?;
    if message.trim().is_empty() || message.contains('\0') {
        return Err(ApiError::bad_request("message is empty or contains a NUL byte"));
    }
    let sandbox = state.sandbox.clone();
    let work = async move {
        let git = Git::open(&sandbox, &path, Kind::Local).await?;
        let mut call = Call::new(["commit", "--quiet", "--file=-"]).input(message.into_bytes());
        if allow_empty == Some(true) {
            call = call.arg("--allow-empty");
        }
        // This commit also concludes a merge in progress.
        for role in ["AUTHOR", "COMMITTER"] {
            call = call.env(&format!("GIT_{role}_NAME"), &author).env(&format!("GIT_{role}_EMAIL"), &email);
        }
        git.run(call).await?;
        let output = git.run(Call::new(["rev-parse", "--verify", "HEAD"])).await?;
        Ok(Json(Committed { hash: String::from_utf8_lossy(&output.stdout).trim_end().to_owned() }))
    };
    state.operations.run(Kind::Local, work).await
}

pub async fn reset(
    State(state): State<Arc<GitState>>,
    JsonBody(request): JsonBody<Reset>,
) -> Result<(), ApiError> {
    let files = request.files.filter(|files| !files.is_empty()).map(Files::try_from).transpose();
    let files = files.map_err(ApiError::bad_request)?;
    let mode = request.mode.map(|mode| mode.0);
    if files.is_some() && mode.is_some_and(|mode| mode != "mixed") {
        return Err(ApiError::bad_request("files are reset in the index only: omit mode, or use restore"));
    }
    let sandbox = state.sandbox.clone();
    let work = async move {
        let git = Git::open(&sandbox, &request.path, Kind::Local).await?;
        let mut call = Call::new([LITERAL_PATHSPECS, "reset", "--quiet"]);
        match files {
            Some(files) => {
                call = FILES_FROM_INPUT.into_iter().fold(call, Call::arg).input(files.to_input());
            }
            None => call = call.arg(format!("--{}", mode.unwrap_or("mixed"))),
        }
        if let Some(target) = &request.target {
            call = call.arg(target.as_str());
        }
        git.run(call.arg("--")).await?;
        Ok(())
    };
    state.operations.run(Kind::Local, work).await
}

pub async fn restore(
    State(state): State<Arc<GitState>>,
    JsonBody(request): JsonBody<Restore>,
) -> Result<(), ApiError> {
    let staged = request.staged.unwrap_or(false);
    let worktree = request.worktree.unwrap_or(!staged);
    if !staged && !worktree {
        return Err(ApiError::bad_request("at least one of staged and worktree must be true"));
    }
    let sandbox = state.sandbox.clone();
    let work = async move {
        let git = Git::open(&sandbox, &request.path, Kind::Local).await?;
        let mut call =
            Call::new([LITERAL_PATHSPECS, "restore", "--quiet"].into_iter().chain(FILES_FROM_INPUT));
        for (is_set, flag) in [(staged, "--staged"), (worktree, "--worktree")] {
            if is_set {
                call = call.arg(flag);
            }
        }
        if let Some(source) = &request.source {
            call = call.arg(format!("--source={}", source.as_str()));
        }
        git.run(call.input(request.files.to_input())).await?;
        Ok(())
    };
    state.operations.run(Kind::Local, work).await
}
