//! Selects sandboxes by label and state.

use anyhow::{Result, ensure};
use atoll_api::percent;

use crate::args::SandboxFilter;
use crate::commands::sandbox_create::parse_pairs;

/// Returns the parameters to append to a list request. Only an empty filter yields an empty string.
pub fn to_query(filter: &SandboxFilter) -> Result<String> {
    let labels = parse_pairs(&filter.labels)?;
    // Dropping one of the values would select sandboxes that the user has not asked for.
    ensure!(labels.len() == filter.labels.len(), "--label repeats a key, but a label has only one value");
    let mut parameters: Vec<String> = filter.states.iter().map(|state| format!("&states={state}")).collect();
    if !labels.is_empty() {
        parameters.push(format!("&labels={}", percent::encode(&serde_json::to_string(&labels)?)));
    }
    Ok(parameters.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_filters_are_errors_instead_of_matching_everything() {
        for labels in [&[""][..], &["team"], &["a=1", "a=2"]] {
            let labels = labels.iter().map(ToString::to_string).collect();
            assert!(to_query(&SandboxFilter { labels, states: Vec::new() }).is_err());
        }
        for arguments in
            [&[][..], &["--yes"], &["--state", ""], &["--state", "on"], &["web", "--label", "a=1"]]
        {
            let arguments = [&["atoll", "sandbox", "rm"][..], arguments].concat();
            assert!(crate::args::command().try_get_matches_from(&arguments).is_err(), "{arguments:?}");
        }
    }
}
