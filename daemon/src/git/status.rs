//! `GET /git/status`: the current branch, its distance from the upstream, and all changed files.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};

use super::program::{Call, Git};
use super::{GitState, Kind};
use crate::http::errors::{ApiError, Params};

#[derive(Deserialize)]
pub struct Query {
    path: String,
}

#[derive(Debug, Serialize, PartialEq, Eq, Default)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// `HEAD` if detached.
    current_branch: String,
    detached: bool,
    /// Empty if the branch has no upstream.
    upstream: String,
    /// Both counts are 0 without an upstream, because clients compare them with 0.
    ahead: i64,
    behind: i64,
    /// Whether a remote is known to have the branch.
    branch_published: bool,
    file_status: Vec<FileStatus>,
}

/// The status of one file. Invalid UTF-8 in its name becomes U+FFFD.
#[derive(Debug, Serialize, PartialEq, Eq)]
struct FileStatus {
    name: String,
    staging: FileState,
    worktree: FileState,
    /// The original path of a renamed or copied file.
    extra: String,
}

#[derive(Debug, Serialize, Clone, Copy, PartialEq, Eq)]
enum FileState {
    Unmodified,
    Untracked,
    Modified,
    Added,
    Deleted,
    Renamed,
    Copied,
    #[serde(rename = "Updated but unmerged")]
    Unmerged,
}

pub async fn status(
    State(state): State<Arc<GitState>>,
    Params(query): Params<Query>,
) -> Result<Json<Status>, ApiError> {
    let sandbox = state.sandbox.clone();
    let work = async move {
        let git = Git::open(&sandbox, &query.path, Kind::Local).await?;
        // Avoid taking locks that would disturb other git processes.
        let call = Call::new(["status", "--porcelain=v2", "-z", "--branch", "--untracked-files=all"])
            .env("GIT_OPTIONAL_LOCKS", "0");
        let output = git.run(call).await?;
        if output.is_truncated {
            return Err(ApiError::unprocessable(
                "too many changed files to list: add a .gitignore, or commit some",
            ));
        }
        let mut status = parse(&output.stdout)
            .ok_or_else(|| ApiError::internal("cannot parse the output of git status"))?;
        if !status.branch_published && !status.detached {
            let remote_refs = format!("refs/remotes/*/{}", status.current_branch);
            let found = git.run(Call::new(["for-each-ref", "--count=1", &remote_refs])).await?;
            status.branch_published = !found.stdout.is_empty();
        }
        Ok(Json(status))
    };
    state.operations.run(Kind::Local, work).await
}

/// Parses `--porcelain=v2 -z` records: `# name value`, `1 XY …`, `2 XY …` (followed by a record with the old
/// name), `u XY …` and `? name`.
fn parse(records: &[u8]) -> Option<Status> {
    let mut status = Status::default();
    let mut records = records.split(|&byte| byte == 0).filter(|record| !record.is_empty());
    while let Some(record) = records.next() {
        let (kind, rest) = (record.first()?, record.get(2..)?);
        match kind {
            b'#' => status.header(&String::from_utf8_lossy(rest))?,
            b'1' => status.push(rest, 7, String::new())?,
            b'2' => status.push(rest, 8, String::from_utf8_lossy(records.next()?).into_owned())?,
            // The API reports all kinds of conflict as one status.
            b'u' => {
                let name = field(rest, 9)?;
                status.file_status.push(FileStatus {
                    name,
                    staging: FileState::Unmerged,
                    worktree: FileState::Unmerged,
                    extra: String::new(),
                });
            }
            b'?' => status.file_status.push(FileStatus {
                name: String::from_utf8_lossy(rest).into_owned(),
                staging: FileState::Untracked,
                worktree: FileState::Untracked,
                extra: String::new(),
            }),
            _ => return None,
        }
    }
    Some(status)
}

impl Status {
    fn header(&mut self, text: &str) -> Option<()> {
        let (name, value) = text.split_once(' ')?;
        match name {
            "branch.head" if value == "(detached)" => {
                self.detached = true;
                self.current_branch = "HEAD".into();
            }
            "branch.head" => self.current_branch = value.to_owned(),
            "branch.upstream" => self.upstream = value.to_owned(),
            // This header is missing if the upstream branch does not exist.
            "branch.ab" => {
                let (ahead, behind) = value.split_once(' ')?;
                self.ahead = ahead.strip_prefix('+')?.parse().ok()?;
                self.behind = behind.strip_prefix('-')?.parse().ok()?;
                self.branch_published = true;
            }
            _ => {}
        }
        Some(())
    }

    /// Adds a file from a record that has `fields` fields, starting with `XY`, before the name.
    fn push(&mut self, rest: &[u8], fields: usize, extra: String) -> Option<()> {
        let (staging, worktree) =
            (FileState::from_letter(*rest.first()?)?, FileState::from_letter(*rest.get(1)?)?);
        self.file_status.push(FileStatus { name: field(rest, fields)?, staging, worktree, extra });
        Some(())
    }
}

/// Returns the rest of the record after `before` fields, including spaces.
fn field(record: &[u8], before: usize) -> Option<String> {
    let name = record.splitn(before + 1, |&byte| byte == b' ').nth(before)?;
    Some(String::from_utf8_lossy(name).into_owned())
}

impl FileState {
    fn from_letter(letter: u8) -> Option<FileState> {
        match letter {
            b'.' => Some(FileState::Unmodified),
            // `T` is a type change, such as from a file to a symlink.
            b'M' | b'T' => Some(FileState::Modified),
            b'A' => Some(FileState::Added),
            b'D' => Some(FileState::Deleted),
            b'R' => Some(FileState::Renamed),
            b'C' => Some(FileState::Copied),
            b'U' => Some(FileState::Unmerged),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_record_types_are_parsed() {
        let records: Vec<u8> = [
            &b"# branch.oid (initial)"[..],
            b"# branch.head main",
            b"# branch.upstream origin/main",
            b"# branch.ab +2 -3",
            b"# stash 1",
            b"1 .M N... 100644 100644 100644 aa bb a b\nc",
            b"2 R. N... 100644 100644 100644 aa aa R100 new name",
            b"old name",
            b"u AA N... 000000 100644 100644 100644 aa bb cc both",
            b"? \xff",
        ]
        .join(&0);

        let status = parse(&records).unwrap();

        let file = |name: &str, staging, worktree, extra: &str| FileStatus {
            name: name.into(),
            staging,
            worktree,
            extra: extra.into(),
        };
        assert_eq!((status.ahead, status.behind, status.branch_published), (2, 3, true));
        assert_eq!((&*status.current_branch, &*status.upstream), ("main", "origin/main"));
        assert_eq!(
            status.file_status,
            [
                file("a b\nc", FileState::Unmodified, FileState::Modified, ""),
                file("new name", FileState::Renamed, FileState::Unmodified, "old name"),
                file("both", FileState::Unmerged, FileState::Unmerged, ""),
                file("\u{fffd}", FileState::Untracked, FileState::Untracked, ""),
            ]
        );
    }

    #[test]
    fn malformed_records_are_rejected() {
        for bad in [&b"1"[..], b"1 ", b"1 .M N...", b"2 R. a b c d e f g h", b"x y", b"# branch.ab 1"] {
            assert_eq!(parse(bad), None, "{}", String::from_utf8_lossy(bad));
        }
    }
}
