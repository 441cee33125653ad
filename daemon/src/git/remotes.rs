//! `/git/remotes`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};

use super::address::Address;
use super::credentials::{CredentialHelper, Credentials};
use super::names;
use super::program::{Call, Git};
use super::{GitState, Kind};
use crate::http::errors::{ApiError, JsonBody, Params};

#[derive(Deserialize)]
pub struct Query {
    path: String,
}

#[derive(Serialize)]
pub struct Remotes {
    remotes: Vec<Remote>,
}

#[derive(Serialize)]
struct Remote {
    name: String,
    url: String,
}

#[derive(Deserialize)]
pub struct Add {
    path: String,
    name: names::Remote,
    url: Address,
    fetch: Option<bool>,
    overwrite: Option<bool>,
}

/// The exit code of `git remote add` if the remote exists.
const EXISTS_CODE: i32 = 3;
/// The exit code of `git config` if there is nothing to unset.
const UNSET_CODE: i32 = 5;

pub async fn list(
    State(state): State<Arc<GitState>>,
    Params(query): Params<Query>,
) -> Result<Json<Remotes>, ApiError> {
    let sandbox = state.sandbox.clone();
    let work = async move {
        let git = Git::open(&sandbox, &query.path, Kind::Local).await?;
        let call =
            Call::new(["config", "--local", "--includes", "--null", "--get-regexp", r"^remote\..*\.url$"]);
        let output = git.try_run(call).await?;
        match output.code {
            0 => Ok(Json(Remotes { remotes: parse(&String::from_utf8_lossy(&output.stdout)) })),
            1 => Ok(Json(Remotes { remotes: Vec::new() })),
            _ => Err(git.error_for(&output)),
        }
    };
    state.operations.run(Kind::Local, work).await
}

/// Parses `key\nvalue\0` records. If a remote has several URLs, git fetches from the first.
fn parse(records: &str) -> Vec<Remote> {
    let mut remotes: Vec<Remote> = Vec::new();
    for record in records.split('\0') {
        let Some((key, url)) = record.split_once('\n') else { continue };
        let name = key.strip_prefix("remote.").and_then(|key| key.strip_suffix(".url")).unwrap_or(key);
        if remotes.iter().all(|remote| remote.name != name) {
            remotes.push(Remote { name: name.to_owned(), url: url.to_owned() });
        }
    }
    remotes
}

/// Adds a remote. Credentials in the URL are used for the optional fetch but are not stored.
pub async fn add(
    State(state): State<Arc<GitState>>,
    JsonBody(request): JsonBody<Add>,
) -> Result<StatusCode, ApiError> {
    let Add { path, name, url, fetch, overwrite } = request;
    let name = name.as_str().to_owned();
    let kind = if fetch == Some(true) { Kind::Remote } else { Kind::Local };
    let sandbox = state.sandbox.clone();
    let work = async move {
        let mut git = Git::open(&sandbox, &path, kind).await?;
        let added = git.try_run(Call::new(["remote", "add", "--", &name, url.url()])).await?;
        let is_new = added.code == 0;
        match added.code {
            0 => {}
            EXISTS_CODE if overwrite == Some(true) => replace(&git, &name, url.url()).await?,
            EXISTS_CODE => {
                return Err(ApiError::conflict(format!(
                    "the remote {name:?} already exists: pass overwrite=true to change its URL"
                )));
            }
            _ => return Err(git.error_for(&added)),
        }
        if fetch == Some(true) {
            let helper = credential_helper(&mut git, url.embedded(), &url)?;
            let fetched =
                git.run(Call::new(["fetch", "--quiet", "--", &name]).credential_helper(helper)).await;
            if fetched.is_err() && is_new {
                // Remove the remote so that a retry does not fail with a conflict.
                git.run(Call::new(["remote", "remove", &name])).await?;
            }
            fetched?;
        }
        Ok(StatusCode::CREATED)
    };
    state.operations.run(kind, work).await
}

/// Changes a remote's URL, preserving its branches and their tracking configuration.
async fn replace(git: &Git, name: &str, url: &str) -> Result<(), ApiError> {
    let (fetch, push) = (format!("remote.{name}.url"), format!("remote.{name}.pushurl"));
    git.run(Call::new(["config", "--local", "--replace-all", &fetch, url])).await?;
    let output = git.try_run(Call::new(["config", "--local", "--unset-all", &push])).await?;
    if output.code == 0 || output.code == UNSET_CODE { Ok(()) } else { Err(git.error_for(&output)) }
}

/// Selects a remote's fetch URL or push URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Fetch,
    Push,
}

pub async fn remote_address(
    git: &Git,
    name: &str,
    direction: Direction,
) -> Result<Option<Address>, ApiError> {
    let mut call = Call::new(["remote", "get-url"]);
    if direction == Direction::Push {
        call = call.arg("--push");
    }
    let output = git.try_run(call.arg("--").arg(name)).await?;
    let no_such_remote = || {
        ApiError::git_repo_not_found(format!("there is no remote {name:?}: add it with POST /git/remotes"))
    };
    match output.code {
        0 => Ok(Address::parse(String::from_utf8_lossy(&output.stdout).trim_end_matches('\n')).ok()),
        _ if output.stderr.contains("No such remote") => Err(no_such_remote()),
        _ => Err(git.error_for(&output)),
    }
}

/// Creates a credential helper for the next invocation, or `None` if no credentials apply.
pub fn credential_helper(
    git: &mut Git,
    credentials: Option<&Credentials>,
    address: &Address,
) -> Result<Option<CredentialHelper>, ApiError> {
    let Some(credentials) = credentials else { return Ok(None) };
    git.register_secrets(credentials);
    let Some(origin) = address.origin() else { return Ok(None) };
    let helper = credentials.helper_for(origin, git.account());
    helper
        .map(Some)
        .map_err(|error| ApiError::internal(format!("cannot pass the credentials to git: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_uses_the_first_url_and_allows_dots_in_names() {
        let remotes = parse("remote.a.b.url\nhttps://1\0remote.o.url\n/x y\0remote.o.url\n/second\0");

        let found: Vec<_> = remotes.iter().map(|remote| (&*remote.name, &*remote.url)).collect();
        assert_eq!(found, [("a.b", "https://1"), ("o", "/x y")]);
    }
}
