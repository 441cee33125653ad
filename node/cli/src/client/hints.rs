//! Suggests what to do about an error response.

use reqwest::{Method, StatusCode};

use super::Client;

/// The hint for a missing resource, by the beginning of its path.
const LISTS: [(&str, &str); 5] = [
    ("/sandbox/", ": see `atoll sandbox list`"),
    ("/snapshots/", ": see `atoll snapshot list`"),
    ("/volumes/", ": see `atoll volume list`"),
    ("/egress-rule-sets/", ": see `atoll rule-set list`"),
    ("/api-keys/", ": see `atoll key list`"),
];

impl Client {
    /// Returns a hint to append to the error message. `code` is from the response's body.
    pub(super) async fn hint(&self, status: StatusCode, url: &str, code: Option<&str>) -> String {
        match status {
            StatusCode::UNAUTHORIZED => format!(": log in with `atoll login {}`", self.base),
            StatusCode::NOT_FOUND if !self.base.ends_with("/api") => {
                ": check the API URL, which usually ends in /api".to_owned()
            }
            // The route is missing, not the resource.
            StatusCode::NOT_FOUND if code == Some("NOT_SERVED") => String::new(),
            StatusCode::NOT_FOUND => self.list_hint(url.strip_prefix(&self.base).unwrap_or_default()).await,
            _ => String::new(),
        }
    }

    async fn list_hint(&self, path: &str) -> String {
        // The response does not say whether the sandbox or a part of it is missing.
        if let Some((sandbox, part)) = path.strip_prefix("/sandbox/").and_then(|rest| rest.split_once('/'))
            && self.has_sandbox(sandbox).await
        {
            return part_hint(sandbox, part);
        }
        let list = LISTS.iter().find(|(prefix, _)| path.starts_with(prefix));
        list.map(|(_, hint)| (*hint).to_owned()).unwrap_or_default()
    }

    async fn has_sandbox(&self, sandbox: &str) -> bool {
        let url = self.url(&format!("/sandbox/{sandbox}"));
        let response = self.execute(self.request(Method::GET, &url), &url).await;
        response.is_ok_and(|response| response.status().is_success())
    }
}

/// The name of a sandbox that exists needs neither decoding nor quoting.
fn part_hint(sandbox: &str, part: &str) -> String {
    match part.split(['/', '?']).next() {
        Some("checkpoints" | "diff") => format!(": see `atoll checkpoint list {sandbox}`"),
        Some("services") => format!(": see `atoll service list {sandbox}`"),
        _ => String::new(),
    }
}
