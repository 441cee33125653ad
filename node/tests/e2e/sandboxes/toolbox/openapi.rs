//! Converts the toolbox spec to an OpenAPI document for the fuzzer.

use serde_json::{Map, Value, json};

/// Builds the document from the spec's raw JSON, because `ToolboxSpec` parses only some of the fields.
pub fn document(spec: &Value) -> Value {
    let mut paths = Map::new();
    for operation in spec["operations"].as_array().expect("a list") {
        let path = paths.entry(text(&operation["path"])).or_insert_with(|| json!({}));
        path[text(&operation["method"]).to_lowercase()] = operation_object(operation);
    }
    let mut schemas = Map::new();
    for (name, fields) in spec["models"].as_object().expect("models") {
        schemas.insert(name.clone(), model(fields));
    }
    for (name, variants) in spec["enums"].as_object().expect("enums") {
        // Clients accept unknown error codes.
        let schema =
            if name == "DaemonErrorCode" { json!({ "type": "string" }) } else { json!({ "enum": variants }) };
        schemas.insert(name.clone(), schema);
    }
    json!({
        "openapi": "3.0.3",
        "info": { "title": "toolbox", "version": "0" },
        "paths": paths,
        "components": { "schemas": schemas },
    })
}

fn operation_object(operation: &Value) -> Value {
    let parameters =
        fields_of(&operation["parameters"]).map(|(name, ty, _)| parameter("path", name, ty, true));
    let query =
        fields_of(&operation["query"]).map(|(name, ty, required)| parameter("query", name, ty, required));
    let response_type = text(&operation["answer"]);
    let content = |ty: &str| json!({ "application/json": { "schema": schema(ty) } });
    let mut responses = Map::new();
    for status in operation["success"].as_array().expect("statuses") {
        let mut response = json!({ "description": response_type });
        if !["empty", "bytes", "multipart", "websocket"].contains(&response_type.as_str()) {
            response["content"] = content(&response_type);
        }
        responses.insert(status.to_string(), response);
    }
    // `upload_files` has its own error format, which lists files.
    if operation["operation"] != "upload_files" {
        responses.insert(
            "default".into(),
            json!({ "description": "a refusal", "content": content("ErrorResponse") }),
        );
    }
    let mut object = json!({
        "operationId": operation["operation"],
        "tags": [operation["group"]],
        "parameters": parameters.chain(query).collect::<Vec<_>>(),
        "responses": responses,
    });
    if let Some(body) = operation["body"].as_str() {
        object["requestBody"] = request_body(body);
    }
    object
}

fn request_body(ty: &str) -> Value {
    if ty == "multipart" {
        let file =
            json!({ "type": "object", "properties": { "file": { "type": "string", "format": "binary" } } });
        return json!({ "required": true, "content": { "multipart/form-data": { "schema": file } } });
    }
    let (ty, required) = optional(ty);
    json!({ "required": required, "content": { "application/json": { "schema": schema(ty) } } })
}

fn parameter(location: &str, name: &str, ty: &str, required: bool) -> Value {
    json!({ "in": location, "name": name, "required": required, "schema": schema(ty) })
}

fn model(fields: &Value) -> Value {
    let mut properties = Map::new();
    let mut required = Vec::new();
    for (name, ty, is_required) in fields_of(fields) {
        let mut schema = schema(ty);
        if is_required {
            required.push(name);
        } else {
            schema = json!({ "nullable": true, "allOf": [schema] });
        }
        properties.insert(name.to_owned(), schema);
    }
    let mut model = json!({ "type": "object", "properties": properties });
    if !required.is_empty() {
        model["required"] = json!(required);
    }
    model
}

fn schema(ty: &str) -> Value {
    let between = |open, close| ty.strip_prefix(open).and_then(|ty: &str| ty.strip_suffix(close));
    match ty {
        "any" => json!({}),
        "string" | "integer" | "number" | "boolean" => json!({ "type": ty }),
        _ => match (between('[', ']'), between('{', '}')) {
            (Some(item), _) => json!({ "type": "array", "items": schema(item) }),
            (_, Some(item)) => json!({ "type": "object", "additionalProperties": schema(item) }),
            _ => json!({ "$ref": format!("#/components/schemas/{ty}") }),
        },
    }
}

/// Yields each field's name, its type, and whether it is required.
fn fields_of(fields: &Value) -> impl Iterator<Item = (&str, &str, bool)> {
    fields.as_object().into_iter().flatten().map(|(name, ty)| {
        let (name, required) = optional(name);
        (name, ty.as_str().expect("a type"), required)
    })
}

fn optional(name: &str) -> (&str, bool) {
    name.strip_suffix('?').map_or((name, true), |name| (name, false))
}

fn text(value: &Value) -> String {
    value.as_str().expect("a text").to_owned()
}
