//! `/git/branches` and `/git/checkout`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};

use super::names::{Branch, Revision};
use super::program::{Call, Git};
use super::{GitState, Kind};
use crate::http::errors::{ApiError, JsonBody, Params};

#[derive(Deserialize)]
pub struct Query {
    path: String,
}

#[derive(Serialize)]
pub struct Branches {
    branches: Vec<String>,
    /// Empty if HEAD is detached.
    current: String,
}

#[derive(Deserialize)]
pub struct BranchRequest {
    path: String,
    name: Branch,
    /// Only for a deletion in API v2.
    force: Option<bool>,
}

#[derive(Deserialize)]
pub struct Checkout {
    path: String,
    branch: Revision,
}

pub async fn list(
    State(state): State<Arc<GitState>>,
    Params(query): Params<Query>,
) -> Result<Json<Branches>, ApiError> {
    let sandbox = state.sandbox.clone();
    let work = async move {
        let git = Git::open(&sandbox, &query.path, Kind::Local).await?;
        let output = git.run(Call::new(["for-each-ref", "--format=%(refname)", "refs/heads/"])).await?;
        if output.is_truncated {
            return Err(ApiError::unprocessable("too many branches to list them"));
        }
        let text = String::from_utf8_lossy(&output.stdout);
        let branches = text.lines().map(|name| name.trim_start_matches("refs/heads/").to_owned()).collect();
        Ok(Json(Branches { branches, current: current(&git).await?.unwrap_or_default() }))
    };
    state.operations.run(Kind::Local, work).await
}

pub async fn create(
    State(state): State<Arc<GitState>>,
    JsonBody(request): JsonBody<BranchRequest>,
) -> Result<StatusCode, ApiError> {
    let sandbox = state.sandbox.clone();
    let work = async move {
        let git = Git::open(&sandbox, &request.path, Kind::Local).await?;
        if is_unborn(&git).await? {
            return Err(ApiError::conflict("the repository has no commit to branch from"));
        }
        git.run(Call::new(["branch", "--no-track", "--", request.name.as_str()])).await?;
        Ok(StatusCode::CREATED)
    };
    state.operations.run(Kind::Local, work).await
}

/// Deletes a branch even if it is unmerged, because API v1 has no force option.
pub async fn force_delete(
    state: State<Arc<GitState>>,
    JsonBody(request): JsonBody<BranchRequest>,
) -> Result<StatusCode, ApiError> {
    delete(state, JsonBody(BranchRequest { force: Some(true), ..request })).await
}

pub async fn delete(
    State(state): State<Arc<GitState>>,
    JsonBody(request): JsonBody<BranchRequest>,
) -> Result<StatusCode, ApiError> {
    let sandbox = state.sandbox.clone();
    let work = async move {
        let git = Git::open(&sandbox, &request.path, Kind::Local).await?;
        let force = if request.force == Some(true) { "--force" } else { "--no-force" };
        git.run(Call::new(["branch", "--delete", force, "--", request.name.as_str()])).await?;
        Ok(StatusCode::NO_CONTENT)
    };
    state.operations.run(Kind::Local, work).await
}

/// Checks out a local branch, a remote branch (creating a local one) or a commit.
pub async fn checkout(
    State(state): State<Arc<GitState>>,
    JsonBody(request): JsonBody<Checkout>,
) -> Result<(), ApiError> {
    let sandbox = state.sandbox.clone();
    let work = async move {
        let git = Git::open(&sandbox, &request.path, Kind::Local).await?;
        // The trailing `--` stops git from treating the revision as a path.
        git.run(Call::new(["checkout", "--quiet", request.branch.as_str(), "--"])).await?;
        Ok(())
    };
    state.operations.run(Kind::Local, work).await
}

/// Returns the current branch, even if it has no commits yet.
pub async fn current(git: &Git) -> Result<Option<String>, ApiError> {
    let output = git.try_run(Call::new(["symbolic-ref", "--quiet", "HEAD"])).await?;
    match output.code {
        0 => {
            let name = String::from_utf8_lossy(&output.stdout).trim_end().to_owned();
            Ok(Some(name.strip_prefix("refs/heads/").map(str::to_owned).unwrap_or(name)))
        }
        1 => Ok(None),
        _ => Err(git.error_for(&output)),
    }
}

pub async fn is_unborn(git: &Git) -> Result<bool, ApiError> {
    let output = git.try_run(Call::new(["rev-parse", "--quiet", "--verify", "HEAD"])).await?;
    match output.code {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(git.error_for(&output)),
    }
}
