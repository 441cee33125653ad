//! The contents of the node's nftables sets, as `nft --json` lists them.

use std::collections::BTreeSet;

use serde_json::Value;

use super::layout::Layout;
use super::nft;
use crate::runtime::RuntimeError;

/// The default is the listing of a table that does not exist.
#[derive(Default)]
pub(super) struct Listing(pub(super) Value);

pub(super) struct ListedElement<'a> {
    pub(super) value: &'a Value,
    pub(super) comment: Option<&'a str>,
    pub(super) expires_s: Option<u64>,
}

impl Listing {
    pub(super) async fn read(layout: &Layout) -> Result<Listing, RuntimeError> {
        Ok(Listing(nft::list(&["table", "inet", &layout.table()]).await?.unwrap_or_default()))
    }

    pub(super) fn has_set(&self, name: &str) -> bool {
        self.set(name).is_some()
    }

    pub(super) fn elements(&self, set: &str) -> impl Iterator<Item = ListedElement<'_>> + use<'_> {
        let elements = self.set(set).and_then(|set| set["elem"].as_array()).into_iter().flatten();
        elements.map(|element| match element.get("elem") {
            Some(inner) => ListedElement {
                value: &inner["val"],
                comment: inner["comment"].as_str(),
                expires_s: inner["expires"].as_u64(),
            },
            None => ListedElement { value: element, comment: None, expires_s: None },
        })
    }

    /// Returns whether the set has exactly these elements, which are in the syntax of a script.
    ///
    /// Such a set must not be flushed and filled again. Although that is one transaction, Linux 6.1 and 6.12 match
    /// packets against the wrong elements while it runs, which resets allowed connections and passes denied packets.
    pub(super) fn matches(&self, set: &str, elements: &[String]) -> bool {
        let listed: BTreeSet<String> =
            self.elements(set).map(|element| format_value(element.value)).collect();
        // A listing has neither the quotes around a device's name nor the prefix length of a single address.
        listed == elements.iter().map(|it| it.trim_matches('"').trim_end_matches("/32").to_owned()).collect()
    }

    fn set(&self, name: &str) -> Option<&Value> {
        self.0["nftables"].as_array()?.iter().map(|entry| &entry["set"]).find(|set| set["name"] == name)
    }
}

fn format_value(value: &Value) -> String {
    if let Some(parts) = value["concat"].as_array() {
        parts.iter().map(format_value).collect::<Vec<_>>().join(" . ")
    } else if let Some(prefix) = value.get("prefix") {
        format!("{}/{}", format_value(&prefix["addr"]), prefix["len"])
    } else {
        value.as_str().map_or_else(|| value.to_string(), str::to_owned)
    }
}
