//! Maps git's error output to a documented error code, keeping git's message. The patterns assume the C
//! locale.

use crate::http::errors::ApiError;

const MESSAGE_CHARS_MAX: usize = 2000;

struct Rule {
    to_error: fn(String) -> ApiError,
    /// The rule matches if any of these substrings occurs.
    patterns: &'static [&'static str],
    hint: Option<&'static str>,
}

const fn rule(to_error: fn(String) -> ApiError, patterns: &'static [&'static str]) -> Rule {
    Rule { to_error, patterns, hint: None }
}

impl Rule {
    const fn with_hint(mut self, hint: &'static str) -> Rule {
        self.hint = Some(hint);
        self
    }
}

/// The first match wins, so specific rules precede general ones.
const RULES: &[Rule] = &[
    rule(
        ApiError::git_repo_not_found,
        &[
            "not a git repository (or any",
            "not in a git directory",
            "can only be used inside a git repository",
        ],
    ),
    rule(ApiError::file_access_denied, &["detected dubious ownership"])
        .with_hint("The directory belongs to another user: change its owner, or set safe.directory"),
    rule(
        ApiError::git_auth_failed,
        &[
            "Authentication failed for",
            "could not read Username for",
            "could not read Password for",
            "terminal prompts disabled",
            "returned error: 401",
            "Permission denied (publickey",
            "Permission denied, please try again",
        ],
    )
    .with_hint("The remote rejected the credentials: provide username and password, or an SSH key"),
    rule(ApiError::forbidden, &["returned error: 403"]),
    rule(
        ApiError::git_remote_rejected,
        &["[remote rejected]", "HTTP 413", "returned error: 413", "remote unpack failed"],
    ),
    rule(ApiError::git_push_rejected, &["[rejected]"])
        .with_hint("The remote has commits that the local branch lacks: pull first"),
    rule(
        ApiError::git_merge_conflict,
        &[
            "CONFLICT (",
            "Automatic merge failed",
            "unmerged files",
            "You have not concluded your merge",
            "in the middle of a merge",
            "resolve your current index first",
            "could not apply",
            "is unmerged",
        ],
    )
    .with_hint("Resolve the conflicts, add the files and commit"),
    rule(
        ApiError::git_dirty_worktree,
        &[
            "would be overwritten by",
            "would be removed by",
            "not uptodate. Cannot merge",
            "You have unstaged changes",
            "contains uncommitted changes",
            "would lose untracked files in",
            "Could not reset index file to revision",
        ],
    )
    .with_hint("Commit, stash or discard these changes first"),
    rule(ApiError::conflict, &["is not fully merged"])
        .with_hint("Merge the branch, or set force to delete its commits"),
    rule(ApiError::git_branch_exists, &["a branch named"]),
    rule(
        ApiError::conflict,
        &[
            "already exists and is not an empty directory",
            "Not possible to fast-forward",
            "refusing to merge unrelated",
        ],
    ),
    rule(
        ApiError::git_branch_not_found,
        &[
            "not found in upstream",
            "find remote ref",
            "not our ref",
            "src refspec",
            "invalid reference:",
            "unknown revision",
            "as a valid revision",
            "as a valid tree",
            "bad revision",
            "not a valid object name",
            "not a valid commit",
            "could not resolve ",
            "reference is not a tree",
            "unable to read tree",
        ],
    ),
    rule(
        ApiError::git_repo_not_found,
        &["returned error: 404", "does not appear to be a git repository", "does not exist"],
    ),
    rule(ApiError::unprocessable, &["No space left on device", "Disk quota exceeded"]),
    rule(ApiError::file_access_denied, &["Permission denied", "Read-only file system"]),
    rule(ApiError::conflict, &[".lock': File exists", "could not lock config file"])
        .with_hint("Another git process holds the lock, or was killed: try again, then remove the lock file"),
    rule(
        ApiError::invalid_path,
        &["did not match any file", "is outside repository", "is beyond a symbolic link"],
    ),
    rule(
        ApiError::bad_request,
        &["Please tell me who you are", "unable to auto-detect email", "empty ident name"],
    )
    .with_hint("Set a name and an email with POST /git/config/user"),
    rule(
        ApiError::git_transport_failed,
        &[
            "unable to access '",
            "Could not read from remote repository",
            "Host key verification failed",
            "unable to connect to",
            "unable to look up",
            "the remote end hung up",
            "early EOF",
            "RPC failed",
            "unexpected disconnect",
            "invalid index-pack output",
            "expected flush after ref listing",
            "Could not resolve host",
            "bad line length",
            "protocol error",
            "valid info/refs",
        ],
    ),
    rule(
        ApiError::bad_request,
        &[
            "is not a valid branch name",
            "is not a valid remote name",
            "must be run in a work tree",
            "nothing to commit",
            "nothing added to commit",
            "no changes added to commit",
            "due to empty commit message",
            "ignored by one of your .gitignore",
            "annot delete branch",
            "annot delete the branch",
            "used by worktree at",
            "invalid initial branch name",
            "cannot mkdir",
            "Not a directory",
            "File name too long",
            "invalid key",
            "not allowed",
        ],
    ),
];

