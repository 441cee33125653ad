//! Fails a request instead of ignoring a [field that restricts access](atoll_api::restrictions).

use atoll_api::restrictions::is_restriction;
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_ignored::Path;

/// Deserializes like `T`, but fails if `T` ignores a restriction at any depth.
pub struct Strict<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Strict<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut ignored = None;
        // A trait object lets the body types share the code for their fields.
        let on_ignored: &mut dyn FnMut(Path<'_>) = &mut |path| {
            if let Path::Map { key, .. } = path
                && is_restriction(&key)
            {
                ignored = Some(key);
            }
        };
        let value = serde_ignored::deserialize(deserializer, on_ignored)?;
        match ignored {
            None => Ok(Strict(value)),
            Some(name) => Err(D::Error::custom(ignored_restriction(&name))),
        }
    }
}

pub(super) fn ignored_restriction(name: &str) -> String {
    format!(
        "{name} would have no effect here, so its restriction would not apply; check its spelling and position"
    )
}
