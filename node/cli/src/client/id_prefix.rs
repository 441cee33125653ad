//! Lets commands name a sandbox by a unique prefix of its ID. A sandbox with that exact name comes first.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use reqwest::{Method, StatusCode};

use super::responses::{Identified, Page};
use super::{Client, error_status, parse};

/// The first four digits of an ID are its region, so this leaves 32 random bits. With a shorter prefix, a name such as
/// `00000042` whose sandbox is gone could match an unrelated sandbox.
const PREFIX_CHARS_MIN: usize = 13;
const ID_CHARS: usize = 36;
/// The number of matches that an error names.
const MATCHES_MAX: usize = 5;

/// A command may send many requests, and all of them must mean the same sandbox.
static RESOLVED: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

impl Client {
    /// Replaces an ID prefix in a path that starts with `/sandbox/`.
    pub(super) async fn expand_id_prefix(&self, path: &str) -> Result<String> {
        let Some(rest) = path.strip_prefix("/sandbox/") else { return Ok(path.to_owned()) };
        let (sandbox, suffix) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        Ok(format!("/sandbox/{}{suffix}", self.resolve_sandbox(sandbox).await?))
    }

    /// Returns the full ID for an ID prefix, and any other text unchanged.
    pub async fn resolve_sandbox(&self, sandbox: &str) -> Result<String> {
        if !may_be_prefix(sandbox) {
            return Ok(sandbox.to_owned());
        }
        let cached = RESOLVED.lock().get(sandbox).cloned();
        if let Some(resolved) = cached {
            return Ok(resolved);
        }
        let resolved = match self.send_to(Method::GET, &self.url(&format!("/sandbox/{sandbox}")), None).await
        {
            Ok(_) => sandbox.to_owned(),
            Err(error) if error_status(&error) == Some(StatusCode::NOT_FOUND) => {
                self.find_by_prefix(sandbox).await?.ok_or(error)?
            }
            Err(error) => return Err(error),
        };
        RESOLVED.lock().insert(sandbox.to_owned(), resolved.clone());
        Ok(resolved)
    }

    async fn find_by_prefix(&self, prefix: &str) -> Result<Option<String>> {
        let (page, unreachable_regions) =
            self.get_list(&format!("/sandbox?limit={MATCHES_MAX}&id={prefix}")).await?;
        let page: Page<Identified> = parse(page)?;
        let ids: Vec<&str> = page.items.iter().map(|item| item.id.as_str()).collect();
        let Some(id) = ids.first() else { return Ok(None) };
        let missing = format!("no sandbox is named {prefix}");
        ensure!(
            prefix.len() >= PREFIX_CHARS_MIN,
            "{missing}, and an ID prefix needs {PREFIX_CHARS_MIN} characters"
        );
        ensure!(ids.len() == 1, "{missing}, and several IDs start with it: {}", ids.join(", "));
        ensure!(
            unreachable_regions.is_empty(),
            "a region is unreachable; use the full ID instead of {prefix}"
        );
        Ok(Some((*id).to_owned()))
    }
}

/// Every ID starts with 0, because region numbers are below 0x1000. Ordinary names therefore cost no extra request.
fn may_be_prefix(text: &str) -> bool {
    text.starts_with('0') && text.len() < ID_CHARS && text.chars().all(|c| c.is_ascii_hexdigit() || c == '-')
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{RegionOrdinal, SandboxId};

    use super::*;

    #[test]
    fn only_the_beginning_of_an_id_may_be_a_prefix() {
        let id =
            SandboxId::new(RegionOrdinal::new(RegionOrdinal::COUNT - 1).unwrap(), [0xff; 14]).to_string();
        assert!(may_be_prefix(&id[..8]) && may_be_prefix(&id[..35]));
        for text in [id.as_str(), "", "web", "cafe", "0.1", "0/.."] {
            assert!(!may_be_prefix(text), "{text}");
        }
    }
}