pub fn classify(output: &str, code: i32) -> ApiError {
    let lines = || output.lines().filter(|line| is_diagnostic(line));
    let message = message(output, code);
    // Match both ends of these messages, because either part alone is ambiguous.
    let has_line = |begin: &str, end: &str| {
        lines().any(|line| line.starts_with(begin) && line.trim_end_matches('.').ends_with(end))
    };
    if has_line("fatal: repository '", "' not found") {
        return ApiError::git_repo_not_found(message);
    }
    if has_line("error: branch '", "' not found") {
        return ApiError::git_branch_not_found(message);
    }
    let is_match = |rule: &&Rule| rule.patterns.iter().any(|part| lines().any(|line| line.contains(part)));
    match RULES.iter().find(is_match) {
        Some(Rule { to_error, hint: Some(hint), .. }) => to_error(format!("{message}\n{hint}")),
        Some(Rule { to_error, .. }) => to_error(message),
        None => ApiError::unprocessable(message),
    }
}

/// Returns whether a line may determine the error code. Server output (`remote: …`) and indented file names
/// may not, but ` ! [rejected]` may.
fn is_diagnostic(line: &str) -> bool {
    line.starts_with(" !") || !(line.starts_with("remote:") || line.starts_with(['\t', ' ']))
}

/// Builds the error message, dropping hints that only apply at a terminal.
fn message(output: &str, code: i32) -> String {
    let is_relevant = |line: &&str| {
        !line.is_empty() && !line.starts_with("hint:") && !line.starts_with("To ") && *line != "Done"
    };
    let text = output.lines().map(str::trim_end).filter(is_relevant).collect::<Vec<_>>().join("\n");
    match text.char_indices().nth(MESSAGE_CHARS_MAX) {
        _ if text.is_empty() => format!("git exited with code {code} and no output"),
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(output: &str, expected: fn(String) -> ApiError) {
        let actual = classify(output, 1);
        let code = |error: &ApiError| {
            let body = serde_json::to_value(error.body("POST", "/git")).unwrap();
            (body["statusCode"].clone(), body["code"].clone())
        };
        assert_eq!(code(&actual), code(&expected(String::new())), "{output}: {actual}");
    }

    #[test]
    fn git_errors_map_to_api_codes() {
        check("fatal: Authentication failed for 'https://h/x/'", ApiError::git_auth_failed);
        check(
            "fatal: could not read Username for 'https://h': terminal prompts disabled",
            ApiError::git_auth_failed,
        );
        check(
            "git@h: Permission denied (publickey).\nfatal: Could not read from remote repository.",
            ApiError::git_auth_failed,
        );
        check(
            "fatal: unable to access 'https://h/x/': The requested URL returned error: 403",
            ApiError::forbidden,
        );
        check(
            "remote: Repository not found.\nfatal: repository 'https://h/x/' not found",
            ApiError::git_repo_not_found,
        );
        check("fatal: repository '/no/such' does not exist", ApiError::git_repo_not_found);
        check(
            "fatal: unable to access 'https://h/': Could not resolve host: h",
            ApiError::git_transport_failed,
        );
        check(
            "fatal: unable to access 'https://h/': SSL certificate problem: self-signed certificate",
            ApiError::git_transport_failed,
        );
        check("!\trefs/heads/m:refs/heads/m\t[rejected] (fetch first)\nDone", ApiError::git_push_rejected);
        check(
            "!\trefs/heads/m:refs/heads/m\t[remote rejected] (pre-receive hook declined)",
            ApiError::git_remote_rejected,
        );
        check("CONFLICT (content): Merge conflict in a", ApiError::git_merge_conflict);
        check(
            "error: could not lock config file /etc/gitconfig: Permission denied",
            ApiError::file_access_denied,
        );
        check("fatal: Unable to create '/r/.git/index.lock': File exists.", ApiError::conflict);
        check(
            "error: The following untracked working tree files would be overwritten by merge:\n\ta",
            ApiError::git_dirty_worktree,
        );
        check("error: Cannot delete branch 'm' checked out at '/r'", ApiError::bad_request);
        check("error: cannot delete branch 'm' used by worktree at '/r'", ApiError::bad_request);
        check("error: branch 'm' not found", ApiError::git_branch_not_found);
        check("fatal: Not possible to fast-forward, aborting.", ApiError::conflict);
        check("something else", ApiError::unprocessable);
        check("", ApiError::unprocessable);
    }

    #[test]
    fn server_output_and_file_names_do_not_affect_the_code() {
        check(
            "remote: fatal: Authentication failed for you\n!\ta:b\t[remote rejected] (hook declined)",
            ApiError::git_remote_rejected,
        );
        check(
            "error: Your local changes to the following files would be overwritten by checkout:\n\tCONFLICT (x)",
            ApiError::git_dirty_worktree,
        );
    }
}
