//! Makes Firefox trust the sandbox's CA through an enterprise policy, which also applies to new profiles.

use std::path::Path;

use serde_json::{Value, json};

pub(super) const POLICY_FILE: &str = "etc/firefox/policies/policies.json";
/// Playwright's build of Firefox reads only the policy file that this variable names.
pub(super) const PLAYWRIGHT_VARIABLE: &str = "PLAYWRIGHT_FIREFOX_POLICIES_JSON";
/// Firefox ignores these files once [`POLICY_FILE`] exists, so their policies are carried over.
const DISTRIBUTION_FILES: [&str; 3] = [
    "usr/lib/firefox/distribution/policies.json",
    "usr/lib/firefox-esr/distribution/policies.json",
    "usr/lib64/firefox/distribution/policies.json",
];

/// Returns the image's policies with `ca_file` added, or `None` if they are malformed.
pub(super) fn build_policies(root: &Path, ca_file: &Path) -> Option<Vec<u8>> {
    let mut files = [POLICY_FILE].into_iter().chain(DISTRIBUTION_FILES).map(|file| root.join(file));
    let mut document: Value = match files.find(|file| file.is_file()) {
        Some(file) => serde_json::from_slice(&std::fs::read(file).ok()?).ok()?,
        None => json!({}),
    };
    let mut node = &mut document;
    for (key, default) in [("policies", json!({})), ("Certificates", json!({})), ("Install", json!([]))] {
        node = node.as_object_mut()?.entry(key).or_insert(default);
    }
    let (certificates, ca_file) = (node.as_array_mut()?, Value::from(ca_file.to_str()?));
    if !certificates.contains(&ca_file) {
        certificates.push(ca_file);
    }
    serde_json::to_vec_pretty(&document).ok()
}
