//! Rules that give sandboxes default labels according to their image.

use std::collections::BTreeMap;

use atoll_api::durability::{Durability, wakes_on_request};
use atoll_api::isolation::Isolation;
use atoll_api::labels::{Typo, find_typo};
use globset::{Glob, GlobMatcher};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LabelRule {
    pub image: ImagePattern,
    pub labels: BTreeMap<String, String>,
}

impl LabelRule {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let invalid = |error| anyhow::anyhow!("default_labels for {}: {error}", self.image.0.glob());
        Durability::from_labels(&self.labels).map_err(invalid)?;
        Isolation::from_labels(&self.labels).map_err(invalid)?;
        wakes_on_request(&self.labels).map_err(invalid)?;
        for typo in self.labels.iter().filter_map(|(key, value)| find_typo(key, value)) {
            match typo {
                Typo::Unsafe(message) => return Err(invalid(message)),
                Typo::Harmless(message) => tracing::warn!("{}", invalid(message)),
            }
        }
        Ok(())
    }
}

/// A glob for image and snapshot names, in which `*` also matches `/`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ImagePattern(GlobMatcher);

impl ImagePattern {
    pub fn matches(&self, name: &str) -> bool {
        self.0.is_match(name)
    }
}

impl TryFrom<String> for ImagePattern {
    type Error = globset::Error;

    fn try_from(pattern: String) -> Result<ImagePattern, globset::Error> {
        Ok(ImagePattern(Glob::new(&pattern)?.compile_matcher()))
    }
}

impl From<ImagePattern> for String {
    fn from(pattern: ImagePattern) -> String {
        pattern.0.glob().to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_patterns_and_labels_are_rejected() {
        let error = toml::from_str::<LabelRule>("image = 'ci-['\nlabels = {}").unwrap_err();
        assert!(error.to_string().contains("unclosed character class"), "{error}");

        let rule: LabelRule = toml::from_str("image = 'ci-*'\nlabels = { 'atoll/docker' = 'yes' }").unwrap();
        let error = rule.check().unwrap_err().to_string();
        assert!(error.starts_with("default_labels for ci-*: atoll/docker must be"), "{error}");

        let rule: LabelRule =
            toml::from_str("image = '*'\nlabels = { 'atoll/isolaton' = 'gvisor' }").unwrap();
        let error = rule.check().unwrap_err().to_string();
        assert!(error.ends_with("did you mean atoll/isolation?"), "{error}");
    }
}
