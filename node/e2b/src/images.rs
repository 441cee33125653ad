//! Image references in place of templates.
//!
//! The image gets what `Template().from_image()` adds to it, in a cached build that is named after the reference.

use std::collections::BTreeMap;

use atoll_rest::RestState;
use atoll_rest::adapter::ApiError;

use crate::built_in;
use crate::templates::without_default_tag;

/// Returns whether a template's name has a tag, a digest or a registry. Without one, a mistyped name would start a
/// stranger's image.
pub(crate) fn is_reference(template: &str) -> bool {
    let has_registry = template.split_once('/').is_some_and(|(host, _)| host.contains('.'));
    without_default_tag(template) == template && (has_registry || template.contains([':', '@']))
}

/// Returns the image or template that a create's metadata selects in place of `base`.
pub(crate) fn in_metadata(
    state: &RestState,
    template: &str,
    metadata: &BTreeMap<String, String>,
) -> Result<Option<String>, ApiError> {
    let key = (state.settings.e2b_image_key)();
    match key.as_ref().and_then(|key| metadata.get_key_value(key)) {
        None => Ok(None),
        Some((_, image)) if without_default_tag(template) == built_in::BASE => Ok(Some(image.clone())),
        Some((key, _)) => Err(ApiError::Invalid(format!(
            "the metadata key {key} selects an image; remove it, or do not give the template {template}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_needs_a_tag_a_digest_or_a_registry() {
        for image in
            ["python:3.12", "swebench/task_1:latest", "ghcr.io/a/b", "localhost:5000/a", "a@sha256:00"]
        {
            assert!(is_reference(image), "{image}");
        }
        for template in ["base", "python", "team/app", "app:default", "app.v2"] {
            assert!(!is_reference(template), "{template}");
        }
    }
}
