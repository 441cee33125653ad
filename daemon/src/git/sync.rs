//! `POST /git/push` and `POST /git/pull`, each for one branch and one remote.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::State;
use serde::Deserialize;

use super::branches::current;
use super::credentials::{CredentialHelper, Credentials, Secret};
use super::names::{Branch, Remote, unless_empty};
use super::program::{Call, Git};
use super::remotes::{Direction, credential_helper, remote_address};
use super::{GitState, Kind};
use crate::http::errors::{ApiError, JsonBody};

const ORIGIN: &str = "origin";

#[derive(Deserialize)]
pub struct Request {
    path: String,
    username: Option<Secret>,
    password: Option<Secret>,
    #[serde(default, deserialize_with = "unless_empty")]
    branch: Option<Branch>,
    #[serde(default, deserialize_with = "unless_empty")]
    remote: Option<Remote>,
    #[serde(alias = "setUpstream")]
    set_upstream: Option<bool>,
}

pub async fn push(
    State(state): State<Arc<GitState>>,
    JsonBody(request): JsonBody<Request>,
) -> Result<(), ApiError> {
    let Request { path, username, password, branch, remote, set_upstream } = request;
    let credentials = Credentials::from_request(username, password)?;
    let sandbox = state.sandbox.clone();
    let work = async move {
        let mut git = Git::open(&sandbox, &path, Kind::Remote).await?;
        let branch = match branch {
            Some(branch) => branch.full_ref(),
            None => format!("refs/heads/{}", current(&git).await?.ok_or_else(no_branch)?),
        };
        let remote = remote.as_ref().map_or(ORIGIN, Remote::as_str);
        let helper = helper_for_remote(&mut git, remote, Direction::Push, credentials.as_ref()).await?;
        let mut call = Call::new(["push", "--porcelain"]).credential_helper(helper);
        if set_upstream == Some(true) {
            call = call.arg("--set-upstream");
        }
        git.run(call.arg("--").arg(remote).arg(format!("{branch}:{branch}"))).await?;
        Ok(())
    };
    state.operations.run(Kind::Remote, work).await
}

/// Pulls a branch, merging unless the user has configured a strategy. Conflicts are left in the working tree.
pub async fn pull(
    State(state): State<Arc<GitState>>,
    JsonBody(request): JsonBody<Request>,
) -> Result<(), ApiError> {
    let Request { path, username, password, branch, remote, set_upstream } = request;
    let credentials = Credentials::from_request(username, password)?;
    let sandbox = state.sandbox.clone();
    let work = async move {
        let mut git = Git::open(&sandbox, &path, Kind::Remote).await?;
        let current_branch = current(&git).await?;
        let config = PullConfig::read(&git, current_branch.as_deref()).await?;
        let remote = match (&remote, &config.remote) {
            (Some(remote), _) => remote.as_str().to_owned(),
            // Use the upstream's remote, unless the client named a branch or the upstream is local (`.`).
            (None, Some(upstream)) if branch.is_none() && upstream != "." => upstream.clone(),
            (None, _) => ORIGIN.to_owned(),
        };
        let branch = match (branch, config.merge, current_branch) {
            (Some(branch), _, _) => branch.full_ref(),
            (None, Some(merge), _) if config.remote.as_deref() == Some(&remote) => merge,
            (None, _, Some(current_branch)) => format!("refs/heads/{current_branch}"),
            (None, _, None) => return Err(no_branch()),
        };
        let helper = helper_for_remote(&mut git, &remote, Direction::Fetch, credentials.as_ref()).await?;
        let mut call = Call::new(["pull", "--quiet"]).credential_helper(helper);
        if !config.has_strategy {
            call = call.arg("--no-rebase");
        }
        if set_upstream == Some(true) {
            call = call.arg("--set-upstream");
        }
        git.run(call.arg("--").arg(remote).arg(branch)).await?;
        Ok(())
    };
    state.operations.run(Kind::Remote, work).await
}

async fn helper_for_remote(
    git: &mut Git,
    remote: &str,
    direction: Direction,
    credentials: Option<&Credentials>,
) -> Result<Option<CredentialHelper>, ApiError> {
    match remote_address(git, remote, direction).await? {
        Some(address) => credential_helper(git, credentials, &address),
        // Let git report the invalid URL.
        None => Ok(None),
    }
}

fn no_branch() -> ApiError {
    ApiError::bad_request("HEAD is detached: name the branch, or check one out")
}

/// The repository's pull configuration.
struct PullConfig {
    remote: Option<String>,
    merge: Option<String>,
    has_strategy: bool,
}

impl PullConfig {
    async fn read(git: &Git, branch: Option<&str>) -> Result<PullConfig, ApiError> {
        let call = Call::new([
            "config",
            "--null",
            "--get-regexp",
            r"^(branch\..*\.|pull\.)(remote|merge|rebase|ff)$",
        ]);
        let output = git.try_run(call).await?;
        if output.code > 1 {
            return Err(git.error_for(&output));
        }
        let text = String::from_utf8_lossy(&output.stdout);
        // The last value wins, as in git.
        let settings: HashMap<&str, &str> =
            text.split('\0').filter_map(|record| record.split_once('\n')).collect();
        let branch_setting = |name: &str| {
            let key = format!("branch.{}.{name}", branch?);
            settings.get(key.as_str()).map(|value| (*value).to_owned())
        };
        let is_set = |name: &str| settings.contains_key(name);
        Ok(PullConfig {
            remote: branch_setting("remote"),
            merge: branch_setting("merge"),
            has_strategy: branch_setting("rebase").is_some() || is_set("pull.rebase") || is_set("pull.ff"),
        })
    }
}
