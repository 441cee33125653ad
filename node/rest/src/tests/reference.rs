//! Validates responses against the field definitions of the public SDKs' models.

use std::collections::BTreeMap;

use atoll_api_rest::Timestamp;
use serde_json::Value;

pub const REFERENCE: &str = include_str!("reference.json");

pub struct Reference {
    pub required: BTreeMap<String, BTreeMap<String, String>>,
    optional: BTreeMap<String, BTreeMap<String, String>>,
}

impl Reference {
    pub fn load() -> Reference {
        let all: Value = serde_json::from_str(REFERENCE).unwrap();
        let fields = |name: &str| serde_json::from_value(all[name].clone()).unwrap();
        Reference { required: fields("required"), optional: fields("optional") }
    }

    pub fn check(&self, kind: &str, value: &Value, at: &str) {
        let inside = |outer: &str| kind.strip_prefix(outer).and_then(|rest| rest.strip_suffix(']'));
        if let Some(inner) = inside("Optional[") {
            if !value.is_null() {
                self.check(inner, value, at);
            }
            return;
        }
        if let Some(inner) = inside("List[") {
            for item in value.as_array().unwrap_or_else(|| panic!("{at} is not a list: {value}")) {
                self.check(inner, item, at);
            }
            return;
        }
        if let Some(required) = self.required.get(kind) {
            let object = value.as_object().unwrap_or_else(|| panic!("{at} is not an object: {value}"));
            for (field, kind) in required {
                let value = object.get(field).unwrap_or_else(|| panic!("{at}: {field} is missing"));
                self.check(kind, value, &format!("{at} {field}"));
            }
            for (field, value) in object {
                if let Some(kind) = self.optional[kind].get(field) {
                    self.check(kind, value, &format!("{at} {field}"));
                }
            }
            return;
        }
        let is_string_map =
            |value: &Value| value.as_object().is_some_and(|map| map.values().all(Value::is_string));
        let ok = match kind {
            "str" => value.is_string(),
            "bool" => value.is_boolean(),
            "int" => value.is_i64() || value.is_u64(),
            "number" => value.is_number(),
            "datetime.datetime" => serde_json::from_value::<Timestamp>(value.clone()).is_ok(),
            "Dict[str, str]" => is_string_map(value),
            _ if kind.starts_with("Dict[") => value.is_object(),
            _ if kind.ends_with("State")
                || kind.ends_with("Type")
                || ["SandboxClass", "WebhookEvent"].contains(&kind) =>
            {
                value.is_string()
            }
            _ => panic!("{at}: the reference has a type this test doesn't know: {kind}"),
        };
        assert!(ok, "{at} is not of type {kind}: {value}");
    }
}
