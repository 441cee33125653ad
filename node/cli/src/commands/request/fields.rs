//! Converts the `KEY=VALUE` fields of `atoll api` to a JSON object or a query string.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use reqwest::Url;
use serde_json::{Map, Value};

use crate::input::read_text_or_stdin;

const DEPTH_MAX: usize = 16;

pub(super) fn parse(raw: &[String], typed: &[String]) -> Result<Map<String, Value>> {
    let mut object = Map::new();
    for field in raw {
        insert(&mut object, field, |text| Ok(text.into()))?;
    }
    for field in typed {
        insert(&mut object, field, typed_value)?;
    }
    Ok(object)
}

fn typed_value(text: &str) -> Result<Value> {
    if let Some(path) = text.strip_prefix('@') {
        return read_text_or_stdin(Path::new(path)).map(Value::from);
    }
    Ok(match serde_json::from_str(text) {
        Ok(value @ (Value::Null | Value::Bool(_) | Value::Number(_))) => value,
        _ => text.into(),
    })
}

/// Errors omit the value, which may be a secret.
fn insert(
    object: &mut Map<String, Value>,
    field: &str,
    parse_value: fn(&str) -> Result<Value>,
) -> Result<()> {
    let (key, value) = match (field.split_once('='), field.strip_suffix("[]")) {
        (Some((key, text)), _) => (key, parse_value(text)?),
        (None, Some(key)) => (key, Value::Array(Vec::new())),
        (None, None) => bail!("a field must be KEY=VALUE, or KEY[] for an empty array"),
    };
    let mut parts = key.split('[');
    let name = parts.next().unwrap_or_default();
    let path: Option<Vec<&str>> = parts.map(|part| part.strip_suffix(']')).collect();
    let path = path.filter(|path| !name.is_empty() && path.len() < DEPTH_MAX);
    let path = path.with_context(|| format!("invalid field name {key:?}; write a, a[b] or a[]"))?;
    ensure!(
        set(object.entry(name).or_insert(Value::Null), &path, &value),
        "the field {key} conflicts with an earlier field; write {name}[]=VALUE for each item of an array"
    );
    Ok(())
}

/// Returns `false` if the place already has a value. An empty step of `path` appends to an array, except that
/// `a[][b]` and `a[][c]` fill the same item.
fn set(place: &mut Value, path: &[&str], value: &Value) -> bool {
    if place.is_null() {
        *place = match path.first() {
            None => value.clone(),
            Some(&"") => Value::Array(Vec::new()),
            Some(_) => Value::Object(Map::new()),
        };
        if path.is_empty() {
            return true;
        }
    }
    match (place, path) {
        (Value::Array(items), ["", rest @ ..]) => {
            if !rest.is_empty() && items.last_mut().is_some_and(|last| set(last, rest, value)) {
                return true;
            }
            let mut item = Value::Null;
            let is_set = set(&mut item, rest, value);
            items.push(item);
            is_set
        }
        (Value::Object(object), [name, rest @ ..]) if !name.is_empty() => {
            set(object.entry(*name).or_insert(Value::Null), rest, value)
        }
        _ => false,
    }
}

/// An array repeats the parameter, and an object is sent as JSON, as the API expects for `labels`.
pub(super) fn add_to_query(fields: &Map<String, Value>, url: &mut Url) {
    for (name, value) in fields {
        for item in value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice) {
            let text = item.as_str().map_or_else(|| item.to_string(), str::to_owned);
            url.query_pairs_mut().append_pair(name, &text);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse_words(raw: &str, typed: &str) -> Result<Map<String, Value>> {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        parse(&words(raw), &words(typed))
    }

    #[test]
    fn fields_are_typed_and_nested() {
        let raw = "a=1 b=@x=y env[A]=1 list[]=x list[]=y none[] v[][id]=1 v[][path]=/a v[][id]=2";
        let fields = parse_words(raw, "c=2 d=true e=null f=007 g=[1] env[B]=-1.5").unwrap();
        let expected = json!({
            "a": "1", "b": "@x=y", "env": { "A": "1", "B": -1.5 }, "list": ["x", "y"], "none": [],
            "v": [{ "id": "1", "path": "/a" }, { "id": "2" }], "c": 2, "d": true, "e": null, "f": "007", "g": "[1]",
        });
        assert_eq!(Value::Object(fields), expected);
    }

    #[test]
    fn malformed_and_conflicting_fields_are_rejected() {
        for raw in
            ["a", "=1", "[a]=1", "a[b=1", "a[b]c=1", "a=1 a=2", "a=1 a[b]=2", "a[]=1 a[b]=2", "a[b]=1 a[]=2"]
        {
            assert!(parse_words(raw, "").is_err(), "{raw}");
        }
    }

    #[test]
    fn query_values_are_encoded() {
        let mut url = Url::parse("http://node.example/api/sandbox?limit=1").unwrap();
        add_to_query(&parse_words("labels[a]=b states[]=x&y states[]=z", "").unwrap(), &mut url);
        assert_eq!(url.query(), Some("limit=1&labels=%7B%22a%22%3A%22b%22%7D&states=x%26y&states=z"));
    }
}
