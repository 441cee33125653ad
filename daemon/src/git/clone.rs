//! `POST /git/clone`: clones a repository, or leaves nothing behind.
//!
//! The handler checks that the target is free, clones, fetches the requested commit if it is missing, and
//! checks it out. If a step fails, everything that was created is removed before the response is sent.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::extract::State;
use serde::Deserialize;

use super::address::Address;
use super::credentials::{Credentials, Secret};
use super::names::{Branch, CommitId, unless_empty};
use super::program::{Call, Git};
use super::remotes::credential_helper;
use super::{Claim, GitState, Kind};
use crate::files::parse_path;
use crate::http::errors::{ApiError, JsonBody};

const REMOTE: &str = "origin";

#[derive(Deserialize)]
pub struct Request {
    url: Address,
    path: String,
    #[serde(default, deserialize_with = "unless_empty")]
    branch: Option<Branch>,
    #[serde(default, deserialize_with = "unless_empty")]
    commit_id: Option<CommitId>,
    username: Option<Secret>,
    password: Option<Secret>,
    #[serde(alias = "insecureSkipTls")]
    insecure_skip_tls: Option<bool>,
    /// The number of commits to fetch, or 0 for the full history.
    depth: Option<i64>,
}

/// The state of the target directory before the clone.
enum TargetState {
    Empty,
    /// Holds the topmost directory that must be created.
    Missing(PathBuf),
}

pub async fn clone(
    State(state): State<Arc<GitState>>,
    JsonBody(request): JsonBody<Request>,
) -> Result<(), ApiError> {
    let Request { url, path, branch, commit_id, username, password, insecure_skip_tls, depth } = request;
    let credentials = Credentials::from_request(username, password)?.or_else(|| url.embedded().cloned());
    let depth = match depth {
        None | Some(0) => None,
        Some(depth) => {
            let depth = i32::try_from(depth).ok().filter(|depth| *depth > 0);
            Some(depth.ok_or_else(|| ApiError::bad_request("depth must be a number of commits"))?)
        }
    };
    let target = parse_path(&state.sandbox, &path)?;
    let (sandbox, operations) = (state.sandbox.clone(), state.operations.clone());
    let work = async move {
        let claim = operations.claim(&target);
        let _claim: Claim = claim.ok_or_else(|| {
            ApiError::conflict(format!("another clone into {} is in progress", target.display()))
        })?;
        let probe_path = target.clone();
        let before = sandbox.workers.run(move || inspect_target(&probe_path)).await?;
        let work_dir = sandbox.resolve("");
        let probe_path = work_dir.clone();
        let has_work_dir = sandbox.workers.run(move || probe_path.is_dir()).await;
        let git = Git::at(&sandbox, if has_work_dir { work_dir } else { "/".into() }, Kind::Remote).await?;
        let clone = CloneOperation {
            git,
            url,
            branch,
            commit_id,
            credentials,
            skip_tls_verify: insecure_skip_tls == Some(true),
            depth,
        };
        match clone.run(&target).await {
            Ok(Outcome::Cloned) => Ok(()),
            Ok(Outcome::Occupied(error)) => Err(error),
            Err(failure) => {
                clone.roll_back(&target, before).await;
                Err(failure)
            }
        }
    };
    state.operations.run(Kind::Remote, work).await
}

enum Outcome {
    Cloned,
    /// Another process filled the target after the check, so its contents must not be removed.
    Occupied(ApiError),
}

/// Checks that the target is empty or missing. This must run as the user.
fn inspect_target(target: &Path) -> Result<TargetState, ApiError> {
    let display_path = target.to_string_lossy();
    match fs::read_dir(target) {
        Ok(mut entries) => match entries.next() {
            None => Ok(TargetState::Empty),
            Some(_) => {
                Err(ApiError::conflict(format!("the directory {display_path} exists and is not empty")))
            }
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let is_missing = |path: &&Path| fs::symlink_metadata(path).is_err();
            match target.ancestors().take_while(is_missing).last() {
                Some(topmost) => Ok(TargetState::Missing(topmost.to_owned())),
                None => Err(ApiError::conflict(format!("{display_path} is a dangling symlink"))),
            }
        }
        Err(error) => Err(ApiError::from_io(&error, &display_path)),
    }
}

struct CloneOperation {
    git: Git,
    url: Address,
    branch: Option<Branch>,
    commit_id: Option<CommitId>,
    credentials: Option<Credentials>,
    skip_tls_verify: bool,
    depth: Option<i32>,
}

