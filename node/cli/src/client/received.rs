//! A typed response that keeps the server's JSON, so that `--output json` has fields that this version does not know.

use std::ops::Deref;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;

pub struct Received<T> {
    pub typed: T,
    pub json: Value,
}

impl<T> Deref for Received<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.typed
    }
}

impl<'a, T> IntoIterator for &'a Received<Vec<T>> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.typed.iter()
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Received<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        let typed = serde_json::from_value(json.clone()).map_err(<D::Error as de::Error>::custom)?;
        Ok(Received { typed, json })
    }
}

/// Writes every field that the server sent, and the defaults of the fields that it omitted.
impl<T: Serialize> Serialize for Received<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let known = serde_json::to_value(&self.typed).map_err(<S::Error as ser::Error>::custom)?;
        let mut all = known.clone();
        overlay(&mut all, &self.json);
        // A `Value` sorts its keys, so only the typed form keeps the order that scripts may rely on.
        if all == known { self.typed.serialize(serializer) } else { all.serialize(serializer) }
    }
}

fn overlay(base: &mut Value, sent: &Value) {
    match (base, sent) {
        (Value::Object(base), Value::Object(sent)) => {
            for (key, value) in sent {
                overlay(base.entry(key.clone()).or_insert(Value::Null), value);
            }
        }
        (Value::Array(base), Value::Array(sent)) => {
            base.resize(sent.len(), Value::Null);
            for (item, value) in base.iter_mut().zip(sent) {
                overlay(item, value);
            }
        }
        (base, sent) => base.clone_from(sent),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Item {
        name: String,
        #[serde(default)]
        count: u32,
    }

    fn print(response: &str) -> String {
        serde_json::to_string(&serde_json::from_str::<Received<Vec<Item>>>(response).unwrap()).unwrap()
    }

    #[test]
    fn known_fields_keep_their_order_and_defaults() {
        assert_eq!(print(r#"[{"name":"a"}]"#), r#"[{"name":"a","count":0}]"#);
    }

    #[test]
    fn unknown_fields_are_printed() {
        let printed: Value = print(r#"[{"name":"a","new":{"b":[1]},"none":null}]"#).parse().unwrap();
        assert_eq!(
            printed,
            serde_json::json!([{ "name": "a", "count": 0, "new": { "b": [1] }, "none": null }])
        );
    }
}
