//! Normalizes the several historical formats of language server responses into the toolbox's format.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Maximum number of completions per response. A truncated list sets `isIncomplete`.
const ITEMS_MAX: usize = 5000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Position {
    pub line: u32,
    pub character: u32,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Range {
    pub start: Position,
    pub end: Position,
}

#[derive(Debug, PartialEq, Serialize)]
pub struct Symbol {
    pub name: String,
    pub kind: u32,
    pub location: Location,
}

#[derive(Debug, PartialEq, Serialize)]
pub struct Location {
    pub uri: String,
    pub range: Range,
}

/// A flat `SymbolInformation` or a hierarchical `DocumentSymbol`.
#[derive(Deserialize)]
pub struct AnySymbol {
    name: String,
    kind: u32,
    location: Option<AnyLocation>,
    range: Option<Range>,
    children: Option<Vec<AnySymbol>>,
}

#[derive(Deserialize)]
struct AnyLocation {
    uri: String,
    /// Some servers return only the URI.
    range: Option<Range>,
}

/// Flattens symbol trees in pre-order. Symbols without a location are attributed to `document`.
pub fn symbols(response: Option<Vec<AnySymbol>>, document: &str) -> Vec<Symbol> {
    let mut flat = Vec::new();
    let mut stack: Vec<AnySymbol> = response.unwrap_or_default();
    stack.reverse();
    while let Some(symbol) = stack.pop() {
        let location = match symbol.location {
            Some(AnyLocation { uri, range }) => Location { uri, range: range.unwrap_or_default() },
            None => Location { uri: document.to_owned(), range: symbol.range.unwrap_or_default() },
        };
        flat.push(Symbol { name: symbol.name, kind: symbol.kind, location });
        stack.extend(symbol.children.unwrap_or_default().into_iter().rev());
    }
    flat
}

#[derive(Deserialize)]
#[serde(untagged)]
pub enum AnyCompletions {
    List {
        #[serde(default, rename = "isIncomplete")]
        is_incomplete: bool,
        items: Vec<AnyItem>,
    },
    Items(Vec<AnyItem>),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AnyItem {
    label: String,
    kind: Option<u32>,
    detail: Option<String>,
    documentation: Option<Value>,
    sort_text: Option<String>,
    filter_text: Option<String>,
    insert_text: Option<String>,
    text_edit: Option<TextEdit>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TextEdit {
    new_text: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Completions {
    pub is_incomplete: bool,
    pub items: Vec<Item>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Item {
    label: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    documentation: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort_text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    filter_text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    insert_text: Option<String>,
}

pub fn completions(response: Option<AnyCompletions>) -> Completions {
    let (is_incomplete, mut items) = match response {
        None => (false, Vec::new()),
        Some(AnyCompletions::List { is_incomplete, items }) => (is_incomplete, items),
        Some(AnyCompletions::Items(items)) => (false, items),
    };
    let is_truncated = items.len() > ITEMS_MAX;
    items.truncate(ITEMS_MAX);
    let item = |item: AnyItem| Item {
        label: item.label,
        kind: item.kind,
        detail: item.detail,
        // Clients accept only an object, but servers may also send a plain string.
        documentation: match item.documentation {
            Some(Value::String(value)) => Some(json!({ "kind": "plaintext", "value": value })),
            documentation => documentation.filter(Value::is_object),
        },
        sort_text: item.sort_text,
        filter_text: item.filter_text,
        insert_text: item.insert_text.or(item.text_edit.map(|edit| edit.new_text)),
    };
    Completions { is_incomplete: is_incomplete || is_truncated, items: items.into_iter().map(item).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(line: u32) -> Value {
        json!({ "start": { "line": line, "character": 0 }, "end": { "line": line, "character": 5 } })
    }

    fn flat(response: Value) -> Value {
        json!(symbols(serde_json::from_value(response).unwrap(), "file:///d"))
    }

    #[test]
    fn symbol_tree_is_flattened_in_order() {
        let tree = json!([
            { "name": "A", "kind": 5, "range": range(1), "selectionRange": range(1),
              "children": [{ "name": "f", "kind": 6, "range": range(2), "selectionRange": range(2) }] },
            { "name": "b", "kind": 12, "range": range(3), "selectionRange": range(3) },
        ]);

        let location = |line| json!({ "uri": "file:///d", "range": range(line) });
        let expected = json!([
            { "name": "A", "kind": 5, "location": location(1) },
            { "name": "f", "kind": 6, "location": location(2) },
            { "name": "b", "kind": 12, "location": location(3) },
        ]);
        assert_eq!(flat(tree), expected);
    }

    #[test]
    fn flat_symbols_keep_their_location_and_null_is_empty() {
        let located = json!([{ "name": "x", "kind": 13, "location": { "uri": "file:///e", "range": range(4) }, "containerName": null }]);

        assert_eq!(flat(located)[0]["location"], json!({ "uri": "file:///e", "range": range(4) }));
        assert_eq!(
            flat(json!([{ "name": "x", "kind": 1, "location": { "uri": "file:///e" } }]))[0]["location"]["uri"],
            "file:///e"
        );
        assert_eq!(flat(Value::Null), json!([]));
    }

    #[test]
    fn all_completion_formats_are_normalized() {
        let normalize = |response: Value| json!(completions(serde_json::from_value(response).unwrap()));

        assert_eq!(normalize(Value::Null), json!({ "isIncomplete": false, "items": [] }));
        assert_eq!(normalize(json!([{ "label": "a" }]))["items"], json!([{ "label": "a" }]));
        let list = normalize(json!({ "isIncomplete": true, "items": [{
            "label": "b", "kind": 3, "documentation": "text", "textEdit": { "newText": "b()", "range": range(0) } }] }));
        assert_eq!(list["isIncomplete"], true);
        let item = json!({ "label": "b", "kind": 3, "documentation": { "kind": "plaintext", "value": "text" }, "insertText": "b()" });
        assert_eq!(list["items"][0], item);
    }
}