impl CloneOperation {
    async fn run(&self, target: &Path) -> Result<Outcome, ApiError> {
        let mut git = self.git.clone();
        let address = self.effective_address(&git).await?;
        let mut call =
            self.download(&mut git, &address, &["clone", "--quiet"])?.arg(format!("--origin={REMOTE}"));
        if self.commit_id.is_some() {
            call = call.arg("--no-checkout");
        }
        if let Some(branch) = &self.branch {
            call = call.arg(format!("--branch={}", branch.as_str()));
        }
        let call = call.arg("--").arg(self.url.url()).arg(target.to_string_lossy());
        let output = git.try_run(call).await?;
        if output.code != 0 {
            let is_occupied = output.stderr.contains("already exists and is not an empty directory");
            let failure = git.error_for(&output);
            return if is_occupied { Ok(Outcome::Occupied(failure)) } else { Err(failure) };
        }
        let Some(commit_id) = &self.commit_id else { return Ok(Outcome::Cloned) };
        let mut repo = git.with_cwd(target.to_owned());
        if !has_commit(&repo, commit_id).await? {
            self.fetch(&mut repo, &address, commit_id).await?;
        }
        // Git LFS downloads files during the checkout.
        let checkout = ["checkout", "--quiet", "--detach", commit_id.as_str(), "--"];
        let call = self.remote_call(&mut repo, &address, &checkout)?;
        repo.run(call).await?;
        Ok(Outcome::Cloned)
    }

    /// Fetches a commit that is outside the shallow history or on no branch.
    async fn fetch(&self, git: &mut Git, address: &Address, commit_id: &CommitId) -> Result<(), ApiError> {
        let id = commit_id.as_str();
        if !commit_id.is_full() {
            let searched = if self.depth.is_some() { "the requested history" } else { "the repository" };
            return Err(ApiError::git_branch_not_found(format!(
                "no commit of {searched} begins with {id}: pass the full commit id to search the whole repository"
            )));
        }
        let call = self.download(git, address, &["fetch", "--quiet"])?;
        git.run(call.arg("--").arg(REMOTE).arg(id)).await?;
        Ok(())
    }

    /// Builds a call with the request's credentials and TLS setting.
    fn remote_call(&self, git: &mut Git, address: &Address, command: &[&str]) -> Result<Call, ApiError> {
        let offer = credential_helper(git, self.credentials.as_ref(), address)?;
        let call = Call::new(command.iter().copied()).credential_helper(offer);
        Ok(if self.skip_tls_verify { call.config("http.sslVerify=false") } else { call })
    }

    /// Builds a remote call that is limited to the requested depth.
    fn download(&self, git: &mut Git, address: &Address, command: &[&str]) -> Result<Call, ApiError> {
        let mut call = self.remote_call(git, address, command)?;
        if let Some(depth) = self.depth {
            call = call.arg(format!("--depth={depth}"));
        }
        Ok(call)
    }

    /// Applies the user's `url.….insteadOf` rules, because credentials are restricted to the origin that git
    /// actually contacts.
    async fn effective_address(&self, git: &Git) -> Result<Address, ApiError> {
        if self.credentials.is_none() {
            return Ok(self.url.clone());
        }
        let output = git.run(Call::new(["ls-remote", "--get-url", "--", self.url.url()])).await?;
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(Address::parse(text.trim_end_matches('\n')).unwrap_or_else(|_| self.url.clone()))
    }

    /// Cleans up after a failure. Git normally does so itself, but not if it is killed or the later checkout
    /// fails.
    async fn roll_back(&self, target: &Path, before: TargetState) {
        let dir = target.to_string_lossy();
        // Use a child process instead of a file worker, because an untrusted remote controls the depth of the
        // tree.
        let removed = match before {
            TargetState::Empty => self.git.clean_up("find", &[&dir, "-mindepth", "1", "-delete"]).await,
            TargetState::Missing(_) => self.git.clean_up("rm", &["-rf", "--", &dir]).await,
        };
        match removed {
            Ok(output) if output.code == 0 => {}
            Ok(output) => tracing::warn!(code = output.code, "cannot clean up after a failed clone"),
            Err(error) => tracing::warn!(%error, "cannot clean up after a failed clone"),
        }
        if let TargetState::Missing(topmost) = before {
            let target = target.to_owned();
            // Keep parent directories that are not empty, because something else now uses them.
            let remove = move || {
                let created = target.ancestors().skip(1).take_while(|dir| dir.starts_with(&topmost));
                created.map(fs::remove_dir).take_while(Result::is_ok).count()
            };
            self.git.on_worker(remove).await;
        }
    }
}

async fn has_commit(git: &Git, commit_id: &CommitId) -> Result<bool, ApiError> {
    let commit = format!("{}^{{commit}}", commit_id.as_str());
    Ok(git.try_run(Call::new(["cat-file", "-e", &commit])).await?.code == 0)
}
