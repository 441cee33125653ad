//! The secrets and header rules that are attached to a sandbox.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::Uuid;

/// Marks a header rule in the stored form. No variable's name has a space.
const RULE_PREFIX: &str = "rule ";

/// An encrypted [`super::HeaderRule`], in Base64.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SealedRule(pub String);

/// `S` identifies a secret: by its ID in a record, and by its name in a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AttachedSecrets<S = Uuid> {
    /// Secrets by the environment variable that holds their placeholder.
    pub variables: BTreeMap<String, S>,
    /// Each rule, with the secret that it refers to.
    pub header_rules: BTreeMap<SealedRule, Option<S>>,
}

impl<S> AttachedSecrets<S> {
    pub fn is_empty(&self) -> bool {
        self.variables.is_empty() && self.header_rules.is_empty()
    }

    pub fn secrets(&self) -> impl Iterator<Item = &S> {
        self.variables.values().chain(self.header_rules.values().flatten())
    }

    /// Returns the variables' names and the encrypted rules.
    pub fn texts(&self) -> impl Iterator<Item = &String> {
        self.variables.keys().chain(self.header_rules.keys().map(|rule| &rule.0))
    }
}

impl<S: Clone + Default> AttachedSecrets<S> {
    /// Returns the form that is stored and sent, which the previous release must be able to read: one map, in which a
    /// rule without a secret has the nil ID or an empty name.
    pub fn to_stored(&self) -> BTreeMap<String, S> {
        let rules = self.header_rules.iter();
        let rules = rules
            .map(|(rule, secret)| (format!("{RULE_PREFIX}{}", rule.0), secret.clone().unwrap_or_default()));
        self.variables.clone().into_iter().chain(rules).collect()
    }
}

impl<S> From<BTreeMap<String, S>> for AttachedSecrets<S> {
    fn from(variables: BTreeMap<String, S>) -> Self {
        AttachedSecrets { variables, header_rules: BTreeMap::new() }
    }
}

impl<S: Clone + Default + Serialize> Serialize for AttachedSecrets<S> {
    fn serialize<T: Serializer>(&self, serializer: T) -> Result<T::Ok, T::Error> {
        self.to_stored().serialize(serializer)
    }
}

impl<'de, S: Default + PartialEq + Deserialize<'de>> Deserialize<'de> for AttachedSecrets<S> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut attached = AttachedSecrets::default();
        for (key, secret) in BTreeMap::<String, S>::deserialize(deserializer)? {
            if let Some(rule) = key.strip_prefix(RULE_PREFIX) {
                let secret = Some(secret).filter(|secret| *secret != S::default());
                attached.header_rules.insert(SealedRule(rule.to_owned()), secret);
            } else {
                attached.variables.insert(key, secret);
            }
        }
        Ok(attached)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire;

    #[test]
    fn stored_map_is_split_and_written_back_unchanged() {
        let id = Uuid::from_u128(7);
        let stored = BTreeMap::from([("TOKEN", id), ("rule QQ==", id), ("rule Qg==", Uuid::nil())]);
        let stored = wire::encode(&stored).unwrap();

        let attached: AttachedSecrets = wire::decode(&stored).unwrap();

        assert_eq!(attached.variables, [("TOKEN".to_owned(), id)].into());
        let rule = |text: &str| SealedRule(text.to_owned());
        assert_eq!(attached.header_rules, [(rule("QQ=="), Some(id)), (rule("Qg=="), None)].into());
        assert_eq!(wire::encode(&attached).unwrap(), stored);
    }
}
