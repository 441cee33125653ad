//! Loads the toolbox's operations and models, and validates responses against them. `operations.json`
//! records their source.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

pub const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/sandboxes/toolbox/operations.json");

#[derive(Deserialize)]
pub struct ToolboxSpec {
    pub operations: Vec<Operation>,
    models: BTreeMap<String, BTreeMap<String, String>>,
    enums: BTreeMap<String, Vec<String>>,
}

#[derive(Deserialize, Clone)]
pub struct Operation {
    #[serde(rename = "operation")]
    pub name: String,
    pub group: String,
    pub method: String,
    pub path: String,
    pub success: Vec<u16>,
    /// The response type: a type name, or `empty`, `bytes`, `multipart` or `websocket`.
    #[serde(rename = "answer")]
    pub response: String,
}

impl ToolboxSpec {
    pub fn read() -> ToolboxSpec {
        let text = std::fs::read_to_string(FILE).expect("read the toolbox spec");
        let spec: ToolboxSpec = serde_json::from_str(&text).expect("parse the toolbox spec");
        assert_eq!(spec.operations.len(), 107);
        spec
    }

    pub fn operation(&self, name: &str) -> &Operation {
        let found = self.operations.iter().find(|operation| operation.name == name);
        found.unwrap_or_else(|| panic!("unknown toolbox operation {name}"))
    }

    /// Validates `value` against the type `ty`, and returns the first mismatch.
    pub fn mismatch(&self, ty: &str, value: &Value) -> Option<String> {
        self.mismatch_at("response", ty, value)
    }

    fn mismatch_at(&self, path: &str, ty: &str, value: &Value) -> Option<String> {
        let is_valid = match ty {
            "any" => true,
            "string" => value.is_string(),
            "boolean" => value.is_boolean(),
            "number" => value.is_number(),
            // The generated clients reject 1.0 as an integer.
            "integer" => value.is_i64() || value.is_u64(),
            _ => return self.compound_mismatch(path, ty, value),
        };
        (!is_valid).then(|| format!("{path}: expected {ty}, found {}", truncated(value)))
    }

    fn compound_mismatch(&self, path: &str, ty: &str, value: &Value) -> Option<String> {
        let type_error =
            |expected: &str| Some(format!("{path}: expected {expected}, found {}", truncated(value)));
        if let Some(item) = ty.strip_prefix('[').and_then(|ty| ty.strip_suffix(']')) {
            let Some(items) = value.as_array() else { return type_error("list") };
            let mut items = items.iter().enumerate();
            return items.find_map(|(i, value)| self.mismatch_at(&format!("{path}[{i}]"), item, value));
        }
        if let Some(item) = ty.strip_prefix('{').and_then(|ty| ty.strip_suffix('}')) {
            let Some(items) = value.as_object() else { return type_error("object") };
            let mut items = items.iter();
            return items.find_map(|(key, value)| self.mismatch_at(&format!("{path}.{key}"), item, value));
        }
        if let Some(variants) = self.enums.get(ty) {
            let known = value.as_str().is_some_and(|value| variants.iter().any(|variant| variant == value));
            return if known { None } else { type_error(ty) };
        }
        let fields = self.models.get(ty).unwrap_or_else(|| panic!("unknown toolbox model {ty}"));
        let Some(object) = value.as_object() else { return type_error(ty) };
        fields.iter().find_map(|(name, ty)| {
            let (name, required) = match name.strip_suffix('?') {
                Some(name) => (name, false),
                None => (name.as_str(), true),
            };
            match object.get(name) {
                None if required => Some(format!("{path} lacks {name}: {}", truncated(value))),
                None => None,
                Some(Value::Null) if !required => None,
                Some(value) => self.mismatch_at(&format!("{path}.{name}"), ty, value),
            }
        })
    }
}

pub fn truncated(value: &Value) -> String {
    value.to_string().chars().take(300).collect()
}
